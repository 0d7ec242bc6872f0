"""Finds the fields of an encoded protobuf message, without decoding or copying them.

A field begins with a *tag*: a varint that has the number of the field, and in its lowest three bits
the *wire type*, which tells how the length of the value is found. A *varint* has seven bits in each
byte, the lowest first, and the top bit is set in all bytes but the last.
"""

from collections.abc import Iterator
from typing import Final

from quorumlog.errors import InvalidArgument

_VARINT, _FIXED64, _LENGTH_DELIMITED, _FIXED32 = 0, 1, 2, 5
_LONGEST_VARINT: Final = 10


def fields_in(encoded: bytes, at: int, end: int) -> Iterator[tuple[int, tuple[int, int] | None]]:
    """Yield the number of each field in ``encoded[at:end]``, and where its content begins and ends.
    That is None for a field without a length, such as an integer.

    Raises:
        InvalidArgument: the message is malformed.
    """
    while at < end:
        tag, at = _varint(encoded, at, end)
        wire_type = tag & 7
        content = None
        if wire_type == _LENGTH_DELIMITED:
            length, begin = _varint(encoded, at, end)
            at = begin + length
            content = begin, at
        elif wire_type == _VARINT:
            _, at = _varint(encoded, at, end)
        elif wire_type in (_FIXED64, _FIXED32):
            at += 8 if wire_type == _FIXED64 else 4
        else:
            raise InvalidArgument(f"a field of a request has the wire type {wire_type}")
        if at > end:
            raise InvalidArgument("a request ends within a field")
        yield tag >> 3, content


def _varint(encoded: bytes, at: int, end: int) -> tuple[int, int]:
    """Return the number at ``at``, and the byte position after it."""
    value = 0
    for byte_position in range(at, min(end, at + _LONGEST_VARINT)):
        byte = encoded[byte_position]
        value |= (byte & 0x7F) << 7 * (byte_position - at)
        if byte < 0x80:
            return value, byte_position + 1
    raise InvalidArgument("a request has a number that does not end")
