"""A dead letter counts from the commit that passes its record."""

import asyncio
import pickle
import random
from collections import Counter
from contextlib import suppress

import pytest

from quorumlog import JSON, RecordTooLarge, Reject, Unavailable
from quorumlog.client.groups.letters import writing
from quorumlog.client.groups.letters.counting import LetterCounter
from quorumlog.client.groups.member import Member
from quorumlog.protocol import group_keys as keys
from quorumlog.types import MAX_RECORD_BYTES, RecordData
from support.coordinators import on_nodes
from support.group_members import fail_leader, fill, in_process, positions, records_of, send
from support.group_work import failing_at, listed, offsets_of, reject, run, working
from support.waiting import until


def hold_commits(patch):
    """The commits of dead letters wait until the returned event is set."""
    may_commit, commit_with = asyncio.Event(), Member.commit_with

    async def held(member, places, beside):
        async def later(transaction):
            await may_commit.wait()
            await beside(transaction)

        await commit_with(member, places, later)

    patch.setattr(Member, "commit_with", held)
    return may_commit


async def die_before_the_commit(cluster, monkeypatch):
    async def main(own):
        await own.consumer("in", group="g", ttl_s=1).work(reject, dead_letter_topic="dead")

    with monkeypatch.context() as patch:
        hold_commits(patch)
        async with in_process(cluster, main, f"p{asyncio.get_running_loop().time()}"):
            await asyncio.sleep(3)
    await asyncio.sleep(2)


@pytest.mark.parametrize("handler", [None, reject])
@on_nodes(1)
async def test_a_dead_letter_without_its_commit_never_counts(cluster, client, monkeypatch, handler):
    await fill(client, "in", 1, 2)
    await die_before_the_commit(cluster, monkeypatch)
    assert (len(await records_of(client, "dead")), await listed(client)) == (1, [])
    assert offsets_of(await run(client, handler)) == [0, 1]
    expected = [0, 1] if handler else []
    assert await listed(client) == expected
    assert await client.group("g").redrive("in") == len(expected)
    assert offsets_of(await run(client)) == expected


@on_nodes(1)
async def test_only_killed_writers_leave_keys_and_these_are_limited(cluster, client, monkeypatch):
    monkeypatch.setattr(writing, "MAX_WRITERS", 2)
    await fill(client, "in", 1, 2)
    for _ in range(3):
        await die_before_the_commit(cluster, monkeypatch)
    table = client.table("quorumlog-group.g")
    assert len(await table.list(keys.LETTER_ROUND)) == 2
    await run(client, reject)
    assert len(await table.list(keys.LETTER_ROUND)) == 1


@on_nodes(1)
async def test_a_redrive_does_not_pass_a_dead_letter_whose_commit_is_on_its_way(
    cluster, client, monkeypatch
):
    await fill(client, "in", 1, 1)
    await run(client, reject)
    may_commit = hold_commits(monkeypatch)
    await send(client, "in", [b"second"])
    async with working(client, failing_at(1)):
        await asyncio.sleep(1)
        assert await client.group("g").discard_dead_letters("in") == 1
        may_commit.set()
        await asyncio.sleep(1)
    assert await listed(client) == [1]


@on_nodes(1)
async def test_the_next_record_waits_for_the_commit_of_a_dead_letter(cluster, client):
    await fill(client, "in", 1, 4)
    committed = []

    async def handle(record):
        if record.offset == 2:
            raise Reject
        if record.offset == 3:
            committed.append((await positions(client), await listed(client)))

    await run(client, handle)
    assert committed == [([3], [2])]


@on_nodes(1)
async def test_members_that_share_a_tally_lose_no_partition_over_it(cluster, client):
    await fill(client, "in", 40)
    async with (
        working(client, reject, concurrency=200) as first,
        working(client, reject, concurrency=200) as second,
    ):
        await until(lambda: len(first.assignment) == len(second.assignment) == 20)
        members = (await client.group("g").describe()).members
        async with client.producer("in") as producer:
            await producer.send_many((b"%d" % each, b"") for each in range(500))
        await asyncio.sleep(5)
        assert (await client.group("g").describe()).members == members
    assert len(await listed(client)) == len(await records_of(client, "dead")) == 500


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
@on_nodes(3)
async def test_kills_and_redrives_leave_each_input_with_one_output(cluster, client, seed):
    rng, count, group = random.Random(seed), 40, client.group("g")
    await fill(client, "in", 2, count)
    await fill(client, "out", 1)

    def paying(failure_share):
        async def main(own):
            consumer = own.consumer("in", group="g", ttl_s=1, follow=bool(failure_share))

            async def pay(record):
                if rng.random() < failure_share:
                    raise Reject
                async with consumer.transaction() as outputs:
                    outputs.append("out", b"%d/%d" % (record.partition, record.offset))

            await consumer.work(pay, dead_letter_topic="dead")
            await consumer.close()

        return main

    async with client.consumer("in", group="g") as first:
        await first.open()
    for life in range(25):
        async with in_process(cluster, paying(0.6), f"p{life}"):
            await asyncio.sleep(rng.uniform(0.05, 0.25))
            if life == 10:
                await fail_leader(cluster, "quorumlog-group.g")
            elif life > 3 and rng.random() < 0.5:
                with suppress(Unavailable):
                    await group.redrive("in", rng.randint(1, 5))
                await asyncio.sleep(rng.uniform(0, 0.1))
        await asyncio.sleep(1.5)
    await listed(client)
    await group.redrive("in")
    await paying(0)(client)
    await asyncio.sleep(2)
    outputs = Counter(each.value for each in await records_of(client, "out"))
    assert outputs == {b"%d/%d" % (at, each): 1 for at in range(2) for each in range(count)}


@pytest.mark.parametrize("cause", ["seek", "cancellation"])
@on_nodes(1)
async def test_a_round_that_a_running_member_abandons_holds_up_no_redrive(
    cluster, client, monkeypatch, cause
):
    await fill(client, "in", 1, 2)
    place_of = LetterCounter.place_of

    async def late(*arguments):
        await asyncio.sleep(2)
        return await place_of(*arguments)

    monkeypatch.setattr(LetterCounter, "place_of", late)
    async with client.consumer("in", group="g") as consumer:
        task = asyncio.create_task(consumer.work(reject, dead_letter_topic="dead"))
        await asyncio.sleep(1.5)
        if cause == "seek":
            await consumer.seek(0, 0)
        else:
            task.cancel()
            await asyncio.wait([task])
            task = asyncio.create_task(consumer.work(reject, dead_letter_topic="dead"))
        await asyncio.sleep(20)
        assert (await listed(client), await client.group("g").redrive("in")) == ([0, 1], 2)
        consumer.stop()
        await task


@on_nodes(3)
async def test_a_dead_letter_above_a_pending_output_ends_when_its_record_is_repeated(
    cluster, client
):
    await fill(client, "in", 1, 2)
    await fill(client, "out", 1, replicas=1)
    await fill(client, "dead", 1)

    async def main(own):
        producer = own.producer("out")
        await producer.send(b"first")
        cluster.crash(cluster.leader(cluster.metadata.partition("out", 0).group))
        await asyncio.sleep(5)

        async def handle(record):
            if record.offset:
                raise Reject
            await producer.submit(b"output")

        consumer = own.consumer("in", group="g", ttl_s=1)
        await consumer.work(handle, dead_letter_topic="dead", concurrency=2)

    async with client.consumer("in", group="g") as first:
        await first.open()
    async with in_process(cluster, main):
        await asyncio.sleep(12)
    await asyncio.sleep(3)
    assert await listed(client) == [1]
    assert (offsets_of(await run(client, concurrency=2)), await listed(client)) == ([0, 1], [])


# -- redriven records --------------------------------------------------------------------------


@pytest.mark.parametrize("timestamp", [None, 5])
@on_nodes(1)
async def test_a_redriven_record_says_so_and_is_otherwise_the_same(cluster, client, timestamp):
    await fill(client, "in", 1)
    await send(client, "in", [RecordData(b"1", b"k", {"h": b"v"}, timestamp=timestamp)])
    got = []

    async def handle(record):
        got.append(record)
        if len(got) < 4:
            raise KeyError

    for _ in range(2):
        async with client.consumer("in", group="g", follow=False, codec=JSON) as consumer:
            await consumer.work(handle, dead_letter_topic="dead", max_attempts=2)
        await client.group("g").redrive("in")
    first, *_, last = got
    assert [each.is_redriven for each in got] == [False, False, True, True]
    assert (last, repr(last), last.event_time_ms) == (first, repr(first), first.event_time_ms)
    assert pickle.loads(pickle.dumps(last)).is_redriven
    assert last._replace(value=2).is_redriven


@on_nodes(1)
async def test_a_redriven_job_says_so(cluster, client):
    await fill(client, "in", 1, 1)
    async with client.queue("in", group="g", codec=JSON) as queue:
        for is_redriven in (False, True):
            job = await queue.get(10)
            assert job.value == 0
            assert job.is_redriven == job.record.is_redriven == is_redriven
            await job.reject("no")
            await asyncio.sleep(1)
            await client.group("g").redrive("in")


@on_nodes(1)
async def test_a_redriven_record_that_waits_has_the_age_of_its_dead_letter(cluster, client):
    await fill(client, "in", 1, 2)
    await run(client, reject)
    await client.group("g").redrive("in")
    await asyncio.sleep(50)
    [partition] = (await client.group("g").describe()).partitions
    assert (partition.lag, round(partition.lag_s, -1)) == (2, 50)
    await run(client)
    assert (await client.group("g").describe()).partitions[0].lag_s == 0


@on_nodes(1)
async def test_a_record_at_the_size_limit_becomes_a_dead_letter(cluster, client):
    await fill(client, "in", 1)
    await send(client, "in", [b"x" * MAX_RECORD_BYTES])
    [first] = await run(client, reject)
    assert await client.group("g").redrive("in") == 1
    assert await run(client) == [first]
    async with client.consumer("in", follow=False) as consumer:
        await consumer.work(reject, dead_letter_topic="dead")
    assert len(await records_of(client, "dead")) == 2
    async with client.producer("dead") as producer:
        producer._engine.allow_records_of(2 * MAX_RECORD_BYTES)
        with pytest.raises(RecordTooLarge):  # at the node
            await producer.send(b"x" * (MAX_RECORD_BYTES + 1000))
