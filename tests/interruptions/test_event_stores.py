"""Event stores, when a signal handler raises or a task is cancelled."""

import uuid
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from datetime import date
from functools import partial
from operator import attrgetter

import pytest

from quorumlog import open_event_store, open_event_store_async
from quorumlog.eventstore import (
    AsyncEventStore,
    EventStore,
    EventTypes,
    NewEvent,
    Query,
)
from support.swept_calls import (
    CLIENTS,
    Program,
    Scenarios,
    check_read,
    connected,
    done,
    entered,
    interrupt,
    new_name,
    opened_program,
    take,
)

pytestmark = pytest.mark.long
scenarios = Scenarios()
_VERSION = attrgetter("version")
_TYPES = EventTypes()


@_TYPES.event("shipped")
@dataclass
class Shipped:
    day: date

    def __post_init__(self):
        """With code of its own, an event is read back before it is appended."""


_EVENT = Shipped(date(2020, 1, 1))


async def _filled(store):
    """A new stream with two events, and the position of the first."""
    stream = new_name()
    return stream, (await done(store.append(stream, _EVENT, _EVENT))).position


@scenarios.of("append append_batch")
async def a_repeated_append_is_stored_once(store, point):
    stream = new_name()
    first, second = (NewEvent(_EVENT, id=uuid.uuid4()) for _ in range(2))

    async def append():
        await done(store.append(stream, first))
        await done(store.append_batch([(stream, second)], expected={stream: 0}))

    await interrupt(point, append)
    await append()
    assert [event.id for event in await take(store.read(stream), [])] == [first.id, second.id]


@scenarios.of("load version")
async def a_load_is_whole(store, point):
    stream, _ = await _filled(store)

    async def load():
        assert [event.data for event in (await done(store.load(stream))).events] == [_EVENT] * 2
        assert await done(store.version(stream)) == 1

    await interrupt(point, load)
    await load()


@scenarios.of("decide")
async def a_repeated_decision_appends_once(store, point):
    tag = new_name()
    query = Query([Shipped], [tag])
    await done(store.append(new_name(), NewEvent(_EVENT, tags=[tag])))
    counted = query.fold(int, lambda count, _: count + 1)

    async def decide():
        await done(store.decide(counted, lambda _: NewEvent(_EVENT, tags=[tag]), command_id=tag))

    await interrupt(point, decide)
    await decide()
    assert len(await done(store.load(query))) == 2


@scenarios.of("find")
async def a_search_by_id_can_be_repeated(store, point):
    event = NewEvent(_EVENT, id=uuid.uuid4())
    position = (await done(store.append(new_name(), event))).position
    await interrupt(point, partial(store.find, event.id))
    assert (await done(store.find(event.id))).position == position


@scenarios.of("read")
async def a_read_is_whole(store, point):
    stream, _ = await _filled(store)
    await check_read(point, partial(store.read, stream), _VERSION, [0, 1])


@scenarios.of("read_all")
async def a_read_of_all_streams_is_whole(store, point):
    _, position = await _filled(store)
    await check_read(point, partial(store.read_all, position), _VERSION, [0, 1])


@scenarios.of("list_streams")
async def a_listing_is_whole(store, point):
    stream, _ = await _filled(store)
    await check_read(point, partial(store.list_streams, stream), str, [stream])


@scenarios.of("wait_for")
async def a_wait_can_be_repeated(store, point):
    stream, position = await _filled(store)
    wait = partial(store.wait_for, position, stream=stream, timeout_s=10)
    await interrupt(point, wait)
    assert (await done(wait())).position == position


@scenarios.of("truncate")
async def a_truncation_can_be_repeated(store, point):
    stream, _ = await _filled(store)
    await interrupt(point, partial(store.truncate, stream, 1))
    await done(store.truncate(stream, 1))
    assert [event.version for event in await take(store.read(stream), [])] == [1]


@scenarios.of("delete")
async def a_repeated_deletion_also_deletes_the_snapshots(store, point):
    stream, _ = await _filled(store)
    await done(store._snapshots.put(stream.encode(), "state", b"personal data"))
    await interrupt(point, partial(store.delete, stream))
    await done(store.delete(stream))
    assert not await take(store.read(stream), [])
    assert await done(store._snapshots.get(stream.encode(), "state")) is None


@scenarios.of("forget")
async def a_subject_is_forgotten_by_the_second_call(store, point):
    name = new_name()
    await done(store.append(name, NewEvent(_EVENT, subject=name)))

    async def append_and_forget():
        await done(store.append(new_name(), NewEvent(_EVENT, subject=name)))
        await done(store.forget(name))

    await interrupt(point, append_and_forget)
    await done(store.forget(name))
    assert [event.is_erased for event in await take(store.read(name), [])] == [True]


@scenarios.of("forget_lost_keys")
async def no_key_is_taken_for_lost(store, point):
    if not await take(store.read("kept"), []):
        await done(store.append("kept", NewEvent(_EVENT, subject="kept")))
    assert not await interrupt(point, store.forget_lost_keys)
    assert [event.data for event in await take(store.read("kept"), [])] == [_EVENT]


@pytest.fixture(scope="module", params=[*CLIENTS, "sync-embedded", "async-embedded"])
def opened(request, tmp_path_factory):
    """A program, and a function that opens the store of a name in it."""
    kind, path = request.param, tmp_path_factory.mktemp("stores")

    def settings(name):
        return {"types": _TYPES, "subject_keys": path / f"{name}.keys"}

    @asynccontextmanager
    async def opener(is_async):
        if kind in CLIENTS:
            async with entered(connected(kind, path / "data")) as client:
                yield lambda name: client.event_store(name, **settings(name))
        else:
            open_store = open_event_store_async if is_async else open_event_store
            yield lambda name: open_store(path / name, **settings(name))

    yield from opened_program(kind, opener)


@pytest.mark.parametrize("name", scenarios)
def test_after_an_interruption(opened, name):
    program, open_store = opened
    store = program.run(done(open_store(name)))
    try:
        program.sweep(partial(scenarios[name], store))
    finally:
        program.run(done(store.close()))


def test_an_interrupted_scavenging_loses_no_event(tmp_path):
    """A new open completes a replacement of segments that was interrupted."""

    async def scavenge(point):
        path = tmp_path / new_name()
        with open_event_store(path, types=_TYPES, fsync="never") as store:
            stream, _ = await _filled(store)
            store.truncate(stream, 1)
            await interrupt(point, store.scavenge)
            assert store.load(stream).version == 1
        with open_event_store(path, types=_TYPES, fsync="never") as store:
            store.scavenge()
            assert [event.version for event in store.read_all()] == [1]

    with closing(Program(is_async=False)) as program:
        program.sweep(scavenge, sample=30)


def test_a_store_opens_whole_after_a_repeated_close(opened):
    program, open_store = opened
    versions = []

    async def restart(point):
        store = await done(open_store("closed"))
        versions.extend((await done(store.append("stream", _EVENT))).versions)
        await interrupt(point, store.close)
        await done(store.close())

    program.sweep(restart)
    assert versions == list(range(len(versions)))


def test_each_call_has_a_sweep():
    # These have their own tests, here and in other files of this folder.
    unswept = {"close", "subscribe", "aggregates", "scavenge"}
    assert scenarios.unswept(EventStore, AsyncEventStore) == unswept
