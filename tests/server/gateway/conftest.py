"""Three nodes, of which the tests call one that does not lead their topic."""

from uuid import uuid4

import pytest_asyncio

from quorumlog import AsyncClient
from quorumlog._shared.net.channels import open_channel
from support.plain_calls import PlainCalls
from support.scrapes import three_nodes
from support.waiting import until


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory):
    async with three_nodes(tmp_path_factory.mktemp("nodes")) as started:
        yield started


@pytest_asyncio.fixture(loop_scope="module")
async def client(nodes):
    async with AsyncClient(nodes[0].address) as opened:
        yield opened


@pytest_asyncio.fixture(loop_scope="module")
async def topic(client):
    return (await client.create_topic(uuid4().hex, replicas=1, config={"key_index": True})).name


@pytest_asyncio.fixture(loop_scope="module")
async def node(nodes, topic):
    await until(lambda: all(each._broker.metadata.has_topic(topic) for each in nodes))
    replicas = nodes[0]._broker.metadata.partition(topic, 0).replicas
    return next(each for each in nodes if each.node_id not in replicas)


@pytest_asyncio.fixture(loop_scope="module")
async def calls(node):
    async with open_channel(node.address) as channel:
        yield PlainCalls(channel)
    await until(lambda: node._broker.response_memory.used_bytes == 0)
