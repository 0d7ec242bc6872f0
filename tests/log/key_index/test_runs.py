"""The runs answer as the store in memory does, through flushes, merges, crashes and damage."""

import errno
from contextlib import closing
from copy import deepcopy
from random import Random

import pytest

from quorumlog import DiskFull, StorageError
from quorumlog.log.key_index.runs import layers, merging, run
from quorumlog.log.key_index.runs import store as runs_store
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.key_index.store import (
    Changes,
    Covered,
    DamagedIndex,
    Entry,
    MemoryKeyStore,
    Removals,
)
from quorumlog.log.segments.key_ring import KeyRing
from sim.disk import SimDisk, SimulatedCrash

PATH = "data/keys.runs"
MANY = 1 << 40
KEYS = [b"", b"\0", b"\0\0", b"\1", b"\1\1", b"\1\2", b"a", b"a\0", b"a\xff", b"\xff", b"\xff\xff"]
KEYS += [b"a" * 70 + b"%d" % number for number in range(12)]
LABELS = [b"t", b"t\0", b"c1"]


@pytest.fixture
def tiny(monkeypatch):
    """Few records make many runs, blocks, windows and pages."""
    monkeypatch.setattr(layers, "FLUSH_BYTES", 3000)
    monkeypatch.setattr(layers, "SMALL_RUN_BYTES", 400)
    monkeypatch.setattr(layers, "_MAX_RUNS", 8)
    monkeypatch.setattr(layers, "_SORT_NAMES", 5)
    monkeypatch.setattr(merging, "_WINDOW_BLOCKS", 4)
    monkeypatch.setattr(merging, "_MEMORY_ROWS", 5)
    monkeypatch.setattr(run, "_BLOCK_BYTES", 128)
    monkeypatch.setattr(run, "_PAGE_NUMBERS", 6)
    monkeypatch.setattr(run, "_PIECE_NUMBERS", 10)
    monkeypatch.setattr(run, "_MAX_FILTER_NAMES", 200)


def new_disk(seed=1):
    disk = SimDisk(Random(seed))
    disk.make_directory(PATH)
    return disk


def opened(disk, keys=None):
    store = RunKeyStore(disk, "data", PATH)
    store.open(keys)
    return store


def settle(store, now_s=0):
    store.flush()
    while store.needs_maintenance(now_s):
        store.maintain(now_s)


def stored_bytes(disk):
    return b"".join(disk.content(f"{PATH}/{name}") for name in disk.list_directory(PATH))


def searched(search, wanted, offsets, limit, reverse):
    """The found offsets, page by page. Those that are to be scanned count as found."""
    found = []
    while offsets:
        part, some = search(wanted, offsets, limit, reverse=reverse)
        assert part
        assert part == (offsets[-len(part) :] if reverse else offsets[: len(part)])
        assert some is None or len(some) <= limit
        found += part[:: -1 if reverse else 1] if some is None else some
        offsets = offsets[: -len(part)] if reverse else offsets[len(part) :]
    assert found == sorted(set(found), reverse=reverse)
    return found


class Writer:
    """Makes random changes, and keeps what a log would have."""

    def __init__(self, seed):
        self.rng = Random(seed)
        self.model = MemoryKeyStore()
        self.records = {}
        self.tombstones = set()
        self.start = self.end = self.batch = 0
        self.counts = seed % 4 == 0

    def write(self, store):
        rng, changes, versions = self.rng, Changes(tracks_deleted=self.batch > 5), {}
        for _ in range(rng.randint(1, 12)):
            key, label = rng.choice([b"a", rng.choice(KEYS)]), rng.choice(LABELS)
            newest = self.model.newest(key, self.start)
            version = versions.get(key, -1 if newest is None else newest.version) + 1
            if rng.random() < 0.02:  # the leader has lost the key, or has counted otherwise
                version = rng.randint(0, version) if self.counts else 0
                changes.counted_end = self.end if version else changes.counted_end
            versions[key] = version
            if rng.random() < 0.02:
                self.tombstones.add(self.end)
            changes.add(key, Entry(version, self.end, self.end in self.tombstones))
            changes.record_ids.append((self.end.to_bytes(2), self.end))
            changes.labels.setdefault(label, []).append(self.end)
            self.records[self.end] = key, label
            self.end += 1
        if rng.random() < 0.1:
            changes.first_versions.setdefault(key, rng.randint(0, version))
        self.batch += 1
        for each in (store, self.model):
            each.write(changes, Covered(self.batch, b"id"))

    def compact(self, store):
        key, end = self.rng.choice(KEYS), self.rng.randint(0, self.end)
        offsets = [at for at, (each, _) in self.records.items() if each == key and at < end]
        if end % 2:  # as scavenging does
            offsets = [at for at in offsets if at not in self.tombstones]
        if offsets:
            ids = [(offset.to_bytes(2), offset) for offset in offsets]
            for each in (store, self.model):
                each.forget_compacted(Removals({key: offsets[-1]}, ids, offsets))
            for offset in offsets:
                del self.records[offset]

    def trim(self, store):
        self.start = self.rng.randint(self.start, (self.start + self.end) // 2)
        for each in (store, self.model):
            each.forget_before(self.start)

    def erase(self, store):
        before = self.rng.randint(0, self.batch + 2)
        for each in (store, self.model):
            each.forget_deleted(before, with_holes=True)

    def compare(self, store):
        rng, model, start = self.rng, self.model, self.start
        assert store.covered() == model.covered()
        limit, reverse = rng.choice([1, 2, 7, 100]), rng.random() < 0.5
        offsets = range(*sorted(rng.randint(start, self.end) for _ in range(2)))
        for key in (b"a", rng.choice(KEYS)):
            assert store.newest(key, start) == model.newest(key, start)
            query = key, rng.choice([start, offsets.start]), rng.choice([0, 1, 3, 20, MANY]), limit
            assert store.entries(*query, reverse=reverse) == model.entries(*query, reverse=reverse)
        prefix, after = key[: rng.randint(0, 2)], rng.choice([None, *KEYS])
        keys = store.keys(prefix, after, MANY)
        assert store.keys(prefix, after, limit) == keys[:limit]
        assert [it for it in keys if store.newest(it, start)] == model.keys(prefix, after, MANY)
        record_id = offsets.start.to_bytes(2)
        assert store.offset_of(record_id) == model.offset_of(record_id)
        assert store.may_have_deleted(offsets[:9]) == model.may_have_deleted(offsets[:9])
        records = {at: self.records[at] for at in offsets if at in self.records}
        label = rng.choice(LABELS)
        found = records.keys() & searched(store.with_label, label, offsets, limit, reverse)
        assert found == {at for at, (_, each) in records.items() if each == label}
        found = set(searched(store.with_prefix, prefix, offsets, 5 * limit, reverse))
        assert found >= {at for at, (each, _) in records.items() if each.startswith(prefix)}
        for each_store in (store, model):
            found = records.keys() & searched(each_store.with_key, key, offsets, limit, reverse)
            assert found >= {at for at, (each, _) in records.items() if each == key}
        later = [each for at, each in self.records.items() if at >= offsets.start]
        later_keys, later_labels = [each for each, _ in later], [each for _, each in later]
        for each_store in (store, model):
            # A query skips what has the count 0.
            assert each_store.count_key(key, offsets.start) >= later_keys.count(key)
            assert each_store.count_label(label, offsets.start) >= later_labels.count(label)
            assert not each_store.unchecked()


SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 100))]


@pytest.mark.parametrize("seed", SEEDS)
def test_runs_answer_as_the_store_in_memory(seed, tiny):
    disk, writer = new_disk(seed), Writer(seed)
    disk.spare_handles = seed % 2 == 0
    store = opened(disk)
    actions = [writer.write, writer.compact, writer.trim, writer.erase]
    for step in range(150):
        (action,) = writer.rng.choices(actions, [30, 3, 1, 1])
        action(store)
        for _ in range(writer.rng.randrange(4)):
            store.maintain(step)
        if writer.rng.random() < 0.03:
            store.close()
            store = opened(disk)
        writer.compare(store)


@pytest.mark.parametrize("fault", ["power", "kill", errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("seed", SEEDS[2:20])
def test_a_failure_leaves_all_that_was_flushed(seed, fault, tiny):
    disk, writer = new_disk(seed), Writer(seed)
    store = opened(disk)
    for _ in range(20):
        before = deepcopy(writer)
        writer.write(store)
        change = disk.rng.randint(1, 18)
        disk.fail_at(change, fault) if isinstance(fault, int) else disk.crash_before(change)
        try:
            settle(store)
        except StorageError:
            writer.compare(store)
            settle(store)
        except SimulatedCrash:
            pass
        disk.kill() if fault == "kill" else disk.crash()
        store = opened(disk)
        if store.covered() != writer.model.covered():
            assert not isinstance(fault, int)
            writer = before
        writer.compare(store)
        assert len(disk.list_directory(PATH)) == len(store._layers.view.runs)


def test_batches_that_another_release_has_added_are_unchecked_until_they_are_checked(tiny):
    def write(count, *, is_earlier_release=False):
        with pytest.MonkeyPatch.context() as patch, closing(opened(disk)) as store:
            if is_earlier_release:
                patch.setattr(runs_store, "CHECKED", b"u")  # so the real row is not renewed
            for _ in range(count):
                writer.write(store)
                settle(store)
        return opened(disk)

    disk, writer = new_disk(), Writer(1)
    assert not write(3).unchecked()
    assert write(4, is_earlier_release=True).unchecked() == range(4, 8)
    with closing(write(20)) as store:
        assert store.unchecked() == range(4, 8)
        store.note_checked(5)
    assert opened(disk).unchecked() == range(6, 8)
    with closing(write(1, is_earlier_release=True)) as store:
        assert store.unchecked() == range(6, 29)
        store.note_checked(28)
    assert not write(1).unchecked()


def everything(store):
    return (
        store.covered(),
        [store.entries(key, 0, 0, MANY, reverse=False) for key in KEYS],
        [store.offset_of(number.to_bytes(2)) for number in range(100)],
        [store.with_label(label, range(MANY), MANY, reverse=False) for label in LABELS],
    )


def with_several_runs(keys=None):
    disk, writer = new_disk(), Writer(1)
    store = opened(disk, keys)
    for _ in range(10):
        writer.write(store)
    store.flush()
    assert len(disk.list_directory(PATH)) > 3
    return disk, store


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_damage_is_found_or_changes_no_answer(is_encrypted, tiny):
    keys = KeyRing.generate("one") if is_encrypted else None
    disk, store = with_several_runs(keys)
    expected, path, found = everything(store), f"{PATH}/keys-0-1.run", 0
    for position in range(0, len(disk.content(path)), 3):
        disk.flip_bit(path, position, position % 8)
        try:
            assert everything(opened(disk, keys)) == expected
        except DamagedIndex:
            found += 1
        disk.flip_bit(path, position, position % 8)
    assert found > 100


def test_a_missing_run_or_one_of_another_index_is_damage(tiny):
    disk, _ = with_several_runs()
    disk.remove(f"{PATH}/keys-0-1.run")
    with pytest.raises(DamagedIndex, match="is missing"):
        opened(disk)
    other = RunKeyStore(disk, "data", "data/other")
    Writer(2).write(other)
    other.close()
    disk.rename("data/other/keys-0-1.run", f"{PATH}/keys-0-1.run")
    with pytest.raises(DamagedIndex, match="is missing"):
        opened(disk)


@pytest.mark.parametrize("spare_handles", [False, True])
def test_a_query_outlasts_a_merge_that_removes_its_files(spare_handles, tiny):
    disk, store = with_several_runs()
    expected = everything(store)
    disk.spare_handles = spare_handles
    store = opened(disk)

    def merge(path):
        disk.before_read = lambda path: None
        settle(store)

    disk.before_read = merge
    assert everything(store) == expected
    assert len(disk.list_directory(PATH)) == 1


def test_runs_follow_the_keys_of_their_log(tiny):
    disk, store = with_several_runs()
    expected, first = everything(store), KeyRing.generate("one")
    assert KEYS[-1][:70] in stored_bytes(disk)
    both = first.with_new_key("two")
    for keys in (first, both, KeyRing("", {"two": both.key("two")})):
        store = opened(disk, keys)
        settle(store)
        assert everything(store) == expected
        assert KEYS[-1][:70] not in stored_bytes(disk)
    for keys in (None, first, KeyRing.generate("two")):
        with pytest.raises(DamagedIndex):
            opened(disk, keys)


def add_events(store, numbers):
    changes = Changes()
    for number in numbers:
        changes.add(b"key-%d." % (number * 7919 % 100_003), Entry(0, number, False))
        changes.record_ids.append((b"id-%d." % number, number))
    store.write(changes, Covered(numbers.stop, b""))


@pytest.mark.long
def test_rows_are_rewritten_a_few_times_and_found_with_one_read(monkeypatch):
    monkeypatch.setattr(layers, "SMALL_RUN_BYTES", 0)
    disk = new_disk()
    store = opened(disk)
    for start in range(0, 12_000, 100):
        add_events(store, range(start, start + 100))
        settle(store)
        assert len(disk.list_directory(PATH)) <= 10
    assert disk.read_bytes < 4 * len(stored_bytes(disk))
    disk.calls.clear()
    assert [store.offset_of(b"new-%d" % number) for number in range(200)] == [None] * 200
    assert disk.calls["read"] < 40
    assert all(store.newest(b"key-%d." % (each * 7919 % 100_003), 0) for each in range(200))
    assert disk.calls["read"] < 280
    narrow = store.with_prefix(b"key-7919.", range(12_000), 10, reverse=False)
    assert narrow == (range(12_000), [1])
    assert store.with_prefix(b"key-", range(12_000), 10, reverse=False).offsets is None


def test_the_keys_and_ids_of_removed_records_leave_the_files_within_an_hour():
    disk = new_disk()
    store = opened(disk)
    add_events(store, range(2000))
    settle(store)
    for offset, waits in ((1, False), (2, True)):
        key, record_id = b"key-%d." % (offset * 7919), b"id-%d." % offset
        store.forget_compacted(Removals({key: offset}, [(record_id, offset)], [offset]))
        settle(store)
        assert (key in stored_bytes(disk), record_id in stored_bytes(disk)) == (waits, waits)
    settle(store, 3600)
    assert key not in stored_bytes(disk)
    assert record_id not in stored_bytes(disk)


def test_a_purge_keeps_the_tombstones_that_scavenging_has_kept_and_no_other_entry():
    store = opened(new_disk())
    changes = Changes()
    for offset in range(7):
        changes.add(b"a", Entry(offset, offset, offset in (1, 3)))
    store.write(changes, Covered(1, b"id"))
    store.flush()
    for hours, removed, found in ((0, [0, 2, 4, 5], [1, 3, 6]), (1, [1], [3, 6])):
        store.forget_compacted(Removals({b"a": removed[-1]}, [], removed))
        settle(store, 3600 * hours)
        assert store.with_prefix(b"a", range(7), 9, reverse=False).offsets == found
        assert store.entries(b"a", 0, 0, 9, reverse=False) == [Entry(6, 6, False)]


def test_rows_stay_in_memory_up_to_a_limit_while_the_disk_is_full(monkeypatch):
    monkeypatch.setattr(layers, "FLUSH_BYTES", 25_000)
    monkeypatch.setattr(layers, "MAX_MEMORY_BYTES", 50_000)
    disk = new_disk()
    store = opened(disk)
    disk.capacity_bytes = 0
    add_events(store, range(100))
    add_events(store, range(100, 200))
    with pytest.raises(DiskFull):
        add_events(store, range(200, 300))
    assert (store.covered().last_index, store.offset_of(b"id-199.")) == (200, 199)
    disk.capacity_bytes = None
    add_events(store, range(200, 300))
    store.close()
    assert len(opened(disk).keys(b"", None, MANY)) == 300


def test_a_merge_leaves_the_last_space_to_the_log(tiny):
    disk, store = with_several_runs()
    disk.capacity_bytes = 2 * len(stored_bytes(disk))
    with pytest.raises(DiskFull):
        settle(store)
    assert disk.free_bytes() == len(stored_bytes(disk))


def test_runs_that_were_deleted_while_they_are_open_are_written_again(tiny):
    disk, store = with_several_runs()
    settle(store)
    disk.remove_directory(PATH)
    add_events(store, range(1000, 1001))
    settle(store)
    assert everything(opened(disk)) == everything(store)


def test_three_runs_stay_open_without_spare_descriptors(tiny):
    disk, _ = with_several_runs()
    disk.spare_handles = False
    assert sum(run.blocks._file is not None for run in opened(disk)._layers.view.runs) == 3
