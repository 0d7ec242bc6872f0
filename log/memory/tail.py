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

    Not thread-safe: the lock of the log guards it, except in :meth:`batches_at`. Returned lists
    are copies.

    Attributes:
        first_index: the index of the first batch, or of the next one if there is none.
    """

    __slots__ = ("_bounds", "_gaps_end", "batches", "first_index")

    def __init__(self, first_index: Index, batches: Sequence[Batch] = ()) -> None:
        self.first_index: int = first_index
        self.batches = list(batches)
        self._bounds = list(accumulate((batch.size_bytes for batch in batches), initial=0))
        """``batches[n]`` takes the bytes from ``_bounds[n]`` to ``_bounds[n + 1]``. Only the
        differences have a meaning."""
        self._gaps_end: int = max(
            (batch.header.next_index for batch in batches if batch.header.index_count != 1),
            default=0,
        )
        """The index after the last GAP. Only a replica that catches up appends any."""

    def __len__(self) -> int:
        return len(self.batches)

    def size_bytes(self) -> int:
        return self._bounds[-1] - self._bounds[0]

    def extend(self, batches: Sequence[Batch]) -> int:
        """Add the next batches, and return their size. :meth:`cut` undoes an interrupted call."""
        begin = end = self._bounds[-1]
        for batch in batches:
            if batch.header.index_count != 1:
                self._gaps_end = batch.header.next_index
            end += HEADER_SIZE + len(batch.body)
            self._bounds.append(end)
        self.batches += batches
        return end - begin

    def get(self, index: int) -> Batch:
        """The batch that covers ``index``, which is in the tail."""
        return self.batches[self._number_of(index)]

    def bytes_between(self, begin_index: int, end_index: int) -> int:
        """Size of the batches ``begin_index`` to ``end_index - 1``, which are in the tail."""
        return self._bounds[self._number_of(end_index)] - self._bounds[self._number_of(begin_index)]

    def slice(self, first_index: int, last_index: int, max_bytes: int) -> list[Batch]:
        """Batches from ``first_index`` to ``last_index``, at most ``max_bytes``, but at least
        one."""
        if self._gaps_end <= self.first_index:
            begin, end = first_index - self.first_index, last_index - self.first_index + 1
        else:
            begin, end = self._number_of(first_index), self._number_of(last_index) + 1
        bounds = self._bounds
        if end > begin + 1 and bounds[-1] - bounds[begin] > max_bytes:
            fitting = bisect_right(bounds, bounds[begin] + max_bytes, lo=begin) - 1
            end = min(end, max(fitting, begin + 1))
        return self.batches[begin:end]

    def slice_before(self, last_index: int, max_bytes: int) -> list[Batch]:
        """Batches that end with ``last_index``, at most ``max_bytes``, but at least one."""
        end = self._number_of(last_index) + 1
        begin = bisect_left(self._bounds, self._bounds[end] - max_bytes, hi=end - 1)
        return self.batches[begin:end]

    def find_offset(self, offset: int) -> int | None:
        """Index of the last batch with a base offset at or before ``offset``, or None if it is not
        here."""
        at = bisect_right(self.batches, offset, key=_BASE_OFFSET) - 1
        return None if at < 0 else self.batches[at].header.index

    def newest(self, offset: int, within_bytes: int, max_bytes: int) -> list[Batch]:
        """Batches from the one with ``offset`` on, at most ``max_bytes``, but at least one. Empty
        unless that one begins within the last ``within_bytes``."""
        batches, bounds = self.batches, self._bounds
        begin = len(batches) - 1
        # A consumer that keeps up asks for the last batch.
        if batches and batches[begin].header.base_offset > offset:
            begin = bisect_right(batches, offset, key=_BASE_OFFSET) - 1
        if begin < 0 or bounds[-1] - bounds[begin] > within_bytes:
            return []
        return batches[begin : bisect_right(bounds, bounds[begin] + max_bytes, begin + 2) - 1]

    def batches_at(self, offsets: Sequence[int]) -> dict[int, Batch]:
        """The batch of each offset, up to the first that is before the tail. None is after it.

        Committed offsets need no lock, because the list changes in place only after their batches.
        """
        batches, found = self.batches, {}
        for offset in offsets:
            after = bisect_right(batches, offset, key=_BASE_OFFSET)
            if not after:
                break
            found[offset] = batches[after - 1]
        return found

    def cut(self, index: int) -> None:
        """Remove the batches from ``index`` on. If ``index`` is before the tail, the tail becomes
        empty and continues there."""
        if index < self.first_index:
            self.batches, self._bounds, self.first_index = [], [0], index
            return
        number = self._number_of(index)
        del self.batches[number:]
        del self._bounds[number + 1 :]

    def evict(self, written_index: int, keep_bytes: int) -> None:
        """Remove the oldest batches through ``written_index``, down to ``keep_bytes``."""
        count = bisect_left(self._bounds, self._bounds[-1] - keep_bytes)
        self._forget_first(min(count, self._number_of(written_index + 1)))

    def forget(self, written_index: int) -> None:
        """Remove the batches through ``written_index``, because they have expired, or their segment
        was compacted."""
        self._forget_first(min(self._number_of(written_index + 1), len(self.batches)))

    def _forget_first(self, count: int) -> None:
        if count > 0:
            last = self.batches[count - 1].header
            # One statement without a call, so that the exception of a signal handler cannot leave
            # it half done.
            self.batches, self._bounds, self.first_index = (
                self.batches[count:],
                self._bounds[count:],
                last.index + last.index_count,
            )

    def _number_of(self, index: int) -> int:
        """The index in the list of the batch that covers ``index``. At the end of the log, the
        length of the list."""
        if self._gaps_end <= self.first_index:
            return index - self.first_index
        return bisect_right(self.batches, index, key=_next_index)


def _next_index(batch: Batch) -> int:
    return batch.header.next_index
