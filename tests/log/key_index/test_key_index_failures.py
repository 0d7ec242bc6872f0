"""A failure of its surroundings is no damage of a key index: the index stays, and can be read."""

import resource
import sqlite3
from contextlib import closing

import pytest

import quorumlog
from quorumlog import DiskFull, RecordData, StorageError
from quorumlog.log.key_index import buffered_store
from quorumlog.log.key_index.buffered_store import BufferedKeyStore
from quorumlog.log.key_index.sqlite_store import SqliteKeyStore
from quorumlog.log.key_index.store import Changes, Covered, Entry
from quorumlog.log.segments.paths import KEY_INDEX_NAME
from quorumlog.testing import Cluster
from support.small_disks import filled, mounted


def write(store, number, count=1):
    entries = [(b"%d-%d" % (number, each), Entry(0, number, False)) for each in range(count)]
    store.write(Changes(entries), Covered(number, b""))


def limit_pages(store, count):
    """SQLite then reports a full disk."""
    store._writer.execute(f"PRAGMA max_page_count = {count}")


@pytest.mark.parametrize("writes_through", [False, True])
def test_entries_stay_in_memory_up_to_a_limit_while_the_disk_is_full(
    writes_through, tmp_path, monkeypatch
):
    monkeypatch.setattr(buffered_store, "_FLUSH_ENTRIES", 1000)
    monkeypatch.setattr(buffered_store, "_MAX_ENTRIES", 2000)
    file = SqliteKeyStore(f"{tmp_path}/keys")
    with closing(BufferedKeyStore(file, writes_through=writes_through)) as store:
        write(store, 1, 1000)
        limit_pages(file, 1)
        write(store, 2, 1000)
        write(store, 3, 1000)
        with pytest.raises(DiskFull):
            write(store, 4)
        assert (file.covered().last_index, store.covered().last_index) == (1, 3)
        assert [store.newest(b"%d-0" % each, 0).offset for each in (1, 2, 3)] == [1, 2, 3]
        limit_pages(file, 1_000_000)
        write(store, 4)
        store.flush()
        assert len(file.keys(b"", None, 10_000)) == 3001


def test_an_index_is_kept_if_no_file_descriptor_is_free(tmp_path):
    with closing(SqliteKeyStore(f"{tmp_path}/keys")) as store:
        write(store, 1)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(StorageError, match="cannot be used"):
            SqliteKeyStore(f"{tmp_path}/keys")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    with closing(SqliteKeyStore(f"{tmp_path}/keys")) as store:
        assert store.covered().last_index == 1


def test_an_index_is_kept_while_another_program_locks_it(tmp_path):
    with closing(SqliteKeyStore(f"{tmp_path}/keys")) as store:
        store._writer.execute("PRAGMA busy_timeout = 0")
        with closing(sqlite3.connect(tmp_path / "keys", isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            with pytest.raises(StorageError, match="locked"):
                write(store, 1)
        write(store, 1)


def test_a_closed_index_is_not_taken_for_a_damaged_one(tmp_path):
    store = SqliteKeyStore(f"{tmp_path}/keys")
    store.close()
    with pytest.raises(StorageError, match="is closed"):
        store.newest(b"key", 0)


def test_an_embedded_log_is_read_by_key_on_a_full_disk(tmp_path):
    disk = tmp_path / "disk"
    index = disk / "log" / KEY_INDEX_NAME
    with mounted(disk, 16):
        with quorumlog.open(disk / "log", key_index=True) as log:
            log.append_batch([RecordData(b"old", b"%d" % each) for each in range(5000)])
            assert log.newest(b"0").value == b"old"
        size_bytes = index.stat().st_size

        with quorumlog.open(disk / "log", key_index=True) as log:
            log.append(b"allocates space", key=b"0")
            with filled(disk):
                log.append(b"new", key=b"1")
                log._keyed._advance_quietly()
                assert [log.newest(key).value for key in (b"1", b"2")] == [b"new", b"old"]
                assert index.stat().st_size == size_bytes

        with filled(disk), quorumlog.open(disk / "log", key_index=True) as log:
            assert [log.newest(key).value for key in (b"1", b"2")] == [b"new", b"old"]
            assert index.stat().st_size >= size_bytes


@pytest.mark.slow
def test_a_node_is_read_by_key_on_a_full_disk(tmp_path):
    disk = tmp_path / "disk"
    with (
        mounted(disk, 256),
        Cluster(1, directory=disk / "nodes") as cluster,
        cluster.client() as client,
    ):
        client.create_topic("keyed", config={"key_index": True})
        client.append_keyed("keyed", [RecordData(b"old", b"%d" % each) for each in range(5000)])
        assert client.newest("keyed", b"0").value == b"old"
        (index,) = disk.glob("nodes/*/key-indexes/*.sqlite")
        (disk / "link").hardlink_to(index)
        with filled(disk):
            # It fits into the space that the log has allocated.
            client.append_keyed("keyed", [RecordData(b"new", b"1")])
            assert [client.newest("keyed", key).value for key in (b"1", b"2")] == [b"new", b"old"]
        assert index.samefile(disk / "link")
