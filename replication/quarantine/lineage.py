"""Tells whether a quarantined directory can have acknowledged batches that its group never had.

The log of a member of the group cannot: what it has beyond the committed log was never committed.
The log of an only voter can (``catch_up/outdated.py``), and so can files that were copied from
elsewhere, and a log of an earlier generation (``catch_up/generations.py``).

The evidence is in the files that are deleted. So before the first change, the result is written to
the file ``lineage`` in the directory, as one word. Every call blocks.
"""

from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import read_file, replace_file
from quorumlog.log.format.batch import Kind
from quorumlog.log.ownership import ReplicaOwner
from quorumlog.log.segments.paths import LOCK_NAME
from quorumlog.log.state_snapshot import load_newest
from quorumlog.replication.core.members import Members
from quorumlog.replication.quarantine.folders import Folder, list_folder
from quorumlog.replication.quarantine.segments import plain_batches, read_contents
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

LINEAGE_NAME: Final = "lineage"

ANY_INDEX: Final = (1 << 64) - 1


class Lineage(Enum):
    """Who has written a quarantined directory."""

    MEMBER = "member"
    """This node, as one of several voters."""
    FIRST_MEMBER = "first-member"
    """This node, with the first members of the group. If these were ever changed, it may have been
    the only one."""
    ONLY_VOTER = "only-voter"
    FOREIGN = "foreign"
    """Another replica, or a program."""


OF_THE_GROUP: Final = (Lineage.MEMBER, Lineage.FIRST_MEMBER)
"""The directories that may continue a log."""


def saved_lineage(disk: Disk, directory: str) -> Lineage | None:
    """None: no batch of the directory was deleted or moved yet."""
    try:
        word = read_file(disk, f"{directory}/{LINEAGE_NAME}", 64).decode(errors="replace")
    except FileNotFoundError:
        return None
    return next((each for each in Lineage if each.value == word.strip()), Lineage.FOREIGN)


def save_lineage(disk: Disk, directory: str, lineage: Lineage) -> None:
    if saved_lineage(disk, directory) is None:
        replace_file(disk, f"{directory}/{LINEAGE_NAME}", f"{lineage.value}\n".encode())


def find_lineage(disk: Disk, folder: Folder, node_id: NodeId, keys: "KeyRing | None") -> Lineage:
    """Reads the newest snapshot, and the segments after it."""
    saved = saved_lineage(disk, folder.path)
    if saved is not None:
        return saved
    if _is_foreign(disk, folder, node_id):
        return Lineage.FOREIGN
    configuration = _newest_configuration(disk, folder, keys)
    if not configuration:
        return Lineage.FIRST_MEMBER
    is_alone = Members.decode(configuration).voting == (node_id,)
    return Lineage.ONLY_VOTER if is_alone else Lineage.MEMBER


def _is_foreign(disk: Disk, folder: Folder, node_id: NodeId) -> bool:
    try:
        with suppress(FileNotFoundError):
            disk.list_directory(f"{folder.path}/{LOCK_NAME}")
    except NotADirectoryError:
        return True  # `quorumlog.open` has had it
    return ReplicaOwner(disk, folder.path, RaftGroupId(folder.group or 0), node_id).is_copy()


def _newest_configuration(disk: Disk, folder: Folder, keys: "KeyRing | None") -> bytes:
    state = load_newest(disk, folder.path, ANY_INDEX).snapshot
    for name, first_index in reversed(list_folder(disk, folder).segments.items()):
        contents = read_contents(disk, f"{folder.path}/{name}", first_index)
        found = b""
        for _, batch in plain_batches(disk, contents, contents.begin, keys):
            if batch.header.kind is Kind.CONFIG:
                found = bytes(batch.body)
        if found:
            return found
        if state is not None and first_index <= state.index:
            break
    return b"" if state is None else state.configuration
