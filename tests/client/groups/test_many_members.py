"""Many members that start a new group at once."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from quorumlog import OffsetOutOfRange
from quorumlog._shared.tables import events
from quorumlog.client.consuming.offset_lists import OffsetLists
from quorumlog.protocol import group_keys as keys
from support.coordinators import dead_holder, on_nodes
from support.group_members import Reader, fill, positions
from support.waiting import until

MEMBERS, PARTITIONS = 12, 12


@pytest.fixture
def offset_calls(monkeypatch):
    calls, find = Counter(), OffsetLists.find

    def counted(self, partition, start, more_partitions=(), records_before=0):
        calls.update([partition, *more_partitions])
        return find(self, partition, start, more_partitions, records_before)

    monkeypatch.setattr(OffsetLists, "find", counted)
    return calls


def test_the_members_find_each_position_once_and_share_the_decoding_of_each_batch(
    offset_calls, monkeypatch
):
    decoded, decode_in_steps = Counter(), events.decode_in_steps

    def counted(batches, start, work):
        decoded.update(batch.header.base_offset for batch in batches)
        return decode_in_steps(batches, start, work)

    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", PARTITIONS)
        readers = [Reader(client) for _ in range(MEMBERS)]
        async with AsyncExitStack() as stack:
            await asyncio.gather(*map(stack.enter_async_context, readers))
            await until(lambda: all(each.count == 1 for each in readers))
            assert list(offset_calls.values()) == [1] * PARTITIONS
            assert set(decoded.values()) == {1}
            assert not await client.table("quorumlog-group.g").list(keys.STARTING)

    monkeypatch.setattr(events, "decode_in_steps", counted)
    test()


def test_the_workers_of_a_new_queue_find_each_position_once(offset_calls):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 3)
        async with AsyncExitStack() as stack:
            queues = [client.queue("in", "g") for _ in range(4)]
            await asyncio.gather(*map(stack.enter_async_context, queues))
        assert list(offset_calls.values()) == [1] * 3

    test()


@on_nodes(1)
async def test_a_member_takes_over_from_one_that_died_while_it_stored_the_start(cluster, client):
    await fill(client, "in", 2, 3)
    table, number = client.table("quorumlog-group.g"), cluster.metadata.partition("in", 0).group
    await table.put(f"{keys.STARTING}in/{number}/0", b"", lease=await dead_holder(table, 1))
    async with Reader(client, start="latest"):
        assert await positions(client) == [3, 3]


@on_nodes(1)
async def test_each_member_learns_why_the_start_cannot_be_stored(cluster, client):
    await fill(client, "in", 1, 3)
    consumers = [client.consumer("in", group="g", start=9) for _ in range(5)]
    errors = await asyncio.gather(*(each.open() for each in consumers), return_exceptions=True)
    assert {type(each) for each in errors} == {OffsetOutOfRange}
    async with Reader(client, start=2) as reader:
        await until(lambda: reader.seen == [("in", 0, 2)])
