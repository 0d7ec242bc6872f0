"""Translates Kafka's records into a plain body of ours, and decides which records are valid.

Our body is protobuf. Its bytes are put together here without protobuf's objects, because this runs
for every record::

    Kafka   length | attributes | time delta | offset delta | key | value | headers
    ours    field 1 of the body, a record: key 1 | value 2 | headers 3 | event time 9

Kafka's numbers and lengths are *zigzag* varints: n is stored as 2n, and a negative number as an odd
one. So ``>> 1`` gives a length, and the lowest bit shows an invalid one.

The result passes ``Limits.checked`` with the same limits, so the caller need not parse it again.

The functions are generators that yield no values. Each ``yield`` is a pause in which the caller can
let other tasks run, and the result is the generator's return value. ``WorkMeter`` and ``done`` add
up the estimated cost of the steps, for a pause after each ``SLICE`` of about 1 ms.
"""

from collections.abc import Generator
from typing import Final

from quorumlog.errors import RecordTooLarge
from quorumlog.log.format.kafka import layout
from quorumlog.log.format.kafka.errors import BatchTooLarge, InvalidRecord, InvalidTimestamp
from quorumlog.log.format.kafka.layout import NULL, BodyFields
from quorumlog.log.format.kafka.work import HEADER, RECORD, SLICE, WorkMeter
from quorumlog.log.format.messages import MAX_TIME_BYTES
from quorumlog.runtime.varints import Encodings, read_varint, varint, zigzag
from quorumlog.scalars import MAX_TIME_MS, MIN_TIME_MS

# The bytes before the content of the protobuf fields 1, 2 and 3, by the length of the content.
_FIRST: Final = Encodings(lambda length: b"\x0a" + varint(length))
_SECOND: Final = Encodings(lambda length: b"\x12" + varint(length))
_THIRD: Final = Encodings(lambda length: b"\x1a" + varint(length))

_TIME_TAG: Final = b"\x48"
"""Begins the field 9 of a record, its event time."""
_IS_NULL: Final = b"\x18\x01"
"""The field 3 of a header with the value true: the header's value is null, and not empty."""

ALL_TIMES: Final = range(MIN_TIME_MS, MAX_TIME_MS + 1)
"""The event times that a record can have."""


def translate(
    data: bytes,
    fields: BodyFields,
    max_record_bytes: int,
    max_batch_bytes: int,
    work: WorkMeter,
    times: range | None = ALL_TIMES,
) -> Generator[None, None, bytes]:
    """Return our body for ``data``, the decompressed records of the batch with ``fields``.

    Args:
        times: the times that are accepted, a part of ``ALL_TIMES``. None: the records get no event
            time, whatever theirs is.

    Raises:
        RecordTooLarge: as for native producers, an event time counts as 8 bytes.
        BatchTooLarge, InvalidRecord, InvalidTimestamp
    """
    count = fields.record_count
    try:
        return (
            yield from _translated(
                data, count, fields.base_time_ms, times, max_record_bytes, max_batch_bytes, work
            )
        )
    except IndexError as error:
        raise InvalidRecord(f"the batch does not have {count} complete records") from error


def _translated(
    data: bytes,
    count: int,
    base_time_ms: int,
    times: range | None,
    max_record_bytes: int,
    max_batch_bytes: int,
    work: WorkMeter,
) -> Generator[None, None, bytes]:
    """Return our body for the ``count`` records in ``data``. Raises IndexError if ``data`` ends
    early.

    This is one long function, and decodes varints of one or two bytes inline, because calls would
    double the time. A slice never takes more memory than ``data`` has, so the lengths in a record
    are checked together, at its end.

    ``at`` is the next byte to read, and ``end`` the end of the present record. ``signs`` collects
    the lowest bits of its lengths. ``parts`` are joined into one of ``chunks`` before each yield.
    """
    chunks: list[bytes] = []
    parts: list[bytes] = []
    room_bytes, done, end = max_batch_bytes, work.done, 0
    # Neighbors often have the same time and the same headers.
    last_time, time = -1, b""
    last_headers, headers, header_bytes = b"\x00", b"", 0
    # The offset deltas must be 0, 1, 2 and so on, which are 0, 2, 4 as zigzag numbers.
    for expected_delta in range(0, 2 * count, 2):
        # The length of the record.
        size = data[end]
        if size < 0x80:
            at = end + 1
        elif (high := data[end + 1]) < 0x80:
            size += (high << 7) - 0x80
            at = end + 2
        else:
            size, at = read_varint(data, end)
        end = at + (size >> 1)

        # The time delta, after one byte of attributes that has no meaning.
        number = data[at + 1]
        if number < 0x80:
            at += 2
        else:
            number, at = read_varint(data, at + 1)
        if number != last_time:
            last_time, time = number, _time_field(base_time_ms, number, times)
            done += RECORD

        # The offset delta.
        delta = data[at]
        if delta < 0x80:
            at += 1
        elif (high := data[at + 1]) < 0x80:
            delta += (high << 7) - 0x80
            at += 2
        else:
            delta, at = read_varint(data, at)

        # The key.
        number = data[at]
        if number < 0x80:
            at += 1
        else:
            number, at = read_varint(data, at)
        if number == NULL:
            key, key_bytes, signs = b"", 0, size
        else:
            key_bytes, signs = number >> 1, size | number
            key = _FIRST[key_bytes] + data[at : at + key_bytes]
            at += key_bytes

        # The value.
        number = data[at]
        if number < 0x80:
            at += 1
        elif (high := data[at + 1]) < 0x80:
            number += (high << 7) - 0x80
            at += 2
        else:
            number, at = read_varint(data, at)
        if number == NULL:
            head, value, value_bytes = key, b"", 0
        else:
            value_bytes = number >> 1
            signs |= number
            head, value = key + _SECOND[value_bytes], data[at : at + value_bytes]
            at += value_bytes

        if signs & 1 or delta != expected_delta:
            raise _malformed(expected_delta // 2)
        # The rest of the record is its headers.
        if (rest := data[at:end]) != last_headers:
            work.done = done
            headers, header_bytes = yield from _headers(rest, work)
            last_headers, done = rest, work.done
        # Only a record near the limit is worth the exact sum.
        # `size` is still a zigzag number, and so twice the length.
        if size > max_record_bytes - MAX_TIME_BYTES:
            content_bytes = key_bytes + value_bytes + header_bytes + (MAX_TIME_BYTES if time else 0)
            if content_bytes > max_record_bytes:
                raise RecordTooLarge(content_bytes, max_record_bytes)
        tail = headers + time
        parts += _FIRST[len(head) + value_bytes + len(tail)], head, value, tail

        done += RECORD + size
        if done >= SLICE:
            chunks.append(b"".join(parts))
            room_bytes -= len(chunks[-1])
            if room_bytes < 0:
                raise BatchTooLarge(max_batch_bytes)
            parts, done = [], 0
            yield
    work.done = done
    if end != len(data):
        raise InvalidRecord(f"the {count} records have {len(data)} bytes, their lengths say {end}")
    chunks.append(b"".join(parts))
    if len(chunks[-1]) > room_bytes:
        raise BatchTooLarge(max_batch_bytes)
    return b"".join(chunks)


def _time_field(base_time_ms: int, delta: int, times: range | None) -> bytes:
    """Return the field with a record's event time, or nothing if it has none. ``delta`` is a zigzag
    number."""
    time_ms = base_time_ms + (~(delta >> 1) if delta & 1 else delta >> 1)
    if time_ms == layout.NO_TIME or times is None:
        return b""
    if not times.start <= time_ms < times.stop:
        expected = "within the years 1 to 9999"
        if times != ALL_TIMES:
            expected = f"{times.start} to {times.stop - 1} by the settings of the topic"
        raise InvalidTimestamp(
            f"a timestamp must be {expected}, not {time_ms} milliseconds since 1970"
        )
    return _TIME_TAG + zigzag(time_ms)


def _headers(data: bytes, work: WorkMeter) -> Generator[None, None, tuple[bytes, int]]:
    """Translate ``data``, the headers at the end of a record. Returns their fields, and the size of
    their names and values."""
    count, at = read_varint(data, 0)
    fields, size_bytes, signs = bytearray(), 0, count
    for _ in range(count >> 1):
        number, at = read_varint(data, at)
        signs |= number
        name = data[at : at + (number >> 1)]
        number, at = read_varint(data, at + (number >> 1))
        if not name.isascii():
            _check_name(name)
        # Protobuf omits empty fields, and readers are faster if a body has its encoding.
        header = _FIRST[len(name)] + name if name else b""
        if number == NULL:
            header += _IS_NULL
        elif number:
            signs |= number
            header += _SECOND[number >> 1] + data[at : at + (number >> 1)]
            at += number >> 1
        size_bytes += len(name) + (number >> 1)
        fields += _THIRD[len(header)] + header
        if work.ends_slice(HEADER):
            yield
    if signs & 1 or at != len(data):
        raise InvalidRecord("the lengths of the headers do not match the length of their record")
    return bytes(fields), size_bytes


def _check_name(name: bytes) -> None:
    try:
        name.decode()
    except UnicodeDecodeError as error:
        raise InvalidRecord(f"the name of a header must be UTF-8, not {name[:40]!r}") from error


def _malformed(number: int) -> InvalidRecord:
    return InvalidRecord(f"record {number} of the batch has a negative length or a wrong offset")
