"""The records above a group's position that are finished already.

A commit stores them in the key ``finished/`` beside the position. They count only while both keys
have the same revision, so any writer that does not know them ends them. A member that delivers a
record that they cover ends them first, because the later records of its key must follow again.
"""

from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate, chain, islice, pairwise
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys

MAX_RANGES: Final = 10_000
"""Of one partition. The records of higher ones are repeated."""


class _Stored(NamedTuple):
    """``lengths``: of unfinished and finished offsets in turn, from ``position`` on."""

    position: int
    lengths: list[int]
    time_ms: int


class FinishedRanges(NamedTuple):
    """Offsets of one partition.

    Attributes:
        edges: the start and the end of each range, ascending.
        time_ms: none of their records was appended later. After a restore, other records may get
            the same offsets, and must not be skipped.
    """

    edges: tuple[int, ...] = ()
    time_ms: int = 0

    @property
    def end(self) -> int:
        return self.edges[-1] if self.edges else 0

    def covers(self, offset: int) -> bool:
        return bisect_right(self.edges, offset) % 2 == 1

    def is_outdated_by(self, offset: int, time_ms: int) -> bool:
        """Whether this record shows that the ranges are those of another history."""
        return offset < self.end and time_ms > self.time_ms

    def above(self, position: int, max_ranges: int = MAX_RANGES) -> "FinishedRanges":
        index = bisect_right(self.edges, position)
        edges = ((position,) * (index % 2) + self.edges[index:])[: 2 * max_ranges]
        return FinishedRanges(edges, self.time_ms) if edges else NO_RANGES

    def updated(self, ranges: Iterable[range], time_ms: int) -> "FinishedRanges":
        """With ``ranges``, which are ascending, in place of the own ones below their end."""
        pairs = ((each.start, each.stop) for each in islice(ranges, MAX_RANGES))
        edges = tuple(chain.from_iterable(pairs))
        if not edges:
            return self
        return FinishedRanges(edges + self.above(edges[-1]).edges, max(time_ms, self.time_ms))


NO_RANGES: Final = FinishedRanges()


def finished_key(source: keys.Source) -> str:
    return f"{keys.FINISHED}{source}"


def encode_ranges(ranges: FinishedRanges, position: int) -> bytes:
    """``ranges`` must be above ``position``."""
    lengths = [end - start for start, end in pairwise((position, *ranges.edges))]
    return keys.encode(_Stored(position, lengths, ranges.time_ms))


def decode_ranges(data: bytes | None, position: int) -> FinishedRanges:
    """There are none if ``data`` is malformed, or belongs to another position."""
    stored = keys.decode(_Stored, data)
    if stored is None or stored.position != position or len(stored.lengths) % 2:
        return NO_RANGES
    edges = tuple(accumulate(stored.lengths, initial=position))[1:]
    return FinishedRanges(edges, stored.time_ms).above(position)
