"""An operator redrives or discards single dead letters, drops their topic, or deletes the group."""

import asyncio

import pytest

from quorumlog import InvalidArgument
from quorumlog.client.groups.letters import keeping, redriving
from support.coordinators import on_nodes
from support.group_members import drain, fill, records_of, take
from support.group_work import listed, offsets_of, places, reject, run, waiting_at, working


@on_nodes(1)
async def test_single_dead_letters_are_redriven_or_discarded_once(cluster, client):
    await fill(client, "in", 1, 6)
    await run(client, reject)
    group = client.group("g")
    for count in (1, 0):
        assert await group.redrive("in", partition=0, offset=3) == count
        assert await group.discard_dead_letters("in", partition=0, offset=0) == count
        assert await group.discard_dead_letters("in", partition=0, offset=4) == count
    assert await group.redrive("in", partition=1, offset=1) == 0
    assert (await listed(client), offsets_of(await run(client))) == ([1, 2, 5], [3])
    assert await group.discard_dead_letters("in", 1) == 1
    assert await listed(client) == [2, 5]
    assert await group.redrive("in") == 2
    assert offsets_of(await run(client, reject)) == await listed(client) == [2, 5]
    assert await group.discard_dead_letters("in") == 2
    assert (await listed(client), await run(client)) == ([], [])
    assert len(await records_of(client, "dead")) == 8
    for wrong in ({"offset": 1}, {"partition": 0}, {"partition": 0, "offset": 1, "count": 1}):
        with pytest.raises(InvalidArgument, match="both the partition and the offset"):
            await group.redrive("in", **wrong)


@on_nodes(1)
async def test_simultaneous_redrives_take_each_dead_letter_once(cluster, client):
    await fill(client, "in", 2, 5)
    failed, group = await run(client, reject), client.group("g")

    async def later(delay_s, **place):
        await asyncio.sleep(delay_s)
        return await group.redrive("in", **place)

    single = [later(each / 500, partition=each % 2, offset=each // 2) for each in range(10)]
    assert sum(await asyncio.gather(later(0.005), *single)) == 10
    assert places(await run(client)) == places(failed)


@on_nodes(1)
async def test_the_dead_letters_that_are_taken_out_of_order_are_limited(
    cluster, client, monkeypatch
):
    monkeypatch.setattr(redriving, "MAX_COPIES", 1)
    await fill(client, "in", 1, 5)
    await run(client, reject)
    group = client.group("g")
    await group.redrive("in", partition=0, offset=2)
    with pytest.raises(InvalidArgument, match="first redrive or discard the oldest"):
        await group.redrive("in", partition=0, offset=4)
    await group.redrive("in", 2)
    assert await group.redrive("in", partition=0, offset=4) == 1


@pytest.mark.parametrize("kind", ["group", "queue"])
@on_nodes(1)
async def test_a_record_of_an_earlier_topic_is_no_copy_of_one_at_its_offset(cluster, client, kind):
    for is_first in (True, False):
        await fill(client, "in", 1, 1)
        if kind == "group":
            await run(client, reject)
        else:
            async with client.queue("in", "g") as queue:
                await (await queue.get(10)).reject("no")
        await asyncio.sleep(2)
        if is_first:
            await client.delete_topic("in")
    assert await client.group("g").redrive("in", partition=0, offset=0) == 1
    assert await listed(client) == [0]


@on_nodes(3)
async def test_a_queue_opens_while_its_dead_letter_topic_is_down(cluster, client):
    await fill(client, "in", 1, 1)
    await fill(client, "in.g.dead-letters", 1, replicas=1)
    async with client.queue("in", "g") as queue:
        await queue.open()
    await asyncio.sleep(2)
    cluster.crash(cluster.leader(cluster.metadata.partition("in.g.dead-letters", 0).group))
    await asyncio.sleep(5)
    async with client.queue("in", "g") as queue:
        assert (await queue.get(20)).offset == 0


@on_nodes(1)
async def test_redriven_records_outlive_their_topic(cluster, client):
    await fill(client, "in", 3, 1)
    await run(client, reject)
    await client.group("g").redrive("in")
    await client.delete_topic("in")
    await fill(client, "in", 2)
    assert [each.is_redriven for each in await run(client)] == [True] * 3
    assert await run(client) == []


@on_nodes(1)
async def test_a_new_queue_refuses_a_compacted_dead_letter_topic(cluster, client):
    await fill(client, "in", 1)
    await fill(client, "in.g.dead-letters", 1, cleanup="compact")
    with pytest.raises(InvalidArgument, match="only the last dead letter of each key"):
        async with client.queue("in", "g") as queue:
            await queue.open()
    assert await client.list_groups() == {}


@on_nodes(1)
async def test_a_compacted_topic_gets_no_new_queue_and_keeps_its_old_one(cluster, client):
    await fill(client, "in", 1, 1)
    async with client.queue("in", "old") as queue:
        await queue.open()
    await client.alter_topic("in", cleanup="compact", force=True)
    with pytest.raises(InvalidArgument, match="would delete an unfinished job"):
        async with client.queue("in", "new") as queue:
            await queue.open()
    assert list(await client.list_groups()) == ["old"]
    async with client.queue("in", "old") as queue:
        assert await drain(queue) == [(0, 1)]


async def leave_unfinished(client, *offsets):
    """Of five dead letters, four are redriven, and all of these but ``offsets`` are finished."""
    await fill(client, "in", 1, 5)
    await run(client, reject)
    await client.group("g").redrive("in", 4)
    async with working(client, waiting_at(*offsets), concurrency=4):
        await asyncio.sleep(3)


async def return_at_the_end(client):
    async with client.consumer("in", group="g", start="latest", follow=False) as consumer:
        await consumer.work(reject, dead_letter_topic="dead")


@on_nodes(1)
async def test_dropping_a_topic_makes_unfinished_redriven_records_dead_letters(cluster, client):
    await leave_unfinished(client, 1, 3)
    await client.group("g").drop_topic("in")
    await return_at_the_end(client)
    assert await listed(client) == [1, 3, 4]
    await client.group("g").redrive("in")
    assert offsets_of(await run(client)) == [1, 3, 4]


@on_nodes(1)
async def test_a_drop_that_cannot_note_all_finished_ones_says_so(cluster, client, monkeypatch):
    monkeypatch.setattr(keeping, "MAX_COPIES", 1)
    await leave_unfinished(client, 0)
    with pytest.warns(RuntimeWarning, match="from offset 2 on may count again"):
        await client.group("g").drop_topic("in")


@pytest.mark.parametrize("unfinished", [(), (2, 3)])
@on_nodes(1)
async def test_a_group_that_is_created_again_has_only_the_unfinished_dead_letters(
    cluster, client, unfinished
):
    await leave_unfinished(client, *unfinished)
    for _ in range(2):
        await client.group("g").delete()
        await return_at_the_end(client)
        assert await listed(client) == [*unfinished, 4]
    await client.group("g").redrive("in")
    assert offsets_of(await run(client)) == [*unfinished, 4]


@on_nodes(1)
async def test_a_deletion_names_the_finished_dead_letters_that_may_count_again(cluster, client):
    await leave_unfinished(client, 1)
    with pytest.warns(RuntimeWarning, match="dead/0 from offset 1 on may count again"):
        await client.group("g").delete()
    await return_at_the_end(client)
    assert await listed(client) == [1, 2, 3, 4]


@on_nodes(1)
async def test_it_also_names_those_that_a_replay_has_ended(cluster, client):
    await fill(client, "in", 1, 3)
    await run(client, reject)
    await client.group("g").reset("in", 2)
    await run(client)
    with pytest.warns(RuntimeWarning, match="from offset 0 on may count again"):
        await client.group("g").delete()


@pytest.mark.parametrize("forget", [lambda it: it.delete(), lambda it: it.drop_topic("in")])
@on_nodes(1)
async def test_a_queue_that_starts_again_has_only_the_unfinished_dead_letters(
    cluster, client, forget
):
    await fill(client, "in", 1, 5)
    async with client.queue("in", group="g") as queue:
        for job in await take(queue, 5):
            await job.reject("no")
        await asyncio.sleep(1)
        await client.group("g").redrive("in", 4)
        for job in await take(queue, 2):
            await job.accept()
    await asyncio.sleep(1)
    await forget(client.group("g"))
    async with client.queue("in", group="g", start="latest") as queue:
        await queue.open()
        assert (await listed(client), await drain(queue)) == ([2, 3, 4], [])
        await client.group("g").redrive("in")
        assert await drain(queue, 2) == [(2, 1), (3, 1), (4, 1)]
