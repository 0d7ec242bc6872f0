"""Reads Kafka's records (``kafka/layout.py``): checks, translates or decodes them::

    Kafka   length | attributes | time delta | offset delta | key | value | headers
    ours    field 1 of the body, a record: key 1 | value 2 | headers 3 | event time 9

Kafka's numbers and lengths are *zigzag* varints: n is stored as 2n, and a negative number as an odd
one. So ``>> 1`` gives a length, and the lowest bit shows an invalid one. ``signs`` collects these
bits. ``at`` is the next byte to read, and ``end`` the end of the present record.

The generators yield no values. Each ``yield`` is a pause in which the caller can let other tasks
run (``kafka/work.py``), and the result is the generator's return value.
"""

from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any, Final

from quorumlog._base.runtime.varints import Encodings, read_varint, varint, zigzag
from quorumlog._base.scalars import MAX_TIME_MS
from quorumlog.errors import InvalidBatch, RecordTooLarge
from quorumlog.log.format.kafka.errors import BatchTooLarge, InvalidRecord, InvalidTimestamp
from quorumlog.log.format.kafka.layout import (
    ALL_TIMES,
    FIELDS,
    NO_TIME,
    NULL,
    BodyFields,
    fields_of,
)
from quorumlog.log.format.kafka.work import HEADER, MAX_USUAL_HEADERS, RECORD, WorkMeter
from quorumlog.log.format.messages import MAX_TIME_BYTES, TIME_TAG, with_all_values, wrong_count
from quorumlog.log.format.record_forms import Fields, RecordForm, records_of
from quorumlog.types import NO_HEADERS, Buffer

_GROWTH_BYTES: Final = 8
"""The translation of a record is longer by at most this, and by this again for each header."""

_MAX_LENGTH_BYTES: Final = 4
_MAX_TIME_DELTA_BYTES: Final = 8
"""The longest usual varints. Java refuses a length of more than 5 bytes."""

_NO_HEADERS: Final = zigzag(0)

# The bytes before the content of the protobuf fields 1, 2 and 3, by the length of the content.
_FIRST: Final = Encodings(lambda length: b"\x0a" + varint(length))
_SECOND: Final = Encodings(lambda length: b"\x12" + varint(length))
_THIRD: Final = Encodings(lambda length: b"\x1a" + varint(length))

_IS_NULL: Final = b"\x18\x01"
"""The field 3 of a header with the value true: the header's value is null, and not empty."""


# -- checking --------------------------------------------------------------------------------------


def check(
    data: bytes, fields: BodyFields, max_record_bytes: int, max_batch_bytes: int, work: WorkMeter
) -> Generator[None, None, tuple[int, int] | None]:
    """Return the smallest and the largest time of a *usual* batch, which a node can store as it is.
    ``data`` has the decompressed records of the batch with ``fields``.

    The result is None for every other batch, valid or not. :func:`translate` then translates that
    one, or names its error. Two things hold for a usual batch:

    - The translation accepts it with the same limits, so every native reader can read it later.
    - Kafka's consumers read in it what they would read in its translation. So its varints are
      short, and each record has a time from 1970 on: one without would get the time of its append.
    """
    smallest_ms, largest_ms, last_time_delta = MAX_TIME_MS, 0, -1
    end = all_headers = 0
    last_headers, header_count = _NO_HEADERS, 0
    largest_size = 2 * (max_record_bytes - MAX_TIME_BYTES)
    try:
        for expected_delta in range(0, 2 * fields.record_count, 2):
            size, at = _read_short(data, end)
            end = at + (size >> 1)
            time_delta, at = _read_short(data, at + 1, _MAX_TIME_DELTA_BYTES)
            delta, at = _read_short(data, at)
            key, at = _read_short(data, at)
            value, at = _read_short(data, at + (key >> 1))
            signs = size | (key != NULL and key) | (value != NULL and value)
            if signs & 1 or delta != expected_delta or size > largest_size:
                return None
            headers = data[at + (value >> 1) : end]
            if headers != last_headers:
                last_headers, header_count = headers, _count_headers(headers)
            all_headers += header_count
            if time_delta != last_time_delta:
                last_time_delta, time_ms = time_delta, fields.base_time_ms + _signed(time_delta)
                smallest_ms, largest_ms = min(smallest_ms, time_ms), max(largest_ms, time_ms)
            if work.ends_slice(RECORD + header_count * HEADER):
                yield
    except (IndexError, ValueError):
        return None
    translated_bytes = len(data) + _GROWTH_BYTES * (fields.record_count + all_headers)
    if not end or end != len(data) or translated_bytes > max_batch_bytes:
        return None
    return (smallest_ms, largest_ms) if smallest_ms >= 0 and largest_ms <= MAX_TIME_MS else None


def _count_headers(data: bytes) -> int:
    """The number of headers in ``data``, the end of a record. Raises IndexError or ValueError
    unless they are usual."""
    count, at = _read_short(data, 0)
    if count >> 1 > MAX_USUAL_HEADERS:
        raise ValueError("too many headers")
    signs = count
    for _ in range(count >> 1):
        name, at = _read_short(data, at)
        data[at : at + (name >> 1)].decode()
        value, at = _read_short(data, at + (name >> 1))
        at += value >> 1
        signs |= name | (value != NULL and value)
    if signs & 1 or at != len(data):
        raise ValueError("wrong lengths")
    return count >> 1


def _read_short(data: bytes, at: int, max_bytes: int = _MAX_LENGTH_BYTES) -> tuple[int, int]:
    """As ``read_varint``, but raises ValueError for a varint of more than ``max_bytes``."""
    number = data[at]
    if number < 0x80:
        return number, at + 1
    if data[at + 1] < 0x80:
        return number - 0x80 + (data[at + 1] << 7), at + 2
    number, end = read_varint(data, at)
    if end - at > max_bytes:
        raise ValueError("a long varint")
    return number, end


def _signed(number: int) -> int:
    return ~(number >> 1) if number & 1 else number >> 1


# -- translating -----------------------------------------------------------------------------------


def translate(
    data: bytes,
    fields: BodyFields,
    max_record_bytes: int,
    max_batch_bytes: int,
    work: WorkMeter,
    times: range | None = ALL_TIMES,
) -> Generator[None, None, bytes]:
    """Return our body for ``data``, the decompressed records of the batch with ``fields``. This
    decides which records are valid. The result passes ``Limits.checked`` with the same limits.

    A slice never takes more memory than ``data`` has, so the lengths in a record are checked
    together, at its end.

    Args:
        times: the times that are accepted, a part of ``ALL_TIMES``. None: the records get no event
            time, whatever theirs is.

    Raises:
        RecordTooLarge: as for native producers, an event time counts as 8 bytes.
        BatchTooLarge, InvalidRecord, InvalidTimestamp
    """
    body, count, end = bytearray(), fields.record_count, 0
    # Neighbors often have the same time and the same headers.
    last_time_delta, time = -1, b""
    last_rest, headers, header_count, header_bytes = _NO_HEADERS, b"", 0, 0
    try:
        for number in range(count):
            size, at = read_varint(data, end)
            end = at + (size >> 1)
            time_delta, at = read_varint(data, at + 1)
            if time_delta != last_time_delta:
                last_time_delta = time_delta
                time = _time_field(fields.base_time_ms + _signed(time_delta), times)
            delta, at = read_varint(data, at)
            key, key_at = read_varint(data, at)
            value, value_at = read_varint(data, key_at + (key >> 1))
            signs = size | (key != NULL and key) | (value != NULL and value)
            if signs & 1 or delta != 2 * number:
                raise _malformed(number)
            key_bytes, value_bytes = key >> 1, value >> 1
            rest = data[value_at + value_bytes : end]
            if rest != last_rest:
                last_rest = rest
                headers, header_count, header_bytes = yield from _header_fields(rest, work)
            content_bytes = key_bytes + value_bytes + header_bytes + (MAX_TIME_BYTES if time else 0)
            if content_bytes > max_record_bytes:
                raise RecordTooLarge(content_bytes, max_record_bytes)

            record = b"" if key == NULL else _FIRST[key_bytes] + data[key_at : key_at + key_bytes]
            if value != NULL:
                record += _SECOND[value_bytes] + data[value_at : value_at + value_bytes]
            record += headers + time
            body += _FIRST[len(record)]
            body += record
            if work.ends_slice(RECORD + size + header_count * HEADER):
                _check_size(body, max_batch_bytes)
                yield
    except IndexError as error:
        raise InvalidRecord(f"the batch does not have {count} complete records") from error
    if end != len(data):
        raise InvalidRecord(f"the {count} records have {len(data)} bytes, their lengths say {end}")
    _check_size(body, max_batch_bytes)
    return bytes(body)


def _check_size(body: bytearray, max_batch_bytes: int) -> None:
    if len(body) > max_batch_bytes:
        raise BatchTooLarge(max_batch_bytes)


def _time_field(time_ms: int, times: range | None) -> bytes:
    """Return the field with a record's event time, or nothing if it has none."""
    if time_ms == NO_TIME or times is None:
        return b""
    if not times.start <= time_ms < times.stop:
        expected = "within the years 1 to 9999"
        if times != ALL_TIMES:
            expected = f"{times.start} to {times.stop - 1} by the settings of the topic"
        raise InvalidTimestamp(
            f"a timestamp must be {expected}, not {time_ms} milliseconds since 1970"
        )
    return varint(TIME_TAG) + zigzag(time_ms)


def _header_fields(data: bytes, work: WorkMeter) -> Generator[None, None, tuple[bytes, int, int]]:
    """Translate ``data``, the headers at the end of a record. Returns their fields, their number,
    and the size of their names and values."""
    signs, at = read_varint(data, 0)
    fields, count, size_bytes = bytearray(), signs >> 1, 0
    for _ in range(count):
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
        if count > MAX_USUAL_HEADERS and work.ends_slice(HEADER):
            yield
    if signs & 1 or at != len(data):
        raise InvalidRecord("the lengths of the headers do not match the length of their record")
    return bytes(fields), count, size_bytes


def _check_name(name: bytes) -> None:
    try:
        name.decode()
    except UnicodeDecodeError as error:
        raise InvalidRecord(f"the name of a header must be UTF-8, not {name[:40]!r}") from error


def _malformed(number: int) -> InvalidRecord:
    return InvalidRecord(f"record {number} of the batch has a negative length or a wrong offset")


# -- decoding --------------------------------------------------------------------------------------


def parse(bodies: Sequence[Buffer], counts: Sequence[int]) -> "ParsedBodies":
    """Decode stored bodies without compression, which have ``counts`` records.

    The leader has checked the records, and the reader their checksum. So this only makes sure that
    the lengths add up. Raises InvalidBatch.
    """
    parsed = ParsedBodies()
    for body, count in zip(bodies, counts, strict=True):
        fields = fields_of(body)
        if fields.record_count != count:
            raise wrong_count(count, fields.record_count)
        try:
            end = parsed.add(bytes(body), count, fields.base_time_ms)
        except (IndexError, UnicodeDecodeError) as error:
            raise _mismatch(count) from error
        if end != len(body):
            raise _mismatch(count)
    return parsed


class ParsedBodies:
    """As ``decoding.ParsedBody`` for the translation of the bodies, which takes twice as long in
    Python."""

    def __init__(self) -> None:
        self._values: list[bytes | None] = []
        self._keys: list[bytes | None] = []
        self._headers: list[Mapping[str, bytes]] = []
        self._times: list[int] = []

    def add(self, body: bytes, count: int, base_time_ms: int) -> int:
        """Add the records of ``body``, and return their end."""
        at = FIELDS.size
        last_time_delta, time_ms = 0, base_time_ms
        for _ in range(count):
            _, at = read_varint(body, at)
            time_delta, at = read_varint(body, at + 1)
            if time_delta != last_time_delta:
                last_time_delta, time_ms = time_delta, base_time_ms + _signed(time_delta)
            self._times.append(time_ms)
            _, at = read_varint(body, at)
            key, at = read_varint(body, at)
            self._keys.append(None if key == NULL else body[at : at + (key >> 1)])
            value, at = read_varint(body, at + (key >> 1))
            self._values.append(None if value == NULL else body[at : at + (value >> 1)])
            at += value >> 1
            headers, at = _read_headers(body, at) if body[at] else (NO_HEADERS, at + 1)
            self._headers.append(headers)
        return at

    def values(self, wanted: slice) -> Sequence[bytes | None]:
        return self._values[wanted]

    def headers(self, wanted: slice) -> Sequence[Mapping[str, bytes]]:
        return self._headers[wanted]

    def fields(self, wanted: slice) -> Fields:
        return self._values[wanted], self._keys[wanted], self._headers[wanted], self._times[wanted]

    def records(
        self, wanted: slice, offsets: Sequence[int], timestamps_ms: Sequence[int], form: RecordForm
    ) -> Iterator[Any]:
        return records_of(self.fields(wanted), offsets, timestamps_ms, form)


def _read_headers(data: bytes, at: int) -> tuple[Mapping[str, bytes], int]:
    """Return the headers that begin at ``at``, and their end. A null value is empty."""
    count, at = read_varint(data, at)
    headers = []
    for _ in range(count >> 1):
        number, at = read_varint(data, at)
        end = at + (number >> 1)
        name = data[at:end].decode()
        number, at = read_varint(data, end)
        end = at + (number >> 1)
        headers.append((name, data[at:end]))
        at = end
    return with_all_values(headers) or NO_HEADERS, at


def _mismatch(count: int) -> InvalidBatch:
    return InvalidBatch(f"the body does not have {count} complete records")
