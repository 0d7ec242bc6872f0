"""An operator sees which job of a queue is stuck, skips it, and picks single dead letters."""

import asyncio
import random

import pytest

from quorumlog import InvalidArgument, RetryLater
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.server.groups import queue_changes, queue_state
from quorumlog.types import MAX_RECORD_BYTES, RecordData
from support.coordinators import on_nodes
from support.group_members import drain, fail_leader, fill, letters, send, take
from support.waiting import until

DEAD, TABLE = "in.g.dead-letters", "quorumlog-queue.g"


async def reject_all(client, count):
    await fill(client, "in", 1, count)
    async with client.queue("in", "g") as queue:
        await asyncio.gather(*(job.reject("") for job in await take(queue, count)))
    await letters(client)
    return client.group("g")


async def listed(client):
    offsets = [offset for offset, *_ in await letters(client)]
    assert (await client.group("g").describe()).dead_letters == {"in": len(offsets)}
    return offsets


async def stuck(client):
    return [
        (each.topic, job.offset, job.attempts, job.reason, job.is_redriven)
        for each in (await client.group("g").describe()).partitions
        for job in each.stuck
    ]


@pytest.mark.long
@on_nodes(3)
async def test_the_job_that_holds_up_a_key_is_named_and_skipped(cluster, client):
    async def handle(job):
        if job.offset == 1:
            raise ValueError("no") if job.attempt == 1 else RetryLater("the service is down")
        done.append(job.offset)

    done, group = [], client.group("g")
    await client.create_topic("in")
    await send(client, "in", [(b"k", b"")] * 4)
    async with client.queue("in", "g", ordered=True) as queue, asyncio.TaskGroup() as tasks:
        tasks.create_task(queue.work(handle))
        await asyncio.sleep(30)
        await fail_leader(cluster, TABLE)
        await asyncio.sleep(30)
        assert await stuck(client) == [("in", 1, 1, "RetryLater: the service is down", False)]
        [partition] = (await group.describe()).partitions
        assert partition.stuck[0].waited_s == pytest.approx(60, abs=2)
        assert await group.skip("in", 0, 1)
        await until(lambda: done == [0, 2, 3])
        queue.stop()
    assert await letters(client) == [
        (1, 1, "skipped by an operator: RetryLater: the service is down")
    ]
    assert await stuck(client) == []


@on_nodes(1)
async def test_a_job_that_hangs_is_named_and_a_skip_leaves_the_others_alone(cluster, client):
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as queue:
        hanging, other, failing = await take(queue, 3)
        await asyncio.sleep(5)
        assert await stuck(client) == []
        await asyncio.sleep(6)
        assert await stuck(client) == [("in", 0, 0, queue_state._SLOW, False)]
        await client.group("g").skip("in", 0, 0)
        await asyncio.gather(hanging.reject("late"), other.accept(), failing.release(1, "why"))
        assert await stuck(client) == [("in", 2, 1, "why", False)]
        assert await drain(queue, 2) == [(2, 2)]
    assert (await listed(client), await stuck(client)) == ([0], [])
    assert await client.table(TABLE).list("failed/") == []


@on_nodes(1)
async def test_a_redriven_job_is_named_and_skipped_by_its_origin(cluster, client):
    group = await reject_all(client, 3)
    await group.redrive("in", partition=0, offset=1)
    async with client.queue("in", "g") as queue:
        await (await queue.get()).reject("again")
        await letters(client)
        await group.redrive("in", partition=0, offset=1)
        await (await queue.get()).release(100, "why")
    assert await stuck(client) == [("in", 1, 1, "why", True)]
    for offset in 0, 3:
        with pytest.raises(InvalidArgument, match=f"no unfinished job in/0@{offset}"):
            await group.skip("in", 0, offset)
    await group.skip("in", 0, 1)
    assert await listed(client) == [0, 2, 1]
    assert (await group.describe()).lag == 0


@on_nodes(1)
async def test_later_redrives_omit_the_picked_dead_letters(cluster, client):
    group = await reject_all(client, 8)
    for offset in 2, 5:
        assert await group.redrive("in", partition=0, offset=offset) == 1
    assert await group.discard_dead_letters("in", partition=0, offset=3) == 1
    for offset in 2, 3, 9:
        assert await group.redrive("in", partition=0, offset=offset) == 0
    assert await listed(client) == [0, 1, 4, 6, 7]
    assert await group.redrive("in", 3) == 3
    assert await group.discard_dead_letters("in", 1) == 1
    assert await listed(client) == [7]
    assert (await group.describe()).lag == 5
    async with client.queue("in", "g") as queue:
        assert sorted(await drain(queue)) == [(0, 1), (1, 1), (2, 1), (4, 1), (5, 1)]
        assert await group.redrive("in") == 1
        assert await drain(queue) == [(7, 1)]
    assert ((await group.describe()).lag, await listed(client)) == (0, [])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@on_nodes(3)
async def test_each_dead_letter_is_delivered_once_or_discarded_across_failovers(
    cluster, client, seed
):
    async def accept_all():
        async for job in queue:
            delivered.append(job.offset)
            await job.accept()

    rng, delivered, redriven, left = random.Random(seed), [], [], list(range(70))
    group = await reject_all(client, len(left))
    async with client.queue("in", "g", ttl_s=60) as queue, asyncio.TaskGroup() as tasks:
        tasks.create_task(accept_all())
        while left:
            chosen = left[: rng.randint(1, 4)] if rng.random() < 0.4 else [rng.choice(left)]
            which = (
                {"count": len(chosen)} if len(chosen) > 1 else {"partition": 0, "offset": chosen[0]}
            )
            call = rng.choice([group.redrive, group.discard_dead_letters])
            taking = tasks.create_task(call("in", **which))
            if rng.random() < 0.3:
                await asyncio.sleep(rng.random() / 50)
                await fail_leader(cluster, TABLE)
                await asyncio.sleep(3)
            assert await taking == len(chosen)
            redriven += chosen * (call == group.redrive)
            left = [each for each in left if each not in chosen]
            assert await listed(client) == left
        await asyncio.sleep(5)
        queue.stop()
    assert sorted(delivered) == sorted(redriven)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@on_nodes(3)
async def test_a_job_is_either_accepted_or_one_dead_letter_across_failovers(cluster, client, seed):
    rng, rejected = random.Random(seed), []
    await fill(client, "in", 1, 12)
    async with client.queue("in", "g", ttl_s=60) as queue, asyncio.TaskGroup() as tasks:
        for job in await take(queue, 12):
            rejected += [job.offset] * (job.offset % 3 > 0)
            settling = tasks.create_task(job.reject("") if job.offset % 3 else job.accept())
            await asyncio.sleep(rng.random() / 15)
            await fail_leader(cluster, rng.choice([TABLE, DEAD]))
            await settling
            await asyncio.sleep(3)
        assert await drain(queue) == []
    assert await listed(client) == rejected


@on_nodes(1)
async def test_a_record_at_the_size_limit_becomes_a_dead_letter_twice(cluster, client):
    headers = {f"h{number:04}": b"v" for number in range(1000)}
    value = random.Random(0).randbytes(MAX_RECORD_BYTES - 6000 - len(b"key"))
    await client.create_topic("in")
    await send(client, "in", [RecordData(value, b"key", headers)])
    async with client.queue("in", "g") as queue:
        for _ in range(2):
            job = await queue.get(5)
            assert (job.value, job.headers) == (value, headers)
            await job.reject("\u00e9" * 500)
            assert await listed(client) == [0]
            await client.group("g").redrive("in", partition=0, offset=0)


@on_nodes(1)
async def test_large_jobs_behind_waiting_keys_hold_up_no_other_partition(
    cluster, client, monkeypatch
):
    async def handle(job):
        if job.partition < 5:
            raise RetryLater
        done.append(job.offset)

    monkeypatch.setattr(queue_state, "_CACHE_BYTES", 100_000)
    done = []
    await client.create_topic("in", partitions=6)
    async with client.queue("in", "g", ordered=True) as queue, asyncio.TaskGroup() as tasks:
        tasks.create_task(queue.work(handle, concurrency=4))
        for partition in range(6):
            await send(client, "in", [(b"k", bytes(50_000))] * 20, partition)
            await asyncio.sleep(1)
        await until(lambda: done == list(range(20)))
        queue.stop()


@on_nodes(1)
async def test_wrong_changes_are_refused(cluster, client, monkeypatch):
    group = await reject_all(client, 6)
    monkeypatch.setattr(queue_changes, "MAX_PICKED_RANGES", 1)
    await group.discard_dead_letters("in", partition=0, offset=2)
    with pytest.raises(InvalidArgument, match="oldest ones first"):
        await group.discard_dead_letters("in", partition=0, offset=4)
    port, dead_id = group._services.port(TABLE), (await group._services.layout(DEAD)).id
    valid = {
        "topic": "in",
        "action": "ACTION_DISCARD",
        "in_dead_letters": True,
        "records_id": dead_id,
    }
    for wrong in {"action": 9}, {"count": 7}, {"partition": 1}, {"records_id": 0}:
        request = pb.AlterQueueRequest(**valid | wrong)
        with pytest.raises(InvalidArgument):
            await port.call("AlterQueue", request, pb.AlterQueueResponse)
    assert await listed(client) == [0, 1, 3, 4, 5]
