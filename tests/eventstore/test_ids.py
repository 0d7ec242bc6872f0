"""Event ids: finding an event, and recognizing a repeated append."""

from uuid import uuid4

import pytest

import quorumlog
from quorumlog import ABSENT, InvalidArgument, RecordIdReused
from quorumlog.eventstore import NewEvent


def test_an_event_is_found_by_its_id(store):
    first, second = NewEvent(1, "counted", id=uuid4()), NewEvent(2, "counted", id=uuid4())
    assert store.find(first.id) is None
    store.append_batch([("a", first), ("b", NewEvent(0, "other")), ("a", second)])
    cause = store.find(second.id)
    assert (cause.stream, cause.version, cause.position, cause.data) == ("a", 1, 2, 2)
    store.append("c", NewEvent(3, "caused"), caused_by=cause)
    (effect,) = store.load("c").events
    assert store.find(effect.causation_id).id == store.find(str(second.id).upper()).id == second.id


def test_a_deleted_event_is_not_found(store):
    events = [NewEvent(number, "counted", id=uuid4()) for number in range(3)]
    store.append("a", *events)
    store.truncate("a", 1)
    assert [store.find(each.id) is None for each in events] == [True, False, False]
    store.delete("a")
    store.append("a", NewEvent(3, "counted"))
    assert [store.find(each.id) for each in events] == [None] * 3


def test_an_erased_event_is_found_without_its_data(open_store, tmp_path):
    store = open_store(subject_keys=tmp_path / "keys")
    event = NewEvent("secret", "told", id=uuid4(), subject="ann")
    store.append("a", event)
    assert store.find(event.id).data == "secret"
    store.forget("ann")
    assert store.find(event.id).is_erased


@pytest.mark.parametrize("event_id", ["order-1", None, 7])
def test_an_id_must_be_a_uuid(store, event_id):
    with pytest.raises(InvalidArgument, match="UUID"):
        store.find(event_id)


@pytest.mark.parametrize("pattern", ["aa", "aab", "aba", "baa", "abab"])
def test_an_append_with_one_id_on_several_events_can_be_repeated(store, pattern):
    ids = {"a": uuid4(), "b": uuid4()}
    events = [NewEvent(number, "counted", id=ids[name]) for number, name in enumerate(pattern)]
    store.append("other", NewEvent(0, "counted"))
    first = store.append("a", *events, expected=ABSENT)
    for _ in range(2):
        again = store.append("a", *events, expected=ABSENT)
        assert (again.is_duplicate, again.position, again.versions) == (True, 1, first.versions)
        assert list(store.list_streams())  # which moves the ids from memory to the index
    with pytest.raises(RecordIdReused):
        store.append("a", *events[::-1])


@pytest.mark.parametrize("address", [None, "memory:"])
def test_an_append_can_be_repeated_after_its_first_record_has_expired(address):
    records = [quorumlog.RecordData(b"v", b"k", {"quorumlog-id": name}) for name in (b"a", b"b")]
    if address is None:
        with quorumlog.open(None, key_index=True) as log:
            log.append_keyed(records)
            log.delete_before(1)
            again = log.append_keyed(records)
    else:
        with quorumlog.connect(address) as client:
            client.create_topic("t", config={"key_index": True})
            client.append_keyed("t", records)
            client.delete_before("t", 0, 1)
            again = client.append_keyed("t", records)
    assert again == (0, (0, 1), True)


@pytest.mark.parametrize("is_scavenged", [False, True])
def test_a_command_is_recognized_after_its_first_events_were_truncated(is_scavenged):
    def close_books(state):
        return [NewEvent(each, "noted") for each in ("closed", "reported", "opened")]

    with quorumlog.open_event_store(None) as store:
        books = store.aggregates(
            list, lambda state, event: [*state, event.data], allow_truncated=True
        )
        store.append("books", NewEvent("earlier", "noted"))
        first = books.execute("books", close_books, command_id="2026").appended
        store.truncate("books", first.version)
        if is_scavenged:
            store.scavenge()
        for decide in (close_books, lambda state: NewEvent("other", "noted")):
            again = books.execute("books", decide, command_id="2026")
            assert (again.state, again.appended) == (["opened"], first._replace(is_duplicate=True))
        assert not books.execute("books", close_books, command_id="2027").appended.is_duplicate
