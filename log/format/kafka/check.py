"""Checks Kafka's records without translating them, so that a node can store them as they are.

This loop decides how many records a node accepts in a second. So it only recognizes the *usual*
batch, and copies nothing but headers. It raises ``Unusual`` for every other batch, valid or not,
and ``translation.py`` then translates that one, or names its error. Two things hold for a usual
batch, and the fuzz target compares the modules:

- The translation accepts it with the same limits, so every native reader can read it later.
- Kafka's consumers read in it what they would read in its translation. So its varints are short,
  and each record has a time from 1970 on: a record without one would get the time of its append.

Neighbors often have the same *shape*: their varints have the same widths, their keys the same
length, and they have no headers. One ``struct`` then reads all numbers of a record, which halves
the time. Such records are a *run*.
"""

import struct
from collections.abc import Callable, Generator
from functools import cache
from typing import Final, NamedTuple

from quorumlog.log.format.kafka.layout import NULL, BodyFields
from quorumlog.log.format.kafka.work import HEADER, RECORD, WorkMeter
from quorumlog.log.format.messages import MAX_TIME_BYTES
from quorumlog.log.format.record_cut import Unusual
from quorumlog.runtime.varints import read_varint, zigzag
from quorumlog.scalars import MAX_TIME_MS

_GROWTH_BYTES: Final = 8
"""The translation of a record is longer by at most this, and by this again for each header."""

_MAX_LENGTH_BYTES: Final = 4
_MAX_TIME_DELTA_BYTES: Final = 8
"""The longest usual varints. Java refuses a length of more than 5 bytes."""

_MAX_HEADERS: Final = 1000
_RECORDS_PER_STEP: Final = 512
"""A step has this number of records, or ends when it has checked ``_MAX_HEADERS`` headers."""

_MIN_RUN: Final = 16
_RECORDS_WITHOUT_RUN: Final = 128
"""A shorter run is not worth its start. After one, this number of records is checked one by one."""

_ONE_BYTE_END: Final = 64
_TWO_BYTES_END: Final = 8192
"""The zigzag varints of the numbers below these have one byte, and at most two."""

_SECOND_BYTE: Final = [(byte << 7) - 0x80 for byte in range(0x80)]
"""What the last of two bytes adds to a varint. 0x80 was the bit that announced it."""


def check(
    data: bytes, fields: BodyFields, max_record_bytes: int, max_batch_bytes: int, work: WorkMeter
) -> Generator[None, None, tuple[int, int]]:
    """Check ``data``, the decompressed records of the batch with ``fields``, and return their
    smallest and their largest time. Raises Unusual."""
    walk = _Walk(data, max_record_bytes)
    count = fields.record_count
    try:
        while walk.records < count:
            if count - walk.records < _MIN_RUN:
                cost = walk.step(count)
            else:
                stop = min(count, walk.records + _RECORDS_PER_STEP)
                in_run = walk.run(stop)
                cost = in_run * RECORD
                if in_run < _MIN_RUN:
                    cost += walk.step(min(stop, walk.records + _RECORDS_WITHOUT_RUN))
            if work.ends_slice(cost):
                yield
    except IndexError as error:
        raise Unusual from error
    translated_bytes = len(data) + _GROWTH_BYTES * (count + walk.headers)
    if walk.end != len(data) or translated_bytes > max_batch_bytes:
        raise Unusual
    smallest_ms = fields.base_time_ms + min(walk.time_deltas)
    largest_ms = fields.base_time_ms + max(walk.time_deltas)
    if smallest_ms < 0 or largest_ms > MAX_TIME_MS:
        raise Unusual
    return smallest_ms, largest_ms


class _Walk:
    """A walk through the records of one batch.

    Attributes:
        records: the number of records that are checked.
        headers: the number of their headers.
        end: the byte position after them.
        time_deltas: some of their time deltas, with the smallest and the largest one.
    """

    __slots__ = ("_data", "_largest_size", "end", "headers", "records", "time_deltas")

    def __init__(self, data: bytes, max_record_bytes: int) -> None:
        self._data = data
        self._largest_size = 2 * (max_record_bytes - MAX_TIME_BYTES)
        self.records = self.headers = self.end = 0
        self.time_deltas: list[int] = []

    def run(self, stop: int) -> int:
        """Check the next records as long as they have the shape of the first, at most up to number
        ``stop``. Return their number, which may be 0. Raises IndexError."""
        data, end, first = self._data, self.end, self.records
        shape = _shape_at(data, end, first)
        if shape is None or self._largest_size < 2 * _TWO_BYTES_END:
            return 0
        read, sizes, value_sizes = shape.read, shape.sizes, shape.value_sizes
        key_number, size_bytes, other_bytes = shape.key_number, shape.size_bytes, shape.other_bytes
        deltas = _small_numbers(shape.delta_bytes).encodings[first:stop]
        last_time = expected_delta = -1
        is_complete = False
        try:
            for expected_delta in deltas:
                size, time, delta, key, value = read(data, end)
                size = sizes[size]
                if delta != expected_delta or key != key_number:
                    break
                next_end = end + size_bytes + size
                # The last byte is the number of headers.
                if size - value_sizes[value] != other_bytes or data[next_end - 1]:
                    break
                if time != last_time:
                    self.time_deltas.append(shape.times[time])
                    last_time = time
                end = next_end
            else:
                is_complete = True
        except (KeyError, struct.error):
            pass  # a number has another width or is negative, or the data ends
        checked = len(deltas) if is_complete else deltas.index(expected_delta)
        self.records += checked
        self.end = end
        return checked

    def step(self, stop: int) -> int:
        """Check the next records, at most up to number ``stop``, and return the estimated cost.

        Raises Unusual or IndexError. This is one long function, and decodes varints of one or two
        bytes inline, because calls would double the time. The numbers stay zigzag numbers, which
        are twice their value. ``signs`` collects the lowest bits of the lengths.
        """
        data, end, largest_size, second = self._data, self.end, self._largest_size, _SECOND_BYTE
        times = []
        last_time, last_headers, header_count = -1, None, 0
        signs = headers = checked_headers = expected_delta = 0
        for expected_delta in range(2 * self.records, 2 * stop, 2):
            # The length of the record. `at` then skips its byte of attributes, too.
            size = data[end]
            if size < 0x80:
                at = end + 2
            elif (high := data[end + 1]) < 0x80:
                size += second[high]
                at = end + 3
            else:
                size, at = _read(data, end, _MAX_LENGTH_BYTES)
                at += 1
            end = at - 1 + (size >> 1)

            # The time delta.
            number = data[at]
            if number < 0x80:
                at += 1
            elif (high := data[at + 1]) < 0x80:
                number += second[high]
                at += 2
            else:
                number, at = _read(data, at, _MAX_TIME_DELTA_BYTES)
            if number != last_time:
                last_time = number
                times.append(~(number >> 1) if number & 1 else number >> 1)

            # The offset delta.
            number = data[at]
            if number < 0x80:
                at += 1
            elif (high := data[at + 1]) < 0x80:
                number += second[high]
                at += 2
            else:
                number, at = _read(data, at, _MAX_LENGTH_BYTES)
            if number != expected_delta or size > largest_size:
                raise Unusual

            # The key.
            number = data[at]
            if number == NULL:
                at += 1
            elif number < 0x80:
                signs |= number
                at += 1 + (number >> 1)
            else:
                number, at = _read(data, at, _MAX_LENGTH_BYTES)
                signs |= number
                at += number >> 1

            # The value.
            number = data[at]
            if number < 0x80:
                at += 1
                if number == NULL:
                    number = 0
            elif (high := data[at + 1]) < 0x80:
                number += second[high]
                at += 2
            else:
                number, at = _read(data, at, _MAX_LENGTH_BYTES)
            at += number >> 1
            signs |= size | number

            # The rest of the record is its headers, or the number 0.
            if data[at] or at + 1 != end:
                rest = data[at:end]
                if rest != last_headers:
                    last_headers, header_count = rest, _count_headers(rest)
                    checked_headers += header_count
                headers += header_count
                if checked_headers >= _MAX_HEADERS:
                    break
        if signs & 1:
            raise Unusual
        checked = expected_delta // 2 + 1 - self.records
        self.records += checked
        self.headers += headers
        self.end = end
        self.time_deltas += times if len(times) < 3 else (min(times), max(times))
        return checked * RECORD + checked_headers * HEADER


class _Numbers(NamedTuple):
    """The zigzag varints of one width, each as the little-endian integer that its bytes are.

    Attributes:
        encodings: those of 0, 1, 2 and so on. Numbers that have a shorter varint have -1 here.
        values: the number for each encoding that is not negative.
    """

    encodings: list[int]
    values: dict[int, int]


@cache
def _small_numbers(width: int) -> _Numbers:
    numbers = range(_ONE_BYTE_END) if width == 1 else range(_ONE_BYTE_END, _TWO_BYTES_END)
    values = {int.from_bytes(zigzag(number), "little"): number for number in numbers}
    return _Numbers([-1] * numbers.start + list(values), values)


class _Shape(NamedTuple):
    """What the records of a run have in common.

    Attributes:
        read: returns the encodings of the length, the time delta, the offset delta, the length of
            the key and that of the value, for the record at a byte position.
        sizes, times, value_sizes: the numbers for three of these encodings.
        key_number: the length of the key, as a zigzag number.
        size_bytes, delta_bytes: the widths of the length and of the offset delta.
        other_bytes: the length of a record without the bytes of its value.
    """

    read: Callable[[bytes, int], tuple[int, ...]]
    sizes: dict[int, int]
    times: dict[int, int]
    value_sizes: dict[int, int]
    key_number: int
    size_bytes: int
    delta_bytes: int
    other_bytes: int


def _shape_at(data: bytes, at: int, record: int) -> _Shape | None:
    """Guess the shape of the record with this number, which begins at ``at``. A wrong guess only
    ends the run, which checks every byte that it relies on."""
    size_bytes = 1 if data[at] < 0x80 else 2
    at += size_bytes + 1
    time_bytes = 1 if data[at] < 0x80 else 2
    delta_bytes = 1 if record < _ONE_BYTE_END else 2
    at += time_bytes + delta_bytes
    key_number = data[at]
    if record >= _TWO_BYTES_END or key_number >= 0x80 or (key_number & 1 and key_number != NULL):
        return None
    value_bytes = 1 if data[at + 1 + (key_number >> 1)] < 0x80 else 2
    return _shape(size_bytes, time_bytes, delta_bytes, key_number, value_bytes)


@cache
def _shape(
    size_bytes: int, time_bytes: int, delta_bytes: int, key_number: int, value_bytes: int
) -> _Shape:
    """The shape with these widths of varints. There are about a thousand."""
    key_bytes = key_number >> 1
    code = {1: "B", 2: "H"}
    numbers = (
        f"<{code[size_bytes]}x{code[time_bytes]}{code[delta_bytes]}B{key_bytes}x{code[value_bytes]}"
    )
    return _Shape(
        read=struct.Struct(numbers).unpack_from,
        sizes=_small_numbers(size_bytes).values,
        times=_small_numbers(time_bytes).values,
        value_sizes=_small_numbers(value_bytes).values,
        key_number=key_number,
        size_bytes=size_bytes,
        delta_bytes=delta_bytes,
        # The attributes, the length of the key and the number of headers have one byte each.
        other_bytes=3 + time_bytes + delta_bytes + key_bytes + value_bytes,
    )


def _count_headers(data: bytes) -> int:
    """Check ``data``, the headers at the end of a record, and return their number."""
    count, at = _read(data, 0, _MAX_LENGTH_BYTES)
    if count >> 1 > _MAX_HEADERS:
        raise Unusual
    signs = count
    for _ in range(count >> 1):
        # The name.
        number = data[at]
        if number < 0x80:
            at += 1
        else:
            number, at = _read(data, at, _MAX_LENGTH_BYTES)
        signs |= number
        name = data[at : at + (number >> 1)]
        if not name.isascii():
            try:
                name.decode()
            except UnicodeDecodeError as error:
                raise Unusual from error
        at += number >> 1

        # The value.
        number = data[at]
        if number < 0x80:
            at += 1
        else:
            number, at = _read(data, at, _MAX_LENGTH_BYTES)
        if number != NULL:
            signs |= number
            at += number >> 1
    if signs & 1 or at != len(data):
        raise Unusual
    return count >> 1


def _read(data: bytes, at: int, max_bytes: int) -> tuple[int, int]:
    """As ``read_varint``, but raises Unusual for a varint of more than ``max_bytes``."""
    number, end = read_varint(data, at)
    if end - at > max_bytes:
        raise Unusual
    return number, end
