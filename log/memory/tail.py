"""The newest batches of a log in memory: all that are not written yet, and some written ones."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Final

from quorumlog.log.format.batch import HEADER_SIZE, Batch
from quorumlog.types import Index

_BASE_OFFSET: Final = attrgetter("header.base_offset")


class Tail:
    """Consecutive batches up to the end of the log, with their accumulated sizes.

    Not thread-safe: the lock of the log guards it. Returned lists are copies.
    """

    __slots__ = ("_batches", "_ends", "_gaps_end", "_start", "first_index")

    def __init__(self, next_index: Index) -> None:
        """Empty. The next batch has ``next_index``."""
        self.first_index: int = next_index
        self._batches: list[Batch] = []
        self._ends: list[int] = []
        self._start = 0
        self._gaps_end = 0
        """The index after the last GAP. Only a replica that catches up appends any."""

    def __len__(self) -> int:
        return len(self._batches)

    def append(self, batch: Batch) -> None:
        if batch.header.index_count != 1:
            self._gaps_end = batch.header.next_index
        size_bytes = HEADER_SIZE + len(batch.body)
        self._batches.append(batch)
        self._ends.append((self._ends[-1] if self._ends else self._start) + size_bytes)

    def extend(self, batches: Sequence[Batch]) -> int:
        """As :meth:`append`, for batches that cover one index each. Returns their size."""
        start = self._ends[-1] if self._ends else self._start
        sizes = [HEADER_SIZE + len(batch.body) for batch in batches]
        _, *ends = accumulate(sizes, initial=start)
        self._batches += batches
        self._ends += ends
        return sum(sizes)

    def get(self, index: int) -> Batch:
        """The batch that covers ``index``, which is in the tail."""
        return self._batches[self._number_of(index)]

    def bytes_between(self, begin_index: int, end_index: int) -> int:
        """Size of the batches ``begin_index`` to ``end_index - 1``, which are in the tail."""
        return self._end_before(end_index) - self._end_before(begin_index)

    def slice(self, first_index: int, last_index: int, max_bytes: int) -> list[Batch]:
        """Batches from ``first_index`` to ``last_index``, at most ``max_bytes``, but at least
        one."""
        begin = self._number_of(first_index)
        if first_index == last_index:
            return self._batches[begin : begin + 1]
        max_end = (self._ends[begin - 1] if begin else self._start) + max_bytes
        end = self._number_of(last_index) + 1
        if end > begin and self._ends[-1] > max_end:
            end = min(end, max(bisect_right(self._ends, max_end, lo=begin), begin + 1))
        return self._batches[begin:end]

    def slice_before(self, last_index: int, max_bytes: int) -> list[Batch]:
        """Batches that end with ``last_index``, at most ``max_bytes``, but at least one."""
        end = self._number_of(last_index) + 1
        from_byte = self._ends[end - 1] - max_bytes
        begin = 0
        if self._start < from_byte:
            begin = min(bisect_left(self._ends, from_byte, hi=end) + 1, end - 1)
        return self._batches[begin:end]

    def find_offset(self, offset: int) -> int | None:
        """Index of the last batch with a base offset at or before ``offset``, or None if it is not
        here."""
        if self._batches:
            # A consumer that keeps up asks for the last batch.
            last = self._batches[-1].header
            if last.base_offset <= offset:
                return last.index
        at = bisect_right(self._batches, offset, key=_BASE_OFFSET) - 1
        return None if at < 0 else self._batches[at].header.index

    def cut(self, index: int) -> None:
        """Remove the batches from ``index`` on. If ``index`` is before the tail, the tail becomes
        empty and continues there."""
        if index < self.first_index:
            self._start, self.first_index = 0, index
            self._batches, self._ends = [], []
            return
        number = self._number_of(index)
        del self._batches[number:]
        del self._ends[number:]

    def evict(self, written_index: int, keep_bytes: int) -> None:
        """Remove the oldest batches through ``written_index``, down to ``keep_bytes``.

        Does nothing until the excess is an eighth, because removing copies the remaining
        references.
        """
        if not self._ends:
            return
        excess = self._ends[-1] - self._start - keep_bytes
        if excess <= keep_bytes >> 3:
            return
        count = bisect_right(self._ends, self._start + excess - 1) + 1
        self._forget_first(min(count, self._number_of(written_index + 1)))

    def forget(self, written_index: int) -> None:
        """Remove the batches through ``written_index``, because they have expired, or their segment
        was compacted."""
        self._forget_first(min(self._number_of(written_index + 1), len(self._batches)))

    def _forget_first(self, count: int) -> None:
        if count > 0:
            first_index = self._batches[count - 1].header.next_index
            # One statement without a call, so that the exception of a signal handler cannot leave
            # it half done.
            self._start, self._batches, self._ends, self.first_index = (
                self._ends[count - 1],
                self._batches[count:],
                self._ends[count:],
                first_index,
            )

    def _end_before(self, index: int) -> int:
        at = self._number_of(index)
        return self._ends[at - 1] if at else self._start

    def _number_of(self, index: int) -> int:
        """The index in the list of the batch that covers ``index``. At the end of the log, the
        length of the list."""
        if self._gaps_end <= self.first_index:
            return index - self.first_index
        return bisect_right(self._batches, index, key=_next_index)


def _next_index(batch: Batch) -> int:
    return batch.header.next_index
