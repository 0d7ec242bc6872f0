"""The position file of a segment: where each of its records is, with a checksum of its own.

The file is derived from the segment, and its writes are not synced. It begins with a head:

======  ====  ========  ========================================================================
offset  size  field     meaning
======  ====  ========  ========================================================================
0       4     magic     ``QLX`` and the format version, 1
4       8     last      byte position of the last batch that has rows
12      80    header    the header of that batch, as stored
92      4     crc       CRC-32C of bytes 0 to 91, continued from the *seed*
======  ====  ========  ========================================================================

The seed is the checksum in the segment's header. The file counts only if the segment still has
that seed and that batch. So it is ignored after the segment was rewritten, or has lost batches in
a power failure or a repair, even under a release that does not know of it.

One *row* follows for each offset of the segment:

======  ====  ============  ====================================================================
0       8     position      of the message ``Record`` in the segment
8       4     size          of that message
12      8     timestamp_ms  of its batch
20      8     version       as its batch stores it, or -1; signed
28      4     crc           CRC-32C of the message and of bytes 0 to 27, continued from the low 32
                            bits of seed + offset
======  ====  ============  ====================================================================

With the version -2, position and size are those of the whole batch, and the checksum covers only
the row, continued from the seed. Compressed and encrypted batches have such rows, which say nothing
that their headers do not. The row of a record that compaction has removed may be zeros.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, repeat
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Readable
from quorumlog.errors import InvalidBatch, ProtocolError
from quorumlog.log.format.batch import HEADER_SIZE, SPARSE, Batch, decode_header
from quorumlog.log.format.indexed import CRC_BITS, ROW_FIELDS, WHOLE_BATCH
from quorumlog.log.key_index.reading import split_body, versions_by_record
from quorumlog.log.segments.cipher import encrypted_size
from quorumlog.log.segments.segment import DATA_START, Located
from quorumlog.log.segments.segment_files import OpenSegment
from quorumlog.log.segments.segment_header import SegmentHeader

_MAGIC: Final = b"QLX\x01"
_HEAD: Final = struct.Struct(f"<4sQ{HEADER_SIZE}s")
_CRC: Final = struct.Struct("<I")

HEAD_BYTES: Final = _HEAD.size + _CRC.size
ROW_BYTES: Final = ROW_FIELDS.size + _CRC.size

_UNUSUAL: Final = (InvalidBatch, ValueError, struct.error)
"""A body is no message, its lists do not fit each other, or a version is too large."""

_MAX_ZEROS_BYTES: Final = 4096
"""A longer stretch of removed records is not written."""


def nothing_located(header: SegmentHeader) -> Located:
    (seed,) = _CRC.unpack(header.encode()[-_CRC.size :])
    no_offsets = range(header.base_offset, header.base_offset)
    return Located(no_offsets, header.first_index, DATA_START, seed)


def read_located(file: Readable, opened: OpenSegment) -> Located:
    """The part of the segment that has rows in ``file``. Raises OSError."""
    nothing = nothing_located(opened.header)
    head = file.read_at(0, HEAD_BYTES)
    if len(head) < HEAD_BYTES:
        return nothing
    _, position, stored = _HEAD.unpack_from(head)
    if position >= opened.file.size_bytes() or head != encode_head(opened, position, nothing.seed):
        return nothing
    try:
        last = decode_header(stored, 0)
    except ProtocolError:
        return nothing
    offsets = range(nothing.offsets.start, last.next_offset)
    return Located(offsets, last.next_index, position + last.size_bytes, nothing.seed)


def encode_head(opened: OpenSegment, position: int, seed: int) -> bytes:
    """The head of a file that ends with the batch at ``position``. Raises OSError."""
    fields = _HEAD.pack(_MAGIC, position, opened.file.read_at(position, HEADER_SIZE))
    return fields + _CRC.pack(crc32c(fields, seed))


def stored_size(batch: Batch, segment: SegmentHeader) -> int:
    return batch.size_bytes if segment.key is None else encrypted_size(batch.header)


def encode_rows(
    batches: Iterable[Batch], position: int, segment: SegmentHeader, seed: int
) -> Iterator[tuple[int, bytearray]]:
    """The rows of verified ``batches``, which begin at ``position`` of the segment. They come in
    parts, each with its byte position in the file."""
    begin, part = 0, bytearray()
    for batch in batches:
        header, size_bytes = batch.header, stored_size(batch, segment)
        if not header.kind:  # the kind RECORDS is 0
            is_plain = segment.key is None and not (header.codec or header.flags & ~SPARSE)
            rows = _record_rows(batch, position, seed) if is_plain else None
            if rows is None:
                fields = ROW_FIELDS.pack(position, size_bytes, 0, WHOLE_BATCH)
                rows = (fields + _CRC.pack(crc32c(fields, seed))) * header.record_count
            at = HEAD_BYTES + (header.base_offset - segment.base_offset) * ROW_BYTES
            zeros_bytes = at - begin - len(part)
            if not part:
                begin = at
            elif zeros_bytes > _MAX_ZEROS_BYTES:
                yield begin, part
                begin, part = at, bytearray()
            elif zeros_bytes:
                part += bytes(zeros_bytes)
            part += rows
        position += size_bytes
    if part:
        yield begin, part


def encode_run(
    body: bytes,
    counts: Sequence[int],
    times_ms: Sequence[int],
    data: bytes,
    position: int,
    seed: int,
) -> bytes | None:
    """The rows of a run of plain batches, with which ``data`` begins at ``position`` of the
    segment. ``body`` joins their bodies, and ``seed`` includes the first offset. None: each batch
    has to be encoded alone."""
    with suppress(*_UNUSUAL):
        message = split_body(body)
        each_ms = chain.from_iterable(map(repeat, times_ms, counts))
        deltas = range(sum(counts))
        records = zip(deltas, message.records[:], each_ms, message.key_versions[:], strict=True)
        return _rows(records, data, position, seed)
    return None


def _record_rows(batch: Batch, position: int, seed: int) -> bytes | None:
    """None: the body is invalid, so readers have to take all of it."""
    header, body = batch.header, bytes(batch.body)
    with suppress(*_UNUSUAL):
        message = split_body(body)
        encoded = message.records[:]
        versions, _ = versions_by_record(encoded, message.key_versions[:])
        deltas: Sequence[int] = range(header.record_count)
        if header.flags:
            deltas = message.offset_deltas[:]
            if max(deltas, default=0) >= header.record_count:
                return None
        times_ms = repeat(header.timestamp_ms, len(encoded))
        records = zip(deltas, encoded, times_ms, versions, strict=True)
        return _rows(records, body, position + HEADER_SIZE, seed + header.base_offset)
    return None


def _rows(
    records: Iterable[tuple[int, bytes, int, int]], data: bytes, position: int, seed: int
) -> bytes:
    """``data`` is at ``position`` of the segment, and has the ``records`` in their order. Any place
    with the bytes of a record is as good as its own."""
    pack, pack_crc = ROW_FIELDS.pack, _CRC.pack
    rows = bytearray()
    at = next_delta = 0
    for delta, record, timestamp_ms, version in records:
        size = len(record)
        at += 2 if size < 0x80 else 3  # at least a tag and the size come before it
        if not data.startswith(record, at):
            # In a short range, the search does not analyze the record first.
            near = data.find(record, at, at + size + 2 * HEADER_SIZE)
            at = near if near >= 0 else data.index(record, at)
        if delta != next_delta:
            rows += bytes((delta - next_delta) * ROW_BYTES)
        fields = pack(position + at, size, timestamp_ms, version)
        rows += fields
        rows += pack_crc(crc32c(fields, crc32c(record, seed + delta & CRC_BITS)))
        at += size
        next_delta = delta + 1
    return bytes(rows)
