"""Tells the commands that work on the files of one replica which records these files lack."""

import os
from typing import TYPE_CHECKING

from quorumlog.log.inspection.verify import verify
from quorumlog.node.backup.uploads import LeftOut, find_uploads
from quorumlog.node.new_cluster import GROUPS
from quorumlog.node.storage import has_used_bucket
from quorumlog.runtime.system import SystemDisk

if TYPE_CHECKING:
    from quorumlog.log.key_ring import KeyRing


def uploaded_records(directory: str, log_start: int, keys: "KeyRing | None") -> list[LeftOut]:
    """The records before ``log_start`` that are in object storage, or may be."""
    node = node_of(directory)
    if node is None or not log_start:
        return []
    disk = SystemDisk()
    uploads = find_uploads(disk, directory, keys)
    return uploads.left_out(directory, log_start, had_bucket=has_used_bucket(disk, node))


def listed_records(directory: str, keys: "KeyRing | None") -> list[LeftOut]:
    """The records that are known to be in object storage. It does not read the whole log."""
    if node_of(directory) is None:
        return []
    return find_uploads(SystemDisk(), directory, keys).listed(directory)


def unlisted_records(directory: str, keys: "KeyRing | None") -> list[LeftOut]:
    """The records that may be in object storage, while nothing readable in the replica lists
    them. A node finds objects only by that list."""
    node = node_of(directory)
    if node is None:
        return []
    disk = SystemDisk()
    log_start = verify(disk, directory, ring=keys, with_records=False)[0].start_offset
    uploads = find_uploads(disk, directory, keys)
    return uploads.unexplained(directory, log_start, had_bucket=has_used_bucket(disk, node))


def node_of(directory: str) -> str | None:
    """The directory of the node or the backup that has this log. None: it is an embedded log."""
    node, groups = os.path.split(os.path.dirname(os.path.realpath(directory)))
    return node if groups == GROUPS else None
