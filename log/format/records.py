"""Encodes and decodes the records in the body of a batch.

The body is the protobuf message ``quorumlog.log.v1.RecordBatch`` (``api/_pb/record.proto``), plain
or in the form that the codec in the header says. The loops over its records are in ``loops/``.

A body is a row of protobuf fields. Each is a tag of one byte, a size, and that many bytes:

    0A size record     one for each record, in the order of offsets
        0A size key    missing if the record has no key
        12 size value  missing if the record is a tombstone, which deletes its key
        1A size header one for each header: 0A size name, 12 size value
        48 time        the event time, if the producer gave one. It has no size
    1A size versions   ``key_versions``, if the log has a key index

Sizes are *varints*: seven bits in each byte, the lowest first, and the high bit set in all bytes
but the last. The tags are literals in the code, because they are used for each record.

A dense body has one record for each offset of its batch. In a SPARSE body, compaction has removed
records. It begins with the field ``offset_deltas``: the offset of each remaining record minus the
``base_offset`` of the batch. A sparse body without records is empty.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence, Sized
from itertools import chain, islice
from operator import ge
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.varints import read_varint, varint
from quorumlog.errors import InvalidBatch
from quorumlog.log.format import loops
from quorumlog.log.format.batch import CODEC_NONE, MAX_BODY_BYTES, SPARSE, BatchHeader
from quorumlog.log.format.compression import decompress, require_codec
from quorumlog.log.format.messages import (
    end_of_field,
    message_classes,
    parse_body,
    parse_plain,
)
from quorumlog.log.format.record_forms import STORED
from quorumlog.types import (
    MAX_RECORD_BYTES,
    Buffer,
    Record,
    RecordData,
)
from quorumlog.types import record_data as record_data

if TYPE_CHECKING:
    from quorumlog.log._pb.record_pb2 import Record as RecordMessage
    from quorumlog.log._pb.record_pb2 import RecordBatch


_PART_RECORDS: Final = 1000
"""The plain loops create the fields of all records that they get, in about a millisecond for so
many."""

encode_fields: Final = loops.encoding.encode_fields
encode_body: Final = loops.encoding.encode_body


def _field(tag: bytes, content: bytes) -> bytes:
    return tag + varint(len(content)) + content


def encode_record(record: RecordData, limit_bytes: int = MAX_RECORD_BYTES) -> bytes:
    """Encode one record as a field. A body consists of such fields.

    Raises:
        RecordTooLarge: the record has more than ``limit_bytes``.
        InvalidArgument: a value has a wrong type.
    """
    return encode_fields(record.value, record.key, record.headers, limit_bytes, record.timestamp)


def content_size(key: bytes | None, value: bytes | None, headers: Mapping[str, Sized]) -> int:
    """Return the size that the limit of a record applies to."""
    header_bytes = sum(len(name.encode()) + len(content) for name, content in headers.items())
    return len(key or b"") + len(value or b"") + header_bytes


def encode_sparse_body(records: Sequence[tuple[int, bytes]]) -> bytes:
    """The body of a SPARSE batch.

    Args:
        records: for each record, its offset minus the base_offset of the batch, strictly increasing
            and below 2^32, and its encoded field (:func:`encode_record`, :func:`iterate_keyed`).
    """
    if not records:
        return b""
    batch, _, _ = message_classes()
    deltas = batch(offset_deltas=[delta for delta, _ in records]).SerializeToString()
    return deltas + b"".join([encoded for _, encoded in records])


def encode_versions(versions: Sequence[int]) -> bytes:
    """The field ``key_versions`` of a body. Empty if there are no versions."""
    return _field(b"\x1a", b"".join(map(varint, versions))) if versions else b""


def check_records(
    body: Buffer,
    record_count: int,
    limit_bytes: int = MAX_RECORD_BYTES,
    codec: int = CODEC_NONE,
    body_limit_bytes: int = MAX_BODY_BYTES,
) -> None:
    """Raise unless ``body`` is a dense encoding of ``record_count`` records within the size limit.

    Raises:
        InvalidBatch: the body is not a ``RecordBatch``, has another number of records, or contains
            offsets or versions. Or the codec is unknown, the frame is damaged, or it contains more
            than ``body_limit_bytes``.
        RecordTooLarge: a record is larger than ``limit_bytes``. This does not find records that
            exceed the limit by less than the framing.
        CodecUnavailable: the library of the codec is not installed.
    """
    if codec != CODEC_NONE:
        require_codec(codec)
        body = decompress(body, codec, body_limit_bytes)
    loops.encoding.check_body(body, record_count, limit_bytes)


def byte_position_of_record(body: bytes, number: int) -> int:
    """Where record ``number``, counted from 0, begins in a body that :func:`encode_record` made."""
    byte_position = 0
    for _ in range(number):
        size, content_at = read_varint(body, byte_position + 1)
        byte_position = content_at + size
    return byte_position


def decode_records(header: BatchHeader, body: Buffer, start: int = 0) -> Iterator[Record]:
    """The records of a batch from offset ``start``. The whole body is decompressed at once, but a
    large one is decoded in parts, on demand.

    Raises:
        InvalidBatch: the body does not match its header. This may be raised after some records.
        CodecUnavailable: the library of the codec is not installed.
    """
    deltas, data = plain_body(header, body)
    base_offset, count = header.base_offset, len(deltas)
    offsets: Sequence[int] = range(base_offset, header.next_offset)
    if header.flags & SPARSE:
        offsets = [base_offset + delta for delta in deltas]
    first = bisect_left(offsets, start)
    if count <= _PART_RECORDS:
        return _decoded(bytes(data), offsets, first, header.timestamp_ms)
    wanted = range(first, count)
    parts = loops.scanning.divided(bytes(data), count, wanted, _PART_RECORDS, MAX_BODY_BYTES)
    return chain.from_iterable(
        _decoded(part, offsets[numbers], 0, header.timestamp_ms) for numbers, part in parts
    )


def _decoded(data: bytes, offsets: Sequence[int], first: int, time_ms: int) -> Iterator[Record]:
    """The records from number ``first`` on of a plain body that has one for each of ``offsets``."""
    parsed = loops.decoding.parse(data, len(offsets))
    wanted = offsets[first:]
    return parsed.records(slice(first, None), wanted, [time_ms] * len(wanted), STORED)


def parse_records(
    header: BatchHeader, body: Buffer
) -> tuple[Sequence[int], Sequence["RecordMessage"]]:
    """All records of a batch at once: their offsets minus base_offset, and their messages.

    Raises:
        InvalidBatch: the body does not match its header.
        CodecUnavailable: the library of the codec is not installed.
    """
    deltas, batch = parse_message(header, body)
    return deltas, batch.records


def parse_message(header: BatchHeader, body: Buffer) -> tuple[Sequence[int], "RecordBatch"]:
    """As :func:`parse_records`, with the message of the whole body."""
    deltas, data = plain_body(header, body)
    return deltas, parse_plain(bytes(data), len(deltas))


def plain_body(header: BatchHeader, body: Buffer) -> tuple[Sequence[int], Buffer]:
    """The offsets of the records minus base_offset, and the plain body without those."""
    data = decompress(body, header.codec)
    if not header.flags & SPARSE:
        return range(header.record_count), data
    deltas, at = _deltas_of(header, bytes(data))
    return deltas, data[at:]


def iterate_keyed(
    header: BatchHeader, body: Buffer
) -> Iterator[tuple[int, bytes | None, bool, bytes]]:
    """For each record: its offset minus base_offset, its key, whether it is a tombstone, and its
    field.

    The field is the encoding of the record in the body, for :func:`encode_sparse_body`. The key of
    a record without a key is None. A record without a value is a tombstone.

    Raises:
        InvalidBatch: the body does not match its header.
        CodecUnavailable: the library of the codec is not installed.
    """
    deltas, data = plain_body(header, body)
    return loops.scanning.keyed(bytes(data), deltas)


_DELTAS_TAG = 0x12


def _deltas_of(header: BatchHeader, data: bytes) -> tuple[Sequence[int], int]:
    """The offset deltas of the records in ``data``, and the byte position of the first record."""
    if not header.flags & SPARSE:
        return range(header.record_count), 0
    if not data:
        return (), 0
    at = end_of_field(data, 0, _DELTAS_TAG)
    if at is None:
        raise InvalidBatch("a sparse body must begin with the offset deltas of its records")
    deltas = list(parse_body(data[:at]).offset_deltas)
    if any(map(ge, deltas, islice(deltas, 1, None))):
        raise InvalidBatch("the offset deltas of a sparse body must increase")
    if deltas and deltas[-1] >= header.record_count:
        raise InvalidBatch(f"offset delta {deltas[-1]} in a batch of {header.record_count} offsets")
    return deltas, at
