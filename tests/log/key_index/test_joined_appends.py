"""Threads that wait for a flush share a batch, and get the results of appends of their own."""

import os
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

import quorumlog
from quorumlog import ABSENT, ConditionFailed, RecordData
from quorumlog.errors import Closed, DiskFull, LogFenced
from quorumlog.log.key_index.versions import RECORD_ID

INDEPENDENT = [(b"a", b"1"), (b"b", b"2"), (b"c", b"3")]


@pytest.fixture
def log(tmp_path):
    with quorumlog.open(tmp_path / "log", key_index=True) as opened:
        yield opened


def append(log, key, record_id):
    return log.append_keyed([RecordData(key, key, {RECORD_ID: record_id})], expected={key: ABSENT})


def during_a_flush(log, appends):
    with ThreadPoolExecutor(len(appends)) as threads, log._commits.flush_mutex:
        futures = []
        for each in appends:
            futures.append(threads.submit(append, log, *each))
            while len(log._keyed._of_threads) < len(futures):
                Event().wait(0.001)
    return [future.exception() or future.result() for future in futures]


def test_independent_appends_become_one_batch(log):
    results = during_a_flush(log, INDEPENDENT)
    assert results == [(offset, (0,), False) for offset in range(3)]
    assert log._source.batch_at(1).header.record_count == 3
    assert append(log, b"b", b"2") == (1, (0,), True)


def test_appends_with_a_common_key_or_id_are_checked_in_turn(log):
    first, rival = during_a_flush(log, [(b"a", b"1"), (b"a", b"2")])
    assert first == (0, (0,), False)
    assert isinstance(rival, ConditionFailed)
    assert during_a_flush(log, [(b"b", b"3")] * 2) == [(1, (0,), False), (1, (0,), True)]
    refused, other = during_a_flush(log, [(b"a", b"4"), (b"c", b"5")])
    assert isinstance(refused, ConditionFailed)
    assert other == (2, (0,), False)


def test_a_durable_append_succeeds_although_the_log_is_closed_before_its_own_flush(
    log, monkeypatch
):
    flush = log._commits.flush

    def closed_by_another_thread():
        flush()
        raise Closed("this log is closed")

    with monkeypatch.context() as patch:
        patch.setattr(log._commits, "flush", closed_by_another_thread)
        assert [each.offset for each in during_a_flush(log, INDEPENDENT)] == [0, 1, 2]
        assert during_a_flush(log, [(b"d", b"4")]) == [(3, (0,), False)]


def test_a_full_disk_rolls_back_the_append_of_every_thread(log, monkeypatch):
    def fail(*arguments):
        raise DiskFull("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(log._source, "flush", fail)
        assert [type(each) for each in during_a_flush(log, INDEPENDENT)] == [DiskFull] * 3
    assert during_a_flush(log, INDEPENDENT) == [(offset, (0,), False) for offset in range(3)]


def test_a_failed_sync_reaches_every_thread(log, monkeypatch):
    def fail(descriptor):
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", fail)
        assert [type(each) for each in during_a_flush(log, INDEPENDENT)] == [LogFenced] * 3
