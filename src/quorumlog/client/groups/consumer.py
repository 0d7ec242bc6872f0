"""The consumer of a consumer group, for asyncio.

``AsyncRecordSource`` has the methods of all consumers, and ``Member`` the state of the membership.
This module joins them, and calls the program's callbacks for each *rebalance*: a change of the
partitions that are assigned to this member.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Self

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.runtime import callables, checks
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.client.arguments import checks_arguments
from quorumlog.client.consuming.consumed import ConsumedBatch, Finished, offsets_after
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.record_source import AsyncRecordSource
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.groups.member import Callback as Callback
from quorumlog.client.groups.member import Callbacks as Callbacks
from quorumlog.client.groups.member import Member, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.outputs import Outputs
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import Closed, InvalidArgument, QuorumlogError, TimedOut
from quorumlog.protocol.topic_id import text_of
from quorumlog.types import Start, V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source

DEFAULT_MAX_RECORDS: Final = 5000


class AsyncGroupTransaction(Outputs):
    """Outputs that are committed together with the positions of a consumer, or not at all.
    ``transaction`` of a member of a group returns it. Choose it to process each record exactly
    once.

    ``async with`` commits at the end of the block. If the block raises an exception, or the
    partitions were lost, nothing is written, and the inputs are delivered again. ``is_committed``
    tells which happened.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *error: Any) -> None:
        await self._end(kind, error[0] if error else None)

    async def commit(self) -> dict[TopicPartition, int]:
        """Write the outputs, and the positions after the records that this is for.

        After any error, the consumer continues at the positions that the group has. So the program
        can just continue to read, and each output is written once.

        Raises:
            AssignmentLost, UnknownTopic, InvalidArgument: nothing was written.
            OutcomeUnknown: no answer within the time limit. All or nothing was written.
        """
        return await self._commit()

    async def abort(self) -> None:
        """Write nothing. A loop continues at the positions that the group has. In ``work``, the
        call of the handler fails."""
        await self._abort()


@checks_arguments
class AsyncGroupConsumer(AsyncRecordSource[V]):
    """A member of a consumer group, which reads the partitions that the cluster assigns to it.

    Choose it for a service: its processes share the partitions, and continue at the committed
    offsets. ``client.consumer(topic, group=...)`` creates it. It has all methods of ``Consumer``.

    Call ``work``, or pass ``auto_commit_s`` for a loop of your own. In a loop, the consumer calls
    the callbacks and hands partitions over only when the program asks for more records. Only one
    task can iterate at a time. The errors are those of ``Consumer``.
    """

    group: str
    _former_names = ("member", "callbacks")

    def __init__(self, member: Member[V], callbacks: Callbacks) -> None:
        """Use ``client.group_consumer``."""
        options = member.options
        super().__init__(
            options.topic, member.wakeup, is_bounded=not options.follow, may_loop=options.may_loop
        )
        self.group = member.group
        self._member = member
        self._steps = member
        self._services = member.services.readers
        member.close_with(self)
        self._callbacks = callbacks
        self._has_callbacks = any(each is not None for each in callbacks)
        self._closing = asyncio.Lock()
        self._closer: object = None
        for name, callback in callbacks._asdict().items():
            if callback is not None:
                callables.check_function(f"on_{name}", callback)

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if kind is None:
            await self.close()
        elif self._ends_between_records(kind):
            with failure_as_warning():  # the program keeps its own exception
                await self.close()
        else:
            with suppress(QuorumlogError):  # the program keeps its own exception
                await self._member.close()

    async def open(self) -> None:
        """Join the group. Partitions are assigned while the program iterates. Can be called again.

        Raises:
            UnknownTopic, InvalidArgument.
        """
        await self._member.open()

    async def close(self) -> None:
        """Call ``on_revoked``, commit if commits are automatic, and leave the group. Can be called
        again.

        If ``auto_commit_s`` is a number, this commits the records after which the program has asked
        for more. It never counts the last records that were returned, and neither does a
        ``commit()`` in ``on_revoked``: pass them to :meth:`commit` if they are finished.

        A consumer with ``on_revoked`` commits here only after that has returned.
        """
        member = self._member
        task = asyncio.current_task()
        if self._closer is task:
            return  # from its own callback
        has_revoked = False
        async with self._closing:
            self._closer = task
            try:
                if self._may_call_back(task):
                    last = member.last_rebalance()
                    if last is not None:
                        await self._call(last)
                        has_revoked = True
            finally:
                self._closer = None
                await member.close(has_revoked=has_revoked)

    def _ends_between_records(self, kind: type[BaseException]) -> bool:
        """Whether an exception that ends the ``with`` block is no failure, as when a job reads
        until a timeout. Without ``on_revoked``, that job would never commit."""
        is_orderly = issubclass(
            kind, TimedOut | Closed | SystemExit | KeyboardInterrupt | asyncio.CancelledError
        )
        return is_orderly and self._member.needs_on_revoked and not self._member.is_processing

    def _may_call_back(self, caller: object) -> bool:
        """Whether ``on_revoked`` would not run beside the handling of a record."""
        reader = self._last_reader
        if not self._member.is_processing or caller is reader:
            return True
        # Automatic commits may have passed records that only the callback stores.
        return self._member.commits_automatically and _has_ended(reader)

    @property
    def topic_id(self) -> str:
        """The id of the topic. Empty before :meth:`open`, and for a list of topics or a prefix."""
        layout = self._member.layouts.get(self.topic)
        return "" if layout is None else text_of(layout.id)

    @property
    def partitions(self) -> Any:
        """The partitions that are assigned now, in the same form as without a group: a sorted
        tuple, or for a list of topics or a prefix, a dict of such tuples by topic.

        Raises:
            InvalidArgument: a new member has none yet, and cannot wait for them here, because it
                uses asyncio or has rebalance callbacks.
        """
        if self._member.is_new:
            raise self._no_partitions()
        by_topic: dict[str, list[int]] = {topic: [] for topic in list(self._member.layouts)}
        for topic, partition in self._places():
            by_topic.setdefault(topic, []).append(partition)
        if self.topic:
            return tuple(by_topic.get(self.topic, ()))
        return {topic: tuple(numbers) for topic, numbers in by_topic.items()}

    def __aiter__(self) -> AsyncIterator[ConsumedRecord[V]]:
        self._member.require_step()  # which notes who reads now
        return self

    async def __anext__(self) -> ConsumedRecord[V]:
        pacer = self._pacer
        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await self._pace()
        # As in the base class, which is spared this check for each record.
        member = self._member
        now_s = member.now_s  # Python 3.11 calls an attribute faster from a variable
        if now_s() >= member.step_at_s:
            self._cursor.clear()
        while (record := self._cursor.take()) is None:
            if not await self._wait(None):
                raise StopAsyncIteration
        return record

    async def next_batch(self, timeout_s: float | None = None) -> ConsumedBatch[V]:
        """Return the next batch. An interrupted call loses no records.

        Choose this over :meth:`batches` if the wait needs a timeout. Unlike a consumer without a
        group, a member raises at its end.

        Raises:
            TimedOut: no batch arrived within ``timeout_s``, or :meth:`stop` was called.
            Closed: a consumer without ``follow`` has reached its end.
        """
        batch = await self._next_batch(timeout_s)
        if batch is None:
            raise no_batch(self._cursor.is_stopped)
        return batch

    async def getmany(
        self, timeout_s: float = 0.0, max_records: int | None = None
    ) -> list[ConsumedRecord[V]]:
        """Return the records that have arrived from all partitions, up to about ``max_bytes``. The
        list is empty if there is none within ``timeout_s``. It ends before an undecodable record,
        for which the next call raises. Choose this for a polling loop that has other work between
        its reads. ``max_records`` is 5,000 by default."""
        if max_records is None:
            max_records = DEFAULT_MAX_RECORDS
        max_records = checks.number("max_records", max_records)
        await self._pace_lists()
        if not await self._wait(timeout_s, max_records):
            return []
        return self._cursor.take_many(max_records)

    @property
    def is_stopped(self) -> bool:
        """Whether :meth:`stop` was called, or a consumer without ``follow`` has reached its end.
        A loop around ``getmany`` checks it."""
        return self._cursor.is_stopped or self._member.is_at_end

    def _pace_lists(self) -> Awaitable[None]:
        self._member.mark_processed()  # a commit during the pause covers the last list
        return self._pacer.pace()

    def _wait(
        self, timeout_s: float | None, max_records: int = FILL_RECORDS
    ) -> Awaitable[bool | None]:
        self._note_read(asyncio.current_task())
        return self._fill(timeout_s, max_records)

    async def _fill(self, timeout_s: float | None, max_records: int = FILL_RECORDS) -> bool | None:
        member = self._member
        while isinstance(ready := await member.step(timeout_s, max_records), Rebalance):
            await self._call(ready)
            await member.finish(ready)
        return ready

    async def _call(self, rebalance: Rebalance) -> None:
        await callables.completed(f"on_{rebalance.kind}", self._callbacks.call(rebalance))

    def _work_source(self, dead_letter_topic: str | None, grace_s: float) -> "Source":
        from quorumlog.client.groups.work import GroupSource

        return GroupSource(self._member, self._callbacks, dead_letter_topic, grace_s)

    async def _find_partitions(self) -> None:
        await self.open()
        if not self._has_callbacks:  # which may run only during a read
            await self._member.take_first_assignment()

    async def _require_partitions(self) -> None:
        await self._find_partitions()
        if self._member.awaits_assignment:
            raise self._no_partitions()
        if not (self._member.assignment or self._cursor.is_stopped):
            raise InvalidArgument(
                f"this member of group {self.group!r} has no partition, because other members have "
                "them or may return: seek in `on_assigned`, or reset the group"
            )

    def _no_partitions(self) -> InvalidArgument:
        remedy = "first read, or await `end_offsets`, which waits for them"
        if self._has_callbacks:
            remedy = "it gets them during a read, so do this in `on_assigned`"
        return InvalidArgument(f"this member's partitions are not assigned yet: {remedy}")

    def _reads(self, topic: str) -> bool:
        return self._member.reads(topic)

    def _places(self) -> list[Place]:
        return list(self._member.assignment)

    def _reader_at(self, topic: str, partition: int) -> PartitionReader[V]:
        if self._member.is_new:
            raise self._no_partitions()
        return self._member.reader_at(TopicPartition(topic, partition))

    def _move(self, topic: str, partition: int, offset: int) -> None:
        self._member.move(TopicPartition(topic, partition), offset)

    async def _seek(self, topic: str, partition: int, start: Start) -> None:
        await self._find_partitions()
        await self._member.seek(TopicPartition(topic, partition), start)

    def _set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None:
        self._member.set_paused(topic, partition, is_paused)

    async def _end_offsets(self, topic: str) -> dict[int, int]:
        return await self._member.end_offsets(topic)

    def _check_may_stream(self) -> None:
        super()._check_may_stream()
        if self._has_callbacks:
            raise InvalidArgument(
                "an Arrow stream reads ahead of the program, so it cannot call rebalance "
                "callbacks: create the consumer without on_assigned, on_revoked and on_lost"
            )

    def _begin_stream(self) -> object:
        stream = super()._begin_stream()
        self._member.end_automatic_commits()
        return stream

    @property
    def paused(self) -> list[TopicPartition]:
        """The partitions that are paused, sorted."""
        return self._member.paused

    async def commit(
        self, records: Finished | None = None, *, rewind: bool = False
    ) -> dict[TopicPartition, int]:
        """Store the positions after ``records``, or after all records that were returned. Returns
        those that changed.

        Call this in a loop of your own: :meth:`work` commits by itself.
        After a failed commit, the consumer continues at the positions that the group has.

        Args:
            records: a record, a batch, or a list of them. Each also stands for the earlier records
                of its partition. Those that are committed, or whose partition was revoked, are
                ignored. From then on, this consumer makes no automatic commits.
            rewind: let ``records`` move a committed offset back. Without ``records``, a member
                always stores its positions, also after a backward ``seek``.

        Raises:
            AssignmentLost: other members may have the partitions. Nothing was stored.
            OutcomeUnknown: no answer within the time limit.
        """
        if records is None:
            return await self._member.commit()
        return await self._member.commit_offsets(offsets_after(records), rewind=rewind)

    def transaction(self, records: Finished | None = None) -> AsyncGroupTransaction:
        """Begin outputs that are committed together with ``records``. Outside of ``work``, it
        needs ``auto_commit_s=None``. Choose this if each output must be written exactly once.

        Args:
            records: a record, a batch, or a list of them. The commit raises InvalidArgument if it
                would pass an earlier record that is not committed. None: the records of the
                calling handler, or in a loop the only record that is not committed.
        """
        return AsyncGroupTransaction(self._member, records)


def _has_ended(reader: object) -> bool:
    if isinstance(reader, threading.Thread):
        return reader not in threading.enumerate()
    return isinstance(reader, asyncio.Task) and reader.done()


@contextmanager
def failure_as_warning() -> Iterator[None]:
    """For a close that calls ``on_revoked`` where the program expects no exception from it."""
    try:
        yield
    except Exception as error:
        reraise_interruption(error)
        message = f"on_revoked or the commit after it has failed, so records may repeat: {error!r}"
        warn_of_loss(message, may_raise=False)


def no_batch(is_stopped: bool) -> QuorumlogError:
    """The error of ``next_batch`` at the end. A polling loop expects TimedOut."""
    if is_stopped:
        return TimedOut("this consumer was stopped")
    return Closed("this consumer has reached its end: iterate over `batches()`, which ends there")
