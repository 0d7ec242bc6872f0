"""Applies committed batches to the state machine, and completes the proposals that wait for them.

Batches are applied in log order. Each first updates the state, then the offsets that are visible to
readers, and then completes its proposal. While no proposal waits, as on a follower or after a
start, a *run* of consecutive RECORDS batches takes these steps together.

Batches in memory are applied at once. Those that are only on disk, as after a start, are a
*backlog*: a task reads and applies them in the steps of the scheduler. It waits at a damaged batch
until that is repaired, unless the state needs only its header.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import Corrupt, InvariantViolation, Unavailable
from quorumlog.log.format.batch import Batch, Kind, size_of
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.barriers import Barriers
from quorumlog.replication.core.raft import RaftCore, Role
from quorumlog.replication.proposals import Proposals
from quorumlog.replication.replica_reads import ReplicaReads
from quorumlog.replication.saved_state import StateSaver
from quorumlog.replication.state_machine import AppliesRuns, StateMachine
from quorumlog.replication.trimmer import Trimmer
from quorumlog.replication.watermark import Watermark
from quorumlog.types import Index, RaftGroupId

_log = get_logger(__name__)

BATCH_COST_BYTES: Final = 8 * 1024
"""The cost of applying a batch in addition to its bytes, as a number of bytes.

Without it, a follower would apply many small batches in one turn of the event loop. During that
time no other group of the node could vote.
"""

_READ_BYTES: Final = 64 * 1024
"""Bytes that are taken from memory at a time: some hundred small batches."""

_STEP_BYTES: Final = 16 * 1024
"""Bytes of a backlog that are read and checked in one step."""

_STEP_BATCHES: Final = 32
"""Batches of a backlog that are applied in one step."""

_DAMAGED_RETRY_S: Final = 0.25

_MIN_RUN: Final = 4
"""Fewer batches are faster one by one."""

_RECORDS: Final = Kind.RECORDS
_KIND: Final = attrgetter("header.kind")
_LAST_INDEX: Final = attrgetter("header.last_index")


class Applier:
    """The part of a replica that passes committed batches to its state machine. Owned by a replica.
    Called in the event loop. Its exceptions fence the replica.

    Attributes:
        applied_index: everything through here is in the state.
        high_watermark: the first offset that is not committed and applied yet.
        restored_index: the index of the saved state that the state machine started with; 0: none.
        pending_state: the state that takes effect when the log passes its index, or None. Until
            then there is no state, and no record that can be read.
        serving_term: the newest term whose no-op this node appended as its leader and has applied.
    """

    def __init__(
        self,
        *,
        group: RaftGroupId,
        core: RaftCore,
        log: Log,
        state_machine: StateMachine,
        restored: StateSnapshot | None,
        pending_state: StateSnapshot | None,
        saver: StateSaver,
        trimmer: Trimmer,
        proposals: Proposals,
        barriers: Barriers,
        reads: ReplicaReads,
        chunk_bytes: int,
        wake: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """``state_machine`` has the state of ``restored``, or none yet.

        Args:
            chunk_bytes: about how much is applied in one turn of the event loop.
            wake: schedules the next turn.
            failed: called after an unexpected exception while the state is saved, or a backlog is
                applied.
        """
        self._group = group
        self._core = core
        self._log = log
        self._state_machine = state_machine
        self._applies_runs = state_machine if isinstance(state_machine, AppliesRuns) else None
        self._saver = saver
        self._trimmer = trimmer
        self._proposals = proposals
        self._barriers = barriers
        self._reads = reads
        self._backlog: asyncio.Task[None] | None = None
        self._chunk_bytes = chunk_bytes
        self._read_bytes = min(_READ_BYTES, chunk_bytes)
        self._wake = wake
        self._failed = failed
        self.applied_index = Index(log.start_index - 1)
        self.high_watermark = Watermark(log.start_offset)
        self.restored_index = Index(0)
        if restored is not None:
            self.applied_index = self.restored_index = restored.index
            # Everything before the start of the log was committed, perhaps after the state was
            # saved.
            self.high_watermark.advance(restored.next_offset)
        self.pending_state = pending_state
        self.serving_term = -1

    @property
    def state_index(self) -> Index:
        """The last batch in the present or the pending state."""
        return self.applied_index if self.pending_state is None else self.pending_state.index

    @property
    def reads_disk(self) -> bool:
        """Whether it is applying batches that are only on disk."""
        return self._backlog is not None

    def apply(self) -> None:
        """Install the pending state if the log has passed it, and apply committed batches.

        Raises:
            InvariantViolation: the pending state belongs to another log.

        Also raises what the log, the state machine and the trimmer raise.
        """
        commit_index = self._core.commit_index
        self._log.advance_commit_floor(commit_index)
        if self.pending_state is not None:
            self._install_pending(self.pending_state)
            if self.pending_state is not None:
                return
        room_bytes = self._chunk_bytes
        while self.applied_index < commit_index and self._backlog is None:
            if room_bytes <= 0:
                self._wake()
                break
            first = self.applied_index + 1
            batches = self._log.slice_in_memory(first, self._read_bytes)
            if not batches:
                self._backlog = start_task(self._apply_backlog())
                break
            del batches[1 + room_bytes // BATCH_COST_BYTES :]
            self._apply_batches(batches, commit_index)
            if self.applied_index < first:
                break  # the commit index is within a GAP
            if self.applied_index < commit_index:
                room_bytes -= size_of(batches) + len(batches) * BATCH_COST_BYTES

    def stop(self) -> None:
        """Apply no more of a backlog. The replica is closed or fenced."""
        if self._backlog is not None:
            self._backlog.cancel()

    async def _apply_backlog(self) -> None:
        log = self._log
        try:
            while self.applied_index < min(log.commit_floor, log.memory_index - 1):
                await defer(Work.CATCH_UP)
                first, commit_index = self.applied_index + 1, log.commit_floor
                await self._apply_from_disk(first, commit_index)
                if self.applied_index < first and log.commit_floor == commit_index:
                    return  # the commit index is within a GAP
            self._wake()
        except Exception as error:
            self._failed(error)
        finally:
            self._backlog = None

    async def _apply_from_disk(self, first_index: int, commit_index: Index) -> None:
        """Read and apply some batches. A large one is read alone, and never waits for a step:
        thousands of replicas may have a backlog, and each would keep one in memory."""
        read = partial(self._log.committed_slice, first_index, _STEP_BYTES)
        batches = await self._read_when_repaired(read, first_index)
        count = min(_STEP_BATCHES, 1 + self._chunk_bytes // BATCH_COST_BYTES)
        for begin in range(0, len(batches), count):
            if begin:
                await defer(Work.CATCH_UP)
            self._apply_batches(batches[begin : begin + count], commit_index)

    async def _read_when_repaired(self, read: Callable[[], list[Batch]], index: int) -> list[Batch]:
        while True:
            try:
                return await self._reads.run(read, Work.CATCH_UP)
            except (Corrupt, Unavailable) as error:
                if (stand_in := self._reads.stand_in(index)) is not None:
                    return [stand_in]
                if isinstance(error, Corrupt) and self._core.is_only_voter:
                    raise  # no copy can turn up, and callers should get the way out
                await asyncio.sleep(_DAMAGED_RETRY_S)

    def _apply_batches(self, batches: list[Batch], commit_index: Index) -> None:
        """Apply those of the next ``batches`` that end at or before ``commit_index``."""
        saver, watermark, proposals = self._saver, self.high_watermark, self._proposals
        steps: Iterable[Batch] = batches
        if len(batches) >= _MIN_RUN and self._applies_runs is not None and not proposals.waiting:
            count = bisect_right(batches, commit_index, key=_LAST_INDEX)
            steps = self._ends_of_runs(self._applies_runs, batches[:count])
        for batch in steps:
            header = batch.header
            last_index = header.last_index
            if last_index > commit_index:
                break
            result = self._state_machine.apply(batch)
            self.applied_index = last_index
            is_save_due = saver.applied(header)
            watermark.advance(header.next_offset)
            if proposals.waiting:
                proposals.committed(header, result)
            if header.kind is not _RECORDS:
                self._applied_other(batch)
            if is_save_due:
                saver.save_soon(self._failed)
        self._barriers.applied(self.applied_index)

    def _install_pending(self, state: StateSnapshot) -> None:
        """Continue from ``state`` if all batches in it are committed here."""
        if self._core.commit_index < state.index:
            return
        term = self._log.term_at(state.index)
        if term != state.term:
            # The state is of another log. The next start builds the state from the beginning of
            # this log.
            raise InvariantViolation(
                f"group {self._group}: the state received from another replica ends with batch "
                f"{state.index} of term {state.term}, but here that batch has term {term}"
            )
        self._state_machine.restore(state.state)
        self._saver.restored(state)
        self.applied_index, self.pending_state = state.index, None
        self.restored_index = max(self.restored_index, state.index)
        self.high_watermark.advance(state.next_offset)
        self._trimmer.apply_log_start()
        self._barriers.applied(self.applied_index)
        _log.info("state_installed", group=self._group, index=state.index)

    def _ends_of_runs(self, machine: AppliesRuns, batches: Sequence[Batch]) -> Iterator[Batch]:
        """The batches to apply one by one. Of consecutive RECORDS batches that is only the last
        one: the others are applied together just before it is returned."""
        for kind, group in groupby(batches, _KIND):
            run = list(group)
            if kind is _RECORDS and len(run) > 1:
                earlier, run = run[:-1], run[-1:]
                machine.apply_records(earlier)
                self._saver.count_run(earlier)
            yield from run

    def _applied_other(self, batch: Batch) -> None:
        """``batch`` is not one of records."""
        header = batch.header
        if header.kind is Kind.COMMAND:
            # It may find corruption, so the applied index has to be correct by now.
            self._trimmer.apply_log_start()
        elif header.kind is Kind.CONFIG:
            self._saver.configured(batch)
        elif (
            header.kind is Kind.NOOP
            and header.term == self._core.term
            and self._core.role is Role.LEADER
        ):
            self.serving_term = header.term
            _log.info("leadership_won", group=self._group, term=header.term)
