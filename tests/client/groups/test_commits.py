"""The positions that a consumer of a group stores."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from quorumlog import (
    JSON,
    Closed,
    InvalidArgument,
    OffsetOutOfRange,
    Unavailable,
    UndecodableValue,
    connect,
)
from support.coordinators import new_client, on_nodes
from support.group_members import Reader, fill, positions, records_of, send
from support.last_tombstones import remove_last_tombstones
from support.virtual_time import block
from support.waiting import until


async def two_batches(client):
    await fill(client, "in", 1, 3)
    await send(client, "in", [b"3", b"4", b"5"])


@on_nodes(1)
async def test_automatic_commits_never_pass_what_the_program_is_processing(cluster, client):
    await two_batches(client)
    for group, read, first in (
        ("records", anext, 1),
        ("batches", lambda consumer: consumer.next_batch(), 3),
        ("many", lambda consumer: consumer.getmany(5, max_records=2), 2),
    ):
        with suppress(KeyError):
            async with client.consumer("in", group=group, auto_commit_s=0.1) as consumer:
                for expected in (0, first):
                    await read(consumer)
                    await asyncio.sleep(0.3)
                    assert await positions(client, group) == [expected]
                raise KeyError
        assert await positions(client, group) == [first]


@on_nodes(1)
async def test_break_commits_the_records_before_the_last_one(cluster, client):
    await two_batches(client)
    async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
        async for record in consumer:
            if record.offset == 3:
                break
    assert await positions(client) == [3]


@pytest.mark.filterwarnings("ignore:the records of group")
@on_nodes(1)
async def test_the_record_of_another_task_is_not_committed_at_the_end(cluster, client):
    async def read(consumer, seen):
        async for record in consumer:
            seen.append(record)
            await asyncio.sleep(1)

    await two_batches(client)
    for group, position in (("cancelled", 1), ("running", 1), ("buffering", 0)):
        seen, revoked = [], []
        on_revoked = revoked.append if group == "buffering" else None
        async with client.consumer(
            "in", group=group, on_revoked=on_revoked, auto_commit_s=5
        ) as consumer:
            task = asyncio.create_task(read(consumer, seen))
            await until(lambda seen=seen: len(seen) == 2)
            if group == "cancelled":
                task.cancel()
                await asyncio.wait([task])
        assert (await positions(client, group), revoked) == ([position], [])
        await asyncio.gather(task, return_exceptions=True)


@on_nodes(1)
async def test_a_close_calls_back_for_a_reader_that_was_cancelled(cluster, client):
    async def read():
        async for record in consumer:
            buffer.append(record.offset)
            await asyncio.sleep(1)

    async def flush(_):
        stored.extend(buffer)
        await consumer.commit()

    await two_batches(client)
    buffer, stored = [], []
    async with client.consumer("in", group="g", on_revoked=flush, auto_commit_s=5) as consumer:
        task = asyncio.create_task(read())
        await until(lambda: len(buffer) == 2)
        task.cancel()
        await asyncio.wait([task])
    assert (await positions(client, "g"), stored) == ([1], [0, 1])


@on_nodes(1)
async def test_closing_from_another_task_commits_and_ends_the_iteration(cluster, client):
    async def read():
        async with consumer:
            async for record in consumer:
                seen.append(record)

    await two_batches(client)
    seen, revoked = [], []
    consumer = client.consumer("in", group="g", on_revoked=revoked.append, auto_commit_s=5)
    task = asyncio.create_task(read())
    await until(lambda: len(seen) == 6)
    await consumer.close()
    with pytest.raises(Closed):
        await task
    assert (await positions(client), revoked) == ([6], [[("in", 0)]])


@on_nodes(1)
async def test_closing_twice_at_once_calls_the_callback_once_and_lets_it_commit(cluster, client):
    async def revoked(partitions):
        await asyncio.sleep(1)
        commits.append(await consumer.commit())

    await two_batches(client)
    commits, consumer = [], client.consumer("in", group="g", auto_commit_s=None, on_revoked=revoked)
    await asyncio.gather(consumer.getmany(5), consumer.open())
    await consumer.getmany()
    await asyncio.gather(consumer.close(), consumer.close())
    assert commits == [{("in", 0): 6}]


@on_nodes(1)
async def test_closing_reports_partitions_that_were_lost_as_lost(cluster, client):
    await two_batches(client)
    reader = Reader(client, ttl_s=1)
    async with reader.consumer:
        await anext(reader.consumer)
        block(2)
    assert (reader.events[1:], await positions(client)) == ([("lost", [0])], [0])


@on_nodes(1)
async def test_closing_the_client_commits_and_leaves_the_group(cluster, client):
    await two_batches(client)
    async with new_client(cluster, "member") as own:
        consumer = own.consumer("in", group="g", auto_commit_s=5)
        await consumer.next_batch()
        await consumer.next_batch()
    assert (await positions(client), (await client.group("g").describe()).members) == ([3], ())
    with pytest.raises(Closed):
        await anext(consumer)


@on_nodes(1)
async def test_an_undecodable_record_that_ends_the_block_is_not_committed(cluster, client):
    async def read(consumer, step):
        async with consumer:
            while True:
                await step(consumer)
                await asyncio.sleep(0.1)

    await fill(client, "in", 1)
    await send(client, "in", [b"0", b"1", b"{"])
    for group, step in (("records", anext), ("many", lambda consumer: consumer.getmany(5))):
        with pytest.raises(UndecodableValue):
            await read(client.consumer("in", group=group, codec=JSON, auto_commit_s=5), step)
        assert await positions(client, group) == [2]


@on_nodes(1)
async def test_a_program_can_continue_after_an_undecodable_record(cluster, client):
    await fill(client, "in", 1)
    await send(client, "in", [b"0", b"{", b"2"])
    async with client.consumer("in", group="g", codec=JSON, auto_commit_s=5) as consumer:
        assert [each.value for each in await consumer.getmany(5)] == [0]
        with pytest.raises(UndecodableValue):
            await consumer.getmany()
        assert [each.value for each in await consumer.getmany()] == [2]


@on_nodes(1)
async def test_seek_continues_after_records_that_retention_has_deleted(cluster, client):
    await two_batches(client)
    async with client.consumer("in", group="g"):
        pass
    await client.delete_before("in", 0, 4)
    async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
        with pytest.raises(OffsetOutOfRange) as raised:
            await anext(consumer)
        await consumer.seek(raised.value.topic, raised.value.partition, "earliest")
        assert [(await anext(consumer)).offset for _ in range(2)] == [4, 5]
        await consumer.seek("in", 0, 5)
        assert (consumer.position("in", 0), await consumer.commit()) == (5, {("in", 0): 5})
        with pytest.raises(InvalidArgument, match="not assigned"):
            await consumer.seek("in", 1, 0)


@on_nodes(1)
async def test_lag_reaches_zero_when_compaction_has_removed_all_records(cluster, client):
    async def is_empty():
        await asyncio.sleep(1)
        return not await records_of(client, "in")

    config = {"tombstone_retention_ms": 1, "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1}
    await fill(client, "in", 1, cleanup="compact", config=config)
    with pytest.MonkeyPatch.context() as patch:
        remove_last_tombstones(patch)
        await send(client, "in", [(b"k", b""), (b"k", None)])
        await until(is_empty, 80)
    await client.alter_topic("in", cleanup="delete")  # a new queue refuses a compacted topic
    async with Reader(client, auto_commit_s=0.1), client.queue("in", "q") as queue:
        with pytest.raises(TimeoutError):
            await queue.get(1)
        assert [(await client.group(each).describe()).lag for each in "gq"] == [0, 0]


@on_nodes(1)
async def test_a_member_reports_a_dead_cluster_and_then_continues_at_its_commit(cluster, client):
    await two_batches(client)
    async with client.consumer(
        "in", group="g", ttl_s=1, retry_timeout_s=3, auto_commit_s=5
    ) as consumer:
        await consumer.commit(await consumer.next_batch())
        await consumer.next_batch()
        node = cluster.leader()
        cluster.crash(node)
        for _ in range(2):
            assert await consumer.getmany(2) == []
            with pytest.raises(Unavailable, match="could not rejoin group 'g'"):
                await consumer.getmany(3)
        cluster.restart(node)
        await asyncio.sleep(10)
        assert (await anext(consumer)).offset == 3


@pytest.mark.filterwarnings("ignore:the records of group")
def test_a_close_that_cannot_call_back_says_that_it_commits_nothing(caplog):
    with connect("memory:") as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            producer.send_many([b"a", b"b"])
        for group, count in (("finished-none", 1), ("finished-one", 2)):
            consumer = client.consumer("in", group=group, auto_commit_s=600, on_revoked=print)
            with ThreadPoolExecutor(1) as reader, consumer:
                for _ in range(count):
                    reader.submit(next, consumer).result()
    [line] = [each for each in caplog.messages if "commit_skipped" in each]
    assert "finished-one" in line
