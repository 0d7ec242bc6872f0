"""An index entry without its record is corruption, whichever call meets it first.

``log repair`` removes the index. Earlier releases left it, as these tests do.
"""

from contextlib import contextmanager
from uuid import uuid4

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent
from support.command_line import succeed

LOST = NewEvent("checked-in", "noted", id=uuid4())

pytestmark = pytest.mark.long


@contextmanager
def opened(kind, path):
    if kind == "bare":
        with quorumlog.open_event_store(path, segment_bytes=65_536) as store:
            yield store
    else:
        with quorumlog.connect(path, exclusive=True) as client:
            config = {"key_index": True, "segment_bytes": 65_536}
            client.create_topic("hotel", config=config, exist_ok=True)
            yield client.event_store("hotel")


def repair_without_lost_event(path):
    for segment in path.rglob("*.log"):
        segment.write_bytes(segment.read_bytes().replace(b"checked-in", b"checked-\0\0"))
    succeed([], "log", "repair", str(path), "--yes")


@pytest.fixture(params=["bare", "directory"])
def store(request, tmp_path, caplog):
    with opened(request.param, tmp_path) as store:
        store.append("room", NewEvent("booked", "noted"))
        store.append("room", LOST)
        for _ in range(10):
            store.append("filler", *(NewEvent("x" * 1000, "noted") for _ in range(20)))
        list(store.list_streams())
    runs = {path: path.read_bytes() for path in tmp_path.rglob("*.run")}
    repair_without_lost_event(tmp_path)
    for path, content in runs.items():
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
    with opened(request.param, tmp_path) as store:
        store.load("filler")
        assert "key_index_discarded" not in caplog.text
        yield store
    assert sum("key_index_discarded" in each.message for each in caplog.get_records("call")) == 1


def test_a_load_gives_the_version_that_an_append_needs(store):
    assert store.load("room").version == 0
    assert store.append("room", NewEvent("left", "noted"), expected=0).version == 1


def test_the_version_of_the_last_remaining_event_is_not_refused(store):
    assert store.append("room", NewEvent("left", "noted"), expected=0).version == 1


def test_the_lost_event_is_no_duplicate(store):
    appended = store.append("room", LOST)
    assert (appended.is_duplicate, appended.version) == (False, 1)


def test_the_lost_event_is_not_found(store):
    assert store.find(LOST.id) is None


def test_the_lost_event_has_no_version(store):
    assert store.version("room") == 0


@pytest.mark.parametrize("step_bytes", [1, 1 << 20])
def test_truncated_events_do_not_return_if_the_others_are_lost(step_bytes, tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.log.key_index.index._STEP_BYTES", step_bytes)
    with opened("bare", tmp_path) as store:
        for event in (NewEvent("booked", "noted"), NewEvent("paid", "noted"), LOST):
            store.append("room", event)
        store.truncate("room", 2)
    repair_without_lost_event(tmp_path)
    for count, version in enumerate((quorumlog.ABSENT, 0), 1):
        with opened("bare", tmp_path) as store:
            store.append("room", NewEvent("left", "noted"), expected=version)
            assert [event.data for event in store.load("room").events] == ["left"] * count
        for run in tmp_path.glob("*.run"):
            run.unlink()
