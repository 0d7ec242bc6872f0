"""A restored directory has its key indexes, and one without them says that it builds them."""

import shutil
from datetime import date
from functools import partial
from threading import Event

import pytest

import quorumlog
from quorumlog.backups import back_up_node, restore_node
from quorumlog.backups.one_replica import listed_records
from quorumlog.cli.main import run
from quorumlog.client.routing import leader_calls
from quorumlog.client.routing.retry import can_retry
from quorumlog.errors import DiskFull
from quorumlog.eventstore import NewEvent, Query
from quorumlog.log.key_index import recent
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.segments.key_ring import write_new_key
from quorumlog.protocol.advice import INDEX_IS_BUILT
from quorumlog.server.partition import key_index as partition_index
from support.key_indexes import entries_in
from support.waiting import wait_for

EVENTS = 30


def connect(path, mode="rwc", **options):
    return quorumlog.connect(path, mode=mode, exclusive=True, **options)


def fill(store):
    for _ in range(EVENTS // 10):
        events = [NewEvent({}, "paid", tags=[f"shelf:{number}"]) for number in range(10)]
        store.append_batch([(f"order-{number}", event) for number, event in enumerate(events)])


@pytest.fixture
def data(tmp_path):
    with connect(tmp_path / "data") as client:
        fill(client.event_store("shop"))
    return tmp_path / "data"


def by_client(data, copy):
    with connect(data) as client:
        client.backup(data.with_name("backup"))
    restore_node([data.with_name("backup")], copy)


def by_node_backup(data, copy):
    back_up_node(data, data.with_name("backup"))
    restore_node([data.with_name("backup")], copy)


def by_cluster_backup(data, copy):
    location = str(data.with_name("backups"))
    assert run(["cluster", "backup", location, "--server", f"file:{data}?exclusive=1"]) == 0
    assert run(["cluster", "restore", location, str(copy)]) == 0


def by_import(data, copy):
    with quorumlog.open_event_store(data.with_name("log")) as store:
        fill(store)
    quorumlog.backup(data.with_name("log"), data.with_name("backup"))
    quorumlog.import_logs({"shop": data.with_name("backup")}, copy)


@pytest.mark.long
@pytest.mark.parametrize("make_copy", [by_client, by_node_backup, by_cluster_backup, by_import])
def test_a_copy_answers_queries_and_refuses_a_position_after_its_backup(data, make_copy):
    copy, query = data.with_name("copy"), Query(tags=["shelf:3"])
    make_copy(data, copy)
    with connect(copy, "ro") as client:
        loaded = client.event_store("shop").load(query)
    assert [each.position for each in loaded] == [3, 13, 23]
    with connect(copy) as client:
        append = partial(client.event_store("shop").append, None, NewEvent({}, "paid"))
        for after, cause in ((None, "appended"), (EVENTS, "unreached")):
            with pytest.raises(quorumlog.QueryConflict) as raised:
                append(unless=query, after=after)
            assert raised.value.cause == cause
        append(unless=loaded.query, after=loaded.position)


@pytest.mark.parametrize("make_copy", [by_client, by_node_backup, by_cluster_backup, by_import])
def test_a_copy_is_read_by_key_without_indexing_its_records(data, make_copy, monkeypatch):
    copy = data.with_name("copy")
    make_copy(data, copy)
    assert entries_in(copy / "key-indexes/1.runs") == EVENTS
    written, write = [], RunKeyStore.write

    def counted(self, changes, covered):
        written.extend(changes.entries)
        write(self, changes, covered)

    monkeypatch.setattr(RunKeyStore, "write", counted)
    for mode in ("ro", "rw"):
        with connect(copy, mode) as client:
            assert len(list(client.list_keys("shop"))) == 10  # this waits for the index
            assert [each.version for each in client.event_store("shop").load("order-7")] == [
                0,
                1,
                2,
            ]
    assert not written


@pytest.mark.parametrize("make_copy", [by_client, by_node_backup])
def test_the_index_of_a_copy_begins_where_its_log_does(data, make_copy):
    with connect(data) as client:
        client.delete_before("shop", 0, 10, force=True)
    copy = data.with_name("copy")
    make_copy(data, copy)
    assert entries_in(copy / "key-indexes/1.runs") >= EVENTS - 10
    with connect(copy) as client:
        assert [each.version for each in client.read_key("shop", b"order-7")] == [1, 2]


@pytest.mark.slow
def test_the_node_indexes_a_restored_topic_with_records_in_object_storage(tmp_path):
    data, copy, bucket = tmp_path / "data", tmp_path / "copy", tmp_path / "bucket"
    settings = f"object_storage = '{bucket}'\nretention_interval_ms = 100"
    for folder in (data, bucket):
        folder.mkdir()
    (data / "quorumlog.toml").write_text(settings)
    with connect(data) as client:
        client.create_topic("shop", config={"key_index": True, "local_retention_ms": 1})
        fill(client.event_store("shop"))
        wait_for("an upload", lambda: listed_records(f"{data}/groups/1", None), 60)
    location = str(tmp_path / "backups")
    assert run(["cluster", "backup", location, "--server", f"file:{data}?exclusive=1"]) == 0
    assert run(["cluster", "restore", location, str(copy), f"--object-storage={bucket}"]) == 0
    assert not (copy / "key-indexes").exists()
    (copy / "quorumlog.toml").write_text(settings)
    with connect(copy) as client:
        assert len(client.event_store("shop").load("order-7")) == 3


def test_the_copy_of_an_encrypted_directory_does_not_show_the_keys_of_records(tmp_path):
    data, copy, keys = tmp_path / "data", tmp_path / "copy", tmp_path / "keys.toml"
    write_new_key(str(keys), None, date(2026, 1, 1))
    data.mkdir()
    (data / "quorumlog.toml").write_text(f"keys = '{keys}'")
    with connect(data) as client:
        fill(client.event_store("shop"))
        client.backup(copy, keys=keys)
    files = [path for path in copy.rglob("*") if path.is_file()]
    assert [path for path in files if b"order-7" in path.read_bytes()] == []
    with connect(copy) as client:
        assert len(client.event_store("shop").load("order-7")) == 3


def test_a_copy_succeeds_without_space_for_its_index(data, monkeypatch):
    def refuse(self, changes, covered):
        raise DiskFull("no space")

    copy = data.with_name("copy")
    with monkeypatch.context() as patch:
        patch.setattr(RunKeyStore, "write", refuse)
        by_node_backup(data, copy)
    assert not list(copy.glob("key-indexes/*"))
    with connect(copy) as client:
        assert len(client.event_store("shop").load("order-7")) == 3


def test_a_restored_embedded_log_has_its_index(tmp_path):
    with quorumlog.open_event_store(tmp_path / "log") as store:
        fill(store)
    quorumlog.backup(tmp_path / "log", tmp_path / "backup")
    quorumlog.restore(tmp_path / "backup", tmp_path / "copy")
    assert entries_in(tmp_path / "copy") == EVENTS
    with quorumlog.open_event_store(tmp_path / "copy") as store:
        assert len(store.load("order-7")) == 3


@pytest.mark.parametrize("mode", ["ro", "rw"])
def test_a_call_names_the_build_that_it_waits_for(data, mode, monkeypatch):
    shutil.rmtree(data / "key-indexes")
    may_build, advance, parsed = Event(), KeyIndex.advance, []

    def held(self, *arguments):
        may_build.wait()
        advance(self, *arguments)

    monkeypatch.setattr(KeyIndex, "advance", held)
    monkeypatch.setattr(partition_index, "_BUILD_RECORDS", EVENTS - 1)
    monkeypatch.setattr(partition_index, "_BUILD_WAIT_S", 0)
    monkeypatch.setattr(recent.RecentKeys, "_add_records", lambda *call: parsed.append(call))
    # This error ends the call, so that the test waits for no timeout. A slow start causes others.
    monkeypatch.setattr(
        leader_calls,
        "can_retry",
        lambda error: can_retry(error) and INDEX_IS_BUILT not in str(error),
    )
    with connect(data, mode) as client:
        store = client.event_store("shop")
        try:
            with pytest.raises(quorumlog.Unavailable, match=r"being built: 0 of .*read-only"):
                store.load("order-7")
        finally:
            may_build.set()
        assert not parsed, "the event loop has read the log too"
        monkeypatch.undo()
        assert len(store.load("order-7")) == 3


def test_calls_by_key_do_not_wait_for_a_build_that_cannot_continue(data, monkeypatch):
    def refuse(self, *arguments):
        raise DiskFull("no space")

    shutil.rmtree(data / "key-indexes")
    monkeypatch.setattr(KeyIndex, "advance", refuse)
    monkeypatch.setattr(partition_index, "_BUILD_RECORDS", EVENTS - 1)
    monkeypatch.setattr(partition_index, "_BUILD_WAIT_S", 0)
    with connect(data) as client:
        store = client.event_store("shop")
        assert len(store.load("order-7")) == 3
        store.append("order-7", NewEvent({}, "sent"), expected=2)
