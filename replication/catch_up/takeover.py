"""Forces a Raft group that has lost its majority to continue with one replica as its only voter.

This is the step on disk of a recovery, as when etcd forces a new cluster. The replica is closed,
and every call blocks. The old members may return with batches that this replica never had, so its
log jumps to a new generation: terms and indexes far above theirs (:mod:`.generations`)::

    the surviving log | configuration | skipped offsets | gaps ... | configuration
                        ^ the generation's first term                ^ its first index

1. Salvage what the replica has beyond the end of its log: batches in quarantined directories, and a
   snapshot from the old leader.
2. Append a configuration with only this node. It is the first batch of the new term, so that a
   replica which is opened after a crash does not bring that term to the old members.
3. Let the caller skip the offsets that lost records may have had.
4. Fill the indexes up to the generation's first one with gap batches, and append the configuration
   there again.
5. Sync the log, and then save a higher term, which marks the takeover as complete.

After a crash before step 5, all steps are repeated. The node's list of groups also stores the term
of step 5, so the takeover does not run again if the replica's directory is lost later.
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
"""Step 5 saves a term this far above the generation's first one. One would not do: after a crash,
the replica may elect itself a few times while its node replays old metadata."""

_ANY_INDEX: Final = (1 << 64) - 1

SkipOffsets = Callable[[Log, Term], None]
"""Step 3: appends batches of the given term that move the end offset of the log."""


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
        """Whether step 5 is done, according to the node's list of groups."""
        term_bound = self._files.listed.term_bound(self._group) or 0
        return term_bound > self._final_term

    def run(self, config: LogConfig, skip_offsets: SkipOffsets) -> None:
        """Take all steps. They are durable on return. Raises as :meth:`GroupFiles.open`."""
        with closing(self._open(config)) as opened:
            log = opened.log
            # Before any append: a log with batches and no hard state file counts as corrupt.
            opened.hard_state_file.save(opened.hard_state)
            if opened.recovering and self._generation.loss is Loss.NEWEST:
                self._salvage_quarantined(log, opened.hard_state.term)
            self._extend_to_snapshot(log)
            term = max(self._generation.first_term, opened.hard_state.term, log.last_term)
            self._append_configuration(log, term)
            if self._generation.loss is not Loss.NOTHING:
                skip_offsets(log, term)
            self._fill_to_first_index(log, term)
            self._append_configuration(log, term)
            log.sync()
            if opened.recovering:
                remove_marker(self._disk, self._directory)
            opened.hard_state_file.save(HardState(max(term, self._final_term)))

    def _open(self, config: LogConfig) -> OpenedFiles:
        """Open the replica's files. If they are corrupt, and the recovery may lose everything,
        quarantine them and begin with an empty log."""
        try:
            return self._files.open(self._group, config)
        except Corrupt as error:
            if self._generation.loss is not Loss.EVERYTHING:
                raise
            self._files.start_resync(self._group, error.damage)
        return self._files.open(self._group, config)

    def _salvage_quarantined(self, log: Log, term: Term) -> None:
        """Step 1, for a replica that was resyncing: append the batches from its quarantined
        directories that continue its log (:mod:`quorumlog.replication.quarantine.splice`)."""
        disk = self._disk
        directories = quarantined_directories(disk, self._directory)
        segments = splice.usable_segments(disk, directories, self._group, self._node_id, log.keys)
        found = splice.plan_splice(disk, segments, splice.end_of(log), term)
        if found is not None:
            splice.carry_out(disk, found, log, self._clock.wall_ms())

    def _extend_to_snapshot(self, log: Log) -> None:
        """Step 1, for a replica that was catching up: it may have the leader's snapshot of a batch
        beyond its log. Only that snapshot lists the objects in the bucket, so append gaps up to its
        index and offset."""
        snapshot = load_newest(self._disk, self._directory, _ANY_INDEX).snapshot
        if snapshot is None or snapshot.origin is None:
            return  # a snapshot without an origin was made from this log
        time_ms = max(snapshot.timestamp_ms, log.last_timestamp_ms)
        while log.last_index < snapshot.index:
            missing_indexes = snapshot.index - log.last_index
            missing_offsets = snapshot.next_offset - log.end_offset
            # One gap covers at most MAX_GAP offsets. Leave an index for each gap that must follow.
            later_gaps = max(0, missing_offsets - 1) // MAX_GAP
            indexes = min(missing_indexes - later_gaps, MAX_GAP)
            offsets = min(missing_offsets, MAX_GAP)
            gap = gap_batch(
                log.next_index, indexes, log.end_offset, offsets, snapshot.term, time_ms
            )
            log.append([gap])

    def _fill_to_first_index(self, log: Log, term: Term) -> None:
        """Step 4: append gaps that take indexes, but no offsets."""
        first_index = self._generation.first_index
        while log.next_index < first_index:
            indexes = min(first_index - log.next_index, MAX_GAP)
            time_ms = log.last_timestamp_ms
            log.append([gap_batch(log.next_index, indexes, log.end_offset, 0, term, time_ms)])

    def _append_configuration(self, log: Log, term: Term) -> None:
        time_ms = max(self._clock.wall_ms(), log.last_timestamp_ms)
        draft = Draft.of(self._members.encode(), kind=Kind.CONFIG)
        log.append([draft.stamp(log.next_index, term, log.end_offset, time_ms)])
