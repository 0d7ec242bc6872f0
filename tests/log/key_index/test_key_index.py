"""The key index of a log: its stores, embedded logs with versions, and what damage does to it."""

import asyncio
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest

import quorumlog
from quorumlog import ABSENT, PRESENT, Appended, Compaction, RecordData, VersionedRecord
from quorumlog.embedded import EmbeddedLog
from quorumlog.errors import (
    ConditionFailed,
    Corrupt,
    DiskFull,
    InvalidArgument,
    InvalidBatch,
    QueryConflict,
    RecordIdReused,
)
from quorumlog.eventstore import EventStore, NewEvent, Query
from quorumlog.log._pb.record_pb2 import RecordBatch
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.loops import key_index
from quorumlog.log.format.records import check_records, encode_body, encode_record, encode_versions
from quorumlog.log.key_index.store import (
    Changes,
    Covered,
    Entry,
    KeyStore,
    MemoryKeyStore,
    Removals,
)
from quorumlog.types import MAX_RECORD_BYTES, Index, Offset
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import FixedClock
from support.key_indexes import entries_in, opened
from support.waiting import wait_for

ID = "quorumlog-id"


def run_in(path: Path) -> Path:
    (run,) = path.glob("keys-*.run")
    return run


@pytest.fixture(params=["memory", "runs"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[KeyStore]:
    kinds: dict[str, Callable[[], KeyStore]] = {
        "memory": MemoryKeyStore,
        "runs": lambda: opened(tmp_path / "keys"),
    }
    store = kinds[request.param]()
    yield store
    store.close()


def entry(version: int, offset: int, *, tombstone: bool = False) -> Entry:
    return Entry(version, Offset(offset), tombstone)


def write(store: KeyStore, key: bytes, *entries: Entry, last_index: int = 1) -> None:
    changes = Changes([(key, each) for each in entries])
    store.write(changes, Covered(Index(last_index), b"id"))


def test_a_store_finds_the_records_of_a_key_from_any_version(store: KeyStore) -> None:
    write(store, b"a", *(entry(number, 2 * number) for number in range(5)))
    write(store, b"b", entry(0, 1, tombstone=True))
    assert store.entries(b"a", 0, 2, 2, reverse=False) == [entry(2, 4), entry(3, 6)]
    assert store.entries(b"a", 0, 2, 9, reverse=True) == [entry(2, 4), entry(1, 2), entry(0, 0)]
    assert store.entries(b"a", 3, 0, 9, reverse=False) == [entry(2, 4), entry(3, 6), entry(4, 8)]
    assert store.newest(b"a", 0) == entry(4, 8)
    assert store.newest(b"a", 9) is None
    assert store.newest(b"b", 0) == entry(0, 1, tombstone=True)
    assert store.newest(b"", 0) is None


def test_versions_that_begin_again_replace_those_of_deleted_records(store: KeyStore) -> None:
    write(store, b"a", entry(0, 0), entry(1, 1), entry(2, 2))
    write(store, b"a", entry(0, 7))
    assert store.newest(b"a", 5) == entry(0, 7)
    assert store.entries(b"a", 5, 0, 9, reverse=False) == [entry(0, 7)]


def test_a_store_knows_where_records_were_deleted_until_they_are_erased(store: KeyStore) -> None:
    def suspects() -> list[int]:
        return [each for each in range(8) if store.may_have_deleted(range(each, each + 1))]

    write(store, b"a", entry(0, 0), entry(1, 2), entry(2, 3))
    assert suspects() == list(range(8))
    truncation = Changes(first_versions={b"a": 2}, tracks_deleted=True, holes=[range(5, 7)])
    store.write(truncation, Covered(Index(2), b"id"))
    store.forget_deleted(2, with_holes=False)
    assert suspects() == list(range(8))
    store.forget_deleted(2, with_holes=True)
    assert suspects() == [0, 2, 5, 6]
    tombstone = Changes()
    tombstone.add(b"a", entry(3, 7, tombstone=True))
    store.write(tombstone, Covered(Index(3), b"id"))
    store.forget_deleted(3, with_holes=False)
    assert suspects() == [3, 5, 6]
    store.forget_deleted(4, with_holes=True)
    assert suspects() == []


def test_a_store_lists_keys_by_prefix_in_pages(store: KeyStore) -> None:
    for key in (b"", b"a", b"ab", b"ab\xff", b"b", b"ab\0"):
        write(store, key, entry(0, 0), entry(1, 1))
    assert store.keys(b"", None, 9) == [b"", b"a", b"ab", b"ab\0", b"ab\xff", b"b"]
    assert store.keys(b"ab", None, 2) == [b"ab", b"ab\0"]
    assert store.keys(b"ab", b"ab\0", 9) == [b"ab\xff"]
    assert store.keys(b"c", None, 9) == []


def test_a_store_finds_a_record_id_between_ids_that_it_did_not_find(store: KeyStore) -> None:
    known: dict[bytes, Offset] = {}
    for new in (b"c", b"e", b"a", b"d", b"b"):
        known[new] = Offset(len(known))
        store.write(Changes(record_ids=[(new, known[new])]), Covered(Index(len(known)), b"id"))
        for record_id in (b"a", b"b", b"c", b"d", b"e", b"f", b"e", b"d", b"c", b"b", b"a"):
            assert store.offset_of(record_id) == known.get(record_id)


def test_a_store_keeps_all_changes_of_a_large_write(store: KeyStore) -> None:
    entries = [entry(number, number) for number in range(2 * 256 + 2 * 16 + 3)]
    ids = [(b"%d" % (each.offset // 2), each.offset) for each in entries]
    store.write(Changes([(b"a", each) for each in entries], ids), Covered(Index(1), b"id"))
    assert store.entries(b"a", 0, 0, 1000, reverse=False) == entries
    assert {record_id: store.offset_of(record_id) for record_id, _ in ids} == dict(ids)


def test_a_store_forgets_what_is_deleted(store: KeyStore) -> None:
    write(store, b"a", entry(0, 0), entry(1, 9))
    write(store, b"b", entry(0, 1))
    store.write(Changes(record_ids=[(b"x", Offset(1)), (b"y", Offset(9))]), Covered(Index(7), b"h"))
    store.forget_before(5)
    assert store.entries(b"a", 0, 0, 9, reverse=False) == [entry(1, 9)]
    assert store.keys(b"", None, 9) == [b"a"]
    assert (store.offset_of(b"x"), store.offset_of(b"y")) == (None, 9)
    assert store.covered() == Covered(Index(7), b"h")
    store.clear()
    assert store.covered().last_index == 0
    assert store.newest(b"a", 0) is None


def test_a_store_forgets_what_compaction_removes(store: KeyStore) -> None:
    write(store, b"a", entry(0, 0), entry(1, 2), entry(2, 4))
    write(store, b"b", entry(0, 1, tombstone=True))
    store.write(Changes(record_ids=[(b"x", Offset(0)), (b"y", Offset(4))]), Covered(Index(7), b"h"))
    last_offsets = {b"a": Offset(2), b"b": Offset(1), b"unknown": Offset(3)}
    store.forget_compacted(Removals(last_offsets, [(b"x", Offset(0)), (b"y", Offset(2))]))
    assert store.entries(b"a", 0, 0, 9, reverse=False) == [entry(2, 4)]
    assert store.keys(b"", None, 9) == [b"a"]
    assert (store.offset_of(b"x"), store.offset_of(b"y")) == (None, 4)


def test_versions_begin_again_in_a_store_that_still_has_the_removed_tombstone(
    store: KeyStore,
) -> None:
    write(store, b"a", entry(5, 0, tombstone=True))
    write(store, b"a", entry(0, 7), last_index=2)
    assert store.newest(b"a", 0) == entry(0, 7)


def test_an_index_that_missed_a_removed_tombstone_is_rebuilt(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"a", b"1"), (b"b", b"1")])
        assert [*log.list_keys()] == [b"a", b"b"]
    at_once = Compaction(min_dirty_ratio=0, max_lag_s=0, tombstone_delay_s=0)
    with quorumlog.open(tmp_path, compaction=at_once) as log:
        log.append(None, key=b"a")
        log.housekeep()
        log.housekeep()
        assert [record.key for record in log.read()] == [b"b"]
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert [*log.list_keys()] == [b"b"]


@pytest.mark.parametrize("seed", range(5))
def test_a_store_answers_as_the_one_in_memory(seed: int, store: KeyStore) -> None:
    rng = Random(seed)
    model = MemoryKeyStore()
    next_versions = {b"a": 0, b"ab": 0, b"b": 0}
    offset = start = 0
    for number in range(1, 60):
        changes = [Changes(), Changes()]
        for _ in range(rng.randint(1, 5)):
            key = rng.choice(list(next_versions))
            new = entry(next_versions[key], offset, tombstone=rng.random() < 0.1)
            for each in changes:
                each.add(key, new)
                each.record_ids.append((b"%d" % offset, Offset(offset)))
            next_versions[key] += 1
            offset += 1
        if rng.random() < 0.2:
            key = rng.choice(list(next_versions))
            newest = max([each[1].version for each in changes[0].entries if each[0] == key] or [0])
            for each in changes:
                each.first_versions[key] = max(newest, each.first_versions.get(key, 0))
        if rng.random() < 0.1:
            start = offset - 1
            for key in next_versions:
                newest_entry = model.newest(key, start)
                if newest_entry is None and all(key != each for each, _ in changes[0].entries):
                    next_versions[key] = 0
        covered = Covered(Index(number), b"id")
        for target, each in zip((model, store), changes, strict=True):
            target.write(each, covered)
        assert store.covered() == covered
        key, version, limit = rng.choice(list(next_versions)), rng.randint(0, 50), rng.randint(1, 9)
        for reverse in (False, True):
            arguments = key, start, version, limit
            assert store.entries(*arguments, reverse=reverse) == model.entries(
                *arguments, reverse=reverse
            )
        assert store.newest(key, start) == model.newest(key, start)
        assert store.keys(b"a", None, limit) == model.keys(b"a", None, limit)
        assert store.offset_of(b"%d" % (offset // 2)) == offset // 2


def versions(log: EmbeddedLog, key: bytes) -> list[int]:
    return [record.version for record in log.read_key(key)]


def test_each_key_has_its_own_versions(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        appended = log.append_keyed([(b"a", b"1"), b"no key", (b"b", b"1"), (b"a", b"2")])
        assert appended == (0, (0, 0, 1), False)
        log.append(b"3", key=b"a", headers={"h": b"1"})
        assert [record.value for record in log.read_key(b"a", 1)] == [b"2", b"3"]
        assert [record.value for record in log.read_key(b"a", reverse=True)] == [b"3", b"2", b"1"]
        newest = log.newest(b"a")
        assert newest == VersionedRecord(
            Offset(4), b"3", b"a", {"h": b"1"}, newest.timestamp_ms if newest else 0, 2
        )
        assert log.newest(b"c") is None
        assert list(log.list_keys()) == [b"a", b"b"]
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert versions(log, b"a") == [0, 1, 2]


def test_an_append_reports_every_condition_that_is_not_met(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"a", b"1"), (b"gone", b"1"), (b"gone", None)])
        with pytest.raises(ConditionFailed) as caught:
            log.append_keyed(
                [(b"a", b"2")], expected={b"a": ABSENT, b"b": 3, b"c": PRESENT, b"gone": ABSENT}
            )
        assert caught.value.failed == (
            (b"a", "absent", 0),
            (b"b", 3, None),
            (b"c", "present", None),
        )
        assert log.append_keyed([(b"a", b"2")], expected={b"a": 0, b"gone": 1}).versions == (1,)


def test_a_repeated_append_returns_the_first_result(tmp_path: Path) -> None:
    records = [RecordData(b"1", b"a", {ID: b"x"}), RecordData(b"2", b"a", {ID: b"y"})]
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert log.append_keyed(records, expected={b"a": ABSENT}) == (0, (0, 1), False)
        assert log.append_keyed(records, expected={b"a": ABSENT}) == (0, (0, 1), True)
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert log.append_keyed(records) == (0, (0, 1), True)
        for other in ([*records[:1], RecordData(b"3", b"a")], records[::-1]):
            with pytest.raises(RecordIdReused):
                log.append_keyed(other)
        assert log.end_offset == 2


def test_the_id_of_any_record_identifies_an_append(tmp_path: Path) -> None:
    records = [RecordData(b"1", b"a"), RecordData(b"2", b"a", {ID: b"x"})]
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append(b"before")
        assert log.append_keyed(records) == (1, (0, 1), False)
        assert log.append_keyed(records) == (1, (0, 1), True)


def test_concurrent_appends_to_different_keys_all_succeed(tmp_path: Path) -> None:
    def append(log: EmbeddedLog, number: int) -> None:
        key = b"%d" % number
        for version in range(3):
            log.append_keyed([(key, b"v")], expected={key: version - 1 if version else ABSENT})

    with quorumlog.open(tmp_path, key_index=True) as log, ThreadPoolExecutor(16) as threads:
        list(threads.map(partial(append, log), range(50)))
        assert all(versions(log, b"%d" % number) == [0, 1, 2] for number in range(50))


def test_one_of_several_appends_with_the_same_condition_succeeds(tmp_path: Path) -> None:
    def append(log: EmbeddedLog, number: int) -> bool:
        try:
            log.append_keyed([(b"a", b"%d" % number)], expected={b"a": ABSENT})
        except ConditionFailed:
            return False
        return True

    with quorumlog.open(tmp_path, key_index=True) as log, ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(partial(append, log), range(20))) == 1


def test_an_existing_log_can_get_an_index(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path) as log:
        log.append_batch([(b"a", b"1"), (b"b", b"1"), (b"a", b"2")])
        with pytest.raises(InvalidArgument, match="key_index=True"):
            log.newest(b"a")
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert versions(log, b"a") == [0, 1]
        assert log.append_keyed([(b"a", b"3")], expected={b"a": 1}).versions == (2,)
    with quorumlog.open(tmp_path) as log:
        log.append(b"4", key=b"a")
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert versions(log, b"a") == [0, 1, 2, 3]


def _deleted(path: Path) -> None:
    path.unlink()


def _garbage(path: Path) -> None:
    path.write_bytes(b"garbage" * 1000)


def _truncated(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1000])


def _zeros_within(path: Path) -> None:
    content = path.read_bytes()
    path.write_bytes(content[:100] + bytes(4096) + content[4196:])


def _wrong_value(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"\0k7\0", b"\0k8\0"))


def _other_format(path: Path) -> None:
    path.write_bytes(b"QLR\x63" + path.read_bytes()[4:])


@pytest.mark.long
@pytest.mark.parametrize(
    "damage", [_deleted, _garbage, _truncated, _zeros_within, _wrong_value, _other_format]
)
def test_a_damaged_index_is_built_again(damage: Callable[[Path], None], tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        for number in range(300):
            log.append_keyed([(b"%d" % (number % 100), b"v")])
        assert versions(log, b"7") == [0, 1, 2]
    damage(run_in(tmp_path))
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert log.append_keyed([(b"7", b"v")], expected={b"7": 2}).versions == (3,)
        assert versions(log, b"7") == [0, 1, 2, 3]
        assert len(list(log.list_keys())) == 100


def test_a_read_by_key_reports_a_damaged_record(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"a", b"intact")])
        log.append_keyed([(b"b", b"x")])
        assert versions(log, b"a") == [0]
    with quorumlog.open(tmp_path, key_index=True) as log:
        (segment,) = (Path(each.path) for each in log._source._layout.segments)
        segment.write_bytes(segment.read_bytes().replace(b"intact", b"broken"))
        with pytest.raises(Corrupt, match=segment.name):
            versions(log, b"a")


def test_the_index_of_another_log_is_not_used(tmp_path: Path) -> None:
    for name, count in (("one", 5), ("two", 3)):
        with quorumlog.open(tmp_path / name, key_index=True) as log:
            log.append_keyed([(b"a", b"%d" % number) for number in range(count)])
            assert len(versions(log, b"a")) == count
    run_in(tmp_path / "two").unlink()
    shutil.copy(run_in(tmp_path / "one"), tmp_path / "two")
    with quorumlog.open(tmp_path / "two", key_index=True) as log:
        assert versions(log, b"a") == [0, 1, 2]


def test_versions_survive_compaction_and_a_new_index(tmp_path: Path) -> None:
    compaction = Compaction(min_dirty_ratio=0, max_lag_s=0, tombstone_delay_s=1000)
    settings = {"compaction": compaction, "segment_bytes": 1024, "key_index": True}
    with quorumlog.open(tmp_path, **settings) as log:  # type: ignore[arg-type]
        for number in range(60):
            log.append_keyed([(b"a", b"%d" % number), (b"%d" % number, b"x" * 20)])
        log.housekeep()
        before = versions(log, b"a")
        assert before[-1] == 59
        assert len(before) < 5
    run_in(tmp_path).unlink()
    with quorumlog.open(tmp_path, **settings) as log:  # type: ignore[arg-type]
        assert versions(log, b"a") == before
        assert log.append_keyed([(b"a", b"")], expected={b"a": 59}).versions == (60,)


def test_versions_survive_the_deletion_of_older_records(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True, segment_bytes=1024) as log:
        for _ in range(40):
            log.append_keyed([(b"a", b"x" * 50)])
        log.append_keyed([(b"b", b"x")])
        log.delete_before(30)
        assert versions(log, b"a") == list(range(30, 40))
    run_in(tmp_path).unlink()
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert versions(log, b"a") == list(range(30, 40))
        log.delete_before(40)
        assert log.newest(b"a") is None
        assert list(log.list_keys()) == [b"b"]
        assert log.append_keyed([(b"a", b"")], expected={b"a": ABSENT}).versions == (0,)


def test_a_read_by_key_skips_records_that_are_deleted_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = keyed_log(SimDisk(Random(1)), MemoryKeyStore())
    for _ in range(40):
        log.append_keyed([(b"a", b"x" * 500)])
    read = log._source.batches_at

    def delete_and_read(*arguments: list[int]) -> object:
        log.delete_before(30)
        return read(*arguments)

    monkeypatch.setattr(log._source, "batches_at", delete_and_read)
    assert versions(log, b"a") == list(range(30, 40))
    log.close()


def test_a_key_whose_records_are_deleted_is_absent_at_once() -> None:
    """The index does not have the records yet."""
    log = keyed_log(SimDisk(Random(1)), MemoryKeyStore())
    record = RecordData(b"1", b"a", {ID: b"x"})
    log.append_keyed([record, (b"a", b"2")])
    log.append_keyed([(b"b", b"")])
    log.delete_before(2)
    assert log.append_keyed([record], expected={b"a": ABSENT}) == (3, (0,), False)
    assert log.append_keyed([record]) == (3, (0,), True)
    assert versions(log, b"a") == [0]
    assert log.append_keyed([record]) == (3, (0,), True)
    log.close()


def test_appends_that_a_full_disk_refuses_use_no_version() -> None:
    disk = SimDisk(Random(1), capacity_bytes=100_000)
    log = keyed_log(disk, MemoryKeyStore())
    count = 0
    with suppress(DiskFull):
        while True:
            log.append_keyed([(b"a", b"x" * 500)])
            count += 1
    disk.capacity_bytes = 1_000_000
    assert log.append_keyed([(b"a", b"x")], expected={b"a": count - 1}).versions == (count,)
    log.close()


def test_an_event_that_a_full_disk_has_refused_matches_no_query() -> None:
    disk = SimDisk(Random(1), capacity_bytes=100_000)
    with keyed_log(disk, MemoryKeyStore()) as log:
        store, query = EventStore(log), Query(tags=["x"])
        with pytest.raises(DiskFull):
            store.append(None, NewEvent("." * 200_000, "a", tags=["x"]), unless=query)
        assert len(store.load(query)) == 0
        disk.capacity_bytes = 1_000_000
        store.append(None, NewEvent("", "a", tags=["x"]), unless=query)
        with pytest.raises(QueryConflict):
            store.append(None, NewEvent("", "a"), unless=query)


def test_a_read_by_key_returns_no_record_before_a_read_by_offset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = keyed_log(SimDisk(Random(1)), MemoryKeyStore())
    advance_commit_floor = log._source.advance_commit_floor
    seen = []

    def advance_and_read(index: int) -> None:
        advance_commit_floor(index)
        seen.append((len(versions(log, b"a")), len(list(log.read()))))

    monkeypatch.setattr(log._source, "advance_commit_floor", advance_and_read)
    log.append_keyed([(b"a", b"x")])
    assert seen == [(0, 0)]
    assert versions(log, b"a") == [0]
    log.close()


def test_a_truncation_in_the_place_of_a_refused_append_uses_no_version() -> None:
    disk = SimDisk(Random(1), capacity_bytes=100_000)
    log = keyed_log(disk, MemoryKeyStore())
    log.append_keyed([(b"a", b"x")] * 2)
    for _ in range(2):
        ticket = log._commits.submit(log._drafter.of_values([(b"b", bytes(100_000))]))
    with pytest.raises(DiskFull):
        log._commits.commit(ticket)
    disk.capacity_bytes = 1_000_000
    log.truncate_key(b"a", 1)
    assert log.append_keyed([(b"b", b"x")], expected={b"b": ABSENT}).versions == (0,)
    log.close()


def test_appends_advance_an_index_whose_thread_is_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.embedded.keyed._MAX_HELD_RECORDS", 10)
    log = keyed_log(SimDisk(Random(1)), MemoryKeyStore())
    held = []
    for number in range(50):
        assert log.append_keyed([(b"a", b"x")]).versions == (number,)
        held.append(log._commits.keyed.recent.held_records)
    assert max(held) == 11
    log.close()


def keyed_log(disk: SimDisk, store: KeyStore) -> EmbeddedLog:
    config = LogConfig(segment_bytes=2048, tail_cache_bytes=1000)
    log = EmbeddedLog(disk, "data", config, FixedClock(), open_key_store=lambda: store)
    # After a crash, the thread would continue to read.
    assert log._keyed is not None
    log._keyed._thread.stop()
    return log


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_versions_are_right_after_any_number_of_crashes(seed: int) -> None:
    """The model has the keys of all records. After a crash the index is as it was, or gone."""
    rng, disk = Random(seed), SimDisk(Random(seed))
    store = MemoryKeyStore()
    model: list[bytes] = []
    for _ in range(8):
        log = keyed_log(disk, store)
        # The last append before a crash may have succeeded.
        model += [record.key for record in log.read(len(model)) if record.key is not None]
        disk.crash_before(rng.randint(1, 60))
        try:
            for _ in range(40):
                keys = [b"%d" % rng.randrange(4) for _ in range(rng.randint(1, 3))]
                known = model.count(keys[0])
                expected = {keys[0]: known - 1 if known else ABSENT}
                appended = log.append_keyed([(key, b"v") for key in keys], expected=expected)
                assert appended.versions[0] == known
                model += keys
                with pytest.raises(ConditionFailed):
                    log.append_keyed([(keys[0], b"v")], expected=expected)
        except SimulatedCrash:
            pass
        disk.crash()
        if rng.random() < 0.3:
            store.clear()
    log = keyed_log(disk, store)
    model += [record.key for record in log.read(len(model)) if record.key is not None]
    for number in range(4):
        key = b"%d" % number
        assert versions(log, key) == list(range(model.count(key)))
    log.close()


def test_a_batch_of_a_keyed_log_is_compressed_at_the_level_of_the_log() -> None:
    records = [(b"%d" % number, b"%x" % number**9) for number in range(5000)]
    sizes = []
    for level in (1, 19):
        log = quorumlog.open(None, key_index=True, compression="zstd", compression_level=level)
        with log:
            assert log.append_keyed(records).versions == (0,) * 5000
            log.append(b"x" * 1000)
            batches = list(log._source.batches(1))
            sizes.append(len(batches[0].body))
            assert len(batches[1].body) < 100
            assert [(record.key, record.value) for record in log.read(end=5000)] == records
    assert sizes[1] < 0.95 * sizes[0]


def test_the_versions_count_towards_the_size_limit_of_a_compressed_batch() -> None:
    """A batch over the limit could be compressed, but not read."""
    value = b"x" * (MAX_RECORD_BYTES - 1)
    framing = len(encode_record(RecordData(value, b"a"))) - len(value)
    records = [(b"a", value[: MAX_RECORD_BYTES - framing])] * 4
    with quorumlog.open(None, key_index=True, compression="zstd") as log:
        with pytest.raises(InvalidArgument, match="with the versions of its keys"):
            log.append_keyed(records)
        log.append_keyed([*records[:3], (b"a", b"")])
        assert versions(log, b"a") == [0, 1, 2, 3]


def test_a_truncated_key_keeps_its_newest_record_and_its_versions(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"a", b"%d" % number) for number in range(6)])
        log.truncate_key(b"a", 4)
        log.truncate_key(b"a", 2)
        assert versions(log, b"a") == [4, 5]
        end = log._source.last_index
        for key, before_version in ((b"a", 4), (b"b", 7)):
            log.truncate_key(key, before_version)
        assert log._source.last_index == end, "a command that changes nothing is not written"
        log.truncate_key(b"a", 99)
        assert versions(log, b"a") == [5]
        assert len(list(log.read())) == 6
    run_in(tmp_path).unlink()
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert versions(log, b"a") == [5]
        assert log.append_keyed([(b"a", b"")], expected={b"a": 5}).versions == (6,)


@pytest.mark.parametrize("is_open", [True, False])
def test_a_truncation_ends_where_the_versions_begin_again(is_open: bool, tmp_path: Path) -> None:
    """All records of the key are deleted. The index adds everything at once, or step by step."""
    with quorumlog.open(tmp_path, key_index=is_open) as log:
        log.append_batch([(b"a", b"%d" % number) for number in range(6)])
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.truncate_key(b"a", 4)
        log.append_keyed([(b"b", b"")])
        log.delete_before(7)
        log.append_keyed([(b"a", b"new"), (b"a", b"newer")])
        assert versions(log, b"a") == [0, 1]
    run_in(tmp_path).unlink()
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert versions(log, b"a") == [0, 1]


def test_records_before_a_tombstone_are_not_found(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"a", b"1"), (b"a", None), (b"b", b"1")])
        assert versions(log, b"a") == [1]
        assert list(log.list_keys()) == [b"b"]
        log.append_keyed([(b"a", b"2")], expected={b"a": ABSENT})
        assert versions(log, b"a") == [1, 2]
        assert list(log.list_keys()) == [b"a", b"b"]


def test_all_records_are_read_with_their_versions(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"a", b"0"), b"no key", (b"a", b"1")])
        log.truncate_key(b"a", 1)
        log.append_keyed([(b"b", b"0"), (b"a", b"2")])
        assert [each.version for each in log.read_versioned()] == [0, -1, 1, 0, 2]
        assert [each.offset for each in log.read_versioned(1, end=4)] == [1, 2, 3]
        assert [each.offset for each in log.read_versioned(2, end=5, follow=True)] == [2, 3, 4]
        assert (log.version_at(b"a", 1), log.version_at(b"a", 9), log.version_at(b"c", 0)) == (
            1,
            3,
            0,
        )


async def test_concurrent_appends_of_tasks_share_a_flush() -> None:
    async with quorumlog.open_async(None, key_index=True) as log:
        appends = [log.append_keyed([(b"%d" % (number % 7), b"")]) for number in range(100)]
        outcomes = await asyncio.gather(
            *appends,
            log.append(b"", key=b"0"),
            *(log.append_keyed([(b"x", b"")], expected={b"x": ABSENT}) for _ in range(3)),
            return_exceptions=True,
        )
        assert outcomes[99] == (99, (14,), False)
        assert outcomes[100] == 100
        assert [type(each) for each in outcomes[101:]] == [
            Appended,
            ConditionFailed,
            ConditionFailed,
        ]
        assert [each.version async for each in log.read_key(b"0")] == list(range(16))
        assert [key async for key in log.list_keys(b"x")] == [b"x"]
        assert [each.offset async for each in log.read_versioned(90, end=95, follow=True)] == [
            *range(90, 95)
        ]
        newest = await log.newest(b"x")
        assert newest is not None
        assert newest.offset == 101
        record = RecordData(b"1", b"y", {ID: b"x"})
        first, second = await asyncio.gather(*(log.append_keyed([record]) for _ in range(2)))
        assert (first.is_duplicate, second) == (False, (first.offset, (0,), True))


@pytest.mark.slow
def test_a_log_can_be_closed_while_its_index_is_built(tmp_path: Path) -> None:
    """The next open continues."""
    with quorumlog.open(tmp_path) as log:
        for _ in range(5):
            log.append_batch([(b"%d" % number, b"v" * 100) for number in range(10_000)])
    quorumlog.open(tmp_path, key_index=True).close()
    with quorumlog.open(tmp_path, key_index=True) as log:
        assert versions(log, b"7") == [0, 1, 2, 3, 4]


def test_an_append_is_recognized_as_long_as_a_record_with_an_id_is_left(tmp_path: Path) -> None:
    compaction = Compaction(min_dirty_ratio=0, max_lag_s=0)
    records = [RecordData(b"1", b"a", {ID: b"x"}), RecordData(b"kept", b"b", {ID: b"y"})]
    with quorumlog.open(tmp_path, compaction=compaction, key_index=True) as log:
        log.append_keyed(records)
        log.append_keyed([(b"a", b"2")])
        log.housekeep()
        assert log.append_keyed(records) == (0, (-1, 0), True)
        # As a rebuilt index, it does not know the id of the removed record.
        assert log.append_keyed(records[:1]) == (3, (2,), False)


@pytest.mark.parametrize("by", ["housekeep", "opening", "scavenge", "thread"])
def test_expired_keys_leave_the_files_of_the_index(by, tmp_path, monkeypatch) -> None:
    def has_expired_key() -> bool:
        with suppress(FileNotFoundError):
            return any(b"expired" in run.read_bytes() for run in tmp_path.glob("*.run"))
        return True

    with quorumlog.open(tmp_path, key_index=True) as log:
        log.append_keyed([(b"expired", b"")])
        # A flush rewrites a small index. A larger one needs a purge.
        others = range(3000 if by in ("scavenge", "thread") else 1)
        log.append_keyed([(b"%032d" % number, b"") for number in others])
        count = len(list(log.list_keys()))
    assert has_expired_key()
    monkeypatch.setattr("quorumlog.embedded.keyed._IDLE_S", 0.01)
    monkeypatch.setattr("quorumlog.embedded.keyed._ADVANCE_S", 0.01 if by == "thread" else 3600)
    with quorumlog.open(tmp_path, key_index=True) as log:
        log.delete_before(1)
        if by == "housekeep":
            log.housekeep()
        elif by == "scavenge":
            EventStore(log).scavenge()
        elif by == "thread":
            wait_for("the purge", lambda: not has_expired_key())
    if by == "opening":
        quorumlog.open(tmp_path, key_index=True).close()
    assert not has_expired_key()
    assert entries_in(tmp_path) == count - 1


def test_an_index_is_not_used_for_a_copy_of_its_log_that_begins_earlier(tmp_path) -> None:
    ours, copy = tmp_path / "ours", tmp_path / "copy"
    with quorumlog.open(ours, key_index=True) as log:
        log.append_keyed([(b"a", b"1"), (b"b", b"2")])
        assert list(log.list_keys())
    shutil.copytree(ours, copy, ignore=shutil.ignore_patterns("*.run"))
    with quorumlog.open(ours, key_index=True) as log:
        log.delete_before(1)
        log.housekeep()
    for run in ours.glob("*.run"):
        shutil.copy(run, copy)
    with quorumlog.open(copy, key_index=True) as log:
        assert list(log.list_keys()) == [b"a", b"b"]


def test_versions_of_a_client_are_refused_and_ignored_if_they_do_not_fit(tmp_path: Path) -> None:
    body = encode_body([RecordData(b"1", b"a"), RecordData(b"2", b"a")]) + encode_versions([7])
    with pytest.raises(InvalidBatch, match="key_versions"):
        check_records(body, 2)
    at_once = Compaction(min_dirty_ratio=0, max_lag_s=0)
    with quorumlog.open(tmp_path, key_index=True, compaction=at_once) as log:
        # As release 0.1 stored it.
        log._commits.keyed, keyed = None, log._commits.keyed
        log._commits.commit(log._commits.submit(Draft.of(body, 2)))
        log._commits.keyed = keyed
        assert not log.housekeep().errors
        assert [(record.version, record.value) for record in log.read_key(b"a")] == [(1, b"2")]


def test_the_index_of_an_embedded_log_forgets_what_compaction_removes(tmp_path: Path) -> None:
    at_once = Compaction(min_dirty_ratio=0, max_lag_s=0, tombstone_delay_s=0)
    with quorumlog.open(tmp_path, key_index=True, compaction=at_once) as log:
        for number in range(20):
            log.append_keyed([RecordData(b"v", b"a", {ID: b"%d" % number})])
        log.append_keyed([(b"b", b"v"), (b"b", None)])
        log.housekeep()
        log.housekeep()
        assert log.append_keyed([(b"a", b"w"), (b"b", b"w")]).versions == (20, 0)
    with closing(opened(tmp_path)) as index:
        assert index.entries(b"a", 0, 0, 1, reverse=False)[0].version == 19
        assert [each for each in range(20) if index.offset_of(b"%d" % each) is not None] == [19]


def test_a_conflict_names_a_wrong_end_together_with_the_keys() -> None:
    with quorumlog.open(None, key_index=True) as log, pytest.raises(ConditionFailed) as refused:
        log.append_keyed([(b"a", b"v")], expected={b"a": 3}, expected_end=5)
    assert (refused.value.failed, refused.value.end) == (((b"a", 3, None),), (5, 0))


def test_a_keyed_record_without_its_offset_delta_is_an_invalid_batch():
    body = RecordBatch(records=[{"key": b"a"}, {"key": b"b"}], offset_deltas=[3])
    with pytest.raises(InvalidBatch, match="only 1 offset deltas"):
        key_index.keyed_records(body.SerializeToString())
