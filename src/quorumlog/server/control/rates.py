"""Measures the recent traffic of this node and of its topics.

Each partition counts its traffic. Once in each interval, the meter takes these counts, adds them up
by topic and for the node, and divides them by the elapsed time. Reports of the node's usage carry
the results to the command line and the console. They stay in memory: in a topic, an idle cluster
would write all the time, and one without a majority would show none.

A *series* is a flat array of rates per second: ``WIDTH`` kinds of rates for each interval, the
oldest interval first, and at most ``KEPT_INTERVALS`` intervals. So ``series[-WIDTH:]`` is the
newest interval. The four kinds are appended records, appended bytes, fetched records and fetched
bytes. An interval has 5 s, and 60 are kept. A topic is identified by the Raft group of its first
partition, and its series counts only the traffic at this node.
"""

from array import array
from collections.abc import Mapping
from dataclasses import replace
from operator import add
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.traffic import Counts
from quorumlog.server.status.reports.usage import INTERVAL_S, KEPT_INTERVALS, WIDTH, Usage
from quorumlog.types import RaftGroupId

_STALE_S: Final = 3 * INTERVAL_S
"""Older measurements are not reported."""
_KEPT: Final = KEPT_INTERVALS * WIDTH
"""The length of a full series."""
_IDLE: Final[Counts] = (0,) * WIDTH
"""The counts of an interval without traffic."""


class RateMeter:
    """The reconciler that keeps the series of this node and of its topics.

    A topic takes 1 kB while it has had traffic in a kept interval.
    """

    def __init__(
        self,
        machines: Mapping[RaftGroupId, PartitionMachine],
        metadata: MetadataState,
        clock: Clock,
    ) -> None:
        self._machines = machines
        self._metadata = metadata
        self._clock = clock
        self._measured_at_s = clock.monotonic_s()
        self._node = array("f")
        self._topics: dict[RaftGroupId, array[float]] = {}
        """The series of each topic that has had traffic. It begins with the first traffic."""

    def add_to(self, usage: Usage, topic: RaftGroupId | None) -> Usage:
        """Return ``usage`` with the node's series and the series of ``topic``.

        Without a ``topic``, it gets only the newest interval of each topic with traffic.
        """
        if self._clock.monotonic_s() - self._measured_at_s > _STALE_S:
            return usage  # the node is idle, and does not measure
        if topic is None:
            newest = ((group, series[-WIDTH:]) for group, series in self._topics.items())
            topics = {group: rates for group, rates in newest if any(rates)}
        else:
            topics = {topic: self._topics[topic]} if topic in self._topics else {}
        return replace(usage, rates=self._node, topic_rates=topics)

    async def reconcile(self) -> float:
        """End the present interval, unless it has just begun. Returns the time to its end."""
        now_s = self._clock.monotonic_s()
        elapsed_s = now_s - self._measured_at_s
        if elapsed_s < INTERVAL_S / 2:
            return INTERVAL_S - elapsed_s
        self._measured_at_s = now_s
        counted = await self._take_counts()
        topics: dict[RaftGroupId, array[float]] = {}
        for topic in self._topics.keys() | counted.keys():
            await defer_if_long(Work.MAINTENANCE)
            before = self._topics.get(topic, array("f"))
            series = _continued(before, counted.get(topic, _IDLE), elapsed_s)
            # A series of zeros is dropped, so idle and deleted topics take no memory.
            if any(series):
                topics[topic] = series
        # Each kind of count is summed over the topics. `_IDLE` gives zeros if there is no topic.
        total = tuple(map(sum, zip(_IDLE, *counted.values(), strict=True)))
        self._node = _continued(self._node, total, elapsed_s)
        self._topics = topics
        return INTERVAL_S

    async def _take_counts(self) -> dict[RaftGroupId, Counts]:
        """The traffic since the last call, by topic. Topics without traffic are left out."""
        metadata = self._metadata
        counted: dict[RaftGroupId, Counts] = {}
        # A copy, because partitions can be opened and closed while other tasks run.
        for group, machine in [*self._machines.items()]:
            await defer_if_long(Work.MAINTENANCE)
            # The name keeps this reading apart from that of the metrics.
            counts = machine.traffic.take("rates")
            if counts and metadata.group(group) is not None:
                topic = metadata.topic_of(group).partitions[0].group
                counted[topic] = tuple(map(add, counted.get(topic, _IDLE), counts))
        return counted


def _continued(series: "array[float]", counts: Counts, elapsed_s: float) -> "array[float]":
    """Return ``series`` with one more interval, and without the oldest one if it was full.

    The result is a new array, because reports share the old one.
    """
    return series[WIDTH - _KEPT :] + array("f", [count / elapsed_s for count in counts])
