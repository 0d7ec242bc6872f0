"""A *gap* is a waiting record below one that has begun. Only concurrent handlers leave any.

A checkpoint or a subscription commits one offset, so it repeats the finished records above a gap.
Its gaps are therefore kept so few that a stop can fill them within the grace period. A group stores
what is finished. It fills gaps only briefly, for readers that know nothing but its offset.
"""

from collections.abc import Collection, Hashable, Iterable
from math import inf
from typing import Final

from quorumlog._shared.handlers.calls import Call
from quorumlog._shared.handlers.options import RecordOptions
from quorumlog._shared.handlers.source import Source

_MAX_PASSED_CALLS: Final = 32
_GRACE_SHARE: Final = 0.2
"""The gaps of one key take this share of the grace period, at the slowest recent pace."""
_DECAY: Final = 0.99
_BRIEF_S: Final = 1.0


class Gaps:
    """The rules for the gaps of one call of ``work``."""

    def __init__(self, source: Source, options: RecordOptions) -> None:
        self._source = source
        self._options = options
        self._slowest_s = 0.0

    def note_call(self, duration_s: float) -> None:
        self._slowest_s = max(duration_s, self._slowest_s * _DECAY, 1e-6)

    def max_passed(self, partition: Hashable) -> float:
        """How many records of one key may be gaps. A failed record is one that no stop can rely on
        filling, so nothing is gained by holding up its partition."""
        if self._source.stores_ranges:
            return inf
        window = self._source.window.partitions.get(partition)
        if window is not None and window.spent:
            return inf
        calls = self._options.grace_s * _GRACE_SHARE / self._slowest_s if self._slowest_s else 0
        return max(int(min(calls, _MAX_PASSED_CALLS)), 1) * (self._options.batch_size or 1)

    def filling_s(self, grace_s: float) -> float:
        """The part of the grace period in which calls still begin."""
        return min(grace_s * _GRACE_SHARE, _BRIEF_S) if self._source.stores_ranges else grace_s

    def ends(
        self, partitions: Collection[Hashable], calls: Iterable[Call]
    ) -> dict[Hashable, float]:
        """For each partition, the offset below which waiting records are gaps."""
        if self._options.concurrency == 1:
            return dict.fromkeys(partitions, -inf)
        return {at: end - 1 for at, end in self.begun_ends(partitions, calls).items()}

    def begun_ends(
        self, partitions: Collection[Hashable], calls: Iterable[Call]
    ) -> dict[Hashable, int]:
        """For each partition, the offset after its highest finished or running record."""
        windows = self._source.window.partitions
        ends = {at: windows[at].finished_end if at in windows else 0 for at in partitions}
        for call in calls:
            for partition, offsets, _ in call.in_window(0, call.begun_count):
                if partition in ends:
                    ends[partition] = max(ends[partition], *(each + 1 for each in offsets))
        return ends
