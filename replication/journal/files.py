"""The life of a journal on disk: it is created, trimmed, replayed into the logs, and removed.

A journal exists only while Raft groups use it. After a crash it is read once, and its batches are
*kept* in memory until their groups are opened. A *replay* then appends those that continue the
group's log, and flushes it. The batches of a group that is fenced, or was closed without its last
flush, are kept in the same way. That can last until an operator helps. So kept batches are
*rewritten* at the end of the journal, and its older segments can be deleted.

Batches that are later than a log and do not continue it show that the log has lost batches, unless
a later leader has replaced them. The replay then fails, as the open of a damaged log does.

Single flipped bits are corrected. A journal that is otherwise damaged, missing or outdated is
*lost*. Any replica may then lack batches that it has acknowledged. So each one gets the marker of
:mod:`quorumlog.replication.catch_up.resync`: it keeps its log and what is readable of the rest,
but has no full vote until it has caught up.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from threading import Lock
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.durable_files import replace_file
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import Corrupt, IncompleteLog, InvariantViolation, StorageError
from quorumlog.log.config import MIN_SEGMENT_BYTES, LogConfig
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.log.hard_state import read_hard_state
from quorumlog.log.journal.anchor import Anchor, JournalPaths
from quorumlog.log.journal.entries import continuation, draft_of, stranded
from quorumlog.log.journal.reading import has_journal, read_journal
from quorumlog.log.log import Log
from quorumlog.log.repair_command import repair_command
from quorumlog.log.segments.paths import first_indexes_of, parent_of
from quorumlog.replication.catch_up.replica_removal import is_removed
from quorumlog.replication.catch_up.resync import (
    HARD_STATE_NAME,
    ONLY_COPY,
    REPAIR_BEGUN,
    ResyncMarker,
    check_not_lost,
    is_recovering,
    read_marker,
    remove_marker,
    write_marker,
)
from quorumlog.replication.group_list import GroupList, groups_in
from quorumlog.replication.journal.config import MAX_WRITE_BYTES, JournalConfig
from quorumlog.types import METADATA_GROUP, Index, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_SEGMENTS: Final = 8
"""A full journal has this many segments."""
_CHECKPOINTS_PER_SEGMENT: Final = 3
"""A segment takes writes for this many times ``checkpoint_s``. So a journal with little traffic
does not keep records for long after their topic has deleted them."""
_FREE_SPACE_PART: Final = 4
"""A journal takes at most the free disk space divided by this number."""
_LOST: Final = "the journal of the node was lost"
"""The reason in the marker of each replica begins with this."""
LOSS_ACCEPTED: Final = "a repair has accepted the loss of the node's journal"
"""The reason in the marker after ``quorumlog log repair``."""

_log = get_logger(__name__)


@dataclass(slots=True)
class _Kept:
    """The batches of a group that is closed or fenced. They are in the writes from ``first_index``
    on."""

    first_index: Index
    batches: list[Batch]
    size_bytes: int
    shows_loss: bool = False
    """The log of the group ends before the batch that they continue."""


class JournalFiles:
    """The journal of one directory of Raft groups.

    The methods under "Disk work" block, and any thread may call them. The others only use memory,
    and are for the event loop.

    Attributes:
        log: the journal, or None while there is none.
        size_bytes: its size.
        limit_bytes: the size up to which the present journal may grow.
    """

    def __init__(
        self,
        disk: Disk,
        groups_directory: str,
        clock: Clock,
        listed: GroupList,
        keys: "KeyRing | None" = None,
        config: JournalConfig | None = None,
        check_in_place: Callable[[], None] = lambda: None,
    ) -> None:
        """Nothing is read before :meth:`load`. The journal is encrypted with ``keys``.

        ``check_in_place`` raises StorageError if another directory has taken the place of
        ``groups_directory``, so that the journal at its path belongs to that one.
        """
        self._check_in_place = check_in_place
        self.config = config or JournalConfig()
        self.keys = keys
        self.log: Log | None = None
        self.size_bytes = 0
        self.limit_bytes = self.config.max_bytes
        self._disk = disk
        self._paths = JournalPaths(groups_directory)
        self._clock = clock
        self._listed = listed
        self._lock = Lock()
        """Held while the anchor or the directory changes."""
        self._is_loaded = False
        self._corruptions = 0
        self._anchor: Anchor | None = None
        """The anchor on disk. None: there is no valid one."""
        self._kept: dict[RaftGroupId, _Kept] = {}
        self._salvaged: dict[RaftGroupId, list[Batch]] | None = None
        self._with_entries: set[RaftGroupId] = set()
        """The groups that may have entries in the journal which are not void."""

    @property
    def is_ready(self) -> bool:
        """Whether writes may be appended to ``log``. Otherwise :meth:`prepare` comes first."""
        return self._anchor is not None

    def take_corruptions(self) -> int:
        """1 for the first call after :meth:`load` has found damage, and otherwise 0."""
        if not self._is_loaded:
            return 0
        count, self._corruptions = self._corruptions, 0
        return count

    def note_entries(self, group: RaftGroupId) -> None:
        """A write with batches of ``group`` is about to be appended."""
        self._with_entries.add(group)

    def append(self, entries: Draft) -> None:
        """Append a write. It is durable after the next flush of ``log``."""
        log = self.log
        if log is None:
            raise InvariantViolation(f"{self._paths.journal} is not prepared")
        batch = entries.stamp(log.next_index, log.last_term, 0, 0)
        log.append([batch])
        self.size_bytes += batch.size_bytes

    def update_size(self) -> None:
        """Follows :meth:`trim` in the event loop, so that it does not race with :meth:`append`."""
        log = self.log
        if log is not None:
            self.size_bytes = log.maintenance.size_bytes()

    def keep(self, group: RaftGroupId, first_index: Index, batches: list[Batch]) -> None:
        """``group`` is closed or fenced, and its segments lack ``batches``, which are in the writes
        from ``first_index`` on."""
        self._kept[group] = _Kept(first_index, batches, sum(each.size_bytes for each in batches))

    def forget(self, group: RaftGroupId) -> None:
        """The log of ``group`` has all its batches, or was deleted. Any thread may call this."""
        self._kept.pop(group, None)

    def keeps(self, group: RaftGroupId) -> bool:
        """Whether ``group`` is closed or fenced, and its segments may lack batches."""
        return group in self._kept

    def shows_loss(self, group: RaftGroupId) -> bool:
        """Whether a replay has found that the files of ``group`` are older than its entries."""
        kept = self._kept.get(group)
        return kept is not None and kept.shows_loss

    def kept_batches(self, group: RaftGroupId) -> Sequence[Batch]:
        """The batches of a closed ``group`` that its segments may lack."""
        return self._kept[group].batches if group in self._kept else ()

    def kept_groups(self) -> list[RaftGroupId]:
        """The closed or fenced groups that need the journal. Any thread may call this."""
        return sorted(self._kept.copy())

    def first_kept_index(self) -> Index | None:
        """The first write that these groups need, or None."""
        return min((kept.first_index for kept in self._kept.copy().values()), default=None)

    def needs_rewrite(self) -> bool:
        """Whether kept batches are in the first of several segments. Any thread may call this.

        Not if they are more than half a segment. Then each rewrite could cause the next one.
        """
        log, first_index = self.log, self.first_kept_index()
        if log is None or first_index is None or not self.is_ready:
            return False
        has_segment_before = log.maintenance.has_segment_before
        if has_segment_before(first_index) or not has_segment_before(log.next_index):
            return False
        kept_bytes = sum(kept.size_bytes for kept in self._kept.copy().values())
        return kept_bytes <= self._segment_bytes() // 2

    # Disk work.

    def load(self) -> None:
        """Read the journal that an earlier process has left, or mark the replicas if it is lost.
        Has to precede the opening of any group. Further calls do nothing.

        Raises:
            StorageError, OSError: the journal cannot be read now, for example without its key.
        """
        if self._is_loaded:
            return
        with self._lock:
            if self._is_loaded:
                return
            self._finish_removal()
            try:
                self._load()
            except Corrupt as error:
                self._corruptions += 1
                if not self._load_corrected():
                    self._give_up(error)
            self._is_loaded = True

    def prepare(self) -> None:
        """Create the journal and its anchor, durably. Raises StorageError, OSError."""
        with self._lock:
            self._check_in_place()
            log = self.log
            if log is None:
                log = self.log = self._open_log()
            if log.last_index == 0:
                # The time is the term, so that an older journal cannot pass for this one.
                now_ms = self._clock.wall_ms()
                log.append([Draft.of(b"", kind=Kind.NOOP).stamp(1, max(now_ms, 1), 0, 0)])
                log.flush()
            self._save(Anchor(log.last_term, log.start_index, log.durable_index))

    def replay(self, group: RaftGroupId, log: Log) -> None:
        """Append the batches that ``log``, which was just opened, lacks. Durable on return.

        Raises:
            IncompleteLog: they show that ``log`` has lost batches. They stay in the journal.
            StorageError, OSError: the same for other errors.
        """
        kept = self._kept.get(group)
        if kept is not None:
            self._check_continues(group, log, kept)
        if log.last_index < log.start_index:
            # A log that has used the journal has a batch on disk. So this is another one.
            self.forget(group)  # first, or a rewrite could follow the entries that are void
            self._make_void(group)
        else:
            batches = continuation(
                self._salvaged_batches(group) if kept is None else kept.batches,
                next_index=log.next_index,
                end_offset=log.end_offset,
                last_term=log.last_term,
            )
            if batches:
                log.append(batches)
                log.sync()
        self.forget(group)

    def write_back(self, group: RaftGroupId) -> None:
        """Replay the batches of a group that is not open, if it has any.

        Raises:
            Corrupt: its log is damaged or missing. The batches stay in the journal.
            StorageError, OSError: the same for other errors.
        """
        if group not in self._kept:
            return
        directory = self._directory_of(group)
        if not self._has_segments(directory):
            is_deleted = self._listed.term_bound(group) is None
            if not is_deleted and not (
                self._disk.exists(directory) and is_removed(self._disk, directory)
            ):
                raise Corrupt(directory, 0, "the segments of a replica that was here", "none")
            self.forget(group)
            return
        check_not_lost(self._disk, directory)
        config = LogConfig(keys=self.keys)
        log = Log.open(self._disk, directory, config, self._clock, is_complete=True)
        try:
            self.replay(group, log)
        finally:
            # The batches are durable. A recovery could not link a segment that is marked as closed.
            log.abandon()

    def rewrite(self) -> None:
        """Append the kept batches again, durably, if that is needed. No write may be in progress.

        Raises:
            StorageError: they still need their earlier writes.
        """
        with self._lock:
            log = self.log
            if log is None or not self.needs_rewrite():
                return
            first_index, all_kept = log.next_index, self._kept.copy()
            entries: list[tuple[RaftGroupId, list[Batch]]] = []
            size_bytes = 0
            for group, kept in all_kept.items():
                for batch in kept.batches:
                    if size_bytes >= MAX_WRITE_BYTES:
                        self.append(draft_of(entries))
                        entries, size_bytes = [], 0
                    entries.append((group, [batch]))
                    size_bytes += batch.size_bytes
            self.append(draft_of(entries))
            log.advance_commit_floor(log.flush().last_index)
            for kept in all_kept.values():
                kept.first_index = first_index

    def trim(self, first_needed: Index) -> None:
        """Delete the segments before the write ``first_needed``. Raises StorageError, OSError."""
        with self._lock:
            log, anchor = self.log, self._anchor
            if log is None or anchor is None:
                return
            void = {group: index for group, index in anchor.void.items() if index >= first_needed}
            # The anchor first. Otherwise the deleted segments would count as lost.
            self._save(Anchor(anchor.term, first_needed, log.durable_index, void))
            log.remove_deleted(first_needed - 1)

    def remove(self) -> None:
        """Delete the journal, which no group needs. This takes no disk space.

        Raises:
            StorageError, OSError: call it again before the journal is used.
        """
        with self._lock:
            if self._kept:
                raise InvariantViolation(f"groups {self.kept_groups()} still need the journal")
            self._check_in_place()
            self.close()
            if self._disk.exists(self._paths.journal):
                self._disk.rename(self._paths.journal, self._paths.emptied)
            elif self._disk.exists(self._paths.anchor):
                self._remove_anchor()  # the journal was deleted, and would count as lost
            # Even if the rest fails. An anchor that is written from now on could be left alone.
            self._with_entries.clear()
            self._finish_removal()
            self.log = self._anchor = None
            self.size_bytes = 0

    def close(self) -> None:
        """Close the files. All writes that were confirmed are durable already."""
        if self.log is not None:
            self.log.abandon()

    def settle_only_copy(self, group: RaftGroupId) -> bool:
        """Decide on a recovering replica that has no other voter to get batches from. Returns
        whether its recovery has ended, because a repair has accepted the loss of the journal.

        Raises:
            Corrupt: it waits for batches of a lost journal, or for the rest of a repair.
        """
        disk, directory = self._disk, self._directory_of(group)
        marker = read_marker(disk, directory)
        if marker is not None and marker.reason == LOSS_ACCEPTED:
            remove_marker(disk, directory)
            return True
        if marker is not None and marker.reason.startswith(_LOST):
            raise Corrupt(
                directory,
                0,
                "a log with all acknowledged batches",
                f"one that may be missing the batches of its last seconds, because {marker.reason}",
                f"{ONLY_COPY}. Stop the node. If you have its journal, put it back at "
                f"{self._paths.journal}. Then run {repair_command(self._paths.groups, self.keys)}",
            )
        if marker is not None and marker.reason == REPAIR_BEGUN:
            raise Corrupt(directory, 0, "a whole log", f"one in which {REPAIR_BEGUN}")
        return False

    def _check_continues(self, group: RaftGroupId, log: Log, kept: _Kept) -> None:
        """Raise IncompleteLog if batches are missing between ``log`` and those in the journal.

        It is no loss if they were replaced by a later leader, or if ``log`` has begun again: it is
        then marked as recovering until its entries are void, or starts after all of them.
        """
        directory = self._directory_of(group)
        find = partial(
            stranded,
            kept.batches,
            next_index=log.next_index,
            end_offset=log.end_offset,
            last_term=log.last_term,
        )
        if not find(saved_term=0) or is_recovering(self._disk, directory):
            return
        path = f"{directory}/{HARD_STATE_NAME}"
        if not self._disk.exists(path):
            return  # the log is new, or its open fails for that reason
        lost = find(saved_term=read_hard_state(self._disk, path)[0].term)
        if not lost:
            return
        kept.shows_loss = True
        first, last = lost[0].header, lost[-1].header
        raise IncompleteLog(
            directory,
            0,
            f"a log that offsets [{first.base_offset}, {last.next_offset}) in "
            f"{self._paths.journal} continue",
            f"one that ends at offset {log.end_offset}: its last segment is missing, or is an "
            "older copy",
        )

    def _load(self) -> None:
        contents = read_journal(self._disk, self._paths.groups, self.keys)
        if contents is None:
            return
        log = self._open_log()
        self.size_bytes = log.maintenance.size_bytes()
        first_index = log.start_index if contents.anchor is None else contents.anchor.first_index
        for group, batches in contents.batches.items():
            self.note_entries(group)
            self.keep(group, first_index, batches)
        # Last. The event loop deletes what no group needs as soon as it sees a journal.
        self.log, self._anchor = log, contents.anchor
        _log.info("journal_found", path=self._paths.journal, groups=len(contents.batches))

    def _load_corrected(self) -> bool:
        """Whether the journal had only single flipped bits. Its entries verify the correction."""
        from quorumlog.log.holes.flipped_bits import correct_flipped_bits  # only after damage

        path = self._paths.journal
        with suppress(Corrupt):
            if bits := correct_flipped_bits(self._disk, path):
                self._load()
                _log.warning("journal_corrected", path=path, bits=bits)
                return True
        return False

    def _salvaged_batches(self, group: RaftGroupId) -> Sequence[Batch]:
        """What a lost journal still has of ``group``. So a later recovery loses less."""
        if marker_of_loss(self._disk, self._directory_of(group)) is None:
            return ()
        from quorumlog.replication.journal.salvage import readable_batches  # only after damage

        with self._lock:
            if self._salvaged is None:
                self._salvaged = {}
                with suppress(StorageError, OSError):
                    self._salvaged = readable_batches(self._disk, [self._paths.damaged], self.keys)
            return self._salvaged.pop(group, ())

    def _open_log(self) -> Log:
        space = self._disk.space(self._paths.groups)
        self.limit_bytes = self.config.max_bytes
        if space is not None:
            self.limit_bytes = min(self.limit_bytes, space.free_bytes // _FREE_SPACE_PART)
        config = LogConfig(
            segment_bytes=self._segment_bytes(),
            segment_age_s=max(_CHECKPOINTS_PER_SEGMENT * self.config.checkpoint_s, 1.0),
            tail_cache_bytes=0,
            max_open_segments=1,
            keys=self.keys,
        )
        return Log.open(self._disk, self._paths.journal, config, self._clock, is_complete=True)

    def _segment_bytes(self) -> int:
        return max(self.limit_bytes // _SEGMENTS, MIN_SEGMENT_BYTES)

    def _give_up(self, error: Corrupt) -> None:
        """Mark all replicas that may have used the lost journal, and set it aside. After a crash in
        between, the next start finds it lost again."""
        disk, paths = self._disk, self._paths
        _log.error(
            "journal_lost",
            error=error.damage,
            effect="the replicas of this node cannot lead until they have caught up",
        )
        marker = ResyncMarker(self._clock.wall_ms(), 0, f"{_LOST}: {error.damage}")
        for group in groups_in(disk, paths.groups):
            if self._may_have_entries(group):
                write_marker(disk, self._directory_of(group), marker)
        if disk.exists(paths.journal):
            if disk.exists(paths.damaged):
                disk.remove_directory(paths.damaged)
            disk.rename(paths.journal, paths.damaged)
            disk.sync_directory(parent_of(paths.journal))
        self._remove_anchor()

    def _may_have_entries(self, group: RaftGroupId) -> bool:
        """Whether the replica of ``group`` can have acknowledged a batch through the journal."""
        directory = self._directory_of(group)
        if group == METADATA_GROUP or not self._has_segments(directory):
            return False
        # Before its first batch, a replica is listed and saves a term. One that has done neither
        # is new, and could not recover: it has no term in which to continue.
        return (
            self._disk.exists(f"{directory}/{HARD_STATE_NAME}")
            or self._listed.term_bound(group) is not None
            or self._listed.may_have_lost(group)
        )

    def _make_void(self, group: RaftGroupId) -> None:
        """Record durably that the entries of ``group`` so far belong to an earlier log."""
        if group not in self._with_entries:
            return
        with self._lock:
            log = self.log
            if log is None:
                return
            anchor = self._anchor or Anchor(log.last_term, log.start_index, log.durable_index)
            self._save(replace(anchor, void={**anchor.void, group: log.durable_index}))
            self._with_entries.discard(group)

    def _save(self, anchor: Anchor) -> None:
        self._check_in_place()
        replace_file(self._disk, self._paths.anchor, anchor.encode())
        self._anchor = anchor

    def _finish_removal(self) -> None:
        emptied = self._paths.emptied
        if not self._disk.exists(emptied):
            return
        # Each step is durable before the next, so that no crash leaves an anchor alone.
        self._disk.sync_directory(parent_of(emptied))
        if not self._disk.exists(self._paths.journal):
            self._remove_anchor()
        self._disk.remove_directory(emptied)
        self._disk.sync_directory(parent_of(emptied))

    def _remove_anchor(self) -> None:
        with suppress(FileNotFoundError):
            self._disk.remove(self._paths.anchor)
        if self._disk.exists(self._paths.groups):
            self._disk.sync_directory(self._paths.groups)

    def _directory_of(self, group: RaftGroupId) -> str:
        return f"{self._paths.groups}/{group}"

    def _has_segments(self, directory: str) -> bool:
        disk = self._disk
        return disk.exists(directory) and bool(first_indexes_of(disk.list_directory(directory)))


def marker_of_loss(disk: Disk, directory: str) -> ResyncMarker | None:
    """The marker of the replica in ``directory``, if it says that the journal was lost and no
    repair has followed."""
    marker = read_marker(disk, directory) if is_recovering(disk, directory) else None
    return marker if marker is not None and marker.reason.startswith(_LOST) else None


def empty_journal(disk: Disk, groups_directory: str, clock: Clock, keys: "KeyRing | None") -> None:
    """Write the journal of a stopped node into the segments of its groups, and remove it. Does
    nothing without a journal. The caller holds the lock of the data directory.

    Raises:
        Corrupt: the journal is lost, and nothing was changed. Or the log of a group is damaged:
            then the other groups are complete, and the journal stays.
        StorageError, OSError: the journal stays.
    """
    if not has_journal(disk, groups_directory):
        return
    read_journal(disk, groups_directory, keys)  # `load` would accept the loss of the journal
    files = JournalFiles(disk, groups_directory, clock, GroupList(disk, groups_directory), keys)
    files.load()
    try:
        damage: Corrupt | None = None
        for group in files.kept_groups():
            try:
                files.write_back(group)
            except Corrupt as error:
                damage = damage or error
        if damage is not None:
            raise damage
        files.remove()
    finally:
        files.close()
