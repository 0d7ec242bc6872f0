"""quorumlog with its defaults."""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Final

from bench.peers import single_batches
from bench.peers.system import NODES, Client, Cluster, System, Variant, timed
from bench.report import release
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog import AsyncClient, QuorumlogError
from quorumlog.client.producing.producer import AsyncProducer

VARIANT: Final = Variant("quorumlog")


@contextlib.asynccontextmanager
async def run(directory: Path) -> AsyncIterator[Cluster]:
    with killed_at_the_end(LocalCluster(directory, NODES)) as cluster:
        async with AsyncClient(*cluster.servers) as client:
            yield _Quorumlog(cluster, client)


SYSTEM: Final = System(
    VARIANT.system,
    packages=["quorumlog"],
    version=release,
    clusters=[(run, [VARIANT])],
    failover=run,
    notes=["Nodes and client have their default settings. Two of three nodes sync a record."],
)


class _Quorumlog(Cluster):
    def __init__(self, cluster: LocalCluster, client: AsyncClient) -> None:
        self._cluster = cluster
        self._client = client
        self._producers: dict[str, AsyncProducer[bytes]] = {}

    def client(self, variant: Variant) -> Client:
        return Client(
            send_many={"": timed(self._send_many)},
            send_each={"`produce` with a callback": timed(self._send_each)},
            send_one={"": self._send_one},
            read={"": timed(self._read)},
            read_each={"`async for`": timed(self._read_each)},
        )

    async def create(self, topic: str, variant: Variant) -> None:
        await self._client.create_topic(topic, partitions=1, replicas=NODES)
        self._producers[topic] = self._client.producer(topic)

    async def fill(self, topic: str, value: bytes, count: int, *, singly: bool) -> None:
        await self.create(topic, VARIANT)
        if singly:
            await self._client.offsets(topic)  # waits for the election
            leader = await self._leader(topic)
            await single_batches.fill(leader.listen, topic, [value] * count)
        else:
            await self._send_many(topic, value, count)

    async def stored(self, topic: str) -> int:
        return (await self._client.offsets(topic))[0].end

    async def leader(self, topic: str) -> Callable[[int], None]:
        return partial(os.kill, (await self._leader(topic)).pid)

    async def _leader(self, topic: str) -> NodeProcess:
        while True:
            leader = (await self._client.describe_topic(topic)).partitions[0].leader
            for node in (await self._client.cluster_status()).nodes:
                if node.id == leader:
                    return self._cluster.node_at(node.address)
            await asyncio.sleep(0.05)

    async def _send_one(self, topic: str, value: bytes) -> float:
        await self._producers[topic].send(value)
        return time.perf_counter()

    async def _send_many(self, topic: str, value: bytes, count: int) -> int:
        await self._producers[topic].send_many([value] * count)
        return count

    async def _send_each(self, topic: str, value: bytes, count: int) -> int:
        errors = []

        def delivered(outcome: object) -> None:
            if isinstance(outcome, QuorumlogError):
                errors.append(outcome)

        producer = self._producers[topic]
        produce = producer.produce
        for _ in range(count):
            await produce(value, delivered)
        await producer.flush()
        return count - len(errors)

    async def _read(self, topic: str, value: bytes, count: int) -> int:
        seen, start = 0, await self.stored(topic) - count
        async with self._client.consumer(topic, start=start, follow=False) as consumer:
            async for batch in consumer.batches():
                seen += len(batch.values())
        return seen

    async def _read_each(self, topic: str, value: bytes, count: int) -> int:
        seen, start = 0, await self.stored(topic) - count
        async with self._client.consumer(topic, start=start, follow=False) as consumer:
            async for record in consumer:
                seen += record.value is not None
        return seen
