"""Measures the recent traffic of this node and of its topics (decision 0058)."""

import asyncio
from array import array
from collections.abc import Mapping
from dataclasses import replace
from operator import add
from typing import Final

from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.partition.machine import PartitionMachine
from quorumlog.broker.partition.traffic import Counts
from quorumlog.broker.reports.usage import INTERVAL_S, KEPT_INTERVALS, WIDTH, Usage
from quorumlog.ports import Clock
from quorumlog.types import RaftGroupId

_PER_TURN: Final = 1000
"""Replicas or topics that are looked at before other tasks may run."""
_STALE_S: Final = 3 * INTERVAL_S
_KEPT: Final = KEPT_INTERVALS * WIDTH
_IDLE: Final[Counts] = (0,) * WIDTH


class RateMeter:
    """A topic takes 1 kB while it has had traffic in a kept interval."""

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
        """By first group. A series begins with the first traffic."""

    def add_to(self, usage: Usage, topic: RaftGroupId | None) -> Usage:
        """With the series of one topic, or else the newest interval of all that had traffic."""
        if self._clock.monotonic_s() - self._measured_at_s > _STALE_S:
            return usage  # the node is idle, and does not measure
        if topic is None:
            newest = ((group, series[-WIDTH:]) for group, series in self._topics.items())
            topics = {group: rates for group, rates in newest if any(rates)}
        else:
            topics = {topic: self._topics[topic]} if topic in self._topics else {}
        return replace(usage, rates=self._node, topic_rates=topics)

    async def reconcile(self) -> float:
        now_s = self._clock.monotonic_s()
        if (elapsed_s := now_s - self._measured_at_s) < INTERVAL_S / 2:
            return INTERVAL_S - elapsed_s
        self._measured_at_s = now_s
        counted, topics = await self._take_counts(), {}
        for number, group in enumerate(self._topics.keys() | counted.keys(), 1):
            if number % _PER_TURN == 0:
                await asyncio.sleep(0)
            before = self._topics.get(group, array("f"))
            if any(series := _continued(before, counted.get(group, _IDLE), elapsed_s)):
                topics[group] = series
        total = tuple(map(sum, zip(_IDLE, *counted.values(), strict=True)))
        self._node, self._topics = _continued(self._node, total, elapsed_s), topics
        return INTERVAL_S

    async def _take_counts(self) -> dict[RaftGroupId, Counts]:
        metadata, counted = self._metadata, dict[RaftGroupId, Counts]()
        for number, (group, machine) in enumerate([*self._machines.items()], 1):
            if number % _PER_TURN == 0:
                await asyncio.sleep(0)
            if (counts := machine.traffic.take("rates")) and metadata.group(group) is not None:
                topic = metadata.topic_of(group).partitions[0].group
                counted[topic] = tuple(map(add, counted.get(topic, _IDLE), counts))
        return counted


def _continued(series: "array[float]", counts: Counts, elapsed_s: float) -> "array[float]":
    """A new array, because reports share the old one."""
    return series[WIDTH - _KEPT :] + array("f", [each / elapsed_s for each in counts])
