"""Sets of files that lack acknowledged records are refused; those a crash leaves are not."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.cli.main import run
from quorumlog.errors import Corrupt, IncompleteLog
from quorumlog.log.opening.segment_list import LIST_NAME, load_list, save_durable_index
from quorumlog.log.writing.segment_list_updater import SEGMENTS_BETWEEN
from sim.disk import SimDisk
from sim.storage.batches import DIRECTORY, append, open_complete

RECORDS = 400


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A log of a dozen segments that was closed."""
    path = tmp_path / "log"
    with quorumlog.open(path, segment_bytes=4096) as log:
        for number in range(RECORDS):
            log.append(b"%05d" % number + b"x" * 60)
    assert len(segments_of(path)) > 8
    return path


def segments_of(path: Path) -> list[Path]:
    return sorted(path.glob("*.log"))


def refusals(path: Path) -> list[str]:
    """What ``open``, twice, ``follow`` and ``log verify`` say of an incomplete log."""
    said = []
    for open_it in (quorumlog.open, quorumlog.follow, quorumlog.open):
        with pytest.raises(IncompleteLog) as caught:
            open_it(path).close()
        said.append(str(caught.value))
    assert run(["log", "verify", str(path)]) == 1
    return said


@pytest.mark.long
@pytest.mark.parametrize("with_index", [False, True])
@pytest.mark.parametrize("place", ["first", "second", "middle", "last but one", "last"])
def test_a_log_without_one_of_its_segments_is_refused(
    directory: Path, place: str, with_index: bool
) -> None:
    segments = segments_of(directory)
    number = {"first": 0, "second": 1, "middle": 5, "last but one": -2, "last": -1}[place]
    lost = segments[number]
    lost.unlink()
    if with_index:
        lost.with_suffix(".index").unlink()
    for message in refusals(directory):
        assert lost.name in message


@pytest.mark.parametrize("place", ["first", "middle"])
def test_a_missing_segment_is_detected_without_the_list(directory: Path, place: str) -> None:
    (directory / LIST_NAME).unlink()
    segments_of(directory)[0 if place == "first" else 5].unlink()
    refusals(directory)


def test_a_log_without_segments_is_not_mistaken_for_a_new_one(directory: Path) -> None:
    for path in segments_of(directory):
        path.unlink()
    refusals(directory)
    for path in directory.glob("*.index"):
        path.unlink()
    refusals(directory)


@pytest.mark.parametrize("place", ["middle", "last"])
def test_an_outdated_segment_is_refused(tmp_path: Path, place: str) -> None:
    path, older = tmp_path / "log", tmp_path / "older"
    with quorumlog.open(path, segment_bytes=4096) as log:
        for number in range(RECORDS):
            log.append(b"%05d" % number + b"x" * 60)
            if number == RECORDS // 2:
                copied = segments_of(path)[-1]
                shutil.copy(copied, older)
        if place == "last":
            copied = segments_of(path)[-1]
            shutil.copy(copied, older)
            log.append(b"newer")
    # In place, as cp does it: no name in the directory changes.
    shutil.copy(older, copied)
    refusals(path)


def test_a_segment_that_is_overwritten_while_the_log_is_open_is_detected_later(
    directory: Path,
) -> None:
    with quorumlog.open(directory, segment_bytes=4096) as log:
        segment = segments_of(directory)[3]
        segment.write_bytes(segment.read_bytes()[:13000])
        for _ in range(100):
            log.append(b"x" * 60)
    refusals(directory)


@pytest.mark.parametrize("copies_last_first", [False, True])
def test_a_copy_made_while_the_log_was_compacted_is_refused(
    tmp_path: Path, copies_last_first: bool
) -> None:
    live, copy = tmp_path / "live", tmp_path / "copy"
    copy.mkdir()
    keys = [b"customer-%d" % number for number in range(100)]
    compaction = quorumlog.Compaction(min_dirty_ratio=0.1)
    with quorumlog.open(
        live, segment_bytes=8192, compaction=compaction, housekeeping_interval_s=3600
    ) as log:

        def update_all() -> None:
            for key in keys:
                log.append(b"x" * 200, key=key)

        update_all()
        names = sorted(os.listdir(live))
        last = segments_of(live)[-1].name
        if copies_last_first:
            shutil.copy2(live / last, copy / last)
            names.remove(last)
        update_all()
        log.housekeep()
        for name in names:
            if (live / name).exists():
                shutil.copy2(live / name, copy / name)
    refusals(copy)
    (copy / LIST_NAME).unlink(missing_ok=True)
    refusals(copy)


def test_a_log_that_ends_with_a_compacted_segment_is_refused(
    tmp_path: Path,
) -> None:
    path = tmp_path / "log"
    compaction = quorumlog.Compaction(min_dirty_ratio=0.1)
    with quorumlog.open(path, segment_bytes=8192, compaction=compaction) as log:
        for number in range(200):
            log.append(b"x" * 200, key=b"customer-%d" % (number % 100))
        log.housekeep()
    first = segments_of(path)[0]
    for each in path.iterdir():
        if each not in (first, path / "lock"):
            each.unlink()
    refusals(path)


def test_a_missing_last_segment_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with quorumlog.open(path, segment_bytes=4096) as log:
        while len(segments_of(path)) < 2:
            log.append(b"x" * 60)
    lost = segments_of(path)[-1]
    lost.unlink()
    lost.with_suffix(".index").unlink()
    refusals(path)


def test_the_list_is_updated_in_a_log_that_keeps_few_segments() -> None:
    disk = SimDisk(Random(1))
    log = open_complete(disk)
    for _ in range(SEGMENTS_BETWEEN + 20):
        append(log, values=[bytes(2048)])
        log.flush()
        log.advance_commit_floor(log.last_index)
        log.advance_start(log.end_offset - 1)
        log.flush()
        log.remove_deleted()
    assert load_list(disk, DIRECTORY).durable_index >= log.last_index - 1


def test_a_copy_made_during_a_deletion_has_all_remaining_records_or_is_refused(
    tmp_path: Path,
) -> None:
    live, copy = tmp_path / "live", tmp_path / "copy"
    with quorumlog.open(live, segment_bytes=4096) as log:
        for number in range(RECORDS):
            log.append(b"%05d" % number + b"x" * 60)
        names = sorted(os.listdir(live), reverse=True)
        copy.mkdir()
        for number, name in enumerate(names):
            if number == len(names) // 2:
                log.delete_before(RECORDS // 2)
            if (live / name).exists():
                shutil.copy2(live / name, copy / name)
    with suppress(IncompleteLog), quorumlog.open(copy) as log:
        assert [record.offset for record in log.read(RECORDS // 2)] == list(
            range(RECORDS // 2, RECORDS)
        )


def damage_nothing(path: Path) -> None:
    """The list as the log left it."""


def remove_list(path: Path) -> None:
    (path / LIST_NAME).unlink()


def empty_list(path: Path) -> None:
    (path / LIST_NAME).write_bytes(b"")


def garble_list(path: Path) -> None:
    raw = bytearray((path / LIST_NAME).read_bytes())
    raw[len(raw) // 2] ^= 1
    raw[9] ^= 1
    (path / LIST_NAME).write_bytes(raw)


@pytest.mark.parametrize("damage", [damage_nothing, remove_list, empty_list, garble_list])
def test_a_complete_log_opens_with_any_state_of_the_list(
    directory: Path, damage: Callable[[Path], None]
) -> None:
    damage(directory)
    with quorumlog.follow(directory) as follower:
        assert follower.end_offset == RECORDS
    with quorumlog.open(directory, segment_bytes=4096) as log:
        assert sum(1 for _ in log.read()) == RECORDS
        log.append(b"more")
    assert load_list(SystemDisk(), str(directory)).durable_index == RECORDS + 1


def test_a_log_opens_with_an_outdated_list(directory: Path) -> None:
    older = (directory / LIST_NAME).read_bytes()
    with quorumlog.open(directory, segment_bytes=4096) as log:
        for _ in range(RECORDS):
            log.append(b"x" * 60)
        log.delete_before(RECORDS // 2)
    (directory / LIST_NAME).write_bytes(older)
    with quorumlog.open(directory) as log:
        assert (log.start_offset, log.end_offset) == (RECORDS // 2, 2 * RECORDS)


def test_a_list_that_is_older_than_the_work_of_release_0_1_is_not_used(directory: Path) -> None:
    """On a full disk that release removes segments before it has noted that they are deleted."""
    first = segments_of(directory)[0]
    first.unlink()
    first.with_suffix(".index").unlink()
    refusals(directory)
    (directory / "lock").write_text("123\n")
    with quorumlog.follow(directory) as follower:
        assert follower.end_offset == RECORDS
    for _ in range(2):
        with quorumlog.open(directory) as log:
            assert log.end_offset == RECORDS


def test_a_complete_copy_opens(directory: Path, tmp_path: Path) -> None:
    shutil.copytree(directory, tmp_path / "copy")
    with quorumlog.open(tmp_path / "copy") as log:
        assert sum(1 for _ in log.read()) == RECORDS


def test_a_damaged_segment_in_the_middle_does_not_make_a_log_incomplete(directory: Path) -> None:
    damaged = segments_of(directory)[5]
    raw = bytearray(damaged.read_bytes())
    raw[12288 + 20] ^= 1
    damaged.write_bytes(raw)
    with quorumlog.open(directory) as log, pytest.raises(Corrupt):
        list(log.read())


@pytest.mark.long
def test_a_log_can_continue_without_its_missing_end(directory: Path) -> None:
    lost = segments_of(directory)[-1]
    lost.unlink()
    lost.with_suffix(".index").unlink()
    refused = subprocess.run(
        [sys.executable, "-m", "quorumlog", "log", "repair", str(directory)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert refused.returncode == 1
    assert LIST_NAME in refused.stdout + refused.stderr
    (directory / LIST_NAME).unlink()
    with quorumlog.open(directory) as log:
        assert log.end_offset == int(lost.stem) - 1


def test_a_mark_that_is_older_after_a_power_cut_is_not_a_loss(tmp_path: Path) -> None:
    """The mark becomes durable with the next flush, and the list may have been faster."""
    path = tmp_path / "log"
    log = quorumlog.open(path, segment_bytes=4096)
    while len(segments_of(path)) < 3:
        log.append(b"x" * 60)
    log.append(b"x" * 60)
    last = segments_of(path)[-1]
    crashed = tmp_path / "crashed"
    shutil.copytree(path, crashed)
    log.close()
    raw = bytearray((crashed / last.name).read_bytes())
    # The newer of the two slots is lost.
    slots = [int.from_bytes(raw[at + 4 : at + 12], "little") for at in (4096, 8192)]
    at = 4096 if slots[0] > slots[1] else 8192
    raw[at : at + 104] = bytes(104)
    (crashed / last.name).write_bytes(raw)
    save_durable_index(SystemDisk(), str(crashed), log.end_offset)
    with quorumlog.follow(crashed) as follower:
        assert follower.end_offset < log.end_offset
    with quorumlog.open(crashed) as again:
        assert again.end_offset == log.end_offset
