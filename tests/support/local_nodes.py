"""Nodes in the process of a test, on directories that it chooses."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import quorumlog
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from support.waiting import until


def config_in(directory: Path, **settings: object) -> NodeConfig:
    values = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0", **settings}
    return NodeConfig(data_dir=str(directory), **values)


@asynccontextmanager
async def client_of(directory: Path, **settings: object) -> AsyncIterator[quorumlog.AsyncClient]:
    """Run a node, and return a client of it."""
    async with (
        Node(config_in(directory, **settings)) as node,
        quorumlog.AsyncClient(node.address) as client,
    ):
        yield client


async def until_alive(client: quorumlog.AsyncClient, count: int) -> None:
    """Wait until ``count`` nodes can get replicas."""

    async def are_alive() -> bool:
        nodes = (await client.cluster_status()).nodes
        return sum(each.state == "alive" and each.standing == "active" for each in nodes) == count

    await until(are_alive)


async def produce(client: quorumlog.AsyncClient, topic: str, begin: int, end: int) -> None:
    async with client.producer(topic) as producer:
        for number in range(begin, end):
            await producer.send(b"%d" % number, key=b"%d" % (number % 50))


async def read_all(client: quorumlog.AsyncClient, topic: str) -> dict[tuple[int, int], bytes]:
    found: dict[tuple[int, int], bytes] = {}
    async with client.consumer(topic, start="earliest", follow=False) as consumer:
        async for record in consumer:
            found[record.partition, record.offset] = record.value or b""
    return found
