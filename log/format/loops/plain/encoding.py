"""The loops of a write: encoding records, hashing keys, and checking what a client has encoded.

``log/format/records.py`` describes the format. Only the check imports protobuf, so that a program
that only appends starts faster.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from datetime import datetime
from itertools import accumulate
from typing import Final

from quorumlog._base.runtime.varints import Encodings, varint, zigzag
from quorumlog._base.scalars import as_bytes, event_time_in_ms
from quorumlog.errors import InvalidArgument, InvalidBatch, RecordTooLarge
from quorumlog.log.format.messages import (
    HEADER_TAG,
    KEY_TAG,
    MAX_TIME_BYTES,
    RECORD_TAG,
    TIME_TAG,
    VALUE_TAG,
    not_sparse,
    parse_body,
    wrong_count,
)
from quorumlog.types import (
    MAX_RECORD_BYTES,
    Buffer,
    RecordData,
    RecordLike,
    record_data,
    value_as_bytes,
)

_MAX_FRAMING_BYTES: Final = 16
"""The encoding of a record adds less than this to its content, and less than this again for each
header."""

_MURMUR_SEED: Final = 0x9747B28C
_MURMUR_FACTOR: Final = 0x5BD1E995
_MASK: Final = 0xFFFFFFFF

# What precedes the content of a field, by the size of the content.
_RECORD: Final = Encodings(lambda size: varint(RECORD_TAG) + varint(size))
_KEY: Final = Encodings(lambda size: varint(KEY_TAG) + varint(size))
_VALUE: Final = Encodings(lambda size: varint(VALUE_TAG) + varint(size))
_HEADER: Final = Encodings(lambda size: varint(HEADER_TAG) + varint(size))
_ONLY_VALUE: Final = Encodings(lambda size: _RECORD[len(_VALUE[size]) + size] + _VALUE[size])


def encode_fields(
    value: object,
    key: object,
    headers: Mapping[str, bytes | str] | None,
    limit_bytes: int = MAX_RECORD_BYTES,
    timestamp: datetime | int | None = None,
) -> bytes:
    """Encode one record as a field. A body consists of such fields.

    Raises:
        RecordTooLarge: the record has more than ``limit_bytes``.
        InvalidArgument: an argument has a wrong type.
    """
    parts: list[bytes] = []
    size_bytes = 0
    try:
        if key is not None:
            key = key if type(key) is bytes else as_bytes("a key", key)
            parts += _KEY[len(key)], key
            size_bytes += len(key)
        if value is not None:
            value = value if type(value) is bytes else value_as_bytes(value)
            parts += _VALUE[len(value)], value
            size_bytes += len(value)
        if headers:
            for name, content in headers.items():
                raw = content if type(content) is bytes else as_bytes("a header value", content)
                raw_name = name.encode()
                header = b"".join((_KEY[len(raw_name)], raw_name, _VALUE[len(raw)], raw))
                parts += _HEADER[len(header)], header
                size_bytes += len(raw_name) + len(raw)
        if timestamp is not None:
            parts += varint(TIME_TAG), zigzag(event_time_in_ms(timestamp))
            size_bytes += MAX_TIME_BYTES
    except (TypeError, AttributeError, UnicodeEncodeError) as error:
        raise InvalidArgument(f"headers must map str to bytes or str: {error}") from error
    if size_bytes > limit_bytes:
        raise RecordTooLarge(size_bytes, limit_bytes)
    record = b"".join(parts)
    return _RECORD[len(record)] + record


def encode_body(records: Iterable[RecordLike], limit_bytes: int = MAX_RECORD_BYTES) -> bytes:
    """Encode records as one body. ``limit_bytes`` and errors as for :func:`encode_fields`."""
    return b"".join(_encode_each(records, limit_bytes))


def encode_bodies(
    records: Iterable[RecordLike], limit_bytes: int, body_bytes: int, body_records: int
) -> list[tuple[bytes, int]]:
    """As :func:`encode_body`, but return several bodies, each with its number of records.

    A body has as many records as fit into ``body_bytes`` and ``body_records``, and at least one.
    """
    fields = _encode_each(records, limit_bytes)
    starts = list(accumulate(map(len, fields), initial=0))
    bodies = []
    first = 0
    while first < len(fields):
        fitting = bisect_right(starts, starts[first] + body_bytes) - 1 - first
        count = max(min(fitting, body_records), 1)
        bodies.append((b"".join(fields[first : first + count]), count))
        first += count
    return bodies


def _encode_each(records: Iterable[RecordLike], limit_bytes: int) -> list[bytes]:
    fields = []
    for record in records:
        if type(record) is bytes and len(record) <= limit_bytes:
            fields.append(_ONLY_VALUE[len(record)] + record)
        else:
            data = record if type(record) is RecordData else record_data(record)
            fields.append(
                encode_fields(data.value, data.key, data.headers, limit_bytes, data.timestamp)
            )
    return fields


def check_body(body: Buffer, record_count: int, limit_bytes: int) -> None:
    """Raise unless a plain body consists of ``record_count`` records within ``limit_bytes``.

    ``check_records`` describes the errors.
    """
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


def murmur2(data: bytes) -> int:
    """The 32-bit MurmurHash2 of ``data``, with the seed of Kafka's Java client."""
    words = len(data) // 4
    state = _MURMUR_SEED ^ len(data)
    for word in struct.unpack_from(f"<{words}I", data):
        mixed = word * _MURMUR_FACTOR & _MASK
        state = (state * _MURMUR_FACTOR ^ (mixed ^ mixed >> 24) * _MURMUR_FACTOR) & _MASK
    if rest := data[4 * words :]:
        state = (state ^ int.from_bytes(rest, "little")) * _MURMUR_FACTOR & _MASK
    state = (state ^ state >> 13) * _MURMUR_FACTOR & _MASK
    return state ^ state >> 15
