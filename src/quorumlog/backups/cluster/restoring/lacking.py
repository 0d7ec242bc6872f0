"""Tells which records a backup lacks, without restoring it.

Since release 0.4 the manifest says so. A backup of release 0.3 has no records from object storage,
and only the states of its partitions show that they existed.

``quorumlog cluster backups`` uses this for the state of each backup. For a backup of release 0.3,
it reads the catalog of each partition from the copied log. The backup lacks the records from the
catalog's start up to the start of that log.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.calls import name_of
from quorumlog.backups.cluster.catalogs import catalog_in_backup
from quorumlog.backups.cluster.restoring.point import Point
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.manifest import (
    Manifest,
    Offsets,
    lacking_text,
    unavailable_text,
)
from quorumlog.backups.cluster.stored.objects import can_decrypt, key_of
from quorumlog.errors import NotFound, StorageError
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, RaftGroupId


@dataclass(frozen=True, slots=True)
class Lacking:
    """The result of the search in one backup.

    Attributes:
        lines: one for each partition that lacks records.
        unchecked: why it is not known whether the backup lacks any, or empty.
    """

    lines: Sequence[str] = ()
    unchecked: str = ""


class LackingSearch:
    """A search through the backups of one location, which remembers what it has learned.

    Call :meth:`of` for the newest backup first, which saves most reads for the earlier ones.
    """

    def __init__(self, archive: Archive, keys: KeyRing | None) -> None:
        self._archive = archive
        self._keys = keys
        self._never_uploaded: set[RaftGroupId] = set()
        """A partition keeps its catalog for ever, so these had none in earlier backups either."""
        self._names: dict[RaftGroupId, str] = {}
        self._incomplete: dict[str, list[RaftGroupId]] | None = None
        """The incomplete copies of deleted topics, by backup."""

    async def of(self, manifest: Manifest) -> Lacking:
        """Return what this backup lacks. Raises Corrupt, Unavailable."""
        # A `Point` reads the logs as they were at one time: here, as this backup has them.
        point = Point(self._archive, self._keys, manifest.point_ms, earlier=manifest, later=())
        is_readable = can_decrypt(manifest.key_check, self._keys)
        # The ranges of offsets that the backup lacks, by partition.
        holes: dict[RaftGroupId, Sequence[Offsets]] = {
            group: entry.uploaded.lacking
            for group, entry in manifest.logs.items()
            if entry.uploaded is not None and entry.uploaded.lacking
        }
        # `knows_uploads` is true for the manifests of release 0.4 and later.
        suspects = [] if manifest.knows_uploads else self._suspects_in(manifest)
        if suspects and not is_readable:
            return Lacking(
                unchecked="release 0.3 has not copied records from object storage: to see whether "
                f"there were any, add the file with key {key_of(manifest.key_check)!r} as --keys"
            )

        async def examine(group: RaftGroupId) -> None:
            entry = manifest.logs[group]
            catalog = await catalog_in_backup(entry, point.read)
            if catalog is None:
                self._never_uploaded.add(group)
            elif catalog.start_offset < entry.start.next_offset:
                holes[group] = [Offsets(catalog.start_offset, entry.start.next_offset)]

        await for_each(suspects, examine)
        if self._incomplete is None:
            self._incomplete = await self._archive.incomplete_groups()
        incomplete = self._incomplete.get(manifest.id, [])
        unnamed = {*holes, *manifest.unavailable, *incomplete} - self._names.keys()
        if unnamed:
            metadata = MetadataState()  # without it, partitions have only numbers
            with suppress(StorageError, NotFound):
                metadata, _ = await point.metadata()
            self._names.update((group, name_of(metadata, group)) for group in unnamed)
        lines = [lacking_text(self._names[group], holes[group]) for group in sorted(holes)]
        for group in manifest.unavailable:
            lines.append(
                unavailable_text(self._names[group], manifest.logs[group].end, manifest.id)
            )
        lines += (
            f"{self._names[group]}: may be missing records, because most of its nodes were down "
            f"during backup {manifest.id}. The next backup copies them if the nodes are back"
            for group in incomplete
        )
        return Lacking(lines)

    def _suspects_in(self, manifest: Manifest) -> list[RaftGroupId]:
        """The logs whose first records may have been in object storage."""
        excluded = self._never_uploaded | {METADATA_GROUP}
        logs = manifest.logs.items()
        return [group for group, log in logs if log.start.next_offset and group not in excluded]
