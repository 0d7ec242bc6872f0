"""Walks a *run*: consecutive intact batches of the usual kinds, RECORDS and GAP.

A run ends before any other batch, and before a corrupt one. The caller decodes that alone, and so
reports what is wrong with it.
"""

import struct
from array import array
from collections.abc import Sequence
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.batch import (
    ENCRYPTED,
    GAP_SHAPE,
    HEADER_SIZE,
    INTACT_CRC,
    LOW_SHAPE_BITS,
    MAGIC,
    MAX_BODY_BYTES,
    MAX_COPIED_BYTES,
    MAX_RECORDS_PER_BATCH,
    PLAIN_SHAPE,
    SHAPE_CODEC_SHIFT,
    SHAPE_FLAGS_SHIFT,
    SHAPE_INDEX_COUNT_SHIFT,
    SPARSE,
    TRANSACTIONAL,
)
from quorumlog.types import Buffer

_TAKEN_FIELDS: Final = struct.Struct("<IIII16xQQ20xQ4x")
_SKIPPED_FIELDS: Final = struct.Struct("<IIIIQ8xQ28xQ4x")
_SHORTEST_GAP: Final = GAP_SHAPE | 1 << SHAPE_INDEX_COUNT_SHIFT
_SPARSE_BIT: Final = SPARSE << SHAPE_FLAGS_SHIFT
_ENCRYPTED_BIT: Final = ENCRYPTED << SHAPE_FLAGS_SHIFT
_OPTIONAL_BITS: Final = 0xFF << SHAPE_CODEC_SHIFT | (SPARSE | TRANSACTIONAL) << SHAPE_FLAGS_SHIFT
"""The bits in which the shape of a RECORDS batch can differ from the plain one."""


def take(
    data: Buffer, at: int, offset: int, end: int, max_records: int
) -> "tuple[int, int, bool, array[int]]":
    """Verify the run from byte ``at`` on that covers each offset from ``offset`` on.

    It ends with the batch that reaches ``end``, or that completes ``max_records``. It also ends
    before a sparse batch that may have no record before ``end``.

    Returns:
        The byte and the offset after the run, whether its batches with records have no codec and no
        flag, and five numbers for each of these: where its body begins in the run, its length, the
        base offset, the record count and the time.
    """
    rows: list[int] = []
    is_plain, first_at, size_bytes = True, at, len(data)
    while offset < end and max_records > 0 and (body_at := at + HEADER_SIZE) <= size_bytes:
        head = data[at:body_at]
        magic, body_crc, length, count, base_offset, time_ms, shape = _TAKEN_FIELDS.unpack(head)
        next_at = body_at + length
        if magic != MAGIC or crc32c(head) != INTACT_CRC:
            break
        if base_offset != offset or next_at > size_bytes:
            break
        source = data if length <= MAX_COPIED_BYTES else memoryview(data)
        if crc32c(source[body_at:next_at]) != body_crc:
            break
        if shape == PLAIN_SHAPE or shape & ~_OPTIONAL_BITS == PLAIN_SHAPE:
            if length > MAX_BODY_BYTES or not 0 < count <= MAX_RECORDS_PER_BATCH:
                break
            if shape != PLAIN_SHAPE:
                if shape & _SPARSE_BIT and (offset + count > end or not length):
                    break
                is_plain = False
            rows += body_at - first_at, length, offset, count, time_ms
            max_records -= count
        elif shape & LOW_SHAPE_BITS != GAP_SHAPE or shape < _SHORTEST_GAP or length:
            break
        at = next_at
        offset += count
    return at, offset, is_plain, array("Q", rows)


def join(data: Buffer, positions: Sequence[int], lengths: Sequence[int]) -> bytes:
    """Join the bodies that :func:`take` has found."""
    return b"".join([data[at : at + length] for at, length in zip(positions, lengths, strict=True)])


def skip(
    data: Buffer,
    at: int,
    limit: int,
    indexes: range,
    offsets: range,
    is_encrypted: bool,
    check_bodies: bool,
) -> tuple[int, int, int, bool, list[tuple[int, int]]]:
    """Verify the headers of the run in the bytes ``[at, limit)`` of a segment.

    Args:
        indexes: the first batch has the first of them, and each later batch begins within them.
        offsets: they begin where the run does. Each batch ends before their end.
        is_encrypted: the batches may have that flag.

    Returns:
        The byte, the index and the offset after the run, whether it is plain as a ``Span`` is, and
        the first and the next byte of each GAP.
    """
    plain_shape = PLAIN_SHAPE | (_ENCRYPTED_BIT if is_encrypted else 0)
    fixed_bits = ~(_OPTIONAL_BITS | plain_shape & _ENCRYPTED_BIT)
    index, end_index, offset, end_offset = indexes.start, indexes.stop, offsets.start, offsets.stop
    is_plain, limit = True, min(limit, len(data))
    gaps: list[tuple[int, int]] = []
    while index < end_index and (body_at := at + HEADER_SIZE) <= limit:
        head = data[at:body_at]
        magic, body_crc, length, count, found, base_offset, shape = _SKIPPED_FIELDS.unpack(head)
        next_at, next_offset = body_at + length, base_offset + count
        if magic != MAGIC or crc32c(head) != INTACT_CRC:
            break
        if found != index or next_at > limit or next_offset >= end_offset:
            break
        if shape == plain_shape or shape & fixed_bits == PLAIN_SHAPE:
            if length > MAX_BODY_BYTES or not 0 < count <= MAX_RECORDS_PER_BATCH:
                break
            if check_bodies:
                source = data if length <= MAX_COPIED_BYTES else memoryview(data)
                if crc32c(source[body_at:next_at]) != body_crc:
                    break
            index += 1
        elif shape & LOW_SHAPE_BITS == GAP_SHAPE and shape >= _SHORTEST_GAP and not length:
            gaps.append((at, next_at))
            index += shape >> SHAPE_INDEX_COUNT_SHIFT
        else:
            break
        if shape != plain_shape and count:
            is_plain = False
        at, offset = next_at, next_offset
    return at, index, offset, is_plain, gaps
