"""``pause`` and ``resume`` of plain consumers, consumers of several topics, and groups."""

import asyncio
import random

import pytest

import quorumlog
from quorumlog import Closed, InvalidArgument
from support.coordinators import on_nodes
from support.group_members import Reader, fill, positions, send
from support.waiting import until

KINDS = {
    "plain": lambda client, **options: client.consumer(
        "in", checkpoint="c", auto_commit_s=None, **options
    ),
    "several": lambda client, **options: client.consumer(
        ["in"], checkpoint="c", auto_commit_s=None, **options
    ),
    "group": lambda client, **options: client.consumer("in", group="g", auto_commit_s=5, **options),
}


def place(kind, partition):
    return (partition,) if kind == "plain" else ("in", partition)


@on_nodes(1)
async def test_a_pause_within_a_batch_keeps_its_rest_and_commits_before_it(cluster, client):
    await fill(client, "in", 2, 3)
    for kind, create in KINDS.items():
        async with create(client) as consumer:
            first = (await anext(consumer)).partition
            consumer.pause(*place(kind, first))
            assert consumer.paused == [("in", first)]
            assert [each.partition for each in await consumer.getmany(1)] == [1 - first] * 3
            assert await consumer.getmany(1) == []
            await consumer.commit()
            if kind == "group":
                assert (await positions(client))[first] == 1
            else:
                assert (await client.checkpoints("in"))["c"][first] == 1
                await client.forget_checkpoint("in", "c")
            asyncio.get_running_loop().call_later(1, consumer.resume)
            assert [each.offset for each in await consumer.getmany(5)] == [1, 2]
            with pytest.raises(InvalidArgument, match="does not read"):
                consumer.pause(7 if kind == "plain" else "other")


@on_nodes(1)
async def test_a_bounded_read_ends_only_after_its_paused_records(cluster, client):
    await fill(client, "in", 1, 2)
    consumer = client.consumer("in", follow=False)
    with pytest.raises(InvalidArgument, match="open"):
        consumer.pause()
    await anext(consumer)
    consumer.pause()
    with pytest.raises(TimeoutError):
        await consumer.next_batch(1)
    consumer.resume(0)
    assert (await anext(consumer)).offset == 1
    consumer.pause()
    with pytest.raises(Closed, match="reached its end"):
        await consumer.next_batch(1)


@on_nodes(1)
async def test_a_paused_partition_moves_with_its_position_and_comes_back_resumed(cluster, client):
    await fill(client, "in", 2, 3)
    first = Reader(client)
    for _ in range(2):
        first.consumer.pause("in", (await anext(first.consumer)).partition)
    async with first:
        async with Reader(client) as second:
            await until(lambda: len(second.seen) == 2)
            [(_, moved)] = second.consumer.assignment
            assert second.seen == [("in", moved, 1), ("in", moved, 2)]
            first.consumer.pause("in", moved)
        await send(client, "in", [b""], moved)
        await until(lambda: first.seen == [("in", moved, 3)])
        assert first.consumer.paused == [("in", 1 - moved)]


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_threads_get_each_record_once_through_random_pauses_and_seeks(kind):
    rng, expected, paused = random.Random(kind), [0, 0, 0], set()
    with quorumlog.connect("memory:") as client:
        client.create_topic("in", partitions=3)
        with client.producer("in") as producer:
            for number in range(15):
                producer.send_many([b""] * 4, partition=number % 3)
        consumer = KINDS[kind](client)
        expected[next(consumer).partition] = 1
        for _ in range(400):
            partition, action, records = rng.randrange(3), rng.randrange(7), []
            if action == 0:
                consumer.pause(*place(kind, partition))
                paused.add(partition)
            elif action == 1:
                consumer.resume(*place(kind, partition))
                paused.discard(partition)
            elif action == 2:
                expected[partition] = rng.randrange(20)
                consumer.seek(*place(kind, partition), expected[partition])
            elif action == 3:
                records = consumer.getmany()
            elif any(expected[each] < 20 for each in {0, 1, 2} - paused):
                records = [next(consumer)]
            for record in records:
                assert record.partition not in paused
                assert record.offset == expected[record.partition]
                expected[record.partition] += 1
            assert [consumer.position(*place(kind, each)) for each in range(3)] == expected


@pytest.mark.slow
@pytest.mark.parametrize("address", ["cluster", "file"])
def test_a_paused_partition_with_a_backlog_does_not_block_the_connection(
    request, tmp_path, address
):
    if address == "cluster":
        client = quorumlog.Client(request.getfixturevalue("quorumlog_server"))
    else:
        client = quorumlog.connect(tmp_path)
    with client:
        client.create_topic("in", partitions=2)
        with client.consumer("in") as consumer, client.producer("in") as producer:
            consumer.pause(0)
            for offset in range(100):
                producer.send(bytes(500_000), partition=0)
                producer.send(b"", partition=1)
                batch = consumer.next_batch(30)
                assert (batch.partition, batch.start) == (1, offset)
            consumer.resume()
            assert [next(consumer).offset for _ in range(100)] == list(range(100))
