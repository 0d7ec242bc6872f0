"""``Consumer``, for programs without asyncio.

The ``AsyncConsumer`` that it wraps runs in the client's background event loop, and fills its cursor
there. The program's thread takes the records from the cursor without the loop. The methods that
return records follow the rules of ``runtime/cursor.py``, so an exception of a signal handler loses
none. They check their arguments themselves: after a wrapper's call, a signal handler could run.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from math import inf
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, Self, cast, overload

from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.checks import number_of_seconds
from quorumlog._shared.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_GRACE_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished
from quorumlog.client.consuming.consumer import ArrowStream, AsyncConsumer, in_time, record_limit
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.standalone import StandaloneMode
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, QuorumlogError, WrongContext
from quorumlog.types import Start, V

if TYPE_CHECKING:
    from pyarrow import RecordBatchReader

    from quorumlog.client.blocking.group_consumer import GroupTransaction
    from quorumlog.client.groups.consumer import GroupMode

_MAX_FILL_FACTOR: Final = 4
_QUICK_FILL_S: Final = 0.05


class Batches(Generic[V]):
    """The result of ``batches``. A generator would end silently after its first exception."""

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __init__(self, next_batch: Callable[[], ConsumedBatch[V] | None]) -> None:
        self._next_batch = next_batch
        self._is_closed = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ConsumedBatch[V]:
        batch = None if self._is_closed else self._next_batch()
        if batch is None:
            raise StopIteration
        return batch

    def close(self) -> None:
        self._is_closed = True


class _ModeCalls(Protocol):
    """How the program's thread calls the mode of its consumer, which runs in the event loop."""

    def begin_loop(self) -> None:
        """The calling thread begins to iterate. The cursor may have pages already."""

    def begin_work(self, concurrency: int) -> None:
        """The calling thread begins ``work``."""

    def fill(self, timeout_s: float | None, max_records: int) -> bool | None:
        """As ``ConsumerMode.fill``."""

    def await_assignment(self) -> None:
        """Let a new member of a group wait for its partitions."""

    def position(self, position: Callable[[], int]) -> int: ...

    def pause(self, pause: Callable[[], None]) -> None: ...

    def close(self) -> None: ...

    def close_after(self, kind: type[BaseException]) -> None:
        """As ``ConsumerMode.close_after``."""


class Consumer(Generic[V]):
    """A consumer of one topic or several, with or without a group. ``Client.consumer`` creates it,
    and ``AsyncConsumer`` describes its order and errors. Most programs need only :meth:`work` and
    :meth:`stop`.

    For a loop of your own, iterate over the consumer or over :meth:`batches`. Both can be mixed.
    With a group or a checkpoint, such a loop needs ``auto_commit_s``. Only one thread can iterate
    at a time. Any thread can stop or close the consumer.

    Attributes:
        topic: empty if the consumer was created with a list of topics, or with a prefix.
        group: the name of its consumer group, or None.
    """

    def __init__(self, consumer: AsyncConsumer[V], background: BackgroundLoop) -> None:
        """Use ``client.consumer``."""
        self.topic = consumer.topic
        self.group = consumer.group
        self._consumer = consumer
        self._background = background
        self._mode = consumer._mode
        self._member = consumer._member
        self._cursor = consumer._cursor
        self._fill_factor = FillFactor()
        self._calls: _ModeCalls
        if isinstance(self._mode, StandaloneMode):
            self._calls = _StandaloneCalls(self._mode, background)
        else:
            from quorumlog.client.blocking.group_consumer import GroupCalls

            self._calls = GroupCalls(cast("GroupMode[V]", self._mode), background)

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()
        else:
            self._calls.close_after(kind)

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        self._calls.begin_loop()
        return self

    def _wait(self, timeout_s: float | None, max_records: int | None = None) -> bool | None:
        if max_records is None:
            max_records = self._fill_factor.next(self._cursor.filled_count) * FILL_RECORDS
        return self._calls.fill(timeout_s, max_records)

    def close(self) -> None:
        """Stop reading, and leave the group if there is one. Can be called again.

        If ``auto_commit_s`` is a number, this first commits the records after which the program has
        asked for more. It never counts the last records that were returned, and neither does a
        ``commit()`` in ``on_revoked``: pass them to :meth:`commit` if they are finished.

        A member with ``on_revoked`` calls it, and commits here only after it has returned.
        """
        self._calls.close()

    @property
    def partitions(self) -> tuple[int, ...]:
        """The numbers of the partitions in :attr:`assignment`, for a consumer of one topic. Before
        its first read, a member of a group waits here for them.

        Raises:
            InvalidArgument: the consumer has a list of topics or a prefix. Or it is a new member
                with rebalance callbacks, which gets its partitions only during a read.
        """
        if self.topic:
            self._calls.await_assignment()
        return self._consumer.partitions

    @overload
    def position(self, partition: int | TopicPartition) -> int: ...

    @overload
    def position(self, topic: str, partition: int) -> int: ...

    def position(self, *arguments: Any, topic: str | None = None, partition: Any = None) -> int:
        """Return the offset from which this consumer continues in one of its partitions: that of
        the next record, or of a removed one before it. It can be ahead of the committed offset.

        Call ``position(partition)``, or with several topics ``position(topic, partition)``.
        Here and in ``seek``, ``pause`` and ``resume``, a ``TopicPartition`` stands for both.
        """
        position: Callable[..., int] = self._consumer.position
        return self._calls.position(partial(position, *arguments, topic=topic, partition=partition))

    @overload
    def seek(self, partition: int | TopicPartition, start: Start) -> None: ...

    @overload
    def seek(self, topic: str, partition: int, start: Start) -> None: ...

    def seek(
        self,
        *arguments: Any,
        topic: str | None = None,
        partition: Any = None,
        start: Start | None = None,
    ) -> None:
        """Continue from ``start`` in one of this consumer's partitions.

        Call ``seek(partition, start)``, or with several topics ``seek(topic, partition, start)``.
        Choose this to jump while you read, or after ``OffsetOutOfRange``, also one from ``open``.
        To move a whole group, reset it instead.

        Before its first read, a member of a group waits here for its partitions. One that has
        rebalance callbacks does not: it seeks in ``on_assigned``.

        Raises:
            InvalidArgument: this consumer does not read the partition, or another member has it.
        """
        seek: Callable[..., Any] = self._consumer.seek
        self._background.run(seek(*arguments, topic=topic, partition=partition, start=start))

    @overload
    def pause(self, partition: int | TopicPartition | None = None) -> None: ...

    @overload
    def pause(self, topic: str | None = None, partition: int | None = None) -> None: ...

    def pause(self, *arguments: Any, topic: str | None = None, partition: Any = None) -> None:
        """Return no records of some partitions until :meth:`resume`. Choose this while they cannot
        be processed and others can. A consumer that is only slow needs no pause.

        Call ``pause(partition)``, ``pause(topic, partition)``, ``pause(topic)``, or ``pause()`` for
        all present partitions. The position stays after the last record that was returned. Records
        that were fetched are kept, unless other partitions need the memory. The consumer does not
        end while a paused partition has records.

        In a group, a pause ends when the partition is revoked or lost. Partitions that are not
        assigned are ignored, except by ``pause(partition)`` before the first read. Continue to ask
        for records: partitions move to other members only then.
        """
        pause: Callable[..., None] = self._consumer.pause
        self._calls.pause(partial(pause, *arguments, topic=topic, partition=partition))

    @overload
    def resume(self, partition: int | TopicPartition | None = None) -> None: ...

    @overload
    def resume(self, topic: str | None = None, partition: int | None = None) -> None: ...

    def resume(self, *arguments: Any, topic: str | None = None, partition: Any = None) -> None:
        """Continue at the position in paused partitions, which are named as in :meth:`pause`."""
        resume: Callable[..., None] = self._consumer.resume
        self._background.call(partial(resume, *arguments, topic=topic, partition=partition))

    def work(
        self,
        handler: Callable[[Any], object],
        *,
        concurrency: int = 1,
        batch_size: int | None = None,
        batch_wait_s: float = DEFAULT_BATCH_WAIT_S,
        max_attempts: int = 1,
        retry_delay_s: float = DEFAULT_RETRY_DELAY_S,
        max_retry_delay_s: float = DEFAULT_MAX_RETRY_DELAY_S,
        dead_letter_topic: str | None = None,
        stop: threading.Event | None = None,
        grace_s: float = DEFAULT_GRACE_S,
        follow: bool | None = None,
        log_messages: bool = False,
    ) -> None:
        """Call ``handler`` for each record, and commit those that are finished. Return after
        :meth:`stop`, when the event ``stop`` is set, or at the end without ``follow``.

        Prefer this to a loop of your own, because it never commits an unfinished record. Without
        a group or a checkpoint, only the position moves.

        A record is finished when its handler has returned, and what that has produced is
        acknowledged. By default, an exception ends the work and is raised here. The consumer then
        continues at the first unfinished record of each partition, and so does the next run.

        Args:
            concurrency: the number of handlers that run at once. Records with the same key in a
                partition keep their order. With 1, the handler runs in the calling thread.
            batch_size: call the handler with a list of up to this many records.
            batch_wait_s: how long a batch waits for more records.
            max_attempts: the number of calls for a record. Failures of the cluster do not count.
            retry_delay_s: the delay after the first failed attempt. It doubles with each attempt,
                up to ``max_retry_delay_s``.
            dead_letter_topic: append a record here and continue, after its last attempt, after
                ``Reject``, or if it cannot be decoded. The topic is created unless it exists.
            grace_s: how long a stop or a rebalance waits for handlers. A thread cannot be
                cancelled, so it may still run afterwards.
            follow: if given, it must agree with the ``follow`` of the consumer, which decides.
            log_messages: log the messages of all exceptions, although they may quote records.
        """
        from quorumlog._shared.handlers.drivers import run_in_threads
        from quorumlog._shared.handlers.options import RecordOptions
        from quorumlog._shared.handlers.records import RecordScheduler
        from quorumlog.client.consuming.work import check_follow

        check_follow(follow, is_following=not self._mode.options.is_bounded)
        options = RecordOptions(
            concurrency,
            retry_delay_s,
            max_retry_delay_s,
            None,
            grace_s,
            log_messages,
            batch_size=batch_size,
            batch_wait_s=batch_wait_s,
            max_attempts=max_attempts,
        )
        source = self._mode.work_source(dead_letter_topic, options.grace_s)
        self._calls.begin_work(options.concurrency)
        run_in_threads(RecordScheduler(source, options), handler, stop, self._background)

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        Choose this for a shutdown, and let the ``with`` block close the consumer. ``work`` commits
        the finished records before it returns.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._consumer.stop()

    def transaction(self, records: Finished | None = None) -> "GroupTransaction":
        """Begin outputs that are committed together with ``records``. It needs a group, and outside
        of ``work`` also ``auto_commit_s=None``. Choose this to write each output exactly once.

        Args:
            records: a record, a batch, or a list of them. The commit raises InvalidArgument if it
                would pass an earlier record that is not committed. None: the records of the
                calling handler, or in a loop the only record that is not committed.
        """
        member = self._consumer._transacting_member()
        from quorumlog.client.blocking.group_consumer import GroupTransaction

        return GroupTransaction(member, records, self._background)

    def to_arrow(self, *, json: bool = False, schema: Any = None) -> "RecordBatchReader":
        """Return the records as an Arrow stream, which Polars, DuckDB and pandas read.

        Choose this to fill a data frame, because it creates no object for each record.
        The read needs an end: ``follow=False``, or ``end``. The columns are ``partition``,
        ``offset``, ``append_time``, ``event_time``, ``key``, ``headers`` and ``value``, and with
        several topics also ``topic``. The codec is not used. Needs ``quorumlog[arrow]``.

        The stream moves the position, so ``commit`` can follow its end. Until a ``commit`` or
        ``seek``, each further stream begins where the first one began. A stream ends automatic
        commits. In a group, the consumer must have no rebalance callbacks.

        Args:
            json: replace ``value`` with ``tombstone`` and a column for each field of the JSON
                objects. The first 32 MiB of records decide their names and types.
            schema: the types of fields, as a ``pyarrow.Schema`` or a dict. Without ``json``, only
                these fields become columns.

        Raises:
            InvalidArgument: the read has no end, or a partition is paused.
            UndecodableValue: a value is no JSON object, or does not fit the columns.
        """
        stream = ArrowStream(self._consumer, json, schema)
        # Here an error keeps its class. A library that reads the stream passes only its text on.
        self._background.run(self._consumer.open())
        lists = iter(lambda: self._background.run(stream.take()), [])
        return stream.frames.reader(chain.from_iterable(lists), stream.finish)

    @property
    def __arrow_c_stream__(self) -> Callable[..., object]:
        """Export :meth:`to_arrow` through the Arrow PyCapsule interface. A member of a group lacks
        this, so that libraries iterate over it, which keeps its automatic commits."""
        if self.group is not None:
            raise AttributeError("a member of a group exports no stream: pass its `to_arrow()`")
        return self._export_stream

    def _export_stream(self, requested_schema: object = None) -> object:
        return self.to_arrow().__arrow_c_stream__(requested_schema)

    # tools/blocking.py writes the rest of this class: run `make pages`.

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called, or a consumer with an end has reached it. A loop around
        ``getmany`` or ``next_batch`` checks it. During ``work`` and an Arrow stream, it is true
        only after a stop."""
        return self._cursor.is_stopped or self._mode.has_returned_all

    def __next__(self) -> ConsumedRecord[V]:
        member = self._member
        if member is not None:
            now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
            if now_s() >= member.step_at_s:
                self._cursor.clear()
        while (record := self._cursor.take()) is None:
            if not self._wait(None):
                raise StopIteration
        return record

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over the records in the batches in which they were written. Choose this for
        speed if those are large. The position moves when a batch is returned."""
        return Batches(self._next_batch)

    def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V]:
        """Return the next batch. An interrupted call loses no records.

        Choose this over :meth:`batches` if the wait needs a timeout, and let the loop check
        :attr:`is_stopped`.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``, or :meth:`stop` has ended the wait.
            Closed: the consumer has reached its end, or an earlier call has reported the stop.
        """
        timeout_s = None if timeout_s is None else _seconds(timeout_s)
        batch = self._next_batch(timeout_s)
        if batch is None:
            raise self._mode.report_end()
        return batch

    def _next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        member = self._member
        if member is not None and member.now_s() >= member.step_at_s:
            self._cursor.clear()
        while (batch := self._cursor.take_batch()) is None:
            if not in_time(self._wait(timeout_s), timeout_s):
                return None
        return batch

    def getmany(
        self, timeout_s: float = 0.0, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return up to ``max_records`` (5,000) records that have arrived, or an empty list if there
        is none within ``timeout_s``. Choose this for a polling loop that has other work between its
        reads. Without a group, the records of a list are from one partition. The list ends before
        an undecodable record, for which the next call raises."""
        timeout_s = _seconds(timeout_s)
        limit = record_limit(max_records)
        self._mode.note_read(threading.current_thread())
        if self._member is not None:  # each list begins with a check of its lease
            if not self._wait(timeout_s, limit):
                return []
            return self._cursor.take_many(limit)
        while not (records := self._cursor.take_many(limit, max_pages=1)):
            if not self._wait(timeout_s):
                return []
        return records

    def open(self) -> None:
        """Begin to read. Entering the ``with`` block calls this. Can be called again.

        Without a group, this finds the first offset of every partition. With the start ``latest``,
        the consumer returns the records that are appended after this call. To handle a bad
        ``start`` with ``seek``, call it before the block.

        With a group, this joins it. Partitions are assigned while the program iterates.

        Raises:
            UnknownTopic, PartitionOutOfRange, OffsetOutOfRange, InvalidArgument.
            TopicRecreated: the topic was deleted and created again, and the offsets in ``start`` or
                the ``topic_id`` belong to the deleted one.
        """
        self._background.run(self._consumer.open())

    @property
    def topic_id(self) -> str:
        """The id of the topic. Store it together with positions. Empty before :meth:`open`, and for
        a list of topics or a prefix.
        """
        return self._consumer.topic_id

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this consumer reads now, sorted."""
        return self._consumer.assignment

    @property
    def paused(self) -> list[TopicPartition]:
        """The partitions that are paused, sorted."""
        return self._consumer.paused

    def seek_to_beginning(self) -> None:
        """Continue from the first record of each of this consumer's partitions. Choose this to read
        everything again in spite of committed offsets, which take precedence over ``start``.

        A new member of a group first waits for its share of the partitions. Those that it gets
        later continue at their committed offsets: to replay each one, seek in ``on_assigned``.

        Raises:
            InvalidArgument: a member has no partition.
        """
        self._background.run(self._consumer.seek_to_beginning())

    def end_offsets(self, *, topic: str | None = None) -> dict[int, int]:
        """Return the current end of every partition: the offset that its next record will get.

        Choose this to show progress. To stop at the end, create the consumer with ``follow=False``.
        A consumer of several topics needs ``topic``. In a group, the result includes the partitions
        of the other members.
        """
        return self._background.run(self._consumer.end_offsets(topic=topic))

    def commit(
        self, records: Finished | None = None, *, rewind: bool = False
    ) -> dict[TopicPartition, int]:
        """Move the group or the checkpoint past ``records``, or past all records that were
        returned. Returns the new offsets of the partitions where it has changed.

        Call this in a loop of your own: :meth:`work` commits by itself. It first waits for the
        records that the client's producers have accepted. The offsets are replicated and durable
        when this returns.

        After a failed commit, a member continues at the offsets that its group has. It ignores
        records whose partition was revoked.

        The checkpoints of several topics are committed one after the other, so some may have moved
        when an error is raised. A ``RuntimeWarning`` says once if another consumer commits the same
        checkpoint at the same time.

        Args:
            records: a record, a batch, or a list of them. Each also stands for the earlier records
                of its partition. From then on, this consumer makes no automatic commits.
            rewind: let a committed offset move back. Without ``records``, a member of a group
                always stores its positions, also after a backward ``seek``.

        Raises:
            InvalidArgument: the consumer has no group and no checkpoint, or it has a checkpoint and
                has not reached one of ``records``.
            AssignmentLost: other members may have the partitions. Nothing was stored.
            TopicRecreated: the topic was deleted and created again. The checkpoint of the new topic
                is unchanged.
            StaleFencingToken: a partition whose position has moved has a newer token than the
                consumer. Its checkpoint is unchanged.
            Unavailable, OutcomeUnknown: no answer within the timeout.
        """
        return self._background.run(self._consumer.commit(records, rewind=rewind))


def _seconds(timeout_s: Any) -> Any:
    """A timeout that was computed from a deadline may be negative."""
    return None if timeout_s is None else number_of_seconds("timeout_s", timeout_s)


class FillFactor:
    """How many times ``FILL_RECORDS`` and ``max_bytes`` a synchronous consumer takes for one change
    of threads.

    A change costs as much as a hundred records. So a program that finishes its pages within
    milliseconds gets more at a time, which does not delay other partitions noticeably.
    """

    def __init__(self) -> None:
        self._factor = 1
        self._asked_s = -inf

    def next(self, last_count: int) -> int:
        """Call this whenever the program asks for more pages, after ``last_count`` records."""
        before_s, self._asked_s = self._asked_s, monotonic()
        is_quick = last_count >= FILL_RECORDS and self._asked_s - before_s < _QUICK_FILL_S
        self._factor = min(2 * self._factor, _MAX_FILL_FACTOR) if is_quick else 1
        return self._factor


class _StandaloneCalls:
    """``_ModeCalls`` without a group. When this object is garbage, the consumer stops reading."""

    def __init__(self, mode: StandaloneMode[Any], background: BackgroundLoop) -> None:
        self._mode = mode
        self._background = background
        self._waiting_thread: int | None = None
        self._on_drop = background.on_drop(self, mode.abort)

    def begin_loop(self) -> None:
        if self._mode.options.checkpoint is not None:
            self._mode.note_read(threading.current_thread())

    def begin_work(self, concurrency: int) -> None:
        pass

    def fill(self, timeout_s: float | None, max_records: int) -> bool | None:
        thread = threading.get_ident()
        if self._waiting_thread not in (None, thread):
            raise WrongContext(
                "another thread waits for the next record of this consumer: use a consumer from "
                "one thread at a time, and pass records on to other threads through a queue.Queue"
            )
        try:
            self._waiting_thread = thread
            self._mode.note_read(threading.current_thread())
            return self._background.run(self._mode.fill(timeout_s, max_records))
        finally:
            self._waiting_thread = None

    def await_assignment(self) -> None:
        pass

    def position(self, position: Callable[[], int]) -> int:
        return position()  # without the event loop, so it also works after the client has closed

    def pause(self, pause: Callable[[], None]) -> None:
        async def run() -> None:
            await self._mode.open()
            pause()

        self._background.run(run())

    def close(self) -> None:
        with suppress(Closed):
            self._background.run(self._mode.close())
        self._on_drop.detach()

    def close_after(self, kind: type[BaseException]) -> None:
        with suppress(QuorumlogError):
            self.close()
