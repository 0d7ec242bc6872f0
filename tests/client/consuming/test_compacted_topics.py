"""Consumers, fetches and event stores on topics from which compaction has removed records."""

import asyncio
import random

import pytest

from quorumlog import Client, ProtocolError
from quorumlog.eventstore import CaughtUp, NewEvent
from support.hooked_cluster import HookedCluster, Partition, client_of, drop_batch, fill, filled
from support.virtual_time import simulated


def with_records(cluster: HookedCluster, *kept: int, topic: str = "t") -> Partition:
    """Return a partition with the offsets 0 to 99, in batches of 10."""
    partition = cluster.add_topic(topic)[0]
    filled(partition)
    partition.compact(set(range(100)) - set(kept))
    return partition


def random_partition(cluster: HookedCluster, rng: random.Random) -> tuple[list[int], int]:
    """Return the remaining offsets, and the end."""
    partition = cluster.add_topic("t")[0]
    for _ in range(rng.randint(1, 20)):
        fill(partition, [b"v"] * rng.randint(1, 5))
    share = rng.choice((0.0, 0.1, 0.3, 0.8))
    offsets = range(partition.end_offset)
    kept = [offset for offset in offsets if rng.random() < share]
    partition.compact(set(offsets) - set(kept))
    return kept, partition.end_offset


@pytest.mark.long
@pytest.mark.parametrize("seed", range(60))
@simulated
async def test_a_consumer_returns_what_a_list_has(seed: int) -> None:
    rng, cluster = random.Random(seed), HookedCluster(nodes=1, seed=seed)
    kept, log_end = random_partition(cluster, rng)
    end = rng.choice((log_end, rng.randint(0, log_end)))
    at = rng.randint(0, end)
    options = {"end": end} if end < log_end or rng.random() < 0.5 else {"follow": False}
    sizes = {name: rng.choice((1, 300, 9000)) for name in ("max_bytes", "prefetch_bytes")}
    async with (
        client_of(cluster) as client,
        client.consumer(
            "t", start=at, checkpoint="c", auto_commit_s=None, **options, **sizes
        ) as consumer,
    ):
        while True:
            expected = [offset for offset in kept if at <= offset < end]
            assert at <= consumer.position(0) <= min(expected, default=end)
            step = rng.choices(("record", "batch", "seek", "break", "wait"), (8, 4, 1, 1, 2))[0]
            if step == "seek":
                at = rng.randint(0, end)
                await consumer.seek(0, at)
            elif step == "break":
                cluster.break_streams()
            elif step == "wait":
                await asyncio.sleep(0.01)
            else:
                found = await (consumer.getmany(60) if step == "batch" else anext(consumer, []))
                offsets = [each.offset for each in (found if isinstance(found, list) else [found])]
                assert offsets == expected[: max(1, len(offsets))]
                if not offsets:
                    break
                at = offsets[-1] + 1
        assert await consumer.commit() == {("t", 0): end}


@pytest.mark.parametrize("seed", range(10))
@simulated
async def test_fetches_return_what_a_list_has(seed: int) -> None:
    rng, cluster = random.Random(seed), HookedCluster(nodes=1)
    kept, end = random_partition(cluster, rng)
    async with client_of(cluster) as client:
        start = offset = rng.randint(0, end)
        found: list[int] = []
        while batches := await client.fetch("t", 0, offset, max_bytes=rng.choice((1, 300))):
            assert all(batch.values() for batch in batches)
            found += [record.offset for batch in batches for record in batch]
            offset = batches[-1].next_offset
    assert found == [offset for offset in kept if offset >= start]


@simulated
async def test_missing_offsets_in_a_fetch_are_an_error() -> None:
    cluster = HookedCluster(nodes=1)
    with_records(cluster, *range(100))
    cluster.intercept("Fetch", after=drop_batch(40))
    async with client_of(cluster) as client:
        with pytest.raises(ProtocolError, match="expected offset 40"):
            await client.fetch("t", 0)


@simulated
async def test_a_following_consumer_commits_the_end_after_the_last_record() -> None:
    cluster = HookedCluster(nodes=1)
    with_records(cluster, 3, topic="a")
    with_records(cluster, topic="b")
    async with (
        client_of(cluster) as client,
        client.consumer(["a", "b"], checkpoint="c", auto_commit_s=None) as consumer,
    ):
        await asyncio.sleep(1)
        assert (await anext(consumer)).offset == 3
        assert await consumer.commit() == {("a", 0): 100, ("b", 0): 100}


def test_a_synchronous_consumer_passes_removed_offsets() -> None:
    cluster = HookedCluster(nodes=1)
    with_records(cluster, 3, 5, 52)
    with Client(*cluster.addresses, connector=cluster) as client:
        with client.consumer("t", follow=False, checkpoint="c", auto_commit_s=None) as consumer:
            assert (next(consumer).offset, consumer.position(0)) == (3, 5)
            assert [record.offset for record in consumer] == [5, 52]
            assert consumer.commit() == {("t", 0): 100}
            consumer.seek(0, 6)
            assert [record.offset for record in consumer.getmany(30)] == [52]
            assert (list(consumer.batches()), consumer.position(0)) == ([], 100)
        with client.consumer(["t"], end="latest") as several:
            assert [batch.values() for batch in several.batches()] == [[b"3", b"5"], [b"52"]]
            assert several.position("t", 0) == 100


@simulated
async def test_a_subscription_passes_removed_positions() -> None:
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = client.event_store("t")
        for number in range(10):
            await store.append("a", NewEvent(number, "noted"))
        (partition,) = cluster.topics["t"]
        partition.compact({0, 1, 2, 4, 5, 7, 8, 9})
        assert [event.position async for event in store.read_all(1)] == [3, 6]
        async with store.subscribe() as subscription:
            assert [event.data for event in await subscription.next_batch()] == [3, 6]
            assert await anext(subscription) == CaughtUp(10)
            await store.append("a", NewEvent(10, "noted"))
            partition.compact({10})
            with pytest.raises(TimeoutError):
                await subscription.next_batch(0)
            assert subscription.position == 11
