"""A dead letter ends when its group finishes the record again, and not before."""

import asyncio

import pytest

from quorumlog import OffsetOutOfRange, Reject, UnsafeChange
from support.coordinators import on_nodes
from support.group_members import fill, in_process, records_of, send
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


async def iterate(client, **options):
    options = {"auto_commit_s": 5} | options
    async with client.consumer("in", group="g", follow=False, **options) as consumer:
        return [each.offset async for each in consumer]


async def give_up_and_go_back(client, goes_back):
    await fill(client, "in", 1, 5)
    await run(client, failing_at(0, 2, 4))
    arguments = {"reset": ["in", 0], "drop_topic": ["in"], "delete": []}[goes_back]
    await getattr(client.group("g"), goes_back)(*arguments)


@pytest.mark.parametrize("goes_back", ["reset", "drop_topic", "delete"])
@on_nodes(1)
async def test_finishing_a_record_again_ends_its_dead_letter(cluster, client, goes_back):
    await give_up_and_go_back(client, goes_back)
    assert offsets_of(await run(client, failing_at(2))) == [0, 1, 2, 3, 4]
    assert await listed(client) == [2]


# After a deletion, a loop does not tell the new group its dead-letter topic.
@pytest.mark.parametrize("goes_back", ["reset", "drop_topic"])
@on_nodes(1)
async def test_a_loop_that_finishes_the_record_ends_it_too(cluster, client, goes_back):
    await give_up_and_go_back(client, goes_back)
    assert (await iterate(client), await listed(client)) == ([0, 1, 2, 3, 4], [])


@on_nodes(1)
async def test_work_commits_at_once_when_it_has_repeated_the_last_of_them(cluster, client):
    await fill(client, "in", 1, 3)
    await run(client, failing_at(2))
    await client.group("g").reset("in", 2)

    async def main(own):
        await own.consumer("in", group="g", auto_commit_s=60).work(failing_at())

    async with in_process(cluster, main):
        await asyncio.sleep(2)
    assert await listed(client) == []


@on_nodes(1)
async def test_a_reset_that_is_undone_ends_only_those_that_were_passed(cluster, client):
    await fill(client, "in", 1, 5)
    await run(client, failing_at(0, 2, 4))
    group = client.group("g")
    await group.redrive("in", partition=0, offset=4)
    await group.reset("in", "earliest")
    async with working(client, waiting_at(1)):
        await asyncio.sleep(2)
    await group.reset("in", "latest")
    assert (offsets_of(await run(client)), await listed(client)) == ([4], [2])


@on_nodes(1)
async def test_those_that_finished_ranges_or_a_seek_pass_over_stay(cluster, client):
    await fill(client, "in", 1, 6)

    async def handle(record):
        await waiting_at(1)(record)
        await failing_at(3)(record)

    for _ in range(2):
        async with working(client, handle, concurrency=4):
            await asyncio.sleep(2)
    assert (offsets_of(await run(client)), await listed(client)) == ([1], [3])
    await client.group("g").reset("in", 0)
    async with client.consumer("in", group="g", follow=False, auto_commit_s=5) as consumer:
        await anext(consumer)
        await consumer.seek(0, 5)
        assert [each.offset async for each in consumer] == [5]
    assert await listed(client) == [3]


@pytest.mark.parametrize("reads", [1, 3, 4])
@on_nodes(1)
async def test_an_abort_that_undoes_a_seek_ends_none(cluster, client, reads):
    await fill(client, "in", 1, 3)
    await run(client, failing_at(1))
    await send(client, "in", [b"next"])
    async with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        await consumer.seek(0, 0)
        for _ in range(reads):
            await anext(consumer)
        await consumer.transaction().abort()
        assert (await anext(consumer)).offset == 3
        await consumer.commit()
    assert await listed(client) == [1]


@on_nodes(1)
async def test_the_dead_letter_of_a_deleted_record_stays(cluster, client):
    await fill(client, "in", 1, 4)
    await run(client, failing_at(1, 3))
    await client.group("g").reset("in", 0)
    await client.delete_before("in", 0, 2)
    with pytest.raises(OffsetOutOfRange):
        await run(client)
    await client.group("g").reset("in", "earliest")
    assert (offsets_of(await run(client)), await listed(client)) == ([2, 3], [1])


@on_nodes(1)
async def test_the_dead_letter_of_a_compacted_record_stays(cluster, client):
    config = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1}
    await fill(client, "in", 1, cleanup="compact", config=config)
    await send(client, "in", [(b"a", b"1"), (b"k", b"bad"), (b"k", b"2")])
    await run(client, failing_at(1))
    while len(await records_of(client, "in")) > 2:
        await asyncio.sleep(1)
    await client.group("g").reset("in", "earliest")
    assert (offsets_of(await run(client)), await listed(client)) == ([0, 2], [1])


@pytest.mark.parametrize("redrives_first", [False, True])
@on_nodes(1)
async def test_the_next_owner_continues_a_replay_that_has_left_finished_ranges(
    cluster, client, redrives_first
):
    await fill(client, "in", 1, 6)
    await run(client, failing_at(3))
    group, done = client.group("g"), []
    await group.reset("in", 0)
    if redrives_first:
        await group.redrive("in")

    async def handle(record):
        await waiting_at(0)(record)
        done.append(record.offset)

    async with working(client, handle, concurrency=4):
        await asyncio.sleep(2)
    done += offsets_of(await run(client))
    assert (sorted(done), await group.redrive("in")) == (list(range(6)), 0)


@on_nodes(1)
async def test_a_topic_that_is_created_again_revives_none(cluster, client):
    await fill(client, "in", 1, 3)
    await run(client, failing_at(1))
    await client.group("g").reset("in", 0)
    await run(client)
    await client.delete_topic("in")
    await fill(client, "in", 1, 1)
    await run(client)
    assert await client.group("g").redrive("in") == 0


@on_nodes(1)
async def test_the_marks_take_no_room_in_the_transaction_of_a_program(cluster, client):
    await fill(client, "in", 20, 1)
    await run(client, failing_at(0))
    await client.group("g").reset("in", 0)
    other = client.table("other")
    await other.put("first", b"")
    async with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        transaction = consumer.transaction([await anext(consumer) for _ in range(20)])
        for number in range(980):
            transaction.put_in(other, str(number), b"")
        await transaction.commit()
    assert await listed(client) == []


@on_nodes(3)
async def test_a_partition_that_is_down_holds_up_no_other(cluster, client):
    await fill(client, "in", 3, 2, replicas=1)

    async def reject_some(record):
        if record.offset == 1 and record.partition != 1:
            raise Reject

    await run(client, reject_some)
    await client.group("g").reset("in", 0, partitions=[0])
    down = cluster.leader(cluster.metadata.partition("in", 1).group)
    cluster.crash(down)
    got = []

    async def handle(record):
        got.append(record.offset)

    async with working(client, handle):
        await asyncio.sleep(5)
        assert got == [0, 1]
        cluster.restart(down)
        await asyncio.sleep(15)
    found = [each.record.partition async for each in client.group("g").dead_letters("in")]
    assert found == [2]


# -- programs that store their own offsets -----------------------------------------------------


class Ledger:
    """It stores the next offset with each booking, and seeks there. The recipe of release 0.7 lets
    a redriven record lower it."""

    def __init__(self, *, lowers):
        self.booked, self.next, self.lowers = [], 0, lowers

    async def serve(self, client, bad=()):
        async def book(record):
            if record.offset in bad:
                raise Reject
            self.booked.append(record.offset)
            self.next = max(0 if self.lowers else self.next, record.offset + 1)

        async def assigned(_):
            await consumer.seek(0, self.next)

        consumer = client.consumer("in", group="g", follow=False, on_assigned=assigned)
        async with consumer:
            await consumer.work(book, dead_letter_topic="dead")


@pytest.mark.parametrize("trims", [False, True])
@on_nodes(1)
async def test_an_offset_that_a_redrive_has_lowered_is_refused(cluster, client, trims):
    await fill(client, "in", 1, 6)
    ledger, group = Ledger(lowers=True), client.group("g")
    await ledger.serve(client, bad=[2])
    await group.redrive("in")
    await ledger.serve(client)
    await client.delete_before("dead", 0, int(trims))
    with pytest.raises(UnsafeChange, match=r"follows a redriven record.* is at 6.* --to 3`"):
        await ledger.serve(client)
    ledger.next = 6
    await ledger.serve(client)
    assert sorted(ledger.booked) == list(range(6))
    ledger.next = 3
    await group.reset("in", 3)
    await ledger.serve(client)
    assert ledger.booked[6:] == [3, 4, 5]


@pytest.mark.parametrize("lowers", [False, True])
@pytest.mark.parametrize("redrives_first", [False, True])
@on_nodes(1)
async def test_a_seek_back_to_a_record_ends_its_dead_letter(
    cluster, client, lowers, redrives_first
):
    await fill(client, "in", 1, 6)
    ledger, group = Ledger(lowers=lowers), client.group("g")
    for _ in range(2):
        await ledger.serve(client, bad=[4, 5])
        assert await listed(client) == [4, 5]
    if redrives_first:
        await group.redrive("in")
    await ledger.serve(client)
    assert (await listed(client), await group.redrive("in")) == ([], 0)
    await ledger.serve(client)
    assert (ledger.booked, await figures(client)) == (list(range(6)), ({"in": 0}, 0))


@on_nodes(1)
async def test_a_seek_back_keeps_the_dead_letters_of_earlier_records(cluster, client):
    await fill(client, "in", 1, 6)
    ledger = Ledger(lowers=False)
    await ledger.serve(client, bad=[1, 5])
    await ledger.serve(client)
    assert await listed(client) == [1]
    await client.group("g").redrive("in")
    for _ in range(2):
        await ledger.serve(client)
    assert ledger.booked == [0, 2, 3, 4, 5, 1]


@on_nodes(1)
async def test_a_seek_back_keeps_the_dead_letters_of_an_earlier_topic(cluster, client):
    await fill(client, "in", 1, 2)
    await run(client, reject)
    await client.delete_topic("in")
    await fill(client, "in", 1, 2)
    await run(client)
    await Ledger(lowers=False).serve(client)
    assert await listed(client) == [0, 1]


@on_nodes(1)
async def test_so_is_one_that_was_lowered_just_before_a_kill(cluster, client):
    await fill(client, "in", 1, 6)
    ledger = Ledger(lowers=True)
    await ledger.serve(client, bad=[2])
    await client.group("g").redrive("in")

    async def main(own):
        async def book(record):
            ledger.next = record.offset + 1
            await asyncio.sleep(100)

        await own.consumer("in", group="g", ttl_s=1).work(book, dead_letter_topic="dead")

    async with in_process(cluster, main):
        await asyncio.sleep(2)
    await asyncio.sleep(2)
    with pytest.raises(UnsafeChange):
        await ledger.serve(client)


@pytest.mark.parametrize("last", ["waits", "is discarded"])
@on_nodes(1)
async def test_an_offset_that_only_dead_letters_follow_is_accepted(cluster, client, last):
    await fill(client, "in", 1, 6)
    ledger, group = Ledger(lowers=False), client.group("g")
    await ledger.serve(client, bad=[4, 5])
    if last == "is discarded":
        await group.discard_dead_letters("in", partition=0, offset=5)
    await group.redrive("in")
    async with working(client, waiting_at(5)):
        await asyncio.sleep(2)
    ledger.next = 5
    await ledger.serve(client)
    assert ledger.booked == [0, 1, 2, 3, 5]


@on_nodes(1)
async def test_so_is_one_that_ignored_records_follow_only_after_the_redrive(cluster, client):
    await fill(client, "in", 1, 3)
    ledger = Ledger(lowers=False)
    await ledger.serve(client, bad=[2])
    await client.group("g").redrive("in")
    await run(client)
    ledger.next = 3
    await send(client, "in", [b"stores no offset"])
    await run(client)
    await ledger.serve(client)
    assert ledger.booked == [0, 1, 3]
