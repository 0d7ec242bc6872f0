"""The run: consecutive small batches of the same kind, whose headers are checked together.

A loop in Python has to find each batch, because only its header tells where the next one begins.
All else is done for a whole run in C: the headers are joined into a table, whose columns are their
fields. That takes half the time of checking each header in the loop.

A run only saves time. Its callers take single batches wherever there is none, and so report what is
wrong with a corrupt one.
"""

import struct
import sys
from array import array
from collections.abc import Container
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.batch import (
    HEADER_SIZE,
    INTACT_CRC,
    MAGIC,
    MAX_COPIED_BYTES,
    MAX_RECORDS_PER_BATCH,
)

MIN_BATCHES: Final = 32
"""Fewer batches are faster one by one."""
MIN_RUN_BYTES: Final = MIN_BATCHES * HEADER_SIZE
RETRY_BYTES: Final = 32 * 1024
"""After a search in vain, callers take this much as single batches. If the kinds of batches
alternate, a search at each would cost more than the batch."""

_LENGTH_AND_SHAPE: Final = struct.Struct("<8xI56xQ4x")

# The byte positions of fields in a header.
BODY_CRC_AT: Final = 4
_RECORD_COUNT_AT: Final = 12
INDEX_AT: Final = 16
TERM_AT: Final = 24
BASE_OFFSET_AT: Final = 32
TIMESTAMP_AT: Final = 40


class Run:
    """At least ``MIN_BATCHES`` RECORDS batches with intact headers.

    Attributes:
        table: the joined ``heads``.
        bodies: empty unless they were asked for. Then their checksums are verified.
        counts: the number of offsets of each batch.
        end: the byte after the last batch.
    """

    __slots__ = ("bodies", "counts", "end", "heads", "table")

    def __init__(self, heads: list[bytes], bodies: list[bytes], end: int) -> None:
        self.heads = heads
        self.bodies = bodies
        self.end = end
        self.table = b"".join(heads)
        self.counts = self.column(_RECORD_COUNT_AT, "I")

    def column(self, at: int, code: str) -> list[int]:
        """The field at byte ``at`` of each header. ``code`` is "I" for 4 bytes, and "Q" for 8."""
        words = array(code, self.table)
        numbers = words[at // words.itemsize :: HEADER_SIZE // words.itemsize]
        if sys.byteorder == "big":
            numbers.byteswap()
        return numbers.tolist()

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
        return not self.bodies or list(map(crc32c, self.bodies)) == self.column(BODY_CRC_AT, "I")


_MAGIC_BYTES: Final = tuple(enumerate(MAGIC.to_bytes(4, "little")))


def find_run(
    data: bytes, at: int, limit: int, max_batches: int, shapes: Container[int], *, with_bodies: bool
) -> Run | None:
    """The run from byte ``at`` on that ends by byte ``limit``, which must be within ``data``.

    Args:
        shapes: those that its batches may have (see ``PLAIN_SHAPE``). They must be valid ones of
            RECORDS batches.

    Returns:
        None if there are too few such batches, or one of them is corrupt.
    """
    heads: list[bytes] = []
    bodies: list[bytes] = []
    unpack = _LENGTH_AND_SHAPE.unpack
    try:
        for _ in range(max_batches):
            body_at = at + HEADER_SIZE
            head = data[at:body_at]
            length, shape = unpack(head)
            next_at = body_at + length
            if next_at > limit or length > MAX_COPIED_BYTES or shape not in shapes:
                break
            heads.append(head)
            if with_bodies:
                bodies.append(data[body_at:next_at])
            at = next_at
    except struct.error:
        pass  # the data ends before or inside this header
    if len(heads) < MIN_BATCHES:
        return None
    run = Run(heads, bodies, at)
    return run if run._is_intact() else None
