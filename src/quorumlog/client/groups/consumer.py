"""The mode of a consumer with a group, and its transactions for asyncio.

``Member`` has the state of the membership. ``GroupMode`` connects it to the consumer, and calls the
program's callback for each rebalance.
"""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Self, cast

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.runtime import callables
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.client.arguments import checked_auto_commit
from quorumlog.client.consuming.consumed import Finished, offsets_after
from quorumlog.client.consuming.mode import ConsumerMode, ConsumerOptions
from quorumlog.client.consuming.reader import PartitionReader, ReaderOptions
from quorumlog.client.consuming.rotation import FILL_RECORDS
from quorumlog.client.consuming.stream_progress import Place
from quorumlog.client.defaults import GROUP_COMMIT_S
from quorumlog.client.groups.joining import GroupServices, checked_name, checked_ttl
from quorumlog.client.groups.member import Callbacks, Member, MemberOptions, Rebalance
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.outputs import Outputs
from quorumlog.errors import Closed, InvalidArgument, QuorumlogError, TimedOut
from quorumlog.protocol.job_headers import delay_ms
from quorumlog.protocol.topic_id import text_of
from quorumlog.types import Start, V

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source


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


def member_options(options: ConsumerOptions[V]) -> MemberOptions[V]:
    """Raises InvalidArgument."""
    instance = options.instance
    return MemberOptions(
        cast(Start, options.start),  # a group has no start by partition
        checked_auto_commit(options.auto_commit_s) if options.may_loop else GROUP_COMMIT_S,
        checked_ttl(options.ttl_s),
        None if instance is None else checked_name("instance", instance),
        0 if instance is None else delay_ms("rejoin_s", options.rejoin_s),
        ReaderOptions(
            True,
            options.max_bytes,
            options.prefetch_bytes,
            options.retry_timeout_s,
            codec=options.codec,
            group=options.group,
        ),
        follow=not options.is_bounded,
        may_loop=options.may_loop,
        has_on_revoked=options.on_revoked is not None,
        topic=options.topic,
    )


class GroupMode(ConsumerMode[V]):
    """Reads the partitions that the cluster assigns to its member. When this object is garbage,
    the member leaves its group."""

    def __init__(self, options: ConsumerOptions[V], services: GroupServices) -> None:
        group = checked_name("group", options.group)
        self.member = Member(services, group, options.topics, member_options(options))
        super().__init__(options, services.readers, self.member.wakeup)
        self.member.close_with(self)
        self.callbacks = Callbacks(options.on_assigned, options.on_revoked, options.on_lost)
        self._has_callbacks = any(each is not None for each in self.callbacks)
        self._closing = asyncio.Lock()
        self._closer: object = None
        for name, callback in self.callbacks._asdict().items():
            if callback is not None:
                callables.check_function(f"on_{name}", callback)

    async def open(self) -> None:
        await self.member.open()

    async def close(self) -> None:
        member = self.member
        task = asyncio.current_task()
        if self._closer is task:
            return  # from its own callback
        has_revoked = False
        async with self._closing:
            self._closer = task
            try:
                if self.may_call_back(task):
                    last = member.last_rebalance()
                    if last is not None:
                        await self._call(last)
                        has_revoked = True
            finally:
                self._closer = None
                await member.close(has_revoked=has_revoked)

    async def close_after(self, kind: type[BaseException]) -> None:
        if self.ends_between_records(kind):
            with failure_as_warning():
                await self.close()
        else:
            with suppress(QuorumlogError):
                await self.member.close()

    def ends_between_records(self, kind: type[BaseException]) -> bool:
        """Whether an exception that ends the ``with`` block is no failure, as when a job reads
        until a timeout. Without ``on_revoked``, that job would never commit."""
        is_orderly = issubclass(
            kind, TimedOut | Closed | SystemExit | KeyboardInterrupt | asyncio.CancelledError
        )
        return is_orderly and self.member.needs_on_revoked and not self.member.is_processing

    def note_reader(self, reader: object) -> None:
        """The thread ``reader`` gets the records through ``work``."""
        self.last_reader = reader

    def may_call_back(self, caller: object) -> bool:
        """Whether ``on_revoked`` would not run beside the handling of a record."""
        reader = self.last_reader
        if not self.member.is_processing or caller is reader:
            return True
        # Automatic commits may have passed records that only the callback stores.
        return self.member.commits_automatically and _has_ended(reader)

    # -- partitions and positions --------------------------------------------------------------

    @property
    def topic_id(self) -> str:
        layout = self.member.layouts.get(self.options.topic)
        return "" if layout is None else text_of(layout.id)

    def partitions(self) -> tuple[int, ...]:
        if self.member.is_new:
            raise self._no_partitions()
        return tuple(each.partition for each in self.member.assignment)

    def paused(self) -> list[TopicPartition]:
        return self.member.paused

    async def find_partitions(self) -> None:
        await self.open()
        if not self._has_callbacks:  # which may run only during a read
            await self.member.take_first_assignment()

    async def require_partitions(self) -> None:
        await self.find_partitions()
        if self.member.awaits_assignment:
            raise self._no_partitions()
        if not (self.member.assignment or self.cursor.is_stopped):
            raise InvalidArgument(
                f"this member of group {self.member.group!r} has no partition, because other "
                "members have them or may return: seek in `on_assigned`, or reset the group"
            )

    def _no_partitions(self) -> InvalidArgument:
        remedy = "first read, or await `end_offsets`, which waits for them"
        if self._has_callbacks:
            remedy = "it gets them during a read, so do this in `on_assigned`"
        return InvalidArgument(f"this member's partitions are not assigned yet: {remedy}")

    def reads(self, topic: str) -> bool:
        return self.member.reads(topic)

    def places(self) -> list[Place]:
        return list(self.member.assignment)

    def reader_at(self, topic: str, partition: int) -> PartitionReader[V]:
        if self.member.is_new:
            raise self._no_partitions()
        return self.member.reader_at(TopicPartition(topic, partition))

    def move(self, topic: str, partition: int, offset: int) -> None:
        self.member.move(TopicPartition(topic, partition), offset)

    async def seek(self, topic: str, partition: int, start: Start) -> None:
        await self.find_partitions()
        await self.member.seek(TopicPartition(topic, partition), start)

    def set_paused(self, topic: str | None, partition: int | None, is_paused: bool) -> None:
        self.member.set_paused(topic, partition, is_paused)

    async def end_offsets(self, topic: str) -> dict[int, int]:
        return await self.member.end_offsets(topic)

    async def commit(self, records: Finished | None, rewind: bool) -> dict[TopicPartition, int]:
        if records is None:
            return await self.member.commit()
        return await self.member.commit_offsets(offsets_after(records), rewind=rewind)

    def end_automatic_commits(self) -> None:
        self.member.end_automatic_commits()

    # -- records -------------------------------------------------------------------------------

    @property
    def is_at_end(self) -> bool:
        return self.member.is_at_end

    async def fill(self, timeout_s: float | None, max_records: int = FILL_RECORDS) -> bool | None:
        member = self.member
        while isinstance(ready := await member.step(timeout_s, max_records), Rebalance):
            await self._call(ready)
            await member.finish(ready)
        return ready

    async def _call(self, rebalance: Rebalance) -> None:
        await callables.completed(f"on_{rebalance.kind}", self.callbacks.call(rebalance))

    def work_source(self, dead_letter_topic: str | None, grace_s: float) -> "Source":
        from quorumlog.client.groups.work import GroupSource

        return GroupSource(self.member, self.callbacks, dead_letter_topic, grace_s)

    def check_may_stream(self) -> None:
        super().check_may_stream()
        if self._has_callbacks:
            raise InvalidArgument(
                "an Arrow stream reads ahead of the program, so it cannot call rebalance "
                "callbacks: create the consumer without on_assigned, on_revoked and on_lost"
            )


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
