"""Limits the rate at which a node sends data to replicas that catch up, to protect its producers.

The latency of commits is always measured; its value while no replica catches up is the baseline.
During a catch-up, a commit that takes over ``SLOW_FACTOR`` times the baseline lowers the rate, and
every other commit raises it again, so that at most about one commit in thirteen is that late. Only
the latency matters, not whether disk, network or CPU is the shared resource.

The limit is temporary. A group with a replica that is behind is one failure closer to losing its
quorum: after ``DOUBLING_INTERVAL_S`` the minimum rate doubles, repeatedly, until it is the full
rate.
"""

from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from quorumlog.replication.catch_up.owner import Owner
from quorumlog.replication.core.raft import RaftCore

LEAST_SHARE: Final = 1 / 8
"""The part of the full rate at which a catch-up starts, and the minimum at first."""

DOUBLING_INTERVAL_S: Final = 10.0
SLOW_FACTOR: Final = 2.0
DECREASE: Final = 0.7
INCREASE: Final = 1.03

QUIET_S: Final = 1.0
"""The catch-up has ended if nothing was reserved for this time."""

IDLE_S: Final = 2.0
"""There are no producers to protect if nothing was committed for this time."""

_WEIGHT: Final = 0.02
"""The weight of one commit in the baseline."""

_OUTLIER: Final = 4.0
"""A commit counts in the baseline as at most this many times the baseline."""


class CatchUpPacer:
    """Schedules reads so that all groups together send at most ``bytes_s`` per second.

    Each reservation waits until the data of the earlier ones was sent.
    """

    def __init__(self, bytes_s: int, now: Callable[[], float]) -> None:
        """``now`` returns the seconds of a monotonic clock."""
        self.now = now
        self._bytes_s = bytes_s
        self._free_at_s = 0.0
        self._reserved_at_s = -inf
        self._began_at_s = 0.0
        self._share = 1.0
        self._committed_at_s = -inf
        self._baseline_s: float | None = None

    @property
    def bytes_s(self) -> float:
        """The present rate."""
        if self.now() - self._committed_at_s > IDLE_S:
            return self._bytes_s
        return self._bytes_s * self._share

    def reserve(self, size_bytes: int) -> float:
        """Reserve the sending of ``size_bytes``. Returns in how many seconds they may be read and
        sent."""
        now_s = self.now()
        if now_s - max(self._reserved_at_s, self._free_at_s) > QUIET_S:
            self._began_at_s = now_s
            self._share = 1.0 if self._baseline_s is None else LEAST_SHARE
        self._reserved_at_s = now_s
        starts_s = max(now_s, self._free_at_s)
        self._free_at_s = starts_s + size_bytes / self.bytes_s
        return starts_s - now_s

    def longest_s(self, size_bytes: int) -> float:
        """How long ``size_bytes`` take at most, which is at the minimum rate."""
        return size_bytes / (self._bytes_s * LEAST_SHARE)

    def committed(self, took_s: float) -> None:
        """A batch of a group that this node leads was committed ``took_s`` after its proposal."""
        now_s = self.now()
        self._committed_at_s = now_s
        baseline_s = self._baseline_s
        if now_s - max(self._reserved_at_s, self._free_at_s) > QUIET_S:
            baseline_s = took_s if baseline_s is None else baseline_s
            # A commit that waited for an election says nothing about normal commits.
            counted_s = min(took_s, _OUTLIER * baseline_s)
            self._baseline_s = baseline_s + _WEIGHT * (counted_s - baseline_s)
        elif baseline_s is not None:
            factor = DECREASE if took_s > SLOW_FACTOR * baseline_s else INCREASE
            self._share = min(1.0, max(self._least_share(now_s), self._share * factor))

    def _least_share(self, now_s: float) -> float:
        doublings = int((now_s - self._began_at_s) / DOUBLING_INTERVAL_S)
        return min(1.0, LEAST_SHARE * 2.0 ** min(doublings, 3))


class CommitTimer:
    """Reports to a pacer how long commits take. It times one batch of the node at a time."""

    def __init__(self, pacer: CatchUpPacer) -> None:
        self._core: RaftCore | None = None
        """It leads the group of that batch. None: no batch is being timed."""
        self._pacer = pacer
        self._term = self._index = 0
        self._since_s = 0.0

    def start(self, replicas: Iterable[Owner]) -> None:
        """Time the last batch of the first leader among ``replicas`` with uncommitted batches,
        unless one is being timed."""
        if self._core is not None:
            return
        for replica in replicas:
            core, last_index = replica.core, replica.log.last_index
            if core.leadership is not None and core.commit_index < last_index:
                self._core, self._term, self._index = core, core.term, last_index
                self._since_s = self._pacer.now()
                return

    def check(self) -> None:
        """Some group has committed batches."""
        core = self._core
        if core is None:
            return
        took_s = self._pacer.now() - self._since_s
        if core.term != self._term:
            self._core = None
        elif core.commit_index >= self._index:
            self._core = None
            self._pacer.committed(took_s)
        elif took_s > IDLE_S:
            self._core = None  # a group without a majority must not end the timing of the others
