"""The Python client when another node relays all its calls, and when it reaches the leader."""

import asyncio
import statistics
import time
from functools import partial
from pathlib import Path
from random import Random
from typing import Final
from unittest.mock import patch

from bench.figures import Figure, Scale, in_turns, median_ratio
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient
from quorumlog._shared.net import channels
from quorumlog.testing.ports import reserve_port, text_of

_TOPIC: Final = "load"
_RECORDS: Final = 300_000
_SINGLE_RECORDS: Final = 200
_RECORD_BYTES: Final = 100
_CHUNK: Final = 1000
_LOADS: Final = ("Produce", "Replay", "Produce one record at a time")


def measure_one_address(directory: Path, scale: Scale) -> list[Figure]:
    with asyncio.Runner() as runner, killed_at_the_end(LocalCluster(directory)) as cluster:
        leader = runner.run(_create_topic(cluster))
        entry = next(server for server in cluster.servers if server != leader)

        def rates(*unreachable: str) -> list[float]:
            with reserve_port() as closed, patch.dict(channels.routes):
                channels.routes.update(dict.fromkeys(unreachable, text_of(closed.getsockname())))
                return runner.run(_rates(entry, scale))

        direct, relayed = in_turns(scale.repeats, rates, partial(rates, leader))
    return [
        _figure(load, [run[number] for run in relayed], [run[number] for run in direct])
        for number, load in enumerate(_LOADS)
    ]


def _figure(load: str, relayed: list[float], direct: list[float]) -> Figure:
    return Figure(
        f"{load}, relayed",
        f"3 nodes, 1 partition, {_RECORD_BYTES} B",
        f"{statistics.median(relayed):,.0f} records/s",
        f"{median_ratio(relayed, direct):.2f} x direct",
    )


async def _create_topic(cluster: LocalCluster) -> str:
    """Return the address of its leader."""
    async with AsyncClient(*cluster.servers) as client:
        await client.create_topic(_TOPIC)
        async with client.producer(_TOPIC) as producer:  # waits for the leader
            await producer.send(b"")
        (partition,) = (await client.describe_topic(_TOPIC)).partitions
        nodes = (await client.cluster_status()).nodes
    return next(node.address for node in nodes if node.id == partition.leader)


async def _rates(server: str, scale: Scale) -> list[float]:
    """Return the records per second for each of ``_LOADS``."""
    rng = Random(0)
    values = [rng.randbytes(_RECORD_BYTES) for _ in range(_CHUNK)]
    chunks = max(int(_RECORDS * scale.factor) // _CHUNK, 1)
    singles = max(int(_SINGLE_RECORDS * scale.factor), 1)
    async with AsyncClient(server) as client, client.producer(_TOPIC) as producer:
        first = await producer.send(b"")
        began_s = time.perf_counter()
        await producer.send_many(values * chunks)
        produced_s = time.perf_counter()
        replayed = 0
        async with client.consumer(_TOPIC, start=first.offset or 0, follow=False) as consumer:
            async for _ in consumer:
                replayed += 1
        replayed_s = time.perf_counter()
        for _ in range(singles):
            await producer.send(values[0])
        ended_s = time.perf_counter()
    return [
        chunks * _CHUNK / (produced_s - began_s),
        replayed / (replayed_s - produced_s),
        singles / (ended_s - replayed_s),
    ]
