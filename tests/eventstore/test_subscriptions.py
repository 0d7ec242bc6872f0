"""Subscriptions: history, the marker, and live events, without a gap or a duplicate."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from threading import Thread, Timer
from typing import Any

import pytest

import quorumlog
from quorumlog import InvalidArgument, OffsetOutOfRange
from quorumlog.embedded.record_reader import Chunks, Place
from quorumlog.errors import TimedOut
from quorumlog.eventstore import CaughtUp, Event, EventStore, NewEvent
from support.waiting import wait_for


def noted(data: object) -> NewEvent:
    return NewEvent(data, "noted")


def shown(items: Any) -> list[Any]:
    """The data of events, and the position of the marker."""
    return [(item.position,) if isinstance(item, CaughtUp) else item.data for item in items]


def take(subscription: Any, count: int) -> list[Any]:
    return shown(next(subscription) for _ in range(count))


def test_history_comes_first_then_the_marker_then_new_events(store: Any) -> None:
    store.append("a", noted(0), noted(1))
    subscription = store.subscribe()
    assert take(subscription, 3) == [0, 1, (2,)]
    store.append("b", noted(2))
    store.append("a", noted(3), noted(4))
    assert take(subscription, 3) == [2, 3, 4]
    assert subscription.position == 5


def test_a_subscription_can_begin_anywhere(store: Any) -> None:
    store.append("a", noted(0), noted(1))
    later = store.subscribe(1)
    with store.subscribe("latest") as latest:
        store.append("a", noted(2))
        assert take(latest, 2) == [2, (3,)]
    assert take(later, 3) == [1, 2, (3,)]
    assert take(store.subscribe(3), 1) == [(3,)]
    for start, error in ((4, OffsetOutOfRange), ("first", InvalidArgument)):
        with pytest.raises(error):
            next(store.subscribe(start))


def test_a_subscription_chooses_events(store: Any) -> None:
    def append(number: int) -> None:
        for stream in ("a-1", "a-2", "b"):
            store.append(stream, noted(f"{stream} {number}"), NewEvent(number, "other"))

    append(0)
    by_stream = store.subscribe(stream="a-2")
    by_prefix = store.subscribe(prefix="a-", types=["noted"])
    by_type = store.subscribe(types=["other"], stream="b")
    assert take(by_stream, 3) == ["a-2 0", 0, (6,)]
    assert take(by_prefix, 3) == ["a-1 0", "a-2 0", (6,)]
    assert take(by_type, 2) == [0, (6,)]
    append(1)
    assert take(by_stream, 2) == ["a-2 1", 1]
    assert take(by_prefix, 2) == ["a-1 1", "a-2 1"]
    assert take(by_type, 1) == [1]
    # The position is after the events that were left out.
    assert by_prefix.position == 12


def test_the_position_continues_a_subscription_within_a_batch(store: Any) -> None:
    store.append("a", *(noted(number) for number in range(10)))
    first = store.subscribe()
    assert take(first, 4) == [0, 1, 2, 3]
    assert take(store.subscribe(first.position, stream="a"), 7) == [4, 5, 6, 7, 8, 9, (10,)]
    assert shown(first.next_batch()) == [4, 5, 6, 7, 8, 9]
    assert shown(first.next_batch()) == [(10,)]
    assert first.position == 10


def test_a_long_stream_is_followed_from_its_middle(store: Any) -> None:
    for start in range(0, 900, 300):
        store.append("a", *(noted(number) for number in range(start, start + 300)))
        store.append("b", noted("other"))
    subscription = store.subscribe(100, stream="a")
    assert take(subscription, 801) == [*range(100, 900), (903,)]
    store.append("b", noted("other"))
    store.append("a", noted(900))
    assert take(subscription, 1) == [900]


def test_an_event_can_be_awaited(store: Any) -> None:
    store.append("a", noted(0))
    assert store.wait_for(types=["noted"]).data == 0
    with pytest.raises(TimedOut):
        store.wait_for(types=["other"], timeout_s=0.01)


def test_the_iteration_ends_with_the_store(open_store: Callable[..., Any]) -> None:
    store = open_store()
    store.append("a", noted(0))
    subscription = store.subscribe()
    assert take(subscription, 2) == [0, (1,)]
    store.append("a", noted(1))
    store.close()
    assert shown(subscription) in ([], [1])
    assert subscription.next_batch() == ()


def test_a_thread_that_waits_can_be_stopped() -> None:
    with quorumlog.open_event_store(None) as store, store.subscribe() as subscription:
        items: list[Any] = []
        thread = Thread(target=lambda: items.extend(subscription))
        thread.start()
        store.append("a", noted(0))
        store.wait_for()
        subscription.stop()
        thread.join()
        assert len(items) <= 2
        assert list(subscription) == []


def test_a_dropped_generator_ends_its_subscription_during_an_append() -> None:
    """The garbage collector may close it in the thread that has the lock of the log."""

    def response(store: EventStore) -> Iterator[Any]:
        with store.subscribe() as subscription:
            yield from subscription

    with ThreadPoolExecutor(1) as thread, quorumlog.open(None, key_index=True) as log:
        dropped: Any = response(EventStore(log))
        next(dropped)
        with log._commits.mutex:
            thread.submit(dropped.close).result(30)


def test_a_time_limit_loses_no_event(store: Any) -> None:
    subscription = store.subscribe()
    assert shown(subscription.next_batch(timeout_s=5)) == [(0,)]
    with pytest.raises(TimedOut):
        subscription.next_batch(timeout_s=0)
    for number in range(3):
        store.append("a", noted(number))
        assert shown(subscription.next_batch(timeout_s=0)) == [number]


async def test_a_cancelled_task_loses_no_event() -> None:
    async with quorumlog.open_event_store_async(None) as store:
        subscription = store.subscribe()
        assert isinstance(await anext(subscription), CaughtUp)
        for number in range(20):
            waiting = asyncio.ensure_future(anext(subscription))
            appending = asyncio.ensure_future(store.append("a", noted(number)))
            for _ in range(number):
                await asyncio.sleep(0)
            waiting.cancel()
            (found,) = await asyncio.gather(waiting, return_exceptions=True)
            await appending
            if isinstance(found, asyncio.CancelledError):
                found = await anext(subscription)
            assert isinstance(found, Event)
            assert found.data == number


def write(store: EventStore, seed: int) -> None:
    rng = Random(seed)
    for number in range(30):
        count = rng.randint(1, 4)
        store.append_batch(
            [(f"s{rng.randrange(3)}", noted([seed, number, part])) for part in range(count)]
        )


def read_until_the_end(subscription: Iterator[Any]) -> list[Event]:
    events = []
    for item in subscription:
        if isinstance(item, Event):
            if item.type == "end":
                break
            events.append(item)
    return events


def test_subscribers_beside_writers_get_each_event_once_and_in_order(tmp_path: Path) -> None:
    with (
        quorumlog.open_event_store(tmp_path, fsync="never", segment_bytes=4096) as store,
        ThreadPoolExecutor(12) as threads,
    ):
        writers = [threads.submit(write, store, seed) for seed in range(4)]
        readers = [
            threads.submit(read_until_the_end, store.subscribe(stream=stream))
            for stream in (None, None, "s0", "s1")
        ]
        for writer in writers:
            writer.result()
        for stream in ("s0", "s1"):
            store.append(stream, NewEvent(type="end"))
        everything = [each for each in store.read_all() if each.type != "end"]
        assert [each.position for each in everything] == list(range(len(everything)))
        found = [reader.result() for reader in readers]
    assert found[0] == found[1] == everything
    for number, stream in ((2, "s0"), (3, "s1")):
        assert found[number] == [each for each in everything if each.stream == stream]
        assert [each.version for each in found[number]] == list(range(len(found[number])))


@pytest.mark.parametrize("chosen", [{"stream": "a"}, {"prefix": "a"}, {"types": ["rare"]}], ids=str)
def test_the_position_passes_other_events_at_a_time_limit(store: Any, chosen: Any) -> None:
    subscription = store.subscribe(**chosen)
    assert take(subscription, 1) == [(0,)]
    for number in range(1, 4):
        store.append("other", noted(0))
        with pytest.raises(TimedOut):
            subscription.next_batch(timeout_s=0)
        assert subscription.position == 2 * number - 1
        store.append("a", NewEvent(number, "rare"))
        assert shown(subscription.next_batch(timeout_s=0)) == [number]


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The offsets from which the readers of embedded stores have read."""
    offsets: list[int] = []
    read = Chunks.read

    def noting(chunks: Chunks, place: Place, limit: int) -> Any:
        offsets.append(place.offset)
        return read(chunks, place, limit)

    monkeypatch.setattr(Chunks, "read", noting)
    return offsets


IDLE = ({"stream": "a"}, {"prefix": "a"}, {"types": ["rare"]}, {"stream": "b"}, {"stream": "c"})


def test_idle_threads_read_nothing_and_end_with_a_stop_or_the_store(reads: list[int]) -> None:
    with ThreadPoolExecutor(len(IDLE)) as threads, quorumlog.open(None, key_index=True) as log:
        store = EventStore(log)
        subscriptions = [store.subscribe(**chosen) for chosen in IDLE]
        assert all(take(each, 1) == [(0,)] for each in subscriptions)
        *woken, stopped, closed = (threads.submit(each.next_batch) for each in subscriptions)
        wait_for("all wait", lambda: len(log._commits.watches.active) == len(IDLE))
        for _ in range(20):
            store.append("other", noted(0))
        store.append("a", NewEvent(1, "rare"))
        assert [shown(each.result()) for each in woken] == [[1]] * 3
        assert reads == [20] * 3
        subscriptions[-2].stop()
        assert stopped.result() == ()
    assert closed.result() == ()


async def test_idle_tasks_read_nothing_and_end_with_the_store(reads: list[int]) -> None:
    async with quorumlog.open_event_store_async(None) as store:
        subscriptions = [store.subscribe(**chosen) for chosen in IDLE]
        assert [await anext(each) for each in subscriptions] == [CaughtUp(0)] * len(IDLE)
        tasks = [asyncio.ensure_future(each.next_batch()) for each in subscriptions]
        await asyncio.sleep(0)
        for _ in range(20):
            await store.append("other", noted(0))
        await store.append("a", NewEvent(1, "rare"))
        assert [shown(await each) for each in tasks[:3]] == [[1]] * 3
        assert reads == [20] * 3
    assert await asyncio.gather(*tasks[3:]) == [(), ()]


async def test_a_task_that_cancels_its_waits_reads_no_other_events(reads: list[int]) -> None:
    async with quorumlog.open_event_store_async(None) as store:
        subscription = store.subscribe(stream="a")
        assert await anext(subscription) == CaughtUp(0)
        for _ in range(3):
            task = asyncio.ensure_future(subscription.next_batch())
            await asyncio.sleep(0)
            await store.append("other", noted(0))
            task.cancel()
            await asyncio.wait([task])
        await store.append("a", noted(1))
        assert shown(await subscription.next_batch()) == [1]
        assert reads == [3]


def test_the_history_of_a_stream_with_large_events_comes_in_parts(store: Any) -> None:
    for _ in range(6):
        store.append("a", noted("x" * 1_000_000))
    subscription = store.subscribe(stream="a")
    versions: list[int] = []
    while len(versions) < 6:
        batch = subscription.next_batch()
        assert len(batch) <= 2
        versions += [event.version for event in batch]
    assert versions == [*range(6)]
    assert len(store.load("a")) == 6


@pytest.mark.parametrize("stream", [None, "a"])
@pytest.mark.parametrize("timeout_s", [0, -1])
def test_a_deadline_that_has_passed_is_a_timeout(
    store: Any, stream: str | None, timeout_s: float
) -> None:
    with store.subscribe(stream=stream) as subscription:
        assert shown(subscription.next_batch()) == [(0,)]
        with pytest.raises(TimedOut):
            subscription.next_batch(timeout_s)


@pytest.mark.parametrize("stream", [None, "a"])
def test_a_timeout_can_be_infinite(store: Any, stream: str | None) -> None:
    with store.subscribe(stream=stream) as subscription:
        assert shown(subscription.next_batch()) == [(0,)]
        Timer(0.05, subscription.stop).start()
        assert not subscription.next_batch(float("inf"))
    store.append("a", noted(1))
    assert store.wait_for(stream=stream, timeout_s=float("inf")).data == 1
