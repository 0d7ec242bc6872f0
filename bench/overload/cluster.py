"""The three nodes, and the data that the calls work on."""

import asyncio
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from bench.servers import killed_at_the_end
from bench.stores.commands import history, new_events
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import AsyncClient

WRITTEN: Final = "written"
READ: Final = "read"
"""A topic with one batch of ten records."""
JOBS: Final = "jobs"
TABLE: Final = "table"
STORE: Final = "store"
SHORT_STORE: Final = "short"
"""An event store with ten events."""
STREAMS: Final = 1000
KEYS: Final = 100
VALUE: Final = b"v" * 100


@dataclass(frozen=True)
class Node:
    """Its addresses."""

    grpc: str
    kafka: str
    http: str


@contextmanager
def running_nodes(directory: Path) -> Iterator[list[Node]]:
    """The nodes get half of the CPUs, and this process gets the rest until the end of the block.
    Otherwise more load would leave the nodes less CPU time. The first node leads all data."""
    cpus = sorted(os.sched_getaffinity(0))
    half = len(cpus) // 2
    launcher = ("taskset", "--cpu-list", ",".join(map(str, cpus[:half] or cpus)))
    nodes = [Node(free_address(), free_address(), free_address()) for _ in range(3)]
    places = []
    for node in nodes:
        settings = {"QUORUMLOG_KAFKA": node.kafka, "QUORUMLOG_HTTP": node.http}
        places.append(Place(node.grpc, free_address(), settings, launcher))
    os.sched_setaffinity(0, cpus[half:])
    try:
        with killed_at_the_end(LocalCluster(directory, places=places)):
            asyncio.run(_fill(nodes))
            yield nodes
    finally:
        os.sched_setaffinity(0, cpus)


def leader_changes(nodes: list[Node]) -> list[int]:
    """The number of new leaders that each node has seen."""
    counts = []
    for node in nodes:
        connection = HTTPConnection(node.http, timeout=60)
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
        connection.close()
        found = re.findall(r"^quorumlog_raft_leader_changes_total\S* (\S+)", text, re.MULTILINE)
        if not found:
            raise RuntimeError(f"the metrics of {node.http} have no leader changes: {text[:200]}")
        counts.append(round(sum(map(float, found))))
    return counts


async def lead_at_first_node(nodes: list[Node]) -> None:
    """So all load meets one node, and plain sockets need no routing."""
    async with AsyncClient(*(node.grpc for node in nodes)) as client:
        status = await client.cluster_status()
        first = next(node.id for node in status.nodes if node.address == nodes[0].grpc)
        for topic in (WRITTEN, READ, JOBS, TABLE, STORE, SHORT_STORE):
            await client.offsets(topic)  # waits for a leader
            if (await client.describe_topic(topic)).partitions[0].leader != first:
                await client.transfer_leadership(topic, 0, first)


async def _fill(nodes: list[Node]) -> None:
    async with AsyncClient(*(node.grpc for node in nodes)) as client:
        await client.alter_cluster(balance=False)  # its transfers would count as elections
        for topic, count in {WRITTEN: 1, READ: 10, JOBS: 300_000}.items():
            await client.create_topic(topic, replicas=3)
            async with client.producer(topic) as producer:
                await producer.send_many([VALUE] * count)
        for topic, streams in {STORE: STREAMS, SHORT_STORE: 1}.items():
            store = client.event_store(topic)
            for batch in history(streams, per_batch=500):
                await store.append_batch(new_events(batch))
        table = client.table(TABLE)
        await table.put("key-0", VALUE)
        await asyncio.gather(*(table.put(f"key-{number}", VALUE) for number in range(KEYS)))
    await lead_at_first_node(nodes)
