"""How many files a log keeps open for its readers, and of how many it has more in memory."""

import os
import resource
from dataclasses import replace
from random import Random

from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.config import LogConfig
from quorumlog.log.log import Log
from quorumlog.log.segments.segment_files import OpenSegment
from sim.disk import SimDisk
from sim.storage.batches import append, open_log

SEGMENTS = 60
MAX_WARM = 32
CONFIG = LogConfig(segment_bytes=1024, tail_cache_bytes=0, max_open_segments=SEGMENTS + 1)


def filled(config: LogConfig = CONFIG) -> tuple[SimDisk, Log]:
    """A log of ``SEGMENTS`` sealed segments and one more, opened again: nothing is in memory."""
    disk = SimDisk(Random(1))
    log = open_log(disk, config)
    while len(log.segments()) <= SEGMENTS:
        append(log, 1)
    log.flush()
    log.close()
    return disk, open_log(disk, config)


def read_everywhere(log: Log) -> None:
    for segment in log.segments():
        assert log.fetch(segment.base_offset, 1, log.end_offset).data


def opened_in(log: Log) -> list[OpenSegment]:
    return list(log._files._opened.values())


def test_reads_of_a_large_log_open_each_segment_once() -> None:
    disk, log = filled()
    read_everywhere(log)
    before = disk.calls["open"]
    for segment in log.segments()[:MAX_WARM]:
        log.fetch(segment.base_offset, 1, log.end_offset)
    assert disk.calls["open"] - before <= MAX_WARM, "its index, nothing else"
    assert len(opened_in(log)) == SEGMENTS + 1


def test_only_few_segments_keep_their_index_in_memory() -> None:
    _, log = filled()
    for _ in range(2):
        read_everywhere(log)
        warm = [each for each in opened_in(log) if each.index is not None or each.by_index]
        assert 1 < len(warm) <= MAX_WARM
    assert all(each.by_offset.keys() <= {0} or each in warm for each in opened_in(log))


def test_a_sequential_reader_keeps_the_index_of_its_segment_in_memory() -> None:
    disk, log = filled()
    first = log.segments()[0]
    for segment in log.segments()[:-1]:
        log.term_at(first.first_index)
        log.fetch(segment.base_offset, 1, log.end_offset)
    before = disk.calls["open"]
    log.term_at(first.first_index)
    assert disk.calls["open"] == before


def test_without_spare_handles_no_file_stays_open() -> None:
    disk, log = filled()
    read_everywhere(log)
    disk.spare_handles = False
    log.maintenance.close_idle_files()
    assert not opened_in(log)
    read_everywhere(log)
    assert not opened_in(log)
    log.close()
    disk.spare_handles = True
    log = open_log(disk, replace(CONFIG, max_open_segments=1))
    read_everywhere(log)
    assert len(opened_in(log)) == 1


def test_the_system_disk_has_spare_handles_up_to_half_of_its_limit() -> None:
    disk = SystemDisk()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    newest = os.open(os.devnull, os.O_RDONLY)
    os.close(newest)
    try:
        for limit, has_spare in ((2 * newest + 2, True), (2 * newest, False)):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            assert disk.has_spare_handles() is has_spare
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
