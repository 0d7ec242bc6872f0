"""Finds the fields of an encoded protobuf message, without decoding or copying them.

A field begins with a *tag*: a varint that has the number of the field, and in its lowest three bits
the *wire type*, which tells how the length of the value is found.
"""

from collections.abc import Iterator
from typing import Final

from quorumlog._base.runtime.varints import read_varint
from quorumlog.errors import InvalidArgument

_VARINT, _FIXED64, _LENGTH_DELIMITED, _FIXED32 = 0, 1, 2, 5
_ENDLESS: Final = "a request has a number that does not end"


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
    try:
        number, after = read_varint(encoded, at)
    except IndexError:
        raise InvalidArgument(_ENDLESS) from None
    if after > end:
        raise InvalidArgument(_ENDLESS)
    return number, after
