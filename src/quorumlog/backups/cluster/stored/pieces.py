"""The objects from which a restore can take the records that were in object storage.

They are the copies in the backup. Where it has none, as in a backup of release 0.3, the originals
may still be in the bucket that the restore is given.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import field
from functools import partial
from typing import Final

from quorumlog._dataclasses import dataclass
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.manifest import Boundary, ObjectCopy, Offsets, holes_in
from quorumlog.broker.tiering.catalog import Catalog
from quorumlog.broker.tiering.objects import Block, decode_blocks, decode_head
from quorumlog.broker.tiering.reader import BucketReader, ListedObject
from quorumlog.broker.tiering.storage import ObjectStorage
from quorumlog.errors import StorageError
from quorumlog.log.format.batch import Batch, iterate_batches
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.runtime.tasks import for_each

WITHOUT_THEM: Final = "To restore without them, add --allow-missing"


@dataclass(frozen=True, slots=True)
class Piece:
    """An object in the format of the bucket. ``get`` returns its bytes, and ``keys`` decrypt it."""

    base_offset: int
    end: Boundary
    head_bytes: int
    head_crc: int
    name: str = field(repr=False)
    get: Callable[[], Awaitable[bytes]] = field(repr=False, compare=False)
    keys: KeyRing | None = field(repr=False, compare=False)

    @property
    def offsets(self) -> Offsets:
        return Offsets(self.base_offset, self.end.next_offset)

    async def read(self) -> tuple[bytes, list[Block]]:
        """The object as it is stored, and its checked blocks. Raises StorageError, Unavailable."""
        try:
            data = await self.get()
            head = decode_head(data[: self.head_bytes], self.name, self.keys, self.head_crc)
            blocks = decode_blocks(data[self.head_bytes :], self.name, head.cipher, head.extents)
        except (FileNotFoundError, StorageError) as error:
            raise StorageError(
                f"the offsets {self.offsets} cannot be read: {error}. {WITHOUT_THEM}"
            ) from error
        return data, blocks

    async def blocks(self) -> list[Block]:
        _, blocks = await self.read()
        return blocks

    async def batches(self) -> list[Batch]:
        return [batch for block in await self.blocks() for batch in iterate_batches(block.batches)]


@dataclass(frozen=True, slots=True)
class UploadedPart:
    """What precedes one copy of a log.

    Attributes:
        offsets: those that were in the bucket. The earlier ones were deleted.
        pieces: in the order of their offsets. They may not cover all ``offsets``.
        failure: why an original in the bucket could not be used, or empty.
    """

    offsets: Offsets
    pieces: Sequence[Piece]
    failure: str = ""

    def lacks(self, offset: int) -> bool:
        holes = holes_in(self.offsets, (each.offsets for each in self.pieces))
        return any(each.start <= offset < each.end for each in holes)


def piece_of(copy: ObjectCopy, archive: Archive, keys: KeyRing | None) -> Piece:
    stored = copy.stored
    name, get = f"{archive.location}/{stored.name}", partial(archive.get, stored)
    return Piece(copy.base_offset, stored.end, copy.head_bytes, copy.head_crc, name, get, keys)


async def find_originals(
    storage: ObjectStorage, catalog: Catalog, wanted: Sequence[Offsets]
) -> tuple[list[Piece], str]:
    """The objects with ``wanted`` records whose heads can be read, and the error of another one."""
    found: list[Piece] = []
    failures: list[str] = []
    keys = storage.config.keys
    # All folders are those of another cluster, which may have rewritten objects since the backup.
    reader = BucketReader(storage, lambda: "")

    async def look_for(listed: ListedObject) -> None:
        offsets = Offsets(listed.extent.base_offset, listed.extent.next_offset)
        if not any(map(offsets.overlaps, wanted)):
            return
        try:
            located = await reader.located(listed)
        except (FileNotFoundError, StorageError) as error:
            failures.append(str(error))
            return
        name, extent = located.name, located.extent
        end = Boundary(extent.next_index, extent.next_offset, 0, extent.last_timestamp_ms)
        get = partial(storage.get, name)
        found.append(Piece(extent.base_offset, end, extent.head_bytes, extent.crc, name, get, keys))

    try:
        for page in catalog.pages:
            try:
                await for_each(await reader.objects_in(catalog, page), look_for)
            except (FileNotFoundError, StorageError) as error:
                failures.append(str(error))
    finally:
        await reader.close()
    return found, min(failures, default="")


async def unreadable(pieces: Sequence[Piece]) -> set[Piece]:
    """Read ``pieces``, and return those that are missing or damaged."""
    failed = set(pieces)

    async def check(piece: Piece) -> None:
        with suppress(StorageError):
            await piece.read()
            failed.remove(piece)

    await for_each(pieces, check)
    return failed
