"""Filtered reads of a log return what a plain model does, and skip by the time indexes."""

import struct
from contextlib import closing, suppress
from dataclasses import replace
from random import Random

import pytest

import quorumlog
from quorumlog.embedded import EmbeddedLog
from quorumlog.embedded.options import Options
from quorumlog.embedded.reading import Cursor
from quorumlog.errors import Corrupt, InvalidArgument
from quorumlog.log.backup.log_backup import back_up_log, restore_log
from quorumlog.log.cleaning.compaction_plan import Compaction
from quorumlog.log.config import LogConfig
from quorumlog.log.filtering import matching, scanner
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.following.follower import FollowedLog
from quorumlog.log.format.batch import Draft, iterate_batches, join_batches
from quorumlog.log.format.records import encode_body, encode_versions
from quorumlog.log.inspection.repair import repair
from quorumlog.log.inspection.verify import verify
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.paths import lone_time_indexes
from quorumlog.log.segments.segment import DATA_START
from quorumlog.types import RecordData
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import DIRECTORY, SMALL, FixedClock, open_log
from support.filters import expected, some_filter, some_records

RING = KeyRing.generate("k", Random(1).randbytes)
SEGMENT, TIMES = (f"{DIRECTORY}/{1:020d}.{suffix}" for suffix in ("log", "times"))
T = 1_372_636_800_000


@pytest.fixture
def disk():
    return SimDisk(Random(0))


def opened(disk, config=SMALL, **options):
    return EmbeddedLog(disk, DIRECTORY, config, FixedClock(), Options(**options))


def times(log, since=None, before=None):
    cursor = Cursor(log, log.start_offset, ReadFilter(since, before))
    return [each.event_time_ms for each in cursor.records(log.end_offset)]


def append(log, *event_times):
    for time in event_times:
        draft = Draft.of(encode_body([RecordData(b"v", timestamp=time)]), 1)
        log.append([draft.stamp(log.next_index, 1, log.end_offset, 1000)])
    log.flush()


def check(log, rng):
    records = list(log.read())
    for _ in range(3):
        wanted = some_filter(rng)
        start, end = sorted(rng.randint(log.start_offset, log.end_offset) for _ in "ab")
        part = expected([each for each in records if start <= each.offset < end], **wanted)
        assert expected(log.read(start, end=end, reverse=True, **wanted)) == part[::-1]
        assert expected(log.read(start, end=end, **wanted)) == part
    assert expected(log.read(**wanted)) == expected(records, **wanted)


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [pytest.param(at, marks=[pytest.mark.slow] * (at >= 6)) for at in range(40)]
)
def test_reads_agree_with_the_model_whatever_happens_to_the_log(seed, monkeypatch):
    rng = Random(seed)
    disk = SimDisk(rng)
    monkeypatch.setattr(scanner, "_RANGE_BYTES", rng.choice([1, 600]))
    monkeypatch.setattr(scanner, "_SAVE_BYTES", rng.choice([1, 1000]))
    monkeypatch.setattr(scanner, "_MAX_INDEXES", rng.choice([2, 64]))
    config = replace(SMALL, keys=rng.choice([None, RING]), fsync=rng.choice(["always", "never"]))
    compaction = Compaction(min_dirty_ratio=0.0)
    for _ in range(8):
        log = opened(disk, config, compaction=compaction, compression=rng.choice([None, "zstd"]))
        disk.crash_before(rng.randrange(1, 250))
        with suppress(SimulatedCrash):
            for _ in range(3):
                for _ in range(rng.randrange(8)):
                    log.append_batch(some_records(rng))
                check(log, rng)
                if rng.random() < 0.2:
                    log.housekeep()
                if rng.random() < 0.2:
                    log.delete_before(rng.randint(0, log.end_offset))
            if rng.random() < 0.5:
                log.close()
        log._end_threads()
        disk.clear_hooks()
        disk.crash()


@pytest.mark.long
@pytest.mark.parametrize("keys", [None, RING], ids=["plain", "encrypted"])
@pytest.mark.parametrize(("batch", "is_indexed_at_once"), [(64, True), (16, False)])
def test_other_ranges_are_not_read_after_a_restart(disk, keys, batch, is_indexed_at_once):
    config, count = LogConfig(segment_bytes=2 << 20, keys=keys, fsync="never"), 7680
    with opened(disk, config) as log:
        for first in range(T, T + count, batch):
            log.append_batch(RecordData(bytes(1000), timestamp=first + at) for at in range(batch))
        if not is_indexed_at_once:
            assert not disk.exists(TIMES)
            assert not list(log.read(before=0))
    assert (struct.pack("<q", T) in disk.content(TIMES)) == (keys is None)
    assert not verify(disk, DIRECTORY, ring=keys)[0].findings
    for log in FollowedLog(disk, DIRECTORY, FixedClock(), keys), open_log(disk, config):
        with closing(log):
            disk.read_bytes = 0
            assert times(log, before=T) == []
            assert disk.read_bytes < 30_000
            assert times(log, T + 3000, T + 3002) == [T + 3000, T + 3001]
            assert disk.read_bytes < 500_000


def test_an_index_does_not_outlast_a_truncation(disk):
    with closing(open_log(disk)) as log:
        append(log, 1, 2, 3)
        assert times(log, 9) == []
    outdated = disk.content(TIMES)
    with closing(open_log(disk)) as log:
        assert times(log, 9) == []
        log.truncate(2)
        append(log, 9, 4)
        assert times(log, 9) == [9]
    # Release 0.2 leaves the file.
    disk.open(TIMES).write_at(0, [outdated])
    assert times(open_log(disk), 9) == [9]


def test_a_scan_does_not_look_at_batches_that_may_be_truncated_meanwhile(disk):
    log = open_log(disk, replace(SMALL, tail_cache_bytes=0))
    append(log, 1, 2, 3)
    log.advance_commit_floor(2)
    disk.flip_bit(SEGMENT, DATA_START + 2 * log.slice(1, 1)[0].size_bytes, 0)
    assert log.scan(0, 2, ReadFilter(0)).offset == 2


def test_a_deletion_during_a_read_backwards_ends_it_at_the_new_start(disk, monkeypatch):
    with opened(disk) as log:
        for _ in range(3):
            log.append(b"")
        look = scanner.Scanner._look
        monkeypatch.setattr(
            scanner.Scanner, "_look", lambda *given: log.delete_before(1) or look(*given)
        )
        assert [each.offset for each in log.read(reverse=True, since=0)] == [2, 1]


def test_batches_that_a_power_failure_can_undo_are_not_in_the_file(disk, monkeypatch):
    monkeypatch.setattr(scanner, "_SAVE_BYTES", 1)
    log = open_log(disk, replace(SMALL, fsync="never"))
    append(log, 1, 2)
    assert times(log, 2) == [2]
    assert not disk.exists(TIMES)


def test_a_damaged_index_is_rebuilt_and_a_failed_write_is_harmless(disk):
    with closing(open_log(disk)) as log:
        append(log, *range(30))
        disk.fail_at(1)
        assert times(log, 4, 6) == [4, 5]
    intact = disk.content(TIMES)
    for byte_position in range(0, len(intact), 11):
        disk.flip_bit(TIMES, byte_position, 3)
        with closing(open_log(disk)) as log:
            assert times(log, 4, 6) == [4, 5]
        assert disk.content(TIMES) == intact


def test_damage_is_reported_and_reads_are_right_after_repair_and_restore(disk):
    rng = Random(1)
    with opened(disk) as log:
        for _ in range(30):
            log.append_batch(some_records(rng))
        list(log.read(since=0))
    back_up_log(disk, DIRECTORY, "backup", FixedClock())
    restored = disk.copy()
    restored.remove_directory(DIRECTORY)
    restore_log(restored, "backup", DIRECTORY)
    disk.flip_bit(SEGMENT, DATA_START + 81, 0)
    with pytest.raises(Corrupt), opened(disk) as log:
        list(log.read(contains="x"))
    repair(disk, DIRECTORY, FixedClock())
    for each in disk, restored:
        with opened(each) as log:
            log.append_batch(some_records(rng))
            check(log, rng)


def test_indexes_are_removed_with_their_segments(disk):
    with opened(disk, compaction=Compaction(min_dirty_ratio=0.0)) as log:
        disk.open(f"{DIRECTORY}/{999:020d}.times", create=True).close()
        for remove in log.housekeep, lambda: log.delete_before(log.end_offset):
            for _ in range(20):
                log.append(bytes(300), key="k")
            list(log.read(since=0))
            assert disk.exists(TIMES)
            remove()
            assert not lone_time_indexes(disk.list_directory(DIRECTORY))
        assert not disk.exists(TIMES)


def test_a_batch_keeps_its_versions_and_is_split_if_it_would_grow_too_much(monkeypatch):
    records = [RecordData(b"", b"k", timestamp=at) for at in range(100)]
    batch = Draft.of(encode_body(records) + encode_versions(range(100)), 100).stamp(1, 1, 0, 0)
    assert matching.matching(batch, ReadFilter(0, 100, b"k"))[0] is batch
    monkeypatch.setattr(matching, "MAX_BODY_BYTES", len(batch.body))
    parts = list(iterate_batches(join_batches(matching.matching(batch, ReadFilter(1)))))
    found = [each for part in parts for each in decode_versioned(part.header, part.body, 0)]
    assert [(each.offset, each.version) for each in found] == [(at, at) for at in range(1, 100)]
    assert [each.header.record_count for each in parts] == [50, 50]


async def test_readers_for_asyncio_and_followers_filter_new_records(tmp_path):
    async with await quorumlog.open_async(tmp_path) as log:
        with quorumlog.follow(tmp_path) as follower:
            own, other = (each.read(end=3, follow=True, since=5) for each in (log, follower))
            for time in 1, 5:
                await log.append(bytes(600_000), timestamp=time)
            assert (await anext(own)).offset == next(other).offset == 1
            await log.append(bytes(600_000), timestamp=2)
            assert [each async for each in own] == list(other) == []
            assert [each.offset async for each in log.read(reverse=True, before=2)] == [0]


@pytest.mark.parametrize(
    "wrong",
    [{"since": "2013"}, {"since": 2, "before": 1}, {"key": 1}, {"contains": bytes(1025)}],
)
def test_a_wrong_filter_is_refused_by_the_call(disk, wrong):
    with opened(disk) as log, pytest.raises(InvalidArgument, match=next(iter(wrong))):
        log.read(**wrong)
