"""Backups of a log while it is written, compacted and deleted from."""

import asyncio
import errno
import json
import os
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.log.backup.destination import LOCK_NAME
from quorumlog.log.backup.log_backup import back_up_log
from quorumlog.log.backup.log_copy import LogCopy, shorten
from quorumlog.log.config import LogConfig
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import MANIFEST_NAME
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import SMALL, FixedClock, append, content
from support.waiting import wait_for


def fill(path: Path, count: int = 300, segment_bytes: int = 4096) -> None:
    with quorumlog.open(path, segment_bytes=segment_bytes) as log:
        begin = log.end_offset
        for number in range(begin, begin + count):
            log.append(b"%05d" % number + b"x" * 60)


def values(path: Path) -> list[bytes]:
    with quorumlog.follow(path) as log:
        return [record.value or b"" for record in log.read()]


@pytest.mark.slow
def test_a_backup_contains_all_records_acknowledged_before_it(tmp_path: Path) -> None:
    """A thread writes; the log is compacted and deleted from all the time."""
    live, copy = tmp_path / "live", tmp_path / "copy"
    newest: dict[bytes | None, int] = {}
    is_over = threading.Event()
    with quorumlog.open(
        live,
        segment_bytes=32 * 1024,
        fsync="never",
        compaction=quorumlog.Compaction(min_dirty_ratio=0.1),
        retention=quorumlog.Retention(bytes=200_000),
        housekeeping_interval_s=0.01,
    ) as log:

        def write() -> None:
            rng = Random(1)
            while not is_over.wait(0.002):
                for _ in range(30):
                    key = b"%d" % rng.randrange(200)
                    newest[key] = log.append(b"x" * rng.randrange(300), key=key)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            for _ in range(6):
                # More bytes than retention keeps, so that segments go between two backups.
                awaited_end = log.end_offset + 1500
                wait_for("new records", lambda end=awaited_end: log.end_offset >= end, 60.0)
                expected, end_offset = dict(newest), log.end_offset
                copied = log.backup(copy)
                assert copied.end_offset >= end_offset
                with quorumlog.open(copy) as opened:
                    assert opened.recovery.was_closed
                    found = {record.key: record.offset for record in opened.read()}
                    start_offset = opened.start_offset
                lost = [
                    key
                    for key, offset in expected.items()
                    if offset >= start_offset and found.get(key, -1) < offset
                ]
                assert not lost
        finally:
            is_over.set()
            writer.join()


def test_the_next_backup_copies_only_new_segments(tmp_path: Path) -> None:
    live, copy = tmp_path / "live", tmp_path / "copy"
    fill(live)
    first = quorumlog.backup(live, copy)
    assert (first.start_offset, first.end_offset, first.reused_bytes) == (0, 300, 0)
    fill(live, 20)
    second = quorumlog.backup(live, copy)
    assert second.end_offset == 320
    assert second.copied_bytes < second.reused_bytes / 3
    assert values(copy) == values(live)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["copy", "live"]


def test_writing_to_a_backup_changes_neither_the_log_nor_the_next_backup(tmp_path: Path) -> None:
    live, copy = tmp_path / "live", tmp_path / "copy"
    fill(live)
    quorumlog.backup(live, copy)
    manifest = (copy / MANIFEST_NAME).rename(tmp_path / "manifest")
    with quorumlog.open(copy) as log:  # as earlier releases open it
        log.append(b"only here")
    manifest.rename(copy / MANIFEST_NAME)
    before = values(copy)
    with pytest.raises(UnusableDirectory, match="written to"):
        quorumlog.backup(live, copy)
    assert values(copy) == before
    assert len(values(live)) == 300


def test_a_restored_log_equals_the_backup_and_is_independent_of_it(tmp_path: Path) -> None:
    live, copy, restored = tmp_path / "live", tmp_path / "copy", tmp_path / "restored"
    fill(live)
    quorumlog.backup(live, copy)
    quorumlog.restore(copy, restored)
    assert not (restored / MANIFEST_NAME).exists()
    assert not (restored / LOCK_NAME).exists()
    fill(restored, 5)
    assert len(values(restored)) == 305
    assert values(copy) == values(live)
    with pytest.raises(UnusableDirectory, match="choose a new directory"):
        quorumlog.restore(copy, restored)


def other_files(target: Path) -> None:
    target.mkdir()
    (target / "photo.jpg").write_bytes(b"")


def a_file(target: Path) -> None:
    target.write_bytes(b"")


def a_live_log(target: Path) -> None:
    fill(target, 5)


def a_backup_of_another_log(target: Path) -> None:
    fill(target.parent / "other", 5)
    quorumlog.backup(target.parent / "other", target)


@pytest.mark.parametrize("make", [other_files, a_file, a_live_log, a_backup_of_another_log])
def test_only_an_earlier_backup_is_replaced(tmp_path: Path, make: Callable[[Path], None]) -> None:
    live, target = tmp_path / "live", tmp_path / "target"
    fill(live, 10)
    make(target)
    before = sorted(target.rglob("*"))
    with pytest.raises(UnusableDirectory):
        quorumlog.backup(live, target)
    assert sorted(target.rglob("*")) == before
    assert not (tmp_path / "target.partial").exists()


def test_a_log_and_its_backup_may_be_symbolic_links(tmp_path: Path) -> None:
    live, copy = tmp_path / "live", tmp_path / "disk" / "copy"
    fill(live, 10)
    copy.mkdir(parents=True)
    (tmp_path / "live-link").symlink_to(live)
    (tmp_path / "copy-link").symlink_to(copy)
    quorumlog.backup(tmp_path / "live-link", tmp_path / "copy-link")
    with quorumlog.open(live) as log:
        log.append(b"more")
        log.backup(copy)
    assert quorumlog.backup(live, tmp_path / "copy-link").end_offset == 11
    assert len(values(copy)) == 11
    assert [path.name for path in copy.parent.iterdir()] == ["copy"]


def test_a_mount_point_is_refused_before_anything_is_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = tmp_path / "volume"
    target.mkdir()
    fill(tmp_path / "live", 10)
    remove = SystemDisk.remove_directory

    def remove_unless_mounted(disk: SystemDisk, path: str) -> None:
        if path == str(target):
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))
        remove(disk, path)

    monkeypatch.setattr(SystemDisk, "remove_directory", remove_unless_mounted)
    monkeypatch.setattr(LogCopy, "run", None)
    with pytest.raises(UnusableDirectory, match="choose a directory below it"):
        quorumlog.backup(tmp_path / "live", target)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["live", "volume"]


@pytest.mark.parametrize("name", ["copy.partial", "copy.replaced"])
def test_a_foreign_directory_with_the_name_of_an_unfinished_backup_is_not_changed(
    tmp_path: Path, name: str
) -> None:
    fill(tmp_path / "live", 10)
    fill(tmp_path / name, 10)
    with suppress(UnusableDirectory):
        quorumlog.backup(tmp_path / "live", tmp_path / "copy")
    assert len(values(tmp_path / name)) == 10


def test_a_reader_notices_that_its_backup_was_replaced(tmp_path: Path) -> None:
    live, copy = tmp_path / "live", tmp_path / "copy"
    fill(live)
    quorumlog.backup(live, copy)
    with quorumlog.open(copy) as log:
        quorumlog.backup(live, copy)
        with pytest.raises(quorumlog.DirectoryChanged):
            list(log.read())


@pytest.mark.parametrize("source", ["missing", "empty"])
def test_a_backup_without_a_log_creates_nothing(tmp_path: Path, source: str) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(UnusableDirectory):
        quorumlog.backup(tmp_path / source, tmp_path / "copy")
    assert [path.name for path in tmp_path.iterdir()] == ["empty"]


def test_a_damaged_log_does_not_replace_an_intact_backup(tmp_path: Path) -> None:
    live, copy = tmp_path / "live", tmp_path / "copy"
    fill(live)
    quorumlog.backup(live, copy)
    before = values(copy)
    segment = sorted(live.glob("*.log"))[3]
    raw = bytearray(segment.read_bytes())
    raw[10] ^= 1
    segment.write_bytes(raw)
    with pytest.raises(Corrupt):
        quorumlog.backup(live, copy)
    segment.unlink()
    with pytest.raises(Corrupt):
        quorumlog.backup(live, copy)
    assert values(copy) == before


def test_an_encrypted_log_is_copied_without_its_key(tmp_path: Path) -> None:
    keys = quorumlog.KeyRing("a", {"a": b"k" * 32})
    with quorumlog.open(tmp_path / "live", keys=keys, segment_bytes=4096) as log:
        for _ in range(100):
            log.append(b"secret" * 10)
    quorumlog.backup(tmp_path / "live", tmp_path / "copy")
    assert not any(b"secret" in path.read_bytes() for path in (tmp_path / "copy").glob("*.log"))
    with quorumlog.open(tmp_path / "copy", keys=keys) as log:
        assert sum(record.value == b"secret" * 10 for record in log.read()) == 100


@pytest.mark.long
def test_a_power_cut_leaves_the_earlier_or_the_new_backup() -> None:
    """At every call that changes the disk, while a second backup replaces the first one."""
    disk = SimDisk(Random(1))
    log = Log.open(disk, "base/live", SMALL, FixedClock())
    append(log, 30, values=[b"x" * 200])
    log.flush()
    disk.sync_directory("base")
    back_up_log(disk, "base/live", "base/copy", FixedClock())
    older = content(log)
    append(log, 20, values=[b"y" * 200])
    log.close()
    is_over, change, found_older = False, 0, 0
    while not is_over:
        change += 1
        again = disk.copy()
        again.crash_before(change)
        try:
            back_up_log(again, "base/live", "base/copy", FixedClock())
            is_over = True
        except SimulatedCrash:
            pass
        again.crash()
        if not again.exists("base/copy"):
            # Between two renames: the former one has another name until the next backup.
            again.rename("base/copy.replaced", "base/copy")
        copy = Log.open(again, "base/copy", LogConfig(), FixedClock(), is_complete=True)
        found = content(copy)
        copy.close()
        assert found[:30] == older
        assert len(found) in (30, 50)
        found_older += len(found) == 30
        back_up_log(again, "base/live", "base/copy", FixedClock())
        assert sorted(again.list_directory("base")) == ["copy", "live"]
    assert found_older > 10


def test_a_backup_has_a_manifest(tmp_path: Path) -> None:
    fill(tmp_path / "live", 10)
    quorumlog.backup(tmp_path / "live", tmp_path / "copy")
    manifest = json.loads((tmp_path / "copy" / MANIFEST_NAME).read_text())
    assert manifest["source"] == str(tmp_path / "live")
    assert manifest["log"]["end_offset"] == 10
    shutil.copytree(tmp_path / "copy", tmp_path / "elsewhere")
    assert values(tmp_path / "elsewhere") == values(tmp_path / "live")
    assert not SystemDisk().is_locked(str(tmp_path / "copy" / "lock"))


async def test_an_asynchronous_log_is_backed_up_while_it_is_written(tmp_path: Path) -> None:
    async with quorumlog.open_async(tmp_path / "live") as log:
        await log.append(b"first")
        copied, offset = await asyncio.gather(log.backup(tmp_path / "copy"), log.append(b"second"))
        assert copied.end_offset >= offset
    assert values(tmp_path / "copy")[0] == b"first"


def copied_content(disk: SimDisk, directory: str) -> list[tuple[bytes, bytes]]:
    log = Log.open(disk.copy(), directory, SMALL, FixedClock(), is_complete=True)
    try:
        return content(log)
    finally:
        log.close()


@pytest.mark.parametrize("seed", range(10))
def test_a_copy_catches_up_with_appends_truncations_and_deletions(seed: int) -> None:
    rng, term = Random(seed), 1
    disk = SimDisk(rng)
    disk.make_directory("copy")
    log = Log.open(disk, "data", SMALL, FixedClock(), is_complete=True)
    copy = LogCopy(disk, "data", "copy")
    for _ in range(15):
        if rng.random() < 0.3:
            log.truncate(rng.randint(log.commit_floor + 1, log.next_index))
            term += 1
        append(log, rng.choice((0, 1, 3, 25)), term)
        log.flush()
        if rng.random() < 0.3:
            log.advance_commit_floor(log.last_index)
            log.advance_start(rng.randint(0, log.end_offset))
            log.flush()
            log.remove_deleted()
        copied = copy.run()
        assert (copied.start_offset, copied.end_offset) == (log.start_offset, log.end_offset)
        assert copied_content(disk, "copy") == content(log)


def test_a_copy_can_be_shortened_to_each_of_its_committed_batches() -> None:
    original = SimDisk(Random(0))
    log = Log.open(original, "data", SMALL, FixedClock(), is_complete=True)
    append(log, 60)
    log.advance_commit_floor(60)
    expected = content(log)
    log.close()
    for last_index in range(60):
        disk = original.copy()
        shorten(disk, "data", last_index)
        disk.crash()
        assert copied_content(disk, "data") == expected[:last_index]


def test_a_segment_that_was_truncated_and_filled_again_is_not_reused() -> None:
    disk = SimDisk(Random(0))
    log = Log.open(disk, "data", SMALL, FixedClock(), is_complete=True)
    for term, previous, target in ((1, "", "old"), (2, "old", "new")):
        log.truncate(3)
        append(log, 30 - log.last_index, term)
        log.flush()
        disk.make_directory(target)
        LogCopy(disk, "data", target, previous).run()
    assert copied_content(disk, "new") == content(log)
