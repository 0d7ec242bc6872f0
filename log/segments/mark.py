"""The mark of a segment: how far it is synced, and the state of the log at that point.

The two slots of the mark (:mod:`quorumlog.log.segments.slots`, magic ``QLM``, version 1) are at
bytes 4096 and 8192 of the segment file, little-endian:

======  ====  ===============  =================================================================
offset  size  field            meaning
======  ====  ===============  =================================================================
0       8     index            every batch through this one was on stable storage
8       8     byte_position    byte position after that batch
16      8     next_offset      offset after its records
24      8     term             its term
32      8     timestamp_ms     its timestamp
40      8     commit_floor     according to the owner, every batch through this one is committed
48      8     start_offset     every record before this offset was deleted
56      8     cleaned_to       compacted by all keys before this offset; 0: not compacted
64      8     horizon_offset   tombstones before this offset are in the compacted part …
72      8     horizon_ms       … since this time
80      8     is_closed        1: the log was closed after this batch
======  ====  ===============  =================================================================

In a segment without batches, index, next_offset, term and timestamp_ms are those of the last batch
before the segment.
"""

import struct
from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Final

from quorumlog._base.ports import File, Readable
from quorumlog.log.segments.slots import SlotPair
from quorumlog.types import Index, Offset, Term

_MAGIC = b"QLM\x01"
_MARK = struct.Struct("<11Q")

MARKS_START: Final = 4096
"""The byte position of the first slot."""

MARKS_END: Final = SlotPair(_MAGIC, MARKS_START, _MARK.size).end
"""The byte position after the pages of the mark."""


# Never changed, but not frozen: a flush creates one, and a frozen one is slow to create.
@dataclass(slots=True, unsafe_hash=True)
class Mark:
    """How far a segment is known to be durable.

    The mark is written after an fdatasync, and becomes durable with the next one. So it is exact
    after a crash of the process, and at most one flush behind after a power failure. It is never
    ahead.
    """

    index: Index
    byte_position: int
    next_offset: Offset
    term: Term
    timestamp_ms: int
    commit_floor: Index
    start_offset: Offset
    cleaned_to: int = 0
    horizon_offset: int = 0
    horizon_ms: int = 0
    is_closed: bool = False


_values_of: Final = attrgetter(*(each.name for each in fields(Mark)))
"""The fields of a mark are in the order of the format."""


class MarkPages:
    """The two slots that hold the mark of one segment."""

    def __init__(self) -> None:
        self._slots = SlotPair(_MAGIC, MARKS_START, _MARK.size)

    def load(self, file: Readable) -> Mark | None:
        payload = self._slots.load(file)
        return None if payload is None else _mark_of(payload)

    @property
    def slot_bytes(self) -> int:
        """The used bytes of the page of a slot."""
        return self._slots.slot_bytes

    def damaged(self, file: Readable) -> list[int]:
        """The byte positions of slots that were written and are invalid."""
        return self._slots.damaged(file)

    def store(self, file: File, mark: Mark) -> None:
        """Write ``mark``. The file must have been synced since the last ``store``."""
        self._slots.store(file, _MARK.pack(*_values_of(mark)))

    def store_again(self, file: File, mark: Mark) -> None:
        """Write the loaded ``mark`` again in the same slot, so that the next sync writes it to
        disk.

        After a failed sync, it may be readable without being on disk.
        """
        self._slots.store_again(file, _MARK.pack(*_values_of(mark)))


def _mark_of(payload: bytes) -> Mark:
    index, byte_position, next_offset, term, timestamp_ms, floor, start, *rest = _MARK.unpack(
        payload
    )
    cleaned_to, horizon_offset, horizon_ms, is_closed = rest
    return Mark(
        Index(index),
        byte_position,
        Offset(next_offset),
        Term(term),
        timestamp_ms,
        Index(floor),
        Offset(start),
        cleaned_to,
        horizon_offset,
        horizon_ms,
        bool(is_closed),
    )
