"""The single records of a load: verifies them, and decodes them or cuts events out of them.

A record is a protobuf message. An event store usually writes these bytes::

    0A  size  key       the stream
    12  size  value     the data
    _ID_HEAD  id        the first header
    headers             the others, which many events have in common
"""

from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, TypeVar

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.batch import INTACT_CRC
from quorumlog.log.format.indexed import (
    CRC_BITS,
    ROW_FIELDS,
    WHOLE_BATCH,
)
from quorumlog.log.format.messages import KEY_TAG, VALUE_TAG, headers_by_name, parse_record
from quorumlog.types import NO_HEADERS, RECORD_ID, Offset, VersionedRecord, with_event_time

K = TypeVar("K")
E = TypeVar("E")

Place = tuple[int, int]
"""A byte position and a size."""
_Stored = tuple[bytes, int, int, int]

_ID_HEAD: Final = b"\x1a\x20\x0a\x0c" + RECORD_ID.encode() + b"\x12\x10"
"""A header of 32 bytes (``1A 20``), its name of 12 (``0A 0C``), and a value of 16 (``12 10``)."""
_ID_BYTES: Final = 16


def places_in(
    rows: list[bytes], ends: range, max_size_bytes: int, room_bytes: int, read_bytes: int
) -> tuple[list[Place], int]:
    """The places that the first position rows name, each once, and the room after them.

    Each place takes ``read_bytes`` more room than its size. The rows are not verified yet, so the
    places end before one that is too large, or whose end is not in ``ends``.
    """
    places: dict[Place, None] = {}
    for position, size, _, _ in map(ROW_FIELDS.unpack_from, rows):
        if room_bytes <= 0 or size > max_size_bytes or position + size not in ends:
            break
        if (position, size) not in places:
            places[position, size] = None
            room_bytes -= size + read_bytes
    return list(places), room_bytes


def add_verified(
    found: dict[int, Any],
    offsets: list[int],
    rows: list[bytes],
    first: int,
    stored: dict[Place, bytes],
    seed: int,
) -> int:
    """Add to ``found`` the record of each position row from number ``first`` on, while the row
    matches what is ``stored`` at its place. Returns the number of the next row."""
    for number in range(first, len(rows)):
        offset, row = offsets[number], rows[number]
        position, size, timestamp_ms, version = ROW_FIELDS.unpack_from(row)
        data = stored.get((position, size))
        if data is None or version == WHOLE_BATCH:
            return number
        if crc32c(row, crc32c(data, seed + offset & CRC_BITS)) != INTACT_CRC:
            return number
        found[offset] = data, offset, timestamp_ms, version
    return len(rows)


def decoded(encoded: bytes, offset: int, timestamp_ms: int, version: int) -> VersionedRecord:
    """Decode the message of one record. Raises InvalidBatch."""
    message = parse_record(encoded)
    headers = headers_by_name(message.headers[:])
    record = VersionedRecord(
        Offset(offset),
        message.value if message.HasField("value") else None,
        message.key if message.HasField("key") else None,
        MappingProxyType(headers) if headers else NO_HEADERS,
        timestamp_ms,
        version,
    )
    if message.HasField("event_time_ms"):
        return with_event_time(record, message.event_time_ms)
    return record


def cut_events(
    records: Iterable[_Stored],
    kinds: Mapping[bytes, K | None],
    event: Callable[[_Stored, K, bytes, bytes], E],
) -> list[E | _Stored]:
    """For each ``EncodedRecord``: ``event(record, kind, key, value)``, with the kind of its other
    headers. If that is None, or the record has another layout: the record itself."""
    found: list[E | _Stored] = []
    for record in records:
        message = record[0]
        try:
            key, key_end = _field(message, 0, KEY_TAG)
            value, value_end = _field(message, key_end, VALUE_TAG)
        except LookupError:
            found.append(record)
            continue
        headers_begin = value_end + len(_ID_HEAD) + _ID_BYTES
        has_id = message.startswith(_ID_HEAD, value_end) and headers_begin <= len(message)
        kind = kinds[message[headers_begin:]] if has_id else None
        found.append(record if kind is None else event(record, kind, key, value))
    return found


def _field(message: bytes, at: int, tag: int) -> tuple[bytes, int]:
    """The content of the field at ``at``, and its end. Raises LookupError if it has another tag, or
    a size of more than two bytes."""
    if message[at] != tag:
        raise LookupError
    size, begin = message[at + 1], at + 2
    if size > 0x7F:
        if message[begin] > 0x7F:
            raise LookupError
        size, begin = size & 0x7F | message[begin] << 7, begin + 1
    return message[begin : begin + size], begin + size
