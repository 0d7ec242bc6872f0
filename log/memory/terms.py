"""The terms of sealed segments, which stay in memory when their sparse indexes do not."""

from bisect import bisect_left
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Term

_TERM: Final = attrgetter("term")
_LAST_INDEX: Final = attrgetter("last_index")


class _Run(NamedTuple):
    term: int
    first_index: int
    last_index: int


class KnownTerms:
    """For each term, the first and the last batch that is known to have it. Terms never decrease
    along a log, so all batches between the two have it too. Compaction changes no term.

    Not thread-safe: the lock of the log guards it.
    """

    __slots__ = ("_runs",)

    def __init__(self) -> None:
        self._runs: list[_Run] = []

    def at(self, index: int) -> Term | None:
        number = bisect_left(self._runs, index, key=_LAST_INDEX)
        if number == len(self._runs) or index < self._runs[number].first_index:
            return None
        return Term(self._runs[number].term)

    def add(self, term: int, first_index: int, last_index: int) -> None:
        runs = self._runs
        number = bisect_left(runs, term, key=_TERM)
        if number == len(runs) or runs[number].term != term:
            runs.insert(number, _Run(term, first_index, last_index))
            return
        known = runs[number]
        runs[number] = _Run(
            term, min(first_index, known.first_index), max(last_index, known.last_index)
        )

    def add_segment(self, sparse: SparseIndex, last_index: int) -> None:
        """Add all batches of the segment that has this index, and ends with ``last_index``."""
        for first in reversed(sparse.first_of_each_term()):
            known = range(first.index, last_index + 1)
            # Terms are unknown only where they change, so at the end of the earlier one.
            unknown = [each.start for each in sparse.unknown_terms if each.start in known]
            if (stop := min(unknown, default=known.stop)) > known.start:
                self.add(first.term, known.start, stop - 1)
            last_index = first.index - 1

    def keep(self, indexes: range) -> None:
        """Forget the other batches."""
        self._runs = [
            _Run(term, max(first_index, indexes.start), min(last_index, indexes.stop - 1))
            for term, first_index, last_index in self._runs
            if first_index < indexes.stop and last_index >= indexes.start
        ]
