"""The metrics of the checkpoints in the partitions that a node leads."""

import heapq
from collections import Counter
from typing import Final

from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.partition.machine import PartitionMachine
from quorumlog.broker.status.backlogs import backlogs_here
from quorumlog.node.metrics import families as f
from quorumlog.replication.host import GroupHost
from quorumlog.runtime.metrics import OTHER, Labels, Samples
from quorumlog.runtime.time_slices import TimeSlices
from quorumlog.types import RaftGroupId

CHECKPOINTS_PER_SCRAPE: Final = 5000
"""When a scrape has measured this number, it begins no further partition."""


class CheckpointLagMetrics:
    """A scrape measures the partitions whose figures are oldest. It repeats the figures of the
    others."""

    def __init__(self, host: GroupHost, metadata: MetadataState, max_names: int) -> None:
        self._host = host
        self._metadata = metadata
        self._max_names = max_names
        self._lags: dict[RaftGroupId, list[tuple[Labels, int, float]]] = {}
        """In records and seconds. The partition whose turn is next comes first."""

    async def collect(self, samples: Samples, slices: TimeSlices) -> None:
        led = await self._led(slices)
        new = [group for group in led if group not in self._lags]
        self._lags = {group: [] for group in new} | {
            group: lags for group, lags in self._lags.items() if group in led
        }
        measured = 0
        for group in list(self._lags):
            if measured >= CHECKPOINTS_PER_SCRAPE:
                break
            del self._lags[group]
            self._lags[group] = await self._measure(group, *led[group])
            measured += len(self._lags[group])
            await slices.pause_if_due()
        await self._write(samples, slices)

    async def _led(self, slices: TimeSlices) -> dict[RaftGroupId, tuple[str, PartitionMachine]]:
        """The partitions that have checkpoints, with their topics."""
        led = {}
        for group, replica in self._host.replicas.copy().items():
            await slices.pause_if_due()
            machine = replica.state_machine
            if not (isinstance(machine, PartitionMachine) and machine.client_state.checkpoints):
                continue
            if replica.serving and self._metadata.group(group) is not None:
                led[group] = self._metadata.topic_of(group).name, machine
        return led

    async def _measure(
        self, group: RaftGroupId, topic: str, machine: PartitionMachine
    ) -> list[tuple[Labels, int, float]]:
        offsets = machine.client_state.checkpoints_of_clients
        backlogs = await backlogs_here(self._host, [(group, each) for each in offsets.values()])
        return [
            ((name, topic), max(each.end - max(offset, each.start), 0), each.age_ms / 1000)
            for name, offset in offsets.items()
            if (each := backlogs.get((group, offset))) is not None
        ]

    async def _write(self, samples: Samples, slices: TimeSlices) -> None:
        """Only the checkpoints with the greatest lag get their own series."""
        records = Counter[Labels]()
        seconds: dict[Labels, float] = {}
        for lags in self._lags.values():
            await slices.pause_if_due()
            for labels, count, lag_s in lags:
                records[labels] += count
                seconds[labels] = max(seconds.get(labels, 0), lag_s)
        worst: list[tuple[float, int, Labels]] = []
        for labels, lag_s in seconds.items():
            await slices.pause_if_due()
            heapq.heappush(worst, (lag_s, records[labels], labels))
            if len(worst) > self._max_names:
                _write_lag(samples, *heapq.heappop(worst)[:2], (OTHER, OTHER))
        for each in worst:
            _write_lag(samples, *each)


def _write_lag(samples: Samples, lag_s: float, records: int, labels: Labels) -> None:
    samples.add(f.CHECKPOINT_LAG_RECORDS, records, *labels)
    samples.raise_to(f.CHECKPOINT_LAG_SECONDS, lag_s, *labels)
