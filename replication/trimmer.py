"""Moves the start of one replica's log as the state machine decides, and frees disk space.

The start of a log is part of its state (:class:`LogStart`), so all replicas agree on it. The files
differ between replicas: their segments end at different offsets, and are deleted as a whole.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from threading import Event
from typing import TYPE_CHECKING, Any, TypeVar

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import as_future, shielded
from quorumlog.errors import Closed, StorageError
from quorumlog.log.cleaning.compaction_plan import Order, PurgeOrder
from quorumlog.log.log import Log, SegmentInfo
from quorumlog.protocol.retention import Retention
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.replica_reads import ReplicaReads
from quorumlog.replication.saved_state import StateSaver
from quorumlog.replication.space_reserve import SpaceReserve
from quorumlog.replication.state_machine import LogStart, StateMachine
from quorumlog.types import Index, Offset

if TYPE_CHECKING:
    from quorumlog.log.cleaning.compaction import CompactionReport, Compactor

T = TypeVar("T")


class Trimmer:
    """The part of a replica that deletes and compacts the files of its log. Owned by a replica.
    Called in the event loop. Blocking work runs on threads, one call at a time.

    All methods except :meth:`apply_log_start` raise LogFenced or Closed if the log is fenced or
    closed.
    """

    def __init__(
        self,
        *,
        log: Log,
        core: RaftCore,
        state_machine: StateMachine,
        saver: StateSaver,
        executor: Executor,
        reads: ReplicaReads,
        state_index: Callable[[], Index],
        wake: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """The applier still needs the batches after ``state_index()``. ``wake`` schedules a flush.
        ``failed`` is called after an unexpected exception."""
        self._log = log
        self._core = core
        self._state_machine = state_machine
        self._saver = saver
        self._executor = executor
        self._reads = reads
        self._state_index = state_index
        self._wake = wake
        self._failed = failed
        self._work: asyncio.Future[Any] | None = None
        self._pass: asyncio.Future[CompactionReport | None] | None = None
        self.stop = Event()
        """Set when the replica closes. It ends a pass of compaction."""
        self.purged_to = Offset(0)
        """The log is known to have no batch of an aborted transaction before this offset. It is 0
        again when the replica is reopened, because its files may have been replaced."""

    def apply_log_start(self) -> None:
        """Advance the start of the log to the one in the committed state.

        Durable with the next flush. If that never happens, the state has the same start after a
        restart. Raises what :meth:`Log.advance_start` and :meth:`Log.roll` raise.
        """
        log, offset = self._log, self._state_machine.log_start.offset
        applied = self._saver.last
        self._advance_start(offset, 0 if applied is None else applied.next_offset)
        if log.active_base_offset < log.end_offset <= offset:
            # At once. Otherwise later batches, such as the command that releases this file, would
            # be in the same file and keep it on disk.
            self.roll()

    async def segments_before_damage(self) -> tuple[list[SegmentInfo], StorageError | None]:
        """The segments with their sizes on disk, oldest first. If one cannot be read, those before
        it, and the error: see :meth:`SegmentMaintenance.segments_before_damage`."""
        maintenance = self._log.maintenance
        await defer_if_long(Work.MAINTENANCE)
        await self._wait_for_turn()
        if maintenance.has_few_loaded_segments():
            # Retention asks this of every partition, several times a second while any has work.
            return maintenance.segments_before_damage()
        read = self._reads.in_thread(maintenance.segments_before_damage, Work.MAINTENANCE)
        self._work = work = as_future(read)
        return await shielded(work)

    async def older_saved_index(self) -> Index:
        """See :meth:`StateSaver.find_older_index`."""
        return await self._run(self._saver.find_older_index)

    async def save_state(self) -> None:
        """Save the applied state. Returns when that has succeeded or failed."""
        await self._saver.save_now(self._failed)

    async def find_damaged_state(self) -> StorageError | None:
        """See :meth:`StateSaver.find_damage`."""
        return await self._saver.find_damage()

    def roll(self) -> None:
        """Seal the last segment if it is not empty, with a flush soon after."""
        if self._log.roll():
            self._wake()

    async def remove_deleted(self, through_index: int) -> int:
        """Remove segments that contain only deleted records, through ``through_index`` at most.

        Segments that other replicas may need stay (``LogStart.free_index``). So does a segment with
        a configuration that is in no saved state. A state is saved first, and if that fails, the
        segment stays.

        Returns:
            The number of removed segments.

        Raises:
            StorageError: a disk error. A later call removes the rest.
        """
        return await self._remove(min(through_index, self._state_machine.log_start.free_index))

    async def _remove(self, through_index: int) -> int:
        if self._saver.unsaved_configuration is not None:
            await self._saver.save_now(self._failed)
        # A segment may be on disk before the core knows it, and the core may still ask for the term
        # of its last known durable batch.
        through_index = min(through_index, self._core.durable_index)
        unsaved = self._saver.unsaved_configuration
        if unsaved is not None:
            through_index = min(through_index, unsaved - 1)
        return await self._run(partial(self._log.remove_deleted, through_index))

    async def delete_before(self, start: LogStart) -> int:
        """Delete the batches before ``start``, which the leader has committed, if they are
        committed here.

        This frees the space for writing the command that contains ``start``. Until that command is
        applied, the state may lack the effect of the deleted batches, and this replica cannot lead.
        If a start of the replica needs a saved state, nothing is deleted.

        Returns and raises as :meth:`remove_deleted`.
        """
        if self._state_machine.needs_saved_state:
            return 0
        committed = await self._reads.run(self._log.committed_offset, Work.MAINTENANCE)
        self._check_open()
        self._advance_start(min(start.offset, committed), committed)
        return await self._remove(min(start.free_index, self._state_index()))

    async def compact(
        self,
        compactor: "Compactor",
        order: Order | PurgeOrder,
        retention: Retention,
        executor: Executor,
        reserve: SpaceReserve | None = None,
    ) -> "CompactionReport | None":
        """Run one pass on ``executor``, because it may take hours. The other methods can be called
        in the meantime. It may use ``reserve``. Returns and raises as :meth:`Compactor.run`."""
        self._check_open()
        run = partial(compactor.run, order=order, retention=retention)
        covered = run if reserve is None else partial(reserve.covering, run)
        self._pass = as_future(executor.run(covered))
        return await shielded(self._pass)

    async def close(self) -> None:
        """Wait for the work in progress, and start nothing more. The log is to be closed next."""
        self.stop.set()
        for work in (self._work, self._pass):
            if work is not None:
                await asyncio.wait([work])

    def _advance_start(self, offset: int, known_committed: int) -> None:
        before = self._log.start_offset
        self._log.advance_start(offset, known_committed=known_committed)
        if self._log.start_offset > before:
            self._wake()

    def _check_open(self) -> None:
        if self.stop.is_set():
            raise Closed("this replica is closed")

    async def _wait_for_turn(self) -> None:
        while self._work is not None and not self._work.done():
            await asyncio.wait([self._work])
        self._check_open()

    async def _run(self, function: Callable[[], T]) -> T:
        await self._wait_for_turn()
        self._work = work = as_future(self._executor.run(function))
        # It continues if the caller is cancelled. close() waits for it.
        return await shielded(work)
