"""The consumers of ``Client``, for programs without asyncio.

The consumer itself runs in the client's background event loop, and fills its cursor there. The
program's thread takes the records from the cursor without the loop. The methods that return records
follow the rules of ``runtime/cursor.py``, so an exception of a signal handler loses none.
"""

import contextlib
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from types import TracebackType
from typing import Any, Generic, Self, overload

from quorumlog._base import lazy
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.checks import number_of_seconds
from quorumlog._shared.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RECORD_GRACE_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.client.consuming.multi_topic import AsyncMultiTopicConsumer
from quorumlog.client.consuming.record_source import (
    ArrowStream,
    AsyncRecordSource,
    in_time,
    record_limit,
)
from quorumlog.client.consuming.rotation import FillFactor
from quorumlog.client.consuming.standalone import AsyncStandaloneSource
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, QuorumlogError, WrongContext
from quorumlog.types import Start, V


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


class RecordSource(Generic[V]):
    """The base class of synchronous consumers. Iterate over it for single records, or over
    :meth:`batches` for the batches as they were written. Both can be mixed.

    Only one thread can iterate at a time. Any thread can stop or close the consumer.
    """

    def __init__(self, source: AsyncRecordSource[V], background: BackgroundLoop) -> None:
        self._background = background
        self._source = source
        self._cursor = source._cursor
        self._note_read = source._note_read
        self._steps = source._steps
        self._fill_factor = FillFactor()
        self.group = source.group

    def __enter__(self) -> Self:
        self._background.run(self._source.open())
        return self

    @abstractmethod
    def _wait(self, timeout_s: float | None) -> bool | None:
        """Wait until the cursor has pages. Returns False at the end, and None at the timeout."""

    @abstractmethod
    def _position(self, position: Callable[[], int]) -> int: ...

    @abstractmethod
    def _pause(self, pause: Callable[[], None]) -> None: ...

    @property
    def topic(self) -> str:
        """Empty if the consumer was created with a list of topics, or with a prefix."""
        return self._source.topic

    @overload
    def position(self, partition: int) -> int: ...

    @overload
    def position(self, topic: str, partition: int) -> int: ...

    def position(
        self, *arguments: Any, topic: str | None = None, partition: int | None = None
    ) -> int:
        """Return the offset from which this consumer continues in one of its partitions: that of
        the next record, or of a removed one before it. It can be ahead of the committed offset.

        Call ``position(partition)``, or with several topics ``position(topic, partition)``.
        """
        position: Callable[..., int] = self._source.position
        return self._position(partial(position, *arguments, topic=topic, partition=partition))

    @overload
    def seek(self, partition: int, start: Start) -> None: ...

    @overload
    def seek(self, topic: str, partition: int, start: Start) -> None: ...

    def seek(
        self,
        *arguments: Any,
        topic: str | None = None,
        partition: int | None = None,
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
        seek: Callable[..., Any] = self._source.seek
        self._background.run(seek(*arguments, topic=topic, partition=partition, start=start))

    @overload
    def pause(self, partition: int | None = None) -> None: ...

    @overload
    def pause(self, topic: str | None = None, partition: int | None = None) -> None: ...

    def pause(
        self, *arguments: Any, topic: str | None = None, partition: int | None = None
    ) -> None:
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
        pause: Callable[..., None] = self._source.pause
        self._pause(partial(pause, *arguments, topic=topic, partition=partition))

    @overload
    def resume(self, partition: int | None = None) -> None: ...

    @overload
    def resume(self, topic: str | None = None, partition: int | None = None) -> None: ...

    def resume(
        self, *arguments: Any, topic: str | None = None, partition: int | None = None
    ) -> None:
        """Continue at the position in paused partitions, which are named as in :meth:`pause`."""
        resume: Callable[..., None] = self._source.resume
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
        grace_s: float = DEFAULT_RECORD_GRACE_S,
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
        from quorumlog._shared.handlers.drivers import work_in_threads
        from quorumlog._shared.handlers.options import RecordOptions
        from quorumlog.client.consuming.work import check_follow

        check_follow(follow, is_following=not self._source._is_bounded)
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
        source = self._source._work_source(dead_letter_topic, options.grace_s)
        self._prepare_work(options.concurrency)
        work_in_threads(source, handler, options, stop, self._background)

    def _prepare_work(self, concurrency: int) -> None:
        """This runs in the thread that calls :meth:`work`."""

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        Choose this for a shutdown, and let the ``with`` block close the consumer. ``work`` commits
        the finished records before it returns.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._source.stop()

    def to_arrow(self, *, json: bool = False, schema: Any = None) -> "lazy.RecordBatchReader":
        """Return the records as an Arrow stream, which Polars, DuckDB and pandas read.

        Choose this to fill a data frame, because it creates no object for each record.
        The read needs an end: ``follow=False``, or ``end``. The columns are ``partition``,
        ``offset``, ``append_time``, ``event_time``, ``key``, ``headers`` and ``value``, and with
        several topics also ``topic``. The codec is not used. Needs ``quorumlog[arrow]``.

        The stream moves the position, so ``commit`` can follow its end. Until a ``commit`` or
        ``seek``, each further stream begins where the first one began. In a group, a stream ends
        automatic commits, and the consumer must have no rebalance callbacks.

        Args:
            json: replace ``value`` with ``tombstone`` and a column for each field of the JSON
                objects. The first 32 MiB of records decide their names and types.
            schema: the types of fields, as a ``pyarrow.Schema`` or a dict. Without ``json``, only
                these fields become columns.

        Raises:
            InvalidArgument: the read has no end, or a partition is paused.
            UndecodableValue: a value is no JSON object, or does not fit the columns.
        """
        stream = ArrowStream(self._source, json, schema)
        # Here an error keeps its class. A library that reads the stream passes only its text on.
        self._background.run(self._source.open())
        lists = iter(lambda: self._background.run(stream.take()), [])
        return stream.frames.reader(chain.from_iterable(lists), stream.finish)

    # tools/blocking.py writes the rest of this class: run `make pages`.

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called. A loop around ``getmany`` checks it. Without a group,
        it stays false at the end of a read without ``follow``: iterate over such a consumer."""
        return self._cursor.is_stopped

    def __next__(self) -> ConsumedRecord[V]:
        while (record := self._cursor.take()) is None:
            if not self._wait(None):
                raise StopIteration
        return record

    def batches(self) -> Iterator[ConsumedBatch[V]]:
        """Iterate over the records in the batches in which they were written. Choose this for
        speed if those are large. The position moves when a batch is returned."""
        next_batch = self._next_batch if self.group else self.next_batch  # which a program may wrap
        return Batches(next_batch)

    def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        """Return the next batch, or None at the end. An interrupted call loses no records.

        Choose this over :meth:`batches` if the wait needs a timeout.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``. The next call continues to wait.
        """
        timeout_s = None if timeout_s is None else _seconds(timeout_s)
        return self._next_batch(timeout_s)

    def _next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        steps = self._steps
        if steps is not None and steps.now_s() >= steps.step_at_s:
            self._cursor.clear()
        while (batch := self._cursor.take_batch()) is None:
            if not in_time(self._wait(timeout_s), timeout_s):
                return None
        return batch

    def getmany(
        self, timeout_s: float = 0.0, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return up to ``max_records`` records of one partition that have arrived; an empty list if
        there is none in time. The list ends before an undecodable record, for which the next call
        raises. Choose this for a polling loop that has other work between its reads."""
        timeout_s = _seconds(timeout_s)
        limit = record_limit(max_records)
        self._note_read(threading.current_thread())
        while not (records := self._cursor.take_many(limit, max_pages=1)):
            if not self._wait(timeout_s):
                return []
        return records


def _seconds(timeout_s: Any) -> Any:
    """Released programs may pass a negative timeout, and None to ``getmany``."""
    return None if timeout_s is None else number_of_seconds("timeout_s", timeout_s)


class StandaloneSource(RecordSource[V]):
    """The base class of synchronous consumers without a group."""

    _source: AsyncStandaloneSource[V]

    def __init__(self, source: AsyncStandaloneSource[V], background: BackgroundLoop) -> None:
        super().__init__(source, background)
        self._waiting_thread: int | None = None
        self._on_drop = background.on_drop(self, source._close)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            self.close()
        else:
            with contextlib.suppress(QuorumlogError):  # the program keeps its own exception
                self._close()

    def __iter__(self) -> Iterator[ConsumedRecord[V]]:
        if self._source._checkpoint is not None:
            self._note_read(threading.current_thread())  # the cursor may have pages already
        return self

    # Not for members of groups: libraries iterate over those, so that they commit automatically.
    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        """Export :meth:`to_arrow` through the Arrow PyCapsule interface."""
        return self.to_arrow().__arrow_c_stream__(requested_schema)

    def close(self) -> None:
        """Stop reading. Can be called again.

        If ``auto_commit_s`` is a number, this first commits the records after which the program has
        asked for more. It never counts the last records that were returned.
        """
        self._close()

    def _pause(self, pause: Callable[[], None]) -> None:
        async def run() -> None:
            await self._source.open()
            pause()

        self._background.run(run())

    def _wait(self, timeout_s: float | None) -> bool | None:
        """Wait until the cursor has pages. Returns False at the end, and None at the timeout."""
        thread = threading.get_ident()
        if self._waiting_thread not in (None, thread):
            raise WrongContext(
                "another thread waits for the next record of this consumer: use a consumer from "
                "one thread at a time, and pass records on to other threads through a queue.Queue"
            )
        try:
            self._waiting_thread = thread
            self._note_read(threading.current_thread())
            self._source._fill_factor = self._fill_factor.next(self._cursor.filled_count)
            return self._background.run(self._source._fill(timeout_s))
        finally:
            self._waiting_thread = None

    def _close(self) -> None:
        with contextlib.suppress(Closed):
            self._background.run(self._source._end())
        self._on_drop.detach()

    def _position(self, position: Callable[[], int]) -> int:
        return position()  # without the event loop, so it also works after the client has closed


class Consumer(StandaloneSource[V]):
    """A consumer of the partitions of one topic. ``Client.consumer`` creates it. ``AsyncConsumer``
    describes its behaviour and errors.

    Choose it to replay a topic, or if one process reads all of it. To share the partitions among
    processes, add ``group=``, which keeps all of these methods.
    """

    def __init__(self, consumer: AsyncConsumer[V], background: BackgroundLoop) -> None:
        super().__init__(consumer, background)
        self._consumer = consumer

    def seek_to_beginning(self) -> None:
        """Continue from the first record of each of this consumer's partitions. Choose this to read
        everything again in spite of committed offsets, which take precedence over ``start``.

        A new member of a group first waits for its share of the partitions. Those that it gets
        later continue at their committed offsets: to replay each one, seek in ``on_assigned``.

        Raises:
            InvalidArgument: a member has no partition.
        """
        self._background.run(self._consumer._require_partitions())
        for partition in self.partitions:
            self.seek(partition, "earliest")  # which a program may wrap

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def open(self) -> None:
        """Find the first offset of every partition and begin to read. Can be called again.

        With the start ``latest``, the consumer returns the records that are appended after this
        call.

        Entering the ``with`` block calls this. To handle a bad ``start`` with ``seek``, call it
        before the block.

        Raises:
            UnknownTopic, PartitionOutOfRange, OffsetOutOfRange, InvalidArgument.
            TopicRecreated: the topic was deleted and created again, and the offsets in ``start`` or
                the ``topic_id`` belong to the deleted one.
        """
        self._background.run(self._consumer.open())

    @property
    def assignment(self) -> "list[lazy.TopicPartition]":
        """The partitions that this consumer reads now, sorted. Choose this over ``partitions`` in
        code that serves consumers of one topic and of several.
        """
        return self._consumer.assignment

    def end_offsets(self, *, topic: str | None = None) -> dict[int, int]:
        """Return the current end of every partition: the offset that its next record will get.

        Choose this to show progress. To stop at the end, create the consumer with ``follow=False``.
        A consumer of several topics needs ``topic``. In a group, the result includes the partitions
        of the other members.
        """
        return self._background.run(self._consumer.end_offsets(topic=topic))

    @property
    def topic_id(self) -> str:
        """The id of the topic. Store it together with positions. Empty before :meth:`open`."""
        return self._consumer.topic_id

    @property
    def partitions(self) -> tuple[int, ...]:
        """The partitions that this consumer reads, sorted. Empty before :meth:`open`."""
        return self._consumer.partitions

    @property
    def paused(self) -> tuple[int, ...]:
        """The partitions that are paused, sorted."""
        return self._consumer.paused

    def commit(self, records: Finished | None = None, *, rewind: bool = False) -> dict[int, int]:
        """Move the checkpoint past ``records``, or past all records that were returned.

        Call this in a loop of your own: :meth:`work` commits by itself.
        It first waits for the records that the client's producers have accepted.
        The checkpoint is replicated and durable when this returns. The next consumer with this
        checkpoint begins there. Returns the new offsets of the partitions where it changed. It
        moves back only with ``rewind``. A ``RuntimeWarning`` says once if another consumer commits
        the same checkpoint at the same time.

        Args:
            records: a record, a batch, or a list of them. Each also stands for the earlier records
                of its partition. From then on, this consumer makes no automatic commits.

        Raises:
            InvalidArgument: the consumer has no checkpoint, or has not reached one of ``records``.
            TopicRecreated: the topic was deleted and created again. The checkpoint of the new topic
                is unchanged.
            StaleFencingToken: a partition whose position has moved has a newer token than the
                consumer. Its checkpoint is unchanged.
            Unavailable, OutcomeUnknown: as ``Client.commit_checkpoint``.
        """
        return self._background.run(self._consumer.commit(records, rewind=rewind))


class MultiTopicConsumer(StandaloneSource[V]):
    """A consumer of several topics. ``Client.multi_topic_consumer`` creates it.
    ``AsyncMultiTopicConsumer`` describes its behaviour and errors.

    Choose it if one loop or handler serves several topics, or all topics with a prefix.
    """

    def __init__(self, consumer: AsyncMultiTopicConsumer[V], background: BackgroundLoop) -> None:
        super().__init__(consumer, background)
        self._consumer = consumer

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def open(self) -> None:
        """Find the first offset of every partition and begin to read, as ``Consumer.open`` does."""
        self._background.run(self._consumer.open())

    @property
    def assignment(self) -> "list[lazy.TopicPartition]":
        """The partitions that this consumer reads now, sorted. Choose this over ``partitions`` in
        code that serves consumers of one topic and of several.
        """
        return self._consumer.assignment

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

    @property
    def partitions(self) -> dict[str, tuple[int, ...]]:
        """The partitions that this consumer reads, by topic. Empty before :meth:`open`."""
        return self._consumer.partitions

    @property
    def topic_id(self) -> str:
        """Empty, because each of the topics has its own id."""
        return self._consumer.topic_id

    @property
    def paused(self) -> dict[str, tuple[int, ...]]:
        """The partitions that are paused, by topic."""
        return self._consumer.paused

    def commit(
        self, records: Finished | None = None, *, rewind: bool = False
    ) -> dict[str, dict[int, int]]:
        """Move the checkpoints past ``records``, or past all records that were returned, as
        ``Consumer.commit`` does. Returns the new offsets by topic and partition.

        The topics are committed one after the other, so some may be committed when an error is
        raised.
        """
        return self._background.run(self._consumer.commit(records, rewind=rewind))
