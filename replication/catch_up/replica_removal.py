"""Deletes the data of a replica that was moved to another node, and keeps its term and vote.

A removed replica may be added again, even before all members know that it was removed. Then it must
not forget its votes, and must not vote as if it had never been a member
(:mod:`quorumlog.replication.catch_up.rejoin`). So term and vote stay, with a marker that says so.
The rest is renamed to ``<group>.left`` and deleted.
"""

from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.log.segments.paths import first_indexes_of, parent_of
from quorumlog.replication.catch_up.resync import (
    MARKER_NAME,
    ResyncMarker,
    finish_replacement,
    is_recovering,
    next_quarantine,
    read_marker,
    replace_directory,
)
from quorumlog.types import Index

_LEFT_SUFFIX: Final = ".left"
_REASON: Final = "the replica was moved to another node"
_RECOVERED: Final = "the partition was recovered from another replica"


def remove_replica(disk: Disk, directory: str, settled_index: Index, now_ms: int) -> None:
    """Delete the data in ``directory``, which must not be open. Durable when it returns.

    The group has committed everything through ``settled_index`` without this replica.

    Raises:
        Corrupt: term and vote are lost. Nothing was changed.
        OSError: a disk error. :func:`finish_removal` completes the removal if it was decided.
    """
    left = directory + _LEFT_SUFFIX
    _remove(disk, left)
    replace_directory(disk, directory, left, ResyncMarker(now_ms, 0, _REASON, settled_index))
    _remove(disk, left)


def set_replica_aside(disk: Disk, directory: str, settled_index: Index, now_ms: int) -> str:
    """As :func:`remove_replica`, but quarantine the data, and return their new path."""
    number, target = next_quarantine(disk, directory)
    marker = ResyncMarker(now_ms, number, _RECOVERED, settled_index)
    replace_directory(disk, directory, target, marker)
    return target


def removed_at(disk: Disk, directory: str) -> Index | None:
    """The settled index of a removed replica that did not rejoin yet; otherwise None.

    Also None if the marker is damaged, or if the log was damaged later. Then it has to recover.
    """
    if not is_recovering(disk, directory):
        return None
    marker = read_marker(disk, directory)
    return Index(marker.settled_index) if marker is not None and marker.settled_index else None


def is_removed(disk: Disk, directory: str) -> bool:
    """Whether ``directory`` contains only what :func:`remove_replica` keeps."""
    names = disk.list_directory(directory)
    return MARKER_NAME in names and not first_indexes_of(names)


def finish_removal(disk: Disk, directory: str) -> None:
    """Complete a :func:`remove_replica` that a crash or an error interrupted. ``directory`` must
    not be open."""
    left = directory + _LEFT_SUFFIX
    if disk.exists(left):
        finish_replacement(disk, directory)
        _remove(disk, left)


def unfinished_removals(disk: Disk, parent: str) -> list[str]:
    """The directories in ``parent`` that :func:`finish_removal` has to complete."""
    names = disk.list_directory(parent)
    return [
        f"{parent}/{name.removesuffix(_LEFT_SUFFIX)}"
        for name in names
        if name.endswith(_LEFT_SUFFIX)
    ]


def _remove(disk: Disk, path: str) -> None:
    if disk.exists(path):
        disk.remove_directory(path)
        disk.sync_directory(parent_of(path))
