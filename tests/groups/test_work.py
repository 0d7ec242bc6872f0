"""``Queue.work`` with asyncio."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog import JSON, InvalidArgument, Reject
from support.coordinators import on_nodes
from support.group_members import drain, fill, letters, send
from support.waiting import until


@asynccontextmanager
async def working(queue, handler, **options):
    stop = asyncio.Event()
    async with queue:
        task = asyncio.create_task(queue.work(handler, stop=stop, **options))
        yield task
        stop.set()
        await asyncio.wait([task])
        assert task.cancelled() or task.result() is None


@on_nodes(1)
async def test_as_many_handlers_run_as_concurrency_says(cluster, client):
    async def handle(job):
        begun.append(job.offset)
        await asyncio.sleep(1)

    begun = []
    await fill(client, "in", 1, 7)
    async with working(client.queue("in", "g"), handle, concurrency=3):
        await asyncio.sleep(1.5)
        assert sorted(begun) == list(range(6))
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(6, 1)]


@on_nodes(1)
async def test_the_delay_doubles_up_to_its_limit(cluster, client):
    async def handle(job):
        times_s.append(cluster.loop.time())
        raise KeyError("k")

    times_s = []
    await fill(client, "in", 1, 1)
    async with working(client.queue("in", "g", max_attempts=4), handle, max_retry_delay_s=3):
        await until(lambda: len(times_s) == 4)
    assert [int(times_s[at + 1] - times_s[at]) for at in range(3)] == [1, 2, 3]
    assert await letters(client) == [(0, 4, "KeyError: 'k'")]


@on_nodes(1)
async def test_each_way_to_end_a_handler_has_its_outcome(cluster, client):
    async def handle(job):
        if job.value == "reject":
            raise Reject("no")
        if job.value == "slow":
            await asyncio.sleep(10)
        if job.value == "cancelled":
            raise asyncio.CancelledError
        if job.value == "own":
            await job.accept()
            raise KeyError

    await fill(client, "in", 1)
    await send(client, "in", [b'"reject"', b"{", b'"slow"', b'"cancelled"', b'"own"', b"1"])
    queue = client.queue("in", "g", max_attempts=2, codec=JSON)
    async with working(queue, handle, timeout_s=0.5, retry_delay_s=0):
        await asyncio.sleep(2)
    rejected, undecodable, slow, cancelled = sorted(await letters(client))
    assert (rejected, undecodable[:2], cancelled) == (
        (0, 1, "no"),
        (1, 1),
        (3, 2, "CancelledError"),
    )
    assert slow == (2, 2, "the handler has not ended within 0.5 s")
    assert (await client.group("g").describe()).lag == 0


@on_nodes(1)
async def test_handlers_are_cancelled_after_the_grace_period_or_with_their_task(cluster, client):
    async def handle(job):
        await asyncio.sleep(1 + 10 * job.offset)

    await fill(client, "in", 1, 2)
    async with working(client.queue("in", "g"), handle, concurrency=2, grace_s=2):
        await asyncio.sleep(0.5)
    async with working(client.queue("in", "g"), handle) as task:
        await asyncio.sleep(0.5)
        task.cancel()
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(1, 3)]


@on_nodes(1)
async def test_work_takes_no_job_if_it_is_stopped_already_or_has_wrong_arguments(cluster, client):
    async def handle(job):
        raise AssertionError

    await fill(client, "in", 1, 1)
    async with client.queue("in", "g") as queue:
        for wrong in (
            {"handler": print},
            {"concurrency": 0},
            {"retry_delay_s": -1},
            {"timeout_s": "1"},
            {"grace_s": None},
            {"stop": True},
        ):
            with pytest.raises(InvalidArgument):
                await queue.work(**{"handler": handle} | wrong)
        (stop := asyncio.Event()).set()
        await queue.work(handle, stop=stop)
        assert await drain(queue) == [(0, 1)]
