"""Writes Kafka's records and batches (``kafka/layout.py``) for stored ones::

    ours    a record: key | value | the rest (headers, event time)
    Kafka   length | attributes | time delta | offset delta | key | value | headers

The generators yield no values. Each ``yield`` is a pause in which the caller can let other tasks
run (``kafka/work.py``), and the result is the generator's return value.
"""

import struct
from collections.abc import Generator, Sequence
from typing import Final

from fastcrc.crc32 import iscsi as crc32c
from google.protobuf.message import DecodeError

from quorumlog._base.runtime.varints import Encodings, read_varint, varint, zigzag
from quorumlog._base.scalars import MAX_TIME_MS, MIN_TIME_MS
from quorumlog.log._pb.record_pb2 import Record
from quorumlog.log.format.batch import (
    CODEC_BOUNDED,
    CODEC_KAFKA,
    CODEC_NONE,
    HEADER_SIZE,
    TRANSACTIONAL,
)
from quorumlog.log.format.kafka import layout
from quorumlog.log.format.kafka.compression import RECHECKED_METHODS, is_portable_body
from quorumlog.log.format.kafka.work import (
    HEADER,
    MAX_RUN_BYTES,
    MAX_SMALL_BYTES,
    MAX_USUAL_HEADERS,
    RECORD,
    WorkMeter,
)
from quorumlog.log.format.libraries import METHOD_MASK, ZSTD
from quorumlog.log.format.messages import KEY_TAG, RECORD_TAG, VALUE_TAG, parse_body, time_of
from quorumlog.types import Buffer

_ZIGZAG: Final = Encodings(zigzag)
_NULL: Final = zigzag(-1)
_NO_HEADERS: Final = zigzag(0)
_NO_ATTRIBUTES: Final = b"\x00"

_STORED: Final = struct.Struct("<4xIII8xQQQ20xBBB")
"""``body_crc``, ``body_length``, ``record_count``, ``term``, ``base_offset``, ``timestamp_ms``,
``kind``, ``codec`` and ``flags`` of a header."""


def encode(
    body: Buffer, deltas: Sequence[int], skipped: int, append_ms: int, work: WorkMeter
) -> Generator[None, None, tuple[bytes, int, int, int, int] | None]:
    """Translate the records of a plain body. Their offsets are ``deltas``, and those below
    ``skipped`` are omitted. A record without an event time gets ``append_ms``.

    Protobuf would parse a large body without a pause. So this cuts out each record, its key and its
    value, and protobuf decodes only the rest, unless that equals the rest of the previous record.

    Returns:
        Kafka's records, their number, and of their batch the attributes, the base time and the
        largest time. None if the body does not have a record for each delta.

    Raises:
        InvalidBatch: the body has something invalid between or after its records.
    """
    data, records = bytes(body), bytearray()
    end = count = header_count = 0
    # Without any event time, the batch says that its time is that of the append.
    attributes, base_ms, largest_ms = layout.LOG_APPEND_TIME, append_ms, MIN_TIME_MS
    last_rest: bytes | None = None
    lead = headers = b""
    try:
        for delta in deltas:
            if data[end] != RECORD_TAG:
                data, end = _only_records(data[end:]), 0
            size, at = read_varint(data, end + 1)
            end = at + size
            if delta >= skipped:
                key = value = _NULL
                if at < end and data[at] == KEY_TAG:
                    length, at = read_varint(data, at + 1)
                    key = _ZIGZAG[length] + data[at : at + length]
                    at += length
                if at < end and data[at] == VALUE_TAG:
                    length, at = read_varint(data, at + 1)
                    value = _ZIGZAG[length] + data[at : at + length]
                    at += length
                if at > end:
                    return None
                rest = data[at:end]
                if rest != last_rest:
                    last_rest, time_ms, headers, header_count = rest, None, _NO_HEADERS, 0
                    if rest:
                        message = Record.FromString(rest)
                        # Another encoder may put the key or the value last.
                        if message.HasField("key"):
                            key, last_rest = _ZIGZAG[len(message.key)] + message.key, None
                        if message.HasField("value"):
                            value, last_rest = _ZIGZAG[len(message.value)] + message.value, None
                        time_ms, header_count = time_of(message), len(message.headers)
                        if header_count:
                            headers = yield from _headers(message, work)
                    if time_ms is None:
                        time_ms = append_ms
                    else:
                        attributes = 0
                        if time_ms not in layout.ALL_TIMES:
                            # Nodes do not check native producers' times. A delta could overflow.
                            time_ms = min(max(time_ms, MIN_TIME_MS), MAX_TIME_MS)
                    if not count:
                        base_ms = time_ms
                    if time_ms > largest_ms:
                        largest_ms = time_ms
                    lead = _NO_ATTRIBUTES + _ZIGZAG[time_ms - base_ms]
                record = b"".join((lead, _ZIGZAG[delta - skipped], key, value, headers))
                records += _ZIGZAG[len(record)]
                records += record
                count += 1
            if work.ends_slice(RECORD + size + header_count * HEADER):
                yield
    except (IndexError, DecodeError):
        return None
    # The versions of keys follow the records.
    if end > len(data) or (end < len(data) and parse_body(data[end:]).records):
        return None
    return bytes(records), count, attributes, base_ms, largest_ms


def _headers(record: Record, work: WorkMeter) -> Generator[None, None, bytes]:
    """Return the headers of ``record`` in Kafka's encoding, after their number."""
    items = record.headers
    count = len(items)
    encoded = bytearray(_ZIGZAG[count])
    for index in range(count):
        item = items[index]
        name, value = item.key.encode(), item.value
        length = _NULL if not value and item.is_null else _ZIGZAG[len(value)]
        encoded += _ZIGZAG[len(name)] + name + length + value
        if count > MAX_USUAL_HEADERS and work.ends_slice(HEADER):
            yield
    return bytes(encoded)


def _only_records(data: bytes) -> bytes:
    """Encode the records again, without the fields that another encoder has put between them."""
    records = (record.SerializeToString() for record in parse_body(data).records)
    return b"".join([b"\x0a" + varint(len(record)) + record for record in records])


def run(
    data: Buffer, at: int, max_bytes: int, takes_zstd: bool, work: WorkMeter
) -> Generator[None, None, tuple[bytes, int, int]]:
    """Translate the *run* of stored batches from byte ``at`` on, whose headers the log has checked.

    Its batches are small and intact, and have either a plain body with all its records, or Kafka's
    body in a form that the consumer can read. It ends before any other batch, and before one that
    exceeds ``max_bytes``. It also ends once it has ``MAX_RUN_BYTES``.

    Returns:
        One Kafka batch for each, the byte after them, and the offset after them or 0.

    Raises:
        InvalidBatch: as :func:`encode`.
    """
    batches, next_offset = bytearray(), 0
    last_at = len(data) - HEADER_SIZE
    full_bytes = min(max_bytes - layout.HEADER_SIZE, MAX_RUN_BYTES)
    while at <= last_at and len(batches) <= full_bytes:
        crc, length, count, term, offset, append_ms, kind, codec, flags = _STORED.unpack_from(
            data, at
        )
        if kind or flags & ~TRANSACTIONAL or not count or length > MAX_SMALL_BYTES:
            break
        end = at + HEADER_SIZE + length
        body = data[at + HEADER_SIZE : end]
        if len(body) < length or crc32c(body) != crc:
            break
        if codec == CODEC_NONE:
            encoded = yield from encode(body, range(count), 0, append_ms, work)
            if encoded is None:
                break
            records, _, attributes, base_ms, largest_ms = encoded
            fields = attributes, count - 1, base_ms, largest_ms, *layout.NO_PRODUCER, count
            body = layout.FIELDS.pack(*fields) + records
            length, crc = len(body), crc32c(body)
        elif codec & ~CODEC_BOUNDED != CODEC_KAFKA and not _is_readable(body, codec, takes_zstd):
            break
        if len(batches) + layout.PREFIX.size + length > max_bytes:
            break
        # Kafka's leader epoch is the term.
        batches += layout.PREFIX.pack(
            offset, layout.PREFIX_REST_BYTES + length, term, layout.MAGIC, crc
        )
        batches += body
        at, next_offset = end, offset + count
        if work.ends_slice(RECORD + length):
            yield
    return bytes(batches), at, next_offset


def _is_readable(body: Buffer, codec: int, takes_zstd: bool) -> bool:
    """Whether this is Kafka's body, with a compression that the consumer can read."""
    method = codec & METHOD_MASK
    if not codec & CODEC_KAFKA or len(body) < layout.MIN_COMPRESSED_BYTES:
        return False
    if method in RECHECKED_METHODS:
        return is_portable_body(body)
    return takes_zstd or method != ZSTD
