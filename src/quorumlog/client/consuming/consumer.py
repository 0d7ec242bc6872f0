"""``AsyncConsumer``: the methods that programs call, with or without a group.

Single records, batches and Arrow record batches all come from one cursor (``runtime/cursor.py``).
The consumer's mode (``mode.py``) fills it, and decides where positions come from and are committed.
The synchronous ``Consumer`` wraps this class, and reads the same cursor from the program's thread.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Generic, Self, overload

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.pacer import Pacer
from quorumlog._base.scalars import argument
from quorumlog._shared.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_GRACE_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.client.arguments import checks_arguments, start_message
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished
from quorumlog.client.consuming.mode import ConsumerMode
from quorumlog.client.consuming.record_pages import PagePart
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import AssignmentLost, InvalidArgument, TimedOut, WrongContext
from quorumlog.types import Start, V

if TYPE_CHECKING:
    from pyarrow import RecordBatch

    from quorumlog.client.groups.consumer import AsyncGroupTransaction
    from quorumlog.client.groups.member import Member

DEFAULT_MAX_RECORDS: Final = 5000

_TAKE_BYTES: Final = 2 * 1024 * 1024
"""An Arrow stream takes up to this much for one change of threads."""


@checks_arguments
class AsyncConsumer(Generic[V]):
    """A consumer of one topic or several, with or without a group. ``AsyncClient.consumer`` creates
    it. Most programs need only :meth:`work` and :meth:`stop`.

    For a loop of your own, iterate over the consumer or over :meth:`batches`. Both can be mixed.
    With a group or a checkpoint, such a loop needs ``auto_commit_s``. Only one task can iterate at
    a time. In a loop, a member of a group calls its rebalance callbacks and hands partitions over
    only when the program asks for more records.

    Records are in order within their partition. Partitions are read round-robin, each for about 500
    records or one larger batch, and a partition without a leader does not delay the others. Without
    a group, a consumer with a checkpoint, or with a start for each partition, begins with a random
    partition, so that short runs get to all of them.

    A consumer that follows all partitions of a topic, without ``end``, also reads partitions that
    are added later, from their first record. Any other consumer reads the partitions that exist
    when it is opened.

    A consumer belongs to the topics that it was opened on. If one is deleted, it never reads or
    commits anything in another topic of the same name. A topic that only a prefix selects is
    dropped without an error if it is deleted, or if the permission to read it ends.

    Attributes:
        topic: empty if the consumer was created with a list of topics, or with a prefix.
        group: the name of its consumer group, or None.

    Raises (while iterating):
        TopicRecreated: the topic was deleted and created again. Open a new consumer to read the new
            one.
        UnknownTopic: the topic was deleted.
        OffsetOutOfRange: the records at the position were deleted, or it is beyond the end.
        UndecodableValue: the codec cannot decode a record. Iterating continues after it.
        Unavailable: a partition could not be read for ``retry_timeout_s``.
        ProtocolError, InvalidBatch: the leader repeatedly sent damaged data.
    """

    def __init__(self, mode: ConsumerMode[V], member: "Member[V] | None" = None) -> None:
        """Use ``client.consumer``."""
        self.topic = mode.options.topic
        self.group = mode.options.group
        self._mode = mode
        self._member = member
        """Its lease is checked before each record, where a call of the mode would cost too much."""
        self._cursor = mode.cursor
        self._pacer = Pacer()
        self._streaming = asyncio.Lock()

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is None:
            await self.close()
        else:
            await self._mode.close_after(kind)

    async def open(self) -> None:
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
        await self._mode.open()

    async def close(self) -> None:
        """Stop reading, and leave the group if there is one. Can be called again.

        If ``auto_commit_s`` is a number, this first commits the records after which the program has
        asked for more. It never counts the last records that were returned, and neither does a
        ``commit()`` in ``on_revoked``: pass them to :meth:`commit` if they are finished.

        A member with ``on_revoked`` calls it, and commits here only after it has returned.
        """
        await self._mode.close()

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
        from quorumlog._shared.handlers.drivers import run_in_tasks
        from quorumlog._shared.handlers.options import RecordOptions
        from quorumlog._shared.handlers.records import RecordScheduler
        from quorumlog.client.consuming.work import check_follow

        check_follow(follow, is_following=not self._mode.options.is_bounded)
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
        source = self._mode.work_source(dead_letter_topic, options.grace_s)
        await run_in_tasks(RecordScheduler(source, options), handler, stop)

    def stop(self) -> None:
        """End the iteration after the current record, also while it waits.

        Choose this for a shutdown, and let the ``with`` block close the consumer. ``work`` commits
        the finished records before it returns.

        This returns at once, and is safe in a signal handler and in any thread.
        """
        self._mode.services.outputs.shutdown.begin()
        self._cursor.stop()

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called, or a consumer with an end has reached it. A loop around
        ``getmany`` or ``next_batch`` checks it. During ``work`` and an Arrow stream, it is true
        only after a stop."""
        return self._cursor.is_stopped or self._mode.has_returned_all

    # -- partitions and positions --------------------------------------------------------------

    @property
    def topic_id(self) -> str:
        """The id of the topic. Store it together with positions. Empty before :meth:`open`, and for
        a list of topics or a prefix."""
        return self._mode.topic_id

    @property
    def assignment(self) -> list[TopicPartition]:
        """The partitions that this consumer reads now, sorted."""
        return [TopicPartition(*place) for place in sorted(self._mode.places())]

    @property
    def partitions(self) -> tuple[int, ...]:
        """The numbers of the partitions in :attr:`assignment`, for a consumer of one topic.

        Raises:
            InvalidArgument: the consumer has a list of topics or a prefix. Or it is a new member of
                a group, which has no partitions yet.
        """
        if not self.topic:
            raise InvalidArgument(
                "a consumer of several topics has no `partitions`: use `consumer.assignment`, "
                "which names the topic of each"
            )
        return self._mode.partitions()

    @property
    def paused(self) -> list[TopicPartition]:
        """The partitions that are paused, sorted."""
        return _PausedPartitions(TopicPartition(*place) for place in sorted(self._mode.paused()))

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
        given = _by_name(arguments, topic=topic, partition=partition)
        return self._mode.reader_at(*self._place(given["topic"], given["partition"])).next_offset

    @overload
    async def seek(self, partition: int | TopicPartition, start: Start) -> None: ...

    @overload
    async def seek(self, topic: str, partition: int, start: Start) -> None: ...

    async def seek(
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
        given = _by_name(arguments, topic=topic, partition=partition, start=start)
        start_message(given["start"])  # raises for an invalid start
        await self._mode.seek(*self._place(given["topic"], given["partition"]), given["start"])

    async def seek_to_beginning(self) -> None:
        """Continue from the first record of each of this consumer's partitions. Choose this to read
        everything again in spite of committed offsets, which take precedence over ``start``.

        A new member of a group first waits for its share of the partitions. Those that it gets
        later continue at their committed offsets: to replay each one, seek in ``on_assigned``.

        Raises:
            InvalidArgument: a member has no partition.
        """
        await self._mode.require_partitions()
        for topic, partition in self._mode.places():
            await self._mode.seek(topic, partition, "earliest")

    async def end_offsets(self, *, topic: str | None = None) -> dict[int, int]:
        """Return the current end of every partition: the offset that its next record will get.

        Choose this to show progress. To stop at the end, create the consumer with ``follow=False``.
        A consumer of several topics needs ``topic``. In a group, the result includes the partitions
        of the other members.
        """
        topic = self._topic_for("end_offsets", topic)
        await self._mode.find_partitions()
        return await self._mode.end_offsets(topic)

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
        self._pause(True, **_by_name(arguments, topic=topic, partition=partition))

    @overload
    def resume(self, partition: int | TopicPartition | None = None) -> None: ...

    @overload
    def resume(self, topic: str | None = None, partition: int | None = None) -> None: ...

    def resume(self, *arguments: Any, topic: str | None = None, partition: Any = None) -> None:
        """Continue at the position in paused partitions, which are named as in :meth:`pause`."""
        self._pause(False, **_by_name(arguments, topic=topic, partition=partition))

    def _pause(self, is_paused: bool, topic: str | None, partition: int | None) -> None:
        if topic is not None or partition is not None:
            self._topic_for(f"partition {partition}", topic)
        self._mode.set_paused(topic, partition, is_paused)

    def _place(self, topic: str | None, partition: int | None) -> Place:
        number = checks.whole_number("partition", partition)
        return self._topic_for(f"partition {number}", topic), number

    def _topic_for(self, what: str, topic: str | None) -> str:
        """Return the topic that a call means. Raises InvalidArgument."""
        if topic is None:
            if not self.topic:
                raise InvalidArgument(f"{what} needs a topic: pass `topic` too")
            return self.topic
        if not self._mode.reads(topic):
            raise InvalidArgument(f"this consumer does not read topic {topic!r}")
        return topic

    # -- commits -------------------------------------------------------------------------------

    async def commit(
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
        return await self._mode.commit(records, rewind)

    def transaction(self, records: Finished | None = None) -> "AsyncGroupTransaction":
        """Begin outputs that are committed together with ``records``. It needs a group, and outside
        of ``work`` also ``auto_commit_s=None``. Choose this to write each output exactly once.

        Args:
            records: a record, a batch, or a list of them. The commit raises InvalidArgument if it
                would pass an earlier record that is not committed. None: the records of the
                calling handler, or in a loop the only record that is not committed.
        """
        member = self._transacting_member()
        from quorumlog.client.groups.consumer import AsyncGroupTransaction

        return AsyncGroupTransaction(member, records)

    def _transacting_member(self) -> "Member[V]":
        if self._member is None:
            raise InvalidArgument(
                "a transaction commits the offsets of a group, and this consumer has none: create "
                "it with `client.consumer(topic, group=...)`"
            )
        return self._member

    # -- records -------------------------------------------------------------------------------

    def _wait(
        self, timeout_s: float | None, max_records: int | None = None
    ) -> Awaitable[bool | None]:
        self._mode.note_read(asyncio.current_task())
        return self._mode.fill(timeout_s, max_records or FILL_RECORDS)

    def _pace(self) -> Awaitable[None]:
        self._cursor.first_page()  # another task may close the consumer, and commit, meanwhile
        return self._pacer.pace()

    def _pace_lists(self) -> Awaitable[None]:
        if self._member is not None:
            self._member.mark_processed()  # a commit during the pause covers the last list
        return self._pace()

    def __aiter__(self) -> AsyncIterator[ConsumedRecord[V]]:
        if self._member is not None:
            self._member.require_step()  # which notes who reads now
        return self

    async def __anext__(self) -> ConsumedRecord[V]:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        member = self._member
        if member is not None:
            now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
            if now_s() >= member.step_at_s:
                self._cursor.clear()
        while (record := self._cursor.take()) is None:
            if not await self._wait(None):
                raise StopAsyncIteration
        return record

    def batches(self) -> AsyncIterator[ConsumedBatch[V]]:
        """Iterate over the records in the batches in which they were written. Choose this for
        speed if those are large. The position moves when a batch is returned."""
        return AsyncBatches(self._next_batch)

    async def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V]:
        """Return the next batch. An interrupted call loses no records.

        Choose this over :meth:`batches` if the wait needs a timeout, and let the loop check
        :attr:`is_stopped`.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``, or :meth:`stop` has ended the wait.
            Closed: the consumer has reached its end, or an earlier call has reported the stop.
        """
        batch = await self._next_batch(timeout_s)
        if batch is None:
            raise self._mode.report_end()
        return batch

    async def _next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V] | None:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        member = self._member
        if member is not None and member.now_s() >= member.step_at_s:
            self._cursor.clear()
        while (batch := self._cursor.take_batch()) is None:
            if not in_time(await self._wait(timeout_s), timeout_s):
                return None
        return batch

    async def getmany(
        self, timeout_s: float = 0.0, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return up to ``max_records`` (5,000) records that have arrived, or an empty list if there
        is none within ``timeout_s``. Choose this for a polling loop that has other work between its
        reads. Without a group, the records of a list are from one partition. The list ends before
        an undecodable record, for which the next call raises."""
        limit = record_limit(max_records)
        self._mode.note_read(asyncio.current_task())
        await self._pace_lists()
        if self._member is not None:  # each list begins with a check of its lease
            if not await self._wait(timeout_s, limit):
                return []
            return self._cursor.take_many(limit)
        while not (records := self._cursor.take_many(limit, max_pages=1)):
            if not await self._wait(timeout_s):
                return []
        return records

    async def _take_part(self, timeout_s: float | None, max_records: int | None) -> PagePart | None:
        """Like :meth:`next_batch`, but return the rest of a page, which costs less per record."""
        await self._pace()
        while (part := self._cursor.take_page(max_records)) is None:
            if not in_time(await self._wait(timeout_s), timeout_s):
                return None
        return part

    def to_arrow(self, *, json: bool = False, schema: Any = None) -> "AsyncIterator[RecordBatch]":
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


class _PausedPartitions(list[TopicPartition]):
    """``pause`` takes the number of a partition, so programs also look for one in ``paused``. A
    plain list would answer that it is not paused."""

    def __contains__(self, partition: object) -> bool:
        if not isinstance(partition, tuple):
            raise InvalidArgument(
                f"`paused` lists pairs of a topic and a partition, and {partition!r} is none: "
                "write `(topic, partition) in consumer.paused`"
            )
        return super().__contains__(partition)


def _by_name(positional: Sequence[Any], **named: Any) -> dict[str, Any]:
    """Return the checked arguments of a call such as ``seek(0, 5)`` or ``seek("orders", 0, 5)``.

    Args:
        named: the keyword arguments in their positional order, which begins with ``topic`` and
            ``partition``. None stands for an omitted one.
    """
    names = list(named)
    if len(positional) > len(names):
        raise TypeError(f"expected at most {', '.join(names)}, but got {len(positional)} arguments")
    if 0 < len(positional) < len(names) and not isinstance(positional[0], str | None):
        names.remove("topic")
    for name, value in zip(names, positional, strict=False):
        if named[name] is not None:
            raise TypeError(f"got multiple values for argument {name!r}")
        named[name] = value
    if isinstance(named["partition"], TopicPartition) and named["topic"] is None:
        named["topic"], named["partition"] = named["partition"]
    if named["topic"] is not None:
        named["topic"] = checks.text("topic", named["topic"])
    if named["partition"] is not None:
        named["partition"] = checks.whole_number("partition", named["partition"])
    return {name: argument(value) for name, value in named.items()}


def record_limit(max_records: int | None) -> int:
    return DEFAULT_MAX_RECORDS if max_records is None else checks.number("max_records", max_records)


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

    def __init__(self, consumer: AsyncConsumer[Any], json: bool, schema: Any) -> None:
        from quorumlog._shared.arrow.frames import Frames

        self._mode = consumer._mode
        self._mode.check_may_stream()
        places = ("partition",) if consumer.topic else ("topic", "partition")
        self.frames = Frames(places, json, schema)
        self._streaming = consumer._streaming
        self._streams = self._mode.wakeup.streams
        self._token: object = None

    async def take(self) -> list[PagePart]:
        """The next pages. The list is empty at the end."""
        mode = self._mode
        async with self._streaming:
            if self._token is None:
                await mode.find_partitions()
                self._token = self._begin()
            if self._streams.unfinished is not self._token:
                raise WrongContext(
                    "a newer Arrow stream reads this consumer: create a consumer for each stream"
                )
            parts: list[PagePart] = []
            size_bytes = 0
            while size_bytes < _TAKE_BYTES:
                if (part := mode.cursor.take_page()) is not None:
                    parts.append(part)
                    size_bytes += part.page.size_bytes
                elif not await mode.fill(None):
                    break
            if self._streams.would_repeat:
                # The error advises to read on, which must return the rows of this stream again.
                self._return_to_start()
                self.finish()
                raise AssignmentLost(mode.options.group or "")
            return parts

    def _begin(self) -> object:
        """Return to the positions at which the last stream began, and begin this one."""
        for topic, partition in self._mode.places():
            if "program" in self._mode.reader_at(topic, partition).account.pausers:
                raise InvalidArgument(
                    f"partition {partition} of {topic!r} is paused, so an Arrow stream "
                    "would not end: call `resume` first"
                )
        self._return_to_start()
        self._mode.end_automatic_commits()  # a stream reads ahead of the program
        return self._streams.begin()

    def _return_to_start(self) -> None:
        for place in self._mode.places():
            position = self._mode.reader_at(*place).next_offset
            start = self._streams.start_in(place, position)
            if start != position:
                self._mode.move(*place, start)

    def finish(self) -> None:
        """The positions are not ahead of what the program has got, so it may commit."""
        self._streams.finish(self._token)

    @complete_read
    async def record_batches(self) -> "AsyncIterator[RecordBatch]":
        async for batch in self.frames.convert(self._lists()):
            yield batch
        self.finish()

    async def _lists(self) -> AsyncIterator[list[PagePart]]:
        while parts := await self.take():
            yield parts
