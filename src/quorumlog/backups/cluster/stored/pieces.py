"""Reads the *pieces* from which a restore takes the records that were in object storage.

A piece is one object in the format of a bucket (:mod:`quorumlog.server.partition.bucket.objects`).
Usually it is the backup's copy of the object. Where the backup has no copy, as in a backup of
release 0.3, the original may still be in the bucket that the operator names. :class:`Piece` lets
the restore treat both alike.

``restoring/partition.py`` chooses the pieces that a restore uses.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.manifest import Boundary, ObjectCopy, Offsets, holes_in
from quorumlog.errors import StorageError
from quorumlog.log.format.batch import Batch, iterate_batches
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.objects import Block, decode_blocks, decode_head
from quorumlog.server.partition.bucket.reader import BucketReader, ListedObject
from quorumlog.server.partition.bucket.storage import ObjectStorage

WITHOUT_THEM: Final = "To restore without them, add --allow-missing"


@dataclass(frozen=True, slots=True)
class Piece:
    """One object with old records of a partition, which is downloaded when it is read.

    Attributes:
        base_offset, end: where its batches begin and end.
        head_bytes, head_crc: the size and the checksum of its head.
        name: for errors.
        get: downloads the whole object.
        keys: decrypt it.
    """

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
    """The records that were in object storage before one copy of a log, and the pieces that the
    restore has for them.

    Attributes:
        offsets: those that were in the bucket. The earlier ones were deleted.
        pieces: in the order of their offsets. They may not cover all ``offsets``.
        failure: why an original in the bucket could not be used, or empty.
    """

    offsets: Offsets
    pieces: Sequence[Piece]
    failure: str = ""

    def lacks(self, offset: int) -> bool:
        """Whether ``offset`` was in the bucket, and is in no piece."""
        holes = holes_in(self.offsets, (each.offsets for each in self.pieces))
        return any(each.start <= offset < each.end for each in holes)


def piece_of(copy: ObjectCopy, archive: Archive, keys: KeyRing | None) -> Piece:
    """Return the piece for a copy in a backup."""
    return Piece(
        base_offset=copy.base_offset,
        end=copy.stored.end,
        head_bytes=copy.head_bytes,
        head_crc=copy.head_crc,
        name=f"{archive.location}/{copy.stored.name}",
        get=partial(archive.get, copy.stored),
        keys=keys,
    )


async def find_originals(
    storage: ObjectStorage, catalog: Catalog, wanted: Sequence[Offsets]
) -> tuple[list[Piece], str]:
    """Look in the old cluster's bucket for the objects of ``catalog`` with ``wanted`` offsets.

    A missing or damaged object does not end the search. The restore names all offsets that it
    lacks, and with ``--allow-missing`` it uses the other pieces. The error is only for its message.

    Returns:
        A piece for each of them whose head can be read, and the error of one that cannot, or an
            empty text.
    """
    pieces: list[Piece] = []
    failures: list[str] = []
    keys = storage.config.keys
    # The empty cluster id makes the reader treat all folders of the bucket as those of another
    # cluster, which may have rewritten objects since the backup. If an object or a page is missing,
    # the reader then looks for the one that an erasure has put in its place.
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
        end = Boundary.after_object(extent)
        get = partial(storage.get, name)
        pieces.append(
            Piece(extent.base_offset, end, extent.head_bytes, extent.crc, name, get, keys)
        )

    try:
        for page in catalog.pages:
            try:
                await for_each(await reader.objects_in(catalog, page), look_for)
            except (FileNotFoundError, StorageError) as error:
                failures.append(str(error))
    finally:
        await reader.close()
    # The objects are read concurrently. With `min`, the error does not depend on their order.
    return pieces, min(failures, default="")


async def unreadable(pieces: Sequence[Piece]) -> set[Piece]:
    """Read ``pieces``, and return those that are missing or damaged."""
    failed = set(pieces)

    async def check(piece: Piece) -> None:
        with suppress(StorageError):
            await piece.read()
            failed.remove(piece)

    await for_each(pieces, check)
    return failed
