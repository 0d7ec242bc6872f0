"""Encodes and decodes the records in the body of a batch.

The body is the protobuf message ``quorumlog.log.v1.RecordBatch`` (``api/_pb/record.proto``), plain
or in the form that the codec in the header says. The loops over its records are in ``loops/``.

A body is a row of protobuf fields. Each is a tag of one byte, a size, and that many bytes:

    0A size record     one for each record, in the order of offsets
        0A size key    missing if the record has no key
        12 size value  missing if the record is a *tombstone*, which deletes its key
        1A size header one for each header: 0A size name, 12 size value
        48 time        the event time, if the producer gave one. It has no size
    1A size versions   ``key_versions``, if the log has a key index

Sizes are *varints*: seven bits in each byte, the lowest first, and the high bit set in all bytes
but the last. The tags are literals in the code, because they are used for each record.

A dense body has one record for each offset of its batch. In a SPARSE body, compaction has removed
records. It begins with the field ``offset_deltas``: the offset of each remaining record minus the
``base_offset`` of the batch. A sparse body without records is empty.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from datetime import datetime
from itertools import islice
from operator import ge
from typing import TYPE_CHECKING, Final

from quorumlog.errors import InvalidArgument, InvalidBatch, RecordTooLarge
from quorumlog.log.format import loops
from quorumlog.log.format.batch import CODEC_NONE, MAX_BODY_BYTES, SPARSE, BatchHeader
from quorumlog.log.format.compression import decompress, require_codec
from quorumlog.log.format.messages import (
    MAX_TIME_BYTES,
    TIME_TAG,
    message_classes,
    not_sparse,
    parse_body,
    parse_plain,
    parse_record,
    wrong_count,
)
from quorumlog.log.format.record_cut import Unusual, cut_field, cut_record
from quorumlog.log.format.record_forms import STORED
from quorumlog.runtime.varints import Encodings, varint
from quorumlog.scalars import as_bytes, event_time_in_ms
from quorumlog.types import (
    MAX_RECORD_BYTES,
    Buffer,
    Record,
    RecordData,
    RecordLike,
)

if TYPE_CHECKING:
    from quorumlog.log._pb.record_pb2 import Record as RecordMessage
    from quorumlog.log._pb.record_pb2 import RecordBatch


_SEVEN_BYTES: Final = struct.Struct("7B").pack

_MAX_FRAMING_BYTES: Final = 16
"""The encoding of a record adds less than this to its content, and less than this again for each
header."""


_MAX_KNOWN_LENGTH: Final = (1 << 14) - 1
"""The largest varint of two bytes."""


_varint: Final = Encodings(varint).__getitem__
"""Runs no Python code for a number of at most two bytes, after the first time."""


def _field(tag: bytes, content: bytes) -> bytes:
    return tag + _varint(len(content)) + content


def _time_field(time_ms: int) -> bytes:
    """The field of an event time. Its varint has the sign in the lowest bit (zigzag)."""
    number = time_ms * 2 if time_ms >= 0 else ~time_ms * 2 + 1
    if not 1 << 35 <= number < 1 << 42:
        return _varint(TIME_TAG) + _varint(number)
    # Nearly all times from 1901 to 2038. The loop of `_varint` takes twice as long.
    high, low = number >> 21, number & 0x1FFFFF
    return _SEVEN_BYTES(
        TIME_TAG,
        low & 0x7F | 0x80,
        low >> 7 & 0x7F | 0x80,
        low >> 14 | 0x80,
        high & 0x7F | 0x80,
        high >> 7 & 0x7F | 0x80,
        high >> 14,
    )


def _as_bytes(content: object) -> bytes:
    """Convert a bytes-like object to bytes. Raises InvalidArgument for all other types.

    Other objects with a buffer are refused, because their length may count items instead of bytes,
    as that of an ``array`` of numbers. Then the batch could not be decoded.
    """
    if isinstance(content, bytes | bytearray | memoryview):
        return bytes(content)
    raise InvalidArgument(
        f"a value must be bytes or None, not {type(content).__name__}{_remedy(content)}"
    )


def _remedy(value: object) -> str:
    """The end of the error for a value that is not bytes."""
    if isinstance(value, str):
        return ". Pass `value.encode()`, or use `codec=quorumlog.Codec(str.encode, bytes.decode)`"
    return ". Encode it, or create the producer or log with `codec=quorumlog.JSON`"


def record_data(record: RecordLike) -> RecordData:
    """Convert a :data:`RecordLike` to RecordData. Raises InvalidArgument for other types."""
    if isinstance(record, RecordData):
        return record
    if isinstance(record, bytes | bytearray | memoryview):
        return RecordData(bytes(record))
    if isinstance(record, tuple) and len(record) == 2:
        key, value = record
        return RecordData(
            _bytes_or_none(value),
            key if key is None or type(key) is bytes else as_bytes("a key", key),
        )
    raise InvalidArgument(
        f"a record must be bytes, a tuple (key, value) or a RecordData, not {type(record).__name__}"
        + _remedy(record)
    )


def _bytes_or_none(content: Buffer | None) -> bytes | None:
    # Other types are refused later, when the record is encoded.
    return bytes(content) if isinstance(content, bytearray | memoryview) else content


def encode_record(record: RecordData, limit_bytes: int = MAX_RECORD_BYTES) -> bytes:
    """Encode one record as a field. A body consists of such fields.

    Raises:
        RecordTooLarge: the record has more than ``limit_bytes``.
        InvalidArgument: a value has a wrong type.
    """
    return encode_fields(record.value, record.key, record.headers, limit_bytes, record.timestamp)


def encode_fields(
    value: object,
    key: object,
    headers: Mapping[str, bytes | str] | None,
    limit_bytes: int = MAX_RECORD_BYTES,
    timestamp: datetime | int | None = None,
) -> bytes:
    """As :func:`encode_record`, without a RecordData, which takes longer to create than a value to
    encode."""
    # The two most common records have a short way: a value alone, and a key with a value.
    if headers is None and timestamp is None and type(value) is bytes:
        length = len(value)
        if key is None and length <= limit_bytes:
            return (_VALUE_PREFIXES.get(length) or _value_prefix(length, limit_bytes)) + value
        if type(key) is bytes and len(key) + length <= limit_bytes:
            key_size, size = _varint(len(key)), _varint(length)
            # The 2 counts the tags of the key and the value.
            total = _varint(2 + len(key_size) + len(key) + len(size) + length)
            return b"".join((b"\x0a", total, b"\x0a", key_size, key, b"\x12", size, value))
    parts: list[bytes] = []
    size_bytes = 0
    try:
        if key is not None:
            if type(key) is not bytes:
                key = as_bytes("a key", key)
            parts += b"\x0a", _varint(len(key)), key
            size_bytes += len(key)
        if value is not None:
            if type(value) is not bytes:
                value = _as_bytes(value)
            parts += b"\x12", _varint(len(value)), value
            size_bytes += len(value)
        if headers:
            for name, content in headers.items():
                raw = content if type(content) is bytes else as_bytes("a header value", content)
                shape = name, len(raw)
                prefix, header_bytes = _HEADER_PREFIXES.get(shape) or _header_prefix(*shape)
                parts += prefix, raw
                size_bytes += header_bytes
        if timestamp is not None:
            parts.append(_time_field(event_time_in_ms(timestamp)))
            size_bytes += MAX_TIME_BYTES
        encoded = b"".join(parts)
    except (TypeError, AttributeError, UnicodeEncodeError) as error:
        raise InvalidArgument(f"headers must map str to bytes or str: {error}") from error
    if size_bytes > limit_bytes:
        raise RecordTooLarge(size_bytes, limit_bytes)
    return b"\x0a" + _varint(len(encoded)) + encoded


_MAX_KNOWN_HEADERS: Final = 1024
_MAX_KNOWN_NAME_BYTES: Final = 128

_HEADER_PREFIXES: Final[dict[tuple[str, int], tuple[bytes, int]]] = {}
"""Maps the name of a header and the length of its value to the result of ``_header_prefix``."""


def _header_prefix(name: str, length: int) -> tuple[bytes, int]:
    """The bytes before the value of a header, and the size of name and value."""
    raw_name = name.encode()
    head = _field(b"\x0a", raw_name) + b"\x12" + _varint(length)
    prefix_and_size = b"\x1a" + _varint(len(head) + length) + head, len(raw_name) + length
    if len(raw_name) <= _MAX_KNOWN_NAME_BYTES:
        if len(_HEADER_PREFIXES) >= _MAX_KNOWN_HEADERS:
            _HEADER_PREFIXES.clear()
        _HEADER_PREFIXES[name, length] = prefix_and_size
    return prefix_and_size


_VALUE_PREFIXES: Final[dict[int, bytes]] = {}
"""Maps the length of a value to the bytes before it, in a record without key and headers. Only
lengths up to ``_MAX_KNOWN_LENGTH`` are stored, which limits the size of the table."""


def content_size(key: bytes | None, value: bytes | None, headers: Mapping[str, Sized]) -> int:
    """Return the size that the limit of a record applies to."""
    header_bytes = sum(len(name.encode()) + len(content) for name, content in headers.items())
    return len(key or b"") + len(value or b"") + header_bytes


def _value_prefix(length: int, limit_bytes: int) -> bytes:
    """The bytes before a value of this length in a record without other fields. Raises
    RecordTooLarge."""
    if length > limit_bytes:
        raise RecordTooLarge(length, limit_bytes)
    value_head = b"\x12" + _varint(length)
    prefix = b"\x0a" + _varint(len(value_head) + length) + value_head
    if length <= _MAX_KNOWN_LENGTH:
        _VALUE_PREFIXES[length] = prefix
    return prefix


def encode_parts(records: Iterable[RecordLike], limit_bytes: int = MAX_RECORD_BYTES) -> list[bytes]:
    """Encode many records in two parts each, which the caller joins. Errors as
    :func:`encode_record`. ``limit_bytes`` must be at least 16 KiB.

    This is faster than :func:`encode_record` for each record: there is no call for plain values,
    and they are copied only by the join.
    """
    parts: list[bytes] = []
    known = _VALUE_PREFIXES.get
    for record in records:
        if type(record) is bytes:
            parts.append(known(len(record)) or _value_prefix(len(record), limit_bytes))
            parts.append(record)
        else:
            data = record if type(record) is RecordData else record_data(record)
            parts.append(
                encode_fields(data.value, data.key, data.headers, limit_bytes, data.timestamp)
            )
            parts.append(b"")
    return parts


def encode_body(records: Iterable[RecordData], limit_bytes: int = MAX_RECORD_BYTES) -> bytes:
    return b"".join([encode_record(record, limit_bytes) for record in records])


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
    return _field(b"\x1a", b"".join(map(_varint, versions))) if versions else b""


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
    batch = parse_body(body)
    if batch.offset_deltas:
        raise not_sparse()
    if batch.key_versions:
        raise InvalidBatch("the body has key_versions, which only the leader may add")
    records = batch.records
    if len(records) != record_count:
        raise wrong_count(record_count, len(records))
    if len(body) > limit_bytes:
        for record in records:
            size_bytes = record.ByteSize()
            if size_bytes > limit_bytes + _MAX_FRAMING_BYTES * (1 + len(record.headers)):
                raise RecordTooLarge(size_bytes, limit_bytes)


def byte_position_of_record(body: bytes, number: int) -> int:
    """Where record ``number``, counted from 0, begins in a body that :func:`encode_record` made."""
    byte_position = 0
    for _ in range(number):
        _, byte_position = cut_field(body, byte_position, len(body))
    return byte_position


def decode_records(header: BatchHeader, body: Buffer, start: int = 0) -> Iterator[Record]:
    """The records of a batch from offset ``start``. The whole body is decompressed at once.

    Raises:
        InvalidBatch: the body does not match its header.
        CodecUnavailable: the library of the codec is not installed.
    """
    deltas, data = plain_body(header, body)
    parsed = loops.decoding.parse(bytes(data), len(deltas))
    base_offset = header.base_offset
    first = bisect_left(deltas, start - base_offset)
    offsets: Sequence[int] = range(base_offset + first, header.next_offset)
    if header.flags & SPARSE:
        offsets = [base_offset + delta for delta in deltas[first:]]
    return parsed.records(slice(first, None), offsets, [header.timestamp_ms] * len(offsets), STORED)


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
        InvalidBatch: the body does not match its header. This may be raised after some records.
        CodecUnavailable: the library of the codec is not installed.
    """
    data = bytes(decompress(body, header.codec))
    deltas, at = _deltas_of(header, data)
    length = len(data)
    number = 0
    while at < length:
        try:
            end, key, value, _ = cut_record(data, at, length)
            is_tombstone = value is None
        except (Unusual, IndexError):
            try:
                content_at, end = cut_field(data, at, length)
            except (Unusual, IndexError):
                yield from _keyed_rest(data[at:], deltas, number)
                return
            key, is_tombstone = _key_of(parse_record(data[content_at:end]))
        if number == len(deltas):
            raise wrong_count(number, number + 1)
        yield deltas[number], key, is_tombstone, data[at:end]
        at = end
        number += 1
    if number != len(deltas):
        raise wrong_count(len(deltas), number)


_DELTAS_TAG = 0x12


def _deltas_of(header: BatchHeader, data: bytes) -> tuple[Sequence[int], int]:
    """The offset deltas of the records in ``data``, and the byte position of the first record."""
    if not header.flags & SPARSE:
        return range(header.record_count), 0
    if not data:
        return (), 0
    try:
        _, at = cut_field(data, 0, len(data), _DELTAS_TAG)
    except (Unusual, IndexError) as error:
        raise InvalidBatch(
            "a sparse body must begin with the offset deltas of its records"
        ) from error
    deltas = list(parse_body(data[:at]).offset_deltas)
    if any(map(ge, deltas, islice(deltas, 1, None))):
        raise InvalidBatch("the offset deltas of a sparse body must increase")
    if deltas and deltas[-1] >= header.record_count:
        raise InvalidBatch(f"offset delta {deltas[-1]} in a batch of {header.record_count} offsets")
    return deltas, at


def _keyed_rest(
    data: bytes, deltas: Sequence[int], number: int
) -> Iterator[tuple[int, bytes | None, bool, bytes]]:
    """The results of ``iterate_keyed`` from record ``number`` on. Data between records is
    dropped."""
    records = parse_plain(data, len(deltas) - number).records
    for delta, record in zip(deltas[number:], records, strict=True):
        yield delta, *_key_of(record), _field(b"\x0a", record.SerializeToString())


def _key_of(record: "RecordMessage") -> tuple[bytes | None, bool]:
    """A record's key, and whether it is a tombstone."""
    return record.key if record.HasField("key") else None, not record.HasField("value")
