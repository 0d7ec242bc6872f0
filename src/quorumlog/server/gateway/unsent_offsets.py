"""The offsets of one partition that a group member has yet to get. It does no I/O."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import chain, pairwise
from operator import attrgetter
from typing import Final, NamedTuple

_NO_END: Final = 2**63 - 1
_START: Final = attrgetter("start")


class Run(NamedTuple):
    """Consecutive records. Each also stands for the removed offsets after it, up to ``end``, so
    that compaction does not multiply the ranges."""

    offsets: Sequence[int]
    end: int

    def span(self, index: int) -> range:
        is_last = index + 1 == len(self.offsets)
        return range(self.offsets[index], self.end if is_last else self.offsets[index + 1])


class UnsentOffsets:
    """Sorted ranges that do not touch, of which the last has no end. Those before it are postponed
    records, or gaps that the previous owner has left."""

    def __init__(self, committed: int) -> None:
        self._ranges = [range(committed, _NO_END)]

    @property
    def first(self) -> int:
        return self._ranges[0].start

    @property
    def gap_count(self) -> int:
        return len(self._ranges) - 1

    def skip(self, finished: range) -> None:
        """Remove offsets above all that were taken or skipped."""
        start = self._ranges.pop().start
        if start < finished.start:
            self._ranges.append(range(start, finished.start))
        self._ranges.append(range(finished.stop, _NO_END))

    def take(self, offsets: Sequence[int], next_offset: int, count: int) -> list[Run]:
        """Remove and return up to ``count`` of ``offsets``. They must include all records from
        ``first`` to ``next_offset``."""
        runs = []
        while count and self.first < next_offset:
            head = self._ranges[0]
            begin = bisect_left(offsets, head.start)
            stop = min(bisect_left(offsets, head.stop), begin + count)
            end = min(head.stop, offsets[stop] if stop < len(offsets) else next_offset)
            if begin < stop:
                runs.append(Run(offsets[begin:stop], end))
                count -= stop - begin
            if end < head.stop:
                self._ranges[0] = range(end, head.stop)
            else:
                del self._ranges[0]
        return runs

    def put_back(self, span: range) -> None:
        """Add the span of a record that was taken."""
        ranges = self._ranges
        at = bisect_left(ranges, span.start, key=_START)
        if ranges[at].start == span.stop:
            span = range(span.start, ranges.pop(at).stop)
        if at and ranges[at - 1].stop == span.start:
            ranges[at - 1] = range(ranges[at - 1].start, span.stop)
        else:
            ranges.insert(at, span)

    def progress(self, unacknowledged: Iterable[range]) -> tuple[int, list[range]]:
        """Return the first unfinished offset, and the finished ranges above it."""
        unfinished = sorted(chain(self._ranges, unacknowledged), key=_START)
        finished = [range(a.stop, b.start) for a, b in pairwise(unfinished) if a.stop < b.start]
        return unfinished[0].start, finished
