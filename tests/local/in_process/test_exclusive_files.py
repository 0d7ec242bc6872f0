"""The files of exclusive directories, which give their descriptors back."""

import errno
import os
import shutil
from contextlib import closing
from unittest.mock import patch

import pytest

import quorumlog
from quorumlog._base.runtime import system
from quorumlog._base.runtime.cached_reads import WouldBlock, without_locks
from quorumlog._base.runtime.system import SystemFile
from quorumlog.errors import StorageError
from quorumlog.local.in_process import exclusive_files
from quorumlog.local.in_process.exclusive_files import ExclusiveDisk
from quorumlog.server.control.key_indexes import FileKeyStores


@pytest.fixture
def disk(tmp_path):
    with closing(ExclusiveDisk(f"{tmp_path}/data")) as disk:
        disk.make_directory(disk.path)
        lock = disk.lock(f"{disk.path}/lock")
        disk.watch()
        yield disk
        lock.release()


def file_with(disk, name, data):
    file = disk.open(f"{disk.path}/{name}", create=True)
    file.write_at(0, [data])
    return file


def test_files_beyond_the_budget_are_closed_and_opened_again(disk):
    with patch.object(exclusive_files, "descriptor_limit", lambda: 16):
        files = [file_with(disk, number, b"%d" % number) for number in range(10)]
        assert [int(file.read_at(0, 9)) for file in files] == list(range(10))
    assert sum(file.system_file is not None for file in files) == 4


def test_a_read_without_locks_does_not_return_the_bytes_of_a_file_that_has_got_its_descriptor(disk):
    file, read = file_with(disk, "one", b"one"), system.read_each_cached

    def replace_and_read(*arguments):
        disk.give_back()
        file_with(disk, "two", b"two")
        return read(*arguments)

    assert without_locks(lambda: file.read_at(0, 3)) == b"one"
    with patch.object(system, "read_each_cached", replace_and_read), pytest.raises(WouldBlock):
        without_locks(lambda: file.read_at(0, 3))


def test_a_file_keeps_its_contents_when_its_name_changes_or_ends(disk):
    disk.make_directory(f"{disk.path}/folder")
    names = ["renamed", "replaced", "removed", "folder/moved"]
    files = [file_with(disk, name, name.encode()) for name in names]
    disk.give_back()
    disk.rename(f"{disk.path}/renamed", f"{disk.path}/replaced")
    disk.remove(f"{disk.path}/removed")
    disk.rename(f"{disk.path}/folder", f"{disk.path}/other")
    disk.give_back()
    assert [file.system_file is not None for file in files] == [False, True, True, False]
    assert [file.read_at(0, 99).decode() for file in files] == names


def test_a_file_is_synced_before_it_is_closed_and_an_error_reaches_its_next_sync(disk):
    written, synced = file_with(disk, "written", b"a"), file_with(disk, "synced", b"a")
    synced.sync()
    with patch.object(SystemFile, "sync", side_effect=OSError(errno.EIO, "failed")):
        disk.give_back()
    synced.sync()
    for _ in range(2):
        with pytest.raises(OSError, match="failed"):
            written.sync()


def test_a_file_in_use_keeps_its_descriptor(disk):
    with file_with(disk, "file", b"a") as system_file:
        disk.give_back()
        assert system_file.read_at(0, 1) == b"a"


def test_nothing_reaches_a_copy_that_has_taken_the_path(disk, tmp_path):
    stores = FileKeyStores(disk, disk.path)
    file, store = file_with(disk, "file", b"a"), stores.open(1)
    store.open(None)
    store.flush()
    runs = os.listdir(f"{disk.path}/key-indexes/1.runs")
    disk.give_back()
    os.rename(disk.path, tmp_path / "moved")
    shutil.copytree(tmp_path / "moved", disk.path)
    for change in (
        lambda: file.write_at(0, [b"b"]),
        lambda: file_with(disk, "new", b""),
        lambda: disk.remove(f"{disk.path}/file"),
        lambda: store.forget_before(1),
        store.clear,
        lambda: stores.remove(1),
    ):
        with pytest.raises((OSError, StorageError), match="moved or deleted"):
            change()
    assert (tmp_path / "data/file").read_bytes() == b"a"
    assert os.listdir(f"{disk.path}/key-indexes/1.runs") == runs != []


def test_a_node_deletes_and_compacts_while_it_has_one_descriptor_for_its_files(tmp_path):
    def values_of(client, topic):
        with client.consumer(topic, follow=False) as consumer:
            return [int(record.value) for record in consumer]

    lags = {"min_compaction_lag_ms": 0}
    with patch.object(exclusive_files, "descriptor_limit", lambda: 4):
        with quorumlog.connect(tmp_path, exclusive=True) as client:
            client.create_topic("limited", segment_bytes=65536, retention_records=2)
            client.create_topic("compacted", segment_bytes=65536, cleanup="compact", config=lags)
            for topic in ("limited", "compacted"):
                with client.producer(topic) as producer:
                    for number in range(6):
                        producer.send(b"%60000d" % number, key=b"key")
        with quorumlog.connect(tmp_path, exclusive=True) as client:
            assert values_of(client, "limited") == [4, 5]
            assert values_of(client, "compacted") == [4, 5]
