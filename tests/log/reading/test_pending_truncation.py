"""Until a truncation is flushed, the files have other batches at the indexes that the owner
commits. Nothing on disk may say that these batches are committed or deleted."""

from contextlib import suppress
from random import Random

import pytest

from quorumlog.log.log import Log
from quorumlog.log.writing.writer import SegmentWriter
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import append, open_complete

LARGE = [b"x" * 400]
KEPT = 2


def replace_and_commit(log: Log) -> None:
    log.truncate(KEPT + 1)
    append(log, 8, term=2, values=LARGE)
    log.advance_commit_floor(log.last_index)


def test_retention_does_not_store_truncated_batches_as_committed_or_deleted() -> None:
    disk = SimDisk(Random(0))
    log = open_complete(disk)
    append(log, 12, values=LARGE)
    log.flush()
    replace_and_commit(log)
    log.advance_start(8)
    log.remove_deleted()
    disk.crash()

    log = open_complete(disk)
    assert (log.last_term, log.commit_floor, log.start_offset) == (1, KEPT, KEPT)


def test_a_truncation_during_a_flush_does_not_make_the_log_incomplete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk = SimDisk(Random(0))
    log = open_complete(disk)
    append(log, 12, values=LARGE)
    log.flush()
    append(log, 1, values=[b"small"])
    sync = SegmentWriter.sync

    def sync_while_the_owner_continues(writer, limits):
        sync(writer, limits)
        monkeypatch.undo()
        replace_and_commit(log)

    monkeypatch.setattr(SegmentWriter, "sync", sync_while_the_owner_continues)
    assert log.flush().last_index == KEPT
    # The process ends after the truncation, before it has written all of the new batches.
    monkeypatch.setattr(SegmentWriter, "append", crash)
    with suppress(SimulatedCrash):
        log.flush()
    disk.kill()

    assert open_complete(disk).last_index == KEPT


def crash(*_: object) -> None:
    raise SimulatedCrash
