"""The run: consecutive small batches of the same kind, whose headers are checked together.

A loop in Python has to find each batch, because only its header tells where the next one begins.
All else is done for a whole run in C: one call of ``struct`` cuts out the headers and the bodies,
and the headers are joined into a table, whose columns are their fields.

A run only saves time. Its callers take single batches wherever there is none, and so report what is
wrong with a corrupt one.
"""

import struct
import sys
from array import array
from collections.abc import Container, Iterable, Sequence
from itertools import repeat
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.batch import (
    HEADER_SIZE,
    INTACT_CRC,
    MAGIC,
    MAX_COPIED_BYTES,
    MAX_RECORDS_PER_BATCH,
)
from quorumlog.runtime.varints import Encodings
from quorumlog.types import Buffer

MIN_BATCHES: Final = 32
"""Fewer batches are faster one by one."""
MIN_RUN_BYTES: Final = MIN_BATCHES * HEADER_SIZE
RETRY_BYTES: Final = 32 * 1024
"""After a search in vain, callers take at least this much as single batches. If the kinds of
batches alternate, a search at each would cost more than the batch."""

_LENGTH_AND_SHAPE: Final = struct.Struct("<8xI56xQ")

# The byte positions of fields in a header.
BODY_CRC_AT: Final = 4
_RECORD_COUNT_AT: Final = 12
INDEX_AT: Final = 16
TERM_AT: Final = 24
BASE_OFFSET_AT: Final = 32
TIMESTAMP_AT: Final = 40


# Formats of `struct`, by the length that completes them.
_HEAD_AND_BODY: Final = Encodings(lambda length: b"%ds%ds" % (HEADER_SIZE, length))
_HEAD: Final = Encodings(lambda length: b"%ds%dx" % (HEADER_SIZE, length))
_WHOLE: Final = Encodings(lambda length: b"%ds" % length)


def cut(
    data: Buffer, lengths: Iterable[int], formats: Encodings = _WHOLE, at: int = 0
) -> tuple[bytes, ...]:
    """Cut consecutive parts of these small lengths out of ``data``, in one call."""
    return struct.Struct(b"".join(map(formats.__getitem__, lengths))).unpack_from(data, at)


class Run:
    """At least ``MIN_BATCHES`` RECORDS batches with intact headers.

    Attributes:
        table: the joined ``heads``.
        bodies: empty unless they were asked for. Then their checksums are verified.
        lengths: of the bodies.
        counts: the number of offsets of each batch.
        end: the byte after the last batch.
    """

    __slots__ = ("_words", "bodies", "counts", "end", "heads", "lengths", "table")

    def __init__(
        self, data: Buffer, at: int, lengths: list[int], end: int, with_bodies: bool
    ) -> None:
        parts = cut(data, lengths, _HEAD_AND_BODY if with_bodies else _HEAD, at)
        self.heads: Sequence[bytes] = parts[::2] if with_bodies else parts
        self.bodies: Sequence[bytes] = parts[1::2] if with_bodies else ()
        self.lengths = lengths
        self.end = end
        self.table = b"".join(self.heads)
        self._words = {code: array(code, self.table) for code in "IQ"}
        self.counts = self.column(_RECORD_COUNT_AT, "I").tolist()

    def column(self, at: int, code: str) -> "array[int]":
        """The field at byte ``at`` of each header. ``code`` is "I" for 4 bytes, and "Q" for 8."""
        words = self._words[code]
        numbers = words[at // words.itemsize :: HEADER_SIZE // words.itemsize]
        if sys.byteorder == "big":
            numbers.byteswap()
        return numbers

    def _is_intact(self) -> bool:
        first, count = self.heads[0], len(self.heads)
        # A header ends with its own CRC, so all intact ones change a running CRC in the same way.
        # One call therefore verifies the checksums of all.
        if crc32c(first) != INTACT_CRC or crc32c(self.table) != crc32c(first * count):
            return False
        if any(self.table[at::HEADER_SIZE].count(byte) < count for at, byte in _MAGIC_BYTES):
            return False
        counts = self.counts
        if counts.count(1) < count and not 0 < min(counts) <= max(counts) <= MAX_RECORDS_PER_BATCH:
            return False
        if not self.bodies:
            return True
        return list(map(crc32c, self.bodies)) == self.column(BODY_CRC_AT, "I").tolist()


_MAGIC_BYTES: Final = tuple(enumerate(MAGIC.to_bytes(4, "little")))


def find_run(
    data: Buffer,
    at: int,
    limit: int,
    max_batches: int,
    shapes: Container[int],
    *,
    with_bodies: bool,
) -> Run | None:
    """The run from byte ``at`` on that ends by byte ``limit``, which must be within ``data``.

    Args:
        shapes: those that its batches may have (see ``PLAIN_SHAPE``). They must be valid ones of
            RECORDS batches.

    Returns:
        None if there are too few such batches, or one of them is corrupt.
    """
    lengths: list[int] = []
    unpack, end, last_at = _LENGTH_AND_SHAPE.unpack_from, at, limit - HEADER_SIZE
    for _ in repeat(None, max_batches):
        if end > last_at:
            break
        length, shape = unpack(data, end)
        if length > MAX_COPIED_BYTES or shape not in shapes:
            break
        lengths.append(length)
        end += HEADER_SIZE + length
    if lengths and end > limit:
        end -= HEADER_SIZE + lengths.pop()
    if len(lengths) < MIN_BATCHES:
        return None
    run = Run(data, at, lengths, end, with_bodies)
    return run if run._is_intact() else None
