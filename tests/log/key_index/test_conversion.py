"""The build of an index takes the counted versions from a SQLite file, and then removes it.

``tests/upgrade/test_index_conversion.py`` has the files that the releases themselves write.
"""

import logging
import sqlite3
from contextlib import closing
from functools import partial

import pytest
from fastcrc.crc32 import iscsi as crc32c

import quorumlog
from quorumlog import DiskFull, StorageError
from quorumlog.embedded import keyed
from quorumlog.log.key_index import index as index_module
from quorumlog.log.key_index.runs.store import RunKeyStore

KEPT = [*range(15, 20)]
"""The versions of the records of a key that ``old_index`` leaves."""
RECOUNTED = [*range(5)]


@pytest.fixture
def open_log(tmp_path, monkeypatch):
    monkeypatch.setattr(keyed, "_ADVANCE_S", 3600)  # the tests do the steps
    monkeypatch.setattr(index_module, "_STEP_BYTES", 1)
    return partial(quorumlog.open, tmp_path, key_index=True, fsync="never", segment_bytes=1024)


@pytest.fixture
def old_index(open_log, tmp_path):
    """The path of the index of a log without stored versions, whose first records are deleted."""
    fill(open_log(key_index=False)).close()
    with open_log() as log:
        list(log.list_keys())
        covered = log._keyed._index._covered
        log.delete_before(30)
    for run in tmp_path.glob("keys-*.run"):
        run.unlink()
    path = tmp_path / "keys.sqlite"
    execute(path, "CREATE TABLE covered AS SELECT ? AS last_index, ? AS identity", *covered)
    execute(path, "CREATE TABLE entries (key, version, place)")
    with closing(sqlite3.connect(path)) as database, database:
        for offset in range(40):
            key, version, high = b"%d" % (offset % 2), offset // 2, offset << 1
            place = high << 16 | crc32c(b"%d %d " % (version, high) + key) & 0xFFFF
            database.execute("INSERT INTO entries VALUES (?, ?, ?)", (key, version, place))
    return path


def execute(path, statement, *parameters):
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute(statement, parameters)


def fill(log):
    for number in range(40):
        log.append(b"v", key=b"%d" % (number % 2))
    return log


def versions(log):
    return [record.version for record in log.read_key(b"0")]


def begin_conversion(log):
    """Returns the last batch that the runs have."""
    index = log._keyed._index
    index.advance(35)
    index._store.flush()
    return index.covered_index


def test_counted_versions_stay_although_their_first_records_are_gone(open_log, old_index, tmp_path):
    for _ in ("converts", "has converted"):
        with open_log() as log:
            assert versions(log) == KEPT
        assert not list(tmp_path.glob("keys.*"))


def test_the_first_append_continues_the_counted_versions(open_log, old_index):
    with open_log() as log:
        assert log.append_keyed([(b"0", b"v")], expected={b"0": 19}).versions == (20,)


@pytest.mark.parametrize("is_written_again", [False, True])
def test_it_continues_after_a_restart_unless_the_file_has_changed(
    open_log, old_index, is_written_again
):
    with open_log() as log:
        covered_index = begin_conversion(log)
    assert covered_index
    if is_written_again:
        execute(old_index, "CREATE TABLE holes (start)")
    with open_log() as log:
        assert log._keyed._index.covered_index == (0 if is_written_again else covered_index)
        assert versions(log) == KEPT


@pytest.mark.parametrize(
    "harm",
    [
        "UPDATE entries SET place = place + 1",
        "UPDATE covered SET identity = x'00'",
        "UPDATE covered SET last_index = 1000",
        "DROP TABLE covered",
    ],
)
def test_a_corrupt_file_or_that_of_another_log_is_ignored(open_log, old_index, harm):
    execute(old_index, harm)
    with open_log() as log:
        assert versions(log) == RECOUNTED
    assert not old_index.exists()


def test_a_file_that_cannot_be_opened_is_kept(open_log, old_index, tmp_path):
    with open_log() as log:
        away = old_index.rename(tmp_path / "away")
        with pytest.raises(StorageError, match="cannot be used"):
            versions(log)
        away.rename(old_index)
        assert versions(log) == KEPT


def test_the_file_stays_until_the_runs_are_durable(open_log, old_index, monkeypatch):
    def fail(store):
        raise DiskFull("no space")

    with open_log() as log:
        with monkeypatch.context() as patch:
            patch.setattr(RunKeyStore, "flush", fail)
            assert versions(log) == KEPT
        assert old_index.exists()
        log.append(b"v", key=b"1")
        list(log.list_keys())
        assert not old_index.exists()


def test_a_build_logs_its_progress(open_log, monkeypatch, caplog):
    monkeypatch.setattr(index_module, "_REPORTED_RECORDS", 5)
    fill(open_log(key_index=False)).close()
    with caplog.at_level(logging.INFO, "quorumlog"), open_log() as log:
        assert list(log.list_keys())
    reports = [each for each in caplog.messages if "key_index_building" in each]
    assert len(reports) > 1
    assert all("of=40" in each for each in reports)
