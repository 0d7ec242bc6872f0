"""A loop over items that are in memory lets other tasks run, and loses none if it is cancelled."""

import asyncio

import pytest

from quorumlog._base.runtime.complete_reads import complete_items
from quorumlog._base.runtime.pacer import INTERVAL_S, MAX_UNCHECKED, Pacer
from quorumlog.eventstore import NewEvent
from support.coordinators import on_nodes
from support.virtual_time import block, simulated

COUNT = 6


async def check_pauses(take):
    """``take`` returns consecutive numbers, and has all of them in memory after its first call."""
    task, first = asyncio.current_task(), await take()
    await asyncio.sleep(1)
    for number in range(1, COUNT):
        block(2 * INTERVAL_S)
        asyncio.get_running_loop().call_soon(task.cancel)
        with pytest.raises(asyncio.CancelledError):
            await take()
        task.uncancel()
        assert await take() == first + number


@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("call", ["__anext__", "next_batch", "getmany"])
def test_consumers_pause(call, group):
    @on_nodes(1)
    async def test(cluster, client):
        await client.create_topic("in", replicas=1)
        for offset in range(COUNT):
            await client.append_at("in", 0, offset, [b"a"])

        async def take():
            if call == "__anext__":
                return (await anext(consumer)).offset
            (record,) = await getattr(consumer, call)(10)
            return record.offset

        async with client.consumer("in", group=group, max_bytes=1, auto_commit_s=None) as consumer:
            await check_pauses(take)

    test()


@on_nodes(1)
async def test_reads_of_events_and_watches_pause(cluster, client):
    async def check(items, field):
        async def take():
            return getattr(await anext(items), field)

        await check_pauses(take)

    store = client.event_store("events")
    await store.append("s", *[NewEvent({}, "paid") for _ in range(COUNT)])
    for events in store.read("s"), store.read_all(), store.subscribe():
        await check(events, "version")
    table = client.table("table")
    await table.put("k", b"first")
    async with table.watch() as changes:
        for number in range(COUNT):
            await table.put("k", b"%d" % number)
        await check(changes, "revision")


@simulated
async def test_a_quick_loop_pauses_only_soon_after_it_has_become_slow():
    async def pages():
        yield range(2000)

    seen, paused_after = [], []
    asyncio.get_running_loop().call_soon(lambda: paused_after.append(seen[-1]))
    async for number in complete_items(pages()):
        seen.append(number)
        if number == 1000:
            block(2 * INTERVAL_S)
    assert 1000 <= paused_after[0] <= 1000 + MAX_UNCHECKED


@simulated
async def test_the_workers_of_a_queue_share_one_interval():
    pacer, loop = Pacer(), asyncio.get_running_loop()

    async def work():
        for _ in range(200):
            await pacer.pace()
            block(INTERVAL_S / 50)

    workers = asyncio.gather(*[work() for _ in range(20)])
    while not workers.done():
        before_s = loop.time()
        await asyncio.sleep(0)
        assert loop.time() - before_s < 2 * INTERVAL_S
