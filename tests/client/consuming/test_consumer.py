"""The consumer returns each record once and in order, or raises a clear error."""

import asyncio
from datetime import UTC, datetime

import pytest
from structlog.testing import capture_logs

from quorumlog.errors import (
    Closed,
    InvalidArgument,
    OffsetOutOfRange,
    PartitionOutOfRange,
    ProtocolError,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import RecordData
from support.hooked_cluster import HookedCluster, client_of, drop_batch, fill, filled
from support.virtual_time import block, simulated


@simulated
async def test_a_consumer_without_follow_stops_at_the_end_of_every_partition() -> None:
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", 3)
    filled(partitions[0])
    filled(partitions[2], batches=2)
    async with (
        client_of(cluster) as client,
        client.consumer("t", follow=False) as consumer,
    ):
        records = [record async for record in consumer]
        assert [consumer.position(number) for number in (0, 1, 2)] == [100, 0, 20]
    assert len(records) == 120
    for number in (0, 2):
        offsets = [record.offset for record in records if record.partition == number]
        assert offsets == list(range(len(offsets)))
    assert records[0].topic == "t"


@pytest.mark.parametrize("start", [0, 1, 55, 99, 100])
@simulated
async def test_a_consumer_can_begin_inside_a_batch(start: int) -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with (
        client_of(cluster) as client,
        client.consumer("t", start=start, follow=False) as consumer,
    ):
        values = [record.value async for record in consumer]
    assert values == [str(number).encode() for number in range(start, 100)]


@simulated
async def test_a_consumer_begins_at_a_time_at_latest_or_by_partition() -> None:
    cluster = HookedCluster()
    for partition in cluster.add_topic("t", 2):
        filled(partition)
    async with client_of(cluster) as client:
        at = datetime.fromtimestamp(0.005, UTC)
        async with client.consumer("t", start=at, follow=False) as consumer:
            assert (consumer.position(0), consumer.position(1)) == (50, 50)
        async with client.consumer("t", start="latest") as consumer:
            assert (consumer.position(0), consumer.position(1)) == (100, 100)
        async with client.consumer("t", start={0: 7}) as consumer:
            assert (consumer.position(0), consumer.position(1)) == (7, 0)


@simulated
async def test_a_following_consumer_waits_for_new_records() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.consumer("t", start="latest") as consumer:
        waiting = asyncio.ensure_future(anext(consumer))
        await asyncio.sleep(100)
        assert not waiting.done()
        fill(partition, [b"new"])
        assert (await waiting).value == b"new"


@simulated
async def test_a_consumer_continues_at_the_next_record_after_a_broken_stream() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    filled(partition, batches=50)
    offsets = []
    async with (
        client_of(cluster) as client,
        client.consumer("t", max_bytes=300, follow=False) as consumer,
    ):
        async for record in consumer:
            offsets.append(record.offset)
            if record.offset % 97 == 0:
                cluster.break_streams()
                cluster.elect(partition, cluster.rng.choice(cluster.addresses))
    assert offsets == list(range(500))


@simulated
async def test_a_consumer_returns_repeated_records_once() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    filled(partition)

    def read_from_before(address: str, request: pb.ConsumeRequest) -> None:
        request.start.offset -= 25

    cluster.intercept("Consume", before=read_from_before)
    async with (
        client_of(cluster) as client,
        client.consumer("t", start=33, follow=False, max_bytes=2000) as consumer,
    ):
        offsets = [record.offset async for record in consumer]
    assert offsets == list(range(33, 100))


@simulated
async def test_missing_offsets_are_an_error() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    filled(partition)
    cluster.intercept("Consume", after=drop_batch(40))
    async with client_of(cluster) as client, client.consumer("t", follow=False) as consumer:
        with pytest.raises(ProtocolError, match="expected offset 40, the next batch begins at"):
            async for _ in consumer:
                pass
        assert consumer.position(0) == 40


@pytest.mark.parametrize(("times", "readable"), [(2, True), (1000, False)])
@simulated
async def test_damaged_data_is_fetched_again_and_raised_if_it_persists(
    times: int, readable: bool
) -> None:
    cluster = HookedCluster()
    filled(cluster.add_topic("t")[0])

    def garble(address: str, response: pb.FetchResponse) -> None:
        response.batches = response.batches[:-1] + bytes([response.batches[-1] ^ 0xFF])

    cluster.intercept("Consume", after=garble, times=times)
    async with client_of(cluster) as client, client.consumer("t", follow=False) as consumer:
        if readable:
            assert len([record async for record in consumer]) == 100
            return
        with pytest.raises(ProtocolError, match="checksum"):
            async for _ in consumer:
                pass


@simulated
async def test_a_consumer_leaves_a_leader_that_does_not_respond() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        waiting = asyncio.ensure_future(anext(consumer))
        await asyncio.sleep(1)
        cluster.nodes["node1:7400"].hung = True
        cluster.elect(partition, "node2:7400")
        fill(partition, [b"v"])
        assert (await asyncio.wait_for(waiting, 30)).value == b"v"


@pytest.mark.long
@simulated
async def test_a_consumer_without_leader_raises_unavailable_after_the_retry_timeout() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with (
        client_of(cluster) as client,
        client.consumer("t", retry_timeout_s=60.0) as consumer,
    ):
        cluster.break_streams()
        cluster.elect(partition, None)
        start_s = asyncio.get_running_loop().time()
        with pytest.raises(Unavailable, match="partition 0 of topic 't' has no leader"):
            await anext(consumer)
        assert 55 < asyncio.get_running_loop().time() - start_s < 62
        # The same limit applies to finding the first offset.
        consumer = client.consumer("t", retry_timeout_s=4.0)
        start_s = asyncio.get_running_loop().time()
        with pytest.raises(Unavailable, match="partition 0 of topic 't' has no leader"):
            await anext(consumer)
        assert 3.5 < asyncio.get_running_loop().time() - start_s < 4.5


@simulated
async def test_a_consumer_continues_after_it_has_raised_an_outage() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with (
        client_of(cluster) as client,
        client.consumer("t", retry_timeout_s=2.0) as consumer,
    ):
        for offset in range(3):
            cluster.elect(partition, "node1:7400")
            fill(partition, [b"v"])
            assert (await anext(consumer)).offset == offset
            cluster.elect(partition, None)
            for _ in range(2):
                with pytest.raises(Unavailable, match="has no leader"):
                    await anext(consumer)


@pytest.mark.long
@simulated
async def test_time_in_which_the_event_loop_was_blocked_does_not_count() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    filled(partition, batches=20)
    async with (
        client_of(cluster) as client,
        client.consumer("t", prefetch_bytes=1, max_bytes=1, follow=False) as consumer,
    ):
        # The program is slow with a record, once in a task and once while it blocks the event loop.
        offsets = [(await anext(consumer)).offset]
        await asyncio.sleep(300)
        cluster.break_streams()
        offsets += [(await anext(consumer)).offset for _ in range(50)]
        block(300)
        cluster.break_streams()
        offsets += [record.offset async for record in consumer]
        assert offsets == list(range(200))

        # Waiting for buffer space or for a response then has its full time limit again.
        call = asyncio.ensure_future(client.offsets("t"))
        cluster.elect(partition, None)
        await asyncio.sleep(1)
        block(300)
        await asyncio.sleep(1)
        cluster.elect(partition, "node2:7400")
        assert (await call)[0].end == 200


@simulated
async def test_a_partition_without_leader_does_not_delay_the_others() -> None:
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", 2)
    filled(partitions[1])
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        cluster.break_streams()
        cluster.elect(partitions[0], None)
        records = [await anext(consumer) for _ in range(100)]
    assert {record.partition for record in records} == {1}


@simulated
async def test_partitions_take_turns() -> None:
    cluster = HookedCluster()
    for partition in cluster.add_topic("t", 3):
        filled(partition)
    async with (
        client_of(cluster) as client,
        client.consumer("t", follow=False, max_bytes=1) as consumer,
    ):
        await asyncio.sleep(1)
        turns = [batch.partition async for batch in consumer.batches()]
    assert turns == [0, 1, 2] * 10


@simulated
async def test_iterating_records_and_batches_can_be_mixed() -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with client_of(cluster) as client, client.consumer("t", follow=False) as consumer:
        first = [(await anext(consumer)).value for _ in range(3)]
        batch = await consumer.next_batch()
        assert batch is not None
        assert (batch.start, batch.next_offset, batch.record_count) == (3, 10, 7)
        assert consumer.position(0) == 10
        rest = [record.value async for record in consumer]
    values = [*first, *batch.values(), *rest]
    assert values == [str(number).encode() for number in range(100)]


@simulated
async def test_prefetch_is_bounded() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    for _ in range(100):
        fill(partition, [bytes(1000)])
    async with client_of(cluster) as client:
        consumer = client.consumer("t", follow=False, max_bytes=1000, prefetch_bytes=5000)
        async with consumer:
            await asyncio.sleep(10)
            waiting = consumer._mode.reader_at(consumer.topic, 0).account.ready_bytes
            assert 5000 <= waiting < 7000
            assert len([batch async for batch in consumer.batches()]) == 100


@simulated
async def test_seek_moves_in_both_directions_and_drops_prefetched_records() -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        assert (await anext(consumer)).offset == 0
        await consumer.seek(0, 95)
        assert (await anext(consumer)).offset == 95
        await consumer.seek(0, "earliest")
        assert (await anext(consumer)).offset == 0
        assert (await anext(consumer)).offset == 1
        with pytest.raises(OffsetOutOfRange):
            await consumer.seek(0, 101)
        assert (await anext(consumer)).offset == 2


@simulated
async def test_an_offset_out_of_range_is_an_error_with_the_range() -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0])
    async with client_of(cluster) as client:
        with pytest.raises(OffsetOutOfRange, match=r"offset 101 .* \[0, 100\)"):
            await client.consumer("t", start=101).open()


@simulated
async def test_records_deleted_while_reading_are_an_error() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    filled(partition)
    async with (
        client_of(cluster) as client,
        client.consumer("t", max_bytes=1, prefetch_bytes=1) as consumer,
    ):
        await anext(consumer)
        await client.delete_before("t", 0, 50)
        with pytest.raises(OffsetOutOfRange):
            async for _ in consumer:
                pass


@simulated
async def test_a_consumer_waits_for_a_new_leader_that_is_behind() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    filled(partition)
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        for _ in range(100):
            await anext(consumer)
        behind = cluster.fail("Consume", OffsetOutOfRange(100, 0, 50), times=1000)
        cluster.break_streams()
        with capture_logs() as logs:
            await asyncio.sleep(3)
        assert [each["position"] for each in logs if each["event"] == "position_beyond_end"] == [
            100
        ]
        behind.times = 0
        fill(partition, [b"next"])
        assert (await anext(consumer)).offset == 100


@simulated
async def test_invalid_options_of_a_consumer_are_refused() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 2)
    async with client_of(cluster) as client:
        with pytest.raises(UnknownTopic):
            await client.consumer("nosuch").open()
        with pytest.raises(PartitionOutOfRange):
            await client.consumer("t", partitions=[2]).open()
        with pytest.raises(InvalidArgument, match="time zone"):
            await client.consumer("t", start=datetime(2026, 1, 1)).open()  # noqa: DTZ001 - refused for it
        with pytest.raises(InvalidArgument):
            await client.consumer("t", start=-1).open()
        with pytest.raises(InvalidArgument):
            await client.consumer("t", start="middle").open()
        async with client.consumer("t", partitions=[1]) as consumer:
            assert consumer.partitions == (1,)
            with pytest.raises(InvalidArgument):
                consumer.position(0)


@simulated
async def test_closing_a_consumer_ends_a_waiting_call_with_closed() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client:
        consumer = client.consumer("t")
        waiting = asyncio.ensure_future(anext(consumer))
        await asyncio.sleep(1)
        await consumer.close()
        await consumer.close()
        with pytest.raises(Closed):
            await waiting
        with pytest.raises(Closed):
            await anext(consumer)
        assert cluster.open_streams() == 0


@simulated
async def test_fetch_returns_batches_and_offsets_returns_ranges() -> None:
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", 2)
    filled(partitions[0])
    async with client_of(cluster) as client:
        batches = await client.fetch("t", 0, 42, max_bytes=1)
        assert [record.offset for record in batches[0].records()] == list(range(42, 50))
        assert await client.fetch("t", 1) == []
        ranges = await client.offsets("t")
        assert [(item.start, item.end) for item in ranges.values()] == [(0, 100), (0, 0)]
        assert await client.offset("t", 0, datetime.fromtimestamp(0.005, UTC)) == 50


@simulated
async def test_values_distinguish_empty_and_missing_ones() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send_many([b"", RecordData(None, key=b"k"), b"v"])
        batches = await client.fetch("t", 0)
    values = [value for batch in batches for value in batch.values()]
    assert values == [b"", None, b"v"]
    assert [r.value for batch in batches for r in batch.records()] == values


@simulated
async def test_a_wait_ends_at_its_timeout_while_a_paused_partition_gets_records() -> None:
    async def keep_writing() -> None:
        while True:
            filled(busy, batches=1)
            await asyncio.sleep(0.25)

    cluster = HookedCluster()
    busy, _ = cluster.add_topic("t", 2)
    now_s = asyncio.get_running_loop().time
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        consumer.pause(0)
        writing = asyncio.create_task(keep_writing())
        began_s = now_s()
        assert await consumer.getmany(timeout_s=1) == []
        assert now_s() - began_s == pytest.approx(1, abs=0.1)  # in virtual time
        writing.cancel()
