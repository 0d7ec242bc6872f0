"""A store that has missed a change of its log gives no wrong answer, however late that is found."""

from functools import partial

import pytest

import quorumlog
from quorumlog import ABSENT, Closed, Compaction, ConditionFailed, StorageError
from quorumlog.embedded import keyed
from support.key_indexes import discard

AT_ONCE = Compaction(min_dirty_ratio=0, max_lag_s=0, tombstone_delay_s=0)

open_log = partial(quorumlog.open, key_index=True, fsync="never", segment_bytes=1024)


@pytest.fixture(autouse=True)
def slow_background(monkeypatch):
    monkeypatch.setattr(keyed, "_ADVANCE_S", 3600)


def runs_in(directory):
    return {run.name: run.read_bytes() for run in directory.glob("*.run")}


def replace_runs(directory, runs):
    for run in directory.glob("*.run"):
        run.unlink()
    for name, content in runs.items():
        (directory / name).write_bytes(content)


def test_a_store_of_another_history_is_not_used_where_the_log_was_trimmed(tmp_path):
    ours, other = tmp_path / "ours", tmp_path / "other"
    with open_log(other) as log:
        log.append_keyed([(b"other", b"v")] * 40)
        assert [*log.list_keys()] == [b"other"]  # which fills the store
    with open_log(ours) as log:
        for _ in range(40):
            log.append(b"v", key=b"ours")
        log.delete_before(38)
        log.housekeep()
    replace_runs(ours, runs_in(other))
    with open_log(ours) as log:
        assert [record.key for record in log.read_key(b"other")] == []
        assert [record.version for record in log.read_key(b"ours")] == [38, 39]


def test_the_first_condition_does_not_rely_on_a_store_that_has_missed_a_tombstone(tmp_path):
    with open_log(tmp_path) as log:
        log.append(b"v", key=b"deleted")
        log.append(b"v", key=b"kept")
        assert [*log.list_keys()] == [b"deleted", b"kept"]
    earlier = runs_in(tmp_path)
    with open_log(tmp_path, compaction=AT_ONCE) as log:
        log.append(None, key=b"deleted")
        log.append(b"v", key=b"later")
        log.housekeep()
        log.housekeep()
    replace_runs(tmp_path, earlier)
    with open_log(tmp_path) as log:
        with pytest.raises(ConditionFailed):
            log.append_keyed([(b"deleted", b"v")], expected={b"deleted": 0})
        assert log.append_keyed([(b"deleted", b"v")], expected={b"deleted": ABSENT}).versions == (
            0,
        )


def test_compaction_removes_no_tombstone_that_a_rebuild_has_yet_to_see(tmp_path):
    """A node waits for the index before a pass, but may find damage during it."""
    with open_log(tmp_path) as log:
        log.append(b"v", key=b"deleted")
        log.append(None, key=b"deleted")
        index = log._keyed._index
        value, tombstone = log._keyed._log.slice(1, 1024)
        discard(index)
        index.forget_compacted([(value, None)])
        with pytest.raises(StorageError, match="tombstone"):
            index.forget_compacted([(tombstone, None)])
        index.advance(tombstone.header.index)
        index.forget_compacted([(tombstone, None)])
        assert index.newest(b"deleted") is None


def test_a_read_during_a_close_does_not_miss_acknowledged_records(tmp_path):
    with open_log(tmp_path) as log:
        log.append(b"v", key=b"key")
        log._end_threads()  # the first step of a close in another thread
        assert log.newest(b"key").value == b"v"
        with pytest.raises(Closed):
            list(log.list_keys())  # only the index could answer that
