"""The integers of variable length that protobuf and Kafka use.

A *varint* has seven bits in each byte, the lowest first, and the eighth bit says that another byte
follows. *Zigzag* maps 0, -1, 1, -2 to 0, 1, 2, 3, so that small negative numbers are short too.

Nearly all varints are sizes of one or two bytes, so those have their own branches: without the
compiled loops (``log/format/loops``), these functions run for each field of each record.
"""

from collections.abc import Callable
from typing import Final

_LATER_SHIFTS: Final = tuple(range(14, 70, 7))
"""For the third byte of a varint, up to the tenth and last."""
_MAX_KNOWN: Final = 1 << 14
""":class:`Encodings` keeps the numbers whose absolute value is below this."""

_ONE_BYTE: Final = tuple(bytes([number]) for number in range(0x80))


def varint(number: int) -> bytes:
    """Encode ``number``. Raises ValueError if it is negative."""
    if 0 <= number < 0x80:
        return _ONE_BYTE[number]
    if number < 1 << 14:
        return bytes((number & 0x7F | 0x80, number >> 7))
    if number < 1 << 21:
        return bytes((number & 0x7F | 0x80, number >> 7 & 0x7F | 0x80, number >> 14))
    parts = []
    while number > 0x7F:
        parts.append(number & 0x7F | 0x80)
        number >>= 7
    parts.append(number)
    return bytes(parts)


def zigzag(number: int) -> bytes:
    return varint(number * 2 if number >= 0 else ~number * 2 + 1)


def read_varint(data: bytes | memoryview, at: int) -> tuple[int, int]:
    """Return the number that begins at byte ``at``, and where it ends. Raises IndexError if it does
    not end."""
    number = data[at]
    if number < 0x80:
        return number, at + 1
    byte = data[at + 1]
    number += (byte << 7) - 0x80
    if byte < 0x80:
        return number, at + 2
    at += 2
    for shift in _LATER_SHIFTS:
        byte = data[at]
        at += 1
        # The subtraction removes the continuation bit of the previous byte.
        number += (byte - 1) << shift
        if byte < 0x80:
            return number, at
    raise IndexError("a varint is too long")


class Encodings(dict[int, bytes]):
    """The results of ``encode``, kept for small numbers. A lookup is much faster than a call."""

    def __init__(self, encode: Callable[[int], bytes]) -> None:
        self._encode = encode

    def __missing__(self, number: int) -> bytes:
        encoded = self._encode(number)
        if -_MAX_KNOWN < number < _MAX_KNOWN:
            self[number] = encoded
        return encoded
