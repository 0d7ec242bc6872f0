"""Further features of consumers: ends, time limits, several topics, batches."""

import asyncio
import pickle
from datetime import UTC, datetime

import pytest

from quorumlog import JSON, Client, InvalidArgument, OffsetOutOfRange, UnknownTopic
from quorumlog.errors import TimedOut
from support.hooked_cluster import HookedCluster, client_of, fill, filled
from support.virtual_time import run, simulated


@pytest.mark.parametrize("follow", [True, False])
@pytest.mark.parametrize(
    ("end", "expected"),
    [
        (0, 0),
        (1, 1),
        (10, 10),
        (55, 55),
        ("latest", 100),
        ("earliest", 0),
        (datetime.fromtimestamp(0.003, UTC), 30),
        ({0: 42}, 42),
        ({}, 100),
    ],
)
@simulated
async def test_a_consumer_stops_before_its_end(end: object, expected: int, follow: bool) -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with (
        client_of(cluster) as client,
        client.consumer(
            "t", end=end, follow=follow, checkpoint="c", auto_commit_s=None
        ) as consumer,
    ):
        values = [record.value async for record in consumer]
        assert consumer.position(0) == expected
        assert await consumer.commit() == {("t", 0): expected}
    assert values == [f"{number}".encode() for number in range(expected)]


@simulated
async def test_only_a_following_consumer_waits_for_an_end_in_the_future() -> None:
    cluster = HookedCluster(nodes=1)
    partitions = cluster.add_topic("t", 2)
    filled(partitions[0])
    async with client_of(cluster) as client:
        async with client.consumer("t", end={0: 105, 1: 0}, follow=False) as consumer:
            assert len([record async for record in consumer]) == 100
        async with client.consumer("t", start={0: 98}, end={0: 103, 1: 0}) as consumer:
            reading = asyncio.ensure_future(_offsets(consumer))
            await asyncio.sleep(20)
            assert not reading.done()
            fill(partitions[0], [b"x"] * 10)
            assert await reading == [98, 99, 100, 101, 102]


async def _offsets(consumer: object) -> list[int]:
    return [record.offset async for record in consumer]


@simulated
async def test_a_consumer_with_an_end_does_not_read_added_partitions() -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with client_of(cluster) as client, client.consumer("t", end=101) as consumer:
        assert (await anext(consumer)).offset == 0
        await client.alter_topic("t", partitions=3)
        await asyncio.sleep(60)
        assert consumer.partitions == (0,)


@simulated
async def test_next_batch_with_a_timeout_loses_no_records() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    loop = asyncio.get_running_loop()
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        for timeout_s in (0, 0.5, 3):
            start_s = loop.time()
            with pytest.raises(TimedOut):
                await consumer.next_batch(timeout_s)
            assert loop.time() - start_s == pytest.approx(timeout_s, abs=0.01)
        fill(partition, [b"a", b"b"])
        batch = await consumer.next_batch(1)
        assert batch is not None
        assert batch.values() == [b"a", b"b"]
        fill(partition, [b"c"])
        await asyncio.sleep(1)
        batch = await consumer.next_batch(0)
        assert batch is not None
        assert batch.values() == [b"c"]


@simulated
async def test_repeated_next_batch_calls_without_waiting_open_the_consumer() -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with client_of(cluster) as client:
        consumer = client.consumer("t", follow=False)
        tries = 0
        while True:
            try:
                batch = await consumer.next_batch(0)
            except TimeoutError:
                tries += 1
                await asyncio.sleep(0.001)
            else:
                break
        assert batch is not None
        assert batch.start == 0
        assert 0 < tries < 1000


def test_next_batch_of_a_synchronous_consumer_has_a_timeout() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    with Client(*cluster.addresses, connector=cluster) as client, client.consumer("t") as consumer:
        for timeout_s in (0, 0.05):
            with pytest.raises(TimedOut):
                consumer.next_batch(timeout_s)
        with client.producer("t") as producer:
            producer.send_many([b"a", b"b"])
        batch = consumer.next_batch(timeout_s=30)
        assert batch is not None
        assert batch.values() == [b"a", b"b"]
        assert partition.end_offset == consumer.position(0) == 2


@simulated
async def test_a_consumer_of_several_topics_reads_and_commits_all_topics(monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 10)
    monkeypatch.setattr("quorumlog.client.consuming.consumer.FILL_RECORDS", 10)
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("a", 2)[1])
    filled(cluster.add_topic("b")[0], batches=2)
    cluster.add_topic("c")
    async with client_of(cluster) as client:
        async with client.consumer(
            ["a", "b", "c"], follow=False, checkpoint="w", auto_commit_s=None
        ) as consumer:
            assert consumer.assignment == [("a", 0), ("a", 1), ("b", 0), ("c", 0)]
            batches = [await consumer.next_batch() for _ in range(4)]
            assert [batch.topic for batch in batches] == ["a", "b", "a", "b"]
            record = await anext(consumer)
            assert (record.topic, record.partition, record.offset) == ("a", 1, 20)
            assert consumer.position("a", 1) == 21
            assert await consumer.commit() == {("a", 0): 0, ("a", 1): 21, ("b", 0): 20, ("c", 0): 0}
            await consumer.seek("b", 0, 15)
            rest = [record async for record in consumer]
            assert [each.offset for each in rest if each.topic == "b"] == list(range(15, 20))
            assert [each.offset for each in rest if each.topic == "a"] == list(range(21, 100))
            with pytest.raises(InvalidArgument):
                consumer.position("d", 0)
        async with client.consumer(["a", "b"], checkpoint="w") as consumer:
            assert (consumer.position("a", 1), consumer.position("b", 0)) == (21, 20)
        with pytest.raises(UnknownTopic):
            await client.consumer(["a", "missing"]).open()


@simulated
async def test_a_checkpoint_with_deleted_records_is_an_error_with_topic_and_partition() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("a")
    partition = cluster.add_topic("b")[0]
    filled(partition)
    async with client_of(cluster) as client:
        await client.commit_checkpoint("b", "w", {0: 5})
        await client.delete_before("b", 0, 50)
        consumer = client.consumer(["a", "b"], checkpoint="w", follow=False, auto_commit_s=None)
        with pytest.raises(OffsetOutOfRange) as failure:
            await anext(consumer)
        assert (failure.value.topic, failure.value.partition) == ("b", 0)
        await consumer.seek(failure.value.topic, failure.value.partition, "earliest")
        assert (await anext(consumer)).offset == 50


def test_a_synchronous_client_reads_several_topics() -> None:
    cluster = HookedCluster(nodes=1)
    for topic in ("a", "b"):
        cluster.add_topic(topic)
    with Client(*cluster.addresses, connector=cluster) as client:
        for topic in ("a", "b"):
            with client.producer(topic, codec=JSON) as producer:
                producer.send_many([{"topic": topic, "number": number} for number in range(5)])
        with client.consumer(
            ["a", "b"], end="latest", checkpoint="w", codec=JSON, auto_commit_s=None
        ) as consumer:
            first = next(consumer)
            assert first.value == {"topic": first.topic, "number": 0}
            assert consumer.commit()[first.topic, 0] == 1
            assert len(list(consumer)) == 9
            consumer.seek("b", 0, 3)
            assert [record.value["number"] for record in consumer] == [3, 4]
            assert consumer.commit() == {("a", 0): 5, ("b", 0): 5}


@simulated
async def test_a_batch_is_iterated_for_its_records_and_can_be_pickled() -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with (
        client_of(cluster) as client,
        client.consumer("t", start=3, end=8, codec=JSON) as consumer,
    ):
        batch = await consumer.next_batch()
    assert batch is not None
    assert list(batch) == batch.records()
    assert [record.offset for record in batch] == batch.values() == [3, 4, 5, 6, 7]
    assert (batch.start, batch.next_offset, batch.record_count) == (3, 8, 5)
    assert list(pickle.loads(pickle.dumps(batch))) == list(batch)


def test_methods_with_the_names_of_kafka_clients_work_as_there() -> None:
    async def scenario() -> None:
        cluster = HookedCluster(nodes=1)
        filled(cluster.add_topic("t")[0], batches=2)
        async with client_of(cluster) as client, client.consumer("t", start=15) as consumer:
            assert await consumer.end_offsets() == {0: 20}
            assert [record.offset for record in await consumer.getmany(1)] == [15, 16, 17, 18, 19]
            assert await consumer.getmany() == []
            await consumer.seek_to_beginning()
            assert consumer.position(0) == 0

    run(scenario())
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    with Client(*cluster.addresses, connector=cluster) as client, client.consumer("t") as consumer:
        with client.producer("t") as producer:
            producer.send(b"a")
        assert consumer.end_offsets() == {0: 1}
        assert [record.value for record in consumer.getmany(30)] == [b"a"]
        consumer.seek_to_beginning()
        assert consumer.position(0) == 0
