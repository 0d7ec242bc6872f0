"""Compaction is not turned on where it would drop jobs, or where tombstones would miss keys."""

import pytest

from quorumlog import Unavailable, UnsafeChange
from quorumlog.server.broker.leader_relay import LeaderRelay
from support.coordinators import on_nodes
from support.group_members import fill
from support.group_work import run


async def put_keys(client, topic, **options):
    async with client.producer(topic, **options) as producer:
        await producer.send_many([(b"p%d" % number, b"value") for number in range(10)])


async def cleanup_of(client, topic):
    return (await client.describe_topic(topic)).config.cleanup


@on_nodes(1)
async def test_the_topic_of_a_queue_is_compacted_only_with_force(cluster, client):
    for topic in ("in", "in2"):
        await fill(client, topic, 1, 2)
    async with client.queue("in2", "jobs") as queue:
        await queue.open()
    with pytest.raises(UnsafeChange, match=r"queue 'jobs'.*--force"):
        await client.alter_topic("in2", cleanup="compact")
    assert await cleanup_of(client, "in2") == "delete"
    await client.alter_topic("in2", cleanup="compact", force=True)
    await client.alter_topic("in2", cleanup="compact")  # which changes nothing
    await run(client)  # a consumer group is no obstacle
    await client.alter_topic("in", cleanup="compact")


@on_nodes(1)
async def test_compaction_waits_for_a_queue_that_cannot_be_asked(cluster, client, monkeypatch):
    async def unavailable(relay, tables, request):
        raise Unavailable("no leader")

    await fill(client, "in", 1, 2)
    async with client.queue("in", "jobs") as queue:
        await queue.open()
    monkeypatch.setattr(LeaderRelay, "_list_keys", unavailable)
    with pytest.raises(Unavailable, match=r"quorumlog-queue\.jobs.*--force"):
        await client.alter_topic("in", cleanup="compact")


@pytest.mark.parametrize("partitions", [1, 2])
@on_nodes(3)
async def test_a_topic_whose_keys_have_moved_is_compacted_only_with_force(
    cluster, client, partitions
):
    await client.create_topic("keys", partitions)
    await put_keys(client, "keys")
    with pytest.raises(UnsafeChange, match=r"tombstones.*--force"):
        await client.alter_topic("keys", partitions=5, cleanup="compact")
    await client.alter_topic("keys", partitions=5)
    with pytest.raises(UnsafeChange, match=r"tombstones.*--force"):
        await client.alter_topic("keys", cleanup="compact")
    assert await cleanup_of(client, "keys") == "delete"
    await client.alter_topic("keys", cleanup="compact", force=True)
    assert await cleanup_of(client, "keys") == "compact"


@pytest.mark.parametrize("partitioner", [None, "crc32c", "murmur2", "crc32"])
@on_nodes(1)
async def test_a_topic_that_has_grown_before_its_first_key_can_be_compacted(
    cluster, client, partitioner
):
    await client.create_topic("keys", 2)
    async with client.producer("keys") as producer:
        await producer.send(b"without a key")
    await client.alter_topic("keys", partitions=5)
    if partitioner:
        await put_keys(client, "keys", partitioner=partitioner)
    await client.alter_topic("keys", cleanup="compact")
    assert await cleanup_of(client, "keys") == "compact"
