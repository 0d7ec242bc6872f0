"""The groups, queues and checkpoints of a topic."""

import asyncio
from dataclasses import astuple

import pytest

from quorumlog.client.reports import topic_consumers
from support.coordinators import on_nodes
from support.group_members import fill, take


async def found(client, topic="in"):
    topic_id = (await client.describe_topic(topic)).id
    result = await topic_consumers.consumers_of(client, topic, topic_id)
    return [*map(astuple, result.consumers)], result.has_all_consumers


@on_nodes(1)
async def test_each_kind_has_its_lag_in_this_topic_alone(cluster, client):
    await fill(client, "in", 2, 5)
    await fill(client, "other", 1, 7)
    await client.commit_checkpoint("in", "export", {0: 4})
    async with client.consumer(["in", "other"], group="both"):
        pass
    await client.group("both").reset("in", 2)
    async with client.queue("other", "elsewhere"), client.queue("in", "jobs") as queue:
        done, _ = await take(queue, 2)
        await done.accept()
        expected = [
            ("both", "consumer", 0, 6),
            ("export", "checkpoint", None, 6),
            ("jobs", "queue", 1, 9),
        ]
        assert await found(client) == (expected, True)
    await client.delete_topic("in")
    await fill(client, "in", 1, 1)
    assert await found(client) == ([], True)


@on_nodes(1)
async def test_dead_letters_count_only_once_they_are_redriven(cluster, client):
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as queue:
        for job in await take(queue, 3):
            await job.reject("")
    await asyncio.sleep(1)
    await client.group("g").redrive("in", 2)
    assert await found(client, "in.g.dead-letters") == ([("g", "queue", 0, 2)], True)


@pytest.mark.long
@on_nodes(3)
async def test_a_group_without_a_leader_hides_no_other_one(cluster, client):
    await fill(client, "in", 1, 3)
    await client.create_topic("quorumlog-queue.down", replicas=1, config={"table": True})
    for name in ("down", "up"):
        async with client.queue("in", name):
            pass
    [holder] = cluster.metadata.partition("quorumlog-queue.down", 0).replicas
    cluster.crash(cluster.nodes[holder])
    await asyncio.sleep(5)
    assert await found(client) == ([("up", "queue", 0, 3)], False)


def test_groups_beyond_the_limit_are_reported_as_missing(monkeypatch):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1)
        for name in "ab":
            async with client.queue("in", name):
                pass
        assert await found(client) == ([("a", "queue", 0, 0)], False)

    monkeypatch.setattr(topic_consumers, "MAX_GROUPS", 1)
    test()
