"""The batch: unit of append, checksum, replication, deduplication and fetch.

A batch is a header of 80 bytes and a body. Little-endian throughout:

======  ====  ==============  ==================================================================
offset  size  field           meaning
======  ====  ==============  ==================================================================
0       4     magic           ``QLB`` and the format version, 1
4       4     body_crc        CRC-32C of the body, computed by the producer
8       4     body_length     bytes of the body as stored
12      4     record_count    offsets the batch takes; 0 unless kind is RECORDS or GAP
16      8     index           the batch's number in the Raft log, from 1
24      8     term            the leader's term
32      8     base_offset     offset of the first record; of the next record when there is none
40      8     timestamp_ms    when the leader appended it, never decreasing along the log
48      8     producer_id     0: no deduplication
56      8     sequence        the producer's number of the first record
64      4     producer_epoch
68      1     kind            see :class:`Kind`
69      1     codec           how the body is encoded, see ``compression.py``; 0: plain
70      1     flags           bit 0, SPARSE: compaction took records out, ``offset_deltas`` in the
                              body say which stayed; bit 1, ENCRYPTED: see docs/reference/format.md;
                              bit 2, TRANSACTIONAL: the records count only if their producer's
                              transaction commits, see ``transaction_end.py``
71      1     reserved        zero
72      4     index_count     indexes the batch takes: 1, of a GAP any number
76      4     header_crc      CRC-32C of bytes 0 to 75
======  ====  ==============  ==================================================================

The body of a RECORDS batch is the protobuf message ``quorumlog.log.v1.RecordBatch``. Without the
flag SPARSE it contains ``record_count`` records. With ``CODEC_KAFKA``, it has Kafka's encoding.
"""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import ProtocolError
from quorumlog.types import MAX_BATCH_BYTES, Buffer, Index, Offset, Term

MAGIC: Final = int.from_bytes(b"QLB\x01", "little")
HEADER_SIZE: Final = 80
MAX_BODY_BYTES: Final = MAX_BATCH_BYTES
MAX_RECORDS_PER_BATCH: Final = 1_000_000

CODEC_NONE: Final = 0
CODEC_ZSTD: Final = 1
CODEC_PACKED: Final = 8
CODEC_KAFKA: Final = 16
CODEC_BOUNDED: Final = 32
"""The last three are bits, beside a method of compression.
``compression.py`` explains each codec."""

SPARSE: Final = 1
ENCRYPTED: Final = 2
TRANSACTIONAL: Final = 4
"""No client gets a batch with this flag."""
ENCRYPTION_OVERHEAD_BYTES: Final = 32
"""The body of an ENCRYPTED batch is longer than the plain body by this."""

MAX_GAP: Final = 2**32 - 1
"""The most indexes, and the most offsets, that one GAP batch can cover."""

MAX_COPIED_BYTES: Final = 4096
"""A batch up to this size is copied out of its buffer. A node holds tens of thousands of small
batches, and the garbage collector would visit each view of them, but not bytes."""

_FIELDS = struct.Struct("<IIIIQQQQQQIBBHI")
_MAGIC_BYTES: Final = MAGIC.to_bytes(4, "little")
_HEADER_FIELDS: Final = struct.Struct("<4xIIIQQQQQQIBBHI4x")
"""The fields of a :class:`BatchHeader` in a whole header."""
_EXTENT: Final = struct.Struct("<8xII16xQ")
"""``body_length``, ``record_count`` and ``base_offset`` of a header."""
_GAP_FIELDS: Final = struct.Struct("<I8xI16xQ28xQ")
"""The magic, ``record_count``, ``base_offset`` and the shape. The checksum of no body is 0."""
_CRC = struct.Struct("<I")
_pack_crc: Final = _CRC.pack
_pack_after_magic: Final = struct.Struct("<IIIQQQQQQIBBHI").pack
_CRC_AT = HEADER_SIZE - _CRC.size
INTACT_CRC: Final = crc32c(_CRC.pack(crc32c(b"")))
"""The CRC-32C of any bytes that end with their own CRC-32C."""

HEAD_CODEC_AT: Final = 69
HEAD_FLAGS_AT: Final = 70
_TRANSACTIONAL_ALONE: Final = (bytes(HEAD_FLAGS_AT) + bytes([TRANSACTIONAL])).ljust(_CRC_AT, b"\0")
_TRANSACTIONAL_CRC: Final = crc32c(_TRANSACTIONAL_ALONE) ^ crc32c(bytes(_CRC_AT))
"""A CRC is linear: these bits of it change with the flag, whatever the other fields are."""


class Kind(IntEnum):
    """What a batch contains."""

    RECORDS = 0
    NOOP = 1
    """The first batch of a new leader (Raft §8)."""
    CONFIG = 2
    """The voters and learners of this group (Raft §6)."""
    COMMAND = 3
    """A command for the state machine of the group."""
    GAP = 4
    """Replaces batches of one term that compaction has removed. Has no body."""


# These three classes are never changed, but not frozen: a frozen dataclass sets each field by a
# call, so that creating a header would take 1 microsecond instead of 0.15.
@dataclass(slots=True, unsafe_hash=True)
class BatchHeader:
    """The decoded fields of a header, without the magic and its own checksum."""

    body_crc: int
    body_length: int
    record_count: int
    index: Index
    term: Term
    base_offset: Offset
    timestamp_ms: int
    producer_id: int = 0
    sequence: int = 0
    producer_epoch: int = 0
    kind: Kind = Kind.RECORDS
    codec: int = CODEC_NONE
    flags: int = 0
    index_count: int = 1

    @property
    def next_index(self) -> Index:
        return Index(self.index + self.index_count)

    @property
    def last_index(self) -> Index:
        """Equal to ``index``, except for a GAP."""
        return self.index if self.index_count == 1 else Index(self.next_index - 1)

    @property
    def next_offset(self) -> Offset:
        return Offset(self.base_offset + self.record_count)

    @property
    def size_bytes(self) -> int:
        """Header and body, as stored."""
        return HEADER_SIZE + self.body_length

    def encode(self) -> bytes:
        fields = _FIELDS.pack(
            MAGIC,
            self.body_crc,
            self.body_length,
            self.record_count,
            self.index,
            self.term,
            self.base_offset,
            self.timestamp_ms,
            self.producer_id,
            self.sequence,
            self.producer_epoch,
            self.kind,
            self.codec,
            self.flags,
            self.index_count,
        )
        return fields + _CRC.pack(crc32c(fields))


@dataclass(slots=True, unsafe_hash=True)
class Draft:
    """A batch as the producer made it, before the leader assigns its index and offset."""

    body: Buffer
    body_crc: int
    record_count: int
    kind: Kind = Kind.RECORDS
    codec: int = CODEC_NONE
    producer_id: int = 0
    producer_epoch: int = 0
    sequence: int = 0
    flags: int = 0
    """0 or TRANSACTIONAL."""

    @staticmethod
    def of(body: Buffer, record_count: int = 0, kind: Kind = Kind.RECORDS) -> "Draft":
        """A draft without a producer. Computes the checksum."""
        return Draft(body, crc32c(body), record_count, kind)

    def stamp(self, index: int, term: int, base_offset: int, timestamp_ms: int) -> "Batch":
        # The fields of BatchHeader are in the order of the format, so one tuple serves both.
        values: tuple[Any, ...] = (
            self.body_crc,
            len(self.body),
            self.record_count,
            index,
            term,
            base_offset,
            timestamp_ms,
            self.producer_id,
            self.sequence,
            self.producer_epoch,
            self.kind,
            self.codec,
            self.flags,
            1,  # index_count
        )
        fields = _MAGIC_BYTES + _pack_after_magic(*values)
        return Batch(BatchHeader(*values), fields + _pack_crc(crc32c(fields)), self.body)


@dataclass(slots=True, unsafe_hash=True)
class Batch:
    """A batch with its index and offset. ``head`` is the encoded header. The buffers never
    change."""

    header: BatchHeader
    head: Buffer
    body: Buffer

    @property
    def size_bytes(self) -> int:
        return HEADER_SIZE + len(self.body)

    def __reduce__(self) -> tuple[Any, ...]:
        # The buffers may be memoryviews, which pickle does not support.
        return Batch, (self.header, bytes(self.head), bytes(self.body))


def gap_batch(
    index: Index,
    index_count: int,
    base_offset: Offset,
    record_count: int,
    term: Term,
    timestamp_ms: int,
) -> Batch:
    """A GAP. ``timestamp_ms`` is that of the last batch that it replaces."""
    header = BatchHeader(
        crc32c(b""),
        0,
        record_count,
        index,
        term,
        base_offset,
        timestamp_ms,
        kind=Kind.GAP,
        index_count=index_count,
    )
    return Batch(header, header.encode(), b"")


_KINDS: Final = {int(kind): kind for kind in Kind}

PLAIN_SHAPE: Final = 1 << 32
"""The *shape* of a batch is bytes 68 to 75 of its header as one number: kind, codec, flags and
index_count. Loops over many headers compare it once. This is that of a RECORDS batch without a
codec and without flags."""
SHAPE_CODEC_SHIFT: Final = 8
SHAPE_FLAGS_SHIFT: Final = 16
SHAPE_INDEX_COUNT_SHIFT: Final = 32
GAP_SHAPE: Final = int(Kind.GAP)
"""The bits of a GAP's shape below its index_count."""
LOW_SHAPE_BITS: Final = PLAIN_SHAPE - 1

Fields = tuple[int, int, int, int, int, int, int, int, int, int, int, int, int, int, int]
"""The fields of a header in the order of the format, including the magic, see
:func:`decode_fields`."""


def decode_header(buffer: Buffer, at: int = 0) -> BatchHeader:
    """Decode the header at byte ``at`` of ``buffer``.

    Raises:
        ProtocolError: the buffer is too short, the magic or the checksum is wrong, or a field is
            out of its range. The body is not checked.
    """
    return header_of(decode_fields(buffer, at))


def verified_header(head: bytes) -> BatchHeader:
    """Decode a header that was checked before."""
    return header_of(_FIELDS.unpack_from(head))


def header_of(fields: Fields) -> BatchHeader:
    """The header with the fields that :func:`decode_fields` returned."""
    # The fields of BatchHeader are in the order of the format. Only their types are narrower.
    values: tuple[Any, ...] = fields[1:]
    header = BatchHeader(*values)
    header.kind = _KINDS[header.kind]
    return header


def decode_fields(buffer: Buffer, at: int) -> Fields:
    """Decode and check the fields of the header at byte ``at``, as :func:`decode_header` does.

    For loops over many batches: this takes half the time, because it creates no BatchHeader.
    """
    head = buffer[at : at + HEADER_SIZE]
    if len(head) < HEADER_SIZE:
        raise ProtocolError(f"a batch header must have {HEADER_SIZE} bytes, not {len(buffer) - at}")
    fields: Fields = _FIELDS.unpack_from(head)
    magic, _, body_length, record_count, _, _, _, _, _, _, _, kind, _, flags, index_count = fields
    if magic != MAGIC:
        raise ProtocolError(f"batch magic is {magic:#010x}, expected {MAGIC:#010x}")
    if crc32c(head) != INTACT_CRC:
        (header_crc,) = _CRC.unpack_from(head, _CRC_AT)
        computed = crc32c(head[:_CRC_AT])
        raise ProtocolError(f"header checksum is {header_crc:#010x}, computed {computed:#010x}")
    # The kind RECORDS is 0.
    is_plain = not kind and not flags and index_count == 1 and body_length <= MAX_BODY_BYTES
    if not (is_plain and 0 < record_count <= MAX_RECORDS_PER_BATCH):
        _check_unusual(fields)
    return fields


def _check_unusual(fields: Fields) -> None:
    """Check the limits of a header. Callers skip this for a RECORDS batch of ordinary size without
    flags."""
    body_length, record_count = fields[2:4]
    kind, _, flags, index_count = fields[11:]
    if kind > Kind.GAP:
        raise ProtocolError(f"unknown batch kind {kind}")
    allowed = SPARSE | ENCRYPTED | TRANSACTIONAL if kind == Kind.RECORDS else ENCRYPTED
    if flags & ~allowed:
        raise ProtocolError(f"a {Kind(kind).name} batch cannot have the flags {flags:#x}")
    limit = MAX_BODY_BYTES + (ENCRYPTION_OVERHEAD_BYTES if flags & ENCRYPTED else 0)
    if body_length > limit:
        raise ProtocolError(f"body length {body_length} is over the limit {limit}")
    if kind == Kind.GAP:
        if body_length or flags or not index_count:
            raise ProtocolError(
                "a GAP batch must have no body and no flags, and must cover indexes"
            )
        return
    if index_count != 1:
        raise ProtocolError(f"a {Kind(kind).name} batch cannot cover {index_count} indexes")
    if record_count > MAX_RECORDS_PER_BATCH or (record_count == 0) == (kind == Kind.RECORDS):
        raise ProtocolError(f"a {Kind(kind).name} batch cannot have {record_count} records")


def toggle_transactional(head: Buffer) -> bytearray:
    """The encoded header with the flag TRANSACTIONAL reversed. A wrong checksum remains wrong."""
    changed = bytearray(head)
    changed[HEAD_FLAGS_AT] ^= TRANSACTIONAL
    (header_crc,) = _CRC.unpack_from(changed, _CRC_AT)
    _CRC.pack_into(changed, _CRC_AT, header_crc ^ _TRANSACTIONAL_CRC)
    return changed


def check_body(header: BatchHeader, body: Buffer) -> None:
    """Raise ProtocolError unless ``body`` has the length and the checksum of its header."""
    if len(body) != header.body_length:
        raise ProtocolError(f"body has {len(body)} bytes, its header says {header.body_length}")
    computed = crc32c(body)
    if computed != header.body_crc:
        raise ProtocolError(f"body checksum is {header.body_crc:#010x}, computed {computed:#010x}")


def decode_batches(buffer: Buffer, at: int = 0, before: int | None = None) -> list[Batch]:
    """The consecutive batches from byte ``at`` of ``buffer`` on: all, or those that begin before
    byte ``before``. Headers and bodies are checked. Large bodies are views of ``buffer``.

    Raises:
        ProtocolError: a batch is damaged or incomplete.
    """
    view = memoryview(buffer)
    if before is None:
        before = len(view)
    batches = []
    while at < before:
        body_at = at + HEADER_SIZE
        head = view[at:body_at].tobytes()
        if len(head) < HEADER_SIZE or crc32c(head) != INTACT_CRC or head[:4] != _MAGIC_BYTES:
            decode_fields(head, 0)  # raises the error
        header = BatchHeader(*_HEADER_FIELDS.unpack(head))
        header.kind = _KINDS.get(header.kind, header.kind)
        body_length = header.body_length
        if (
            header.kind
            or header.flags
            or header.index_count != 1
            or body_length > MAX_BODY_BYTES
            or not 0 < header.record_count <= MAX_RECORDS_PER_BATCH
        ):
            _check_unusual(_FIELDS.unpack_from(head))
        at = body_at + body_length
        stored = view[body_at:at]
        body = stored.tobytes() if HEADER_SIZE + body_length <= MAX_COPIED_BYTES else stored
        if len(body) < body_length or crc32c(body) != header.body_crc:
            check_body(header, body)  # raises the error
        batches.append(Batch(header, head, body))
    return batches


def iterate_batches(buffer: Buffer) -> Iterator[Batch]:
    """As :func:`decode_batches`, one batch at a time. The error is raised after the intact batches
    were returned."""
    view = memoryview(buffer)
    at, size_bytes = 0, len(view)
    while at < size_bytes:
        (batch,) = decode_batches(view, at, at + 1)
        yield batch
        at += HEADER_SIZE + len(batch.body)


def size_of(batches: Sequence[Batch]) -> int:
    """The bytes of the headers and bodies of ``batches``."""
    size_bytes = 0
    for batch in batches:
        size_bytes += HEADER_SIZE + len(batch.body)
    return size_bytes


def join_batches(batches: Sequence[Batch]) -> bytes:
    """The encoded batches, as they are stored and sent."""
    parts: list[Buffer] = []
    for batch in batches:
        parts.append(batch.head)
        parts.append(batch.body)
    return b"".join(parts)


def without_holes(data: Buffer, offset: int, next_offset: int) -> Buffer:
    """Return ``data`` with GAP batches for the offsets in ``[offset, next_offset)`` that it does
    not cover. If it covers all, it is not copied."""
    parts: list[Buffer] = []
    extent_at, size_bytes = _EXTENT.unpack_from, len(data)
    at = copied = 0
    while at < size_bytes:
        body_length, record_count, base_offset = extent_at(data, at)
        if base_offset > offset:
            parts += data[copied:at], _gaps(offset, base_offset)
            copied = at
        offset = base_offset + record_count
        at += HEADER_SIZE + body_length
    if not parts and offset >= next_offset:
        return data
    return b"".join((*parts, data[copied:], _gaps(offset, next_offset)))


def _gaps(start: int, end: int) -> bytes:
    """Encoded GAP batches for ``[start, end)``. Clients use only their offsets."""
    encoded = b""
    while start < end:
        count = end - start if end - start < MAX_GAP else MAX_GAP
        fields = _GAP_FIELDS.pack(MAGIC, count, start, GAP_SHAPE | PLAIN_SHAPE)
        encoded += fields + _CRC.pack(crc32c(fields))
        start += count
    return encoded
