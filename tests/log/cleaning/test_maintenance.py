"""Retention and compaction of one log, turn by turn."""

from random import Random
from threading import Event

import pytest

from quorumlog.errors import Closed, Corrupt, LogFenced, OffsetOutOfRange
from quorumlog.log.cleaning.compaction import Compactor
from quorumlog.log.cleaning.compaction_plan import Compaction
from quorumlog.log.cleaning.maintenance import MaintenanceTask
from quorumlog.protocol.retention import Retention
from sim.disk import SimDisk
from sim.storage.keyed import KeyedLog, records_in

NO_COMPACTION = Compaction(min_dirty_ratio=1.0)


def filled(batches: int = 60, seconds_each: int = 1) -> KeyedLog:
    """Seven batches a segment, one record of 60 bytes each, committed."""
    keyed = KeyedLog(SimDisk(Random(1)))
    for number in range(batches):
        keyed.append((None, b"%060d" % number))
        keyed.clock.now_s += seconds_each
    keyed.flush()
    return keyed


def maintenance_of(
    keyed: KeyedLog, retention: Retention, *, compact: bool = False
) -> MaintenanceTask:
    return MaintenanceTask(keyed.log, retention, keyed.compactor if compact else None, keyed.clock)


def test_the_oldest_segments_are_deleted_and_the_requested_records_kept() -> None:
    keyed = filled()
    report = maintenance_of(keyed, Retention(records=20)).run_once()
    assert report.errors == ()
    assert report.segments_removed > 3
    assert 20 <= keyed.log.end_offset - report.start_offset < 20 + 7
    assert keyed.log.start_offset == report.start_offset
    with pytest.raises(OffsetOutOfRange):
        keyed.log.fetch(report.start_offset - 1, 1_000, keyed.log.end_offset)
    keyed.reopen()
    assert keyed.log.start_offset == report.start_offset
    assert sorted(keyed.records()) == list(range(report.start_offset, 60))


def test_records_younger_than_the_limit_are_kept() -> None:
    keyed = filled()
    report = maintenance_of(keyed, Retention(age_s=30)).run_once()
    now_ms = keyed.clock.wall_ms()
    found = keyed.records()
    assert report.start_offset > 0
    assert all(
        offset in found
        for offset, record in keyed.model.records.items()
        if now_ms - record.timestamp_ms <= 30_000
    )


def test_a_log_without_appends_becomes_empty_in_time() -> None:
    keyed = filled(batches=3)
    task = maintenance_of(keyed, Retention(age_s=30))
    assert not task.run_once().is_rolled
    keyed.clock.now_s += 10
    assert task.run_once().is_rolled
    assert len(keyed.records()) == 3
    keyed.clock.now_s += 30
    assert task.run_once().segments_removed == 1
    assert keyed.records() == {}
    assert keyed.log.start_offset == keyed.log.end_offset == 3
    keyed.clock.now_s += 1_000
    assert not task.run_once().is_rolled
    keyed.append((None, b"later"))
    keyed.flush()
    assert sorted(keyed.records()) == [3]


def test_a_limit_smaller_than_a_segment_works() -> None:
    keyed = filled(batches=5)
    task = maintenance_of(keyed, Retention(records=4))
    for number in range(40):
        keyed.append((None, b"%d" % number))
        keyed.flush()
        task.run_once()
    assert len(keyed.records()) == 4


def test_uncommitted_records_are_kept_at_any_age() -> None:
    keyed = filled()
    floor = keyed.log.commit_floor
    for number in range(30):
        keyed.append((None, b"%060d" % number))
    keyed.log.flush()
    keyed.clock.now_s += 10_000
    report = maintenance_of(keyed, Retention(age_s=1, records=1)).run_once()
    assert report.start_offset <= floor
    assert keyed.log.start_index <= floor + 1
    assert set(range(floor, 90)) <= set(keyed.records())


def test_segments_that_the_owner_deleted_are_removed_without_limits() -> None:
    keyed = filled()
    keyed.log.advance_start(30)
    report = maintenance_of(keyed, Retention()).run_once()
    assert report.segments_removed == 4
    assert sorted(keyed.records()) == list(range(30, 60))


def test_a_log_within_its_limits_is_not_changed() -> None:
    keyed = filled()
    changes = keyed.disk.changes
    report = maintenance_of(keyed, Retention(records=1_000)).run_once()
    assert (report.segments_removed, report.is_rolled, report.errors) == (0, False, ())
    assert keyed.disk.changes == changes


def test_retention_and_compaction_work_together() -> None:
    keyed = KeyedLog(SimDisk(Random(1)))
    task = maintenance_of(keyed, Retention(records=100), compact=True)
    for number in range(300):
        keyed.append((b"k%d" % (number % 11), b"%060d" % number), (None, b"%d" % number))
        if number % 10 == 0:
            keyed.flush()
            assert task.run_once().errors == ()
            keyed.check()
    # Compaction has removed almost half of the records, and those do not count.
    assert 600 - 200 - 40 <= keyed.log.start_offset <= 600 - 150
    assert 100 <= len(keyed.records()) < 100 + 40


def test_an_idle_log_is_compacted_once_its_records_have_waited() -> None:
    keyed = KeyedLog(SimDisk(Random(1)), Compaction(max_lag_s=60))
    task = maintenance_of(keyed, Retention(), compact=True)
    keyed.append((b"k", b"1"))
    keyed.append((b"k", b"2"))
    keyed.flush()
    assert not task.run_once().is_rolled
    keyed.clock.now_s += 60
    report = task.run_once()
    assert report.is_rolled
    assert report.compaction is not None
    assert sorted(keyed.records()) == [1]


def test_a_reader_can_finish_a_deleted_segment() -> None:
    keyed = KeyedLog(SimDisk(Random(1)))
    for number in range(60):
        keyed.append((b"k", b"%060d" % number))
    keyed.seal()
    reader = iter(keyed.log.stream(keyed.log.segments()[2].first_index))
    first = next(reader)
    keyed.compact()
    expected = [batch.header.index for batch in first]
    assert expected == list(range(expected[0], expected[-1] + 1))
    kept = [*records_in(first)]
    assert [record.offset for record in kept] == [index - 1 for index in expected]
    # What comes next is what compaction left: everything is a gap but the newest record.
    rest = [batch for batches in reader for batch in batches]
    assert [record.offset for record in records_in(rest)] == [59]


def test_a_pass_continues_after_a_segment_that_is_removed() -> None:
    keyed = KeyedLog(SimDisk(Random(1)))
    for number in range(120):
        keyed.append((b"k%d" % (number % 9), b"%d" % number))
    keyed.seal()
    log, asked = keyed.log, 0

    class Deletes:
        """Deletes half of the log the fortieth time it is asked."""

        def is_set(self) -> bool:
            nonlocal asked
            asked += 1
            if asked == 40:
                log.advance_start(70)
                log.flush()
                log.remove_deleted()
            return False

        def wait(self, timeout: float) -> bool:
            return False

    compactor = Compactor(log, keyed.disk, "data", 1024, keyed.settings, keyed.clock, Deletes())
    report = compactor.run()
    assert report is not None
    assert report.is_complete
    keyed.check()
    assert sorted(keyed.records()) == list(range(111, 120))


def test_corruption_is_reported_and_does_not_prevent_deletion() -> None:
    keyed = filled()
    third = keyed.log.segments()[2]
    keyed.disk.flip_bit(third.path, third.size_bytes - 1, 3)
    report = maintenance_of(keyed, Retention(records=40), compact=True).run_once()
    assert [type(error) for error in report.errors] == [Corrupt]
    assert report.segments_removed == 2
    report = maintenance_of(keyed, Retention(records=20), compact=True).run_once()
    assert report.errors == ()
    assert report.segments_removed > 0


def test_a_failed_pass_is_repeated_after_a_pause_and_reported_until_then() -> None:
    keyed = filled()
    last = keyed.log.segments()[-2]
    disk = keyed.disk
    assert isinstance(disk, SimDisk)
    disk.flip_bit(last.path, last.size_bytes - 1, 3)
    task = maintenance_of(keyed, Retention(), compact=True)
    tried_at = []
    began_s = keyed.clock.now_s
    for _ in range(200):
        reads = disk.calls["read"]
        report = task.run_once()
        assert [type(error) for error in report.errors] == [Corrupt]
        if disk.calls["read"] > reads:
            tried_at.append(keyed.clock.now_s - began_s)
        keyed.clock.now_s += 10
    assert tried_at == [0, 60, 180, 420, 900, 1_500]
    disk.flip_bit(last.path, last.size_bytes - 1, 3)
    keyed.clock.now_s += 600
    assert task.run_once().errors == ()


def test_maintenance_of_a_fenced_or_closed_log_raises() -> None:
    keyed = filled()
    keyed.append((None, b"x"))
    keyed.disk.fail_at(2)
    with pytest.raises(LogFenced):
        keyed.log.flush()
    with pytest.raises(LogFenced):
        maintenance_of(keyed, Retention(records=1)).run_once()
    other = filled()
    task = maintenance_of(other, Retention(records=1))
    other.log.close()
    with pytest.raises(Closed):
        task.run_once()


def test_maintenance_flushes_in_the_way_of_the_owner() -> None:
    keyed = filled()
    flushed = Event()

    def flush() -> None:
        flushed.set()
        keyed.log.flush()

    MaintenanceTask(keyed.log, Retention(records=20), None, keyed.clock, flush).run_once()
    assert flushed.is_set()
