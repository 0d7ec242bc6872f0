"""Restores one partition from the backup of a node, as an embedded log.

``quorumlog restore --partition`` uses this, so that a program can read old records without a
cluster. Usually it only copies the files of the replica. If older records are in object storage and
the operator names the bucket, it writes a new log instead: first the records from the bucket, and
then those of the backup.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog.backups.contents import SCRATCH, names_in
from quorumlog.backups.manifest import NodeManifest, manifests_in
from quorumlog.backups.old_bucket import OldBucket
from quorumlog.backups.rewriting import Rewriter
from quorumlog.backups.selection import Backups, Copy
from quorumlog.backups.uploads import find_uploads
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_files
from quorumlog.errors import NotFound
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles, check_keys
from quorumlog.log.backup.kinds import BackupKind, check_restorable
from quorumlog.log.backup.left_out import USE_ANOTHER_BACKUP, LeftOut, check_accepted
from quorumlog.log.backup.log_backup import check_is_whole
from quorumlog.log.backup.log_copy import CopiedLog, LogCopy
from quorumlog.log.cleaning.record_ages import mark_restored
from quorumlog.log.config import FSYNC_NEVER, LogConfig
from quorumlog.log.log import Log
from quorumlog.log.replica.reader import ReplicaReader
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.types import METADATA_GROUP

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_LOCAL_PART: Final = "local"
_WHOLE: Final = "whole"
_NAME_BUCKET: Final = "Name the node's bucket with --object-storage, and its keys with --keys"


def restore_partition(
    backup: PathArgument,
    partition: str,
    target: PathArgument,
    *,
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None" = None,
    object_storage: str | None = None,
    allow_missing: bool = False,
) -> CopiedLog:
    """Create the new directory ``target`` as a log with the records of one partition.

    :func:`quorumlog.open` opens the log, with the keys of the node if it is encrypted. The offsets
    are those of the partition. Its last records may not have been committed: see
    ``committed_offset`` in the result.

    Args:
        backup: the backup of a node that had the partition.
        partition: ``TOPIC/NUMBER``, or the number of its Raft group.
        keys: as in :func:`restore_node`. Without them, the partitions of an encrypted node have
            only numbers.
        object_storage: the bucket of the node. The records in it are copied into the log.
        allow_missing: restore even if records are neither in the backup nor in ``object_storage``.
            The result names them as ``left_out``.

    Raises:
        NotFound: the backup does not contain the partition.
        UnusableDirectory: also if records would be missing.
        Unavailable: the bucket fails.
        Corrupt, KeyMissing, WrongKey, DiskFull, StorageError
    """
    disk = SystemDisk()
    path, directory = real_path("backup", backup), real_path("target", target)
    check_restorable(disk, path, directory, BackupKind.NODE)
    workers = manifests_in(disk, path)
    ring = key_files(keys)
    bucket = OldBucket(object_storage, ring) if object_storage else None
    with (
        typed_errors(directory),
        Destination(disk, directory, list(workers), replaces=False) as destination,
    ):
        source = _find_copy(disk, workers, partition, ring, f"{destination.path}/{SCRATCH}")
        if ring is not None:
            check_keys(disk, source.path, ring)
        restore = _PartitionRestore(disk, partition, ring, allow_missing=allow_missing)
        # The copied log has the catalog, the list of its objects in the bucket. Records that are
        # before the log and not in the catalog are unexplained: they were deleted, or uploaded.
        uploads = find_uploads(disk, source.path, ring, source.last_index)
        unexplained = uploads.unexplained(
            partition, source.start_offset, had_bucket=source.had_bucket
        )
        catalog = uploads.catalog
        if bucket is not None and catalog is not None and catalog.has_records:
            restore.leave_out(unexplained)
            copied = restore.with_objects(source, bucket, catalog, destination.path)
        else:
            restore.leave_out([*uploads.listed(partition), *unexplained])
            copied = restore.copy(source, destination.path)
            if ring is not None:
                # Segments that only an earlier key file can read get the active key.
                ring.adopt(disk, destination.path)
        committed = ReplicaReader(disk, source.path).committed()
        mark_restored(disk, destination.path)
        destination.finish()
        return replace(
            copied,
            left_out=tuple(restore.left_out),
            committed_offset=None if committed is None else committed.end_offset,
        )


def _find_copy(
    disk: Disk,
    workers: Mapping[str, NodeManifest],
    partition: str,
    ring: KeyFiles | None,
    scratch: str,
) -> Copy:
    """The newest copy of ``partition`` in the backups of the ``workers`` of one node."""
    names: dict[str, int] = {}
    for worker, manifest in workers.items():
        names |= manifest.partitions
        if ring is not None:
            # The manifest of an encrypted node has no names, so they are read from its metadata.
            check_keys(disk, f"{worker}/{GROUPS_NAME}/{METADATA_GROUP}", ring)
            names |= names_in(disk, worker, scratch, LogConfig(keys=ring), SystemClock())
    backups = Backups(workers)
    copies = {str(group): copy for group, copy in backups.newest.items() if group != METADATA_GROUP}
    newest_copy = copies.get(str(names.get(partition, partition)))
    if newest_copy is None:
        known = ", ".join(names) or "none by name: if the node is encrypted, add --keys"
        raise NotFound(f"{backups.paths[0]} has no partition {partition!r}; it has {known}")
    return newest_copy


class _PartitionRestore:
    """The restore of one partition, with the records that it has left out so far."""

    def __init__(
        self, disk: Disk, partition: str, ring: KeyFiles | None, *, allow_missing: bool
    ) -> None:
        self.left_out: list[LeftOut] = []
        self._disk = disk
        self._partition = partition
        self._allow_missing = allow_missing
        # Closing a log syncs all of it.
        self._config = LogConfig(fsync=FSYNC_NEVER, keys=ring)

    def leave_out(self, records: Sequence[LeftOut], way_out: str = _NAME_BUCKET) -> None:
        """Note ``records`` as missing. Raises UnusableDirectory, unless the caller has allowed
        that.
        """
        check_accepted(records, way_out, allow_missing=self._allow_missing)
        self.left_out += records

    def copy(self, source: Copy, target: str) -> CopiedLog:
        """Copy the files of ``source``, and note the records that they have lost."""
        copied = LogCopy(self._disk, source.path, target).run()
        if not self._allow_missing:
            check_is_whole(source.path, copied, source.last_index)
        self.leave_out(source.lost_in(self._partition, copied), USE_ANOTHER_BACKUP)
        return copied

    def with_objects(
        self, source: Copy, bucket: OldBucket, catalog: Catalog, target: str
    ) -> CopiedLog:
        """Write the records of ``catalog``, and then those of the log in ``source``."""
        disk = self._disk
        local = f"{target}/{_LOCAL_PART}"
        whole = f"{target}/{_WHOLE}"
        disk.make_directory(local)
        disk.make_directory(whole)
        # Opening a log writes to it, so the backup itself is not opened.
        self.copy(source, local)
        with closing(self._open(local)) as tail, closing(self._open(whole)) as log:
            rewriter = Rewriter(log, tail)
            bucket.download(self._partition, catalog, rewriter.add, self.leave_out)
            rewriter.finish()
            log.advance_commit_floor(log.last_index)
            log.advance_start(catalog.start_offset)
        disk.remove_directory(local)
        # This checks the batches, and links the sealed segments instead of copying them.
        copied = LogCopy(disk, whole, target, whole).run()
        disk.remove_directory(whole)
        size_bytes = copied.copied_bytes + copied.reused_bytes
        return replace(copied, copied_bytes=size_bytes, reused_bytes=0)

    def _open(self, directory: str) -> Log:
        return Log.open(self._disk, directory, self._config, SystemClock(), is_complete=True)
