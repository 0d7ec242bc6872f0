"""Describing, resetting and deleting groups, and keys that users write into their tables."""

import asyncio

import pytest

from quorumlog import InvalidArgument, PartitionOutOfRange, UnknownGroup, UnsafeChange
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Death, Member, Owner
from support.coordinators import dead_holder, on_nodes
from support.group_members import Reader, drain, fill, letters, positions, send, take
from support.waiting import until


@on_nodes(1)
async def test_describe_has_members_and_the_lag_in_records_and_seconds(cluster, client):
    await fill(client, "in", 1, 4)
    await asyncio.sleep(5)
    async with client.consumer("in", group="g", instance="a", auto_commit_s=5) as consumer:
        await anext(consumer)
        await consumer.commit()
        info = await client.group("g").describe()
    (member,), (partition,) = info.members, info.partitions
    assert (member.instance, member.topics, partition.member) == ("a", ("in",), member.id)
    assert (partition.position, partition.end, partition.lag, int(partition.lag_s)) == (1, 4, 3, 5)
    async with client.queue("in", "q") as queue:
        await (await take(queue, 2))[0].release(60)
        (partition,) = (await client.group("q").describe()).partitions
    assert (partition.lag, partition.delivered, partition.waiting) == (4, 1, 1)
    assert await client.list_groups() == {"g": "consumer", "q": "queue"}
    for other_kind in (client.queue("in", "g"), client.consumer("in", group="q")):
        with pytest.raises(InvalidArgument, match="another name"):
            await other_kind.open()


@on_nodes(1)
async def test_only_a_group_without_members_is_reset_or_deleted(cluster, client):
    await fill(client, "in", 2, 3)
    group = client.group("g")
    async with Reader(client, start="latest"):
        assert await group.reset("in", 1, dry_run=True) == [(0, 3, 1), (1, 3, 1)]
        for call in (group.reset("in", 1), group.delete()):
            with pytest.raises(UnsafeChange, match="stop"):
                await call
    with pytest.raises(PartitionOutOfRange):
        await group.reset("in", 0, partitions=[2])
    await group.reset("in", "earliest", partitions=[1])
    assert await positions(client) == [3, 0]
    await group.delete()
    with pytest.raises(UnknownGroup):
        await group.describe()
    async with Reader(client) as reader:
        await until(lambda: len(reader.seen) == 6)


@on_nodes(1)
async def test_a_reset_moves_to_the_nearest_offset_that_each_partition_has(cluster, client):
    await fill(client, "in", 3, 1)
    await send(client, "in", [b""] * 4, 1)
    await send(client, "in", [b""] * 4, 2)
    await client.delete_before("in", 2, 4)
    async with Reader(client, start="latest"):
        pass
    await client.group("g").reset("in", 3)
    assert await positions(client) == [1, 3, 4]


@on_nodes(1)
async def test_the_reset_of_a_queue_forgets_attempts_and_delays(cluster, client):
    await fill(client, "in", 1, 3)
    async with client.queue("in", "g") as queue:
        for job in await take(queue, 3):
            await job.release(60)
    await client.group("g").reset("in", 1)
    async with client.queue("in", "g") as queue:
        assert await drain(queue) == [(1, 1), (2, 1)]


@on_nodes(1)
async def test_foreign_keys_in_the_table_of_a_group_stop_neither_node_nor_members(cluster, client):
    await fill(client, "in", 2, 1)
    source = f"in/{cluster.metadata.partition('in', 0).group}"
    async with Reader(client) as reader:
        await until(lambda: reader.count == 2)
        table, (member,) = client.table("quorumlog-group.g"), (await describe(client)).members
        seat, own = f"seat/{member.id}", keys.encode(Owner(member.id, 0))
        lease = await dead_holder(table, 1)
        await table.put("member/7", keys.encode(Member("€" * 255, ["", "in"], "", 1)), lease=lease)
        for key, value in (
            ("member/x", b"[" * 5000),
            ("seat/", b""),
            (f"seat/a/owns/{source}/9", keys.encode(Owner(1, 2**63 - 1))),
            (f"seat/a/gives/{source}/0", b""),
            (f"{seat}/owns/other/1/0", own),
            (f"{seat}/owns/{source}/01", own),
            (f"{seat}/owns/{source}/{2**62}", own),
            (f"position/{source}/1", b"-1"),
        ):
            await table.put(key, value)
        await asyncio.sleep(2)
        before = await table.put("a", b"")
        await asyncio.sleep(0.5)
        assert await table.put("a", b"") < before + 5
        assert (reader.count, len((await describe(client)).members)) == (2, 1)


async def describe(client):
    return await client.group("g").describe()


@on_nodes(1)
async def test_foreign_keys_in_the_table_of_a_queue_stop_neither_node_nor_workers(cluster, client):
    await fill(client, "in", 2, 2)
    source = f"in/{cluster.metadata.partition('in', 0).group}"
    table, death = client.table("quorumlog-queue.g"), keys.encode(Death("in", 1, ""))
    async with client.queue("in", "g"):
        pass
    for key, value in (
        (f"position/{source}/1", b"%d" % (2**63 - 1)),
        (f"pending/{source}/1/0", b"\x01" + b"\xff" * 35),
        (f"pending/{source}/1/1", b"short"),
        ("redrive/in", b"x"),
        (f"dead/{source}/{2**62}/0", death),
        (f"dead/{source}/7/0", death),
        (f"dead/in/{2**62}/0/0", death),
        (f"dead/other/{source[3:]}/0/0", death),
        (f"dead/{source}/0/0", keys.encode(Death("no name", 1, ""))),
        (f"dead/{source}/0/1", b"{}"),
    ):
        await table.put(key, value)
    async with client.queue("in", "g") as queue:
        await table.put("settings/in", b'{"max_attempts":0,"ordered":true}')
        await (await queue.get(1)).release(reason="real")
        assert await drain(queue) == [(1, 1)]
        assert (0, 1, "real") in await letters(client)
        await describe(client)
