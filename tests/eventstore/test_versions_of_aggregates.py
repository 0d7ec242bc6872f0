"""An aggregate as of a version or a time, and commands with an expected version."""

import time
from datetime import UTC, datetime, timedelta

import pytest

import quorumlog
from quorumlog import ABSENT, PRESENT, WrongExpectedVersion
from quorumlog.eventstore import AsyncEventStore, NewEvent
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.key_reads import AsyncKeyReads

DAY = datetime(2020, 1, 1, tzinfo=UTC)


def noted(numbers, event):
    numbers.append(event.data)


def lists_of(store, **options):
    return store.aggregates(list, noted, **{"version": 1, "snapshot_every": 16} | options)


def add(store, *numbers):
    store.append("a", *(NewEvent(number, "added", timestamp=DAY) for number in numbers))


def as_of(store, point, **options):
    found = lists_of(store, **options).load("a", as_of=point)
    return found.state, found.version


@pytest.fixture
def count():
    """A decision that notes its states."""

    def count(numbers):
        count.seen.append(numbers)
        return NewEvent(len(numbers), "added")

    count.seen = []
    return count


def test_a_past_state_has_the_events_up_to_its_version(store):
    assert as_of(store, 0) == as_of(store, DAY) == ([], ABSENT)
    add(store, *range(600))
    present = lists_of(store).load("a")
    for version in (0, 1, 255, 256, 598, 599):
        assert as_of(store, version) == (list(range(version + 1)), version)
    assert as_of(store, 600) == as_of(store, 10**30) == (present.state, 599)


def test_a_past_state_changes_no_snapshot(open_store, tmp_path, count):
    store = open_store(tmp_path)
    add(store, *range(40))
    lists = lists_of(store)
    lists.execute("a", count)
    assert lists.load("a", as_of=20).version == 20
    assert lists.execute("a", count).state == list(range(42))
    assert list(map(len, count.seen)) == [40, 41]
    store.close()
    store = open_store(tmp_path)
    assert as_of(store, 20) == (list(range(21)), 20)
    assert lists_of(store).load("a").state == list(range(42))


def test_the_time_of_the_append_counts(store):
    for number in range(3):
        add(store, number)
        store.append("b", NewEvent(0, "added"))
        time.sleep(0.002)  # so that each round has a millisecond of its own
    events = store.load("a").events
    before = events[0].time - timedelta(milliseconds=1)
    for moment in (DAY, before, *(each.time for each in events), datetime.max.replace(tzinfo=UTC)):
        assert as_of(store, moment)[0] == [each.data for each in events if each.time <= moment]


async def test_an_append_to_a_topic_during_the_load_is_not_in_the_past(monkeypatch):
    newest = AsyncKeyReads.newest

    async def overtaken(reads, key):
        monkeypatch.undo()
        await store.append("a", NewEvent(1, "added"))
        return await newest(reads, key)

    async with quorumlog.connect_async("memory:") as client:
        store = client.event_store("events")
        await store.append("a", NewEvent(0, "added"))
        [first] = (await store.load("a")).events
        monkeypatch.setattr(AsyncKeyReads, "newest", overtaken)
        assert (await lists_of(store).load("a", as_of=first.time)).state == [0]


def test_an_append_to_an_embedded_log_during_the_load_is_not_in_the_past(monkeypatch):
    newest = KeyIndex.newest

    def overtaken(index, key):
        monkeypatch.undo()
        add(store, 1)
        store.load("a")  # brings the index up to date
        return newest(index, key)

    with quorumlog.open_event_store(None) as store:
        add(store, 0)
        [first] = store.load("a").events
        monkeypatch.setattr(KeyIndex, "newest", overtaken)
        assert as_of(store, first.time) == ([0], 0)


def test_a_state_whose_events_are_gone_is_not_invented(store):
    add(store, *range(5))
    store.truncate("a", 3)
    assert as_of(store, 3, allow_truncated=True) == ([3], 3)
    for point in (2, DAY):
        with pytest.raises(quorumlog.NotFound, match="before version 3"):
            as_of(store, point)
    store.delete("a")
    assert {as_of(store, point)[1] for point in (0, 4, 5, 6, DAY)} == {ABSENT}
    add(store, 6)
    assert as_of(store, 6) == as_of(store, 7) == ([6], 6)
    for point in (4, 5):
        with pytest.raises(quorumlog.NotFound, match="before version 6"):
            as_of(store, point)


def test_an_erased_event_is_erased_in_the_past_too(open_store, tmp_path):
    store = open_store(subject_keys=tmp_path / "keys")
    store.append("a", NewEvent(0, "added", subject="ada"), NewEvent(1, "added"))
    assert as_of(store, 0) == ([0], 0)
    store.forget("ada")
    assert as_of(store, 0) == ([None], 0)


def test_wrong_arguments_are_refused(store, count):
    for point in (-1, True, 1.0, "1", ABSENT, DAY.replace(tzinfo=None)):
        with pytest.raises(quorumlog.InvalidArgument):
            as_of(store, point)
    for expected in (-1, True, '"1"'):
        with pytest.raises(quorumlog.InvalidArgument):
            lists_of(store).execute("a", count, expected=expected)
    assert count.seen == []


def test_a_decision_runs_only_on_the_expected_version(store, count):
    def failure(expected):
        with pytest.raises(WrongExpectedVersion) as caught:
            lists.execute("a", count, expected=expected)
        return caught.value.failed

    lists = lists_of(store)
    assert [failure(0), failure(PRESENT)] == [(("a", 0, None),), (("a", "present", None),)]
    for expected in (ABSENT, 0, PRESENT):
        lists.execute("a", count, expected=expected)
    for expected, shown in [(ABSENT, "absent"), (1, 1), (3, 3)]:
        assert failure(expected) == (("a", shown, 2),)
    assert count.seen == [[], [0], [0, 1]]
    store.delete("a")
    assert failure(3) == (("a", 3, None),)
    assert lists.execute("a", count, expected=ABSENT).version == 4


def test_a_repeated_command_succeeds_although_the_version_has_changed(store, count):
    lists = lists_of(store)
    for expected in (ABSENT, 0):
        first = lists.execute("a", count, expected=expected, command_id=str(expected))
        again = lists.execute("a", count, expected=expected, command_id=str(expected))
        assert again.appended == first.appended._replace(is_duplicate=True)
    with pytest.raises(WrongExpectedVersion):
        lists.execute("a", count, expected=0, command_id="another")
    assert count.seen == [[], [0]]


def test_an_outdated_cache_gives_neither_a_conflict_nor_a_success(client, count, request):
    ours, theirs = (client.event_store(request.node.name) for _ in range(2))
    lists = lists_of(ours)
    lists.execute("a", count)
    add(theirs, 1)
    assert lists.execute("a", count, expected=1).version == 2
    assert count.seen == [[], [0, 1]]
    for decide in (count, lambda _: None):
        version = lists.execute("a", count).version
        lists.execute("a", count)
        add(theirs, -1)
        with pytest.raises(WrongExpectedVersion) as caught:
            lists.execute("a", decide, expected=version + 1)
        assert caught.value.failed == (("a", version + 1, version + 2),)


@pytest.mark.parametrize("expected", [0, PRESENT])
async def test_only_present_is_retried_after_a_lost_race(expected, count, monkeypatch):
    append = AsyncEventStore._append

    async def overtaken(store, *arguments):
        monkeypatch.undo()
        await store.append("a", NewEvent(1, "added"))
        return await append(store, *arguments)

    async with quorumlog.open_event_store_async(None) as store:
        await store.append("a", NewEvent(0, "added"))
        monkeypatch.setattr(AsyncEventStore, "_append", overtaken)
        command = lists_of(store).execute("a", count, expected=expected)
        if expected is PRESENT:
            assert (await command).state == [0, 1, 2]
        else:
            with pytest.raises(WrongExpectedVersion, match="at version 1, and was expected at 0"):
                await command
            assert count.seen == [[0]]


def test_a_time_lies_between_two_appends_of_one_millisecond(monkeypatch):
    now = datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=1)
    now_ms = int(now.timestamp()) * 1000
    began_ns = (now_ms * 10**6 + each for each in (200_000, 800_000))
    monkeypatch.setattr("quorumlog.eventstore.store.time_ns", began_ns.__next__)
    monkeypatch.setattr("quorumlog._base.runtime.system.SystemClock.wall_ms", lambda _: now_ms)
    with quorumlog.open_event_store(None) as store:
        add(store, 0)
        add(store, 1, 2)
        for microseconds, state in {-1: [], 0: [0, 1, 2], 1: [], 700: [0], 900: [0, 1, 2]}.items():
            moment = now + timedelta(microseconds=microseconds)
            assert as_of(store, moment)[0] == state
            for read in (
                store.read("a", moment, reverse=True),
                store.read_all(moment, reverse=True),
            ):
                assert [event.data for event in read] == state[::-1]
