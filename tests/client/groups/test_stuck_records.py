"""`describe` names the records that hold up a consumer group, and an operator skips them."""

import asyncio

import pytest

from quorumlog import InvalidArgument, RetryLater
from quorumlog.protocol import group_keys as keys
from quorumlog.types import RecordData
from support.coordinators import on_nodes
from support.group_members import Reader, fill, letters, send
from support.group_work import (
    failing_at,
    figures,
    listed,
    offsets_of,
    reject,
    run,
    waiting_at,
    working,
)
from support.waiting import until


async def stuck(client):
    partitions = (await client.group("g").describe()).partitions
    return [(it.offset, it.attempts, it.reason) for each in partitions for it in each.stuck]


async def has_requests(client):
    return bool(await client.table("quorumlog-group.g").list(keys.SKIP))


@on_nodes(1)
async def test_describe_says_which_records_wait_and_why(cluster, client):
    await fill(client, "in", 1, 5)
    may_end = asyncio.Event()

    async def handle(record):
        if may_end.is_set():
            return
        if record.offset == 1:
            raise RetryLater("the row is locked", 20)
        if record.offset == 2:
            raise KeyError("currency")
        if record.offset == 3:
            await may_end.wait()

    async with working(client, handle, concurrency=4, max_attempts=9, retry_delay_s=20):
        await asyncio.sleep(15)
        assert await stuck(client) == [
            (1, 0, "RetryLater: the row is locked"),
            (2, 1, "KeyError: 'currency'"),
            (3, 0, "its handler has not returned"),
        ]
        [partition] = (await client.group("g").describe()).partitions
        assert all(14 <= each.waited_s <= 16 for each in partition.stuck)
        may_end.set()
        await asyncio.sleep(15)
        assert (await stuck(client), await figures(client)) == ([], ({"in": 0}, 0))


@on_nodes(1)
async def test_only_the_oldest_are_named_and_only_while_the_work_runs(cluster, client):
    await fill(client, "in", 2, 8)
    async with client.consumer("in", group="g") as consumer:
        task = asyncio.create_task(consumer.work(waiting_at(*range(8)), concurrency=4))
        await asyncio.sleep(4)
        assert [each[0] for each in await stuck(client)] == [0, 1, 2, 3, 4] * 2
        consumer.stop()
        await task
        assert await stuck(client) == []


@pytest.mark.parametrize("options", [{}, {"concurrency": 4}, {"batch_size": 10}])
@pytest.mark.parametrize("dead", ["dead", None])
@on_nodes(1)
async def test_a_skipped_record_frees_the_later_ones_of_its_key(cluster, client, dead, options):
    await fill(client, "in", 1)
    await send(client, "in", [RecordData(b"", b"key")] * 4)
    done, group = [], client.group("g")

    async def handle(given):
        offsets = offsets_of(given if isinstance(given, list) else [given])
        if 1 in offsets:
            raise RetryLater("never", 3600)
        done.extend(offsets)

    async with working(client, handle, dead, **options):
        await asyncio.sleep(3)
        assert await group.skip("in", 0, 1)
        await until(lambda: done == [0, 2, 3])
        await asyncio.sleep(2)
        assert (await stuck(client), (await figures(client))[1]) == ([], 0)
    if dead:
        [(offset, _, reason)] = await letters(client)
        assert (offset, reason.startswith("skipped by an operator")) == (1, True)
        await group.redrive("in")
        assert offsets_of(await run(client)) == [1]


@on_nodes(1)
async def test_a_request_waits_for_a_member_that_runs_work(cluster, client):
    await fill(client, "in", 1, 3)
    with pytest.raises(KeyError):
        await run(client, failing_at(1, error=KeyError), dead=None)
    assert not await client.group("g").skip("in", 0, 1)
    assert offsets_of(await run(client, failing_at(1, error=KeyError), dead=None)) == [2]
    assert not await has_requests(client)


@on_nodes(1)
async def test_a_redriven_record_can_be_skipped(cluster, client):
    await fill(client, "in", 1, 2)
    await run(client, reject)
    group = client.group("g")
    await group.redrive("in")
    async with working(client, waiting_at(0)):
        await asyncio.sleep(4)
        [record] = (await group.describe()).partitions[0].stuck
        assert (record.offset, record.is_redriven) == (0, True)
        assert await group.skip("in", 0, 0)
        await asyncio.sleep(2)
    assert (await listed(client), (await figures(client))[1]) == ([0], 0)


@pytest.mark.parametrize("succeeds", [False, True])
@on_nodes(1)
async def test_a_running_handler_is_not_interrupted(cluster, client, succeeds):
    await fill(client, "in", 1, 1)

    async def handle(record):
        await asyncio.sleep(10)
        if not succeeds:
            raise RetryLater("never", 3600)

    async with working(client, handle):
        await asyncio.sleep(1)
        assert not await client.group("g").skip("in", 0, 0)
        await asyncio.sleep(8)
        assert await figures(client) == ({"in": 0 if succeeds else 1}, 0)
        assert not await has_requests(client)


@pytest.mark.parametrize("finisher", ["work", "loop"])
@on_nodes(1)
async def test_a_request_for_a_record_that_was_finished_does_not_touch_a_replay(
    cluster, client, finisher
):
    await fill(client, "in", 1, 3)
    async with client.consumer("in", group="g", follow=False, auto_commit_s=5) as consumer:

        async def handle(record):
            if record.offset == 1:
                await client.group("g").skip("in", 0, 1)

        if finisher == "work":
            await consumer.work(handle)
        else:
            async for record in consumer:
                await handle(record)
    got = []

    async def note(record):
        got.append(record.offset)

    async def assigned(_):
        await consumer.seek(0, 0)

    async with client.consumer("in", group="g", follow=False, on_assigned=assigned) as consumer:
        await consumer.work(note)
    assert (got, await has_requests(client)) == ([0, 1, 2], False)


@on_nodes(1)
async def test_only_an_unfinished_record_is_skipped_and_a_reset_ends_the_request(cluster, client):
    await fill(client, "in", 1, 2)
    await fill(client, "other", 1, 2)
    await run(client)
    group = client.group("g")
    for topic, offset, message in (
        ("in", 1, "already finished"),
        ("in", 2, "no record 2"),
        ("other", 0, "does not read"),
    ):
        with pytest.raises(InvalidArgument, match=message):
            await group.skip(topic, 0, offset)
    await group.reset("in", 0)
    await group.skip("in", 0, 1)
    await group.reset("in", 0)
    async with Reader(client) as reader:
        await until(lambda: len(reader.seen) == 2)
    assert not await has_requests(client)
