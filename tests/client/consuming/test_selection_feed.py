"""Subscriptions to certain events, on the code of real nodes in virtual time."""

import asyncio
import random
from collections import Counter
from contextlib import suppress

import pytest

from quorumlog import OutcomeUnknown, TopicRecreated, Unavailable, UnknownTopic
from quorumlog.api.reading import selection_stream
from quorumlog.client.consuming import selection_feed
from quorumlog.eventstore import STREAM_DELETED, CaughtUp, NewEvent, Query
from quorumlog.server.broker.broker import Broker
from support.coordinators import in_cluster, new_client, on_nodes


def noted(data=None):
    return NewEvent(data, "noted")


async def caught_up(store, **chosen):
    subscription = store.subscribe("latest", **chosen)
    assert isinstance(await anext(subscription), CaughtUp)
    return subscription


async def waiting(store, **chosen):
    """Return a task that ends with the next event."""
    return asyncio.ensure_future(anext(await caught_up(store, **chosen)))


def leader_of(cluster, topic="s"):
    return cluster.leader(cluster.metadata.partition(topic, 0).group)


@pytest.fixture
def reads(monkeypatch):
    """Counts the reads of partitions, for any client or task, by node."""
    counts, fetch = Counter(), Broker.fetch

    def counting(broker, *arguments, **named):
        counts[broker.node_id] += 1
        return fetch(broker, *arguments, **named)

    monkeypatch.setattr(Broker, "fetch", counting)
    return counts


@pytest.mark.long
@pytest.mark.parametrize("allow_follower", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_idle_subscriptions_cause_no_work_for_an_append(reads, allow_follower):
    async def scenario(cluster, client):
        store = client.event_store("s")
        await store.append("busy", noted())
        others = [new_client(cluster, f"other-{number}") for number in range(3)]
        tasks = {}
        for number in range(10):
            name = f"quiet-{number}"
            for other, chosen in zip(
                others, ({"stream": name}, {"prefix": name}, {"types": [name]}), strict=True
            ):
                # A store for each, as a program would have for each web page.
                task = await waiting(
                    other.event_store("s"), allow_follower=allow_follower, **chosen
                )
                tasks.setdefault(name, []).append(task)
        await asyncio.sleep(1)
        reads.clear()
        for _ in range(20):
            await store.append("busy", noted())
        assert reads.total() <= len(others), "at most a heartbeat for each client"
        await store.append("quiet-3", NewEvent(3, "quiet-3"))
        assert [(await task).data for task in tasks.pop("quiet-3")] == [3, 3, 3]
        assert not any(task.done() for each in tasks.values() for task in each)

        reads.clear()
        await asyncio.sleep(10)
        assert reads.total() <= 4 * len(others)
        for other in others:
            await other.close()
        ends = await asyncio.gather(
            *(t for each in tasks.values() for t in each), return_exceptions=True
        )
        assert {type(each) for each in ends} == {StopAsyncIteration}
        await asyncio.sleep(1)
        group = cluster.metadata.partition("s", 0).group
        for node in cluster.nodes.values():
            selections = cluster.replica(node, group).state_machine.selections
            assert not selections.readers
            assert not selections.selectors

    in_cluster(scenario)


@on_nodes(1)
async def test_a_subscription_by_tags_causes_no_work_for_other_events(cluster, client, reads):
    store = client.event_store("s")
    await store.append("other", noted())
    tasks = [await waiting(store, query=Query(["noted"], ["all", tag, "zone"])) for tag in "mn"]
    await asyncio.sleep(1)
    reads.clear()
    for _ in range(5):
        await store.append(None, NewEvent(0, "noted", tags=["all", "zone"]))
        await store.append(None, NewEvent(0, "noted", tags=["m", "n"]))
        await store.append(None, NewEvent(0, "other", tags=["all", "m", "zone"]))
    assert reads.total() <= 1, "at most a heartbeat"
    await store.append(None, NewEvent(1, "noted", tags=["all", "m", "zone"]))
    assert (await tasks[0]).data == 1
    await asyncio.sleep(2 * selection_feed.LINGER_S + 10)
    selections = cluster.replica(leader_of(cluster), cluster.metadata.partition("s", 0).group)
    assert len(selections.state_machine.selections.selectors) == 1
    await store.append(None, NewEvent(2, "noted", tags=["all", "n", "zone"]))
    assert (await tasks[1]).data == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_no_event_is_lost_or_repeated_while_nodes_fail(seed, monkeypatch):
    """Readers are slow, absent or cancelled. With some seeds, the nodes refuse the stream."""
    rng = random.Random(seed)
    monkeypatch.setattr(selection_feed, "MAX_UNREAD_BYTES", 1500)
    monkeypatch.setattr(selection_feed, "LINGER_S", 0.5)
    monkeypatch.setattr(selection_feed, "_SELECTORS_PER_REQUEST", 2)
    monkeypatch.setattr(selection_stream, "MAX_SELECTORS", 3 if seed % 3 == 2 else 100)

    async def read(store, chosen):
        await asyncio.sleep(rng.uniform(0, 3))
        subscription, found = store.subscribe(allow_follower=rng.random() < 0.4, **chosen), []
        while not found or found[-1].data != "end":
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.choice([0.003, 0.1, 30])):
                    items = await subscription.next_batch(rng.choice([0, 0.2, None]))
                found += [each for each in items if not isinstance(each, CaughtUp)]
            await asyncio.sleep(rng.choice([0, 0, 0.05, 1]))
        return found

    async def scenario(cluster, client):
        store = client.event_store("s")
        await store.append("other", noted())
        choices = [*({"stream": each} for each in "abcd"), {"prefix": "a"}, {"types": ["rare"]}] * 2
        choices += [{"query": Query(tags=["a", "rare"])}, {"query": Query(["rare"], ["b"])}]
        readers = [asyncio.ensure_future(read(store, chosen)) for chosen in choices]
        for number in range(120):
            if number == 40:
                cluster.crash(node := leader_of(cluster))
                cluster.restart(node, 1.0)
            if number == 80:
                cluster.isolate(rng.choice([*cluster.nodes.values()]), 8.0)
            streams = rng.choices([*"abcd", "ab", "other"], k=rng.randint(1, 3))
            kind = rng.choice(["rare", "noted", "noted"])
            await store.append_batch(
                [(each, NewEvent(number, kind, tags=[each, kind])) for each in streams]
            )
            await asyncio.sleep(rng.choice([0, 0.02, 0.2]))
        await store.append_batch(
            [(each, NewEvent("end", "rare", tags=[each, "rare"])) for each in "abcd"]
        )
        for chosen, reader in zip(choices, readers, strict=True):
            events = store.read(**chosen) if "stream" in chosen else store.read_all(**chosen)
            assert await reader == [event async for event in events]

    in_cluster(scenario)


@on_nodes(3)
async def test_a_subscription_leaves_a_follower_that_is_cut_off(cluster, client):
    store = client.event_store("s")
    await store.append("other", noted())
    await asyncio.sleep(1)
    task = await waiting(store, stream="a", allow_follower=True)
    await asyncio.sleep(1)
    (feed,) = client._feeds._feeds.values()
    (follower,) = (
        node for name, node in cluster.nodes.items() if feed._followers.follower.startswith(name)
    )
    assert follower is not leader_of(cluster)
    cluster.isolate(follower, 60)
    await asyncio.sleep(0.01)
    await store.append("a", noted(1))
    assert (await asyncio.wait_for(task, 15)).data == 1


@pytest.mark.long
@on_nodes(3)
async def test_a_subscription_that_is_behind_gets_deleted_and_truncated_events(cluster, client):
    store = client.event_store("s")
    subscription = await caught_up(store, stream="a")
    with pytest.raises(TimeoutError):
        await subscription.next_batch(0)
    await store.append("a", noted(0), noted(1))
    await store.truncate("a", 1)
    await asyncio.sleep(2 * selection_feed.LINGER_S)
    assert not client._feeds._feeds, "the feed does not wait for a reader that may be gone"
    await store.delete("a")
    await store.append("a", noted(2))
    types = [(await anext(subscription)).type for _ in range(4)]
    assert types == ["noted", "noted", STREAM_DELETED, "noted"]


@on_nodes(3)
async def test_an_idle_subscription_survives_the_deletion_of_other_events(cluster, client):
    store = client.event_store("s")
    task = await waiting(store, stream="a")
    await asyncio.sleep(1)
    await store.append("other", noted(), noted())
    await client.delete_before("s", 0, 2, force=True)
    await store.append("a", noted(1))
    assert (await task).data == 1


@on_nodes(3)
async def test_the_subscriptions_of_a_deleted_topic_fail(cluster, client):
    store = client.event_store("s")
    tasks = [await waiting(store, stream=each) for each in "ab"]
    await asyncio.sleep(1)
    await client.delete_topic("s")
    for task in tasks:
        with pytest.raises((UnknownTopic, TopicRecreated)):
            await task


@pytest.mark.slow
@on_nodes(3)
async def test_subscriptions_that_wait_for_their_turn_fail_with_the_first(cluster, client):
    store = client.event_store("s")
    await store.append("a", noted())
    for node in cluster.nodes.values():
        cluster.crash(node)
    await asyncio.sleep(0.01)
    # One after the other, these would take 70 s.
    async with asyncio.timeout(15):
        ends = await asyncio.gather(
            *(caught_up(store, stream="a") for _ in range(200)), return_exceptions=True
        )
    assert all(isinstance(each, Unavailable | OutcomeUnknown) for each in ends)
