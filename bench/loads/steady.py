"""Keyed records at a steady rate, while a consumer group reads them."""

import asyncio
import contextlib
import math
import os
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from bench.figures import percentile
from bench.loads.systems import Nodes, System
from bench.loads.traffic import Protocol, Schedule, Traffic, connected
from bench.peers.processes import cpu_s, server_pids, servers_memory_bytes
from bench.slow_disk import SlowDisk

RUN_S: Final = 10.0
"""quorumlog empties its journal every 10 s, so a shorter run could miss that work."""

LEAD_IN_S: Final = 1.0
"""The records of this time are not measured."""

MOST_BEHIND_S: Final = 5.0
"""A system whose group is further behind does not carry the load, which then ends."""

LEAST_RATE_SHARE: Final = 0.95
"""Nor does one that delivers less of the rate: it would be that far behind in a longer run."""

WARM_UP_S: Final = 40.0
SYNC_DELAY_S: Final = 0.002
SYNCS_PER_S: Final = 3_000

_LEAST_MEASURED_S: Final = 5.0
_QUIET_CORES: Final = 0.3
_QUIET_S: Final = 0.5
_SETTLE_LIMIT_S: Final = 6.0


@dataclass(frozen=True)
class SteadyLoad:
    """A rate over a number of partitions."""

    records_per_s: int
    partitions: int
    seconds: float = RUN_S
    """Of one run."""
    on_slow_disk: bool = False

    @property
    def name(self) -> str:
        """For the command line."""
        return f"{self.records_per_s}x{self.partitions}{'-slow' if self.on_slow_disk else ''}"

    @property
    def title(self) -> str:
        partitions = "1 partition" if self.partitions == 1 else f"{self.partitions:,} partitions"
        return f"{self.records_per_s:,}/s, {partitions}{', slow disk' if self.on_slow_disk else ''}"


ONE_PARTITION: Final = SteadyLoad(2_000, 1)
MANY_PARTITIONS: Final = SteadyLoad(2_000, 100)
ONE_BUSY_PARTITION: Final = SteadyLoad(10_000, 1)
HIGH_RATE: Final = SteadyLoad(10_000, 100)
LOW_RATE: Final = SteadyLoad(200, 100)
SLOW_DISK: Final = SteadyLoad(10_000, 100, on_slow_disk=True)
MOST_PARTITIONS: Final = SteadyLoad(10_000, 1_000, on_slow_disk=True)
LOADS: Final = (
    LOW_RATE,
    ONE_PARTITION,
    MANY_PARTITIONS,
    ONE_BUSY_PARTITION,
    HIGH_RATE,
    SLOW_DISK,
    MOST_PARTITIONS,
)


@dataclass(frozen=True)
class SteadyFigures:
    """What a system did under a steady load."""

    delivered_per_s: float
    server_cores: float
    """Of the three nodes together, as is the memory."""
    client_cores: float
    memory_mib: float
    is_carried: bool
    """If not, there are no latencies: they would only tell how long the load ran."""
    acknowledged_p50_ms: float = 0.0
    acknowledged_p99_ms: float = 0.0
    delivered_p50_ms: float = 0.0
    delivered_p99_ms: float = 0.0


class _Totals(NamedTuple):
    """The counters of one moment."""

    at_s: float
    delivered: int
    server_cpu_s: float
    client_cpu_s: float


async def measure(
    load: SteadyLoad, nodes: Nodes, system: System, disk: SlowDisk | None, round_number: int = 0
) -> SteadyFigures:
    """One run. ``disk`` is slow while the schedule runs.

    Raises:
        TrafficFailed: a record was refused or did not arrive.
    """
    topic = f"{system.name}-{load.name}-{round_number}"
    addresses = await nodes.create(topic, load.partitions, on_disk=system.on_disk)
    lead_in_s = min(LEAD_IN_S, load.seconds)
    schedule = Schedule(
        addresses, [topic], load.partitions, load.records_per_s, lead_in_s + load.seconds
    )
    servers = server_pids(nodes.directory)
    async with connected(system.protocol, schedule) as traffic:
        await settle(servers)
        with disk.slowed() if disk else contextlib.nullcontext():
            traffic.start()
            await traffic.wait(lead_in_s)
            first = _totals(traffic, servers)
            has_kept_up = await _keeps_up(traffic, load.seconds)
            last = _totals(traffic, servers)
            if has_kept_up:
                await traffic.wait_for_all_records()
        memory_mib = servers_memory_bytes(nodes.directory) / 2**20
    seconds = last.at_s - first.at_s
    delivered_per_s = (last.delivered - first.delivered) / seconds
    is_carried = has_kept_up and delivered_per_s >= LEAST_RATE_SHARE * load.records_per_s
    figures = SteadyFigures(
        delivered_per_s=delivered_per_s,
        server_cores=(last.server_cpu_s - first.server_cpu_s) / seconds,
        client_cores=(last.client_cpu_s - first.client_cpu_s) / seconds,
        memory_mib=memory_mib,
        is_carried=is_carried,
    )
    if not is_carried:
        return figures
    measured = range(round(lead_in_s * load.records_per_s), schedule.records)
    acknowledged_s = traffic.times.to_acknowledgement_s(measured)
    delivered_s = traffic.times.to_delivery_s(measured)
    return replace(
        figures,
        acknowledged_p50_ms=1000 * percentile(acknowledged_s, 50),
        acknowledged_p99_ms=1000 * percentile(acknowledged_s, 99),
        delivered_p50_ms=1000 * percentile(delivered_s, 50),
        delivered_p99_ms=1000 * percentile(delivered_s, 99),
    )


def median_of(runs: Sequence[SteadyFigures]) -> SteadyFigures:
    """A run that was not carried counts as the slowest, so most runs must be carried."""

    def median_ms(of: Callable[[SteadyFigures], float]) -> float:
        return statistics.median(of(run) if run.is_carried else math.inf for run in runs)

    figures = SteadyFigures(
        delivered_per_s=statistics.median(run.delivered_per_s for run in runs),
        server_cores=statistics.median(run.server_cores for run in runs),
        client_cores=statistics.median(run.client_cores for run in runs),
        memory_mib=statistics.median(run.memory_mib for run in runs),
        is_carried=2 * sum(run.is_carried for run in runs) > len(runs),
    )
    if not figures.is_carried:
        return figures
    return replace(
        figures,
        acknowledged_p50_ms=median_ms(lambda run: run.acknowledged_p50_ms),
        acknowledged_p99_ms=median_ms(lambda run: run.acknowledged_p99_ms),
        delivered_p50_ms=median_ms(lambda run: run.delivered_p50_ms),
        delivered_p99_ms=median_ms(lambda run: run.delivered_p99_ms),
    )


async def warm_up(nodes: Nodes, protocol: Protocol, seconds: float) -> None:
    """Let the JVMs compile the code of the loads.

    A JVM compiles a method fully after thousands of calls. Without fsync, and with few partitions,
    the brokers serve more requests in the same time. Six partitions make each of them a leader.
    """
    phases = ((6, False), (100, True))
    for number, (partitions, on_disk) in enumerate(phases):
        topic = f"warm-up-{number}"
        addresses = await nodes.create(topic, partitions, on_disk=on_disk)
        schedule = Schedule(
            addresses, [topic], partitions, MANY_PARTITIONS.records_per_s, seconds / len(phases)
        )
        async with connected(protocol, schedule) as traffic:
            traffic.start()
            await traffic.wait(schedule.seconds)


async def settle(servers: Sequence[int]) -> None:
    """Wait until disk and servers have finished the work of earlier loads and of new topics."""
    await asyncio.to_thread(os.sync)
    deadline_s = time.monotonic() + _SETTLE_LIMIT_S
    while time.monotonic() < deadline_s:
        before_s = cpu_s(servers)
        await asyncio.sleep(_QUIET_S)
        if cpu_s(servers) - before_s <= _QUIET_CORES * _QUIET_S:
            return


async def _keeps_up(traffic: Traffic, seconds: float) -> bool:
    """Wait for ``seconds``, or until the group is too far behind and its rate is known."""

    def is_behind() -> bool:
        return traffic.behind_s > MOST_BEHIND_S

    started_s = time.monotonic()
    await traffic.wait(min(_LEAST_MEASURED_S, seconds))
    await traffic.wait(started_s + seconds - time.monotonic(), until=is_behind)
    return not is_behind()


def _totals(traffic: Traffic, servers: Sequence[int]) -> _Totals:
    counts = traffic.times.counts
    return _Totals(time.monotonic(), counts.delivered, cpu_s(servers), cpu_s(traffic.pids))
