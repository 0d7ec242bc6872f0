"""The messages, streams and requests of a client do not grow with the number of partitions."""

import asyncio
from collections import Counter

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.api.table_service import TableService
from quorumlog.client.blocking.consumer import FillFactor
from quorumlog.client.consuming import tail
from quorumlog.client.consuming.rotation import ReadyQueue
from quorumlog.client.producing.identities import SHARED_S
from quorumlog.client.producing.link import HOLD_S
from quorumlog.client.producing.partition_sender import STALL_CHECK_S
from quorumlog.errors import InvalidArgument, OffsetOutOfRange, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_LISTED_PARTITIONS
from support.coordinators import on_nodes
from support.hooked_cluster import HookedCluster, client_of, fill
from support.virtual_time import simulated

COUNT = 12


def one_node():
    cluster = HookedCluster(nodes=1)
    return cluster, cluster.add_topic("t", COUNT)


def calls_of(cluster, method):
    return sum(name == method for _, name in cluster.calls)


async def send_to_all(producer, value=b"a"):
    await asyncio.gather(*(producer.send(value, partition=each) for each in range(COUNT)))


@simulated
async def test_records_for_many_partitions_share_the_message_after_an_answer():
    cluster, _ = one_node()
    async with client_of(cluster) as client, client.producer("t") as producer:
        await send_to_all(producer)
        cluster.packed.clear()
        responses = []
        cluster.intercept("ProduceStream", after=lambda _, each: responses.append(each))
        for partition in [*range(COUNT), 1]:
            await producer.submit(b"b", partition=partition)
            await asyncio.sleep(cluster.delay_s / 100)
        await producer.flush()
    assert cluster.packed == [1, COUNT - 1]  # the two records of partition 1 are one batch
    assert [1 + len(each.more) for each in responses] == [1, COUNT - 1]


@simulated
async def test_a_window_takes_all_held_batches_with_the_records_that_they_got_meanwhile():
    count = 40
    cluster = HookedCluster(nodes=1)
    partitions = cluster.add_topic("t", count)
    async with client_of(cluster) as client, client.producer("t") as producer:
        await asyncio.gather(*(producer.send(b"a", partition=each) for each in range(count)))
        cluster.packed.clear()
        for partition in range(count):
            await producer.submit(b"b", partition=partition)
            await asyncio.sleep(cluster.delay_s / 100)
        await producer.send(b"c", partition=count - 1)
    assert cluster.packed == [1, count - 1]
    assert partitions[-1].values() == [b"a", b"b", b"c"]


@simulated
async def test_a_lone_record_and_a_full_batch_are_not_held():
    cluster, _ = one_node()
    now_s = asyncio.get_running_loop().time
    async with client_of(cluster) as client, client.producer("t", batch_bytes=10) as producer:
        await send_to_all(producer)
        began_s = now_s()
        await producer.send(b"b", partition=0)
        assert now_s() - began_s <= 1.5 * cluster.delay_s
        cluster.most_unanswered = 0
        for partition in (0, 1, 1):
            await producer.submit(b"longer than a batch", partition=partition)
            await asyncio.sleep(cluster.delay_s / 100)
        assert cluster.most_unanswered == 2


@simulated
async def test_a_partition_that_does_not_answer_holds_the_others_once():
    cluster, _ = one_node()
    broker = cluster.node(cluster.addresses[0]).broker
    now_s = asyncio.get_running_loop().time
    async with client_of(cluster) as client:
        producer = client.producer("t")
        await send_to_all(producer)
        produce = broker.produce
        broker.produce = lambda topic, number, *rest: (
            produce(topic, number, *rest) if number else cluster.loop.create_future()
        )
        for held_s in (HOLD_S, 0):
            stuck = await producer.submit(b"b", partition=0)
            await asyncio.sleep(cluster.delay_s)
            began_s = now_s()
            await producer.send(b"c", partition=1)
            assert held_s <= now_s() - began_s <= held_s + 1.5 * cluster.delay_s
            assert not stuck.done()
        producer.abort()


@simulated
async def test_batches_that_a_broken_link_has_held_are_sent_on_the_next_one():
    cluster, partitions = one_node()
    async with client_of(cluster) as client, client.producer("t") as producer:
        await send_to_all(producer)
        for partition in range(COUNT):
            await producer.submit(b"b", partition=partition)
            await asyncio.sleep(cluster.delay_s / 100)
        cluster.break_streams()
    assert [each.values() for each in partitions] == [[b"a", b"b"]] * COUNT


@simulated
async def test_a_batch_that_waits_for_a_blocked_link_follows_its_partition_to_a_new_leader():
    cluster = HookedCluster()
    partitions = cluster.add_topic("t", 2)
    old, new, _ = cluster.addresses
    cluster.elect(partitions[1], old)
    async with client_of(cluster) as client, client.producer("t") as producer:
        for number in (0, 1):
            await producer.send(b"a", partition=number)
        (stream,) = cluster.streams
        stream.send = lambda message: asyncio.Future()  # the node hangs, and its buffers are full
        for number in (0, 1):
            await producer.submit(b"b", partition=number)
            await asyncio.sleep(2 * HOLD_S)
        for partition in partitions:
            cluster.elect(partition, new)
        async with asyncio.timeout(2 * STALL_CHECK_S):
            await producer.flush()
    assert [each.values() for each in partitions] == [[b"a", b"b"]] * 2


@simulated
async def test_partitions_share_a_recent_producer_id_but_none_uses_it_twice():
    cluster, partitions = one_node()
    async with client_of(cluster) as client, client.producer("t") as producer:
        cluster.fail("InitProducer", Unavailable("not now"))
        await asyncio.gather(*(producer.send(b"a", partition=each) for each in range(COUNT - 2)))
        await producer.send(b"a", partition=COUNT - 2)
        cluster.produce_script.append(InvalidArgument("refused"))
        with pytest.raises(InvalidArgument):
            await producer.send(b"b", partition=0)
        await producer.send(b"c", partition=0)
        await asyncio.sleep(SHARED_S)
        await producer.send(b"a", partition=COUNT - 1)
    ids = Counter(batch.header.producer_id for each in partitions for batch in each.batches)
    assert sorted(ids.values()) == [1, 1, COUNT - 1]
    assert partitions[0].values() == [b"a", b"c"]


@simulated
async def test_a_consumer_starts_with_few_calls_and_stays_on_one_stream():
    cluster, partitions = one_node()
    for partition in partitions:
        fill(partition, [b"a"])
    own, shared = cluster.record("Consume"), cluster.record("Tail")
    messages = []
    cluster.intercept("Tail", after=lambda _, each: messages.append(len(each.deliveries)))
    async with (
        client_of(cluster) as client,
        client.producer("t") as producer,
        client.consumer("t", start="earliest") as consumer,
    ):
        assert len({(await anext(consumer)).partition for _ in partitions}) == COUNT
        await send_to_all(producer)
        await asyncio.sleep(0.1)
        messages.clear()
        for _ in range(3):  # the consumer lags
            await send_to_all(producer)
        records = [await anext(consumer) for _ in range(4 * COUNT)]
        assert [each.offset for each in records] == sorted([1, 2, 3, 4] * COUNT)
        assert messages == [COUNT] * 3
        assert sum(each.HasField("consume") for each in shared) == COUNT
    assert len(own) == tail.OWN_STREAMS
    assert calls_of(cluster, "ListOffsets") == 1


def test_a_group_starts_and_commits_with_few_calls(monkeypatch):
    calls = Counter()

    def count(service, name):
        original = getattr(service, name)
        monkeypatch.setattr(service, name, lambda *each: calls.update([name]) or original(*each))

    for name in ("ListOffsets", "Consume", "Tail"):
        count(LogService, name)
    count(TableService, "Write")

    @on_nodes(1)
    async def test(cluster, client):
        await client.create_topic("in", partitions=COUNT, replicas=1)
        async with client.producer("in") as producer:
            await send_to_all(producer)
        async with client.consumer("in", group="g", auto_commit_s=5) as consumer:
            assert len({(await anext(consumer)).partition for _ in range(COUNT)}) == COUNT
            del calls["Write"]
            assert len(await consumer.commit()) == COUNT
            assert calls == {"ListOffsets": 1, "Consume": tail.OWN_STREAMS, "Tail": 1, "Write": 1}

    test()


@simulated
async def test_a_partition_with_a_backlog_moves_to_a_stream_of_its_own(monkeypatch):
    monkeypatch.setattr(tail, "MAX_LAG_BYTES", 1500)
    cluster, partitions = one_node()
    values = [bytes([number]) * 1000 for number in range(5)]
    for value in values:
        fill(partitions[-1], [value])
    own = cluster.record("Consume")
    async with client_of(cluster) as client, client.consumer("t", max_bytes=1) as consumer:
        assert [(await anext(consumer)).value for _ in values] == values
    assert [(each.partition, each.start.offset) for each in own[tail.OWN_STREAMS :]] == [
        (COUNT - 1, 1)
    ]


@simulated
async def test_batches_before_a_damaged_one_reach_the_program_although_they_fill_the_buffer(
    monkeypatch,
):
    monkeypatch.setattr(tail, "OWN_STREAMS", 0)
    cluster = HookedCluster(nodes=1)
    (partition,) = cluster.add_topic("t")
    for value in (b"a", b"b"):
        fill(partition, [value])

    def garble(address, message):
        response = pb.FetchResponse.FromString(message.deliveries[0].response)
        response.batches = response.batches[:-1] + bytes([response.batches[-1] ^ 0xFF])
        message.deliveries[0].response = response.SerializeToString()

    cluster.intercept("Tail", after=garble, times=1)
    async with (
        client_of(cluster) as client,
        client.consumer("t", prefetch_bytes=1) as consumer,
        asyncio.timeout(1),
    ):
        assert [(await anext(consumer)).value for _ in range(2)] == [b"a", b"b"]


@simulated
async def test_offsets_take_one_call_for_each_leader():
    cluster = HookedCluster()
    for partition in cluster.add_topic("t", 6):
        fill(partition, [b"a"] * (partition.number + 1))
    async with client_of(cluster) as client:
        offsets = await client.offsets("t")
    assert [(at, each.end) for at, each in offsets.items()] == [(at, at + 1) for at in range(6)]
    assert calls_of(cluster, "ListOffsets") == 3


@pytest.mark.parametrize(("node", "calls"), [("idle", 3), ("full", 6)])
@simulated
async def test_a_checkpoint_takes_one_call_for_each_leader_if_possible(node, calls, monkeypatch):
    cluster = HookedCluster()
    for partition in cluster.add_topic("t", 6):
        fill(partition, [b"a"] * 6)
    if node == "full":
        monkeypatch.setattr("quorumlog.api.log_service.PAGE_BYTES", -1)
    async with client_of(cluster) as client:
        await client.commit_checkpoint("t", "c", {at: at for at in range(1, 6)})
        cluster.calls.clear()
        async with client.consumer("t", checkpoint="c") as consumer:
            assert [consumer.position(at) for at in range(6)] == [*range(6)]
    assert calls_of(cluster, "GetNotes") == calls


def test_a_program_gets_more_records_at_a_time_only_while_it_is_quick(monkeypatch):
    times_s = iter([0, 0.01, 0.02, 0.03, 5, 5.01, 5.02])
    monkeypatch.setattr("quorumlog.client.blocking.consumer.monotonic", times_s.__next__)
    factor = FillFactor()
    assert [factor.next(count) for count in [1000] * 6 + [1]] == [1, 2, 4, 4, 1, 2, 1]


@simulated
async def test_the_error_of_one_listed_partition_names_it_and_a_request_has_a_limit():
    cluster, partitions = one_node()
    for partition in partitions[:-1]:
        fill(partition, [b"a"])
    async with client_of(cluster) as client:
        with pytest.raises(OffsetOutOfRange) as raised:
            await client.consumer("t", start=1).open()
    assert (raised.value.topic, raised.value.partition) == ("t", COUNT - 1)
    request = pb.ListOffsetsRequest(topic="t", more_partitions=[0] * MAX_LISTED_PARTITIONS)
    with pytest.raises(InvalidArgument, match="may name 256 partitions"):
        await cluster.connect(cluster.addresses[0]).unary(
            "/quorumlog.v1.Log/ListOffsets", request, pb.ListOffsetsResponse, 1.0
        )


def test_the_ready_partition_that_was_served_least_recently_comes_first():
    class Reader:
        is_ready = False

    queue = ReadyQueue()
    a, b, c, d = readers = [Reader() for _ in range(4)]
    for reader in readers:
        queue.move_to_back(reader)
    for reader in (d, b, a, b):
        reader.is_ready = True
        queue.update(reader)
    assert queue.readers == [a, b, d]
    queue.move_to_back(a)
    queue.remove(b)
    c.is_ready = True
    queue.update(b)
    queue.update(c)
    assert queue.readers == [c, d, a]
