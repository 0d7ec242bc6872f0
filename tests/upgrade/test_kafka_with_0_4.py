"""Packed transactional ids, counts of records and changed passwords, with a node of release 0.4."""

import asyncio
from contextlib import asynccontextmanager, suppress
from copy import copy

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import AsyncClient, Node, NodeConfig, Rule
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import IDLE, PACKED
from quorumlog.server.groups.control import rows_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.transactions import limits
from support.command_line import succeed
from support.kafka_groups import delete, delete_offset
from support.kafka_security import log_in, set_natively
from support.kafka_wire import connected
from support.permissions import token_settings, turn_on
from support.waiting import until
from upgrade.release import RELEASE_0_4, environment_of
from upgrade.transactional_producer import Producer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

OK = Code.NONE


@asynccontextmanager
async def old_node(directory, listen, kafka, **variables):
    variables |= {"QUORUMLOG_KAFKA": kafka}
    node = NodeProcess("a", directory, listen=listen, gossip=free_address(), environment=variables)
    node.start(environment_of(RELEASE_0_4))
    try:
        await asyncio.to_thread(node.wait_serving, 90)
        yield node
        assert node.running
    finally:
        await asyncio.to_thread(node.terminate)
    assert "Traceback" not in node.output.read_text()


async def test_release_0_4_takes_packed_ids_for_expired_and_its_changes_win(tmp_path, monkeypatch):
    listen, kafka = free_address(), free_address()
    addresses = {"listen": listen, "gossip": free_address(), "kafka": kafka}
    config = NodeConfig(
        name="a", data_dir=tmp_path / "data", initial_feature_level="0.4", **addresses
    )
    monkeypatch.setattr(limits, "PACK_AFTER_MS", 0)

    async def pack(node):
        state = node.broker.tables.table(KAFKA_TRANSACTIONS, 0).replica.state
        with monkeypatch.context() as patch:
            patch.setattr(limits, "PACK_ABOVE_BYTES", 0)
            await Producer(kafka, 2, "other").init()
            await until(lambda: not list(rows_of(state, IDLE + "sink")))
        assert list(rows_of(state, PACKED))

    async with Node(config) as node, AsyncClient(listen) as client:
        await client.create_topic("out")
        await client.offset("out", 0, "latest")
        saved = []
        for number in range(10, 22):
            producer = await Producer(kafka, 2, f"sink-{number}").init()
            assert await producer.send("out", 0, b"committed") == OK
            saved.append(copy(producer))
            assert await producer.end(commits=True) == OK
        zombie = producer
        await pack(node)

    async with old_node(tmp_path, listen, kafka), AsyncClient(listen) as client:
        await client.offset("out", 0, "latest")
        successor = await Producer(kafka, 2, zombie.name).init()
        assert successor.id != zombie.id
        assert await zombie.send("out", 0, b"zombie") != OK
        assert await successor.send("out", 0, b"aborted") == OK
        assert await successor.end(commits=False) == OK
        lingering = await Producer(kafka, 2, saved[1].name).init()
        assert await lingering.send("out", 0, b"open") == OK
        # This release ignores the fields for counting records, so the client counts offsets.
        await client.commit_checkpoint("out", "reader", {0: 10})
        last = await asyncio.to_thread(succeed, [listen], "consume", "out", "--from", "-3")
        assert last.split() == ["committed"] * 2

    async with Node(config) as node, AsyncClient(listen) as client:
        await client.offset("out", 0, "latest")
        await Producer(kafka, 2, "other").init()
        assert await lingering.end(commits=True) == OK
        for _ in range(2):
            assert await copy(saved[0]).end(commits=True) == OK
            assert await copy(saved[1]).end(commits=True) != OK
            assert await zombie.send("out", 0, b"zombie") != OK
            assert (await zombie.describe()).producer_id == successor.id
            await pack(node)


async def test_a_login_outlasts_its_password_beside_a_node_of_release_0_4(tmp_path):
    settings, kafka = token_settings(tmp_path), free_address()
    variables = {f"QUORUMLOG_{name.upper()}": value for name, value in settings.items()}
    addresses = {"listen": free_address(), "gossip": free_address(), "kafka": kafka}

    async def accepts(password):
        with suppress(EOFError):  # the node has not caught up yet
            async with connected(kafka) as wire:
                return (await log_in(wire, "app", password)).error_code == OK

    async with old_node(tmp_path, free_address(), free_address(), **variables) as old:
        async with AsyncClient(old.listen) as first:
            await first.create_topic("orders", replicas=1)
            async with first.group_consumer("orders", "g"):
                pass
            token = await turn_on(first)
        config = NodeConfig(data_dir=tmp_path / "b", join=[old.gossip], **addresses, **settings)
        async with Node(config), AsyncClient(old.listen, token=token) as operator:
            await operator.permissions.add(Rule("app", "all", "*"))
            await set_natively(operator, "app", "old")
            await until(lambda: accepts("old"), 60)
            async with connected(kafka) as wire:
                assert (await log_in(wire, "app", "old")).error_code == OK
                await set_natively(operator, "app", "new")
                await until(lambda: accepts("new"))
                # The other node has the group, and leads the metadata.
                assert await delete_offset(wire, 0) == OK
                assert await delete(wire) == OK
