"""Lists the files of a log as the next open will use them. Changes nothing."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.opening.install import DRAFT_NAME, find_damage, install_index_of, is_emptied
from quorumlog.log.opening.interrupted_operations import (
    indexed_end,
    is_unfinished_segment,
    pending_compactions,
)
from quorumlog.log.ownership import HARD_STATE_NAME, RECOVERING_NAME
from quorumlog.log.segments.paths import (
    AGGREGATES_NAME,
    LIST_NAME,
    MANIFEST_NAME,
    RESTORED_NAME,
    compacted_range_of,
    first_index_of,
    first_index_of_index,
    index_path_of,
    is_key_index_name,
    is_positions_name,
    is_remade_name,
    is_times_name,
    segment_name,
)
from quorumlog.log.segments.segment_header import SegmentHeader, read_header
from quorumlog.log.state_snapshot import snapshot_index_of
from quorumlog.types import Index

QUARANTINE_PREFIX: Final = "removed-"
"""Begins the name of a directory with data that a repair removed or overwrote."""

MISPLACED_SUFFIX: Final = ".misplaced"
"""Follows the name of a segment that waits for its place during a repair."""

_DRAFTS: Final = ("state.new", f"{HARD_STATE_NAME}.new", f"{RESTORED_NAME}.new", DRAFT_NAME)
_KNOWN: Final = (
    AGGREGATES_NAME,
    "lock",
    MANIFEST_NAME,
    RESTORED_NAME,
    "backup.lock",
    LIST_NAME,
    HARD_STATE_NAME,
    RECOVERING_NAME,
)


@dataclass(frozen=True, slots=True)
class SegmentFile:
    """A file that contains, or should contain, the segment ``first_index``.

    Attributes:
        path: the present path of the file.
        target: the path that the file has to have. It differs for a compacted or misplaced file.
        next_index: for a compacted file, the index after its last batch.
        hidden: files that the next open removes in favour of this one.
        has_header: the header is valid.
    """

    first_index: Index
    path: str
    target: str
    next_index: Index | None = None
    hidden: tuple[str, ...] = ()
    has_header: bool = True


@dataclass(slots=True)
class Inventory:
    """The files of a log. ``segments`` are in order.

    ``compactions`` are complete compacted files, which the next open puts in place. ``attempts``
    are incomplete ones, which it removes.
    """

    directory: str
    segments: list[SegmentFile] = field(default_factory=list)
    indexes: set[str] = field(default_factory=set)
    compactions: list[SegmentFile] = field(default_factory=list)
    attempts: list[str] = field(default_factory=list)
    unfinished: SegmentFile | None = None
    """A last segment whose creation was interrupted. It is not in ``segments``."""
    lost_end: str = ""
    """The path of a missing segment after the others, whose index exists."""
    snapshots: list[tuple[str, int]] = field(default_factory=list)
    is_replica: bool = False
    findings: list[Finding] = field(default_factory=list)


def is_log(names: Iterable[str]) -> bool:
    """Whether a directory with these files contains a log, even an incomplete one."""
    return any(
        name == HARD_STATE_NAME
        or first_index_of(name.removesuffix(MISPLACED_SUFFIX)) is not None
        or first_index_of_index(name) is not None
        or compacted_range_of(name) is not None
        for name in names
    )


def take_inventory(disk: Disk, directory: str, *, is_open: bool = False) -> Inventory:
    """List ``directory``, and read the headers of all segments.

    Args:
        is_open: a process writes the log, so its unfinished files are not reported.

    Raises:
        OSError: the directory cannot be listed.
    """
    listed = disk.list_directory(directory)
    inventory = Inventory(directory, is_replica=HARD_STATE_NAME in listed)
    names = _without_emptied(disk, inventory, listed, is_open=is_open)
    places: dict[Index, SegmentFile] = {}
    misplaced: dict[Index, list[str]] = {}
    for name in names:
        _sort_in(disk, inventory, name, places, misplaced, is_open)
    _sort_compacted(disk, inventory, names, is_open=is_open)
    _place_by_header(inventory, places, misplaced)
    for compacted in sorted(inventory.compactions, key=lambda each: each.first_index):
        _hide_behind(compacted, places)
    inventory.segments = [places[first] for first in sorted(places)]
    # The log of a replica is created before its first vote is saved, except during a resync.
    needs_log = inventory.is_replica and RECOVERING_NAME not in listed and names == listed
    if not (needs_log and len(inventory.segments) == 1):
        _leave_out_unfinished(disk, inventory, is_open)
    _sort_lone_indexes(disk, inventory, is_open)
    is_empty = not (inventory.segments or inventory.unfinished or inventory.lost_end)
    if needs_log and is_empty:
        inventory.findings.append(
            Finding(
                Severity.DAMAGE,
                Flaw.MISSING_SEGMENT,
                directory,
                0,
                "a segment: there is a hard state",
                "none",
            )
        )
    return inventory


def _without_emptied(
    disk: Disk, inventory: Inventory, names: list[str], *, is_open: bool
) -> list[str]:
    """``names`` without the files that the next open removes because of a committed install."""
    committed = [name for name in names if install_index_of(name) is not None]
    if not committed:
        return names
    others = [name for name in names if name not in committed]
    if is_open:
        return others
    damage = find_damage(disk, inventory.directory, committed)
    if damage is not None:
        path, found = damage
        expected = "the state that replaces the log"
        inventory.findings.append(
            Finding(Severity.DAMAGE, Flaw.STATE_SNAPSHOT, path, 0, expected, found)
        )
        return others
    found = "the state of another replica: the next open replaces the log with it"
    inventory.findings += [
        _note(Flaw.UNFINISHED, f"{inventory.directory}/{name}", "no install in progress", found)
        for name in committed
    ]
    return [name for name in others if not is_emptied(name)]


def header_in(disk: Disk, path: str) -> SegmentHeader | None:
    """The segment header of the file at ``path``, or None if it has no valid one."""
    try:
        return read_header(disk, path)
    except (Corrupt, OSError):
        return None


def _sort_in(
    disk: Disk,
    inventory: Inventory,
    name: str,
    places: dict[Index, SegmentFile],
    misplaced: dict[Index, list[str]],
    is_open: bool,
) -> None:
    """Add one file to the inventory."""
    path = f"{inventory.directory}/{name}"
    first_index = first_index_of(name)
    said = first_index_of(name.removesuffix(MISPLACED_SUFFIX))
    snapshot_index = snapshot_index_of(name)
    if said is not None:
        header = header_in(disk, path)
        place = said if header is None else header.first_index
        if place == first_index:
            has_header = header is not None
            places[first_index] = SegmentFile(first_index, path, path, has_header=has_header)
        else:
            misplaced.setdefault(place, []).append(path)
    elif compacted_range_of(name) is not None or is_times_name(name) or is_positions_name(name):
        return
    elif first_index_of_index(name) is not None:
        inventory.indexes.add(path)
    elif snapshot_index is not None:
        inventory.snapshots.append((path, snapshot_index))
    elif name in _DRAFTS or is_remade_name(name):
        if not is_open:
            found = "a temporary file that a crash left: it is removed, or written again"
            inventory.findings.append(_note(Flaw.UNFINISHED, path, "nothing", found))
    elif not (name in _KNOWN or name.startswith(QUARANTINE_PREFIX) or is_key_index_name(name)):
        inventory.findings.append(_note(Flaw.UNKNOWN_FILE, path, "a file of the log", "another"))


def _sort_compacted(disk: Disk, inventory: Inventory, names: list[str], *, is_open: bool) -> None:
    """Add the compacted files, judged as by the next open. This is needed for an open log too,
    because some segments are already removed while a compacted file replaces them."""
    for pending in pending_compactions(disk, inventory.directory, names, _has_readable_header):
        path = pending.path
        if pending.is_valid:
            target = f"{inventory.directory}/{segment_name(pending.first_index)}"
            compacted = SegmentFile(pending.first_index, path, target, pending.next_index)
            inventory.compactions.append(compacted)
            found = "a complete compacted file: the next open replaces its segments with it"
        else:
            inventory.attempts.append(path)
            found = "an abandoned compaction: the next open removes it"
        if not is_open:
            expected = "no compaction in progress"
            inventory.findings.append(_note(Flaw.UNFINISHED, path, expected, found))


def _has_readable_header(disk: Disk, path: str, first_index: Index) -> bool:
    """An inspection has to continue after a file that cannot be read."""
    header = header_in(disk, path)
    return header is not None and header.first_index == first_index


def _place_by_header(
    inventory: Inventory, places: dict[Index, SegmentFile], misplaced: dict[Index, list[str]]
) -> None:
    """Move misplaced segments to the place that their header names, if it is free."""
    for first_index in sorted(misplaced):
        for path in misplaced[first_index]:
            target = f"{inventory.directory}/{segment_name(first_index)}"
            found = f"segment {first_index}"
            severity = Severity.REPAIRABLE
            there = places.get(first_index)
            if there is None or not there.has_header:
                if there is not None:
                    instead = f"a damaged file, while {path} contains the segment"
                    inventory.findings.append(_misplaced(Severity.DAMAGE, there.path, instead))
                places[first_index] = SegmentFile(first_index, path, target)
            else:
                found += ", which also exists under its own name"
                severity = Severity.DAMAGE
            inventory.findings.append(_misplaced(severity, path, found))


def _misplaced(severity: Severity, path: str, found: str) -> Finding:
    return Finding(severity, Flaw.MISPLACED, path, 8, "the segment of its name", found)


def _hide_behind(compacted: SegmentFile, places: dict[Index, SegmentFile]) -> None:
    """Let a complete compacted file replace the segments of its range."""
    end = compacted.next_index or compacted.first_index
    hidden = [first for first in sorted(places) if compacted.first_index <= first < end]
    paths = tuple(places.pop(first).path for first in hidden)
    places[compacted.first_index] = SegmentFile(
        compacted.first_index, compacted.path, compacted.target, compacted.next_index, paths
    )


def _leave_out_unfinished(disk: Disk, inventory: Inventory, is_open: bool) -> None:
    """Leave out a last segment whose creation was interrupted, as the next open does."""
    if not inventory.segments:
        return
    last = inventory.segments[-1]
    if last.path != last.target or header_in(disk, last.path) is not None:
        return
    try:
        file = disk.open_readonly(last.path)
        try:
            is_alone = len(inventory.segments) == 1
            if not is_unfinished_segment(
                disk, file, last.path, last.first_index, is_alone=is_alone
            ):
                return
        finally:
            file.close()
    except OSError:
        return
    inventory.segments.pop()
    inventory.unfinished = last
    if not is_open:
        found = "a segment whose creation was interrupted: the next open removes it"
        inventory.findings.append(_note(Flaw.UNFINISHED, last.path, "a segment", found))


def _sort_lone_indexes(disk: Disk, inventory: Inventory, is_open: bool) -> None:
    """Find indexes without a segment. One after all segments shows that the end of the log is lost.

    The reason is that an index is written only for batches, and removed before its segment.
    """
    segments = inventory.segments
    known = {index_path_of(each.target) for each in segments}
    known |= {index_path_of(path) for each in segments for path in each.hidden}
    end = segments[-1].first_index if segments else Index(0)
    for path in sorted(inventory.indexes - known):
        first_index = first_index_of_index(path.rpartition("/")[2])
        last_index = None
        target = path
        if first_index is not None and first_index > end and not is_open:
            target = f"{inventory.directory}/{segment_name(first_index)}"
            last_index = indexed_end(disk, target, first_index)
        if first_index is None or last_index is None:
            found = "an index without a segment"
            inventory.findings.append(_note(Flaw.UNKNOWN_FILE, path, "a segment beside it", found))
            continue
        inventory.lost_end = inventory.lost_end or target
        inventory.findings.append(
            Finding(
                Severity.DAMAGE,
                Flaw.MISSING_SEGMENT,
                target,
                0,
                "a segment: its index is there",
                "none",
                Span(first_index, last_index + 1),
            )
        )


def _note(flaw: Flaw, file: str, expected: str, found: str) -> Finding:
    return Finding(Severity.NOTE, flaw, file, 0, expected, found)


def quarantine_name(time_ms: int) -> str:
    """The name of the folder of a repair at this time. The names sort by time."""
    return f"{QUARANTINE_PREFIX}{datetime.fromtimestamp(time_ms / 1000, UTC):%Y%m%dT%H%M%SZ}"
