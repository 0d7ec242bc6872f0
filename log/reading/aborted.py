"""The aborted transactions whose batches are still in a log, and how readers get past them.

The batches of several transactions may be interleaved. So an *aborted range* names a producer, and
only the batches of that producer in the range are aborted::

    offset     0    2    3    5    6
    batch      A    B    A    B    A        A aborts at offset 6, and begins again
    aborted    x         x                  the range is (A, 0, 6)

Readers get an aborted batch as they get one that compaction has removed: not at all. They get the
other batches without the flag TRANSACTIONAL, which clients of earlier releases would refuse.
"""

import struct
from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog.log.format.batch import HEADER_SIZE, TRANSACTIONAL, BatchHeader, toggle_transactional
from quorumlog.types import Buffer

_HEADER: Final = struct.Struct("<8xI20xQ8xQ14xB")
"""``body_length``, ``base_offset``, ``producer_id`` and ``flags`` of a checked header."""

_END_OFFSET: Final = attrgetter("end_offset")

_KNOWN_HOLES: Final = 8


class AbortedRange(NamedTuple):
    """The batches of a producer in ``[first_offset, end_offset)`` are aborted."""

    producer_id: int
    first_offset: int
    end_offset: int


class AbortedRanges:
    """The aborted ranges of one log, in the order of their ends.

    An object only grows. To forget ranges, its owner replaces it. So a read that takes the object
    before it waits for a disk or a bucket still knows all aborted batches that it gets.
    """

    def __init__(self, ranges: Iterable[AbortedRange] = ()) -> None:
        self._ranges: list[AbortedRange] = []
        self._by_producer: dict[int, list[AbortedRange]] = {}
        self._holes: list[range] = []
        """A cache of runs of offsets that have no record for readers, the last found at the end."""
        for each in ranges:
            self.add(each)

    def __len__(self) -> int:
        return len(self._ranges)

    def __iter__(self) -> Iterator[AbortedRange]:
        return iter(self._ranges)

    @property
    def end_offset(self) -> int:
        """No batch from this offset on is aborted."""
        return self._ranges[-1].end_offset if self._ranges else 0

    def add(self, aborted: AbortedRange) -> None:
        """``aborted`` must not overlap a known range of its producer."""
        for ranges in (self._ranges, self._by_producer.setdefault(aborted.producer_id, [])):
            if ranges and aborted.end_offset < ranges[-1].end_offset:
                insort(ranges, aborted, key=_END_OFFSET)
            else:
                ranges.append(aborted)

    def ending_after(self, offset: int) -> "AbortedRanges":
        """A copy without the ranges that have only offsets before ``offset``."""
        first = bisect_right(self._ranges, offset, key=_END_OFFSET)
        return AbortedRanges(self._ranges[first:])

    def contains(self, producer_id: int, offset: int) -> bool:
        """Whether the batch of this producer at ``offset`` is aborted. Costs O(log n)."""
        ranges = self._by_producer.get(producer_id, ())
        number = bisect_right(ranges, offset, key=_END_OFFSET)
        return number < len(ranges) and ranges[number].first_offset <= offset

    def has_batch(self, header: BatchHeader) -> bool:
        """Whether the batch with this header has aborted records."""
        is_transactional = bool(header.flags & TRANSACTIONAL)
        return is_transactional and self.contains(header.producer_id, header.base_offset)

    def for_readers(self, data: Buffer) -> Buffer:
        """The encoded batches ``data`` without the aborted ones, and without the flag.

        None of them may belong to an open transaction. If none has the flag, the result is ``data``
        itself.
        """
        view = memoryview(data)
        parts: list[Buffer] = []
        at = copied = 0
        while at < len(view):
            body_length, base_offset, producer_id, flags = _HEADER.unpack_from(view, at)
            body_at = at + HEADER_SIZE
            next_at = body_at + body_length
            if flags & TRANSACTIONAL:
                parts.append(view[copied:at])
                if self.contains(producer_id, base_offset):
                    copied = next_at
                else:
                    parts.append(toggle_transactional(view[at:body_at]))
                    copied = body_at
            at = next_at
        return b"".join((*parts, view[copied:])) if parts else data

    def note_hole(self, start: int, end: int) -> None:
        """Remember that a read has found no record in ``[start, end)``.

        A consumer that cannot be moved without a record asks for the same offset again, also after
        a timeout. Its next read then continues where this one has stopped.
        """
        apart = []
        for hole in self._holes:
            if hole.start <= end and start <= hole.stop:
                start, end = min(start, hole.start), max(end, hole.stop)
            else:
                apart.append(hole)
        self._holes = [*apart, range(start, end)]
        if len(self._holes) > _KNOWN_HOLES:
            self._holes.remove(min(apart, key=len))

    def end_of_hole(self, offset: int) -> int:
        """The end of the known hole that contains ``offset``, or else ``offset``."""
        for hole in self._holes:
            if offset in hole:
                return hole.stop
        return offset
