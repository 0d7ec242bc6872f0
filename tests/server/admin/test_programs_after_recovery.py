"""Queues, groups, event stores and Kafka transactions continue after a recovery."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest

from quorumlog.eventstore import NewEvent
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS, QUEUE_TABLE
from quorumlog.server.groups.delayed import Delayed
from quorumlog.server.kafka.wire.codes import Code
from support.kafka_transactions import WireProducer
from support.lost_majority import FIRST, LostMajority
from support.moving_cluster import TOPIC

pytestmark = pytest.mark.long

OLD = ["n4", "n5"]


async def place(cluster: LostMajority, topic: str, nodes: list[str]) -> None:
    async with cluster.client() as client:
        await client.assign_replicas(topic, 0, nodes)
    await cluster.until(lambda: list(cluster.metadata.partition(topic, 0).replicas) == nodes)


@asynccontextmanager
async def lost_time(cluster: LostMajority) -> AsyncIterator[None]:
    """The partitions on ``n4``, ``n5`` and ``n1`` lose what is written in the block."""
    await cluster.hand_metadata_to(cluster["n2"])
    await asyncio.sleep(0.5)
    cluster.cut(["n1"], OLD)
    await asyncio.sleep(2.0)
    yield
    await cluster.lose(*OLD)
    cluster.network.heal()
    assert {step.loss for step in await cluster.recover()} == {"newest"}


async def read_as_group(cluster: LostMajority) -> list[bytes]:
    async with (
        cluster.client() as client,
        client.consumer(TOPIC, group="g", follow=False, auto_commit_s=5) as consumer,
    ):
        return [record.value async for record in consumer]


def test_a_group_that_has_committed_lost_records_gets_the_new_ones():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start(*OLD, "n1")
        assert await read_as_group(cluster) == FIRST
        await place(cluster, f"{GROUP_TABLE}g", ["n2"])
        async with lost_time(cluster):
            await cluster.produce(b"lost", b"lost")
            assert await read_as_group(cluster) == [b"lost", b"lost"]
        assert await read_as_group(cluster) == []
        await cluster.produce(b"new")
        assert await read_as_group(cluster) == [b"new"]

    LostMajority().run(scenario)


def test_a_queue_delivers_the_records_around_the_skipped_offsets_again(monkeypatch):
    calls, states = count(), Delayed.states

    def counted(self: Delayed, chunk: int):
        assert next(calls) < 1000, "the event loop walks through the skipped offsets"
        return states(self, chunk)

    monkeypatch.setattr(Delayed, "states", counted)

    async def release_all(cluster: LostMajority, total: int) -> list[bytes]:
        async with cluster.client() as client, client.queue(TOPIC, "q") as queue:
            jobs = [await queue.get(10.0) for _ in range(total)]
            for job in jobs:
                await job.release()
        return sorted(job.value for job in jobs)

    async def scenario(cluster: LostMajority) -> None:
        table = f"{QUEUE_TABLE}q"
        await cluster.start(*OLD, "n1")
        await release_all(cluster, len(FIRST))
        await place(cluster, table, ["n2"])
        async with lost_time(cluster):
            await cluster.produce(b"lost")
            await release_all(cluster, len(FIRST) + 1)
        await cluster.produce(b"new")
        # Another leader of the queue has to read the records again.
        await place(cluster, table, ["n3"])
        assert await release_all(cluster, len(FIRST) + 1) == sorted([*FIRST, b"new"])

    LostMajority().run(scenario)


def test_the_streams_of_an_event_store_continue_from_their_surviving_events():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n2")
        async with cluster.client() as client:
            await client.create_topic("events", 1, config={"key_index": True})
            await place(cluster, "events", [*OLD, "n1"])
            store = client.event_store("events")
            await store.append("s", NewEvent({}, "Kept"))
            async with lost_time(cluster):
                await store.append("s", NewEvent({}, "Lost"), expected=0)
                await store.append("other", NewEvent({}, "Lost"))
        async with cluster.client() as client:
            store = client.event_store("events")
            await store.append("s", NewEvent({}, "New"), expected=0)
            events = [(each.type, each.version) async for each in store.read("s")]
            assert events == [("Kept", 0), ("New", 1)]
            assert [each.type async for each in store.read_all()] == ["Kept", "New"]
            assert [name async for name in store.list_streams()] == ["s"]

    LostMajority().run(scenario)


async def commit(producer: WireProducer, value: bytes) -> None:
    assert await producer.send(TOPIC, 0, value) == Code.NONE
    assert await producer.end(commits=True) == Code.NONE
    await asyncio.sleep(0.5)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("recovered", [TOPIC, KAFKA_TRANSACTIONS])
def test_a_kafka_transaction_whose_end_is_lost_holds_nobody_back(recovered, version):
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n2")
        producer = WireProducer(cluster, version)
        assert await producer.init() == Code.NONE
        await place(cluster, KAFKA_TRANSACTIONS, ["n2"])
        await place(cluster, recovered, [*OLD, "n1"])
        await commit(producer, b"before")
        assert await producer.send(TOPIC, 0, b"across") == Code.NONE
        async with lost_time(cluster):
            await commit(producer, b"across too")
            await commit(producer, b"during")
            assert await producer.send(TOPIC, 0, b"open") == Code.NONE
        assert await producer.init() == Code.NONE
        assert await producer.send(TOPIC, 0, b"refused") == Code.POLICY_VIOLATION
        async with cluster.client() as client:
            await client.alter_topic(recovered, config={"loss_guard": False})
        await asyncio.sleep(0.5)
        assert await producer.init() == Code.NONE
        await commit(producer, b"after")
        kept = [] if recovered == TOPIC else [b"across", b"across too", b"during"]
        while (values := await cluster.values())[-1] != b"after":
            await asyncio.sleep(1.0)
        assert values == [*FIRST, b"before", *kept, b"after"]

    LostMajority().run(scenario)
