"""Injects the loss of synced data, which replicas have to repair from other replicas.

*Holes* appear in any segment of any group, on any number of nodes at the same time: a flipped bit,
a zeroed page or an unreadable one. A replica has to repair them without giving up its log.

A *loss* may cost a whole log: the header of a segment is zeroed, or a sealed segment is deleted. Or
the directory of a group is missing or empty when its node restarts, or is a copy from another node.
Or the node's journal is missing then. Losses affect one node at a time, until all its replicas are
repaired. So a majority of each group can always vote.

No fault takes the last intact copy of a batch that may be committed (:mod:`sim.intact_copies`).
Faults stay before the durable mark, because later damage looks like a torn write after a power cut.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from quorumlog.log.format.batch import HEADER_SIZE
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.segments.mark import MARKS_START
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.segments.segment import DATA_START
from quorumlog.replication.catch_up.replica_removal import is_removed
from quorumlog.replication.catch_up.resync import (
    MARKER_NAME,
    MAX_QUARANTINED,
    has_replica,
)
from quorumlog.replication.group_list import GroupList, groups_in
from quorumlog.types import RaftGroupId
from sim.disk import PAGE_BYTES, SimDisk
from sim.disk_model import SECTOR_BYTES
from sim.holes import StoredSegment, by_index, stored_segments
from sim.intact_copies import IntactCopies
from sim.node import DATA_DIRECTORY, SimNode, directory_of
from sim.trace import Trace

if TYPE_CHECKING:
    from sim.checkers import Checker

_JOURNAL_SHARE: Final = 0.25
"""The share of faults that remove the journal, on a node that has one."""

_LOSS_SHARE: Final = 0.25
"""The share of the other faults that remove the directory of a group. The rest damage segments."""

_EMPTIED_SHARE: Final = 0.3
"""The share of removed directories that are replaced by an empty one."""

_COPIED_SHARE: Final = 0.3
"""The share of removed directories that are replaced by a copy from another node, if one has the
group."""

_PLACES: Final = (1, 1, 2, 3, 6, 12)
"""The number of places in the replicas of a group that one fault tries to damage."""

_BIT: Final = "a flipped bit"
_HEADER_BIT: Final = "a flipped bit in the header of a batch"
_ZEROS: Final = "zeros"
_BAD_PAGE: Final = "an unreadable page"
_SEGMENT_BIT: Final = "a flipped bit in the header of the segment"
_SEGMENT_ZEROS: Final = "zeros for the header of the segment"
_DELETION: Final = "a deletion"

_WEIGHTS: Final = {
    _BIT: 5,
    _HEADER_BIT: 3,
    _ZEROS: 5,
    _BAD_PAGE: 3,
    _SEGMENT_BIT: 1,
    _SEGMENT_ZEROS: 1,
    _DELETION: 1,
}


@dataclass(frozen=True, slots=True)
class _Harm:
    """Damage to the bytes ``place`` of a segment."""

    kind: str
    segment: StoredSegment
    place: range


class Corruption:
    """
    Attributes:
        places: the number of places in segments that it has damaged.
    """

    def __init__(
        self,
        nodes: Sequence[SimNode],
        checker: "Checker",
        rng: random.Random,
        loss_rng: random.Random,
        trace: Trace,
    ) -> None:
        """``loss_rng`` decides which faults remove a directory."""
        self._nodes = nodes
        self._checker = checker
        self._copies = IntactCopies(nodes, checker)
        self._rng = rng
        self._loss_rng = loss_rng
        self._trace = trace
        self._loser: SimNode | None = None
        """The node with the last loss."""
        self._losses = 0
        self.places = 0

    def inject(self) -> None:
        """Remove files of a random node, or damage the segments of one of its groups."""
        if self._loser is not None and _is_repaired(self._loser):
            self._loser = None
        members = [node for node in self._nodes if not node.removed]
        victim = self._rng.choice(members)
        groups = groups_in(victim.disk, DATA_DIRECTORY)
        has_journal = victim.disk.exists(JournalPaths(DATA_DIRECTORY).journal)
        if has_journal and self._loss_rng.random() < _JOURNAL_SHARE and self._may_lose(victim):
            self._lose_journal(victim)
        elif groups and self._loss_rng.random() < _LOSS_SHARE and self._may_lose(victim):
            self._lose_group(victim, self._loss_rng.choice(groups))
        elif filled := [each for each in groups if _filled(_segments_of(victim, each))]:
            group = self._rng.choice(filled)
            for _ in range(self._rng.choice(_PLACES)):
                self._damage(self._rng.choice(members), group)

    def is_repaired(self) -> bool:
        """Whether no hole is left, and the nodes have complete replicas of all their groups."""
        damaged = (node for node in self._nodes if node is self._loser or node.holes.destroyed)
        return all(map(_is_repaired, damaged))

    # -- holes ---------------------------------------------------------------------------------

    def _damage(self, node: SimNode, group: RaftGroupId) -> None:
        directory = directory_of(group)
        segments = _segments_of(node, group)
        harm = self._draw(segments)
        if harm is None or not _is_at_rest(node.disk, harm):
            return
        segment = harm.segment
        touched = segment.within(harm.place)
        # What the replica knows after a restart.
        commit_floor = max(each.mark.commit_floor for each in segments if each.mark)
        is_committed = segment.last_index_before(harm.place.stop) <= commit_floor
        if harm.kind == _BAD_PAGE and not is_committed:
            return  # after a truncation, an append to this page would be an error of the disk
        # Without the terms of its tail, a replica can neither recognize a copy nor find where two
        # logs part. It needs a leader that the others have elected.
        is_loss = harm.kind in (_SEGMENT_ZEROS, _DELETION) or (
            harm.kind == _ZEROS and not is_committed
        )
        if is_loss and not self._may_lose(node):
            return
        if not self._copies.survive(node if is_loss else self._loser, node, group, touched):
            return
        if is_loss:
            self._begin_loss(node)
        node.holes.remember_header(segment)
        # Without the header of the segment, the node can read none of its batches.
        hidden = segment.batches.values() if harm.place.start < DATA_START else touched
        node.holes.remember(directory, segment.decrypted(hidden, node.world.settings.log.keys))
        self._checker.history(group).destroyed.update(by_index(touched))
        self.places += 1
        self._trace.add(
            f"{node.node_id} gets {harm.kind}: {segment.path}, bytes {harm.place}, "
            f"batches {sorted(by_index(touched))}"
        )
        self._apply(node.disk, harm)

    def _draw(self, segments: list[StoredSegment]) -> _Harm | None:
        rng = self._rng
        filled = _filled(segments)
        if not filled:
            return None
        segment = rng.choice((filled[-1], rng.choice(filled), rng.choice(filled)))
        (kind,) = rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
        # The newest batches are the likeliest to be uncommitted, or to be read soon.
        at = rng.randrange(
            rng.choice((DATA_START, max(DATA_START, segment.end - 400))), segment.end
        )
        is_sealed = any(each.end > DATA_START for each in segments[segments.index(segment) + 1 :])
        if kind == _HEADER_BIT:
            begin = max((each for each in segment.batches if each <= at), default=at)
            at = min(begin + rng.randrange(HEADER_SIZE), segment.end - 1)
        elif kind == _SEGMENT_BIT:
            at = rng.randrange(len(segment.header.encode().rstrip(b"\0")))
        if kind in (_BIT, _HEADER_BIT, _SEGMENT_BIT):
            return _Harm(kind, segment, range(at, at + 1))
        if kind == _SEGMENT_ZEROS:
            return _Harm(kind, segment, range(MARKS_START))
        if kind == _DELETION:
            return _Harm(kind, segment, range(segment.end)) if is_sealed else None
        size_bytes = PAGE_BYTES if kind == _BAD_PAGE else rng.choice((SECTOR_BYTES, PAGE_BYTES))
        begin = at - at % size_bytes
        if kind == _BAD_PAGE and not is_sealed and begin + size_bytes > segment.end:
            return None  # the next append would be an error of the disk
        return _Harm(kind, segment, range(begin, min(begin + size_bytes, segment.end)))

    def _apply(self, disk: SimDisk, harm: _Harm) -> None:
        path, place = harm.segment.path, harm.place
        if harm.kind in (_ZEROS, _SEGMENT_ZEROS):
            disk.zero(path, place.start, len(place))
        elif harm.kind == _BAD_PAGE:
            disk.spoil_page(path, place.start)
        elif harm.kind == _DELETION:
            disk.remove(path)
            disk.sync_directory(parent_of(path))
        else:
            disk.flip_bit(path, place.start, self._rng.randrange(8))

    # -- losses --------------------------------------------------------------------------------

    def _may_lose(self, node: SimNode) -> bool:
        # An error that waits for the node's next change of its disk must not hit the fault.
        is_free = self._loser is None and self._losses < MAX_QUARANTINED and not node.may_fail
        return is_free and self._copies.survive_without(node)

    def _begin_loss(self, node: SimNode) -> None:
        self._losses += 1
        self._loser = node
        node.was_corrupted = True

    def _lose_journal(self, victim: SimNode) -> None:
        """Kill the node, and remove its journal before it restarts."""
        self._begin_loss(victim)
        if victim.up:
            victim.crash(power=False)
        journal = JournalPaths(DATA_DIRECTORY).journal
        # The process may have removed it in its last moment.
        if victim.disk.exists(journal):
            self._trace.add(f"{victim.node_id} loses its journal")
            victim.disk.remove_directory(journal)
            victim.disk.sync_directory(parent_of(journal))

    def _lose_group(self, victim: SimNode, group: RaftGroupId) -> None:
        """Kill the node, and remove the directory of one of its groups before it restarts."""
        disk, path = victim.disk, directory_of(group)
        self._begin_loss(victim)
        if victim.up:
            victim.crash(power=False)
        # The process may have moved it in its last moment.
        if not disk.exists(path):
            return
        self._trace.add(f"{victim.node_id} loses the directory of group {group}")
        disk.remove_directory(path)
        share = self._loss_rng.random()
        if share < _EMPTIED_SHARE:
            disk.make_directory(path)
        elif share >= 1 - _COPIED_SHARE:
            others = [node for node in self._nodes if node is not victim and node.up]
            source = next((node for node in others if has_replica(node.disk, path)), None)
            if source is not None:
                self._trace.add(f"and gets a copy of the directory of {source.node_id}")
                copy_directory(source.disk, path, disk, path)
        disk.sync_directory(DATA_DIRECTORY)


def _segments_of(node: SimNode, group: RaftGroupId) -> list[StoredSegment]:
    return stored_segments(node.disk, directory_of(group), durable=True)


def _filled(segments: list[StoredSegment]) -> list[StoredSegment]:
    return [each for each in segments if each.header and each.end > DATA_START]


def _is_at_rest(disk: SimDisk, harm: _Harm) -> bool:
    """Whether all that was written before the end of the place is synced."""
    inode = disk.inode(harm.segment.path)
    pending = (
        each for each in inode.overwrites if each.position >= DATA_START or not each.position
    )
    return not (inode.lost or any(each.position < harm.place.stop for each in pending))


def _is_repaired(node: SimNode) -> bool:
    if node.removed:
        return True
    host, disk = node.host, node.disk
    if not node.ready or host is None:
        return False
    listed = GroupList(disk, DATA_DIRECTORY).groups()
    lost = [each for each in listed if not has_replica(disk, directory_of(each))]
    recovering = [
        name
        for name in disk.list_directory(DATA_DIRECTORY)
        if disk.exists(f"{DATA_DIRECTORY}/{name}/{MARKER_NAME}")
        and name.isdecimal()
        and not is_removed(disk, f"{DATA_DIRECTORY}/{name}")
    ]
    held = node.metadata.groups_of(node.node_id)
    # At the start of a resync, a replica is closed before anything is written to its disk.
    closed = [each for _, each in held if each.group not in host.replicas]
    if lost or recovering or closed or host.inactive() or host.repairs.damage():
        return False
    logs = [each.log for each in host.replicas.values()]
    return all(
        _is_whole(stored_segments(disk, log.directory), log.start_index)
        for log in logs
        if log.directory in node.holes.destroyed
    )


def _is_whole(segments: list[StoredSegment], start_index: int) -> bool:
    return (
        bool(segments)
        and segments[0].first_index <= start_index
        and all(each.is_whole for each in segments)
        and all(
            each.mark and each.mark.index + 1 == behind.first_index
            for each, behind in pairwise(segments)
        )
    )


def copy_directory(source: SimDisk, path: str, target: SimDisk, to: str) -> None:
    """Copy a directory durably, with everything in it."""
    target.make_directory(to)
    for name in source.list_directory(path):
        try:
            content = source.content(f"{path}/{name}")
        except IsADirectoryError:
            copy_directory(source, f"{path}/{name}", target, f"{to}/{name}")
            continue
        file = target.open(f"{to}/{name}", create=True)
        file.write_at(0, [content])
        file.sync()
        file.close()
    target.sync_directory(to)
