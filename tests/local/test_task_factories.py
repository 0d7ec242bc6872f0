"""Clients and nodes work in a program that starts its tasks eagerly."""

import asyncio

import pytest

import quorumlog
from quorumlog import Node, NodeConfig
from quorumlog.eventstore import CaughtUp, NewEvent
from support.eager_tasks import needs_eager_tasks
from support.group_members import fill

pytestmark = needs_eager_tasks

PARTITIONS = 16
"""More than begin with a stream of their own."""


@pytest.fixture(params=["memory", "embedded node"])
async def client(request, tmp_path, caplog):
    """A node that shares the event loop. A consumer would recover from its errors, so none may be
    logged."""
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    if request.param == "memory":
        async with quorumlog.connect_async("memory:") as client:
            yield client
    else:
        config = NodeConfig(data_dir=tmp_path, listen="127.0.0.1:0", gossip="127.0.0.1:0")
        async with Node(config) as node, quorumlog.connect_async(node.address) as client:
            yield client
    assert [each for each in caplog.get_records("call") if each.levelname == "ERROR"] == []


@pytest.mark.parametrize("group", [None, "g"])
async def test_a_consumer_gets_old_and_new_records_of_all_partitions(client, group):
    await fill(client, "t", PARTITIONS, 1)
    async with (
        client.consumer("t", group=group, auto_commit_s=None) as consumer,
        client.producer("t") as producer,
    ):
        for offset in range(2):
            records = [await anext(consumer) for _ in range(PARTITIONS)]
            places = sorted((each.partition, each.offset) for each in records)
            assert places == [(partition, offset) for partition in range(PARTITIONS)]
            for partition in range(PARTITIONS):
                await producer.send(b"new", partition=partition)


async def test_a_queue_runs_each_job_once(client):
    await fill(client, "t", PARTITIONS, 2)
    places = []

    async def handle(job):
        places.append((job.record.partition, job.offset))
        if len(places) == 2 * PARTITIONS:
            queue.stop()

    async with client.queue("t", "g") as queue:
        await queue.work(handle, concurrency=4)
    assert sorted(places) == [(each, offset) for each in range(PARTITIONS) for offset in range(2)]
    assert (await client.group("g").describe()).lag == 0


async def test_a_producer_keeps_the_order_of_concurrent_sends(client):
    await client.create_topic("t", partitions=4)
    async with client.producer("t") as producer:
        sends = [producer.send(b"v", partition=number % 4) for number in range(40)]
        stored = await asyncio.gather(*sends)
    assert [each.offset for each in stored] == [number // 4 for number in range(40)]


async def test_a_subscription_gets_old_and_new_events(client):
    store = client.event_store("events")
    await store.append("s", NewEvent({}, "Old"))
    streams = [f"s{number}" for number in range(20)]
    async with store.subscribe() as subscription:
        assert (await anext(subscription)).stream == "s"
        assert isinstance(await anext(subscription), CaughtUp)
        coming = asyncio.ensure_future(anext(subscription))
        await asyncio.gather(*(store.append(each, NewEvent({}, "New")) for each in streams))
        events = [await coming] + [await anext(subscription) for _ in streams[1:]]
    assert sorted(each.stream for each in events) == sorted(streams)
