"""Builds the big-endian headers of many Kafka batches at once, one field at a time.

An assignment to a slice with a step copies one byte into every row, in a loop in C. For a header,
that takes a third of the time of ``Struct.pack``, and creates no integers.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple


class Field(NamedTuple):
    """The place of a number in a row."""

    at: int
    size_bytes: int


class Rows:
    """``count`` rows, each of which begins as a copy of ``template``."""

    __slots__ = ("_count", "_data", "_row_bytes")

    def __init__(self, template: bytes, count: int) -> None:
        self._data = bytearray(template) * count
        self._row_bytes = len(template)
        self._count = count

    def copy(self, field: Field, source: bytes, source_at: int) -> None:
        """Fill a field from ``source``, which has as many rows, with a little-endian number at byte
        ``source_at`` of each. Of a longer number, it takes the low bytes."""
        data, row_bytes, source_row_bytes = self._data, self._row_bytes, len(source) // self._count
        for at in reversed(range(field.at, field.at + field.size_bytes)):
            data[at::row_bytes] = source[source_at::source_row_bytes]
            source_at += 1

    def put(self, field: Field, numbers: Sequence[int]) -> None:
        """Fill a field with one number for each row."""
        self.copy(field, struct.pack(f"<{self._count}q", *numbers), 0)

    def split(self) -> tuple[bytes, ...]:
        return struct.Struct(f"{self._row_bytes}s" * self._count).unpack(self._data)
