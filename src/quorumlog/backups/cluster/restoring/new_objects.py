"""Writes the history of a restored partition to the bucket of the new cluster.

All nodes of a partition do this by themselves, possibly at the same time. They get the same names
and the same catalog, because even the encryption depends only on the key and the content.

The history, the records that were in object storage, comes as pieces. Each piece becomes one new
object, and the new catalog lists them. A piece is stored as it is, unless it needs another key or
reaches into the local log. Where records are lacking after a piece, a further object holds a gap.

``node.py`` calls :func:`write_objects` at the end of a restore, for each partition that has pieces
and a replica on its node.
"""

import hashlib
import hmac
from collections.abc import Sequence
from itertools import count
from typing import Final

from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.restoring.partition import PartitionAtPoint
from quorumlog.backups.cluster.stored.objects import has_active_key
from quorumlog.backups.cluster.stored.pieces import Piece
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.partition.bucket.catalog import Catalog, partition_folder
from quorumlog.server.partition.bucket.objects import (
    Block,
    Extent,
    decode_head,
    encode_blocks,
    encode_extents,
    encode_page,
    extent_of_object,
)
from quorumlog.server.partition.bucket.storage import ObjectStorage, TieringConfig
from quorumlog.server.tiering.registry import Registry
from quorumlog.types import Index, Offset, RaftGroupId

PAGE_OBJECTS: Final = TieringConfig().page_objects


async def write_objects(
    storage: ObjectStorage, cluster_id: str, group: RaftGroupId, partition: PartitionAtPoint
) -> Catalog:
    """Store the pieces of ``partition``, at least one, and return their catalog. Objects that an
    earlier attempt or another node has written are not written again.

    Raises:
        StorageError: a piece is damaged.
        Unavailable
    """
    await Registry(storage, cluster_id).add_partition(group, partition.name)
    return await _NewObjects(storage, partition_folder(cluster_id, group), partition).write()


def fingerprint_of(keys: KeyRing | None) -> bytes:
    """Return a hash of the active key, which goes into the id of the new cluster. Nodes with
    different keys would give the objects different names, so they must refuse each other.
    """
    if keys is None or not keys.active:
        return b""
    return hmac.digest(_active_key(keys), f"quorumlog restore {keys.active}".encode(), "sha256")


class _NewObjects:
    """The writer of the objects and pages of one partition, in its folder of the new bucket."""

    def __init__(self, storage: ObjectStorage, folder: str, partition: PartitionAtPoint) -> None:
        self._storage = storage
        self._keys = storage.config.keys
        self._folder = folder
        self._partition = partition
        empty = Catalog.before_first(Offset(partition.first_offset), PAGE_OBJECTS)
        self._empty = empty.in_folder(folder)
        """The catalog before the first object. It also gives the names of the objects."""
        self._existing: dict[str, int] = {}
        """The size of each object that the folder has already."""

    async def write(self) -> Catalog:
        history = self._partition.history()
        self._existing = await self._storage.sizes_in(self._folder)
        extents: dict[int, Extent | None] = {}

        async def write_one(number: int) -> None:
            extents[number] = await self._write_object(number, history[number])

        await for_each(range(len(history)), write_one)
        # The objects were written in any order, but the catalog needs them in theirs.
        catalog = self._empty
        for extent in filter(None, (extents[number] for number in range(len(history)))):
            before = catalog
            catalog = before.with_object(self._folder, extent)
            if catalog.recent_page > before.recent_page:
                page = encode_page(before.recent, self._keys)
                await self._storage.put(catalog.page_name(before.recent_page), page)
        return catalog

    async def _write_object(self, number: int, source: Piece | Block) -> Extent | None:
        """Store a piece, or a block with a gap, as the object ``number``, and return its extent.

        Return None if nothing is left of the last piece, because the local log has all its batches.
        """
        if isinstance(source, Block):
            return await self._write_blocks(number, [source])
        # Whole: the piece ends before the local log begins, so none of its batches is dropped.
        is_whole = source.end.next_offset <= self._partition.log.start.next_offset
        name = self._name_of_copy(number, source)
        # Another node or attempt has stored this piece unchanged. Its head gives the extent.
        if is_whole and self._existing.get(name, 0) >= source.head_bytes:
            raw = await self._storage.get(name, 0, source.head_bytes)
            head = decode_head(raw, name, self._keys, source.head_crc)
            extent = extent_of_object(raw, head.extents)
            if extent.size_bytes == self._existing[name]:
                return extent
        data, blocks = await source.read()
        raw = data[: source.head_bytes]
        if is_whole and has_active_key(raw, self._keys):
            await self._storage.put(name, data)
            return extent_of_object(raw, [each.extent for each in blocks])
        if not is_whole:
            blocks = self._partition.within_history(blocks)
        return await self._write_blocks(number, blocks) if blocks else None

    async def _write_blocks(self, number: int, blocks: Sequence[Block]) -> Extent:
        data, extent = encode_blocks(blocks, _for_content(self._keys, blocks))
        name = self._empty.object_name(number, extent)
        if self._existing.get(name) != len(data):
            await self._storage.put(name, data)
        return extent

    def _name_of_copy(self, number: int, piece: Piece) -> str:
        """Return the name that ``piece`` gets if it is stored unchanged, without reading it. A name
        depends only on the offsets and on the checksum of the head."""
        end = piece.end
        extent = Extent.unstored(
            Offset(piece.base_offset),
            Offset(end.next_offset),
            Index(end.next_index),
            end.timestamp_ms,
        )
        return self._empty.object_name(number, extent._replace(crc=piece.head_crc))


def _for_content(keys: KeyRing | None, blocks: Sequence[Block]) -> KeyRing | None:
    """The active key, with a salt and nonces that are a keyed hash of ``blocks``. As in a synthetic
    IV (RFC 5297), a nonce is only ever repeated for the same bytes."""
    if keys is None or not keys.active:
        return None
    key = _active_key(keys)
    digest = hmac.new(key, b"quorumlog restored object %d " % len(blocks), "sha256")
    for block in blocks:
        digest.update(encode_extents([block.extent._replace(size_bytes=len(block.batches))]))
        digest.update(block.batches)
    seed = digest.digest()
    numbers = count()

    def derived_bytes(size_bytes: int) -> bytes:
        return hashlib.shake_256(seed + b"%d" % next(numbers)).digest(size_bytes)

    return KeyRing(keys.active, {keys.active: key}, derived_bytes)


def _active_key(keys: KeyRing) -> bytes:
    return keys.key(keys.active) or b""
