"""Decodes the usual encodings of records without protobuf, by cutting slices out of a batch.

Readers use it because protobuf makes an object for each record, and parses the whole batch first.
The usual record has these fields in this order, and each may be missing:

    0A size | 0A size key | 12 size value | 48 time
    record  | key         | value         | event time

A size is a varint, and the time a zigzag varint (``runtime/varints.py``).

Other valid encodings (headers, another order of fields, unknown fields, long varints) raise
:class:`Unusual`. Then protobuf decodes them.
"""

from typing import Final

from quorumlog.log.format.messages import KEY_TAG, MAX_TIME_BYTES, RECORD_TAG, TIME_TAG, VALUE_TAG
from quorumlog.runtime.varints import read_varint

_MAX_VARINT_BYTES: Final = 4
"""Enough for any length in a body of 4 MiB."""


class Unusual(Exception):
    """The encoding is not a usual one. It may be damaged."""


def cut_record(
    data: bytes, at: int, length: int
) -> tuple[int, bytes | None, bytes | None, int | None]:
    """The end of the record at ``at``, its key, value and event time. For lengths below 16 KiB.

    Varints are decoded inline, because a call for each would cost as much as everything else.

    Raises:
        Unusual, IndexError: protobuf has to decode the record.
    """
    if data[at] != RECORD_TAG:
        raise Unusual
    size = data[at + 1]
    at += 2
    if size > 0x7F:
        high = data[at]
        if high > 0x7F:
            raise Unusual
        # The second byte of the varint. 0x80 was the bit of the first one that announced it.
        size += (high << 7) - 0x80
        at += 1
    end = at + size
    if end > length:
        raise Unusual
    key = value = None
    tag = data[at] if at < end else 0
    if tag == KEY_TAG:
        size = data[at + 1]
        at += 2
        if size > 0x7F:
            high = data[at]
            if high > 0x7F:
                raise Unusual
            size += (high << 7) - 0x80
            at += 1
        key = data[at : at + size]
        at += size
        tag = data[at] if at < end else 0
    if tag == VALUE_TAG:
        size = data[at + 1]
        at += 2
        if size > 0x7F:
            high = data[at]
            if high > 0x7F:
                raise Unusual
            size += (high << 7) - 0x80
            at += 1
        value = data[at : at + size]
        at += size
    if at == end:
        return end, key, value, None
    if data[at] != TIME_TAG:  # usually headers, for which this saves a call
        raise Unusual
    return end, key, value, cut_time(data[at:end])


def cut_time(rest: bytes) -> int:
    """The event time in ``rest``, the bytes of a record after its value.

    Raises:
        Unusual: ``rest`` is not exactly this field.
    """
    if not 2 <= len(rest) <= MAX_TIME_BYTES or rest[0] != TIME_TAG:
        raise Unusual
    number = rest[-1]
    if number > 0x7F:
        raise Unusual
    # The end is known, so this goes from the highest bits down, faster than `read_varint`.
    for byte in rest[-2:0:-1]:
        if byte < 0x80:
            raise Unusual
        number = number * 0x80 + (byte - 0x80)
    return ~(number >> 1) if number & 1 else number >> 1


def cut_field(data: bytes, at: int, length: int, tag: int = RECORD_TAG) -> tuple[int, int]:
    """Beginning and end of the content of the field at ``at``.

    Raises:
        Unusual, IndexError: it is not a field with this tag, or does not end within ``length``.
    """
    if data[at] != tag:
        raise Unusual
    size, begin = read_varint(data, at + 1)
    if begin - (at + 1) > _MAX_VARINT_BYTES or begin + size > length:
        raise Unusual
    return begin, begin + size
