"""Makes a closed replica the only voter of its group, in a new generation. Every call blocks.

A replica that was resyncing first gets what its quarantined directories have beyond its log
(:mod:`quorumlog.replication.quarantine.splice`). Then the log gets these batches, in the first term
of the generation (:mod:`.generations`):

1. A configuration with only this node. It comes first, so that a replica which is opened after a
   crash does not bring the new term to the old members.
2. What the caller appends to skip the offsets of lost records.
3. Gaps up to the first index of the generation, and there the configuration again.

Then the term is raised once more, which marks the takeover as complete. Until then it is repeated
after a crash. The node's list of groups keeps that mark even if the directory is lost, so a later
loss never passes for a takeover that is still to be done.
"""

from collections.abc import Callable
from contextlib import closing
from typing import Final

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import MAX_GAP, Draft, Kind, gap_batch
from quorumlog.log.hard_state import HardState
from quorumlog.log.log import Log, LogConfig
from quorumlog.log.state_snapshot import load_newest
from quorumlog.replication.catch_up.generations import Generation, Loss
from quorumlog.replication.catch_up.resync import quarantined_directories, remove_marker
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_files import GroupFiles, OpenedFiles
from quorumlog.replication.quarantine import splice
from quorumlog.types import NodeId, RaftGroupId, Term

_UNFINISHED_TERMS: Final = 1024
"""The terms at the start of a generation that belong to an unfinished takeover. The replica may
elect itself in them, while its node replays old metadata after a crash."""

_ANY_INDEX: Final = (1 << 64) - 1

SkipOffsets = Callable[[Log, Term], None]


class Takeover:
    """The takeover of one group by the replica on ``node_id``."""

    def __init__(
        self,
        files: GroupFiles,
        disk: Disk,
        clock: Clock,
        node_id: NodeId,
        group: RaftGroupId,
        generation: Generation,
    ) -> None:
        self._files = files
        self._disk = disk
        self._clock = clock
        self._node_id = node_id
        self._members = Members((node_id,))
        self._group = group
        self._directory = files.path_of(group)
        self._generation = generation
        self._final_term = Term(generation.first_term + _UNFINISHED_TERMS)

    def is_complete(self) -> bool:
        return (self._files.listed.term_bound(self._group) or 0) > self._final_term

    def run(self, config: LogConfig, skip_offsets: SkipOffsets) -> None:
        """Durable when it returns. Raises as :meth:`GroupFiles.open`."""
        with closing(self._open(config)) as opened:
            log = opened.log
            # A log with batches and without this file counts as damaged.
            opened.hard_state_file.save(opened.hard_state)
            if opened.recovering and self._generation.loss is Loss.NEWEST:
                self._take_quarantined(log, opened.hard_state.term)
            self._reach_received_state(log)
            term = max(self._generation.first_term, opened.hard_state.term, log.last_term)
            self._append_members(log, term)
            if self._generation.loss is not Loss.NOTHING:
                skip_offsets(log, term)
            first_index = self._generation.first_index
            while (count := min(first_index - log.next_index, MAX_GAP)) > 0:
                time_ms = log.last_timestamp_ms
                log.append([gap_batch(log.next_index, count, log.end_offset, 0, term, time_ms)])
            self._append_members(log, term)
            log.sync()
            if opened.recovering:
                remove_marker(self._disk, self._directory)
            opened.hard_state_file.save(HardState(max(term, self._final_term)))

    def _open(self, config: LogConfig) -> OpenedFiles:
        try:
            return self._files.open(self._group, config)
        except Corrupt as error:
            if self._generation.loss is not Loss.EVERYTHING:
                raise
            self._files.start_resync(self._group, error.damage)
        return self._files.open(self._group, config)

    def _take_quarantined(self, log: Log, term: Term) -> None:
        disk = self._disk
        directories = quarantined_directories(disk, self._directory)
        segments = splice.usable_segments(disk, directories, self._group, self._node_id, log.keys)
        found = splice.plan_splice(disk, segments, splice.end_of(log), term)
        if found is not None:
            splice.carry_out(disk, found, log, self._clock.wall_ms())

    def _reach_received_state(self, log: Log) -> None:
        """A replica that was catching up may have the leader's state of a batch that its log has
        not reached. Only that state lists the objects in the bucket, so a gap leads up to it."""
        state = load_newest(self._disk, self._directory, _ANY_INDEX).snapshot
        if state is None or state.origin is None:
            return
        time_ms = max(state.timestamp_ms, log.last_timestamp_ms)
        while (indexes := state.index - log.last_index) > 0:
            offsets = state.next_offset - log.end_offset
            # Each further gap needs an index.
            further = max(0, offsets - 1) // MAX_GAP
            indexes, offsets = min(indexes - further, MAX_GAP), min(offsets, MAX_GAP)
            gap = gap_batch(log.next_index, indexes, log.end_offset, offsets, state.term, time_ms)
            log.append([gap])

    def _append_members(self, log: Log, term: Term) -> None:
        time_ms = max(self._clock.wall_ms(), log.last_timestamp_ms)
        draft = Draft.of(self._members.encode(), kind=Kind.CONFIG)
        log.append([draft.stamp(log.next_index, term, log.end_offset, time_ms)])
