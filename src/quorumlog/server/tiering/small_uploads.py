"""Limits uploads of few bytes, so that their cost does not grow with the number of partitions.

A store charges for each request. A slow partition with a short local retention would upload a tiny
object again and again. So the reconciler of uploads lets such a partition upload only in its
*turn*. A node earns turns at a fixed rate, and can save up to ``BURST`` of them.
"""

from collections.abc import Sequence
from typing import Final

from quorumlog.types import RaftGroupId

BURST: Final = 64
"""A node that has made no small uploads for a long time may make this many at once."""

_INTERVALS_PER_TURN: Final = 20
"""In intervals of retention. By default, a node then makes a small upload every ten minutes."""


class SmallUploads:
    """The turns of one node, and the queue of the partitions that it leads and that wait
    for one."""

    def __init__(self, retention_interval_s: float, now_s: float) -> None:
        self._turn_s = _INTERVALS_PER_TURN * retention_interval_s
        self._turns = float(BURST)
        self._counted_s = now_s
        self._waiting: list[RaftGroupId] = []

    def take_turns(self, wanting: Sequence[RaftGroupId], now_s: float) -> Sequence[RaftGroupId]:
        """Those of ``wanting`` that may upload now. The others keep their place while they ask in
        every call."""
        self._turns = min(self._turns + (now_s - self._counted_s) / self._turn_s, BURST)
        self._counted_s = now_s
        asked = set(wanting)
        queue = [each for each in dict.fromkeys([*self._waiting, *wanting]) if each in asked]
        count = min(int(self._turns), len(queue))
        self._turns -= count
        self._waiting = queue[count:]
        return queue[:count]
