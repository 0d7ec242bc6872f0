"""Data directories that a restore or ``client.backup`` has written, and in which no node has run.

Both write the same files, and a node that starts votes in the Raft group of the metadata. The term
of that group tells the two apart, also in the copies that earlier releases have made:

=========================  ========================  ======
the directory is           term                      vote
=========================  ========================  ======
a copy of client.backup    that of the snapshot      none
the result of a restore    higher                    none
in use                     higher                    any
=========================  ========================  ======

Only the copy of a ``file:`` directory or of ``memory:`` counts as a backup. A restored cluster has
no node in its metadata, whatever its term is. All functions block.
"""

from dataclasses import replace
from typing import NamedTuple

from quorumlog._base.ports import Disk
from quorumlog.errors import QuorumlogError
from quorumlog.log.backup.kinds import BackupKind, kind_of, opened_for_writing
from quorumlog.log.hard_state import read_hard_state
from quorumlog.log.ownership import HARD_STATE_NAME
from quorumlog.log.replica.stored import stored_end
from quorumlog.log.state_snapshot import StateSnapshot, load_newest, save_snapshot
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata.model import LOCAL_ADDRESS
from quorumlog.server.node.identity import IdentityFile
from quorumlog.types import METADATA_GROUP


class _Unstarted(NamedTuple):
    """The metadata of a restored cluster of one node, before its first start."""

    snapshot: StateSnapshot
    contents: metadata_snapshot.Contents
    origin: RestoreInfo
    is_backup: bool


def origin_of_backup(disk: Disk, path: str) -> RestoreInfo | None:
    """If ``client.backup`` has written ``path``, return of which store and when. Otherwise None."""
    found = _unstarted(disk, path)
    return found.origin if found is not None and found.is_backup else None


def refuse_backup(disk: Disk, path: str) -> None:
    """Raise UnusableDirectory if ``path`` is the backup of a node, or of ``client.backup``."""
    if kind_of(disk, path) is BackupKind.NODE or origin_of_backup(disk, path) is not None:
        raise opened_for_writing(path)


def note_first_start(disk: Disk, path: str, now_ms: int) -> None:
    """Move the time of the restore to ``now_ms``, if this is the first start in ``path``.

    The age limits of restored records count from that time, and a restored directory may wait for
    days. Several first nodes must have the same snapshot, so they keep the time of their plan.
    """
    found = _unstarted(disk, path)
    if found is not None and now_ms > found.origin.restore_ms:
        contents = replace(found.contents, restored=replace(found.origin, restore_ms=now_ms))
        snapshot = replace(found.snapshot, state=metadata_snapshot.encode(contents))
        save_snapshot(disk, _metadata_in(path), snapshot)


def _unstarted(disk: Disk, path: str) -> _Unstarted | None:
    directory = _metadata_in(path)
    try:
        state, _ = read_hard_state(disk, f"{directory}/{HARD_STATE_NAME}")
        if state.vote is not None:
            return None
        identity = IdentityFile(disk, path).read()
        end = stored_end(disk, directory)
        if end is None or len(identity.voters) != 1 or not identity.is_prepared:
            return None
        snapshot = load_newest(disk, directory, end.mark.index).snapshot
        if snapshot is None or snapshot.index != end.mark.index:
            return None
        contents = metadata_snapshot.decode(snapshot.state)
    except (OSError, QuorumlogError):
        return None  # the start of the node reports it, unless the directory is new
    if contents.restored is None:
        return None
    is_of_directory = [each.address for each in contents.nodes] == [LOCAL_ADDRESS]
    is_backup = is_of_directory and state.term == snapshot.term
    return _Unstarted(snapshot, contents, contents.restored, is_backup)


def _metadata_in(path: str) -> str:
    return f"{path}/{GROUPS_NAME}/{METADATA_GROUP}"
