"""Groups of Kafka's new protocol, with nodes and native clients of release 0.8."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import AsyncClient, Node, NodeConfig
from quorumlog.server.kafka.groups.timing import SESSION
from quorumlog.server.kafka.wire.codes import Code
from support.group_members import send
from support.kafka_groups import (
    NewMember,
    alter_settings,
    commit,
    committed,
    describe_new,
    settings_of,
)
from support.kafka_wire import connected
from support.waiting import until
from upgrade.release import RELEASE_0_8, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

_OLD_MEMBER = """
import sys, quorumlog
assert quorumlog.__version__.startswith("0.8")
with quorumlog.connect(sys.argv[1]) as client, client.group_consumer("orders", "g") as consumer:
    records = []
    while not records:
        records = consumer.getmany(1)
    print(records[0].partition, records[0].offset, flush=True)
    sys.stdin.read()
"""


def config_of(directory):
    addresses = {name: free_address() for name in ("listen", "gossip", "kafka")}
    return NodeConfig(name="a", data_dir=directory / "data", **addresses)


@asynccontextmanager
async def old_node(name, directory, listen, gossip, **variables):
    node = NodeProcess(name, directory, listen=listen, gossip=gossip, environment=variables)
    node.start(environment_of(RELEASE_0_8))
    try:
        await asyncio.to_thread(node.wait_serving, 90)
        yield
        assert node.running
    finally:
        await asyncio.to_thread(node.terminate)
    assert "Traceback" not in node.output.read_text()


async def create_orders(client):
    await client.create_topic("orders", 2)
    for partition in range(2):
        await send(client, "orders", [b"read", b"unread"], partition)


async def until_owns(member, count):
    async def owns():
        assert await member.beat() in (Code.NONE, Code.NOT_COORDINATOR)
        return len(member.owned) == count

    await until(owns, 60)


async def read_first_records(wire):
    member = NewMember(wire, "a")
    await until_owns(member, 2)
    for partition in range(2):
        assert await commit(wire, partition, 1, (member.epoch, "a"), version=9) == Code.NONE
    return member


async def test_a_group_with_members_survives_a_downgrade_and_the_next_upgrade(tmp_path):
    config = config_of(tmp_path)
    async with Node(config), AsyncClient(config.listen) as client, connected(config.kafka) as wire:
        await create_orders(client)
        assert await alter_settings(wire, {SESSION: "50000"}) == Code.NONE
        member = await read_first_records(wire)

    async with (
        old_node("a", tmp_path, config.listen, config.gossip, QUORUMLOG_KAFKA=config.kafka),
        AsyncClient(config.listen) as client,
        connected(config.kafka) as wire,
    ):
        assert (await client.group("g").describe()).lag == 2
        assert [each[0] for each in (await committed(wire)).values()] == [1, 1]
        member.wire = wire
        await until_owns(member, 2)
        assert await commit(wire, 0, 2, (member.epoch, "a"), version=9) == Code.NONE

    async with Node(config), AsyncClient(config.listen) as client, connected(config.kafka) as wire:
        assert (await client.group("g").describe()).lag == 1
        member.wire = wire
        await until_owns(member, 2)
        assert (await settings_of(wire))[SESSION][0] == "50000"


async def test_a_native_client_of_release_0_8_shares_and_describes_the_group(tmp_path):
    config = config_of(tmp_path)
    environment = os.environ | environment_of(RELEASE_0_8) | {"QUORUMLOG_SERVER": config.listen}
    async with Node(config), AsyncClient(config.listen) as client, connected(config.kafka) as wire:
        await create_orders(client)
        member = await read_first_records(wire)
        command = [sys.executable, "-c", _OLD_MEMBER, config.listen]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with await asyncio.to_thread(subprocess.Popen, command, env=environment, **pipes) as old:
            try:
                await until_owns(member, 1)
                await member.beat()  # the release
                [moved] = {0, 1} - member.partitions
                assert await asyncio.to_thread(old.stdout.readline) == f"{moved} 1\n"
                assert len((await describe_new(wire)).members) == 2
                command = [sys.executable, "-m", "quorumlog", "group", "describe", "g", "--json"]
                shown = await asyncio.to_thread(subprocess.check_output, command, env=environment)
                assert len(json.loads(shown)["members"]) == 2
                old.stdin.close()
                await until_owns(member, 2)
                assert await asyncio.to_thread(old.wait) == 0
            finally:
                old.kill()
