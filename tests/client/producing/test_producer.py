"""The producer with a faulty cluster: each record is appended exactly once and in order, or fails
with a clear error."""

import asyncio
import dataclasses
import pickle

import pytest

from quorumlog.client.defaults import LAST_DELIVERY_S
from quorumlog.client.models import RecordMetadata
from quorumlog.errors import (
    Closed,
    DuplicateSequence,
    InvalidArgument,
    InvalidBatch,
    NotLeader,
    OutcomeUnknown,
    OutOfOrderSequence,
    Overloaded,
    PartitionOutOfRange,
    RecordTooLarge,
    Unavailable,
    UnknownTopic,
)
from quorumlog.log.format.records import encode_fields
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.partition.producers import ProducerTable
from quorumlog.types import RecordData
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import block, run, simulated


def values(count: int, prefix: str = "v") -> list[bytes]:
    return [f"{prefix}{number}".encode() for number in range(count)]


@simulated
async def test_send_returns_the_offset_of_the_record() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t", 2)[1]
    async with client_of(cluster) as client, client.producer("t") as producer:
        first = await producer.send(b"a", partition=1)
        second = await producer.send(b"b", partition=1, key=b"k", headers={"h": b"1"})
    assert (first.topic, first.partition, first.offset) == ("t", 1, 0)
    assert second.offset == 1
    record = partition.records()[1]
    assert (record.value, record.key, dict(record.headers)) == (b"b", b"k", {"h": b"1"})
    assert second.timestamp_ms == record.timestamp_ms


@simulated
async def test_records_submitted_in_one_turn_share_a_batch() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        futures = [await producer.submit(value) for value in values(100)]
        offsets = [(await future).offset for future in futures]
    assert offsets == list(range(100))
    assert len(partition.batches) == 1


@simulated
async def test_at_most_five_full_batches_are_in_flight() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 1.0
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t", batch_bytes=1000) as producer:
        for _ in range(60):
            await producer.submit(bytes(300))
    counts = [request.batch.record_count for _, request in cluster.produced]
    assert set(counts) == {3}
    assert sum(counts) == 60
    assert cluster.most_unanswered == 5


@simulated
async def test_records_are_batched_while_another_batch_is_in_flight() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 1.0
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"first")
        for value in values(30):
            await producer.submit(value)
            await asyncio.sleep(0.01)
    counts = [request.batch.record_count for _, request in cluster.produced]
    assert counts == [1, 1, 29]


@simulated
async def test_records_with_a_key_use_one_partition_and_others_all() -> None:
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", 4)
    async with client_of(cluster) as client, client.producer("t") as producer:
        chosen = {(await producer.send(b"v", key=b"same")).partition for _ in range(5)}
        rounds = [(await producer.send(b"v")).partition for _ in range(8)]
    assert len(chosen) == 1
    assert sorted(rounds) == [0, 0, 1, 1, 2, 2, 3, 3]
    assert sum(len(partition.records()) for partition in partitions) == 13


@pytest.mark.long
@simulated
async def test_send_many_keeps_order_and_counts_everything() -> None:
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", 3)
    keyed = [RecordData(value, key=value[-1:]) for value in values(25_000)]
    async with (
        client_of(cluster) as client,
        client.producer("t", batch_bytes=50_000) as producer,
    ):
        summary = await producer.send_many(keyed)
        plain = await producer.send_many(iter(values(25_000, "p")))
    assert (summary.record_count, plain.record_count) == (25_000, 25_000)
    stored = [value for partition in partitions for value in partition.values()]
    assert sorted(stored) == sorted([*values(25_000), *values(25_000, "p")])
    for partition in partitions:
        numbers = [int(v[1:]) for v in partition.values() if v is not None and v[:1] == b"v"]
        assert numbers == sorted(numbers)
    assert {number: partitions[number].end_offset - 1 for number in range(3)} == {
        **summary.last_offsets,
        **plain.last_offsets,
    }


@simulated
async def test_submit_many_returns_the_outcome_of_each_position() -> None:
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", 3)
    records = [RecordData(value, key=value[-1:]) for value in values(100)]
    async with client_of(cluster) as client, client.producer("t") as producer:
        runs = await producer.submit_many(records)
        for item in runs:
            where = await item.acknowledged
            assert where.base_offset is not None
            stored = partitions[where.partition].records()[where.base_offset :]
            for position, record in zip(item.positions, stored, strict=False):
                assert record.value == records[position].value
    assert sorted(position for item in runs for position in item.positions) == list(range(100))


@simulated
async def test_submit_many_queues_nothing_if_a_record_is_invalid() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        with pytest.raises(RecordTooLarge, match="1048577 bytes and the limit is 1048576"):
            await producer.submit_many([b"ok", bytes(1024 * 1024 + 1)])
        with pytest.raises(RecordTooLarge):
            await producer.send(bytes(1024 * 1024 + 1))
        with pytest.raises(InvalidArgument):
            await producer.send("text")
        await producer.send(bytes(1024 * 1024))
    assert len(partition.records()) == 1


@simulated
async def test_an_unknown_topic_or_partition_is_refused_before_anything_is_sent() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 2)
    async with client_of(cluster) as client:
        with pytest.raises(UnknownTopic, match=r'client.create_topic\("nosuch"\)'):
            await client.producer("nosuch").send(b"v")
        with pytest.raises(PartitionOutOfRange, match="no partition 2: its partitions are 0 to 1"):
            await client.producer("t").send(b"v", partition=2)
    assert cluster.produced == []


@simulated
async def test_one_node_that_is_behind_does_not_make_a_topic_unknown() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    cluster.fall_behind("node1:7400")
    cluster.elect(partition, "node1:7400")

    async def catch_up() -> None:
        await asyncio.sleep(5)
        cluster.catch_up("node1:7400")

    catching_up = asyncio.ensure_future(catch_up())
    async with client_of(cluster) as client, client.producer("t") as producer:
        assert (await producer.send(b"v")).offset == 0
    await catching_up


@simulated
async def test_a_producer_raises_unknown_topic_after_its_topic_is_deleted() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"v")
        await client.delete_topic("t")
        with pytest.raises(UnknownTopic):
            await producer.send(b"w")


@simulated
async def test_unacknowledged_batches_are_sent_to_the_new_leader() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t", batch_bytes=200) as producer:
        await producer.send(b"first")
        futures = [await producer.submit(value) for value in values(200)]
        await asyncio.sleep(0.0015)
        cluster.kill("node1:7400")
        assert not all(future.done() for future in futures)
        await asyncio.sleep(2)
        cluster.elect(partition, "node2:7400")
        offsets = [(await future).offset for future in futures]
    assert partition.values() == [b"first", *values(200)]
    assert offsets == list(range(1, 201))


@simulated
async def test_a_not_leader_error_that_names_the_leader_is_followed_within_milliseconds() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"a")
        cluster.elect(partition, "node3:7400")
        start_s = asyncio.get_running_loop().time()
        await producer.send(b"b")
        assert asyncio.get_running_loop().time() - start_s < 0.01
    assert cluster.produced[-1][0] == "node3:7400"


@pytest.mark.long
def test_a_producer_does_not_retry_a_dead_leader_until_the_election() -> None:
    """The other replicas name the dead leader until their election timeout. The producer finds the
    new one soon after."""

    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]

    async def scenario(elected_after_s: float) -> float:
        cluster.start("node1:7400")
        cluster.elect(partition, "node1:7400")
        async with client_of(cluster) as client, client.producer("t") as producer:
            await producer.send(b"a")
            cluster.kill("node1:7400")
            cluster.elect(partition, "node1:7400")
            sent = asyncio.create_task(producer.send(b"b"))
            await asyncio.sleep(elected_after_s)
            cluster.elect(partition, "node2:7400")
            start_s = asyncio.get_running_loop().time()
            await sent
            return asyncio.get_running_loop().time() - start_s

    assert max(run(scenario(0.3 + number * 0.01)) for number in range(60)) < 0.22


@simulated
async def test_a_producer_finds_the_leader_if_metadata_is_outdated() -> None:
    """The metadata always names the dead leader, but the other replicas know the new one."""
    cluster = HookedCluster(5)
    partition = cluster.add_topic("t", on=cluster.addresses[:3])[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"a")
        cluster.kill("node1:7400")
        cluster.elect(partition, "node3:7400")

        def name_the_dead(address: str, metadata: pb.Metadata) -> None:
            metadata.topics[0].partitions[0].leader = "node1"

        cluster.intercept("GetMetadata", after=name_the_dead)
        assert (await producer.send(b"b")).offset == 1


@simulated
async def test_a_producer_switches_to_the_new_leader_if_the_old_one_hangs() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"a")
        cluster.nodes["node1:7400"].hung = True
        pending = await producer.submit(b"b")
        await asyncio.sleep(1)
        cluster.elect(partition, "node2:7400")
        start_s = asyncio.get_running_loop().time()
        await pending
        assert asyncio.get_running_loop().time() - start_s < 5
    assert partition.values() == [b"a", b"b"]


@simulated
async def test_a_producer_reconnects_to_a_hanging_leader_after_the_timeout() -> None:
    cluster = HookedCluster(1)
    partition = cluster.add_topic("t")[0]
    async with (
        client_of(cluster, request_timeout_s=10.0) as client,
        client.producer("t") as producer,
    ):
        await producer.send(b"a")
        cluster.nodes["node1:7400"].hung = True
        pending = await producer.submit(b"b")
        await asyncio.sleep(20)
        cluster.nodes["node1:7400"].hung = False
        start_s = asyncio.get_running_loop().time()
        await pending
        assert asyncio.get_running_loop().time() - start_s < 15
    assert partition.values() == [b"a", b"b"]


@pytest.mark.parametrize(
    "error",
    [
        Overloaded("full"),
        OutcomeUnknown("lost leadership"),
        Unavailable("shutting down"),
        NotLeader(),
        OutOfOrderSequence(0, 5),
    ],
)
@simulated
async def test_a_retryable_error_neither_loses_nor_duplicates_records(error: Exception) -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t", batch_bytes=100) as producer:
        await producer.send(b"a")
        cluster.produce_script.append(error)
        futures = [await producer.submit(value) for value in values(100)]
        for future in futures:
            await future
    assert partition.values() == [b"a", *values(100)]


@simulated
async def test_a_duplicate_with_unknown_offset_is_acknowledged() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t")
    cluster.produce_script.append(DuplicateSequence("long ago"))
    async with client_of(cluster) as client, client.producer("t") as producer:
        metadata = await producer.send(b"v")
    assert metadata.offset is None


@simulated
async def test_a_refused_batch_fails_alone_and_the_others_get_a_new_producer_id() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t", batch_bytes=100) as producer:
        await producer.send(b"a")
        cluster.produce_script.append(InvalidBatch("refused"))
        futures = [await producer.submit(value) for value in values(100)]
        outcomes = await asyncio.gather(*futures, return_exceptions=True)
        failed = [outcome for outcome in outcomes if isinstance(outcome, InvalidBatch)]
        assert 0 < len(failed) < 100
        assert outcomes[: len(failed)] == failed
        with pytest.raises(InvalidBatch):
            await producer.flush()
    assert partition.values() == [b"a", *values(100)[len(failed) :]]
    ids = {request.batch.producer_id for _, request in cluster.produced}
    assert len(ids) == 2


@simulated
async def test_records_can_be_as_large_as_the_nodes_allow() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t", key_index=True)[0]
    large, too_large = bytes(3_000_000), bytes((3 << 20) + 1)
    async with client_of(cluster) as client, client.producer("t") as producer:
        with pytest.raises(RecordTooLarge, match="the limit is 1048576"):
            await producer.send(large)
        cluster.limit_records(3 << 20)
        await producer.send(large)
        await producer.send_many([b"small", large])
        await client.append_at("t", 0, 3, [large])
        await client.append_keyed("t", [large])
        stored = [b"small" if number == 1 else large for number in range(5)]
        for append in (
            producer.send(too_large),
            producer.send_many([b"small", too_large]),
            client.append_at("t", 0, 5, [too_large]),
            client.append_keyed("t", [too_large]),
        ):
            with pytest.raises(RecordTooLarge, match="the limit is 3145728"):
                await append
    assert partition.values() == stored


@simulated
@pytest.mark.parametrize("compression", [None, "zstd"])
async def test_a_record_over_the_limit_of_the_nodes_fails_alone(compression: str | None) -> None:
    cluster = HookedCluster()
    cluster.limit_records(300)
    partition = cluster.add_topic("t")[0]
    sent = [*values(40), bytes(400), *values(40, "w"), bytes(500)]
    async with (
        client_of(cluster) as client,
        client.producer("t", compression=compression) as producer,
    ):
        futures = [await producer.submit(value, key=b"k") for value in sent]
        chunk = asyncio.ensure_future(producer.send_many(values(200, "c")))
        outcomes = await asyncio.gather(*futures, return_exceptions=True)
        assert (await chunk).record_count == 200
        with pytest.raises(RecordTooLarge):
            await producer.flush()
    too_large = [number for number, each in enumerate(outcomes) if isinstance(each, Exception)]
    assert too_large == [40, 81]
    stored = partition.records()
    assert [record.value for record in stored] == [*values(40), *values(40, "w"), *values(200, "c")]
    for value, outcome in zip(sent, outcomes, strict=True):
        if isinstance(outcome, RecordMetadata):
            assert stored[outcome.offset].value == value


@simulated
async def test_batches_get_a_new_producer_id_if_the_log_forgot_the_old_one() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"a")
        partition.machine.producers.restore(ProducerTable().snapshot())
        await producer.send(b"b")
    assert partition.values() == [b"a", b"b"]


@pytest.mark.long
@simulated
async def test_records_without_leader_until_the_timeout_are_unavailable() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    cluster.elect(partition, None)
    async with client_of(cluster) as client:
        producer = client.producer("t", delivery_timeout_s=60.0)
        start_s = asyncio.get_running_loop().time()
        with pytest.raises(Unavailable, match="not acknowledged within 60 s"):
            await producer.send(b"v")
        assert 60 <= asyncio.get_running_loop().time() - start_s < 61
        cluster.elect(partition, "node2:7400")
        assert (await producer.send(b"w")).offset == 0
        await producer.close()
    assert partition.values() == [b"w"]


@simulated
async def test_records_without_response_until_the_timeout_are_outcome_unknown() -> None:
    cluster = HookedCluster(1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        producer = client.producer("t", delivery_timeout_s=40.0, batch_bytes=100)
        await producer.send(b"a")
        cluster.nodes["node1:7400"].hung = True
        futures = [await producer.submit(bytes(90)) for _ in range(8)]
        outcomes = await asyncio.gather(*futures, return_exceptions=True)
        kinds = [type(outcome) for outcome in outcomes]
        assert kinds[:5] == [OutcomeUnknown] * 5
        assert set(kinds[5:]) <= {OutcomeUnknown, Unavailable}
        cluster.nodes["node1:7400"].hung = False
        assert (await producer.send(b"b")).offset is not None
    assert [value for value in partition.values() if value in (b"a", b"b")] == [b"a", b"b"]


@simulated
async def test_a_full_buffer_makes_calls_wait_in_order() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 1.0
    partition = cluster.add_topic("t")[0]
    async with (
        client_of(cluster) as client,
        client.producer("t", batch_bytes=1000, buffer_bytes=2000) as producer,
    ):
        order: list[int] = []

        async def one(number: int) -> None:
            await producer.submit(str(number).encode() + bytes(500))
            order.append(number)

        tasks = [asyncio.ensure_future(one(number)) for number in range(20)]
        await asyncio.sleep(0.1)
        assert len(order) < 5
        await asyncio.gather(*tasks)
        assert order == list(range(20))
    assert len(partition.records()) == 20


@simulated
async def test_a_cancelled_wait_for_buffer_space_releases_it() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 1.0
    partition = cluster.add_topic("t")[0]
    async with (
        client_of(cluster) as client,
        client.producer("t", batch_bytes=1000, buffer_bytes=1000) as producer,
    ):
        await producer.send(b"first")
        await producer.submit(bytes(900))
        waiting = [asyncio.ensure_future(producer.submit(bytes(900))) for _ in range(3)]
        await asyncio.sleep(0.1)
        waiting[0].cancel()
        waiting[1].cancel()
        await asyncio.wait_for(waiting[2], 10)
    assert len(partition.records()) == 3


@simulated
async def test_a_record_is_appended_if_its_send_is_cancelled() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"a")
        sending = asyncio.ensure_future(producer.send(b"b"))
        await asyncio.sleep(0.0001)
        sending.cancel()
        await producer.send(b"c")
    assert partition.values() == [b"a", b"b", b"c"]


@simulated
async def test_close_flushes_can_be_repeated_and_refuses_later_records() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        producer = client.producer("t")
        future = await producer.submit(b"v")
        await producer.close()
        assert future.done()
        await producer.close()
        with pytest.raises(Closed):
            await producer.send(b"w")
    assert partition.values() == [b"v"]


@simulated
async def test_an_exception_in_the_with_block_fails_what_cannot_be_delivered() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    cluster.elect(partition, None)
    start_s = asyncio.get_running_loop().time()
    futures = []

    async def fail() -> None:
        async with client_of(cluster) as client, client.producer("t") as producer:
            futures.append(await producer.submit(b"v"))
            raise ZeroDivisionError

    with pytest.warns(RuntimeWarning, match="1 record"), pytest.raises(ZeroDivisionError):
        await fail()
    assert asyncio.get_running_loop().time() - start_s < LAST_DELIVERY_S + 1
    with pytest.raises(Closed):
        await futures[0]


@simulated
async def test_close_raises_an_error_that_no_call_has_raised() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    cluster.elect(partition, None)
    async with client_of(cluster) as client:
        producer = client.producer("t", delivery_timeout_s=1.0)
        await producer.submit(b"v")
        with pytest.raises(Unavailable):
            await producer.close()
        other = client.producer("t", delivery_timeout_s=1.0)
        with pytest.raises(Unavailable):
            await other.send(b"v")
        await other.close()


@simulated
async def test_time_in_which_the_event_loop_was_blocked_does_not_count() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.producer("t") as producer:
        await producer.send(b"a")
        cluster.elect(partition, None)
        pending = asyncio.ensure_future(producer.send(b"b"))
        await asyncio.sleep(1)
        block(1000)
        await asyncio.sleep(1)
        cluster.elect(partition, "node2:7400")
        assert (await pending).offset == 1


@simulated
async def test_closing_the_client_fails_pending_records_and_closes_all_streams() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 3)
    client = client_of(cluster)
    producer = client.producer("t")
    await producer.send_many(values(100))
    async with asyncio.timeout(5):
        consumer = client.consumer("t")
        await anext(consumer)
        assert cluster.open_streams() > 0
        await client.close()
        await client.close()
    assert cluster.open_streams() == 0
    with pytest.raises(Closed):
        await producer.send(b"v")
    others = asyncio.all_tasks() - {asyncio.current_task()}
    assert [task for task in others if not task.done() and not task.cancelling()] == []


@simulated
async def test_all_partitions_and_producers_of_a_client_share_one_stream_per_node() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 9)
    cluster.add_topic("u", 9)
    async with (
        client_of(cluster) as client,
        client.producer("t") as one,
        client.producer("u") as other,
    ):
        for partition in range(9):
            await one.send(b"v", partition=partition)
            await other.send(b"v", partition=partition)
        assert cluster.open_streams() == 3


@pytest.mark.parametrize(
    ("name", "value"),
    [("batch_bytes", 0), ("batch_bytes", 5 << 20), ("buffer_bytes", 1), ("delivery_timeout_s", 0)],
)
@simulated
async def test_invalid_options_of_a_producer_are_refused(name: str, value: int) -> None:
    async with client_of(HookedCluster(nodes=1)) as client:
        with pytest.raises(InvalidArgument, match=name):
            client.producer("t", **{name: value})


@simulated
async def test_a_failure_after_an_attempt_with_unknown_outcome_is_outcome_unknown() -> None:
    cluster = HookedCluster()
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        producer = client.producer("t", delivery_timeout_s=5.0)
        cluster.produce_script.append(OutcomeUnknown("lost leadership, and it was stored"))
        pending = await producer.submit(b"v")
        while not cluster.produced:
            await asyncio.sleep(0.0001)
        cluster.elect(partition, None)
        with pytest.raises(OutcomeUnknown):
            await pending
    assert partition.values() == [b"v"]


@simulated
async def test_a_small_record_does_not_overtake_a_large_one_that_waits_for_buffer_space() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.delay_s = 1.0
    partition = cluster.add_topic("t")[0]
    async with (
        client_of(cluster) as client,
        client.producer("t", batch_bytes=1000, buffer_bytes=1000) as producer,
    ):
        await producer.send(b"first")
        await producer.submit(bytes(500))
        large = asyncio.ensure_future(producer.submit(bytes(900)))
        await asyncio.sleep(0.1)
        small = asyncio.ensure_future(producer.submit(b"small"))
        await asyncio.gather(large, small)
    assert partition.values() == [b"first", bytes(500), bytes(900), b"small"]


@simulated
async def test_buffer_space_of_a_cancelled_call_goes_to_the_next() -> None:
    cluster = HookedCluster()
    cluster.elect(cluster.add_topic("t")[0], None)
    async with client_of(cluster) as client:
        producer = client.producer("t", batch_bytes=1000, buffer_bytes=1000)
        await producer.submit(bytes(900))
        first, second = (asyncio.ensure_future(producer.submit(bytes(900))) for _ in range(2))
        await asyncio.sleep(0.1)
        producer._engine.buffer.release(len(encode_fields(bytes(900), None, None)))
        first.cancel()
        await asyncio.wait([second], timeout=1.0)
        assert first.cancelled()
        assert second.done()
        producer.abort()


def test_the_result_of_a_record_is_a_frozen_dataclass() -> None:
    metadata = RecordMetadata("orders", 1, offset=2, timestamp_ms=3)
    assert dataclasses.astuple(metadata) == ("orders", 1, 2, 3)
    assert dataclasses.replace(metadata, offset=None) == RecordMetadata("orders", 1, None, 3)
    assert {pickle.loads(pickle.dumps(metadata))} == {metadata}
    with pytest.raises(dataclasses.FrozenInstanceError):
        metadata.offset = 4  # type: ignore[misc]
