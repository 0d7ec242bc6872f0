"""Decodes Kafka's records straight into one list for each field, for native consumers.

That takes half the time of translating them and parsing the result. The leader has checked the
records (``check.py``), and the consumer their checksum. So this only makes sure that the lengths
add up. Varints are decoded inline, as in ``translation.py``, because this runs for every record.
"""

import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from quorumlog.errors import InvalidBatch
from quorumlog.log.format.compression import UNCOMPRESSED_KAFKA, inflate
from quorumlog.log.format.kafka.layout import FIELDS, NULL, fields_of
from quorumlog.log.format.kafka.work import WorkMeter, at_once
from quorumlog.runtime.varints import read_varint
from quorumlog.types import NO_HEADERS, Buffer

_TIME_AND_COUNT: Final = struct.Struct(">6xq22xi")
"""``base_time_ms`` and ``record_count`` of ``FIELDS``."""


class KafkaColumns(NamedTuple):
    """The fields of the records of some batches, each in the order of their offsets."""

    values: list[bytes | None]
    keys: list[bytes | None]
    headers: list[Mapping[str, bytes]]
    times: list[int]


def add_records(columns: KafkaColumns, body: Buffer, codec: int, record_count: int) -> int:
    """Add the records of a stored batch to ``columns``. Returns their size without compression.

    Raises:
        InvalidBatch: the body does not have ``record_count`` records, or cannot be decompressed.
        CodecUnavailable: the library of the codec is not installed.
    """
    if len(body) < FIELDS.size:
        fields_of(body)  # raises the error
    base_time_ms, count = _TIME_AND_COUNT.unpack_from(body)
    if count != record_count:
        raise InvalidBatch(
            f"the batch header says {record_count} records, but the body has {count}"
        )
    if codec in UNCOMPRESSED_KAFKA:
        data, at = bytes(body), FIELDS.size
    else:
        data, at = at_once(inflate(body, codec, WorkMeter())), 0
    try:
        end = _decode(columns, data, at, count, base_time_ms)
    except (IndexError, UnicodeDecodeError) as error:
        raise _mismatch(count) from error
    if end != len(data):
        raise _mismatch(count)
    return end - at


def _decode(columns: KafkaColumns, data: bytes, at: int, count: int, base_time_ms: int) -> int:
    """Add the ``count`` records from byte ``at`` on, and return their end. Varints are decoded
    inline, because calls would double the time. The lengths of records and their offsets are
    skipped."""
    values, keys, headers, times = columns
    last_time, time_ms = 0, base_time_ms
    for _ in range(count):
        # The length and the attributes.
        while data[at] > 0x7F:
            at += 1
        number = data[at + 2]
        if number < 0x80:
            at += 3
        else:
            number, at = read_varint(data, at + 2)
        if number != last_time:
            last_time = number
            time_ms = base_time_ms + (~(number >> 1) if number & 1 else number >> 1)
        times.append(time_ms)

        # The offset delta, and the key.
        while data[at] > 0x7F:
            at += 1
        number = data[at + 1]
        if number < 0x80:
            at += 2
        else:
            number, at = read_varint(data, at + 1)
        if number == NULL:
            keys.append(None)
        else:
            end = at + (number >> 1)
            keys.append(data[at:end])
            at = end

        # The value.
        number = data[at]
        if number < 0x80:
            at += 1
        elif (high := data[at + 1]) < 0x80:
            number += (high << 7) - 0x80
            at += 2
        else:
            number, at = read_varint(data, at)
        end = at + (number >> 1)
        values.append(None if number == NULL else data[at:end])

        if data[end]:
            of_record, at = _headers(data, end)
            headers.append(of_record)
        else:
            headers.append(NO_HEADERS)
            at = end + 1
    return at


def _headers(data: bytes, at: int) -> tuple[Mapping[str, bytes], int]:
    """Return the headers that begin at ``at``, and their end. The last of a name counts, and a null
    value is empty."""
    count, at = read_varint(data, at)
    headers = {}
    for _ in range(count >> 1):
        number, at = read_varint(data, at)
        end = at + (number >> 1)
        name = data[at:end].decode()
        number, at = read_varint(data, end)
        end = at + (number >> 1)
        headers[name] = data[at:end]
        at = end
    return headers or NO_HEADERS, at


def _mismatch(count: int) -> InvalidBatch:
    return InvalidBatch(f"the body does not have {count} complete records")
