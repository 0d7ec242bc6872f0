"""Reads the objects of a partition from the node's bucket, for the command that backs up a cluster.

That command may have neither the credentials of the bucket nor the keys of the nodes. So a node
lists the objects for it, and then either checks an object, so that the command can have the store
copy it unchanged, or returns its decrypted blocks. The blocks bypass the cache, so that a backup
does not evict those of consumers.

The command sends the partition's catalog with each request, because a deleted topic has no open
replica that would know it.

``api/backup_service.py`` calls this for ``ListObjects`` and ``ReadObject``, and turns
``UNREADABLE`` into a response that names the failure.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import ConfigError, InvalidArgument, NotFound, StorageError
from quorumlog.replication.host import GroupHost
from quorumlog.server.broker.backups.reading import READ_BYTES
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog, partition_folder
from quorumlog.server.partition.bucket.objects import Block, Extent, decode_blocks, decode_head
from quorumlog.server.partition.bucket.reader import BucketReader, ListedObject
from quorumlog.server.partition.uploaded import catalog_of
from quorumlog.types import RaftGroupId

UNREADABLE: Final = (FileNotFoundError, StorageError, ConfigError)
"""An object is missing or damaged, or the reader lacks its key or its bucket."""


class ObjectReading:
    """The part of a node that reads objects for backups.

    Its methods raise ``UNREADABLE``, Unavailable if the bucket fails, and NotFound if the metadata
    of this node does not have the Raft group.
    """

    def __init__(
        self, host: GroupHost, metadata: Callable[[], MetadataState], reader: BucketReader
    ) -> None:
        self._host = host
        self._metadata = metadata
        self._reader = reader
        self._storage = reader.storage

    @property
    def location(self) -> str:
        return self._storage.config.location

    async def extents_in(self, group: RaftGroupId, catalog: Catalog, page: int) -> list[Extent]:
        """The objects of a page that may not be removed yet."""
        if page not in catalog.pages:
            raise InvalidArgument(f"the catalog of Raft group {group} has no page {page}")
        self._check_folders(group, catalog)
        return [each.extent for each in await self._reader.objects_in(catalog, page)]

    async def find(
        self, group: RaftGroupId, catalog: Catalog, number: int, extent: Extent
    ) -> ListedObject:
        """Return the object with this number, or the one that has replaced it because deleted
        records were erased from it."""
        self._check_folders(group, catalog)
        name = catalog.object_name(number, extent)
        return await self._reader.located(ListedObject(number, name, extent))

    async def check(self, listed: ListedObject) -> tuple[bytes, int]:
        """Read a whole object. Return its head as it is stored, and the checksum of all bytes."""
        name = listed.name
        extent = listed.extent
        stored = await self._storage.get(name)

        def check() -> tuple[bytes, int]:
            raw = stored[: extent.head_bytes]
            head = decode_head(raw, name, self._storage.config.keys, extent.crc)
            decode_blocks(stored[extent.head_bytes :], name, head.cipher, head.extents)
            return raw, crc32c(stored)

        return await self._host.executor.run(check)

    async def blocks_from(self, listed: ListedObject, first: int) -> tuple[list[Block], bool]:
        """Some blocks from number ``first`` on, and whether the object ends with them."""
        name = listed.name
        extent = listed.extent
        raw = await self._storage.get(name, 0, extent.head_bytes)
        head = decode_head(raw, name, self._storage.config.keys, extent.crc)
        if first >= len(head.extents):
            raise InvalidArgument(f"the object {name} has no block {first}")
        wanted, *rest = head.extents[first:]
        limit = wanted.byte_position + READ_BYTES
        extents = [wanted, *(each for each in rest if each.next_byte_position <= limit)]
        size_bytes = extents[-1].next_byte_position - wanted.byte_position
        stored = await self._storage.get(name, extent.head_bytes + wanted.byte_position, size_bytes)
        decode = partial(decode_blocks, stored, name, head.cipher, extents)
        return await self._host.executor.run(decode), extents[-1] == head.extents[-1]

    def _check_folders(self, group: RaftGroupId, catalog: Catalog) -> None:
        """Raise unless ``catalog`` names only folders of this partition. The catalog comes from the
        caller, who has no rights in other clusters that may share the bucket.
        """
        metadata = self._metadata()
        # The origin of a restored cluster has partitions that were not in the backup.
        if metadata.group(group) is None and not metadata.is_kept(group):
            raise NotFound(f"there is no partition with Raft group {group}")
        known = {partition_folder(metadata.cluster_id, group)}
        if metadata.restored is not None:
            known.add(partition_folder(metadata.restored.cluster_id, group))
        replica = self._host.replicas.get(group)
        own = None if replica is None else catalog_of(replica)
        if own is not None:
            known.update(folder.name for folder in own.folders)
        for folder in catalog.folders:
            if folder.name not in known:
                raise StorageError(
                    f"Raft group {group} has no objects in the folder {folder.name[:100]!r}"
                )
