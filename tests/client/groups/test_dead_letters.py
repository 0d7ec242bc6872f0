"""The records that a queue gives up, and their redrive."""

import asyncio
from dataclasses import replace

import pytest

from quorumlog import InvalidArgument, Reject
from quorumlog.server.broker.limits import Limits
from quorumlog.server.groups import dead_letters, queue_state
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, RecordData
from support.coordinators import new_client, on_nodes
from support.group_members import drain, fail_leader, fill, letters, records_of, send, take
from support.moving_cluster import SETTINGS, MovingCluster
from support.thorough import times
from support.waiting import until

DEAD = "in.g.dead-letters"


@on_nodes(1)
async def test_a_dead_letter_keeps_its_origin_when_it_is_redriven_and_dies_again(cluster, client):
    await fill(client, "in", 2)
    await send(client, "in", [b"", RecordData(b"v", b"k", {"h": b"1"})], 1)
    original, group = (await records_of(client, "in"))[1], client.group("g")
    async with client.queue("in", "g", max_attempts=2, start="earliest") as queue:
        await (await queue.get()).accept()
        await (await queue.get()).reject("ü\n\udcff" + "€" * 500)
        assert await letters(client) == [(1, 1, "ü ?" + "€" * 165)]
        assert (await group.describe()).dead_letters == {"in": 1}
        assert (await group.redrive("in"), await group.redrive("in")) == (1, 0)
        for attempt in (1, 2):
            job = await queue.get(1)
            assert (job.record, job.attempt) == (original, attempt)
            await job.release(reason="again")
        assert await letters(client) == [(1, 2, "again")]
        assert [each.record async for each in group.dead_letters("in")] == [original]
    assert len(await records_of(client, "in")) == 2


@on_nodes(1)
async def test_a_redrive_of_some_begins_at_the_oldest_letter_that_is_left(cluster, client):
    await fill(client, "in", 1, 4)
    async with client.queue("in", "g") as queue:
        await asyncio.gather(*(job.reject("") for job in await take(queue, 4)))
        assert len(await letters(client)) == 4
    await client.delete_before(DEAD, 0, 1)
    assert await client.group("g").redrive("in", 2) == 2
    info = await client.group("g").describe()
    assert (info.lag, info.dead_letters) == (2, {"in": 1})
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(1, 1), (2, 1)]
    with pytest.raises(InvalidArgument, match="does not read"):
        await client.group("g").redrive("t")


@pytest.mark.long
@on_nodes(3)
async def test_each_dead_letter_arrives_once_while_the_leader_fails(cluster, client):
    await fill(client, "in", 1, 2)
    async with client.queue("in", "g") as queue:
        for job in await take(queue, 2):
            await job.reject("")
            await fail_leader(cluster, "quorumlog-queue.g")
            await asyncio.sleep(2)
    assert await letters(client) == [(0, 1, ""), (1, 1, "")]


@on_nodes(3)
async def test_a_new_leader_moves_dead_letters_although_no_worker_is_left(cluster, client):
    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as queue:
        await client.delete_topic(DEAD)
        await (await queue.get()).reject("")
    await asyncio.sleep(1)
    await fail_leader(cluster, "quorumlog-queue.g")
    await client.create_topic(DEAD, replicas=2)
    await until(lambda: letters(client), timeout_s=5)


def test_deliveries_stop_while_too_many_dead_letters_wait_for_their_topic(monkeypatch):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1, 3)
        async with client.queue("in", "g") as queue:
            await client.delete_topic(DEAD)
            for job in await take(queue, 2):
                await job.reject("")
            await asyncio.sleep(1)
            assert await drain(queue) == []
            await client.create_topic(DEAD)
            assert await drain(queue, 1) == [(2, 1)]
        assert len(await letters(client)) == 2

    monkeypatch.setattr(dead_letters, "MAX_BACKLOG", 2)
    test()


@on_nodes(1)
async def test_a_queue_continues_when_redriven_letters_are_deleted_with_their_topic(
    cluster, client
):
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as queue:
        *jobs, last = await take(queue, 3)
        await asyncio.gather(*(job.reject("") for job in jobs))
        await letters(client)
        await client.group("g").redrive("in")
        held, released = await take(queue, 2)
        await released.release(1)
        await client.delete_topic(DEAD, force=True)
        await held.accept()
        await client.create_topic(DEAD)
        await last.reject("")
        assert await drain(queue, 1.5) == []
        assert await client.group("g").redrive("in") == 1
        assert await drain(queue) == [(2, 1)]


@on_nodes(1)
async def test_a_topic_whose_name_is_too_long_for_its_dead_letters_is_refused(cluster, client):
    await fill(client, "x" * 240, 1)
    with pytest.raises(InvalidArgument, match="shorter"):
        await client.queue("x" * 240, "g").open()


def test_the_largest_records_are_delivered_and_become_dead_letters():
    async def scenario(cluster):
        await cluster.start("n1")
        async with new_client(cluster, "client") as client:
            await fill(client, "in", 1)
            await send(client, "in", [bytes(size_bytes - 100)] * 2)
            async with client.queue("in", "g") as queue:
                for job in await asyncio.gather(queue.get(), queue.get()):
                    await job.reject('"' * 500)
                assert len(await letters(client)) == await client.group("g").redrive("in") == 2
                assert len((await queue.get(5)).value) == size_bytes - 100

    size_bytes = MAX_CONFIGURED_RECORD_BYTES
    cluster = MovingCluster(1, replace(SETTINGS, limits=Limits(max_record_bytes=size_bytes)))
    cluster.loop.after_turn = None
    cluster.run(scenario)


@pytest.mark.long
def test_many_dead_letters_are_redriven_with_bounded_memory(monkeypatch):
    async def handle(job):
        handled[0] += 1
        if handled[0] <= count:
            raise Reject("")

    def write(self, changes):
        in_memory.add(sum(lane.count + len(lane.fresh) for lane in self.lanes.values()))
        return original(self, changes)

    @on_nodes(1)
    async def test(cluster, client):
        async def all_are_dead():
            await asyncio.sleep(0.2)
            return (await client.offsets(DEAD))[0].end == count

        cluster.loop.end_s += 3600
        await fill(client, "in", 1)
        for _ in range(count // 500):
            await send(client, "in", [b""] * 500)
        stop = asyncio.Event()
        async with client.queue("in", "g") as queue:
            working = asyncio.create_task(queue.work(handle, concurrency=8, stop=stop))
            await until(all_are_dead, 3000)
            assert await client.group("g").redrive("in") == count
            await until(lambda: handled == [2 * count], 3000)
            stop.set()
            await working
        assert (await client.group("g").describe()).lag == 0

    count, handled, in_memory = times(3000, 1_000_000), [0], set()
    original = queue_state.QueueState.write
    monkeypatch.setattr(queue_state.QueueState, "write", write)
    test()
    assert max(in_memory) < 100_000
