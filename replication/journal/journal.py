"""Makes the new batches of many Raft groups durable together, in *rounds*.

The persister of a group *joins* the next round instead of flushing its own log. The round begins in
the next turn of the event loop, or when the one before has ended. It takes the new batches of all
its members, appends them to the journal as one batch, flushes that, and tells the members.

If a round fails, nothing is acknowledged, and its members flush their own logs.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final, Protocol

from quorumlog._dataclasses import dataclass
from quorumlog.errors import Closed, LogFenced
from quorumlog.log.config import FSYNC_ALWAYS, LogConfig
from quorumlog.log.format.batch import Batch
from quorumlog.log.journal.entries import RoundBuilder
from quorumlog.log.log import Log
from quorumlog.ports import Clock, Executor
from quorumlog.replication.disk_latency import DiskLatency
from quorumlog.replication.flush_place import FlushPlace
from quorumlog.replication.journal.checkpoints import Checkpointer
from quorumlog.replication.journal.config import MAX_ROUND_BYTES
from quorumlog.replication.journal.files import JournalFiles
from quorumlog.replication.journal.preallocation import Preallocator
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.types import METADATA_GROUP, RaftGroupId

_ALONE_AFTER_S: Final = 1.0
"""A group flushes its own log if no other one has had batches for this time."""
_ALONE_AFTER_FLUSHES: Final = 4
"""It also does so if no other one has had batches during this many of its flushes."""
_SMALL_ROUND_BYTES: Final = 256 * 1024
"""A round up to this size may be flushed in the event loop."""


class JournalMember(Protocol):
    """A group that has joined a round. :class:`~quorumlog.replication.persister.Persister`
    implements and explains these methods."""

    group: RaftGroupId

    def batches_for_round(self) -> Sequence[Batch]: ...

    def round_ended(self, *, is_durable: bool) -> None: ...

    async def checkpoint(self) -> None: ...


@dataclass(slots=True)
class JournalCounts:
    """The successful rounds of a journal, and the sum of their members."""

    rounds: int = 0
    members: int = 0


class Journal:
    """The journal of one host. Called in its event loop.

    Attributes:
        is_allowed: whether a journal may be created. Release 0.3 would ignore it, so a node of a
            cluster waits for the feature level 0.4.
    """

    def __init__(
        self,
        *,
        files: JournalFiles,
        clock: Clock,
        executor: Executor,
        round_executor: Executor,
        place: FlushPlace,
        latency: DiskLatency,
        reserve: SpaceReserve,
        write_back: Callable[[RaftGroupId], Awaitable[None]],
    ) -> None:
        """``round_executor`` flushes the rounds, and ``executor`` does the rest. ``write_back``:
        see :class:`Checkpointer`."""
        self.counts = JournalCounts()
        self.is_allowed: Callable[[], bool] = lambda: True
        self.preallocator = Preallocator(executor)
        self._files = files
        self._clock = clock
        self._executor = round_executor
        self._place = place
        self._latency = latency
        self._reserve = reserve
        self._checkpointer = Checkpointer(
            files=files,
            clock=clock,
            executor=executor,
            reserve=reserve,
            remove=self._remove,
            rewrite=self._request_rewrite,
            write_back=write_back,
        )
        self._loop = asyncio.get_running_loop()
        self._waiting: list[JournalMember] = []
        """The members of the next round."""
        self._is_scheduled = False
        self._is_rewrite_due = False
        self._work: asyncio.Future[Any] | None = None
        """The flush of a round, a rewrite, or the creation or removal of the journal, on the
        executor."""
        self._last_group: RaftGroupId | None = None
        self._last_asked_s = -inf
        self._other_asked_s = -inf
        """When a group other than ``_last_group`` last asked to join."""
        self._asked_in_a_row = 0

    @property
    def size_bytes(self) -> int:
        """The size of the journal on disk."""
        return self._files.size_bytes

    def serves(self, group: RaftGroupId, config: LogConfig) -> bool:
        """Whether a group with these settings may use the journal at all.

        The metadata does not: it says whether there may be a journal, and a node needs it to catch
        up after the loss of one.
        """
        return (
            group != METADATA_GROUP
            and self._files.config.max_bytes > 0
            and config.fsync == FSYNC_ALWAYS
            and config.keys is self._files.keys
        )

    def group_opened(self) -> None:
        """Look after the journal that an earlier process has left, if there is one."""
        if self._files.log is not None:
            self._checkpointer.start()

    def join(self, member: JournalMember, now_s: float) -> bool:
        """Add ``member`` to the next round. False: it has to flush its own log.

        A group that writes alone does that, because it is one flush either way, and the batches are
        written only once.
        """
        if member.group == self._last_group:
            self._asked_in_a_row += 1
        else:
            self._last_group, self._other_asked_s = member.group, self._last_asked_s
            self._asked_in_a_row = 1
        self._last_asked_s = now_s
        if (
            self._asked_in_a_row > _ALONE_AFTER_FLUSHES
            or now_s - self._other_asked_s > _ALONE_AFTER_S
        ):
            return False
        if not self._waiting:
            if not self._takes_rounds():
                return False
            self._schedule()
        self._waiting.append(member)
        return True

    async def leave(self, member: JournalMember) -> None:
        """``member``, which has joined a round, closes. Returns when no round has its batches."""
        if member in self._waiting:
            self._waiting.remove(member)
        elif self._work is not None:
            await asyncio.wait([self._work])

    def release(self, group: RaftGroupId, deferred: Sequence[Batch] = ()) -> None:
        """``group`` has flushed its own log, or is closed or fenced. ``deferred`` are the batches
        that its segments lack. They stay in the journal until the group is opened again."""
        first_index = self._checkpointer.release(group)
        if first_index is not None and deferred:
            self._files.keep(group, first_index, list(deferred))

    async def retire_if_incomplete(self) -> bool:
        """Stop using the journal if one of its files was deleted. Returns whether that was found
        now. Its batches are in memory, so the groups can still write them to their segments."""
        log = self._files.log
        if log is None or self._checkpointer.is_retired:
            return False
        loss = await self._executor.run(partial(_find_loss, log))
        if loss is None or log.is_closed or self._checkpointer.is_retired:
            return False
        self._checkpointer.retire(loss)
        return True

    async def stop(self) -> None:
        """End the work in the background. The groups are closed next."""
        await self._checkpointer.stop()

    async def close(self) -> None:
        """Remove the journal, unless a group could not write its batches. All groups are closed."""
        if self._work is not None:
            await asyncio.wait([self._work])
        await self.preallocator.close()
        await self._checkpointer.finish()
        self._files.close()

    def _takes_rounds(self) -> bool:
        """On a disk that is short of space, each group decides what its batches may take of the
        reserve."""
        files = self._files
        if self._checkpointer.is_retired or self._reserve.is_low:
            return False
        return files.size_bytes < files.limit_bytes if files.is_ready else self.is_allowed()

    def _schedule(self) -> None:
        """Not at once: the other groups of this turn join first, and their messages are sent."""
        if not self._is_scheduled and self._work is None:
            self._is_scheduled = True
            self._loop.call_soon(self._begin_round)

    def _request_rewrite(self) -> None:
        self._is_rewrite_due = True
        self._schedule()

    def _begin_round(self) -> None:
        self._is_scheduled = False
        if self._work is not None:
            return
        if self._is_rewrite_due and not (self._checkpointer.is_retired or self._reserve.is_low):
            self._is_rewrite_due = False
            self._run(self._files.rewrite, self._retire_after)
            return
        if not self._waiting:
            return
        log = self._files.log
        now_s = self._checkpointer.last_round_s = self._clock.monotonic_s()
        if not self._takes_rounds():
            members, self._waiting = self._waiting, []
            _end_round(members, is_durable=False)
        elif log is None or not self._files.is_ready:
            self._run(self._files.prepare, self._prepared)
        else:
            self._write_round(log, now_s)

    def _prepared(self, error: Exception | None) -> None:
        self._retire_after(error)
        self._checkpointer.start()

    def _write_round(self, log: Log, now_s: float) -> None:
        waiting, self._waiting = self._waiting, []
        builder = RoundBuilder()
        holds = self._checkpointer.holds
        members: list[JournalMember] = []
        left_out: list[JournalMember] = []
        for member in waiting:
            if builder.size_bytes >= MAX_ROUND_BYTES:
                self._waiting.append(member)
            elif batches := member.batches_for_round():
                builder.add(member.group, batches)
                members.append(member)
                if member.group not in holds:
                    self._checkpointer.hold(member.group, log.next_index, member.checkpoint)
            else:
                left_out.append(member)
        if members:
            self._files.append(builder.draft())
            self._flush(log, members, builder.size_bytes, now_s)
        _end_round(left_out, is_durable=False)

    def _flush(self, log: Log, members: list[JournalMember], size_bytes: int, now_s: float) -> None:
        clock, place = self._clock, self._place
        is_small = size_bytes <= _SMALL_ROUND_BYTES and log.has_only_appends
        # A round may follow the one before at once. All groups that had batches meanwhile share it.
        if is_small and place.allows_loop(now_s, self):
            began_s = clock.monotonic_s()
            failure: Exception | None = None
            try:
                log.flush()
            except Exception as error:  # any error retires the journal, as on the executor
                failure = error
            ended_s = clock.monotonic_s()
            place.done_in_loop(began_s, ended_s, self)
            self._latency.record(ended_s - began_s, ended_s)
            self._flushed(log, members, failure)
            return
        took_s: float | None = None

        def flush() -> None:
            nonlocal took_s
            began_s = clock.monotonic_s()
            log.flush()
            took_s = clock.monotonic_s() - began_s

        def ended(error: Exception | None) -> None:
            ended_s = clock.monotonic_s()
            self._latency.ended(began, ended_s)
            place.done_on_executor(took_s if is_small else None, ended_s)
            self._flushed(log, members, error)

        began = self._latency.began(now_s)
        place.given_to_executor()
        self._run(flush, ended)

    def _flushed(self, log: Log, members: list[JournalMember], error: Exception | None) -> None:
        if error is not None:
            self._checkpointer.retire(error)
        else:
            # Only committed segments can be deleted.
            log.advance_commit_floor(log.durable_index)
            if log.is_space_short:
                self._reserve.note_low()
            self.counts.rounds += 1
            self.counts.members += len(members)
        _end_round(members, is_durable=error is None)

    async def _remove(self) -> bool:
        """Remove the journal unless a round is waiting or running. Returns whether it did."""
        if self._waiting or self._work is not None:
            return False
        removal = self._run(self._files.remove, self._retire_after)
        await asyncio.wait([removal])
        return not removal.cancelled() and removal.exception() is None

    def _retire_after(self, error: Exception | None) -> None:
        if error is not None:
            self._checkpointer.retire(error)

    def _run(
        self, function: Callable[[], None], ended: Callable[[Exception | None], None]
    ) -> "asyncio.Future[None]":
        """Run ``function`` on the executor, and then ``ended`` with its error. No round begins in
        the meantime."""

        def done(work: "asyncio.Future[None]") -> None:
            self._work = None
            if work.cancelled():
                return
            error = work.exception()
            if error is not None and not isinstance(error, Exception):
                raise error
            ended(error)
            if self._waiting:
                self._schedule()

        work = self._work = asyncio.ensure_future(self._executor.run(function))
        work.add_done_callback(done)
        return work


def _find_loss(journal: Log) -> Exception | None:
    with suppress(Closed, OSError):
        try:
            journal.check_open_segment()
        except LogFenced as error:
            return error
        return journal.maintenance.find_missing_segment()
    return None


def _end_round(members: Sequence[JournalMember], *, is_durable: bool) -> None:
    for member in members:
        member.round_ended(is_durable=is_durable)
