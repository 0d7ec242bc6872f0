"""Finds the quarantined files of a node. Every call blocks."""

from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog.log.inspection.inventory import QUARANTINE_PREFIX
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.segments.paths import (
    COMPACTED_SUFFIX,
    QUARANTINE_INFIX,
    SEGMENT_SUFFIX,
    first_index_of,
    segment_name,
)
from quorumlog.log.state_snapshot import snapshot_index_of
from quorumlog.types import Index, RaftGroupId

_DIGITS: Final = len(segment_name(0)) - len(SEGMENT_SUFFIX)


class Source(Enum):
    """What was quarantined."""

    REPLICA = auto()
    """The directory of a replica, as ``<group>.damaged-<n>``."""
    SEGMENTS = auto()
    """Single segments, as ``<segment>.damaged-<n>`` in the directory of the replica. Releases up
    to 0.7 left them."""
    REPAIR = auto()
    """What ``quorumlog log repair`` has removed, in ``removed-<time>``."""
    JOURNAL = auto()


class Folder(NamedTuple):
    """A directory with quarantined files. ``group`` is None for the journal."""

    path: str
    source: Source
    group: RaftGroupId | None


@dataclass(frozen=True, slots=True)
class Listing:
    """The quarantined files of a folder.

    Attributes:
        sizes: of all files, by name.
        segments: the first indexes of the files that have the format of a segment, by name.
        has_records: a segment, a part of one, or a snapshot is among the files.
        repairs: the folders of repairs in it.
    """

    sizes: dict[str, int]
    segments: dict[str, Index]
    has_records: bool
    repairs: list[str]


def find_folders(disk: Disk, groups_directory: str, *, in_replicas: bool) -> list[Folder]:
    """With ``in_replicas``, the directory of each replica is listed too. Only a stopped node gets
    new files there."""
    folders = []
    for name in _names_in(disk, groups_directory):
        number, infix, count = name.partition(QUARANTINE_INFIX)
        if not number.isdecimal() or (infix and not count.isdecimal()):
            continue
        path, group = f"{groups_directory}/{name}", RaftGroupId(int(number))
        if not infix and not in_replicas:
            continue
        names = _names_in(disk, path)
        repairs = [each for each in names if each.startswith(QUARANTINE_PREFIX)]
        folders += [Folder(f"{path}/{each}", Source.REPAIR, group) for each in repairs]
        if infix:
            folders.append(Folder(path, Source.REPLICA, group))
        elif any(QUARANTINE_INFIX in each for each in names):
            folders.append(Folder(path, Source.SEGMENTS, group))
    journal = JournalPaths(groups_directory).damaged
    if disk.exists(journal):
        folders.append(Folder(journal, Source.JOURNAL, None))
    return folders


def list_folder(disk: Disk, folder: Folder) -> Listing:
    """Empty if the folder does not exist any more."""
    names = _names_in(disk, folder.path)
    repairs = [name for name in names if name.startswith(QUARANTINE_PREFIX)]
    if folder.source is Source.SEGMENTS:
        names, repairs = [name for name in names if QUARANTINE_INFIX in name], []
    sizes = {}
    for name in names:
        if name not in repairs and name != "lock":
            with suppress(FileNotFoundError, IsADirectoryError):
                sizes[name] = disk.file_stamps([f"{folder.path}/{name}"])[0]
    segments = {name: Index(int(name[:_DIGITS])) for name in sizes if _is_segment(name)}
    has_records = bool(segments) or any(
        SEGMENT_SUFFIX in name or snapshot_index_of(name) is not None for name in sizes
    )
    return Listing(sizes, segments, has_records, repairs)


def _is_segment(name: str) -> bool:
    if first_index_of(name[:_DIGITS] + SEGMENT_SUFFIX) is None:
        return False
    # Not `<segment>.<byte position>`, which is a part of one.
    is_part = name.rpartition(".")[2].partition("-")[0].isdecimal()
    has_suffix = name[_DIGITS:].startswith(SEGMENT_SUFFIX) or name.endswith(COMPACTED_SUFFIX)
    return has_suffix and not is_part


def _names_in(disk: Disk, path: str) -> list[str]:
    try:
        return disk.list_directory(path)
    except (FileNotFoundError, NotADirectoryError):
        return []
