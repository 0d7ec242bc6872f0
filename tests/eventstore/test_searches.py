"""Filtered reads return what a scan does, and cost what they find."""

import asyncio
import sqlite3
from contextlib import closing
from functools import reduce
from itertools import takewhile
from operator import or_

import pytest

import quorumlog
from quorumlog.cli.main import run
from quorumlog.eventstore import Event, NewEvent, Query, backward
from quorumlog.eventstore.selection import EventFilter
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.store import DamagedIndex, Found
from quorumlog.projections import AsyncProjectionRunner, Projection, ProjectionRunner

pytestmark = pytest.mark.long

COUNT = 4000
TIME_MS = 10**12
RARE = [
    {"types": ["rare"]},
    {"types": ["rare", "missing", "last"]},
    {"prefix": "invoice-"},
    {"correlation_id": "request-1"},
    {"types": ["usual"], "prefix": "invoice-"},
    {"types": ["rare"], "prefix": "order-"},
    {"types": ["usual"], "prefix": "o", "correlation_id": "request-1"},
]


@pytest.fixture
def client():
    """Its node is in this process, so that a test can watch the index."""
    with quorumlog.connect("memory:") as client:
        yield client


@pytest.fixture
def open_store(client, open_store):
    """Closes the stores before the client."""
    return open_store


def batches():
    events = [
        (
            f"invoice-{n % 3}" if n % 101 == 7 else f"order-{n % 50}",
            NewEvent(
                "request-1",
                "usual" if n % 40 else "rare",
                correlation_id=f"request-{n % 199}",
                timestamp=TIME_MS + n,
                tags=["all", f"number:{n % 500}", "zone"],
            ),
        )
        for n in range(COUNT)
    ]
    return [*(events[n : n + 100] for n in range(0, COUNT, 100)), [("z", NewEvent(0, "last"))]]


def fill(store):
    for batch in batches():
        store.append_batch(batch)
    await_index(store)


def await_index(store):
    list(store.list_streams())


def matching(events, types=None, prefix="", correlation_id=None, since=0, before=1 << 62):
    return [
        event.record
        for event in events
        if (types is None or event.type in types)
        and event.stream.startswith(prefix)
        and correlation_id in (None, event.correlation_id)
        and since <= event.event_time_ms < before
    ]


def records(items):
    return [event.record for event in takewhile(lambda item: isinstance(item, Event), items)]


def spy(monkeypatch, cls, name, measure):
    noted, method = [], getattr(cls, name)

    def noting(self, first, *others, **named):
        noted.append(measure(first))
        return method(self, first, *others, **named)

    monkeypatch.setattr(cls, name, noting)
    return noted


@pytest.fixture
def pages(monkeypatch):
    """The size of each page that a store gets from its log."""
    return spy(monkeypatch, EventFilter, "plain_events", len)


def test_rare_events_are_found_without_reading_the_others(store, pages):
    fill(store)
    store.delete("invoice-0")
    store.truncate("invoice-1", 5)
    everything = list(store.read_all())
    for filters in RARE:
        expected = matching(everything, **filters)
        assert expected
        pages.clear()
        assert records(store.read_all(**filters)) == expected
        assert records(store.read_all(reverse=True, **filters)) == expected[::-1]
        with store.subscribe(**filters) as subscription:
            assert records(subscription) == expected
            assert subscription.position == len(everything)
        assert sum(pages) < COUNT / 4, filters
        middle = expected[5].offset
        assert records(store.read_all(middle, **filters)) == expected[5:]
        assert records(store.read_all(middle, reverse=True, **filters)) == expected[5::-1]


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_each_item_of_a_query_costs_what_its_rarest_condition_finds(
    open_store, pages, tmp_path, is_on_disk
):
    store = open_store(tmp_path if is_on_disk else None)
    fill(store)
    store.append("gone", NewEvent(0, "usual"))
    store.delete("gone")
    await_index(store)
    unknown = [Query(["usual"], ["all", f"number:-{n}", "zone"]) for n in range(998)]
    seventh = Query(["usual"], ["all", "number:7", "zone"])
    for query, expected in [
        (seventh, range(7, COUNT, 500)),
        (seventh | Query(["last"]), [*range(7, COUNT, 500), COUNT]),
        (Query(["rare"], ["all"]) | Query(tags=["unknown"]), range(0, COUNT, 40)),
        (Query(tags=["all"], stream="invoice-0") | Query(["unknown"]), range(108, COUNT, 303)),
        (reduce(or_, unknown) | seventh, range(7, COUNT, 500)),
        (Query(stream="gone"), [COUNT + 1, COUNT + 2]),
    ]:
        pages.clear()
        assert [event.position for event in store.read_all(query=query)] == [*expected]
        found = records(store.read_all(query=query, reverse=True))
        with store.subscribe(query=query) as subscription:
            assert records(subscription) == found[::-1]
            assert subscription.position == COUNT + 3
        assert [record.offset for record in found] == [*expected][::-1]
        assert sum(pages) < 3 * len(expected) + 200


def test_other_filters_return_what_a_scan_does(store):
    fill(store)
    everything = list(store.read_all())
    for filters in (
        {"types": []},
        {"types": ["usual"]},
        {"types": ["rare", *map(str, range(2000))]},
        {"prefix": "o" * 5000},
        {"correlation_id": "request"},
        {"types": ["rare"], "since": TIME_MS + 40, "before": TIME_MS + 3960},
    ):
        expected = matching(everything, **filters)
        assert records(store.read_all(**filters)) == expected
        assert records(store.read_all(reverse=True, **filters)) == expected[::-1]


def test_a_damaged_index_is_rebuilt_while_reads_scan(store, pages, monkeypatch):
    def damaged(*arguments, **named):
        patch.undo()
        raise DamagedIndex("a wrong checksum")

    fill(store)
    discards = spy(monkeypatch, KeyIndex, "_discard", str)
    with monkeypatch.context() as patch:
        patch.setattr(KeyIndex, "_find", damaged)
        assert len(list(store.read_all(types=["rare"]))) == 100
    await_index(store)
    pages.clear()
    assert len(list(store.read_all(types=["rare"]))) == 100
    assert discards == ["a wrong checksum"]
    assert sum(pages) < 200


def test_large_events_come_in_pages_of_limited_size(store, pages):
    for _ in range(12):
        store.append("a", NewEvent("x" * 400_000, "large"), *(NewEvent(0, "t") for _ in range(30)))
    store.append("a", NewEvent(0, "t"))
    await_index(store)
    assert [event.version for event in store.read_all(types=["large"])] == [*range(0, 372, 31)]
    assert max(pages) == 3


def test_a_subscription_waits_for_what_an_event_causes(open_store, tmp_path):
    store = open_store(subject_keys=tmp_path / "keys")
    store.append("a", NewEvent(0, "asked"))
    [cause] = store.read_all()
    with store.subscribe(correlation_id=str(cause.id)) as subscription:
        assert records(subscription) == []
        store.append("b", NewEvent(1, "answered", correlation_id="other", subject="ada"))
        store.append("b", NewEvent(2, "answered", subject="ada"), caused_by=cause)
        assert next(subscription).data == 2
    assert store.wait_for(correlation_id=str(cause.id)).data == 2
    for wrong in ("", "x" * 257, 7):
        with pytest.raises(quorumlog.InvalidArgument, match="correlation_id"):
            store.read_all(correlation_id=wrong)


def test_the_check_of_subject_keys_reads_only_events_with_a_subject(
    open_store, tmp_path, monkeypatch
):
    store = open_store(tmp_path / "events", subject_keys=tmp_path / "keys")
    store.append("a", NewEvent(0, "t", subject="ada"))
    fill(store)
    store.close()
    store = open_store(tmp_path / "events", subject_keys=tmp_path / "other-keys")
    await_index(store)
    pages = spy(monkeypatch, backward.Window, "add", len)
    with pytest.raises(quorumlog.KeyMissing, match="ada"):
        store.append("a", NewEvent(0, "t", subject="bob"))
    assert store.forget_lost_keys() == 1
    assert 0 < sum(pages) < 100


def test_a_read_fails_if_retention_overtakes_it():
    log = quorumlog.open(None, key_index=True, segment_bytes=4096)
    with quorumlog.EventStore(log) as store:
        fill(store)
        events = store.read_all(types=["missing"])
        log.delete_before(2000)
        with pytest.raises(quorumlog.OffsetOutOfRange):
            next(events)


def catch_up_in_thread(projection, path):
    with quorumlog.open_event_store(None) as store:
        fill(store)
        store._log.append(b"no event")
        ProjectionRunner(projection, store, path).catch_up()


def catch_up_in_task(projection, path):
    async def work():
        async with await quorumlog.open_event_store_async(None) as store:
            for batch in batches():
                await store.append_batch(batch)
            assert [name async for name in store.list_streams()]
            await store._log.append(b"no event")
            await AsyncProjectionRunner(projection, store, path).catch_up()

    asyncio.run(work())


@pytest.mark.parametrize("catch_up", [catch_up_in_thread, catch_up_in_task])
def test_a_projection_reads_its_types_and_stores_the_newest_position(catch_up, tmp_path, pages):
    projection, seen = Projection("p"), []
    projection.on("rare")(lambda event, db: seen.append(event.position))
    catch_up(projection, tmp_path / "model")
    assert seen == [*range(0, COUNT, 40)]
    assert sum(pages) < 200
    with closing(sqlite3.connect(tmp_path / "model")) as db:
        assert db.execute("SELECT position FROM quorumlog_projections").fetchall() == [(COUNT + 1,)]


@pytest.mark.parametrize("catch_up", [catch_up_in_thread, catch_up_in_task])
def test_a_projection_reads_its_query_and_stores_the_newest_position(catch_up, tmp_path, pages):
    query = Query(tags=["all", "number:7"]) | Query(["rare"], ["number:0"])
    projection, seen = Projection("p", query=query), []
    projection.on("usual", "rare", "last")(lambda event, db: seen.append(event.position))
    catch_up(projection, tmp_path / "model")
    assert seen == sorted([*range(7, COUNT, 500), *range(0, COUNT, 1000)])
    assert sum(pages) < 50
    with closing(sqlite3.connect(tmp_path / "model")) as db:
        assert db.execute("SELECT position FROM quorumlog_projections").fetchall() == [(COUNT + 1,)]


def test_the_command_line_filters_by_correlation_id(tmp_path, capsys):
    def positions(*arguments):
        assert run(["stream", "read", *arguments, "--correlation-id", "request-1"]) == 0
        return [int(line.split()[0]) for line in capsys.readouterr().out.splitlines()]

    address = f"file:{tmp_path}/data?exclusive=1"
    with quorumlog.connect(address) as client, quorumlog.open_event_store(tmp_path / "s") as bare:
        fill(client.event_store("s"))
        fill(bare)
    for source in ([f"{tmp_path}/s"], ["--server", address, "s"]):
        assert positions(*source) == [*range(1, COUNT, 199)]
        assert positions(*source, "order-1") == [1]
        assert positions(*source, "--type", "rare", "--type", "") == [200]


def test_a_read_returns_to_an_index_that_could_not_help_at_first(store, pages, monkeypatch):
    def find_later(index, selectors, offsets, limit):
        return find(index, selectors, offsets, limit) if offsets.start else Found(offsets, None)

    fill(store)
    find = KeyIndex.find
    monkeypatch.setattr(KeyIndex, "find", find_later)
    assert len(list(store.read_all(types=["rare"]))) == 100
    assert sum(pages) < 3000
