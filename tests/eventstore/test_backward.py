"""``read_all(reverse=True)`` returns what a forward read returns, and reads little more."""

import time
from datetime import UTC, datetime, timedelta
from itertools import islice

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent, backward
from support.waiting import wait_for

DAY = datetime(2020, 1, 1, tzinfo=UTC)


def fill(store, sizes=(1, 70, 1, 1, 200, 3)):
    number = 0
    for size in sizes:
        numbers = range(number, number + size)
        store.append_batch(
            (f"{'ab'[n % 2]}-{n % 5}", NewEvent(n, f"t{n % 3}", timestamp=DAY + timedelta(n % 100)))
            for n in numbers
        )
        number += size


def positions(events):
    return [event.position for event in events]


@pytest.fixture
def pages(monkeypatch):
    """The offsets of each page that backward reads get from their log."""
    seen = []
    add = backward.Window.add

    def counted(window, records):
        seen.append([record.offset for record in records])
        add(window, records)

    monkeypatch.setattr(backward.Window, "add", counted)
    return seen


def test_each_filter_selects_the_same_events_in_both_directions(store):
    assert list(store.read_all(reverse=True)) == []
    fill(store)
    store.delete("a-0")
    store.truncate("b-1", 5)
    for filters in (
        {},
        {"types": ["t1"]},
        {"prefix": "b-", "allow_follower": True},
        {"since": DAY + timedelta(10), "before": DAY + timedelta(13)},
        {"before": DAY + timedelta(1), "types": ["t0", "t1"], "prefix": "a"},
    ):
        forward = list(store.read_all(**filters))
        assert forward
        assert list(store.read_all(reverse=True, **filters)) == forward[::-1]
    assert list(store.read_all(reverse=True, before=DAY)) == []


def test_the_start_is_the_newest_event_to_return(store):
    fill(store)
    for start, newest in [(0, 0), (100, 100), (275, 275), (10**9, 275), ("latest", 275)]:
        assert positions(store.read_all(start, reverse=True)) == list(range(newest, -1, -1))
    assert positions(store.read_all("earliest", reverse=True)) == [0]
    for start in (-1, "newest", 1.5, True, DAY.replace(tzinfo=None)):
        with pytest.raises(quorumlog.InvalidArgument):
            list(store.read_all(start, reverse=True))


def test_a_time_includes_the_events_that_were_appended_at_it(store):
    for number in range(3):
        store.append("a", NewEvent(number, "t"))
        time.sleep(0.002)  # so that each event has a millisecond of its own
    events = list(store.read_all())
    for start in (DAY, *(event.time for event in events), datetime.max.replace(tzinfo=UTC)):
        expected = [event for event in events if event.time <= start]
        assert list(store.read_all(start, reverse=True)) == expected[::-1]


def test_later_appends_are_not_returned(store):
    fill(store)
    events = store.read_all(reverse=True)
    assert next(events).position == 275
    fill(store)
    assert positions(events) == list(range(274, -1, -1))


def test_encrypted_events_are_decrypted_or_erased(open_store, tmp_path):
    store = open_store(subject_keys=tmp_path / "keys")
    store.append("a", *(NewEvent(n, "t", subject=[None, "ada", "bob"][n % 3]) for n in range(40)))
    store.forget("bob")
    found = [event.data for event in store.read_all(reverse=True)]
    assert found == [None if n % 3 == 2 else n for n in range(39, -1, -1)]


def test_the_cost_follows_what_is_returned(store, pages):
    fill(store, [100] * 40)
    assert positions(islice(store.read_all(reverse=True), 10)) == list(range(3999, 3989, -1))
    assert sum(map(len, pages)) == 16
    pages.clear()
    assert len(list(store.read_all(reverse=True))) == 4000
    assert sum(map(len, pages)) < 3 * 4000


def test_a_window_that_meets_large_events_is_not_kept(store, pages, monkeypatch):
    monkeypatch.setattr(backward, "_WINDOW_BYTES", 20_000)
    monkeypatch.setattr(backward, "_MAX_WINDOW_BYTES", 80_000)
    held = []
    advance = backward.Window.advance

    def measured(window, reached):
        end = window.end
        found = advance(window, reached)
        held.append(sum(len(r.value) for page in found for r in page if r.offset < end))
        return found

    monkeypatch.setattr(backward.Window, "advance", measured)
    for _ in range(60):
        store.append("large", NewEvent("x" * 30_000, "t"))
    fill(store, [100])
    assert positions(store.read_all(reverse=True)) == list(range(159, -1, -1))
    assert 0 in held
    assert max(held) < 600_000


def test_a_read_ends_with_the_events_that_retention_has_left():
    with quorumlog.connect("memory:") as client:
        store = client.event_store("events")
        fill(store)
        events = store.read_all(reverse=True)
        assert next(events).position == 275
        client.delete_before("events", 0, 72, force=True)
        assert positions(events) == list(range(274, 71, -1))
        assert positions(store.read_all(10, reverse=True)) == []


def test_holes_are_crossed_in_few_windows():
    window, count = backward.Window(0, 10**9), 0
    while window.start < window.end:
        assert window.advance(window.end) == []
        count += 1
    assert count == 14


def test_a_log_that_ends_early_is_an_error():
    with pytest.raises(quorumlog.Unavailable, match="ends at position 90"):
        backward.Window(0, 100).advance(90)


@pytest.mark.parametrize("filters", [{}, {"since": DAY}])
def test_a_read_crosses_what_compaction_has_removed(filters):
    compaction = quorumlog.Compaction(min_dirty_ratio=0, max_lag_s=0)
    with quorumlog.open_event_store(None, compaction=compaction, segment_bytes=1024) as store:
        for _ in range(3):
            fill(store, [4])
            for _ in range(30):
                store.append("gone", *(NewEvent("x", "gone") for _ in range(10)))
        store.delete("gone")
        while any(store.read_all(types=["gone"])):
            fill(store, [20])
            store._log.housekeep()
        forward = list(store.read_all(types=["t0", "t1", "t2"]))
        for start in (None, 5, 100, 305, 700):
            expected = [each for each in forward if start is None or each.position <= start]
            found = store.read_all(start, reverse=True, types=["t0", "t1", "t2"], **filters)
            assert list(found) == expected[::-1]


@pytest.mark.slow
def test_a_read_continues_in_object_storage(tmp_path):
    data, bucket = tmp_path / "data", tmp_path / "bucket"
    data.mkdir()
    bucket.mkdir()
    settings = f'object_storage = "{bucket}"\nretention_interval_ms = 100\n'
    (data / "quorumlog.toml").write_text(settings)

    def is_uploaded():
        with quorumlog.follow(data / "groups/1") as log:
            return log.start_offset == 276

    with quorumlog.connect(f"file:{data}") as client:
        client.create_topic("events", config={"key_index": True, "local_retention_ms": 200})
        store = client.event_store("events")
        fill(store)
        wait_for("the upload", is_uploaded, 60)
        fill(store, [30])
        assert positions(store.read_all(reverse=True)) == list(range(305, -1, -1))
        found = store.read_all(reverse=True, before=DAY + timedelta(1))
        assert positions(found) == [276, 200, 100, 0]
