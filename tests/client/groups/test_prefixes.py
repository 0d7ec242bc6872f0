"""Subscriptions by prefix, of consumers of several topics and of groups."""

import asyncio

import pytest

import quorumlog
from quorumlog import Closed, InvalidArgument, UnknownTopic
from quorumlog.client.consuming import topic_finder
from support.coordinators import on_nodes
from support.group_members import Reader, fail_leader, fill, send


@pytest.fixture(autouse=True)
def frequent_searches(monkeypatch):
    monkeypatch.setattr(topic_finder, "SEARCH_S", 0.5)


def both(client, topics=("in.*",), **options):
    return (
        client.consumer(topics, checkpoint="c", auto_commit_s=None, **options),
        client.consumer(topics, group="g", auto_commit_s=5, **options),
    )


async def expect(consumers, *expected):
    for consumer in consumers:
        found = []
        while records := await consumer.getmany(2):
            found += [(each.topic, each.offset) for each in records]
        assert sorted(found) == list(expected)
        await consumer.commit()


@on_nodes(1)
async def test_later_topics_are_read_from_their_first_record_also_after_a_restart(cluster, client):
    await fill(client, "in.old", 1, 1)
    consumers = both(client, start="latest")
    await expect(consumers)
    for topic in ("in.a", "other", "in.a.q.dead-letters"):
        await fill(client, topic, 1, 1)
    await client.table("in.table").put("key", b"")
    await expect(consumers, ("in.a", 0))
    for consumer in consumers:
        await consumer.close()
    await fill(client, "in.b", 1, 1)
    await expect(both(client, start="latest"), ("in.b", 0))
    bounded = client.consumer(["in*", "o*"], follow=False)
    assert sorted([each.topic async for each in bounded]) == ["in.a", "in.b", "in.old", "other"]


@pytest.mark.long
@on_nodes(1)
async def test_a_topic_is_deleted_and_created_again_while_its_record_is_processed(cluster, client):
    consumers = both(client)
    await expect(consumers)
    for wait_s in (0, 2):
        await fill(client, "in.a", 1, 3)
        for consumer in consumers:
            assert (await anext(consumer)).offset == 0
            consumer.pause()
        await client.delete_topic("in.a")
        await asyncio.sleep(wait_s)
        for consumer in consumers:
            await consumer.commit()
        await fill(client, "in.a", 1, 1)
        await expect(consumers, ("in.a", 0))
        await client.delete_topic("in.a")
        await expect(consumers)
        assert [each.assignment for each in consumers] == [[], []]
        for consumer in consumers:
            consumer.resume("in.a", 0)


@pytest.mark.long
@on_nodes(3)
async def test_members_share_new_topics_and_lose_no_other_partition(cluster, client):
    await fill(client, "in.a", 2, 1)
    async with Reader(client, "in.*") as first:
        await asyncio.sleep(2)
        async with Reader(client, "in.*") as second:
            for _ in range(2):
                await fill(client, "in.b", 4, 1)
                await asyncio.sleep(2)
                assert (first.count, second.count) == (3, 3)
                await client.delete_topic("in.b")
            await fail_leader(cluster, "quorumlog-group.g")
            await asyncio.sleep(2)
            assert (first.count, second.count) == (1, 1)
    assert len(first.seen + second.seen) == 2 + 4 + 4
    assert "lost" not in dict(first.events + second.events)


@on_nodes(1)
async def test_an_outdated_list_drops_no_topic(cluster, client):
    await fill(client, "in.a", 1, 1)
    consumer = client.consumer(["in.*"])
    await anext(consumer)
    consumer._mode._finder._list_topics = lambda: asyncio.sleep(0, [])
    assert await consumer.getmany(2) == []
    await send(client, "in.a", [b""])
    assert (await anext(consumer)).offset == 1


@on_nodes(1)
async def test_the_errors_of_a_topic_with_a_full_name_reach_the_program(cluster, client):
    await fill(client, "in.a", 1, 1)
    consumers = both(client, ["in.*", "in.a"])
    await expect(consumers, ("in.a", 0))
    await client.delete_topic("in.a")
    for consumer in consumers:
        with pytest.raises(UnknownTopic):
            await consumer.getmany(30)


async def test_wrong_prefixes_and_a_closed_client(monkeypatch):
    monkeypatch.setattr(topic_finder, "MAX_TOPICS", 0)
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("a")
        with pytest.raises(InvalidArgument, match="longer prefix"):
            await client.consumer("a*", group="g").open()
        with pytest.raises(InvalidArgument, match="not a valid"):
            client.consumer(["^a.*"])
        with pytest.raises(InvalidArgument, match="belong to one topic"):
            client.consumer("a*", partitions=[0])
        waiting = asyncio.create_task(client.consumer(["b*"]).next_batch())
        assert [each async for each in client.consumer("b*", follow=False)] == []
    with pytest.raises(Closed):
        await waiting


def test_a_thread_does_not_commit_its_old_position_in_a_new_topic(monkeypatch):
    monkeypatch.setattr(topic_finder, "SEARCH_S", 0.01)
    with quorumlog.connect("memory:") as client:
        client.create_topic("a")
        with client.producer("a") as producer:
            producer.send_many([b""] * 3)
        consumer = client.consumer(["a*"], checkpoint="c", auto_commit_s=None)
        assert len(consumer.getmany(30)) == 3
        client.delete_topic("a")
        client.create_topic("a", partitions=2)
        while consumer.assignment != [("a", 0), ("a", 1)]:
            assert consumer.getmany(0.01) == []
        assert consumer.commit() == {("a", 0): 0, ("a", 1): 0}
