"""The base class of all consumers: the methods that programs call, with or without a group.

Single records, batches and Arrow record batches all come from one cursor (``runtime/cursor.py``),
which is filled from a ``ReaderSet``. A subclass decides which partitions are read, and where their
offsets are committed: ``AsyncStandaloneSource`` without a group, and ``AsyncGroupConsumer`` with
one. A synchronous consumer wraps one of them, and reads the same cursor from the program's thread.
"""

import asyncio
import sys
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, Self, overload

from quorumlog._base import lazy
from quorumlog._base.runtime import checks
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.pacer import Pacer
from quorumlog._released.former_names import KeepsFormerNames
from quorumlog._shared.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RECORD_GRACE_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.client.arguments import checks_arguments, start_message
from quorumlog.client.consuming.call_forms import by_name
from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.record_pages import PagePart, RecordCursor
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.output_barrier import current_feed
from quorumlog.errors import AssignmentLost, InvalidArgument, TimedOut, WrongContext
from quorumlog.types import Start, V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source

_TAKE_BYTES: Final = 2 * 1024 * 1024
"""An Arrow stream takes up to this much for one change of threads."""


class Steps(Protocol):
    """From ``step_at_s`` on, a member has to check its lease before it returns a record."""

    step_at_s: float

    @property
    def now_s(self) -> Callable[[], float]: ...


@checks_arguments
class AsyncRecordSource(KeepsFormerNames, Generic[V]):
    """The methods of every consumer. Most programs need only :meth:`work` and :meth:`stop`.

    For a loop of your own, iterate over the consumer or over :meth:`batches`. Both can be mixed.
    With a group or a checkpoint, such a loop needs ``auto_commit_s``.

    Attributes:
        topic: empty if the consumer was created with a list of topics, or with a prefix.
        group: the name of its consumer group, or None.
    """

    group: str | None = None
    _services: "lazy.ReaderServices"
    _steps: Steps | None = None

    def __init__(self, topic: str, wakeup: Wakeup, *, is_bounded: bool, may_loop: bool) -> None:
        """``may_loop``: it has nothing to commit, or the program has chosen how to commit."""
        self.topic = topic
        self._cursor: RecordCursor[V] = wakeup.cursor
        self._wakeup = wakeup
        self._pacer = Pacer()
        self._may_loop = may_loop
        self._last_reader: object = None
        """The task or thread that has asked for records last."""
        self._is_bounded = is_bounded
        self._streaming = asyncio.Lock()

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    @abstractmethod
    async def open(self) -> None:
        """Find the first offset of every partition and begin to read."""

    @abstractmethod
    def _reads(self, topic: str) -> bool:
        """Whether it reads ``topic``, or would if that existed."""

    @abstractmethod
    def _places(self) -> list[Place]:
        """The partitions that it reads now. Any thread may call this."""

    @abstractmethod
    def _reader_at(self, topic: str, partition: int) -> PartitionReader[V]:
        """Raises InvalidArgument for a partition that it does not read."""

    @abstractmethod
    def _move(self, topic: str, partition: int, offset: int) -> None:
        """As ``ReaderSet.move``."""

    @abstractmethod
    async def _seek(self, topic: str, partition: int, start: Start) -> None: ...

    @abstractmethod
    def _set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None: ...

    @abstractmethod
    async def _end_offsets(self, topic: str) -> dict[int, int]: ...

    @abstractmethod
    async def _fill(self, timeout_s: float | None) -> bool | None:
        """Wait until the cursor has pages. Returns False at the end, and None at the timeout."""

    @abstractmethod
    def _work_source(self, dead_letter_topic: str | None, grace_s: float) -> "Source": ...

    async def _find_partitions(self) -> None:
        """Wait until the consumer knows with which partitions it begins."""
        await self.open()

    @abstractmethod
    async def _require_partitions(self) -> None:
        """As :meth:`_find_partitions`, before a seek to the beginning of all of them. Raises
        InvalidArgument if that would do nothing."""

    # -- handlers and stopping -----------------------------------------------------------------

    async def work(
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
        timeout_s: float | None = None,
        stop: asyncio.Event | None = None,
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
        Raise ``RetryLater`` if the record is not at fault, which costs no attempt.

        Args:
            concurrency: the number of handlers that run at once. Records with the same key in a
                partition keep their order.
            batch_size: call the handler with a list of up to this many records.
            batch_wait_s: how long a batch waits for more records.
            max_attempts: the number of calls for a record. Failures of the cluster do not count.
            retry_delay_s: the delay after the first failed attempt. It doubles with each attempt,
                up to ``max_retry_delay_s``.
            dead_letter_topic: append a record here and continue, after its last attempt, after
                ``Reject``, or if it cannot be decoded. The topic is created unless it exists.
            timeout_s: cancel a handler after this time, which is a failed attempt.
            grace_s: how long a stop or a rebalance waits for handlers. Then they are cancelled.
            follow: if given, it must agree with the ``follow`` of the consumer, which decides.
            log_messages: log the messages of all exceptions, although they may quote records.
        """
        from quorumlog._shared.handlers.drivers import work_in_tasks
        from quorumlog._shared.handlers.options import RecordOptions
        from quorumlog.client.consuming.work import check_follow

        check_follow(follow, is_following=not self._is_bounded)
        options = RecordOptions(
            concurrency,
            retry_delay_s,
            max_retry_delay_s,
            timeout_s,
            grace_s,
            log_messages,
            batch_size=batch_size,
            batch_wait_s=batch_wait_s,
            max_attempts=max_attempts,
        )
        source = self._work_source(dead_letter_topic, options.grace_s)
        await work_in_tasks(source, handler, options, stop)

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        Choose this for a shutdown, and let the ``with`` block close the consumer. ``work`` commits
        the finished records before it returns.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._services.outputs.shutdown.begin()
        self._cursor.stop()

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called. A loop around ``getmany`` checks it. Without a group,
        it stays false at the end of a read without ``follow``: iterate over such a consumer."""
        return self._cursor.is_stopped

    # -- partitions and positions --------------------------------------------------------------

    @property
    def assignment(self) -> "list[lazy.TopicPartition]":
        """The partitions that this consumer reads now, sorted. Choose this over ``partitions`` in
        code that serves consumers of one topic and of several."""
        from quorumlog.client.groups.models import TopicPartition

        return [TopicPartition(*place) for place in sorted(self._places())]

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
        given = by_name(arguments, topic=topic, partition=partition)
        return self._reader_at(*self._place(given["topic"], given["partition"])).next_offset

    @overload
    async def seek(self, partition: int, start: Start) -> None: ...

    @overload
    async def seek(self, topic: str, partition: int, start: Start) -> None: ...

    async def seek(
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
        given = by_name(arguments, topic=topic, partition=partition, start=start)
        start_message(given["start"])  # raises for an invalid start
        await self._seek(*self._place(given["topic"], given["partition"]), given["start"])

    async def seek_to_beginning(self) -> None:
        """Continue from the first record of each of this consumer's partitions. Choose this to read
        everything again in spite of committed offsets, which take precedence over ``start``.

        A new member of a group first waits for its share of the partitions. Those that it gets
        later continue at their committed offsets: to replay each one, seek in ``on_assigned``.

        Raises:
            InvalidArgument: a member has no partition.
        """
        await self._require_partitions()
        for topic, partition in self._places():
            if self.topic:
                await self.seek(partition, "earliest")
            else:
                await self.seek(topic, partition, "earliest")

    async def end_offsets(self, *, topic: str | None = None) -> dict[int, int]:
        """Return the current end of every partition: the offset that its next record will get.

        Choose this to show progress. To stop at the end, create the consumer with ``follow=False``.
        A consumer of several topics needs ``topic``. In a group, the result includes the partitions
        of the other members.
        """
        topic = self._topic_for("end_offsets", topic)
        await self._find_partitions()
        return await self._end_offsets(topic)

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
        self._pause(True, **by_name(arguments, topic=topic, partition=partition))

    @overload
    def resume(self, partition: int | None = None) -> None: ...

    @overload
    def resume(self, topic: str | None = None, partition: int | None = None) -> None: ...

    def resume(
        self, *arguments: Any, topic: str | None = None, partition: int | None = None
    ) -> None:
        """Continue at the position in paused partitions, which are named as in :meth:`pause`."""
        self._pause(False, **by_name(arguments, topic=topic, partition=partition))

    def _pause(self, is_paused: bool, topic: str | None, partition: int | None) -> None:
        if topic is not None or partition is not None:
            self._topic_for(f"partition {partition}", topic)
        self._set_paused(topic, partition, is_paused)

    def _place(self, topic: str | None, partition: int | None) -> Place:
        number = checks.whole_number("partition", partition)
        return self._topic_for(f"partition {number}", topic), number

    def _topic_for(self, what: str, topic: str | None) -> str:
        """Return the topic that a call means. Raises InvalidArgument."""
        if topic is None:
            if not self.topic:
                raise InvalidArgument(f"{what} needs a topic: pass `topic` too")
            return self.topic
        if not self._reads(topic):
            raise InvalidArgument(f"this consumer does not read topic {topic!r}")
        return topic

    # -- records -------------------------------------------------------------------------------

    def _check_may_loop(self) -> None:
        if not self._may_loop:
            what = "a checkpoint" if self.group is None else f"group {self.group!r}"
            raise InvalidArgument(
                f"this consumer of {what} cannot know when a loop has finished a record: call "
                "`consumer.work(handler)` instead, or create it with `auto_commit_s=None` and call "
                "`consumer.commit(record)` when a record is finished. That also commits the "
                "earlier records of its partition, so let an error end the loop"
            )

    def _note_read(self, reader: object) -> None:
        """The task or thread ``reader`` asks for records. A loop begins with an empty cursor, so
        its first read comes here."""
        self._check_may_loop()
        self._last_reader = reader
        if (feed := current_feed.get()) is not None:
            feed.note_input()

    def _wait(self, timeout_s: float | None) -> Awaitable[bool | None]:
        self._note_read(asyncio.current_task())
        return self._fill(timeout_s)

    def _pace(self) -> Awaitable[None]:
        self._cursor.first_page()  # another task may close the consumer, and commit, meanwhile
        return self._pacer.pace()

    async def __anext__(self) -> ConsumedRecord[V]:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        while (record := self._cursor.take()) is None:
            if not await self._wait(None):
                raise StopAsyncIteration
        return record

    def batches(self) -> AsyncIterator[ConsumedBatch[V]]:
        """Iterate over the records in the batches in which they were written. Choose this for
        speed if those are large. The position moves when a batch is returned."""
        next_batch = self._next_batch if self.group else self.next_batch  # which a program may wrap
        return AsyncBatches(next_batch)

    async def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        """Return the next batch, or None at the end. An interrupted call loses no records.

        Choose this over :meth:`batches` if the wait needs a timeout.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``. The next call continues to wait.
        """
        return await self._next_batch(timeout_s)

    async def _next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        steps = self._steps
        if steps is not None and steps.now_s() >= steps.step_at_s:
            self._cursor.clear()
        while (batch := self._cursor.take_batch()) is None:
            if not in_time(await self._wait(timeout_s), timeout_s):
                return None
        return batch

    async def getmany(
        self, timeout_s: float = 0.0, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return up to ``max_records`` records of one partition that have arrived; an empty list if
        there is none in time. The list ends before an undecodable record, for which the next call
        raises. Choose this for a polling loop that has other work between its reads."""
        limit = record_limit(max_records)
        self._note_read(asyncio.current_task())
        await self._pace()
        while not (records := self._cursor.take_many(limit, max_pages=1)):
            if not await self._wait(timeout_s):
                return []
        return records

    def to_arrow(
        self, *, json: bool = False, schema: Any = None
    ) -> "AsyncIterator[lazy.RecordBatch]":
        """Iterate over the records as Arrow record batches of one schema. There is at least one.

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
        return ArrowStream(self, json, schema).record_batches()

    def _check_may_stream(self) -> None:
        self._check_may_loop()
        if not self._is_bounded:
            raise InvalidArgument(
                "an Arrow stream needs an end, and this consumer waits for new records: create it "
                "with follow=False, or with `end`"
            )

    def _begin_stream(self) -> object:
        """Return to the positions at which the last Arrow stream began, and begin another one."""
        for topic, partition in self._places():
            if "program" in self._reader_at(topic, partition).account.pausers:
                raise InvalidArgument(
                    f"partition {partition} of {topic!r} is paused, so an Arrow stream "
                    "would not end: call `resume` first"
                )
        self._return_to_stream_start()
        return self._wakeup.streams.begin()

    def _return_to_stream_start(self) -> None:
        for place in self._places():
            position = self._reader_at(*place).next_offset
            start = self._wakeup.streams.start_in(place, position)
            if start != position:
                self._move(*place, start)


def record_limit(max_records: int | None) -> int:
    return sys.maxsize if max_records is None else checks.number("max_records", max_records)


def in_time(has_records: bool | None, timeout_s: float | None) -> bool:
    """Return the result of a wait. Raises TimedOut for None."""
    if has_records is None:
        raise TimedOut(f"no record arrived within {timeout_s} s")
    return has_records


class AsyncBatches(Generic[V]):
    """The result of ``batches``. A generator would end silently after its first exception."""

    def __init__(self, next_batch: Callable[[], Awaitable[ConsumedBatch[V] | None]]) -> None:
        self._next_batch = next_batch
        self._is_closed = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumedBatch[V]:
        batch = None if self._is_closed else await self._next_batch()
        if batch is None:
            raise StopAsyncIteration
        return batch

    async def aclose(self) -> None:
        self._is_closed = True


class ArrowStream:
    """One pass of a consumer over its records, for ``to_arrow``.

    Any thread may create it. It begins with its first :meth:`take`, which ends the stream before
    it and returns to the positions at which that one began.
    """

    def __init__(self, source: AsyncRecordSource[Any], json: bool, schema: Any) -> None:
        from quorumlog._shared.arrow.frames import Frames

        source._check_may_stream()
        places = ("partition",) if source.topic else ("topic", "partition")
        self.frames = Frames(places, json, schema)
        self._source = source
        self._streams = source._wakeup.streams
        self._token: object = None

    async def take(self) -> list[PagePart]:
        """The next pages. The list is empty at the end."""
        source = self._source
        async with source._streaming:
            if self._token is None:
                await source._find_partitions()
                self._token = source._begin_stream()
            if self._streams.unfinished is not self._token:
                raise WrongContext(
                    "a newer Arrow stream reads this consumer: create a consumer for each stream"
                )
            parts: list[PagePart] = []
            size_bytes = 0
            while size_bytes < _TAKE_BYTES:
                if (part := source._cursor.take_page()) is not None:
                    parts.append(part)
                    size_bytes += part.page.size_bytes
                elif not await source._fill(None):
                    break
            if self._streams.would_repeat:
                # The error advises to read on, which must return the rows of this stream again.
                source._return_to_stream_start()
                self.finish()
                raise AssignmentLost(source.group or "")
            return parts

    def finish(self) -> None:
        """The positions are not ahead of what the program has got, so it may commit."""
        self._streams.finish(self._token)

    @complete_read
    async def record_batches(self) -> "AsyncIterator[lazy.RecordBatch]":
        async for batch in self.frames.convert(self._lists()):
            yield batch
        self.finish()

    async def _lists(self) -> AsyncIterator[list[PagePart]]:
        while parts := await self.take():
            yield parts
