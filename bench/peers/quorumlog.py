"""quorumlog with its defaults."""

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

from bench.client import submit_each
from bench.failover import leader_of
from bench.peers.system import NODES
from examples.local_cluster import LocalCluster
from quorumlog import AsyncClient
from quorumlog.client.producing.producer import Producer


@contextlib.asynccontextmanager
async def run(directory: Path) -> AsyncIterator["QuorumlogSession"]:
    with LocalCluster(directory, NODES) as cluster:
        async with AsyncClient(*cluster.servers) as client:
            yield QuorumlogSession(cluster, client)


class QuorumlogSession:
    def __init__(self, cluster: LocalCluster, client: AsyncClient) -> None:
        self._cluster = cluster
        self._client = client
        self._producers: dict[str, Producer[bytes]] = {}

    async def create(self, topic: str) -> None:
        await self._client.create_topic(topic, partitions=1, replicas=NODES)
        self._producers[topic] = self._client.producer(topic)

    async def send(self, topic: str, value: bytes) -> None:
        await self._producers[topic].send(value)

    async def send_many(self, topic: str, value: bytes, count: int) -> None:
        await self._producers[topic].send_many([value] * count)

    async def read(self, topic: str, count: int) -> int:
        seen = 0
        async with self._client.consumer(topic, follow=False) as consumer:
            async for batch in consumer.batches():
                seen += len(batch.values())
        return seen

    async def send_each(self, topic: str, value: bytes, count: int) -> None:
        await submit_each(self._producers[topic].submit, value, count)

    async def read_each(self, topic: str, count: int) -> int:
        seen = 0
        async with self._client.consumer(topic, follow=False) as consumer:
            async for record in consumer:
                seen += record.value is not None
        return seen

    async def leader(self, topic: str) -> Callable[[], None]:
        return (await leader_of(self._cluster, self._client, topic)).kill

    async def other_rates(self, topic: str, value: bytes, count: int) -> Mapping[str, float]:
        return {}
