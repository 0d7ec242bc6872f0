"""A topic that a group no longer reads is dropped from it."""

import asyncio

import pytest

from quorumlog import AssignmentLost, InvalidArgument, UnknownGroup, UnsafeChange, deliver_after
from quorumlog.client.groups import admin, joining
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.types import RecordData
from support.coordinators import on_nodes
from support.group_members import Reader, drain, fill, letters, positions, send, take
from support.waiting import until


async def topics_of(client):
    return {each.topic for each in (await client.group("g").describe()).partitions}


async def keys_with(client, table, text):
    return [each.key for each in await client.table(table).list() if text in each.key]


async def leave_old_topic(client):
    """The group ``g`` has read ``old`` to its end, and has not read ``in``."""
    await fill(client, "in", 1, 1)
    await fill(client, "old", 4, 2)
    async with Reader(client, "old", start="latest"):
        pass


@on_nodes(1)
async def test_a_topic_is_dropped_while_members_read_only_other_topics(cluster, client):
    group = client.group("g")
    with pytest.raises(UnknownGroup):
        await group.drop_topic("old")
    await leave_old_topic(client)
    async with Reader(client) as staying:
        async with Reader(client, ["old", "in"]):
            with pytest.raises(UnsafeChange, match="read topic 'old'"):
                await group.drop_topic("old")
            assert await topics_of(client) == {"in", "old"}
        await group.drop_topic("old")
        assert await topics_of(client) == {"in"}
        with pytest.raises(InvalidArgument, match="does not have topic 'old'"):
            await group.drop_topic("old")
        await send(client, "in", [b""])
        await until(lambda: ("in", 0, 1) in staying.seen)
        assert not await keys_with(client, "quorumlog-group.g", "old")
    async with Reader(client, "old", start=1) as reader:
        await until(lambda: sorted(reader.seen) == [("old", each, 1) for each in range(4)])


@on_nodes(1)
async def test_the_positions_in_a_deleted_topic_can_be_dropped(cluster, client):
    await leave_old_topic(client)
    await client.delete_topic("old")
    await client.group("g").drop_topic("old")
    assert not await keys_with(client, "quorumlog-group.g", "position/")


@on_nodes(1)
async def test_a_queue_forgets_the_records_of_the_topic_and_keeps_the_others(cluster, client):
    await fill(client, "in", 1, 2)
    await fill(client, "old", 1, 2)
    await send(client, "old", [RecordData(b"", None, deliver_after(3600))])
    group = client.group("g")
    async with client.queue("in", "g") as staying:
        held = await staying.get()
        async with client.queue("old", "g") as queue:
            first, second = await take(queue, 2)
            await first.release(3600)
            await second.reject("bad")
            assert await letters(client, "old") == [(1, 1, "bad")]
        await group.redrive("old")
        with pytest.raises(InvalidArgument, match="drop 'old' instead"):
            await group.drop_topic("old.g.dead-letters")
        await group.drop_topic("old")
        await held.accept()
        assert await drain(staying) == [(1, 1)]
        assert not await keys_with(client, "quorumlog-queue.g", "old")
        assert (await group.describe()).dead_letters == {"in": 0}
        async with client.queue("old", "g", start="latest") as queue:
            await send(client, "old", [b""])
            assert await drain(queue) == [(3, 1)]


@pytest.mark.parametrize("topic", ["in", "old"])
def test_only_a_member_of_the_topic_that_joins_meanwhile_stops_the_drop(topic, monkeypatch):
    @on_nodes(1)
    async def test(cluster, client):
        await leave_old_topic(client)
        read, late = StoredGroup.read, client.consumer(topic, group="g")

        async def read_then_join(table):
            stored = await read(table)
            await late.open()
            return stored

        monkeypatch.setattr(StoredGroup, "read", read_then_join)
        if topic == "old":
            with pytest.raises(UnsafeChange, match="read topic 'old'"):
                await client.group("g").drop_topic("old")
        else:
            await client.group("g").drop_topic("old")
        assert await topics_of(client) == {topic}
        await late.close()

    test()


def test_after_a_drop_that_ended_early_a_member_stores_all_positions_again(monkeypatch):
    write = admin.AsyncGroup._write

    async def write_some(self, table, generation, changes, kind):
        return await write(self, table, generation, changes[:2], kind)

    @on_nodes(1)
    async def test(cluster, client):
        await leave_old_topic(client)
        await client.group("g").drop_topic("old")
        async with Reader(client, "old", start=1):
            assert await positions(client) == [1] * 4

    monkeypatch.setattr(admin.AsyncGroup, "_write", write_some)
    test()


def test_a_worker_that_joins_again_after_a_drop_stores_its_start_and_settings(monkeypatch):
    @on_nodes(1)
    async def test(cluster, client):
        await fill(client, "in", 1, 2)
        table = client.table("quorumlog-queue.g")
        async with client.queue("in", "g", start="latest", ordered=True) as queue:
            queue._session._end(AssignmentLost("g"))
            await asyncio.sleep(0.5)
            await client.group("g").drop_topic("in")
            assert await drain(queue, 2) == []
            assert await positions(client) == [2]
            assert b'"ordered":true' in (await table.get("settings/in")).value

    monkeypatch.setattr(joining, "RETRY_S", 1.0)
    test()
