"""The coordinator closes a connection of a producer that may hang, and no other. Virtual time."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.transactions import wake_ups
from quorumlog.server.transactions.wake_ups import FIRST_S, LAST_S, WakeUps
from support.coordinators import in_cluster
from support.kafka_groups import wire_to
from support.kafka_transactions import WireProducer
from support.kafka_wire import frame_of, schema
from support.virtual_time import simulated

HANDSHAKE = schema("api_versions", 0).ApiVersionsRequest()


class Scene:
    def __init__(self, cluster, producer, stack):
        self.cluster, self.producer, self._stack = cluster, producer, stack

    @property
    def coordinator(self):
        return self.producer.leader_of(KAFKA_TRANSACTIONS)

    async def connect(self, node=None, client_id="test"):
        wire = await self._stack.enter_async_context(
            wire_to(self.cluster, node or self.coordinator)
        )
        wire.write(frame_of(HANDSHAKE, client_id=client_id))
        await wire.receive(HANDSHAKE)
        return wire

    async def name_group(self, version=0):
        wire = await self.connect()
        pb = schema("add_offsets_to_txn", version)
        request = pb.AddOffsetsToTxnRequest(group_id="g", **self.producer.sender)
        assert (await wire.call(request)).error_code == Code.NONE
        return wire


def in_scene(test):
    async def scenario(cluster, client):
        await client.create_topic("orders", 1)
        producer = WireProducer(cluster, version=1)
        assert await producer.init() == Code.NONE
        async with AsyncExitStack() as stack:
            await test(Scene(cluster, producer, stack))

    @pytest.mark.long
    def run():
        in_cluster(scenario, 3)

    return run


async def open_after(pause_s, *wires):
    await asyncio.sleep(pause_s + 1)
    found = []
    for wire in wires:
        try:
            await wire.call(HANDSHAKE)
            found.append(True)
        except EOFError:
            found.append(False)
    return found


@in_scene
async def test_connections_close_until_the_producer_goes_on(scene):
    earlier = await scene.connect()
    named = await scene.name_group()
    assert await open_after(FIRST_S, named) == [False]
    unused, used = await scene.connect(), await scene.connect()
    await used.metadata(())
    assert await open_after(2 * FIRST_S, unused, used, earlier) == [False, True, True]
    unused = await scene.connect()
    assert await scene.producer.end(commits=False) == Code.NONE
    assert await open_after(4 * FIRST_S, unused) == [True]


@in_scene
async def test_a_producer_that_has_sent_its_offsets_keeps_its_connection(scene):
    named = await scene.name_group()
    assert await scene.producer.send_offset(0, 1, adds=False) == Code.NONE
    assert await open_after(FIRST_S, named) == [True]
    # It may have lost the response, with all its connections.
    assert await open_after(2 * FIRST_S, await scene.connect()) == [False]


@in_scene
async def test_the_unused_connection_of_another_client_stays_open(scene):
    named = await scene.name_group()
    other = await scene.connect(client_id="other")
    assert await open_after(FIRST_S, named, other) == [False, True]


@in_scene
async def test_a_later_version_than_that_of_librdkafka_closes_nothing(scene):
    named = await scene.name_group(version=3)
    assert await open_after(FIRST_S, named, await scene.connect()) == [True, True]


@in_scene
async def test_the_next_coordinator_continues(scene):
    named = await scene.name_group()
    before = scene.coordinator
    after = next(it for it in scene.cluster.nodes.values() if it is not before)
    unused = await scene.connect(after)
    group = scene.cluster.metadata.partition(KAFKA_TRANSACTIONS, 0).group
    before.host.replicas[group].transfer_leadership(after.node_id)
    assert await open_after(0, named) == [False]
    assert await open_after(FIRST_S, unused) == [False]


@simulated
async def test_the_rounds_end_and_only_the_newest_transactions_get_them(monkeypatch):
    monkeypatch.setattr(wake_ups, "MAX_UNFINISHED", 1)
    closed = []
    watcher = WakeUps()
    watcher.expect_offsets("a", lambda: closed.append("a"), "")
    watcher.expect_offsets("b", lambda: closed.append("b"), "")
    await asyncio.sleep(2 * LAST_S)
    watcher.note_handshake(lambda: closed.append("unused"), "")
    await asyncio.sleep(4 * LAST_S)
    assert closed == ["b"]
