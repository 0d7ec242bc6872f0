"""A failure of its surroundings is no damage of a key index: the index stays, and can be read."""

import resource
from contextlib import closing

import pytest

import quorumlog
from quorumlog import RecordData, StorageError
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.key_index.store import Changes, Covered, Entry
from quorumlog.testing import Cluster
from support.key_indexes import contents_of, discard, opened
from support.small_disks import filled, mounted
from support.waiting import wait_for


def write(store, number, count=1):
    entries = [(b"%d-%d" % (number, each), Entry(0, number, False)) for each in range(count)]
    store.write(Changes(entries), Covered(number, b""))


@pytest.fixture
def open_store(tmp_path):
    return lambda: opened(tmp_path / "keys")


def test_an_index_is_kept_if_no_file_descriptor_is_free(open_store):
    with closing(open_store()) as store:
        write(store, 1)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(StorageError, match="cannot be used"):
            open_store()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    with closing(open_store()) as store:
        assert store.covered().last_index == 1


def test_a_closed_index_is_not_taken_for_a_damaged_one(open_store):
    store = open_store()
    store.close()
    with pytest.raises(StorageError, match="is closed"):
        store.newest(b"key", 0)


def test_an_embedded_log_is_read_by_key_on_a_full_disk(tmp_path):
    disk = tmp_path / "disk"
    index = disk / "log"
    with mounted(disk, 16):
        with quorumlog.open(disk / "log", key_index=True) as log:
            log.append_batch([RecordData(b"old", b"%d" % each) for each in range(5000)])
            assert next(log.list_keys()) == b"0"  # which fills the index
        stored = contents_of(index, "*.run")

        with quorumlog.open(disk / "log", key_index=True) as log:
            log.append(b"allocates space", key=b"0")
            with filled(disk):
                log.append(b"new", key=b"1")
                log._keyed._advance_quietly()
                assert [log.newest(key).value for key in (b"1", b"2")] == [b"new", b"old"]
                assert contents_of(index, "*.run") == stored

        with filled(disk), quorumlog.open(disk / "log", key_index=True) as log:
            assert [log.newest(key).value for key in (b"1", b"2")] == [b"new", b"old"]
            assert contents_of(index, "*.run").items() >= stored.items()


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
        wait_for("a run", lambda: list(disk.glob("nodes/*/key-indexes/*/*.run")), 60)
        (index,) = disk.glob("nodes/*/key-indexes/*/*.run")
        (disk / "link").hardlink_to(index)
        with filled(disk):
            # It fits into the space that the log has allocated.
            client.append_keyed("keyed", [RecordData(b"new", b"1")])
            assert [client.newest("keyed", key).value for key in (b"1", b"2")] == [b"new", b"old"]
        assert index.samefile(disk / "link")


@pytest.mark.parametrize("query", ["newest", "entries"])
def test_a_call_is_repeated_if_another_thread_discards_the_index(query, tmp_path, monkeypatch):
    def discard_first(store, *arguments, **options):
        monkeypatch.undo()
        discard(log._keyed._index)
        return getattr(store, query)(*arguments, **options)

    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"a", b"1")])
        assert log.newest(b"a").version == 0
        monkeypatch.setattr(RunKeyStore, query, discard_first)
        assert log.append_keyed([(b"a", b"2")]).versions == (1,)
        assert [record.version for record in log.read_key(b"a")] == [0, 1]


def test_threads_that_find_the_same_damage_cause_one_rebuild(tmp_path):
    class BusyLock:
        """While the first caller waits for it, another one discards the index."""

        def __enter__(self):
            index._advancing = lock
            discard(index)

        def __exit__(self, *error):
            pass

    with quorumlog.open(tmp_path, key_index=True) as log:
        log._keyed.stop()
        index = log._keyed._index
        lock, index._advancing = index._advancing, BusyLock()
        discard(index)
        assert index.discards == 1
