"""Finds and reads the journal of a node from another process. The node may be running.

The segments of a replica may lack acknowledged batches that only the journal has. A program that
needs all of them reads the journal first, and the segments afterwards. The node removes a batch
from the journal only when it is in its segment, so this order misses none that was acknowledged
before the program began.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from quorumlog._base.ports import Disk
from quorumlog.errors import QuorumlogError, StorageError
from quorumlog.log.format.batch import Batch
from quorumlog.log.journal.anchor import ANCHOR_NAME, JournalPaths, load_anchor
from quorumlog.log.journal.reading import read_journal
from quorumlog.log.segments.paths import parent_of
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME, NODE_LOCK_NAME
from quorumlog.types import METADATA_GROUP, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

T = TypeVar("T")

_MAX_ATTEMPTS: Final = 100


class ReplicaPlace(NamedTuple):
    """Where a replica is: the directory with all Raft groups of its node, and its own group."""

    groups: str
    group: RaftGroupId


def place_of(disk: Disk, directory: str, *, with_metadata: bool = False) -> ReplicaPlace | None:
    """The place of the log in ``directory``, if it is a replica. The metadata never uses the
    journal, so it counts only ``with_metadata``."""
    # Either path may be the one that the node uses, because of symbolic links.
    places = []
    for path in (os.path.normpath(directory), os.path.realpath(directory)):
        groups, name = os.path.split(path)
        if not (name.isascii() and name.isdigit()):
            continue
        if int(name) == METADATA_GROUP and not with_metadata:
            return None
        if os.path.basename(groups) == GROUPS_NAME:
            places.append(ReplicaPlace(groups, RaftGroupId(int(name))))
    if places:
        return next((it for it in places if is_in_data_directory(disk, it.groups)), places[0])
    # The directory of the groups has another name here, so its journal will be found missing.
    if name.isascii() and name.isdigit() and disk.exists(f"{groups}/{ANCHOR_NAME}"):
        return ReplicaPlace(groups, RaftGroupId(int(name)))
    return None


def is_in_data_directory(disk: Disk, groups_directory: str) -> bool:
    """Whether this is the path that the node uses, beside which it has its lock and journal."""
    return disk.exists(f"{parent_of(groups_directory)}/{IDENTITY_NAME}")


def is_running(disk: Disk, groups_directory: str) -> bool:
    """Whether a process holds the lock of the node, or that lock cannot be read."""
    try:
        return disk.is_locked(f"{parent_of(groups_directory)}/{NODE_LOCK_NAME}")
    except OSError:
        return True


def journaled_batches(
    disk: Disk, groups_directory: str, keys: "KeyRing | None"
) -> Mapping[RaftGroupId, list[Batch]]:
    """The batches of each Raft group in the journal. Raises as ``read_journal``."""
    read = partial(read_journal, disk, groups_directory, keys)
    contents = retry_while_changing(disk, groups_directory, read)
    return {} if contents is None else contents.batches


def retry_while_changing(disk: Disk, groups_directory: str, read: Callable[[], T]) -> T:
    """Call ``read``, which reads the journal, and again if it fails.

    A running node creates and removes files of its journal at any time. So an error is real only if
    it occurs again while the files stay the same.
    """
    paths = JournalPaths(groups_directory)
    before = None
    for _ in range(_MAX_ATTEMPTS):
        try:
            return read()
        except (QuorumlogError, FileNotFoundError):
            now = _stamp_of(disk, paths)
            if now == before:
                raise
            before = now
    raise StorageError(
        f"{paths.journal}: its files are replaced faster than they can be read: try again"
    )


def _stamp_of(disk: Disk, paths: JournalPaths) -> object:
    """A value that changes when the node creates or removes a file of its journal."""
    names = None
    with suppress(FileNotFoundError):
        names = disk.list_directory(paths.journal)
    return names, load_anchor(disk, paths), disk.exists(paths.emptied)
