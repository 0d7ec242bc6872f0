"""Clients use partitions that are added while they run."""

import asyncio
from typing import Any

import pytest

from quorumlog.client.consuming.standalone_topic import LAYOUT_CHECK_S
from quorumlog.client.producing.partitioner import partition_of_key
from quorumlog.client.routing.routes import LAYOUT_AGE_S
from quorumlog.errors import OffsetOutOfRange
from quorumlog.types import RecordData
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import run, simulated

KEYS = [b"key-%d" % number for number in range(40)]


@pytest.mark.long
@simulated
async def test_a_producer_uses_added_partitions_after_its_next_acknowledgement() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"v", key=KEYS[0])
        cluster.add_partitions("t", 8)
        await producer.send(b"v", key=KEYS[0])
        for key in KEYS:
            sent = await producer.send(b"v", key=key)
            assert sent.partition == partition_of_key(key, 8)
        await producer.send_many([RecordData(b"v", key) for key in KEYS])
        assert {(await producer.send(b"v")).partition for _ in range(8)} == set(range(8))


@simulated
async def test_keyed_appends_use_added_partitions() -> None:
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", key_index=True)
    key = next(each for each in KEYS if partition_of_key(each, 8))
    async with client_of(cluster) as client:
        await client.append_keyed("t", [(key, b"before")])
        cluster.add_partitions("t", 8)
        await asyncio.sleep(LAYOUT_AGE_S + 1)
        await client.append_keyed("t", [(key, b"after")])
        assert partitions[0].values() == [b"before"]
        assert (await client.offsets("t"))[partition_of_key(key, 8)].end == 1


@pytest.mark.long
def test_a_producer_finds_added_partitions_in_time_without_acknowledgements() -> None:
    async def scenario(pause_s: float) -> None:
        cluster = HookedCluster()
        cluster.add_topic("t")
        async with client_of(cluster) as client, client.producer("t") as producer:
            await producer.send(b"v", key=b"k")
            cluster.add_partitions("t", 8)
            added_s = asyncio.get_running_loop().time()
            while asyncio.get_running_loop().time() <= added_s + 2 * LAYOUT_AGE_S:
                await asyncio.sleep(pause_s)
            for key in KEYS:
                assert (await producer.send(b"v", key=key)).partition == partition_of_key(key, 8)

    run(scenario(pause_s=0.5))
    run(scenario(pause_s=100))


@simulated
async def test_a_producer_asks_for_partitions_once_after_a_pause_and_never_while_sending() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"v", key=b"k")
        cluster.calls.clear()
        for _ in range(100):
            await asyncio.sleep(1)
            await producer.send(b"v", key=b"k")
        assert [name for _, name in cluster.calls] == []
        await asyncio.sleep(100)
        await asyncio.gather(*(producer.send(b"v", key=key) for key in KEYS))
        assert [name for _, name in cluster.calls] == ["GetMetadata"]
        # Another producer of the client also knows the new number.
        async with client.producer("t") as another:
            await another.send(b"v", key=b"k")
        assert [name for _, name in cluster.calls] == ["GetMetadata", "InitProducer"]


@simulated
async def test_a_record_without_a_key_does_not_wait_for_the_number_of_partitions() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"v")
        await asyncio.sleep(100)
        cluster.add_partitions("t", 2)
        cluster.held_s = 0.5
        started_s = asyncio.get_running_loop().time()
        await producer.send(b"v")
        assert asyncio.get_running_loop().time() - started_s < 0.1
        assert {(await producer.send(b"v")).partition for _ in range(4)} == {0, 1}


@simulated
async def test_a_record_is_sent_if_no_node_reports_the_number_of_partitions() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"v", key=b"k")
        await asyncio.sleep(100)
        cluster.nodes[cluster.addresses[0]].hung = True
        started_s = asyncio.get_running_loop().time()
        pending = await producer.submit(b"v", key=b"k")
        assert asyncio.get_running_loop().time() - started_s <= 1.1
        cluster.nodes[cluster.addresses[0]].hung = False
        cluster.break_streams()
        assert (await pending).partition == 0


@pytest.mark.long
@pytest.mark.parametrize("start", ["earliest", "latest"])
@simulated
async def test_a_following_consumer_reads_added_partitions_from_their_first_record(
    start: str,
) -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with (
        client_of(cluster) as client,
        client.producer("t") as producer,
        client.consumer("t", start=start, checkpoint="c", auto_commit_s=None) as consumer,
        client.consumer("t", partitions=[0]) as narrow,
    ):
        cluster.add_partitions("t", 3)
        for number in range(30):
            await producer.send(b"%d" % number, partition=number % 3)
        async with asyncio.timeout(LAYOUT_CHECK_S * 2 + 1):
            read = [await anext(consumer) for _ in range(30)]
        for partition in range(3):
            values = [record.value for record in read if record.partition == partition]
            assert values == [b"%d" % number for number in range(partition, 30, 3)]
        assert consumer.partitions == (0, 1, 2)
        assert await consumer.commit() == {("t", 0): 10, ("t", 1): 10, ("t", 2): 10}
        for _ in range(10):
            assert (await anext(narrow)).partition == 0
        assert narrow.partitions == (0,)
    # Another consumer with this checkpoint continues in all partitions.
    async with (
        client_of(cluster) as client,
        client.consumer("t", checkpoint="c", follow=False, auto_commit_s=None) as consumer,
    ):
        assert [record async for record in consumer] == []


@simulated
async def test_a_consumer_finds_added_partitions_if_responses_do_not_report_them() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        assert set(await client.offsets("t")) == {0}
        cluster.add_partitions("t", 2)
        assert set(await client.offsets("t")) == {0, 1}
        await client.commit_checkpoint("t", "c", {0: 0, 1: 0})
        assert await client.checkpoints("t") == {"c": {0: 0, 1: 0}}
        cluster.add_partitions("t", 3)
        async with client.consumer("t", follow=False) as consumer:
            assert consumer.partitions == (0, 1, 2)


@simulated
async def test_a_consumer_with_a_checkpoint_reads_added_partitions_from_the_start() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"before")
        options: dict[str, Any] = {"checkpoint": "c", "start": "latest", "follow": False}
        options["auto_commit_s"] = None
        async with client.consumer("t", **options) as consumer:
            assert [record.value async for record in consumer] == []
            await consumer.commit()
        cluster.add_partitions("t", 2)
        await producer.send(b"added", partition=1)
        async with client.consumer("t", **options) as consumer:
            assert [record.value async for record in consumer] == [b"added"]
        # With named partitions, each begins where the program says.
        async with client.consumer("t", partitions=[0, 1], **options) as consumer:
            assert [record.value async for record in consumer] == []


@simulated
async def test_a_running_consumer_notices_a_loss_in_an_added_partition() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    is_trimmed = asyncio.Event()
    async with (
        client_of(cluster) as client,
        client_of(cluster) as other,
        client.consumer("t", checkpoint="c", auto_commit_s=None) as consumer,
    ):
        topic = consumer._mode._topics["t"]
        find_offsets = topic._first_offsets

        async def find_late(starts: Any) -> dict[int, int]:
            await is_trimmed.wait()
            return await find_offsets(starts)

        topic._first_offsets = find_late
        cluster.add_partitions("t", 2)
        await other.append_at("t", 1, 0, [b""] * 3)
        await other.delete_before("t", 1, 2)
        is_trimmed.set()
        with pytest.raises(OffsetOutOfRange, match="partition 1 of 't': offset 0 "):
            await anext(consumer)
        assert await consumer.commit() == {("t", 0): 0, ("t", 1): 0}
        await consumer.seek(1, "earliest")
        assert (await anext(consumer)).offset == 2
