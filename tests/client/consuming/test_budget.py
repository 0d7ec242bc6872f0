"""All partitions of a consumer share one budget, and none of them starves."""

import asyncio
from collections import defaultdict

import pytest

from quorumlog.client.consuming import budget
from quorumlog.client.consuming.reader import SILENCE_LIMIT_S, PartitionReader
from quorumlog.errors import OutcomeUnknown
from support.coordinators import on_nodes
from support.hooked_cluster import HookedCluster, client_of, fill
from support.virtual_time import simulated

VALUE = bytes(10_000)
LIMIT, RESERVE = 100_000, 30_000
BOUND = LIMIT + RESERVE + len(VALUE)
SIZES = {"max_bytes": len(VALUE), "prefetch_bytes": LIMIT}
COUNT, DEPTH = 20, 4


@pytest.fixture(autouse=True)
def held(monkeypatch):
    """Scales the budget down. Returns the size of the pages of all readers, when called."""
    monkeypatch.setattr(budget, "LIMIT_BYTES", LIMIT)
    monkeypatch.setattr(budget, "RESERVE_BYTES", RESERVE)
    monkeypatch.setattr(budget, "DEFAULT_FETCH_BYTES", len(VALUE))
    readers, run = {}, PartitionReader.run

    def noted(reader):
        readers[reader.topic, reader.partition] = reader
        return run(reader)

    monkeypatch.setattr(PartitionReader, "run", noted)
    return lambda: sum(page.size_bytes for each in readers.values() for page in each.pages)


def backlog(partitions, depth=DEPTH, value=VALUE):
    for partition in partitions * depth:
        fill(partition, [value])


async def read_slowly(consumer, held, partitions=COUNT):
    """Read the backlog of so many partitions. Returns the partition of each record."""
    order, offsets = [], defaultdict(list)
    for _ in range(partitions * DEPTH):
        async with asyncio.timeout(5):
            record = await anext(consumer)
        order.append((record.topic, record.partition))
        offsets[order[-1]].append(record.offset)
        await asyncio.sleep(0.2)
        assert held() <= BOUND
    assert list(offsets.values()) == [list(range(DEPTH))] * partitions
    return order


@pytest.mark.parametrize("follow", [False, True])
@simulated
async def test_a_slow_consumer_gets_to_each_partition_within_its_budget(held, follow):
    cluster = HookedCluster(nodes=1)
    backlog(cluster.add_topic("t", COUNT))
    async with client_of(cluster) as client, client.consumer("t", follow=follow, **SIZES) as it:
        order = await read_slowly(it, held)
    assert len(set(order[: 2 * COUNT])) == COUNT


@simulated
async def test_nodes_may_not_send_more_than_the_budget_has_room_for():
    cluster = HookedCluster(nodes=1)
    backlog(cluster.add_topic("t", COUNT))
    requests = cluster.record("Consume")
    async with client_of(cluster) as client, client.consumer("t", follow=False, **SIZES):
        await asyncio.sleep(1)
    assert all(each.allowance_bytes for each in requests)
    assert LIMIT / 2 < sum(each.allowance_bytes for each in requests) <= LIMIT


@simulated
async def test_batches_that_exceed_their_allowance_arrive_within_the_budget(held):
    cluster = HookedCluster(nodes=1)
    backlog(cluster.add_topic("t", 8), value=4 * VALUE)
    async with client_of(cluster) as client, client.consumer("t", follow=False, **SIZES) as it:
        await read_slowly(it, held, 8)


@simulated
async def test_a_consumer_that_stalls_at_the_end_stays_within_its_budget(held):
    cluster = HookedCluster(nodes=1)
    partitions = cluster.add_topic("t", COUNT)
    async with client_of(cluster) as client, client.consumer("t", **SIZES) as consumer:
        await asyncio.sleep(1)
        backlog(partitions)
        await asyncio.sleep(1)
        assert held() <= BOUND
        assert cluster.open_streams() == 0
        await read_slowly(consumer, held)
        assert cluster.open_streams() == 1


@simulated
async def test_topics_share_the_budget_and_short_runs_get_to_each(held):
    cluster, topics = HookedCluster(nodes=1), ["a", "b", "c"]
    for topic in topics:
        backlog(cluster.add_topic(topic, 4))
    async with client_of(cluster) as client:
        async with client.consumer(topics, checkpoint="c", auto_commit_s=None, **SIZES) as consumer:
            await consumer.commit()
            await read_slowly(consumer, held, 12)
        cluster.held_s = 0.02  # the first topic fills the budget before the next one is open
        firsts = set()
        for _ in range(12):
            async with client.consumer(
                topics, checkpoint="c", auto_commit_s=None, **SIZES
            ) as consumer:
                firsts.add((await anext(consumer)).topic)
        assert firsts == set(topics)


@pytest.mark.parametrize("group", [None, "g"])
def test_paused_partitions_leave_room_for_the_others(held, group):
    @on_nodes(1)
    async def test(cluster, client):
        await client.create_topic("in", partitions=8, replicas=1)
        topic = ("in",) if group else ()
        async with (
            client.producer("in") as producer,
            client.consumer("in", group=group, auto_commit_s=None, **SIZES) as it,
        ):
            assert not await it.getmany(5)
            for partition in range(8):
                for _ in range(DEPTH):
                    await producer.send(VALUE, partition=partition)
            it.pause()
            assert not await it.getmany(1)
            it.resume(*topic, 7)
            await read_slowly(it, held, 1)
            it.resume()
            await read_slowly(it, held, 7)

    test()


@simulated
async def test_seeks_give_their_memory_back():
    cluster = HookedCluster(nodes=1)
    backlog(cluster.add_topic("t"), 12)
    async with (
        client_of(cluster) as client,
        client.consumer("t", **SIZES) as it,
        asyncio.timeout(9),
    ):
        for number in range(30):
            assert (await anext(it)).offset == 0
            await asyncio.sleep(number / 1000)
            await it.seek(0, 0)


@simulated
async def test_a_fast_program_gets_the_whole_budget_in_one_call():
    cluster = HookedCluster(nodes=1)
    backlog(cluster.add_topic("t"), 40)
    requests = cluster.record("Consume")
    async with client_of(cluster) as client, client.consumer("t", follow=False, **SIZES) as it:
        assert len([each async for each in it]) == 40
    assert [each.allowance_bytes for each in requests[2:]] == [LIMIT] * 4


@simulated
async def test_a_silent_node_does_not_stop_the_others_and_reaches_the_timeout(held):
    cluster = HookedCluster()
    backlog(cluster.add_topic("quick", 2, on=["node1:7400"]))
    backlog(cluster.add_topic("silent", COUNT, on=["node2:7400"]))
    async with (
        client_of(cluster) as client,
        client.consumer(["silent", "quick"], follow=False, retry_timeout_s=20, **SIZES) as consumer,
    ):
        await asyncio.sleep(1)
        cluster.nodes["node2:7400"].hung = True
        topics = []
        while records := await consumer.getmany(1):
            topics += [each.topic for each in records]
        assert topics.count("quick") == 2 * DEPTH
        with pytest.raises(OutcomeUnknown):
            await consumer.getmany(45)


@simulated
async def test_paused_partitions_are_not_fetched_again_and_again():
    cluster = HookedCluster(nodes=1)
    partitions = cluster.add_topic("t", COUNT)
    backlog(partitions)
    backlog(partitions[-1:], 30)
    async with client_of(cluster) as client, client.consumer("t", **SIZES) as consumer:
        consumer.pause()
        consumer.resume(COUNT - 1)
        readers = set()
        for offset in range(30):
            async with asyncio.timeout(5):
                assert (await anext(consumer)).offset == offset
            await asyncio.sleep(0.2)
            readers.update(consumer._mode.reader_at(*each) for each in consumer.assignment)
    assert len(readers) < 2 * COUNT


@simulated
async def test_a_silent_node_with_the_whole_budget_does_not_stop_a_fast_program():
    shared = budget.Budget(len(VALUE), LIMIT, lambda: None)
    silent, other = budget.Account(shared), budget.Account(shared)
    silent.hold(LIMIT)
    silent.release(LIMIT)
    async with silent.allowance("node1", is_retry=False) as size_bytes:
        assert size_bytes == LIMIT
        async with asyncio.timeout(1), other.allowance("node2", is_retry=False) as size_bytes:
            assert size_bytes <= RESERVE


@simulated
async def test_a_paused_reader_can_find_its_end_once_its_last_pages_are_released():
    account = budget.Account(budget.Budget(len(VALUE), LIMIT, lambda: None))
    account.hold(LIMIT // 3)
    account.set_paused(True)
    asyncio.get_running_loop().call_soon(account.release, LIMIT // 3)
    async with asyncio.timeout(1), account.allowance("node1", is_retry=False) as size_bytes:
        assert size_bytes


@simulated
async def test_topics_do_not_wait_for_a_silent_leader_one_after_the_other():
    cluster, topics = HookedCluster(), [f"t{number}" for number in range(COUNT)]
    partitions = [cluster.add_topic(topic)[0] for topic in topics]
    for partition in partitions:
        cluster.elect(partition, "node2:7400")
    backlog(partitions)
    async with (
        client_of(cluster) as client,
        client.consumer(topics, follow=False, **SIZES) as consumer,
    ):
        await asyncio.sleep(1)
        for partition in partitions:
            cluster.elect(partition, "node1:7400")
        cluster.nodes["node2:7400"].hung = True
        async with asyncio.timeout(1.5 * SILENCE_LIMIT_S):
            assert len([each async for each in consumer]) == COUNT * DEPTH
