"""Scavenging on request, and what the readers that were stopped meanwhile get afterwards."""

import errno
import shutil
import sqlite3
from contextlib import ExitStack, closing, suppress
from queue import Queue
from threading import Event

import pytest

import quorumlog
from quorumlog import Compaction
from quorumlog.errors import (
    InvalidArgument,
    OffsetOutOfRange,
    StorageError,
    Unavailable,
    WrongExpectedVersion,
)
from quorumlog.eventstore import STREAM_DELETED, CaughtUp, NewEvent
from quorumlog.log.writing import segment_maintenance
from quorumlog.projections import Projection, ProjectionRunner
from quorumlog.server.admin import scavenging
from support.key_indexes import contents_of

pytestmark = pytest.mark.long

carts = Projection("carts")
ITEMS = carts.table("items", "cart TEXT, item TEXT")


@carts.on("added")
def add(event, db):
    db.execute(f"INSERT INTO {ITEMS} VALUES (?, ?)", [event.stream, event.data])


@carts.on(STREAM_DELETED)
def remove(event, db):
    db.execute(f"DELETE FROM {ITEMS} WHERE cart = ?", [event.stream])


class Place:
    """A store in real files: a bare one, or a topic of a directory."""

    def __init__(self, root, is_bare):
        self.root, self.data, self.is_bare = root, root / "data", is_bare
        self.stack = ExitStack()
        self.open()

    def open(self):
        enter = self.stack.enter_context
        if self.is_bare:
            self.store = enter(quorumlog.open_event_store(self.data))
        else:
            self.client = enter(quorumlog.connect(f"file:{self.data}?exclusive=1"))
            config = {"key_index": True, "cleanup": "scavenge"}
            self.client.create_topic("s", exist_ok=True, config=config)
            self.store = enter(self.client.event_store("s"))

    def rebuild_index(self):
        self.stack.close()
        runs = list(self.data.rglob("keys-*.run"))
        assert runs
        for run in runs:
            run.unlink()
        self.open()

    def restore_backup(self):
        (self.store._log if self.is_bare else self.client).backup(self.root / "backup")
        self.stack.close()
        shutil.rmtree(self.data)
        if self.is_bare:
            quorumlog.restore(self.root / "backup", self.data)
        else:
            quorumlog.restore_node([self.root / "backup"], self.data)
        self.open()

    def add(self, *items, stream="cart"):
        return self.store.append(stream, *(NewEvent(item, "added") for item in items)).version

    def has(self, text):
        return any(text.encode() in data for data in contents_of(self.data).values())

    def projected(self):
        ProjectionRunner(carts, self.store, self.root / "views.db").catch_up()
        with closing(sqlite3.connect(self.root / "views.db")) as views:
            return [item for (item,) in views.execute("SELECT item FROM items")]


@pytest.fixture(params=["bare", "directory"])
def place(request, tmp_path):
    place = Place(tmp_path, request.param == "bare")
    with place.stack:
        yield place


@pytest.fixture
def directory(tmp_path):
    place = Place(tmp_path, is_bare=False)
    with place.stack:
        yield place


def subscribed(store, position, **filters):
    found = []
    with store.subscribe(position, **filters) as subscription:
        while not isinstance(event := next(subscription), CaughtUp):
            found.append((event.version, event.data))
    return found


def delete_twice_and_truncate(place):
    """After one event, this leaves the versions 1 and 3, which are deletions, and 5."""
    place.store.delete("cart")
    place.add("second life")
    place.store.delete("cart")
    place.store.truncate("cart", place.add("truncated", "kept"))
    place.store.append("page", NewEvent("other", "viewed"))
    place.store.scavenge()


LEFT = [(1, None), (3, None), (5, "kept")]


def test_deleted_events_leave_the_files_and_all_others_stay(place):
    place.store.scavenge()
    place.add("secret one")
    place.add("secret two", "kept", stream="other")
    place.store.delete("cart")
    assert place.has("secret one")
    place.store.scavenge()
    assert (place.has("secret one"), place.has("secret two")) == (False, True)
    assert subscribed(place.store, 0) == [(0, "secret two"), (1, "kept"), (1, None)]
    assert place.add("again") == 2


def test_scavenging_is_not_complete_before_the_old_file_is_replaced(directory, monkeypatch):
    progress, replace_segments = scavenging.progress, segment_maintenance.replace_segments
    is_replacing, answers, before_the_rename = Event(), Queue(), []

    async def noted_progress(*arguments):
        counts = is_replacing.is_set()
        answer = await progress(*arguments)
        if counts:
            answers.put(answer)
        return answer

    def replace_after_an_answer(*arguments):
        if not is_replacing.is_set():
            is_replacing.set()
            before_the_rename.append(answers.get(timeout=60))
        replace_segments(*arguments)

    directory.add("secret")
    directory.store.delete("cart")
    monkeypatch.setattr(scavenging, "progress", noted_progress)
    monkeypatch.setattr(segment_maintenance, "replace_segments", replace_after_an_answer)
    directory.store.scavenge()
    assert [bool(answer.cleaning) for answer in before_the_rename] == [True]
    assert not directory.has("secret")


def test_scavenging_finishes_a_replacement_that_has_failed(place, monkeypatch):
    replace_segments, errors = segment_maintenance.replace_segments, [OSError(errno.EIO, "failed")]

    def fail_once(*arguments):
        if errors:
            raise errors.pop()
        replace_segments(*arguments)

    place.add("secret")
    place.store.delete("cart")
    monkeypatch.setattr(segment_maintenance, "replace_segments", fail_once)
    with suppress(StorageError):  # a node tries again by itself
        place.store.scavenge()
    place.store.scavenge()
    assert (errors, place.has("secret")) == ([], False)


def test_a_truncation_after_the_last_record_is_carried_out_or_reported(place):
    place.add("secret", "kept")
    place.store.scavenge()
    place.store.truncate("cart", 1)
    if not place.is_bare:
        with pytest.raises(Unavailable, match="append an event to any stream"):
            place.store.scavenge()
        place.add("any", stream="other")
    place.store.scavenge()
    assert (place.has("secret"), place.has("kept")) == (False, True)


@pytest.mark.parametrize("afterwards", [None, Place.rebuild_index, Place.restore_backup])
def test_a_reader_that_continues_later_gets_every_deletion(place, afterwards):
    place.add("first life")
    assert place.projected() == ["first life"]
    delete_twice_and_truncate(place)
    if afterwards is not None:
        afterwards(place)
    store = place.store
    assert not any(map(place.has, ("first life", "second life", "truncated")))
    assert place.projected() == ["kept"]
    assert subscribed(store, 1) == [*LEFT, (0, "other")]
    for filters in ({"prefix": "ca"}, {"stream": "cart"}, {"types": ["added", STREAM_DELETED]}):
        assert subscribed(store, 1, **filters) == LEFT
    assert [(event.version, event.data) for event in store.load("cart")] == LEFT[-1:]
    with pytest.raises(WrongExpectedVersion):
        store.append("cart", NewEvent("late", "added"), expected=3)
    assert store.append("cart", NewEvent("next", "added"), expected=5).version == 6


def test_a_queue_and_a_group_that_continue_later_get_every_deletion(directory):
    store = directory.store
    directory.add("first life")
    with store.queue("q") as queue, store.group_consumer("g", auto_commit_s=5) as consumer:
        queue.get(10).accept()
        next(consumer)
        consumer.commit()
    delete_twice_and_truncate(directory)
    with store.queue("q") as queue, store.group_consumer("g", auto_commit_s=5) as consumer:
        of_queue = []
        for _ in range(4):
            job = queue.get(10)
            of_queue.append(job.value)
            job.accept()
        for events in (of_queue, [next(consumer).value for _ in range(4)]):
            assert [(event.version, event.data) for event in events] == [*LEFT, (0, "other")]


def test_a_reader_is_told_if_the_start_of_the_log_has_passed_a_deletion(place):
    store = place.store
    place.add("first life")
    place.projected()
    store.delete("cart")
    place.add("second life")
    if place.is_bare:
        store._log.delete_before(2)
    else:
        place.client.delete_before("s", 0, 2, force=True)
    with pytest.raises(OffsetOutOfRange):
        place.projected()
    for filters in ({}, {"prefix": "ca"}, {"stream": "cart"}, {"types": [STREAM_DELETED]}):
        with pytest.raises(OffsetOutOfRange):
            subscribed(store, 1, **filters)


def test_the_snapshots_of_a_deleted_stream_leave_the_files_too(place):
    def shout(state, event):
        return state + event.data.upper()

    place.add("secret", "text")
    place.store.aggregates(str, shout, version=1, snapshot_every=1).load("cart")
    assert place.has("SECRETTEXT")
    place.store.delete("cart")
    place.store.scavenge()
    assert not place.has("SECRETTEXT")


def test_a_bare_store_is_scavenged_in_several_passes_whatever_its_lag_is(tmp_path):
    compaction = Compaction(min_lag_s=86_400, map_bytes=4096)
    with quorumlog.open_event_store(tmp_path, compaction=compaction, fsync="interval") as store:
        streams = [f"cart-{number}" for number in range(300)]
        store.append_batch((stream, NewEvent("secret", "added")) for stream in streams)
        for stream in streams:
            store.delete(stream)
        store.scavenge()
        assert [event.type for event in store.read_all()] == [STREAM_DELETED] * 300


async def test_the_stores_for_asyncio_scavenge_too():
    async with (
        quorumlog.open_event_store_async(None) as bare,
        quorumlog.connect_async("memory:") as client,
    ):
        await client.create_topic("s", config={"key_index": True, "cleanup": "scavenge"})
        for store in (bare, client.event_store("s")):
            await store.append("cart", NewEvent("secret", "added"))
            await store.delete("cart")
            await store.scavenge()
            assert [event.type async for event in store.read_all()] == [STREAM_DELETED]


def test_a_compacted_topic_is_compacted_unless_it_promises_a_long_lag(directory):
    client = directory.client
    client.create_topic("prices", 2, config={"cleanup": "compact", "min_compaction_lag_ms": 10**6})
    with client.producer("prices") as producer:
        for value in (b"old price", b"new price"):
            for key in b"abcdef":
                producer.send(value, key=bytes([key]))
    with pytest.raises(InvalidArgument, match="lower its min_compaction_lag_ms"):
        client.scavenge_topic("prices")
    client.alter_topic("prices", config={"min_compaction_lag_ms": 60_000})
    client.scavenge_topic("prices")
    assert (directory.has("old price"), directory.has("new price")) == (False, True)


def test_other_topics_are_refused_with_advice():
    with quorumlog.connect("memory:") as client:
        client.create_topic("plain")
        client.table("table").put("key", b"value")
        with pytest.raises(InvalidArgument, match="topic alter s --cleanup scavenge"):
            client.event_store("s").scavenge()
        for name, advice in (("plain", "topic trim"), ("table", "is a table")):
            with pytest.raises(InvalidArgument, match=advice):
                client.scavenge_topic(name)
        with pytest.raises(quorumlog.UnknownTopic):
            client.scavenge_topic("missing")


@pytest.mark.parametrize("has_later_event", [False, True])
def test_too_many_consecutive_truncations_for_the_key_map_are_reported(has_later_event, tmp_path):
    names = [f"cart-{number}" for number in range(300)]
    small = quorumlog.Compaction(map_bytes=4096)
    with quorumlog.open_event_store(tmp_path, compaction=small, fsync="never") as store:
        store.append_batch((name, NewEvent(it, "t")) for name in names for it in ("old", "new"))
        for name in names:
            store.truncate(name, 1)
        if has_later_event:
            store.append("later", NewEvent("new", "t"))
        with pytest.raises(quorumlog.InvalidArgument, match="larger map_bytes"):
            store.scavenge()
    with quorumlog.open_event_store(tmp_path, compaction=quorumlog.Compaction()) as store:
        store.scavenge()
        assert {event.data for event in store.read_all()} == {"new"}
