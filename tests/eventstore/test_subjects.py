"""Events about persons: encrypted with the key of their subject, and erased by deleting it."""

import pickle
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import quorumlog
from quorumlog import ConfigError, Corrupt, KeyMissing, StorageError
from quorumlog.eventstore import EventTypes, NewEvent, SqliteSubjectKeys
from quorumlog.eventstore.encryption import decrypted
from quorumlog.eventstore.subject_keys import SubjectKey

TYPES = EventTypes()


@TYPES.event("registered", subject="customer")
@dataclass(frozen=True)
class Registered:
    customer: str
    email: str


TYPES.add(dict, "noted")


def test_a_forgotten_subject_is_erased_everywhere(
    open_store: Callable[..., Any], tmp_path: Path
) -> None:
    data, keys = tmp_path / "data", tmp_path / "keys.sqlite"
    store = open_store(data, types=TYPES, subject_keys=keys)
    ann, bob = Registered("ann", "ann@example.com"), Registered("bob", "bob@example.com")
    store.append("ann", NewEvent(ann, metadata={"by": "web"}), NewEvent({"a": 1}, "noted"))
    store.append("bob", bob)
    subscription = store.subscribe()
    assert [next(subscription).data for _ in range(3)] == [ann, {"a": 1}, bob]
    assert store.load("ann").events[0].subject == "ann"
    # In a cluster, the node has the files.
    assert not any(b"example.com" in path.read_bytes() for path in data.glob("*"))

    assert store.forget("ann")
    assert not store.forget("ann")
    erased, note = store.load("ann")
    assert (erased.is_erased, erased.data, note.is_erased) == (True, None, False)
    assert (erased.type, erased.metadata, erased.subject) == ("registered", {"by": "web"}, "ann")
    assert next(iter(store.read_all())) == erased
    assert store.load("bob").events[0].data == bob

    # If the person returns, the old events remain erased.
    store.append("ann", ann)
    assert [each.data for each in store.read("ann")] == [None, {"a": 1}, ann]
    store.close()
    store = open_store(data, types=TYPES, subject_keys=keys)
    assert [each.data for each in store.read("ann")] == [None, {"a": 1}, ann]


def test_a_deleted_key_is_overwritten_in_its_file(tmp_path: Path) -> None:
    keys = SqliteSubjectKeys(tmp_path / "keys")
    secret = keys.create(["ann", "bob"])["ann"].secret
    assert secret in (tmp_path / "keys").read_bytes()
    assert keys.create(["ann"])["ann"].secret == secret
    keys.forget("ann")
    assert secret not in (tmp_path / "keys").read_bytes()
    assert set(keys.find(["ann", "bob"])) == {"bob"}
    assert secret.hex() not in repr(keys.find(["bob"]))
    keys.close()
    with pytest.raises(StorageError):
        keys.find(["bob"])


def test_a_repeated_append_of_encrypted_events_is_recognized(
    open_store: Callable[..., Any],
) -> None:
    store = open_store(subject_keys=SqliteSubjectKeys(None))
    new = NewEvent({"email": "ann"}, "registered", subject="ann")
    assert not store.append("a", new).is_duplicate
    assert store.append("a", new).is_duplicate


def test_without_subject_keys_there_are_no_subjects(
    open_store: Callable[..., Any], tmp_path: Path
) -> None:
    store = open_store(tmp_path / "a", subject_keys=tmp_path / "keys")
    new = NewEvent(1, "noted", subject="ann")
    store.append("a", new)
    store.close()
    store = open_store(tmp_path / "a")
    for method, *arguments in ((store.load, "a"), (store.append, "a", new), (store.forget, "ann")):
        with pytest.raises(KeyMissing, match="open the event store with subject_keys"):
            method(*arguments)
    store.append("b", NewEvent(2, "noted"))
    assert store.load("b").events[0].data == 2


@pytest.mark.parametrize("open_store", ["threads", "asyncio"], indirect=True)
def test_the_keys_cannot_be_in_the_directory_of_the_store(
    open_store: Callable[..., Any], tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="must not be in the directory of the event store"):
        open_store(tmp_path, subject_keys=tmp_path / "keys")
    open_store(tmp_path).append("a", NewEvent(1, "noted"))


def test_changed_data_is_not_taken_for_that_of_the_subject() -> None:
    keys = SqliteSubjectKeys(None)
    with quorumlog.open(None, key_index=True) as log, closing(keys):
        store = quorumlog.EventStore(log, subject_keys=keys)
        store.append("a", NewEvent(1, "noted", subject="ann"))
        (record,) = log.read_versioned()
        assert record.value is not None
        changed = record._replace(value=record.value[:-1] + bytes([record.value[-1] ^ 1]))
        found = keys.find(["ann"])
        assert decrypted([record], found)[0].value == b"1"
        with pytest.raises(Corrupt, match="fail authentication"):
            decrypted([changed], found)
        assert decrypted([changed], {"ann": SubjectKey(bytes(8), bytes(32))})[0].value is None


def test_an_event_can_be_sent_to_another_process_without_its_key(
    open_store: Callable[..., Any],
) -> None:
    store = open_store(types=TYPES, subject_keys=SqliteSubjectKeys(None))
    store.append("ann", Registered("ann", "x"))
    (event,) = store.load("ann")
    copy = pickle.loads(pickle.dumps(event))
    assert (copy, copy.data, copy.id) == (event, event.data, event.id)
