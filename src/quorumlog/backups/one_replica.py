"""Tells the tools that work on the files of one replica which records these files lack.

The directory of a replica looks like an embedded log, so ``quorumlog log``, ``backup`` and
``restore`` accept it. But its older records may be in object storage. The log's catalog lists
those. If the log begins later than the readable commands explain, the records before it *may* be
there: they are *unlisted*. A directory that belongs to no node has neither kind.

The commands meant here are the start commands. A command is not readable if it is damaged, or if
its key is missing. No function here needs the bucket (:mod:`.uploads`).
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from quorumlog._base.runtime.system import SystemDisk
from quorumlog.backups.uploads import find_uploads
from quorumlog.log.backup.left_out import USE_BUCKET, USE_CLUSTER_BACKUP, LeftOut, check_accepted
from quorumlog.log.backup.log_copy import CopiedLog
from quorumlog.log.inspection.verify import verify_log
from quorumlog.log.ownership import node_through_links
from quorumlog.server.node.storage import has_used_bucket

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


def uploaded_records(directory: str, log_start: int, keys: "KeyRing | None") -> list[LeftOut]:
    """The listed and the unlisted records before ``log_start``, the first offset in the files.
    Each ``LeftOut`` is a range of offsets. ``keys`` decrypt the commands of an encrypted log."""
    node = node_through_links(directory)
    if node is None or not log_start:
        return []
    disk = SystemDisk()
    uploads = find_uploads(disk, directory, keys)
    return uploads.left_out(directory, log_start, had_bucket=has_used_bucket(disk, node))


def listed_records(directory: str, keys: "KeyRing | None") -> list[LeftOut]:
    """The records that are known to be in object storage. It does not read the whole log."""
    if node_through_links(directory) is None:
        return []
    return find_uploads(SystemDisk(), directory, keys).listed(directory)


def unlisted_records(directory: str, keys: "KeyRing | None") -> list[LeftOut]:
    """The records that may be in object storage, while nothing readable in the replica lists
    them. A node finds objects only by that list."""
    node = node_through_links(directory)
    if node is None:
        return []
    disk = SystemDisk()
    log_start = verify_log(disk, directory, ring=keys, with_records=False).report.start_offset
    uploads = find_uploads(disk, directory, keys)
    return uploads.unexplained(directory, log_start, had_bucket=has_used_bucket(disk, node))


def left_out_of_backup(
    source: str, keys: "KeyRing | None", copied: CopiedLog, *, allow_missing: bool
) -> list[LeftOut]:
    """Return the records that a copy of the replica in ``source`` lacks. Raises as
    :func:`check_accepted`."""
    left_out = uploaded_records(source, copied.start_offset, keys)
    check_accepted(left_out, USE_CLUSTER_BACKUP, allow_missing=allow_missing)
    return left_out


def left_out_of_restore(
    backup: str, manifest: Mapping[str, Any], keys: "KeyRing | None", *, allow_missing: bool
) -> list[LeftOut]:
    """Return the records that the backup of a replica lacks. Raises as :func:`check_accepted`."""
    left_out = [LeftOut(**each) for each in manifest.get("left_out", ())]
    if not left_out:
        # Release 0.3 did not write ``left_out``, so look for a catalog in the backup's files.
        left_out = find_uploads(SystemDisk(), backup, keys).listed(backup)
    check_accepted(left_out, USE_BUCKET, allow_missing=allow_missing)
    return left_out
