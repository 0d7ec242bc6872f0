"""The latency of a producer alone, beside a flood, and beside a flood under a quota."""

import asyncio
import statistics
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

from bench.figures import Figure, Scale, median_ratio, percentile
from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient

_OWN: Final = "orders"
_FLOODED: Final = "flood.records"
_SUBJECT: Final = "prefix:flood."
_RECORD_BYTES: Final = 1024
_QUOTA_BYTES_S: Final = 1_000_000
_RETAINED_BYTES: Final = 64 * 1024 * 1024
_SETTLE_S: Final = 2.0
_FIRST_RECORDS: Final = 20_000
"""A run begins after these. The flood has used its burst then, and has sent the large batches that
it made before it was slowed down."""
_DURATION_S: Final = 6.0
_PAUSE_S: Final = 0.002
_CONFIGURED: Final = "3 processes, 3 replicas, fsync always, 1 KiB records, one at a time"


class _Run(NamedTuple):
    p50_s: float
    p99_s: float
    flood_bytes_s: float


def measure_quotas(directory: Path, scale: Scale) -> list[Figure]:
    """Takes about three minutes at full scale."""
    import uvloop

    with (
        LocalCluster(directory) as cluster,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        return runner.run(_measure(cluster, scale))


async def _measure(cluster: LocalCluster, scale: Scale) -> list[Figure]:
    duration_s = _DURATION_S * scale.factor
    runs: list[list[_Run]] = [[], [], []]
    alone, unlimited, limited = runs
    async with AsyncClient(*cluster.servers) as client:
        await client.create_topic(_OWN, partitions=1, replicas=3)
        # Each node leads a partition, so the flood also reaches the leader of the other topic.
        config = {"retention_bytes": _RETAINED_BYTES}
        await client.create_topic(_FLOODED, partitions=3, replicas=3, config=config)
        for _ in range(scale.repeats):
            alone.append(await _run(client, duration_s))
            await client.set_quota(_SUBJECT, write_bytes_s=_QUOTA_BYTES_S)
            limited.append(await _beside_flood(cluster, client, duration_s))
            await client.delete_quota(_SUBJECT)
            await asyncio.sleep(_SETTLE_S * scale.factor)
        # Last, because the nodes remove its segments for a long time, which would slow the others.
        for _ in range(scale.repeats):
            unlimited.append(await _beside_flood(cluster, client, duration_s))
    names = "alone", "beside a flood", "beside a flood with a quota of 1 MB/s on each node"
    return [
        _figure(name, found, alone, "at most 2 times" if found is limited else "")
        for name, found in zip(names, runs, strict=True)
    ]


async def _beside_flood(cluster: LocalCluster, client: AsyncClient, duration_s: float) -> _Run:
    command = sys.executable, "-m", "bench.quotas", *cluster.servers
    flood = await asyncio.create_subprocess_exec(*command)
    try:
        before = await _flooded(client)
        while await _flooded(client) < before + _FIRST_RECORDS:
            if flood.returncode is not None:
                raise RuntimeError("the flood has not begun")
            await asyncio.sleep(0.1)
        run = await _run(client, duration_s)
        if flood.returncode is not None:
            raise RuntimeError("a record of the flood has failed")
        return run
    finally:
        if flood.returncode is None:
            flood.kill()
        await flood.wait()


async def _run(client: AsyncClient, duration_s: float) -> _Run:
    value, latencies_s = bytes(_RECORD_BYTES), []
    async with client.producer(_OWN) as producer:
        for _ in range(12):  # the stream moves to the stream port
            await producer.send(value)
        before, began_s = await _flooded(client), time.perf_counter()
        while time.perf_counter() < began_s + duration_s:
            sent_s = time.perf_counter()
            await producer.send(value)
            latencies_s.append(time.perf_counter() - sent_s)
            await asyncio.sleep(_PAUSE_S)
    flood_bytes = (await _flooded(client) - before) * _RECORD_BYTES
    bytes_s = flood_bytes / (time.perf_counter() - began_s)
    return _Run(percentile(latencies_s, 50), percentile(latencies_s, 99), bytes_s)


async def _flooded(client: AsyncClient) -> int:
    return sum(each.end for each in (await client.offsets(_FLOODED)).values())


def _figure(name: str, runs: list[_Run], alone: list[_Run], goal: str) -> Figure:
    p50_s, p99_s, bytes_s = map(statistics.median, zip(*runs, strict=True))
    measured = f"p50 {1000 * p50_s:.2f} ms, p99 {1000 * p99_s:.2f} ms"
    if runs is alone:
        return Figure(f"A producer {name}", _CONFIGURED, measured)
    times = median_ratio([each.p99_s for each in runs], [each.p99_s for each in alone])
    measured += f"; the flood writes {bytes_s / 1e6:.1f} MB/s"
    return Figure(
        f"A producer {name}", _CONFIGURED, measured, f"{times:.1f} times its p99 alone", goal
    )


async def _flood(servers: list[str]) -> None:
    values = [bytes(_RECORD_BYTES)] * 1000
    async with AsyncClient(*servers) as client, client.producer(_FLOODED) as producer:

        async def send(partition: int) -> None:
            while True:
                await producer.send_many(values, partition=partition)

        await asyncio.gather(*(send(number % 3) for number in range(12)))


if __name__ == "__main__":
    asyncio.run(_flood(sys.argv[1:]))
