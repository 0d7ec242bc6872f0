"""Appends of a thread that is alone, which need no ticket of the group commit."""

import errno
from dataclasses import replace
from pathlib import Path
from random import Random
from threading import Event, Thread

import pytest

import quorumlog
from quorumlog.embedded import EmbeddedLog
from quorumlog.embedded.commit import GroupCommit
from quorumlog.errors import DiskFull, LogFenced, WrongExpectedOffset
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.log import Flushed, Log
from sim.disk import SimDisk
from sim.storage.batches import FixedClock

DIRECTORY = "data"
CONFIG = LogConfig(segment_bytes=4096, index_interval_bytes=1024, fsync="never")


def started(disk: SimDisk, config: LogConfig = CONFIG) -> EmbeddedLog:
    """A log whose next small append needs only one write."""
    log = EmbeddedLog(disk, DIRECTORY, config, FixedClock())
    log.append(b"first")
    return log


def values(log: EmbeddedLog) -> list[bytes | None]:
    return [record.value for record in log.read()]


def files(disk: SimDisk) -> dict[str, bytes]:
    return {name: disk.content(f"{DIRECTORY}/{name}") for name in disk.list_directory(DIRECTORY)}


@pytest.mark.long
@pytest.mark.parametrize("tail_cache_bytes", [0, 1 << 20])
def test_the_files_are_those_that_group_commit_writes(
    monkeypatch: pytest.MonkeyPatch, tail_cache_bytes: int
) -> None:
    def history() -> list[object]:
        disk, chosen = SimDisk(Random(1)), Random(2)
        log = started(disk, replace(CONFIG, tail_cache_bytes=tail_cache_bytes))
        states: list[object] = []
        for number in range(150):
            offset = log.append(chosen.randbytes(chosen.choice((0, 10, 100, 700))))
            if number % 7 == 0:
                log.append_batch([b"a", (b"key", None)])
            if number % 40 == 39:
                log.flush()
            if number == 100:
                log.delete_before(50)
            states.append(
                (list(log.read(offset)), log._source.commit_floor, hash(str(files(disk))))
            )
        states.append(list(log.read()))
        log.close()
        return [*states, files(disk)]

    alone = history()
    monkeypatch.setattr(
        GroupCommit, "append", lambda self, *batch: self.commit(self.submit(*batch))
    )
    assert alone == history()


@pytest.mark.parametrize("is_covered", [False, True])
def test_an_append_may_arrive_during_the_flush_of_another(
    monkeypatch: pytest.MonkeyPatch, is_covered: bool
) -> None:
    log = started(SimDisk(Random(1)))
    flush, tickets = Log.flush, []

    def submit() -> None:
        body = log._source.slice(1, 1)[0].body
        tickets.append(log._commits.submit(Draft.of(body, 1)))

    def flush_with_company(source: Log) -> Flushed:
        monkeypatch.undo()
        if is_covered:
            submit()
        flushed = flush(source)
        if not is_covered:
            submit()
        return flushed

    monkeypatch.setattr(Log, "flush", flush_with_company)
    assert log.append(b"second") == 1
    assert (log.end_offset, tickets[0].is_done) == (2 + is_covered, is_covered)
    assert log._commits.commit(tickets[0]) == 2
    assert values(log) == [b"first", b"second", b"first"]


def test_few_batches_stay_in_memory() -> None:
    log = started(SimDisk(Random(1)), LogConfig(fsync="never"))
    for _ in range(800):
        log.append(b"small")
    assert 256 <= log._source.next_index - log._source.memory_index <= 512


def test_the_expected_end_is_checked() -> None:
    log = started(SimDisk(Random(1)))
    with pytest.raises(WrongExpectedOffset):
        log.append(b"refused", expected_end=0)
    assert log.append(b"second", expected_end=1) == 1


def test_a_failed_write_fences_the_log() -> None:
    disk = SimDisk(Random(1))
    log = started(disk)
    disk.fail_at(1)
    for _ in range(2):
        with pytest.raises(LogFenced, match="a write failed"):
            log.append(b"lost")


def test_an_append_to_a_full_disk_is_rolled_back() -> None:
    disk = SimDisk(Random(1))
    log = started(disk)
    disk.fail_at(1, errno.ENOSPC)
    with pytest.raises(DiskFull, match="rolled back"):
        log.append(b"refused")
    assert log.append(b"second") == 1
    log.flush()
    disk.crash()
    assert values(EmbeddedLog(disk, DIRECTORY, CONFIG, FixedClock())) == [b"first", b"second"]


def test_a_reader_at_the_end_gets_the_record() -> None:
    log = started(SimDisk(Random(1)))
    read: list[bytes | None] = []
    reader = Thread(target=lambda: read.append(next(log.read(1, follow=True)).value), daemon=True)
    reader.start()
    while not log._commits.followers:
        Event().wait(0.001)
    log.append(b"second")
    reader.join()
    assert read == [b"second"]


def test_threads_get_the_offsets_of_their_records(tmp_path: Path) -> None:
    appended: dict[int, bytes] = {}

    def append(thread: int) -> None:
        for number in range(300):
            value = b"%d %d" % (thread, number)
            appended[log.append(value)] = value

    with quorumlog.open(tmp_path, fsync="never", segment_bytes=20_000) as log:
        threads = [Thread(target=append, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert values(log) == [appended[offset] for offset in range(1200)]
