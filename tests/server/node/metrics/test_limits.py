"""Each limit that a cluster can use up is measured, and is a problem before it is reached."""

import asyncio
import re
import shlex
from pathlib import Path

import confluent_kafka
import pytest

from quorumlog import AsyncClient
from quorumlog._base.runtime.metrics import Samples
from quorumlog._shared.tables.containers import SortedKeys
from quorumlog.discovery.gossip import Gossip
from quorumlog.errors import TableFull
from quorumlog.log import state_snapshot
from quorumlog.protocol import table_limits
from quorumlog.server.kafka.groups import limits as group_limits
from quorumlog.server.metadata import model, permissions, quotas
from quorumlog.server.node.metrics import conditions, limit_use
from quorumlog.server.node.metrics import families as f
from quorumlog.server.node.metrics.limits import LIMITS
from quorumlog.server.partition import client_state, transaction_values
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.transactions import limits as transaction_limits
from quorumlog.types import METADATA_GROUP
from server.node.metrics.test_problems import expect, without_rests  # noqa: F401 - a fixture
from support.command_line import succeed
from support.scrapes import node_in, three_nodes

pytestmark = pytest.mark.long


def test_the_manual_has_each_limit():
    manual = (Path(__file__).parents[4] / "docs/reference/limits.md").read_text()
    assert [name for name in LIMITS if f"`{name}`" not in manual] == []
    assert f"{limit_use.MAX_CREATED_PARTITIONS:,}" in manual


def test_keys_are_counted_by_their_prefix():
    keys = SortedKeys()
    assert keys.count_with(b"a") == 0
    for number in range(3000):
        keys.add(b"%d" % number)
    assert [keys.count_with(each) for each in (b"", b"1", b"9", b"a")] == [3000, 1111, 111, 0]


async def test_a_table_warns_once_before_it_is_full_and_until_it_has_room(tmp_path, monkeypatch):
    monkeypatch.setattr(table_limits, "MAX_TABLE_BYTES", 100_000)
    async with three_nodes(tmp_path) as nodes, AsyncClient(nodes[0].address) as client:
        table = client.table("settings")
        await table.put("a", bytes(78_000))
        await expect(client)
        await table.put("b", bytes(4000))
        [problem] = await expect(client, "NearLimit")
        assert problem.message == (
            "82 % of the limit of 100,000 bytes in table settings is used; when it is reached, "
            "writes that enlarge it are refused"
        )
        await table.put("c", bytes(20_000))
        with pytest.raises(TableFull, match="limit of 100000 bytes"):
            await table.put("d", b"")
        [problem] = await expect(client, "NearLimit")
        assert "is reached" in problem.message
        await table.delete("a")
        await expect(client)


def use_kafka(servers):
    """Returns a member of a shared group, and a producer with an open transaction."""
    settings = {"bootstrap.servers": servers}
    producer = confluent_kafka.Producer(settings | {"transactional.id": "job"})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce("t", b"open")
    producer.flush(30)
    consumer = confluent_kafka.Consumer(settings | {"group.id": "team/app"})
    consumer.subscribe(["t"])
    while not consumer.assignment():
        consumer.poll(0.1)
    return consumer, producer


@pytest.mark.slow
async def test_each_limit_is_measured_and_its_advice_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(conditions, "MAX_PER_CONDITION", 100)
    async with (
        node_in(tmp_path, name="a", kafka="127.0.0.1:0") as node,
        AsyncClient(node.address) as client,
    ):

        async def command(line):
            await asyncio.to_thread(succeed, [node.address], *shlex.split(line))

        await client.create_topic("t")
        await client.table("settings").put("a", b"1")
        for line in (
            "checkpoint set t reader --to earliest",
            "permissions allow anna read topic:t",
            "token create anna",
            "quota set principal:anna --partitions 5",
        ):
            await command(line)
        consumer, _producer = await asyncio.to_thread(use_kafka, node.kafka_address)
        node._host.replicas[METADATA_GROUP].state_machine.snapshot()
        await expect(client)

        limits_of = {node._host.node_id: 2}
        monkeypatch.setattr(GossipView, "descriptor_limits", lambda _: limits_of)
        samples = Samples()
        await node._metrics.limits.collect(samples)
        used = {limit: value for (limit, _), value in samples[f.LIMIT_USED].items()}
        assert used.keys() == LIMITS.keys()
        ones = "rules tokens quotas members checkpoints active_groups open_transactions"
        assert {used[limit] for limit in [*ones.split(), "unfinished_transactions"]} == {1}
        assert (used["partitions"], used["created_partitions"], used["partition_files"]) == (
            4,
            4,
            8,
        )

        for owner, names in (
            (model, "MAX_PARTITIONS"),
            (limit_use, "MAX_CREATED_PARTITIONS"),
            (permissions, "MAX_RULES MAX_TOKENS"),
            (quotas, "MAX_QUOTAS"),
            (state_snapshot, "MAX_STATE_BYTES"),
            (Gossip, "max_members"),
            (table_limits, "MAX_TABLE_BYTES"),
            (client_state, "MAX_CHECKPOINTS"),
            (group_limits, "MAX_GROUPS MAX_NODE_BYTES"),
            (transaction_limits, "ROOM_FOR_NEW_IDS_BYTES MAX_UNFINISHED"),
            (transaction_values, "MAX_OPEN"),
        ):
            for name in names.split():
                monkeypatch.setattr(owner, name, 1)
        problems = await expect(client, *["NearLimit"] * len(LIMITS))
        monkeypatch.undo()
        for problem in problems:
            for line in re.findall(r"`quorumlog (.*?)`", problem.action):
                await command(line)
        await asyncio.to_thread(consumer.close)
