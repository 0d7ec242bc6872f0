"""The metrics of the checkpoints in the partitions that a node leads.

A *checkpoint* is a named offset that a consumer stores in a partition, to continue there later. Its
lag is the number of records after it, and the age of the oldest of these. Checkpoints with one
name in several partitions of a topic are reported together. ``group`` is the Raft group of a
partition.

A *scrape* is one reading of the node's metrics, for which ``node_metrics.py`` calls
:meth:`CheckpointLagMetrics.collect`. ``defer_if_long`` lets other tasks of the event loop run
during long loops.

``max_names`` is the node's setting ``metrics_max_names``. It bounds the number of series, which
would otherwise grow with each name that a client gives to a checkpoint.
"""

import heapq
from collections import Counter
from typing import Final, NamedTuple

from quorumlog._base.runtime.metrics import OTHER, Labels, Samples
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.protocol.names import group_of_checkpoint
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.metrics import families as f
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.status.backlogs import backlogs_here
from quorumlog.types import RaftGroupId

CHECKPOINTS_PER_SCRAPE: Final = 5000
"""When a scrape has measured this number, it begins no further partition."""


class _Lag(NamedTuple):
    """How far a checkpoint is behind. The order of the fields makes the greater lag the worse."""

    deleted: int
    """The offsets between the checkpoint and the start of the partition."""
    seconds: float
    records: int
    labels: Labels
    """The name of the checkpoint, and its topic."""


class CheckpointLagMetrics:
    """The part of the metrics that measures checkpoints.

    There may be too many for one scrape. So a scrape measures the partitions whose figures are
    oldest, and repeats the figures of the others.
    """

    def __init__(self, host: GroupHost, metadata: MetadataState, max_names: int) -> None:
        self._host = host
        self._metadata = metadata
        self._max_names = max_names
        self._lags: dict[RaftGroupId, list[_Lag]] = {}
        """The last figures of each partition. The partition whose turn is next comes first."""

    async def collect(self, samples: Samples) -> None:
        led = await self._led()
        # New partitions come first, and those that this node no longer leads are dropped.
        new = [group for group in led if group not in self._lags]
        self._lags = {group: [] for group in new} | {
            group: lags for group, lags in self._lags.items() if group in led
        }
        measured = 0
        for group in list(self._lags):
            if measured >= CHECKPOINTS_PER_SCRAPE:
                break
            del self._lags[group]  # so that it is inserted at the end
            self._lags[group] = await self._measure(group, *led[group])
            measured += len(self._lags[group])
            await defer_if_long(Work.REQUEST)
        await self._write(samples)

    async def _led(self) -> dict[RaftGroupId, tuple[str, PartitionMachine]]:
        """Return the partitions with checkpoints that this node leads, each with the name of its
        topic and its state machine."""
        led = {}
        for group, replica in self._host.replicas.copy().items():
            await defer_if_long(Work.REQUEST)
            machine = replica.state_machine
            if not (isinstance(machine, PartitionMachine) and machine.client_state.checkpoints):
                continue
            if replica.serving and self._metadata.group(group) is not None:
                led[group] = self._metadata.topic_of(group).name, machine
        return led

    async def _measure(
        self, group: RaftGroupId, topic: str, machine: PartitionMachine
    ) -> list[_Lag]:
        offsets = {
            name: offset
            for name, offset in machine.client_state.checkpoints_of_clients.items()
            if group_of_checkpoint(name) is None  # nobody reads on from those
        }
        positions = [(group, offset) for offset in offsets.values()]
        backlogs = await backlogs_here(self._host, positions)
        lags = []
        for name, offset in offsets.items():
            backlog = backlogs.get((group, offset))
            if backlog is not None:
                records = backlog.records_from(offset)
                deleted = backlog.deleted_from(offset)
                lags.append(_Lag(deleted, backlog.age_ms / 1000, records, (name, topic)))
        return lags

    async def _write(self, samples: Samples) -> None:
        """Write a series for each of the ``max_names`` checkpoints with the greatest lag, and one
        for all others together."""
        records = Counter[Labels]()
        deleted = Counter[Labels]()
        seconds: dict[Labels, float] = {}
        for lags in self._lags.values():
            await defer_if_long(Work.REQUEST)
            for lag in lags:
                records[lag.labels] += lag.records
                deleted[lag.labels] += lag.deleted
                seconds[lag.labels] = max(seconds.get(lag.labels, 0), lag.seconds)
        worst: list[_Lag] = []  # a heap, which gives up its smallest lag when it is too long
        for labels, lag_s in seconds.items():
            await defer_if_long(Work.REQUEST)
            heapq.heappush(worst, _Lag(deleted[labels], lag_s, records[labels], labels))
            if len(worst) > self._max_names:
                _write_lag(samples, heapq.heappop(worst), (OTHER, OTHER))
        for lag in worst:
            _write_lag(samples, lag, lag.labels)


def _write_lag(samples: Samples, lag: _Lag, labels: Labels) -> None:
    """Add ``lag`` to the series with ``labels``: its records are summed, and the greatest age
    counts."""
    samples.add(f.CHECKPOINT_LAG_RECORDS, lag.records, *labels)
    samples.add(f.CHECKPOINT_DELETED, lag.deleted, *labels)
    samples.raise_to(f.CHECKPOINT_LAG_SECONDS, lag.seconds, *labels)
