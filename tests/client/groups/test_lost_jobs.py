"""A queue counts the jobs that are deleted before they are finished, until that is accepted."""

import asyncio

import pytest

from quorumlog import InvalidArgument, deliver_after
from quorumlog.server.groups import queue_state
from quorumlog.types import RecordData
from support.coordinators import new_client, on_nodes
from support.group_members import Reader, drain, fail_leader, fill, letters, send, take
from support.waiting import until

DEAD = "in.g.dead-letters"


@pytest.fixture(autouse=True)
def without_cache(monkeypatch):
    """Otherwise the leader could still deliver some of the deleted records."""
    monkeypatch.setattr(queue_state, "_CACHE_BYTES", 0)


async def deleted(client):
    partitions = (await client.group("g").describe()).partitions
    return {each.topic: each.deleted for each in partitions if each.deleted}


async def leave_jobs_in_every_stage(client):
    """Of 205 jobs, 0 and 1 are finished, 2 to 69 wait, 70 to 74 are scheduled, and the others were
    never delivered."""
    await fill(client, "in", 1, 70)
    await send(client, "in", [RecordData(b"", None, deliver_after(20))] * 5)
    async with client.queue("in", "g") as queue:
        jobs = await take(queue, 70)
        await asyncio.gather(*(job.accept() for job in jobs[:2]))
        await asyncio.gather(*(job.release(10) for job in jobs[2:30]))
        await asyncio.gather(*(job.retry_later(10) for job in jobs[30:]))
    await send(client, "in", [b""] * 130)


@pytest.mark.long
@on_nodes(3)
async def test_the_count_is_the_same_before_and_after_the_queue_meets_them(cluster, client, caplog):
    await leave_jobs_in_every_stage(client)
    for start, count in (2, 0), (66, 64), (200, 198):
        await client.delete_before("in", 0, start)
        assert await deleted(client) == ({"in": count} if count else {})
    await fail_leader(cluster, "quorumlog-queue.g")
    async with client.queue("in", "g") as queue:
        assert [offset for offset, _ in await drain(queue, 4)] == list(range(200, 205))
        assert await deleted(client) == {"in": 198}
        assert await drain(queue, 25) == []
        assert (await client.group("g").describe()).lag == 0
        await fail_leader(cluster, "quorumlog-queue.g")
        assert await deleted(client) == {"in": 198}
        assert "queue_records_deleted" in caplog.text
        assert await client.group("g").accept_loss("in") == 198
        assert await deleted(client) == {}


@pytest.mark.parametrize("has_consumer", [False, True])
@on_nodes(1)
async def test_an_accepted_loss_keeps_all_other_jobs(cluster, client, has_consumer):
    await leave_jobs_in_every_stage(client)
    await client.delete_before("in", 0, 66)
    async with client.queue("in", "g") as queue:
        held = await take(queue, 1) if has_consumer else await queue.close()
        assert await client.group("g").accept_loss("in") == 64
        assert await deleted(client) == {}
        await asyncio.gather(*(job.retry_later(0) for job in held or ()))
    async with client.queue("in", "g") as queue:
        assert sorted(offset for offset, _ in await drain(queue, 25)) == list(range(66, 205))
    assert await deleted(client) == {}


@on_nodes(1)
async def test_a_running_job_is_lost_only_if_it_does_not_succeed(cluster, client):
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as queue:
        accepted, released, rejected = await take(queue, 3)
        await client.delete_before("in", 0, 3)
        assert await deleted(client) == {"in": 3}
        await client.group("g").accept_loss("in")
        await asyncio.gather(accepted.accept(), released.release(), rejected.reject(""))
        assert await drain(queue) == await letters(client) == []
    assert await deleted(client) == {"in": 2}


@on_nodes(1)
async def test_redriven_jobs_are_lost_with_their_letters_but_trimmed_letters_are_not(
    cluster, client
):
    group = client.group("g")
    await fill(client, "in", 1, 8)
    async with client.queue("in", "g") as queue:
        await asyncio.gather(*(job.reject("") for job in await take(queue, 8)))
        await letters(client)
        await group.redrive("in", 1)
        await (await queue.get()).retry_later(5)
    await group.redrive("in", 2)
    await client.delete_before(DEAD, 0, 6, force=True)
    assert await deleted(client) == {DEAD: 3}
    assert await group.redrive("in") == 2
    assert await deleted(client) == {DEAD: 3}
    async with client.queue("in", "g") as queue:
        assert await drain(queue, 10) == [(6, 1), (7, 1)]
    assert await deleted(client) == {DEAD: 3}
    assert await group.accept_loss(DEAD) == 3
    assert await deleted(client) == {}


@pytest.mark.parametrize("end", ["reset", "drop_topic"])
@on_nodes(1)
async def test_a_reset_and_a_dropped_topic_end_the_count(cluster, client, end):
    await leave_jobs_in_every_stage(client)
    await client.delete_before("in", 0, 200)
    async with client.queue("in", "g") as queue:
        await drain(queue)
    await getattr(client.group("g"), end)("in", *["latest"] * (end == "reset"))
    async with client.queue("in", "g") as queue:
        await drain(queue, 25)
    assert await deleted(client) == {}


@on_nodes(1)
async def test_records_from_before_the_queue_are_no_loss(cluster, client):
    await fill(client, "in", 1, 5)
    await client.delete_before("in", 0, 4)
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(4, 1)]
    assert await deleted(client) == {}


@on_nodes(1)
async def test_a_consumer_group_needs_a_reset_instead(cluster, client):
    await fill(client, "in", 1, 1)
    async with Reader(client) as reader:
        await until(lambda: reader.seen)
    with pytest.raises(InvalidArgument, match="reset it"):
        await client.group("g").accept_loss("in")


@pytest.mark.parametrize("meets_them", [False, True])
@on_nodes(1)
async def test_jobs_of_an_added_partition_are_counted(cluster, client, meets_them):
    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as queue:
        await drain(queue)
    await client.alter_topic("in", partitions=2)
    async with new_client(cluster, "producer") as other:
        await send(other, "in", [b""] * 5, 1)
        await other.delete_before("in", 1, 4)
    if meets_them:
        async with client.queue("in", "g") as queue:
            assert await drain(queue) == [(4, 1)]
    assert await deleted(client) == {"in": 4}
    assert await client.group("g").accept_loss("in") == 4
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == ([] if meets_them else [(4, 1)])
    assert await deleted(client) == {}
