"""A client of release 0.8 finds a consumer group in the shared table, and takes it over."""

import asyncio
import os
import sys

import pytest

from quorumlog import AsyncClient, Node, NodeConfig
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.wire.codes import Code
from support.kafka_groups import commit, committed
from support.kafka_wire import batch_of, connected
from upgrade.release import RELEASE_0_8, environment_of

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, quorumlog
with quorumlog.Client(sys.argv[1]) as client:
    print(client.list_groups())
    try:
        with client.queue("orders", "g"):
            pass
    except quorumlog.InvalidArgument as error:
        print(error)
    with client.group_consumer("orders", "g") as consumer:
        print(next(iter(consumer)).offset)
        consumer.commit()
    print(client.list_groups())
"""


async def test_a_member_takes_the_group_over_and_a_queue_cannot(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "MAX_OWN_TABLES", 0)
    ports = dict.fromkeys(("listen", "gossip", "kafka"), "127.0.0.1:0")
    async with (
        asyncio.timeout(120),
        Node(NodeConfig(data_dir=tmp_path, disk_reserve_bytes=0, **ports)) as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await client.create_topic("orders")
        await client.offsets("orders")
        await wire.produce("orders", batch_of(*[b"x"] * 5))
        assert await commit(wire, 0, 2) == Code.NONE
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", PROGRAM, node.address),
            env=os.environ | environment_of(RELEASE_0_8),
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await process.communicate()
        assert output.decode().splitlines() == [
            "{'g': 'consumer'}",
            "group 'g' is a consumer group: use another name",
            "2",
            "{'g': 'consumer'}",
        ]
        assert await committed(wire) == {0: (3, -1, "")}
