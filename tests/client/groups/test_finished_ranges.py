"""Whoever repeats a record that finished ranges cover is followed by the later ones of its key."""

import asyncio

import pytest

from quorumlog import Unavailable
from quorumlog.client.groups import joining
from quorumlog.client.groups.member import Member
from quorumlog.protocol import group_keys as keys
from quorumlog.types import RecordData
from support.coordinators import on_nodes
from support.group_members import fill, in_process, send
from support.group_work import failing_at, listed, offsets_of, run, waiting_at, working

ALL = list(range(8))
WAITING = 2


async def prepare(client):
    await fill(client, "in", 1)
    keys = [b"waiting" if each == WAITING else b"meter" for each in ALL]
    await send(client, "in", [RecordData(b"", key) for key in keys])


async def leave_ranges(client, handler=None):
    async def handle(record):
        await waiting_at(WAITING)(record)
        await (handler or failing_at())(record)

    async with working(client, handle, concurrency=4):
        await asyncio.sleep(2)


async def join_as_older(client):
    """As a member of release 0.7 does. It gets no partitions here."""
    table = client.table("quorumlog-group.g")
    lease = await table.lease(100)
    member = keys.encode(keys.Member("old", [], "", 0))
    joining = table.transaction().put(f"{keys.MEMBER}{lease.id}", member, lease=lease)
    await joining.put(keys.GENERATION, b"").commit()
    return lease


@on_nodes(1)
async def test_members_that_deliver_nothing_keep_the_ranges(cluster, client):
    await prepare(client)
    await leave_ranges(client)
    async with client.consumer("in", group="g") as consumer:
        await consumer.end_offsets()
    assert offsets_of(await run(client)) == [WAITING]


@pytest.mark.parametrize("commits", [False, True])
@on_nodes(1)
async def test_a_loop_ends_them_before_its_first_record(cluster, client, commits):
    await prepare(client)
    await leave_ranges(client, failing_at(6))

    async def main(own):
        consumer = own.consumer("in", group="g", auto_commit_s=None, ttl_s=1)
        async for record in consumer:
            if commits:
                await consumer.commit(record)
            await asyncio.sleep(100 * (record.offset == 4))

    async with in_process(cluster, main):
        await asyncio.sleep(2)
    assert await listed(client) == [6]
    assert offsets_of(await run(client)) == ALL[5 if commits else WAITING :]
    assert await listed(client) == []


@on_nodes(1)
async def test_a_loop_gets_no_record_until_they_have_ended(cluster, client, monkeypatch):
    await prepare(client)
    await leave_ranges(client)
    outages, real = [Unavailable("no leader")], Member._commit_repetition

    async def commit(*arguments):
        if outages:
            raise outages.pop()
        return await real(*arguments)

    monkeypatch.setattr(Member, "_commit_repetition", commit)
    async with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        assert (await anext(consumer)).offset == WAITING
    assert (outages, offsets_of(await run(client))) == ([], ALL[WAITING:])


@on_nodes(1)
async def test_a_loop_after_the_work_of_the_same_consumer_ends_them(cluster, client):
    await prepare(client)
    async with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        task = asyncio.create_task(consumer.work(waiting_at(WAITING), concurrency=4))
        await asyncio.sleep(2)
        task.cancel()
        await asyncio.wait([task])
        assert [(await anext(consumer)).offset for _ in range(2)] == [2, 3]
    assert offsets_of(await run(client)) == ALL[WAITING:]


@on_nodes(1)
async def test_a_seek_ends_them_before_the_record_that_it_repeats(cluster, client):
    await prepare(client)
    await leave_ranges(client)

    async def main(own):
        async def assigned(_):
            await consumer.seek(0, 1)

        consumer = own.consumer("in", group="g", auto_commit_s=60, ttl_s=1, on_assigned=assigned)

        async def handle(record):
            await asyncio.sleep(100 * (record.offset == 3))

        await consumer.work(handle)

    async with in_process(cluster, main):
        await asyncio.sleep(2)
    assert offsets_of(await run(client)) == ALL[1:]


@on_nodes(1)
async def test_work_commits_a_seek_back_before_it_repeats_a_record(cluster, client):
    await prepare(client)
    await run(client)

    async def main(own):
        consumer = own.consumer("in", group="g", auto_commit_s=60, ttl_s=1)
        await consumer.seek(0, 4)

        async def handle(record):
            await asyncio.sleep(100 * (record.offset == 5))

        await consumer.work(handle)

    async with in_process(cluster, main):
        await asyncio.sleep(2)
    assert offsets_of(await run(client)) == ALL[4:]


@on_nodes(1)
async def test_a_commit_of_an_earlier_record_stores_none(cluster, client):
    await prepare(client)

    async def main(own):
        consumer, got = own.consumer("in", group="g", auto_commit_s=60, ttl_s=1), []

        async def handle(record):
            await waiting_at(WAITING)(record)
            got.append(record)
            if record.offset == 7:
                await consumer.commit(got[0])

        await consumer.work(handle, concurrency=4)

    async with in_process(cluster, main):
        await asyncio.sleep(2)
    assert offsets_of(await run(client)) == ALL[1:]


@pytest.mark.parametrize("joins_first", [False, True])
@on_nodes(1)
async def test_they_do_not_count_if_an_older_member_may_have_had_the_partition(
    cluster, client, joins_first
):
    await prepare(client)
    async with client.consumer("in", group="g") as consumer:
        await consumer.open()
    older = await join_as_older(client) if joins_first else None
    await leave_ranges(client)
    await (older or await join_as_older(client)).revoke()
    assert offsets_of(await run(client)) == ALL[WAITING:]


@on_nodes(1)
async def test_they_count_again_once_the_last_older_member_has_left(cluster, client):
    await prepare(client)
    async with client.consumer("in", group="g") as first:
        await first.end_offsets()
        older = await join_as_older(client)
        async with working(client, waiting_at(WAITING), concurrency=4):
            await asyncio.sleep(1)
            await older.revoke()
            await first.close()
            await asyncio.sleep(2)
    assert offsets_of(await run(client)) == [WAITING]


@on_nodes(1)
async def test_simultaneous_joins_do_not_make_each_other_repeat(cluster, client, monkeypatch):
    await prepare(client)
    await leave_ranges(client)
    attempts, real = [], joining.next_generation
    monkeypatch.setattr(joining, "next_generation", lambda it: attempts.append(1) or real(it))
    members = [client.consumer("in", group="g") for _ in range(10)]
    await asyncio.gather(*(each.open() for each in members))
    await asyncio.gather(*(each.close() for each in members))
    assert (len(attempts), offsets_of(await run(client))) == (10, [WAITING])
