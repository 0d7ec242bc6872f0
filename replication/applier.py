"""Applies committed batches to the state machine, and completes the proposals that wait for them.

Batches are applied in log order. Each first updates the state, then the offsets that are visible to
readers, and then completes its proposal. While no proposal waits, as on a follower or after a
start, a *run* of consecutive RECORDS batches takes these steps together.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from quorumlog.errors import InvariantViolation
from quorumlog.log.format.batch import HEADER_SIZE, Batch, Kind, size_of
from quorumlog.log.log import Log
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.replication.barriers import Barriers
from quorumlog.replication.core.raft import RaftCore, Role
from quorumlog.replication.proposals import Proposals
from quorumlog.replication.saved_state import StateSaver
from quorumlog.replication.state_machine import AppliesRuns, StateMachine
from quorumlog.replication.trimmer import Trimmer
from quorumlog.replication.watermark import Watermark
from quorumlog.runtime.logger import get_logger
from quorumlog.types import Index, Offset, RaftGroupId

_log = get_logger(__name__)

BATCH_COST_BYTES: Final = 8 * 1024
"""The cost of applying a batch in addition to its bytes, as a number of bytes.

Without it, a start would apply many small batches in one turn of the event loop. During that time
no other group of the node could vote.
"""

_READ_BYTES: Final = 64 * 1024
"""Bytes that are read and checked at a time: some hundred small batches."""

_MIN_RUN: Final = 4
"""Fewer batches are faster one by one."""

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
        chunk_bytes: int,
        wake: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """``state_machine`` has the state of ``restored``, or none yet.

        Args:
            chunk_bytes: about how much is applied in one turn of the event loop.
            wake: schedules the next turn.
            failed: called after an unexpected exception while the state is saved.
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

    def advance(self) -> None:
        """Install the pending state if the log has passed it, and apply committed batches.

        Raises:
            InvariantViolation: the pending state belongs to another log.

        Also raises what the log, the state machine and the trimmer raise.
        """
        if self.pending_state is not None:
            self._install_pending(self.pending_state)
        if self._core.commit_index > self.applied_index:
            self.apply()

    def apply(self) -> None:
        """Apply committed batches, unless a state is pending. Raises as :meth:`advance`."""
        commit_index = self._core.commit_index
        chunk_bytes = self._chunk_bytes
        self._log.advance_commit_floor(commit_index)
        if self.pending_state is not None:
            return
        applied_bytes = 0
        while self.applied_index < commit_index:
            first = self.applied_index + 1
            batches = self._log.slice(first, self._read_bytes)
            machine = self._applies_runs
            if len(batches) >= _MIN_RUN and machine is not None and self._proposals.is_empty:
                room = 1 + (chunk_bytes - applied_bytes) // BATCH_COST_BYTES
                committed = batches[
                    : min(room, bisect_right(batches, commit_index, key=_LAST_INDEX))
                ]
                self._apply_in_runs(machine, committed)
                applied_bytes += size_of(committed) + len(committed) * BATCH_COST_BYTES
            else:
                for batch in batches:
                    header = batch.header
                    last_index = header.index + header.index_count - 1
                    if last_index > commit_index or applied_bytes >= chunk_bytes:
                        break
                    self._apply_batch(batch, Index(last_index))
                    applied_bytes += HEADER_SIZE + header.body_length + BATCH_COST_BYTES
            if applied_bytes >= chunk_bytes:
                self._wake()
                break
            if self.applied_index < first:
                break  # the commit index is within a GAP
        self._barriers.applied(self.applied_index)

    def _install_pending(self, state: StateSnapshot) -> None:
        """Continue from ``state`` if all batches in it are committed here."""
        if self._core.commit_index < state.index:
            return
        self._log.advance_commit_floor(self._core.commit_index)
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
        _log.info("state_installed", group=self._group, index=state.index)

    def _apply_in_runs(self, machine: AppliesRuns, batches: Sequence[Batch]) -> None:
        for kind, group in groupby(batches, _KIND):
            if kind is not Kind.RECORDS:
                for batch in group:
                    self._apply_batch(batch, batch.header.last_index)
                continue
            run = list(group)
            machine.apply_records(run)
            last = run[-1].header
            self.applied_index = last.index
            self.high_watermark.advance(last.next_offset)
            self._saver.applied_records(run, self._failed)

    def _apply_batch(self, batch: Batch, last_index: Index) -> None:
        header = batch.header
        result = self._state_machine.apply(batch)
        self.applied_index = last_index
        own_noop = header.kind is Kind.NOOP and header.term == self._core.term
        if own_noop and self._core.role is Role.LEADER:
            self.serving_term = header.term
            _log.info("leadership_won", group=self._group, term=header.term)
        self.high_watermark.advance(Offset(header.base_offset + header.record_count))
        self._proposals.committed(header, result)
        self._saver.applied(batch, self._failed)
        if header.kind is Kind.COMMAND:
            # This is last because it may find corruption, and the applied index must be correct
            # then.
            self._trimmer.apply_log_start()
