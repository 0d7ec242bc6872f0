"""Queries and conditions when events leave a store: by deletion, scavenging, retention or erasure.

``test_against_scan.py`` compares them with a scan after restarts, damage and repairs.
"""

from contextlib import contextmanager
from datetime import date
from itertools import count

import pytest

import quorumlog
from quorumlog import OffsetOutOfRange, QueryConflict
from quorumlog.errors import Unavailable
from quorumlog.eventstore import NewEvent, Query, SqliteSubjectKeys
from quorumlog.log.format.indexed import TAGS, label_of
from quorumlog.log.key_index.runs.rows import LABEL, name_of
from quorumlog.log.segments.key_ring import write_new_key
from support.key_indexes import contents_of
from support.loaded_queries import as_loaded_by
from support.scanned_stores import TOPIC, opened

X = Query(tags=["x"])
COUNTED = X.fold(int, lambda number, _: number + 1)


def event(*tags, data=0):
    return NewEvent(data, "noted", tags=tags)


def positions(events):
    return [each.position for each in events]


def conflict(store, **condition):
    with pytest.raises(QueryConflict) as raised:
        store.append(None, event(), **condition)
    return raised.value.cause, raised.value.position


@pytest.fixture(params=["{}", pytest.param("file:{}?exclusive=1", marks=pytest.mark.long)])
def address(request, tmp_path):
    return request.param.format(tmp_path)


@contextmanager
def trimmable(address):
    with opened(address) as (store, owner):
        if isinstance(owner, quorumlog.Client):
            owner.alter_topic(TOPIC, config={"cleanup": "scavenge"})
            yield store, lambda start: owner.delete_before(TOPIC, 0, start, force=True)
        else:
            yield store, owner.delete_before


def test_scavenging_changes_no_result_although_the_first_segments_vanish(address, tmp_path):
    def has_label():
        name = name_of(LABEL, label_of(TAGS, b"only-deleted"))
        return any(name in each for each in contents_of(tmp_path, "*.run").values())

    with trimmable(address) as (store, _):
        before = store.load(X)
        for _ in range(6):
            store.append("gone", event("x", "only-deleted", data="." * 30_000))
        store.append("cut", event("x", "only-deleted"), event("x"))
        outdated = store.load(X)
        store.delete("gone")
        store.truncate("cut", 1)
        current = store.load(X)
    assert has_label()
    for scavenges in (False, True, False):
        with trimmable(address) as (store, _):
            before, outdated, current = (
                as_loaded_by(store, x) for x in (before, outdated, current)
            )
            if scavenges:
                store.scavenge()
            assert positions(store.load(X)) == positions(store.read(X, 0)) == [7]
            assert positions(store.read(X, reverse=True)) == [7]
            assert conflict(store, unless=before) == conflict(store, unless=X) == ("appended", 7)
            assert conflict(store, unless=outdated)[0] == "deleted"
            store.append(None, event(), unless=current)
            store.append(None, event(), unless=Query(tags=["only-deleted"]))
    assert not has_label()


def test_a_condition_before_the_start_fails_but_a_load_gives_one_that_works(address):
    with trimmable(address) as (store, trim):
        store.append(None, event("x"))
        outdated = store.load(X)
        store.append(None, event("x"), event("x"))
        trim(2)
        assert conflict(store, unless=Query(tags=["free"])) == ("expired", -1)
        assert conflict(store, unless=outdated) == ("expired", 0)
        assert conflict(store, unless=X, after=1) == ("appended", 2)
        assert positions(store.read(X)) == positions(store.read(X, reverse=True)) == [2]
        with pytest.raises(OffsetOutOfRange, match="read from position 2"):
            list(store.read(X, 1))
        for start, seen in ((2, 1), (4, 0)):  # at last, nothing is left
            trim(start)
            done = store.decide(COUNTED, lambda number: event("x", data=number), max_attempts=1)
            assert [each.data for each in store.read(X, done.position)] == [seen]


def test_retention_that_overtakes_a_read_is_an_error(address):
    with trimmable(address) as (store, trim):
        store.append(None, *(event("x") for _ in range(300)))
        events = store.read(X)
        next(events)
        trim(200)
        with pytest.raises(OffsetOutOfRange):
            list(events)


def test_an_erased_event_keeps_its_tags_and_still_counts(open_store):
    store = open_store(subject_keys=SqliteSubjectKeys(None))
    store.append(None, NewEvent("secret", "noted", tags=["x"], subject="ada"))
    store.forget("ada")
    (found,) = store.load(X)
    assert (found.is_erased, found.data, found.tags) == (True, None, {"x"})
    assert conflict(store, unless=X) == ("appended", 0)


def test_no_file_of_an_encrypted_store_has_a_tag_or_its_label(tmp_path):
    data, keys = tmp_path / "data", str(tmp_path / "keys.toml")
    write_new_key(keys, None, date(2026, 1, 1))
    for count_before in range(2):
        with opened(str(data), keys=keys) as (store, _):
            assert len(store.load(Query(tags=["secret-tag"]))) == count_before
            store.append(None, event("secret-tag"))
            list(store.list_streams())  # which fills the index
    assert contents_of(data, "*.run")
    stored = b"".join(contents_of(data).values())
    assert b"secret-tag" not in stored
    assert name_of(LABEL, label_of(TAGS, b"secret-tag")) not in stored


# -- loads of several pages ------------------------------------------------------------------------


@contextmanager
def changing(store, change):
    """Pages have three events, and ``change`` gets the number of each that was read."""
    read_query, numbers = store._log._read_query, count(1)

    def read_and_change(read):
        page = read_query(read._replace(max_records=3))
        number = next(numbers)
        assert number < 1000, "the load does not end"
        change(number)
        return page

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store._log, "_read_query", read_and_change)
        yield


@pytest.fixture
def bare(tmp_path):
    with trimmable(str(tmp_path)) as (store, trim):
        store.append_batch([(stream, event("x")) for stream in [None, "a", "b"] * 4])
        yield store, trim


@pytest.mark.parametrize("page", range(1, 6))
@pytest.mark.parametrize("removal", ["delete", "truncate", "trim"])
def test_a_load_that_a_removal_overtakes_is_of_one_moment(bare, removal, page):
    store, trim = bare
    remove = {
        "delete": lambda: store.delete("b"),
        "truncate": lambda: store.truncate("b", 3),
        "trim": lambda: trim(8),
    }[removal]
    states = {}

    def note_state():
        events = list(store.read_all())
        alive = {each.position for name in "ab" for each in store.load(name)}
        found = [each.position for each in events if not each.stream or each.position in alive]
        states[events[-1].position] = found

    def change(number):
        if number == page:
            remove()
            store.append("a", event("x"))
            note_state()

    note_state()
    with changing(store, change):
        loaded = store.load(X)
    assert positions(loaded) == states[loaded.position]


def test_a_load_ends_beside_retention_that_keeps_pace_with_the_writer(bare):
    store, trim = bare

    def change(number):
        store.append(None, event("x"))
        trim(number)

    with changing(store, change):
        loaded = store.load(X)
    assert positions(loaded) == list(range(loaded.position - 11, loaded.position + 1))


def test_a_load_ends_beside_a_writer_that_truncates_after_each_append(bare):
    store, _ = bare

    def change(number):
        store.truncate("c", store.append("c", event("x")).version)

    with changing(store, change):
        loaded = store.load(X)
    assert positions(loaded) == [*range(12), loaded.position]


def test_a_load_that_deletions_always_overtake_fails_and_says_so(bare):
    store, _ = bare

    def change(number):
        store.append("a", event("x"))
        store.truncate("a", number)

    store.append("a", *(event("x") for _ in range(10)))
    with changing(store, change), pytest.raises(Unavailable, match="stream 'a'"):
        store.load(X)
