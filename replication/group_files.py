"""The files of a node's groups: a directory for each, named by its number, a list, and a journal.

Every call blocks.
"""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.ports import Clock, Disk, File
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import Corrupt, ForeignLog, IncompleteLog, StorageError, UnusableDirectory
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.log import Log, LogConfig
from quorumlog.log.memory.tail_budget import NODE_BYTES, TailBudget
from quorumlog.log.opening.install import commit_install
from quorumlog.log.opening.recovery import stored_end
from quorumlog.log.ownership import ReplicaOwner
from quorumlog.log.segments.disk_errors import Unreadable
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.paths import SEGMENT_SUFFIX
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.log.state_snapshot import StateSnapshot, load_newest
from quorumlog.replication.catch_up.replica_removal import (
    finish_removal,
    is_removed,
    remove_replica,
    removed_at,
    set_replica_aside,
    unfinished_removals,
)
from quorumlog.replication.catch_up.resync import (
    HARD_STATE_NAME,
    ResyncMarker,
    check_hard_state,
    check_not_lost,
    finish_replacement,
    has_replica,
    is_recovering,
    read_marker,
    related_directories,
    start_resync,
    write_marker,
)
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import GroupList, groups_in
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.journal.files import JournalFiles
from quorumlog.replication.saved_state import FoundStates
from quorumlog.types import Index, NodeId, RaftGroupId, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

ConfigEntries = tuple[tuple[Index, Members], ...]

_ANY_INDEX: Final = (1 << 64) - 1

_log = get_logger(__name__)


class OpenedFiles(NamedTuple):
    """The files of a group. ``recovering``: the replica lost its log, and does not have all of it
    again. ``removed_at``: it lost the log because it was removed from the group, which has
    committed everything through this index without it. ``former_end``: see ``start_resync``."""

    log: Log
    hard_state_file: HardStateFile
    hard_state: HardState
    recovering: bool
    removed_at: Index | None
    former_end: tuple[Term, Index] | None = None

    def close(self) -> None:
        """Close both files. Raises what the last flush of the log raises, but closes them all the
        same."""
        try:
            self.log.close()
        finally:
            self.hard_state_file.close()


class _ListedHardState(HardStateFile):
    """Updates the list of groups before a term is saved, so that no vote is given in an unlisted
    term."""

    def __init__(self, disk: Disk, path: str, cover: Callable[[Term], None]) -> None:
        super().__init__(disk, path)
        self._cover = cover

    def save(self, state: HardState) -> None:
        self._cover(state.term)
        super().save(state)


class GroupFiles:
    """The directories of all Raft groups of one node. ``listed`` contains the groups that were on
    this node, including those that were lost. ``journal`` has batches that their segments lack."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        clock: Clock,
        node_id: NodeId,
        journal_keys: "KeyRing | None" = None,
        journal_config: JournalConfig | None = None,
        tail_bytes: int = NODE_BYTES,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._clock = clock
        self._node_id = node_id
        self._tail_budget = TailBudget(tail_bytes)
        self._identity: object = None
        """What the disk has said of the directory when the first group was opened."""
        self.is_gone = False
        self.listed = GroupList(disk, directory)
        self.journal = JournalFiles(
            disk, directory, clock, self.listed, journal_keys, journal_config, self._check_in_place
        )

    def path_of(self, group: RaftGroupId) -> str:
        return f"{self._directory}/{group}"

    def open(self, group: RaftGroupId, log_config: LogConfig) -> OpenedFiles:
        """Open the group's log and hard state, or create them. The log gets its batches from the
        journal.

        Raises:
            Corrupt: files are damaged or missing.
            ForeignLog: the files were not written by this node's replica of the group.
            LogLocked: a program has the log open.
            DiskFull, UnusableDirectory, OSError.
        """
        directory = self.path_of(group)
        owner = self._owner_of(group)
        self._check_in_place()
        finish_replacement(self._disk, directory)
        self.journal.load()
        has_files = has_replica(self._disk, directory)
        if not has_files:
            self._check_is_new(group)
        self._disk.make_directory(directory)
        if self._identity is None:
            self._identity = self._disk.identity_of(self._directory)
        check_not_lost(self._disk, directory)
        # Before term and vote are read, because in a copied directory they are those of another
        # node.
        embedded_lock = owner.take(marks_later=has_files)
        # The hard state first: if it is damaged, the log must not be opened.
        hard_state_file = _ListedHardState(
            self._disk, f"{directory}/{HARD_STATE_NAME}", partial(self.listed.cover, group)
        )
        with ExitStack() as undo:
            if embedded_lock is not None:
                undo.callback(embedded_lock.release)
            undo.callback(hard_state_file.close)
            hard_state = hard_state_file.load()
            if hard_state.term > 0:
                # The replica may acknowledge batches in this term without saving another one.
                self.listed.cover(group, hard_state.term)
            log = Log.open(
                self._disk,
                directory,
                log_config,
                self._clock,
                is_complete=True,
                tail_budget=self._tail_budget,
                index_damaged=_index_around_holes,
            )
            undo.callback(log.close)
            if embedded_lock is not None:
                owner.take_over(embedded_lock, log)
            elif has_files:
                owner.mark()
            bound = self.listed.term_bound(group)
            if log.last_index > 0:
                check_hard_state(self._disk, directory)
            elif hard_state.term == 0 and bound is not None:
                # Either a crash came before the first vote was saved, or the file is missing. The
                # replica acknowledged nothing, and did not vote in this term.
                hard_state = HardState(bound)
                hard_state_file.save(hard_state)
            elif hard_state.term == 0:
                self.listed.expect(group)
            self.journal.replay(group, log)
            undo.pop_all()
        recovering = is_recovering(self._disk, directory)
        marker = read_marker(self._disk, directory) if recovering else None
        former_end = None if marker is None else marker.former_end
        settled_at = removed_at(self._disk, directory)
        return OpenedFiles(log, hard_state_file, hard_state, recovering, settled_at, former_end)

    def restore_segments(
        self, group: RaftGroupId, keys: "KeyRing | None", may_be_compacted: bool
    ) -> list[str]:
        """See :func:`quorumlog.log.holes.restoring.restore_segments`. Not for a copy."""
        from quorumlog.log.holes.restoring import restore_segments  # only after damage

        self._check_in_place()
        directory = self.path_of(group)
        if not self._disk.exists(directory) or self._owner_of(group).is_copy():
            return []
        marker = ResyncMarker(self._clock.wall_ms(), 0, "the end of its last segment was cut off")
        lose_end = partial(write_marker, self._disk, directory, marker)
        return restore_segments(
            self._disk, directory, keys, lose_end, may_be_compacted=may_be_compacted
        )

    def known_end(self, group: RaftGroupId, error: Corrupt) -> tuple[Term, Index] | None:
        """An upper bound for all that a replica has acknowledged, whose open has failed with
        ``error``. None: the files do not tell, or may be of another time or replica."""
        disk, directory = self._disk, self.path_of(group)
        is_mixed = isinstance(error, IncompleteLog) and disk.exists(error.file)
        if is_mixed or isinstance(error, ForeignLog) or self.journal.shows_loss(group):
            return None
        try:
            check_hard_state(disk, directory)
            last = stored_end(disk, directory)
            if self._owner_of(group).is_copy():
                return None
            ends = [(last.term, last.last_index)]
            if is_recovering(disk, directory):
                marker = read_marker(disk, directory)
                if marker is None or marker.former_end is None:
                    return None
                ends.append(marker.former_end)
        except (StorageError, OSError):
            return None
        journaled = [each.header for each in self.journal.kept_batches(group)]
        if journaled and journaled[0].index > last.next_index:
            return None
        return max(ends + [(each.term, each.last_index) for each in journaled])

    def may_have_lost_group(self, group: RaftGroupId) -> bool:
        """Whether this node has no data of ``group``, but a list that was lost may have contained
        it."""
        directory = self.path_of(group)
        finish_replacement(self._disk, directory)
        if has_replica(self._disk, directory) or self.listed.term_bound(group) is not None:
            return False
        return self.listed.may_have_lost(group)

    def find_members(
        self,
        group: RaftGroupId,
        log: Log,
        found: FoundStates,
        entries: ConfigEntries,
        initial: Members,
        node_id: NodeId,
        needs_saved_state: bool,
    ) -> Members:
        """Find the configuration before ``entries``, which are those in ``log``. Blocks.

        It is that of the restored or pending state. Without a state it is ``initial`` if
        the log is complete. Otherwise it is that of the newest state on disk, even if the state
        machine could not read that state. (A configuration is in a saved state before its batch is
        deleted.)

        Args:
            needs_saved_state: whether a state is saved before any part of the log is deleted. Then
                a missing state was lost. Otherwise there may never have been one.

        Raises:
            Corrupt: all sources of the configuration are damaged or missing. ``initial`` may be
                old, and its majorities may have no member in common with the present ones. It is
                only used if this node is its only voter, and if the state machine can use a log
                without a state.
        """
        known = found.restored or found.pending_state
        is_lost = False
        if known is None and log.start_index > 1:
            newest = load_newest(self._disk, self.path_of(group), _ANY_INDEX)
            known = newest.snapshot
            # If there is a state at the start of the log, the log contains all later
            # configurations.
            may_be_missed = needs_saved_state or bool(newest.damage)
            is_lost = may_be_missed and (known is None or known.index < log.start_index - 1)
        if is_lost and entries:
            # The present configuration is known. The one that would apply after a truncation is
            # not.
            return Members(())
        if is_lost and (needs_saved_state or initial.voting != (node_id,)):
            raise Corrupt(
                self.path_of(group), 0, "a saved state with the configuration", "none that is whole"
            )
        if is_lost or known is None or not known.configuration:
            return initial
        return Members.decode(known.configuration)

    def commit_install(self, group: RaftGroupId) -> None:
        """See :func:`quorumlog.log.opening.install.commit_install`."""
        commit_install(self._disk, self.path_of(group))

    def start_resync(
        self,
        group: RaftGroupId,
        reason: str,
        *,
        is_outdated: bool = False,
        former_end: tuple[Term, Index] | None = None,
    ) -> str | None:
        """See :func:`~quorumlog.replication.catch_up.resync.start_resync`. ``is_outdated``: the
        files may be an older copy, so the replica may have voted after the term in them."""
        self._check_in_place()
        directory, now_ms = self.path_of(group), self._clock.wall_ms()
        bound = self.listed.term_bound(group)
        fallback = None if bound is None else HardState(bound)
        if not self._owner_of(group).is_copy():
            # The operator may need the quarantined log, with all that can still be added to it.
            with suppress(StorageError, OSError):
                self.journal.write_back(group)
            has_own_votes = not (is_outdated or self.journal.shows_loss(group))
            return start_resync(
                self._disk,
                directory,
                reason,
                now_ms,
                fallback,
                has_own_votes=has_own_votes,
                former_end=former_end,
            )
        if fallback is None and not self.listed.may_have_lost(group):
            # This node never had the group, so it never voted there.
            fallback = HardState()
        return start_resync(self._disk, directory, reason, now_ms, fallback, has_own_votes=False)

    def remove_replica(
        self, group: RaftGroupId, settled_index: Index, *, is_kept: bool = False
    ) -> str | None:
        """See :mod:`~quorumlog.replication.catch_up.replica_removal`. With ``is_kept``, the log is
        quarantined, and its new path is returned."""
        directory, now_ms = self.path_of(group), self._clock.wall_ms()
        path = None
        if is_kept:
            path = set_replica_aside(self._disk, directory, settled_index, now_ms)
        else:
            remove_replica(self._disk, directory, settled_index, now_ms)
        self.journal.forget(group)
        # The term and vote that were kept belong to this node only.
        self._owner_of(group).take()
        return path

    def stored(self) -> list[RaftGroupId]:
        """The groups that have data on this node, or had data that was lost and not deleted;
        sorted."""
        if self._disk.exists(self._directory):
            for directory in unfinished_removals(self._disk, self._directory):
                try:
                    finish_removal(self._disk, directory)
                except (StorageError, OSError) as error:
                    # The removal is completed when the group is opened.
                    _log.warning("removed_replica_not_deleted", path=directory, error=str(error))
        return sorted({*groups_in(self._disk, self._directory), *self.listed.groups()})

    def size_bytes(self, group: RaftGroupId) -> int:
        """The size of the segment files of a group, which need not be open; 0 without any."""
        path = self.path_of(group)
        try:
            names = [
                name for name in self._disk.list_directory(path) if name.endswith(SEGMENT_SUFFIX)
            ]
            stamps = self._disk.file_stamps([f"{path}/{name}" for name in names])
            return sum(stamps[::2])  # each file has two numbers, of which the first is its size
        except FileNotFoundError:
            return 0

    def is_removed(self, group: RaftGroupId) -> bool:
        """Whether only term and vote of ``group`` are left, because its replica was removed."""
        directory = self.path_of(group)
        finish_removal(self._disk, directory)
        return self._disk.exists(directory) and is_removed(self._disk, directory)

    def delete(self, group: RaftGroupId) -> None:
        """Delete all data of the group and its entry in the group list, durably."""
        self.delete_files(group)
        self.listed.forget(group)

    def delete_files(self, group: RaftGroupId) -> None:
        """Delete all data of the group, durably."""
        if self._disk.exists(self._directory):
            path = self.path_of(group)
            # Term and vote first. With them, what a crash leaves could pass for a shorter log.
            hard_state = f"{path}/{HARD_STATE_NAME}"
            if self._disk.exists(hard_state):
                self._disk.remove(hard_state)
                self._disk.sync_directory(path)
            # The directory itself last, so that after a restart the deletion is found and
            # completed.
            for each in (*related_directories(self._disk, path), path):
                if self._disk.exists(each):
                    self._disk.remove_directory(each)
                    self._disk.sync_directory(self._directory)
        self.journal.forget(group)

    def look_for_directory(self) -> None:
        """Set ``is_gone`` if the directory of all groups is deleted or replaced. Raises OSError."""
        if self._identity is not None and not self.is_gone:
            try:
                self.is_gone = self._disk.identity_of(self._directory) != self._identity
            except (FileNotFoundError, NotADirectoryError):
                self.is_gone = True

    @property
    def way_out_if_gone(self) -> str:
        return (
            f"{self._directory} was deleted, moved or replaced while it was in use: if you have "
            "it, put it back and restart quorumlog. Otherwise replace the machine, or restore a "
            "backup"
        )

    def _check_in_place(self) -> None:
        """Raise UnusableDirectory if the directory of all groups is gone. A new replica there would
        have no ``node.json`` beside it, and may be on another disk."""
        self.look_for_directory()
        if self.is_gone:
            raise UnusableDirectory(self.way_out_if_gone)

    def _owner_of(self, group: RaftGroupId) -> ReplicaOwner:
        return ReplicaOwner(self._disk, self.path_of(group), group, self._node_id)

    def _check_is_new(self, group: RaftGroupId) -> None:
        """Raise Corrupt if the group, which has no files, was on this node before, or may have
        been."""
        bound, path = self.listed.term_bound(group), self.path_of(group)
        if bound is not None:
            raise Corrupt(path, 0, "the directory of a partition that was here", "none")
        if self.listed.may_have_lost(group):
            raise Corrupt(
                path,
                0,
                "the directory of a partition that may have been here before the list of groups "
                "was lost",
                "none",
                "In a cluster, move the replica to another node, or replace this node with a new "
                "one. If this was the only copy, restore it from a backup",
            )


@dataclass(slots=True)
class FoundConfigurations:
    """The configurations in a log, with their indexes.

    Attributes:
        damaged: the segments in which the search has met holes.
        hiding: the error at the first hole that may be a configuration, or None.
    """

    entries: list[tuple[Index, Members]] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    hiding: Corrupt | None = None


def configurations_in(log: Log, restored: StateSnapshot | None) -> FoundConfigurations:
    """Search the log after the restored state. Blocks. Raises StorageError."""
    found = FoundConfigurations()
    index: int = log.start_index if restored is None else restored.index + 1
    while index <= log.last_index:
        try:
            for header in log.headers(index):
                if header.kind is Kind.CONFIG:
                    found.entries.append(_configuration(log.slice(header.index, 1)[0]))
                index = header.next_index
        except (Corrupt, Unreadable) as error:
            index = _search_among_holes(log, index, found, error)
    return found


def _search_among_holes(
    log: Log, index: int, found: FoundConfigurations, error: Corrupt | Unreadable
) -> int:
    """Search the part of the log in which reading ``index`` has failed. Returns its end."""
    from quorumlog.log.holes.patcher import Changing
    from quorumlog.log.holes.salvage import salvage  # only after damage

    try:
        salvaged = salvage(log, index)
    except Changing:
        raise error from None
    configurations = (each for each in salvaged.batches if each.header.kind is Kind.CONFIG)
    found.entries += map(_configuration, configurations)
    found.damaged.append(salvaged.path)
    for hole in salvaged.holes:
        if found.hiding is None and (hole.header is None or hole.header.kind is Kind.CONFIG):
            found.hiding = hole.error(salvaged.path)
    return salvaged.next_index


def _configuration(batch: Batch) -> tuple[Index, Members]:
    return batch.header.index, Members.decode(batch.body)


def _index_around_holes(
    file: File, header: SegmentHeader, mark: Mark, interval_bytes: int
) -> SparseIndex:
    from quorumlog.log.holes.finding import index_around_holes  # only after damage

    return index_around_holes(file, header, mark, interval_bytes)
