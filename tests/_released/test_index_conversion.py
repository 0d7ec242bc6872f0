"""An index in SQLite serves while the runs are built, step by step."""

import logging
from contextlib import closing
from functools import partial
from threading import current_thread, main_thread

import pytest

import quorumlog
from quorumlog import Compaction, DiskFull
from quorumlog._released.sqlite_store import SqliteKeyStore
from quorumlog.embedded import keyed, opening
from quorumlog.eventstore import EventStore, NewEvent, Query
from quorumlog.log.key_index import index as index_module
from quorumlog.log.key_index.runs.store import RunKeyStore
from support.waiting import wait_for

AT_ONCE = Compaction(min_dirty_ratio=0, max_lag_s=0, tombstone_delay_s=0)


@pytest.fixture
def open_log(tmp_path, monkeypatch):
    monkeypatch.setattr(keyed, "_ADVANCE_S", 3600)  # the tests do the steps
    monkeypatch.setattr(index_module, "_STEP_BYTES", 1)
    return partial(quorumlog.open, tmp_path, key_index=True, fsync="never", segment_bytes=1024)


@pytest.fixture
def open_old(open_log, tmp_path, monkeypatch):
    def opened(**settings):
        with monkeypatch.context() as patch:
            store = SqliteKeyStore(f"{tmp_path}/keys.sqlite")
            patch.setattr(opening, "_open_key_store", lambda *_: store)
            return open_log(**settings)

    return opened


def fill(log):
    for number in range(40):
        log.append(b"v", key=b"%d" % (number % 2))
    return log


def versions(log, key=b"0"):
    list(log.list_keys())  # which lets the index catch up
    return [record.version for record in log.read_key(key)]


def convert(log, steps=1000):
    """Returns whether the conversion has ended."""
    for _ in range(steps):
        log._keyed._index.maintain(0)
    return log._keyed._index.successor is None


def test_it_continues_after_a_restart_and_takes_the_writes_in_between(open_log, open_old, tmp_path):
    with fill(open_old()) as log:
        assert versions(log) == [*range(20)]
    for count, has_ended in ((21, False), (22, True)):
        with open_log() as log:
            log.append_keyed([(b"0", b"v")], expected={b"0": count - 2})
            assert versions(log) == [*range(count)]
            assert convert(log, 25) == has_ended
            assert versions(log) == [*range(count)]
    assert not list(tmp_path.glob("keys.sqlite*"))


@pytest.mark.parametrize("query", [Query(tags=["x"]), Query(tags=["x"], stream="s")], ids=repr)
def test_a_search_for_a_tag_is_complete_although_it_ends_meanwhile(
    query, open_log, open_old, monkeypatch
):
    """Release 0.7 has begun the conversion, so the new store lacks the labels of tags."""

    def write_without_labels(self, changes, covered):
        changes.labels.clear()
        write(self, changes, covered)
        self._unchecked = range(1, covered.last_index + 1)

    def convert_after_the_question(self):
        if current_thread() is main_thread():
            assert convert(log)
        return range(0)

    write = RunKeyStore.write
    monkeypatch.setattr(RunKeyStore, "write", write_without_labels)
    monkeypatch.setattr(index_module.KeyIndex, "needs_maintenance", lambda *_: False)
    with open_old() as log:
        EventStore(log).append("s", NewEvent(0, "a", tags=["x"]))
        versions(log)
    with open_log() as log:
        index, items = log._keyed._index, query._items_for(EventStore(log)._types)
        monkeypatch.setattr(SqliteKeyStore, "unchecked", convert_after_the_question)
        assert index.successor is not None
        found = index.search(index.rarest(items, 0), range(1), 1, reverse=False)
        assert index.successor is None
        assert found.offsets in (None, [0])


@pytest.mark.parametrize("by_old_release", [False, True])
@pytest.mark.parametrize("steps", [10, 39])
def test_a_compaction_meanwhile_reaches_the_runs(steps, by_old_release, open_log, open_old):
    with fill(open_old()) as log:
        log.append(None, key=b"0")
        log.append(b"v", key=b"1")
        assert versions(log) == [20]
    with open_log() as log:
        assert not convert(log, steps)
    with (open_old if by_old_release else open_log)(compaction=AT_ONCE) as log:
        log.housekeep()
        log.housekeep()
    with open_log() as log:
        assert convert(log)
        assert [*log.list_keys()] == [b"1"]
        assert log.append_keyed([(b"0", b"v")]).versions == (0,)


def test_counted_versions_stay_although_their_first_records_are_gone(open_log, open_old):
    fill(open_log(key_index=False)).close()
    with open_old() as log:
        assert versions(log) == [*range(20)]
        log.delete_before(30)
    with open_log() as log:
        assert convert(log)
        assert versions(log) == [*range(15, 20)]


def test_damage_in_the_old_index_ends_the_conversion_with_a_build(open_log, open_old, tmp_path):
    with fill(open_old()) as log:
        assert versions(log)
    with closing(SqliteKeyStore(f"{tmp_path}/keys.sqlite")) as store:
        store._writer.execute("UPDATE entries SET place = place + (1 << 20)")
    with open_log() as log:
        assert not convert(log, 10)
        assert versions(log) == [*range(20)]
        assert not list(tmp_path.glob("keys.sqlite*"))


def test_a_build_logs_its_progress(open_log, monkeypatch, caplog):
    monkeypatch.setattr(index_module, "_REPORTED_RECORDS", 5)
    fill(open_log(key_index=False)).close()
    with caplog.at_level(logging.INFO, "quorumlog"), open_log() as log:
        assert versions(log)
    reports = [each for each in caplog.messages if "key_index_building" in each]
    assert len(reports) > 1
    assert all("of=40" in each for each in reports)


def test_short_programs_finish_it_together(open_log, open_old, tmp_path, monkeypatch):
    monkeypatch.setattr(index_module, "_STEP_BYTES", 1024)
    with fill(open_old()) as log:
        assert versions(log)
    for _ in range(8):
        open_log().close()
    assert not list(tmp_path.glob("keys.sqlite*"))


def test_it_continues_after_a_failure_without_a_write(open_log, open_old, tmp_path, monkeypatch):
    def fail_once(store):
        monkeypatch.setattr(RunKeyStore, "flush", flush)
        raise DiskFull("no space")

    with fill(open_old()) as log:
        assert versions(log)
    flush = RunKeyStore.flush
    monkeypatch.setattr(RunKeyStore, "flush", fail_once)
    monkeypatch.setattr(keyed, "_ADVANCE_S", 0.01)
    monkeypatch.setattr(index_module, "_RETRY_S", 0.1)
    with open_log():
        wait_for("the conversion", lambda: not (tmp_path / "keys.sqlite").exists(), 20)
    assert RunKeyStore.flush is flush
