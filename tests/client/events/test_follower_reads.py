"""Subscriptions with ``allow_follower`` return each event once, whatever the replicas do."""

import asyncio
import random
from contextlib import suppress

import pytest

from quorumlog import OffsetOutOfRange
from quorumlog.client.consuming.follower_reads import AVOID_S
from quorumlog.eventstore import AsyncEventStore, CaughtUp, NewEvent
from quorumlog.log.format.batch import join_batches
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated

LEADER, *FOLLOWERS = "node1:7400", "node2:7400", "node3:7400"


async def append(store: AsyncEventStore, count: int) -> None:
    for _ in range(count):
        await store.append("a", NewEvent({}, "noted"))


def fetched_from(cluster: HookedCluster) -> set[str]:
    """Return the nodes that got a fetch since the last call."""
    addresses = {address for address, method in cluster.calls if method == "Fetch"}
    cluster.calls.clear()
    return addresses


def follower_ends(cluster: HookedCluster) -> dict[str, int | None]:
    """A follower in the result serves only the records before its offset there. Real replicas
    cannot all be behind, because a commit needs one of them."""
    ends: dict[str, int | None] = {}

    async def fetch(address: str, request: pb.FetchRequest) -> pb.FetchResponse | None:
        (partition,), offset, end = cluster.topics["t"], request.start.offset, ends.get(address)
        if end is None or address == partition.leader or not request.allow_follower:
            return None
        if offset > end:
            raise OffsetOutOfRange(offset, 0, end)
        if offset == end:
            await asyncio.sleep(request.max_wait_ms / 1000)
        batches = join_batches(partition.batches[offset:end])
        return pb.FetchResponse(batches=batches, next_offset=end, high_watermark=end)

    cluster.intercept("Fetch", before=fetch)
    return ends


@simulated
async def test_a_follower_is_asked_only_if_the_program_allows_it() -> None:
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        store = client.event_store("t")
        await append(store, 3)
        assert len([event async for event in store.read_all()]) == 3
        assert fetched_from(cluster) == {LEADER}
        assert len([event async for event in store.read_all(allow_follower=True)]) == 3
        assert LEADER not in fetched_from(cluster)
        subscription = store.subscribe("latest", allow_follower=True)
        assert await anext(subscription) == CaughtUp(3)
        await append(store, 1)
        assert (await anext(subscription)).position == 3
        (follower,) = fetched_from(cluster)
        assert follower != LEADER


@pytest.mark.parametrize("start", [0, 2, 4])
@simulated
async def test_followers_that_are_behind_do_not_end_the_history(start: int) -> None:
    cluster = HookedCluster()
    ends = follower_ends(cluster)
    for follower in FOLLOWERS:
        ends[follower] = 2
    async with client_of(cluster) as client:
        store = client.event_store("t")
        await append(store, 5)
        events = [event async for event in store.read_all(start, allow_follower=True)]
        assert [event.position for event in events] == list(range(start, 5))
        subscription = store.subscribe(start, allow_follower=True)
        assert [await anext(subscription) for _ in range(start, 6)] == [*events, CaughtUp(5)]


@simulated
async def test_a_subscription_leaves_followers_that_are_cut_off_and_returns_later() -> None:
    cluster = HookedCluster()
    ends = follower_ends(cluster)
    async with client_of(cluster) as client:
        store = client.event_store("t")
        subscription = store.subscribe(allow_follower=True)
        assert await anext(subscription) == CaughtUp(0)
        for follower in FOLLOWERS:
            ends[follower] = 0
        for position in range(2):
            await append(store, 1)
            assert [each.position for each in await subscription.next_batch(15)] == [position]
        for follower in FOLLOWERS:
            ends[follower] = None
        await asyncio.sleep(AVOID_S)
        fetched_from(cluster)
        await append(store, 1)
        assert (await anext(subscription)).position == 2
        assert LEADER not in fetched_from(cluster)


@simulated
async def test_a_program_that_cancels_every_wait_gets_past_a_follower_that_hangs() -> None:
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        store = client.event_store("t")
        subscription = store.subscribe(allow_follower=True)
        assert await anext(subscription) == CaughtUp(0)
        (follower,) = fetched_from(cluster)
        cluster.nodes[follower].hung = True
        await append(store, 1)
        for _ in range(10):
            with suppress(TimeoutError):
                await asyncio.wait_for(anext(subscription), 1)
        assert subscription.position == 1


@simulated
async def test_deleted_events_are_an_error() -> None:
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        store = client.event_store("t")
        await append(store, 3)
        async with store.subscribe(allow_follower=True) as subscription:
            await client.delete_before("t", 0, 2, force=True)
            with pytest.raises(OffsetOutOfRange):
                await anext(subscription)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(15))
@simulated
async def test_there_is_no_gap_or_duplicate_while_replicas_fail(seed: int) -> None:
    rng, cluster = random.Random(seed), HookedCluster(seed=seed)
    ends = follower_ends(cluster)
    async with client_of(cluster) as client, client_of(cluster) as writer:
        store = writer.event_store("t")
        await append(store, 5)
        (partition,) = cluster.topics["t"]

        async def read() -> list[int]:
            positions: list[int] = []
            async for item in client.event_store("t").subscribe(allow_follower=True):
                if isinstance(item, CaughtUp):
                    assert item.position == len(positions) >= 5
                    continue
                positions.append(item.position)
                if item.position == 24:
                    break
            return positions

        reading = asyncio.ensure_future(read())
        for _ in range(20):
            leader, *followers = rng.sample(cluster.addresses, 3)
            for node in cluster.nodes.values():
                cluster.start(node.address)
                ends[node.address] = rng.choice((None, rng.randint(0, partition.end_offset)))
            fault = rng.choice(("kill", "hang", "none"))
            if fault == "kill":
                cluster.kill(followers[0])
            cluster.nodes[followers[0]].hung = fault == "hang"
            cluster.elect(partition, leader)
            await append(store, 1)
            await asyncio.sleep(rng.choice((0.0, 0.1, 20.0)))
        assert await reading == list(range(25))
