"""Finds what a restore from backups of nodes, or a recovery, will lack, before it writes a log.

The operator can then still choose other backups. Three things can be lost: records that are only in
object storage, partitions that were copied in the middle of a move, and deleted topics.

``restore.py`` calls :func:`find_losses`, and then :meth:`Losses.refuse_if_any` unless the operator
has passed ``--allow-missing``.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.logger import get_logger
from quorumlog.backups.old_bucket import OldBucket
from quorumlog.backups.selection import Backups
from quorumlog.backups.uploads import ONLY_UPLOADED, Uploads, find_uploads, summary_of
from quorumlog.errors import UnusableDirectory
from quorumlog.log.backup.key_files import KeyFiles
from quorumlog.log.backup.left_out import LeftOut, warn_of
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog

_log = get_logger(__name__)


def partial_note(partition: str) -> str:
    """Return the note for a partition whose only copy was still being received from
    another node."""
    return f"{partition}: may be far behind, because it was being copied"


@dataclass(frozen=True, slots=True)
class Losses:
    """What a restore will lack, and the parts of the old bucket on which its result depends.

    Attributes:
        left_out: the records in object storage that cannot be read, or were not checked.
        needed_folders: the folders of the bucket that have records of the new cluster.
        partial: the partitions of which the backups have only a copy that a move had not completed.
        deleted: the deleted topics that the old cluster could have brought back.
    """

    left_out: tuple[LeftOut, ...]
    needed_folders: tuple[str, ...]
    partial: Sequence[str]
    deleted: Sequence[str]

    @property
    def notes(self) -> list[str]:
        deleted = [
            f"{name}: was deleted, and cannot be brought back in the new cluster"
            for name in self.deleted
        ]
        return [*map(partial_note, self.partial), *deleted]

    def refuse_if_any(self) -> None:
        """Raises UnusableDirectory, unless all records of the existing topics are restored.

        Records in a bucket that was not named are no reason: a node with that bucket reads them,
        and a node without it reports that.
        """
        unreadable = [each for each in self.left_out if each.reason != ONLY_UPLOADED]
        if unreadable:
            raise UnusableDirectory(
                "nothing was restored, because the new cluster may not be able to read these "
                f"records: {summary_of(unreadable)}. Name the bucket of the old cluster with "
                "--object-storage, and its key file last with --keys, or restore the other records "
                "with --allow-missing"
            )
        if self.partial:
            raise UnusableDirectory(
                f"nothing was restored, because {', '.join(self.partial)} had not finished moving "
                "to the nodes of these backups: add the backups of more nodes, or restore the "
                "partial copies with --allow-missing"
            )

    def warn(self) -> None:
        warn_of(self.left_out)
        for name in self.partial:
            _log.warning("partial_copy_restored", partition=name)


def find_losses(
    disk: Disk,
    backups: Backups,
    metadata: MetadataState,
    metadata_in: Callable[[str], MetadataState],
    keys: KeyFiles | None,
    object_storage: str | None,
) -> Losses:
    """Return the losses of a restore from ``backups``. Blocks. Raises ConfigError.

    With ``object_storage``, this checks each object there. Without it, all records in objects are
    in ``left_out``, as not checked.

    Args:
        metadata: the newest one in ``backups``.
        object_storage: the location of the old cluster's bucket.
        metadata_in: reads another copy of the metadata's log.
    """
    catalogs: dict[str, Catalog] = {}
    left_out: list[LeftOut] = []
    partial: list[str] = []
    for topic in metadata.topics():
        for partition in topic.partitions:
            name = f"{topic.name}/{partition.partition}"
            copy = backups.newest.get(partition.group)
            if copy is None:
                continue  # the restore names it as missing
            if backups.has_only_partial_copies(partition, metadata_in):
                partial.append(name)
            # A log that starts at offset 0 on a node without a bucket has all its records.
            if not copy.start_offset and not copy.had_bucket:
                continue
            uploads = find_uploads(disk, copy.path, keys, copy.last_index)
            # The records before the start of the log that may have been uploaded or deleted.
            left_out += uploads.unexplained(name, copy.start_offset, had_bucket=copy.had_bucket)
            if uploads.catalog is not None and uploads.catalog.has_records:
                catalogs[name] = uploads.catalog
    folders = sorted({folder for each in catalogs.values() for folder in Uploads(each).folders()})
    if catalogs and object_storage:
        # Unlike segments, objects are not encrypted again for the last key file.
        bucket = OldBucket(object_storage, None if keys is None else keys.last)
        left_out += bucket.find_unreadable(catalogs)
        folders = [f"{bucket.location}/{folder}" for folder in folders]
    else:
        for name, catalog in catalogs.items():
            left_out += Uploads(catalog).listed(name)
    deleted = sorted({each.topic.name for each in metadata.deleted_topics()})
    return Losses(tuple(left_out), tuple(folders), partial, deleted)
