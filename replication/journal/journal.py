"""Makes the new batches of many Raft groups durable together, in one *journal write*.

The pipeline hands over the groups that have batches to flush. A write begins at once, or when the
one before has ended. It takes the new batches of all its *members*, appends them to the journal as
one batch, flushes that, and hands the members back to the pipeline.

If a write fails, nothing is acknowledged, and its members flush their own logs.

A group that is the only one of its node that writes flushes directly (:class:`LoneWriter`): that is
one flush either way, and its batches are written only once. One pass of the pipeline cannot tell.
At a moderate load over many partitions, most passes have one group, and each would begin a flush of
its own instead of sharing the next journal write.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final

from quorumlog._base.ports import Clock, Executor
from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import Closed, LogFenced
from quorumlog.log.config import FSYNC_ALWAYS, LogConfig
from quorumlog.log.format.batch import Batch
from quorumlog.log.journal.entries import draft_of
from quorumlog.log.log import Flushed, Log
from quorumlog.replication.flush_place import FlushRunner
from quorumlog.replication.journal.checkpoints import Checkpointer
from quorumlog.replication.journal.config import MAX_WRITE_BYTES
from quorumlog.replication.journal.files import JournalFiles
from quorumlog.replication.journal.preallocation import Preallocator
from quorumlog.replication.persister import Persister
from quorumlog.replication.replica import Replica
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.replication.worklists import Worklists
from quorumlog.types import METADATA_GROUP, Offset, RaftGroupId

_ALONE_AFTER_FLUSHES: Final = 4
"""A group is alone once no other one has had batches during this many of its flushes."""
_ALONE_AFTER_S: Final = 1.0
"""It is also alone if no group at all has had batches for this time."""


@dataclass(slots=True)
class JournalCounts:
    """The successful journal writes, and the sum of their members."""

    writes: int = 0
    members: int = 0


class Journal:
    """The journal of one host. Called in its event loop.

    Attributes:
        is_due: :meth:`take` has to be called, even without further groups.
    """

    def __init__(
        self,
        *,
        files: JournalFiles,
        clock: Clock,
        executor: Executor,
        flush_executor: Executor,
        flushes: FlushRunner,
        work: Worklists[Replica],
        reserve: SpaceReserve,
        write_back: Callable[[RaftGroupId], Awaitable[None]],
    ) -> None:
        """``flush_executor`` flushes the writes, and ``executor`` does the rest. ``write_back``:
        see :class:`Checkpointer`."""
        self.is_due = False
        self.counts = JournalCounts()
        self.preallocator = Preallocator(executor)
        self._files = files
        self._clock = clock
        self._executor = flush_executor
        self._flushes = flushes
        self._worklists = work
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
        self._waiting: list[Replica] = []
        """The members of the next write."""
        self._is_rewrite_due = False
        self._work: asyncio.Future[Any] | None = None
        """The flush of a write, a rewrite, or the creation or removal of the journal, on the
        executor."""
        self._lone_writer = LoneWriter()
        self._first_offsets: dict[RaftGroupId, Offset] | None = None
        """The lowest offset of each group in the journal. None: this process has not created it."""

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

    def first_offset_of(self, group: RaftGroupId) -> Offset | None:
        """The journal's files have no record of ``group`` before this offset. None: none at all."""
        if self._first_offsets is None:
            return None if self._files.log is None else Offset(0)
        return self._first_offsets.get(group)

    def drain(self) -> None:
        """Remove the journal soon, unless a closed group needs it. A later write creates one."""
        self._checkpointer.drain()

    def group_opened(self) -> None:
        """Look after the journal that an earlier process has left, if there is one."""
        if self._files.log is not None:
            self._files.log.watch_space(self._reserve.note_low)
            self._checkpointer.start()

    def take(self, replicas: list[Replica]) -> list[Replica]:
        """Add ``replicas`` to the next write, and begin it if the last one has ended.

        Returns:
            The groups that have to flush their own logs now. They may be of earlier calls.
        """
        self.is_due = False
        now_s = self._clock.monotonic_s()
        apart: list[Replica] = []
        is_same_writer = len(replicas) == 1 and replicas[0].group == self._lone_writer.group
        if self._files.log is None and not is_same_writer:
            # Appends that it could not take anyway are no reason to create a journal.
            apart = [each for each in replicas if not self._new_batches(each)]
            replicas = [each for each in replicas if self._new_batches(each)]
        only_group = replicas[0].group if len(replicas) == 1 else None
        if replicas and self._lone_writer.note_flush(only_group, now_s):
            apart, replicas = apart + replicas, []
        for replica in replicas:
            replica.persister.wait_for_journal(now_s)
        self._waiting += replicas
        if self._work is None and (self._waiting or self._is_rewrite_due):
            apart += self._begin_write(now_s)
        return apart

    async def leave(self, group: RaftGroupId) -> None:
        """``group``, which is a member of a write, closes. Returns when no write has its
        batches."""
        others = [each for each in self._waiting if each.group != group]
        if len(others) < len(self._waiting):
            self._waiting = others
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

    def _new_batches(self, replica: Replica) -> Sequence[Batch]:
        limits = self._files.config
        return replica.log.deferral.begin(limits.max_append_bytes, limits.max_deferred_bytes)

    def _request_rewrite(self) -> None:
        self._is_rewrite_due = self.is_due = True
        self._worklists.wake()

    def _begin_write(self, now_s: float) -> list[Replica]:
        """Returns the groups that it leaves out."""
        files = self._files
        # On a disk that is short of space, each group decides what it may take of the reserve.
        checkpointer = self._checkpointer
        is_usable = not (
            checkpointer.is_retired or checkpointer.is_draining or self._reserve.is_low
        )
        if self._is_rewrite_due and is_usable:
            self._is_rewrite_due = False
            self._run(files.rewrite, self._retire_after)
            return []
        if not self._waiting:
            return []
        if is_usable and files.log is not None and files.is_ready:
            if files.size_bytes < files.limit_bytes:
                return self._write_waiting(files.log, now_s)
        elif is_usable:
            self._checkpointer.note_write(now_s)
            if files.log is None:
                self._first_offsets = {}
            self._run(files.prepare, self._prepared)
            return []
        waiting, self._waiting = self._waiting, []
        return _leave_out(waiting)

    def _prepared(self, error: Exception | None) -> None:
        self._retire_after(error)
        if self._files.log is not None:
            self._files.log.watch_space(self._reserve.note_low)
        self._checkpointer.start()

    def _write_waiting(self, log: Log, now_s: float) -> list[Replica]:
        """Write the batches of as many waiting groups as fit. Returns as :func:`_leave_out`."""
        waiting, self._waiting = self._waiting, []
        entries: dict[Replica, Sequence[Batch]] = {}
        left_out, size_bytes = [], 0
        for replica in waiting:
            if size_bytes >= MAX_WRITE_BYTES:
                self._waiting.append(replica)
                continue
            may_write = replica.takes_part and not replica.persister.is_saving
            batches = self._new_batches(replica) if may_write else ()
            if batches:
                entries[replica] = batches
                size_bytes += replica.log.deferral.size_bytes
            else:
                left_out.append(replica)
        if entries:
            self._write(log, entries, now_s)
        return _leave_out(left_out)

    def _write(self, log: Log, entries: dict[Replica, Sequence[Batch]], now_s: float) -> None:
        members = _tell(entries, Persister.journal_write_began)
        self._checkpointer.note_write(now_s)
        index = log.next_index
        for replica in members:
            if replica.group not in self._checkpointer.holds:
                self._checkpointer.hold(replica.group, index, replica.persister.checkpoint)
            if (first_offsets := self._first_offsets) is not None:
                offset = entries[replica][0].header.base_offset
                first_offsets[replica.group] = min(first_offsets.get(replica.group, offset), offset)
            if replica.log.deferral.needs_space:
                self.preallocator.request(replica.log.deferral)
        try:
            self._files.append(draft_of([(each.group, entries[each]) for each in members]))
        except Exception as error:  # work on the executor may have fenced the log
            self._flushed(log, members, error)
            return
        self._work = self._flushes.run(
            log.flush,
            partial(self._flushed, log, members),
            self._executor,
            is_small=log.has_only_appends and (self._flushes.has_timeout or log.check_from_cache()),
            log=self,
            # All groups that had batches during the last write share this one.
            follows_itself=True,
        )

    def _flushed(self, log: Log, members: list[Replica], outcome: Flushed | Exception) -> None:
        self._work, self.is_due = None, bool(self._waiting) or self._is_rewrite_due
        if isinstance(outcome, Exception):
            self._checkpointer.retire(outcome)
            for replica in _tell(members, Persister.journal_write_failed):
                self._worklists.to_sync.add(replica)
        else:
            # Only committed segments can be deleted.
            log.advance_commit_floor(outcome.last_index)
            self.counts.writes += 1
            self.counts.members += len(members)
            _tell(members, Persister.journal_write_succeeded)
        self._worklists.flush_ended()

    async def _remove(self) -> bool:
        """Remove the journal unless a write is waiting or running. Returns whether it did."""
        if self._waiting or self._work is not None:
            return False
        removal = self._run(self._files.remove, self._retire_after)
        await asyncio.wait([removal])
        is_removed = not removal.cancelled() and removal.exception() is None
        if is_removed and self._files.log is None:
            self._first_offsets = {}
        return is_removed

    def _retire_after(self, error: Exception | None) -> None:
        if error is not None:
            self._checkpointer.retire(error)

    def _run(
        self, function: Callable[[], None], ended: Callable[[Exception | None], None]
    ) -> "asyncio.Future[None]":
        """Run ``function`` on the executor, and then ``ended`` with its error. No write begins in
        the meantime."""

        def done(work: "asyncio.Future[None]") -> None:
            self._work = None
            if work.cancelled():
                return
            error = work.exception()
            if error is not None and not isinstance(error, Exception):
                raise error
            ended(error)
            if self._waiting or self._is_rewrite_due:
                self.is_due = True
                self._worklists.wake()

        work = self._work = as_future(self._executor.run(function))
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


def _leave_out(replicas: list[Replica]) -> list[Replica]:
    """Decline the batches of ``replicas``. Returns those that can flush their own logs now."""
    return [each for each in _tell(replicas, Persister.journal_declined) if each.can_flush]


def _tell(replicas: Iterable[Replica], transition: Callable[[Persister], None]) -> list[Replica]:
    """Returns the replicas whose persisters have made ``transition``. The others are fenced."""
    told = []
    for replica in replicas:
        try:
            transition(replica.persister)
        except Exception as error:
            replica.fail(error)
        else:
            told.append(replica)
    return told


class LoneWriter:
    """``group`` had the last batches. None: several groups had them together."""

    def __init__(self) -> None:
        self.group: RaftGroupId | None = None
        self._flushes_in_a_row = 0
        self._last_s = -inf

    def note_flush(self, group: RaftGroupId | None, now_s: float) -> bool:
        """``group`` has batches to flush; None: several have. Returns whether it writes alone."""
        if now_s - self._last_s > _ALONE_AFTER_S:
            self._flushes_in_a_row = _ALONE_AFTER_FLUSHES
        elif group != self.group:
            self._flushes_in_a_row = 0
        self._flushes_in_a_row += 1
        self.group, self._last_s = group, now_s
        return group is not None and self._flushes_in_a_row > _ALONE_AFTER_FLUSHES
