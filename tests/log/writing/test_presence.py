"""The open segment of a log is deleted or replaced by another program."""

from contextlib import closing
from random import Random

import pytest

from quorumlog._base.runtime.durable_files import replace_file
from quorumlog.errors import DiskFull, LogFenced
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import segment_name
from quorumlog.log.writing.presence import CHECK_INTERVAL_S
from quorumlog.types import RecordData
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import FixedClock

PATH = f"log/{segment_name(1)}"
DRAFT = Draft.of(encode_body([RecordData(b"value")]), 1)


class Written:
    """An open log with three records, and its disk."""

    def __init__(self, fsync: str = "always", seed: int = 1) -> None:
        self.disk = SimDisk(Random(seed))
        self.clock = FixedClock()
        self.disk.make_directory("log")
        self.disk.lock("log/lock")
        self.log = Log.open(self.disk, "log", LogConfig(fsync=fsync), self.clock, is_complete=True)
        for _ in range(3):
            self.write()

    def write(self) -> None:
        log = self.log
        log.append([DRAFT.stamp(log.next_index, 1, log.end_offset, log.last_timestamp_ms)])
        log.advance_commit_floor(log.flush().last_index)

    def write_later(self) -> None:
        self.clock.now_s += CHECK_INTERVAL_S
        self.write()

    def records_after_crash(self) -> int:
        self.disk.crash()
        with closing(Log.open(self.disk, "log", LogConfig(), self.clock, is_complete=True)) as log:
            return sum(each.header.record_count for each in log.batches(1))


@pytest.mark.parametrize("fsync", ["always", "interval", "never"])
def test_a_deleted_segment_is_put_back_with_the_writes_that_it_has_got_meanwhile(fsync):
    written = Written(fsync)
    written.disk.remove(PATH)
    written.write()
    written.write_later()
    written.log.sync()
    assert written.log.put_back_count == 1
    assert written.records_after_crash() == 5


@pytest.mark.parametrize("step", ["roll", "close"])
def test_a_deleted_segment_is_put_back_before_its_descriptor_is_closed(step):
    written = Written()
    written.disk.remove(PATH)
    if step == "roll":
        written.log.roll()
        written.log.flush()
    else:
        written.log.close()
    assert written.records_after_crash() == 3


def test_readers_get_the_batches_that_follow_a_put_back():
    written = Written()
    log = written.log
    log.maintenance.drop_cache()
    assert len(list(log.batches(1))) == 3
    written.disk.remove(PATH)
    written.write_later()
    log.maintenance.drop_cache()
    assert len(list(log.batches(1))) == 4


def test_a_full_disk_delays_the_put_back_and_acknowledges_nothing():
    written = Written()
    written.disk.remove(PATH)
    written.disk.capacity_bytes = 1
    with pytest.raises(DiskFull):
        written.write_later()
    assert written.disk.list_directory("log") == ["lock"]
    written.disk.capacity_bytes = None
    written.log.flush()
    assert written.records_after_crash() == 4


@pytest.mark.parametrize("change", range(1, 8))
def test_a_power_failure_during_a_put_back_leaves_no_part_of_a_segment(change):
    written = Written(seed=change)
    written.disk.remove(PATH)
    written.disk.crash_before(change)
    with pytest.raises(SimulatedCrash):
        written.write_later()
    assert written.records_after_crash() in (0, 3)


def replace_segment(disk: SimDisk) -> None:
    replace_file(disk, PATH, disk.content(PATH))


def begin_another_log(disk: SimDisk) -> None:
    disk.remove(PATH)
    disk.remove("log/lock")
    disk.open("log/lock", create=True)


ACCIDENTS = {
    "replaced": replace_segment,
    "emptied": lambda disk: disk.open(PATH).truncate(0),
    "directory deleted": lambda disk: disk.remove_directory("log"),
    "directory moved": lambda disk: disk.rename("log", "elsewhere"),
    "another lock": begin_another_log,
}


@pytest.mark.parametrize("writes_meanwhile", [False, True])
@pytest.mark.parametrize("accident", ACCIDENTS)
def test_any_other_loss_fences_the_log_and_changes_no_file(accident, writes_meanwhile):
    written = Written()
    ACCIDENTS[accident](written.disk)
    if writes_meanwhile:
        written.write()
    before = written.disk.image("")
    with pytest.raises(LogFenced, match=PATH):
        written.write_later()
    assert written.log.loss is not None
    written.log.close()
    assert written.disk.image("") == before


def test_a_log_in_a_deleted_directory_closes_and_does_not_create_it_again():
    written = Written()
    written.disk.remove_directory("log")
    written.log.close()
    assert not written.disk.exists("log")


def test_only_a_segment_that_the_log_has_not_removed_itself_is_missing():
    written = Written()
    log = written.log
    for _ in range(2):
        log.roll()
        written.write()
    log.advance_start(3)
    log.flush()
    assert log.remove_deleted() == 1
    assert log.maintenance.find_missing_segment() is None
    written.disk.remove(path := f"log/{segment_name(4)}")
    assert log.maintenance.find_missing_segment().file == path
