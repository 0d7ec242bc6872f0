"""Position files lead to single records, and never to other ones than the batches have."""

import errno
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from random import Random

import pytest

import quorumlog
from quorumlog import Compaction
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.errors import Corrupt, OffsetOutOfRange
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import TRANSACTIONAL, Batch, Draft, gap_batch
from quorumlog.log.format.records import encode_body, encode_versions
from quorumlog.log.inspection.inventory import take_inventory
from quorumlog.log.key_index.reading import EncodedRecords, read_entries
from quorumlog.log.key_index.store import Entry
from quorumlog.log.key_index.versions import with_versions
from quorumlog.log.positions.file import HEAD_BYTES, ROW_BYTES, encode_rows
from quorumlog.log.positions.writer import PositionWriter
from quorumlog.log.segments.segment import DATA_START
from quorumlog.types import RecordData
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import DIRECTORY, open_log

CONFIG = LogConfig(tail_cache_bytes=0, fsync="never")
ENCRYPTED = replace(CONFIG, keys=quorumlog.KeyRing.generate("one"))
SEGMENT, FILE = (f"{DIRECTORY}/{1:020d}.{suffix}" for suffix in ("log", "positions"))


@pytest.fixture
def disk():
    return SimDisk(Random(1))


def add(log, draft, time_ms=0):
    time_ms = time_ms or log.last_timestamp_ms + 1
    log.append([draft.stamp(log.next_index, 1, log.end_offset, time_ms)])


def fill(log, count=400, per_batch=100, *, time_ms=0, level=None, commits=True):
    for _ in range(count // per_batch):
        offsets = range(log.end_offset, log.end_offset + per_batch)
        body = encode_body([RecordData(Random(n).randbytes(100) * 2, b"key") for n in offsets])
        add(log, with_versions(Draft.of(body, per_batch), body, offsets, level), time_ms)
    if commits:
        log.advance_commit_floor(log.last_index)
    log.flush()
    return log


def write(log, writer=None):
    writer = writer or PositionWriter(log)
    assert not all(writer.step() for _ in range(1000))
    return writer


def read(log, offsets):
    return [*chain.from_iterable(read_entries(log, [Entry(-1, each, False) for each in offsets]))]


def scan(log):
    records = EncodedRecords()
    for batch in log.batches(log.start_index):
        if not batch.header.kind:
            records.add(batch.header, batch.body, log.start_offset)
    return [*records.encoded]


def check(log):
    records = scan(log)
    for step in (1, -1, 7, -151):
        assert read(log, [offset for _, offset, _, _ in records[::step]]) == records[::step]


def has_all_rows(log):
    return all(log.records_at([each[1]]) == {each[1]: each} for each in scan(log))


def names(disk, suffix):
    return [name[:20] for name in disk.list_directory(DIRECTORY) if name.endswith(suffix)]


@pytest.mark.parametrize("per_batch", [1, 2, 100, 1000])
def test_a_read_costs_what_its_records_cost(disk, per_batch):
    log = fill(open_log(disk, CONFIG), 2000, per_batch)
    write(log)
    log.close()
    log = open_log(disk, CONFIG)
    check(log)
    disk.read_bytes = disk.calls["read"] = 0
    records = read(log, range(0, 2000, 200))
    assert disk.read_bytes == sum(len(each[0]) + ROW_BYTES for each in records)
    assert disk.calls["read"] == 20
    read(log, range(500, 400, -2))
    assert disk.calls["read"] == 22
    assert isinstance(log.records_at(range(64))[0], Batch) == (per_batch >= 100)


@pytest.mark.parametrize(("config", "level"), [(CONFIG, 3), (ENCRYPTED, None)])
def test_rows_lead_to_a_whole_batch_that_is_compressed_or_encrypted(disk, config, level):
    log = fill(open_log(disk, config), per_batch=2, level=level)
    write(log)
    check(log)
    disk.read_bytes = 0
    assert isinstance(log.records_at([77])[77], Batch)
    assert disk.read_bytes < 600


def test_compressed_and_plain_batches_may_alternate(disk):
    log = open_log(disk, CONFIG)
    for level in [None, 3] * 50:
        fill(log, 3, 3, level=level)
    write(log)
    check(log)
    assert {*map(type, log.records_at(range(10)).values())} == {tuple, Batch}


def test_an_encrypted_segment_has_and_accepts_no_row_of_a_record(disk):
    log = fill(open_log(disk, ENCRYPTED))
    write(log)
    rows = disk.content(FILE)[HEAD_BYTES:]
    assert rows[: 100 * ROW_BYTES] == rows[:ROW_BYTES] * 100
    batch, segment = log.batch_at(0), log.segments()[0].segment
    plain = replace(segment.header, key=None)
    ((at, rows),) = encode_rows([batch], DATA_START, plain, segment.located.seed)
    disk.open(FILE).write_at(at, [rows])
    disk.open(SEGMENT).write_at(DATA_START + len(batch.head), [batch.body])
    with pytest.raises(Corrupt):
        read(log, [5])


def test_unusual_batches_are_read_as_a_scan_reads_them(disk):
    log = open_log(disk, CONFIG)
    body = encode_body([RecordData(None), RecordData(bytes(20_000), b"key"), RecordData(b"")])
    for each in (body + encode_versions([7]), encode_versions([7]) + body, body):
        add(log, Draft.of(each, 3))
    add(log, Draft.of(body + encode_versions([2**63]), 3))
    add(log, replace(Draft.of(body, 3), flags=TRANSACTIONAL))
    for count in (2, 500):
        log.append([gap_batch(log.next_index, 3, log.end_offset, count, 1, log.last_timestamp_ms)])
        fill(log, 100)
    write(log)
    check(log)
    assert not log.positions.records_at([12])
    assert not log.positions.suspects
    assert read(log, [15, 200]) == []
    assert [*read_entries(log, [Entry(42, 7, False)])] == [[(*scan(log)[7][:3], 42)]]


def test_small_batches_from_before_the_key_index_keep_their_missing_versions(disk):
    log = open_log(disk, CONFIG)
    add(log, Draft.of(encode_body([RecordData(b"old", b"key")]), 1))
    write(fill(log, per_batch=1))
    assert has_all_rows(log)


def test_no_flipped_bit_changes_a_result_and_each_is_rewritten(disk):
    log = fill(open_log(disk, CONFIG), 200)
    writer, records, intact = write(log), scan(log), disk.content(FILE)
    for bit in range(8 * ROW_BYTES):
        disk.flip_bit(FILE, HEAD_BYTES + 50 * ROW_BYTES + bit // 8, bit % 8)
        for offsets in ([50], [50, 52], [48, 50], [52, 50, 48]):
            assert read(log, offsets) == [records[each] for each in offsets]
        write(log, writer)
        assert disk.content(FILE) == intact


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize("damage", ["removed", "cut", "zeros", "shifted", "empty"])
def test_a_damaged_file_is_written_again(disk, damage, is_known):
    log = fill(open_log(disk, CONFIG), 1000)
    log.roll()
    log.flush()
    writer, intact = write(log), disk.content(FILE)
    head, rows = intact[:HEAD_BYTES], intact[HEAD_BYTES:]
    contents = {"cut": intact[:999], "zeros": head + bytes(len(rows)), "empty": b""}
    disk.open(FILE).truncate(0)
    disk.open(FILE).write_at(0, [contents.get(damage, head + rows[ROW_BYTES:])])
    if damage == "removed":
        disk.remove(FILE)
    if not is_known:
        log.close()
        log, writer = open_log(disk, CONFIG), None
    check(log)
    write(log, writer)
    assert disk.content(FILE) == intact
    assert has_all_rows(log)


@pytest.mark.parametrize("has_rows", [False, True])
@pytest.mark.parametrize("per_batch", [1, 100])
def test_a_corrupt_record_is_reported_and_gets_no_new_checksum(disk, has_rows, per_batch):
    log = fill(open_log(disk, CONFIG), 400, per_batch)
    if has_rows:
        write(log)
    disk.flip_bit(SEGMENT, disk.content(SEGMENT).index(Random(250).randbytes(100)), 0)
    for _ in range(2):
        with pytest.raises(Corrupt):
            read(log, [250])
        assert not write(log).is_due


def test_rows_of_lost_batches_do_not_count_for_equal_records_in_their_place(disk):
    other = SimDisk(Random(2))
    write(fill(open_log(other, CONFIG), time_ms=1))
    log = fill(open_log(disk, CONFIG), time_ms=2)
    disk.open(FILE, create=True).write_at(0, [other.content(FILE)])
    check(log)
    write(log)
    assert has_all_rows(log)


def test_rows_count_only_for_batches_that_cannot_be_truncated(disk):
    log = fill(fill(open_log(disk, CONFIG)), commits=False)
    log.advance_commit_floor(log.last_index)
    write(log)
    disk.kill()
    log = open_log(disk, CONFIG)
    log.advance_commit_floor(4)
    read(log, [0])
    writer = write(log)
    log.truncate(5)
    check(fill(log, time_ms=99))
    write(log, writer)
    assert has_all_rows(log)


@pytest.mark.parametrize("seed", range(15))
def test_power_failures_and_disk_errors_change_no_result(seed):
    rng = Random(seed)
    disk, config = SimDisk(rng), replace(CONFIG, segment_bytes=150_000)
    for time_ms in range(1, 7):
        log = open_log(disk, config)
        check(fill(log, 200, 50, time_ms=time_ms))
        rng.choice([disk.crash_before, disk.fail_at])(rng.randint(1, 12))
        with suppress(SimulatedCrash):
            write(log)
            check(log)
            disk.clear_hooks()
            if rng.random() < 0.3:
                log.sync()
            elif rng.random() < 0.5 and disk.exists(FILE):
                disk.open(FILE).sync()
        disk.crash()


def test_rows_wait_for_space(disk):
    log = fill(open_log(disk, CONFIG))
    disk.capacity_bytes = len(disk.content(SEGMENT)) * 21 // 20
    writer = write(log)
    assert not disk.exists(FILE)
    disk.capacity_bytes = None
    disk.fail_at(2, errno.ENOSPC)
    write(log, writer)
    assert not has_all_rows(log)
    write(log, writer)
    assert has_all_rows(log)
    assert not writer.is_due


def test_a_segment_of_mostly_removed_records_has_no_file(disk):
    log = open_log(disk, CONFIG)
    log.append([gap_batch(1, 1, 0, 10**9, 1, 1)])
    write(fill(log))
    check(log)
    assert not disk.exists(FILE)
    disk.open(FILE, create=True).close()
    log.roll()
    log.flush()
    write(log)
    assert not disk.exists(FILE)


def test_files_go_with_their_segments(disk):
    log = fill(open_log(disk, replace(CONFIG, segment_bytes=2500)), 500, 10)
    disk.open(f"{DIRECTORY}/{999:020d}.positions", create=True).close()
    write(log)
    check(log)
    log.advance_start(95)
    log.flush()
    assert log.remove_deleted() == 9
    assert names(disk, ".positions") == names(disk, ".log")[:-1]
    with pytest.raises(OffsetOutOfRange):
        read(log, [96, 94])


@pytest.mark.parametrize("has_spare", [False, True])
def test_a_file_stays_open_only_with_spare_handles(disk, has_spare):
    log = fill(open_log(disk, CONFIG))
    write(log)
    disk.spare_handles = has_spare
    read(log, [1])
    disk.calls["open"] = 0
    read(log, [2])
    assert disk.calls["open"] == (0 if has_spare else 2)


def test_an_embedded_log_writes_the_rows_again_after_compaction(tmp_path):
    options = {"key_index": True, "compaction": Compaction(min_dirty_ratio=0, max_lag_s=0)}
    for step in (1, 3):
        with quorumlog.open(tmp_path, **options) as log:
            log.append_keyed([(b"%d" % n, bytes(400)) for n in range(0, 300, step)])
            log.housekeep()
            check(log._source)
        with quorumlog.open(tmp_path) as log:
            assert len(scan(log._source)) == 300
            assert has_all_rows(log._source)
    assert ".positions" not in str(take_inventory(SystemDisk(), str(tmp_path)).findings)
