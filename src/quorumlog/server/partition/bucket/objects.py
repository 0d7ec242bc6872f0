"""The bytes of the objects in which a bucket holds the old records of a partition.

Uploads, reads, erasure and backups all use these functions, which make no request. An object is a
*head* and some *blocks*. A reader downloads the head, finds the block with its offset there, and
then downloads only that block. Numbers are little-endian.

An object begins with a head:

======  ====  ========  ========================================================================
offset  size  field     meaning
======  ====  ========  ========================================================================
0       4     magic     ``QLO``, 1
4       140   header    as that of a segment (``log/segments/segment_header.py``): names the key
144     n     extents   68 bytes each, with the fields of :class:`Extent`
144+n   4     crc       CRC-32C of all bytes before it
======  ====  ========  ========================================================================

In an object with records, the extents describe the blocks that follow the head. A block consists of
whole batches of the log. A page of the catalog is only a head, whose extents describe objects.

With a key, the extents and each block are encrypted by themselves (``SegmentCipher.seal``).
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import CodecUnavailable, Corrupt, InvalidBatch, StorageError
from quorumlog.log.filtering.matching import NO_TIMES, Bounds, bounds_of, joined_bounds
from quorumlog.log.format.batch import HEADER_SIZE, Batch, Kind, join_batches
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header
from quorumlog.types import Buffer, Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_MAGIC: Final = b"QLO\x01"
_EXTENT: Final = struct.Struct("<QQQqqqQIII")
_CRC: Final = struct.Struct("<I")
_EXTENTS_AT: Final = len(_MAGIC) + HEADER_BYTES
_OF_EXTENTS: Final = b"extents"
"""What the extents are sealed with. A block is sealed with its byte position, so that no encrypted
part can take the place of another one."""
_ALL_TIMES: Final[Bounds] = NO_TIMES[1], NO_TIMES[0]
"""The bounds of a batch that cannot be decoded: no read by time skips it. ``NO_TIMES`` is the
highest and the lowest integer, so swapping them gives the widest range."""
_BATCH: Final = struct.Struct("<8xII16xQ28xB")
"""``body_length``, ``record_count``, ``base_offset`` and ``kind`` of a header."""

EXTENT_BYTES: Final = _EXTENT.size


class Extent(NamedTuple):
    """The description of consecutive batches: a block of an object, or an object of a partition.

    The order of the fields is that in which they are stored.

    Attributes:
        base_offset, next_offset: the half-open range of the offsets.
        next_index: the index after the last batch.
        last_timestamp_ms: the append time of the last batch.
        min_ms, max_ms: no event time of a record is outside of them.
        byte_position: the size of the earlier blocks of the object, or objects of the partition.
        size_bytes: the size as it is stored. That of an object includes its head.
        head_bytes: for an object, the size of its head. A block has no head, so the first block
            uses this field for the attempt that has written it (:func:`encode_object`).
        crc: the checksum of a block as it is stored, or of the head of an object.
    """

    base_offset: Offset
    next_offset: Offset
    next_index: Index
    last_timestamp_ms: int
    min_ms: int
    max_ms: int
    byte_position: int
    size_bytes: int
    head_bytes: int
    crc: int

    @staticmethod
    def unstored(
        base_offset: Offset,
        next_offset: Offset,
        next_index: Index,
        last_timestamp_ms: int,
        event_times: Bounds = NO_TIMES,
    ) -> "Extent":
        """Return the extent of batches that are not encoded yet, so that it has no sizes."""
        min_ms, max_ms = event_times
        return Extent(
            base_offset=base_offset,
            next_offset=next_offset,
            next_index=next_index,
            last_timestamp_ms=last_timestamp_ms,
            min_ms=min_ms,
            max_ms=max_ms,
            byte_position=0,
            size_bytes=0,
            head_bytes=0,
            crc=0,
        )

    @property
    def first_timestamp_ms(self) -> None:
        """Always None. It lets retention treat an object as a segment (``SegmentExtent``), and
        retention needs this time only of the active segment.
        """

    @property
    def next_byte_position(self) -> int:
        return self.byte_position + self.size_bytes


class Head(NamedTuple):
    """A decoded head: the cipher of its object, or None, and the extents that it lists."""

    cipher: SegmentCipher | None
    extents: Sequence[Extent]


class Block(NamedTuple):
    """A decrypted block: its extent, and its batches as a log encodes them."""

    extent: Extent
    batches: bytes


def encode_extents(extents: Iterable[Extent]) -> bytes:
    return b"".join([_EXTENT.pack(*each) for each in extents])


def decode_extents(encoded: Buffer) -> tuple[Extent, ...]:
    """Raises struct.error."""
    return tuple(map(Extent._make, _EXTENT.iter_unpack(encoded)))


def encode_object(
    batches: Iterable[Batch], keys: "KeyRing | None", block_bytes: int, attempt: int = 0
) -> tuple[bytes, Extent]:
    """Return the bytes of an object with ``batches``, at least one, and its extent.

    ``attempt`` has 32 bits. Objects that differ only in it have different checksums, and so
    different names. Erasure removes objects that were never committed, so a later attempt to write
    the same batches must not use their names again. Before the first erasure, uploads pass 0.

    The attempt cannot be in the segment header: that ends with a CRC of its own, so a CRC over all
    of it is the same for every header.
    """
    first, *others = map(_block_of, _in_blocks(batches, block_bytes))
    marked = Block(first.extent._replace(head_bytes=attempt), first.batches)
    return encode_blocks([marked, *others], keys)


def encode_blocks(blocks: Iterable[Block], keys: "KeyRing | None") -> tuple[bytes, Extent]:
    """As :func:`encode_object`, from blocks. It computes their byte positions, sizes and checksums
    itself.
    """
    cipher, header = _new_cipher(keys)
    stored: list[bytes] = []
    extents: list[Extent] = []
    for block in blocks:
        byte_position = extents[-1].next_byte_position if extents else 0
        data = (
            block.batches if cipher is None else cipher.seal(block.batches, b"%d" % byte_position)
        )
        stored.append(data)
        extents.append(
            block.extent._replace(
                byte_position=byte_position, size_bytes=len(data), crc=crc32c(data)
            )
        )
    head = _encode_head(cipher, header, extents)
    return b"".join((head, *stored)), extent_of_object(head, extents)


def extent_of_object(head: bytes, blocks: Sequence[Extent]) -> Extent:
    """Return the extent of the object with this stored ``head`` and these blocks. Its byte position
    is 0 until a catalog takes it.
    """
    min_ms, max_ms = joined_bounds((each.min_ms, each.max_ms) for each in blocks)
    return blocks[-1]._replace(
        base_offset=blocks[0].base_offset,
        min_ms=min_ms,
        max_ms=max_ms,
        byte_position=0,
        size_bytes=len(head) + blocks[-1].next_byte_position,
        head_bytes=len(head),
        crc=crc32c(head[: -_CRC.size]),
    )


def encode_page(objects: Sequence[Extent], keys: "KeyRing | None") -> bytes:
    """Return the bytes of a page of the catalog that lists ``objects``."""
    return _encode_head(*_new_cipher(keys), objects)


def decode_head(raw: bytes, name: str, keys: "KeyRing | None", crc: int | None = None) -> Head:
    """Decode a page, or the head of the object with this ``crc``. ``raw`` is exactly the page or
    the head. Here and below, ``name`` is the name of the object, for errors.

    Raises:
        StorageError: it is damaged, or it is another object.
        KeyMissing, WrongKey
    """
    actual_crc = crc32c(raw[: -_CRC.size])
    if (
        not raw.startswith(_MAGIC)
        or not raw.endswith(_CRC.pack(actual_crc))
        or crc not in (None, actual_crc)
    ):
        raise _damaged(name, "its head")
    try:
        cipher = SegmentCipher.open(keys, decode_segment_header(raw[len(_MAGIC) :], name), name)
        encoded = raw[_EXTENTS_AT : -_CRC.size]
        plain = encoded if cipher is None else cipher.unseal(encoded, _OF_EXTENTS)
        extents = decode_extents(plain)
    except (Corrupt, ValueError, struct.error) as error:
        raise _damaged(name, "its head") from error
    if not extents:
        raise _damaged(name, "its head")
    return Head(cipher, extents)


def head_size(raw: bytes, name: str, crc: int) -> int:
    """Return the size of the head with which ``raw`` begins, for an object that no catalog
    describes. A head ends with its checksum, so this searches for ``crc``. Raises StorageError.
    """
    at = raw.find(_CRC.pack(crc), _EXTENTS_AT)
    while at >= 0 and crc32c(raw[:at]) != crc:
        at = raw.find(_CRC.pack(crc), at + 1)
    if at < 0:
        raise _damaged(name, "its head")
    return at + _CRC.size


def key_name_of(head: bytes, name: str) -> str:
    """The key of an object or a page whose head has the right checksum; empty if it has none."""
    stamp = decode_segment_header(head[len(_MAGIC) :], name).key
    return "" if stamp is None else stamp.key_id


def decode_block(stored: bytes, name: str, cipher: SegmentCipher | None, block: Extent) -> bytes:
    """The batches of a block. Raises StorageError."""
    try:
        if crc32c(stored) != block.crc:
            raise ValueError("wrong checksum")
        return stored if cipher is None else cipher.unseal(stored, b"%d" % block.byte_position)
    except ValueError as error:
        offsets = f"[{block.base_offset}, {block.next_offset})"
        raise _damaged(name, f"the offsets {offsets}") from error


def decode_blocks(
    stored: bytes, name: str, cipher: SegmentCipher | None, extents: Sequence[Extent]
) -> list[Block]:
    """Consecutive blocks. ``stored`` begins with the first one. Raises StorageError."""
    first = extents[0].byte_position
    blocks = []
    for each in extents:
        data = stored[each.byte_position - first : each.next_byte_position - first]
        blocks.append(Block(each, decode_block(data, name, cipher, each)))
    return blocks


def records_in(
    blocks: Iterable[bytes], offset: int, max_bytes: int
) -> tuple[list[memoryview], int]:
    """Select the batches that a consumer gets from decrypted ``blocks``, without a copy.

    These are the RECORDS batches from the one with ``offset`` on, up to ``max_bytes``, but at least
    one if there is any.

    Returns:
        Runs of adjacent batches, and the offset of the first batch that did not fit. That offset is
            0 if all did.
    """
    parts: list[memoryview] = []
    taken_bytes = 0
    for block in blocks:
        # `at` is the byte position of the next batch, and `kept_at` that of the present run.
        view, at, kept_at = memoryview(block), 0, 0
        while at < len(block):
            body_length, record_count, base_offset, kind = _BATCH.unpack_from(block, at)
            size_bytes = HEADER_SIZE + body_length
            # Kind 0 is RECORDS. Any other batch, or one before `offset`, ends the run.
            if kind or base_offset + record_count <= offset:
                if at > kept_at:
                    parts.append(view[kept_at:at])
                kept_at = at + size_bytes
            elif taken_bytes and taken_bytes + size_bytes > max_bytes:
                return [*parts, view[kept_at:at]], base_offset
            else:
                taken_bytes += size_bytes
            at += size_bytes
        parts.append(view[kept_at:])
    return parts, 0


def _in_blocks(batches: Iterable[Batch], block_bytes: int) -> Iterator[list[Batch]]:
    block: list[Batch] = []
    size_bytes = 0
    for batch in batches:
        if block and size_bytes + batch.size_bytes > block_bytes:
            yield block
            block, size_bytes = [], 0
        block.append(batch)
        size_bytes += batch.size_bytes
    yield block


def _block_of(batches: Sequence[Batch]) -> Block:
    last = batches[-1].header
    extent = Extent.unstored(
        base_offset=batches[0].header.base_offset,
        next_offset=last.next_offset,
        next_index=last.next_index,
        last_timestamp_ms=last.timestamp_ms,
        event_times=joined_bounds(map(_times_of, batches)),
    )
    return Block(extent, join_batches(batches))


def _times_of(batch: Batch) -> Bounds:
    try:
        return bounds_of(batch) if batch.header.kind is Kind.RECORDS else NO_TIMES
    except (InvalidBatch, CodecUnavailable):
        return _ALL_TIMES


def _new_cipher(keys: "KeyRing | None") -> tuple[SegmentCipher | None, SegmentHeader]:
    """An object has a segment header only to name its key, so the other fields are 0."""
    return SegmentCipher.create(keys, SegmentHeader(Index(0), Offset(0), Term(0), 0, 0))


def _encode_head(
    cipher: SegmentCipher | None, header: SegmentHeader, extents: Sequence[Extent]
) -> bytes:
    encoded = encode_extents(extents)
    if cipher is not None:
        encoded = cipher.seal(encoded, _OF_EXTENTS)
    fields = _MAGIC + header.encode() + encoded
    return fields + _CRC.pack(crc32c(fields))


def _damaged(name: str, part: str) -> StorageError:
    # Not Corrupt, after which a node would replace its replica.
    return StorageError(
        f"the object {name} in the bucket is damaged at {part}: restore an earlier version of it"
    )
