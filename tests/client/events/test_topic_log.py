"""Event stores in topics, with requests that are delayed and cancelled."""

import asyncio

import pytest

from quorumlog._base.runtime import pacer
from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming import pull_reader
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.errors import InvalidArgument, ProtocolError
from quorumlog.eventstore import AsyncEventStore, CaughtUp, Event, NewEvent
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


async def store_with_an_event(client: AsyncClient) -> AsyncEventStore:
    store = client.event_store("t")
    await store.append("a", NewEvent(1, "noted"))
    return store


@pytest.mark.parametrize("polls", [False, True])
@simulated
async def test_a_subscription_that_is_abandoned_sends_no_more_requests(polls: bool) -> None:
    cluster = HookedCluster(nodes=1)
    sent = cluster.record("*")
    if polls:
        cluster.fail("ConsumeSelected", ProtocolError("the stream is broken"), times=1000)
    async with client_of(cluster) as client:
        store = await store_with_an_event(client)
        with pytest.raises(TimeoutError):
            await store.wait_for(types=["other"], timeout_s=1)
        requests = len(sent)
        await asyncio.sleep(60)
        assert len(sent) == requests


@simulated
async def test_a_subscription_is_not_caught_up_when_the_store_is_closed() -> None:
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = await store_with_an_event(client)
        async with store.subscribe() as subscription:
            cluster.held_s = 1
            reading = asyncio.ensure_future(subscription.next_batch())
            await asyncio.sleep(0.5)
            await store.close()
            assert await reading == ()


@simulated
async def test_a_cancelled_task_loses_no_event() -> None:
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = await store_with_an_event(client)
        subscription = store.subscribe("latest")
        assert isinstance(await anext(subscription), CaughtUp)
        for number in range(40):
            waiting = asyncio.ensure_future(anext(subscription))
            appending = asyncio.ensure_future(store.append("a", NewEvent(number, "noted")))
            await asyncio.sleep(number * cluster.delay_s / 10)
            waiting.cancel()
            (found,) = await asyncio.gather(waiting, return_exceptions=True)
            await appending
            if isinstance(found, asyncio.CancelledError):
                found = await anext(subscription)
            assert isinstance(found, Event)
            assert found.data == number


@simulated
async def test_a_topic_that_would_lose_the_history_of_streams_is_refused() -> None:
    async with client_of(HookedCluster(nodes=1)) as client:
        for cleanup in ("delete", "scavenge", "compact"):
            await client.create_topic(cleanup, config={"key_index": True, "cleanup": cleanup})
        for topic in ("delete", "scavenge"):
            await client.event_store(topic).append("a", NewEvent(1, "noted"))
        with pytest.raises(InvalidArgument, match="its cleanup is compact"):
            await client.event_store("compact").append("a", NewEvent(1, "noted"))


async def store_with_history(client: AsyncClient, monkeypatch) -> AsyncEventStore:
    """40 events, of which the first fetch returns one, and the largest a few."""
    monkeypatch.setattr(pull_reader, "_FIRST_FETCH_BYTES", 200)
    monkeypatch.setattr(pull_reader, "DEFAULT_FETCH_BYTES", 1000)
    store = client.event_store("t")
    for number in range(40):
        await store.append("a", NewEvent(number, "noted"))
    return store


@simulated
async def test_only_a_long_read_fetches_ahead_and_only_once(monkeypatch) -> None:
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = await store_with_history(client, monkeypatch)
        sent, events, numbers_ahead = cluster.record("Fetch"), [], []
        async for event in store.read_all():
            events.append(event.data)
            await asyncio.sleep(1)
            numbers_ahead.append(sum(each.start.offset > event.position for each in sent))
        assert events == list(range(40))
        assert (numbers_ahead[0], max(numbers_ahead), numbers_ahead[20]) == (0, 1, 1)
        assert len({each.start.offset for each in sent}) == len(sent)


@simulated
async def test_a_read_that_is_closed_stops_its_read_ahead(monkeypatch) -> None:
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = await store_with_history(client, monkeypatch)
        async with store.subscribe() as subscription:
            for _ in range(20):
                await anext(subscription)
            ahead = [each for each in asyncio.all_tasks() if each.get_name() == "consume-t-0"]
        await asyncio.wait(ahead)
        assert [each.cancelled() for each in ahead] == [True]


@simulated
async def test_a_read_ahead_that_fails_or_is_cancelled_loses_no_event(monkeypatch) -> None:
    # The timeouts of 0 have to cancel reads, and not the pauses before them.
    monkeypatch.setattr(pacer, "INTERVAL_S", 3600)
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = await store_with_history(client, monkeypatch)
        subscription, events, errors = store.subscribe(), [], 0
        for turn in range(200):
            if turn in (10, 20):
                cluster.fail("Fetch", ProtocolError("damaged on the way"))
            try:
                async with asyncio.timeout(1 if turn % 2 else 0):
                    item = await anext(subscription)
            except TimeoutError:
                continue
            except ProtocolError:
                errors += 1
                continue
            if isinstance(item, CaughtUp):
                break
            events.append(item.data)
            await asyncio.sleep(1 if turn < 20 else 0)
        assert events == list(range(40))
        assert errors < 2


@simulated
async def test_nothing_keeps_running_for_a_reader_that_was_dropped(monkeypatch) -> None:
    def readers() -> int:
        return sum(each.get_name() == "consume-t-0" for each in asyncio.all_tasks())

    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = await store_with_history(client, monkeypatch)
        short, long, live = store.read_all(), store.read_all(), store.subscribe("latest")
        await anext(short)
        for _ in range(20):
            await anext(long)
        await anext(live)
        with pytest.raises(TimeoutError):
            await live.next_batch(1)
        assert readers() == 2
        await asyncio.sleep(pull_reader.LINGER_S + 1)
        assert readers() == 0
        assert [event.data async for event in long] == [*range(20, 40)]


@simulated
async def test_subscriptions_without_a_filter_make_no_call_for_an_event() -> None:
    cluster = HookedCluster(nodes=1)
    async with client_of(cluster) as client:
        store = await store_with_an_event(client)
        subscriptions = [store.subscribe("latest") for _ in range(10)]
        await asyncio.gather(*map(anext, subscriptions))
        for number in range(5):
            waiting = asyncio.gather(*map(anext, subscriptions))
            await asyncio.sleep(1)
            cluster.calls.clear()
            await store.append("a", NewEvent(number, "noted"))
            assert [event.data for event in await waiting] == 10 * [number]
            await asyncio.sleep(1)
            assert not {method for _, method in cluster.calls} & {"Fetch", "Consume", "Tail"}


@pytest.mark.parametrize("allow_follower", [False, True])
@simulated
async def test_a_timeout_means_that_nothing_was_appended(allow_follower, monkeypatch) -> None:
    """The events are committed, but do not reach the reader that waits for them."""

    def deaf(reader: PartitionReader, response) -> bool:
        return reader.options.follow or accept(reader, response)

    accept = PartitionReader._accept
    monkeypatch.setattr(PartitionReader, "_accept", deaf)
    cluster = HookedCluster()
    async with client_of(cluster) as client:
        store = await store_with_an_event(client)
        subscription = store.subscribe("latest", allow_follower=allow_follower)
        await anext(subscription)
        for number in range(3):
            with pytest.raises(TimeoutError):
                await subscription.next_batch(1)
            await store.append("a", NewEvent(number, "noted"))
            assert [event.data for event in await subscription.next_batch(0)] == [number]
