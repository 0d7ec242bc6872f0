"""The purge of aborted batches from one log, also with a power cut at every call."""

from dataclasses import replace
from random import Random
from threading import Event

import pytest

from quorumlog.log.cleaning.compaction import Compactor
from quorumlog.log.cleaning.compaction_plan import Compaction, PurgeOrder
from quorumlog.log.format.batch import SPARSE, TRANSACTIONAL, Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.reading.aborted import AbortedRange, AbortedRanges
from quorumlog.types import RecordData
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import DIRECTORY
from sim.storage.keyed import KeyedLog

SETTINGS = Compaction(bytes_s=1 << 40)
PRODUCERS = [(1, 1), (2, 1), (1, 2), (1, 1), (2, 2), (2, 2)]
"""Of the batches in each segment, which have one record each. Producer 2 aborts twice."""
ORDER = PurgeOrder(
    range(11), AbortedRanges([AbortedRange(2, 2, 9), AbortedRange(2, 10, 12)]), remembered={8}
)
REMAINING = [0, 1, 3, 4, 6, 7, 9, 11]


def filled_disk():
    disk = SimDisk(Random(1))
    log = KeyedLog(disk, SETTINGS).log
    plain = Draft.of(encode_body([RecordData(b"value")]), 1)
    for producer_ids in PRODUCERS:
        for producer_id in producer_ids:
            draft = replace(plain, producer_id=producer_id, flags=TRANSACTIONAL)
            log.append([draft.stamp(log.next_index, 1, log.end_offset, 1000)])
        log.advance_commit_floor(log.last_index)
        log.roll()
        log.flush()
    log.close()
    return disk


def opened(disk):
    keyed = KeyedLog(disk, SETTINGS)
    keyed.log.advance_commit_floor(keyed.log.last_index)
    return keyed.log, Compactor(keyed.log, disk, DIRECTORY, 1 << 20, SETTINGS, keyed.clock, Event())


def offsets_in(log):
    batches = log.batches(log.start_index)
    return [it.header.base_offset for it in batches if it.header.kind is Kind.RECORDS and it.body]


def test_a_full_disk_gets_no_large_copy():
    log, compactor = opened(filled_disk())
    assert not compactor.run(order=replace(ORDER, max_copy_bytes=0)).is_complete
    assert offsets_in(log) == list(range(12))
    assert compactor.run(order=ORDER).is_complete
    assert offsets_in(log) == REMAINING


def test_only_aborted_batches_are_removed_and_only_their_segments_are_rewritten():
    log, compactor = opened(filled_disk())
    assert ORDER.concerned(log.segments()) == [1, 2, 3, 4, 5]
    assert compactor.run(order=ORDER).totals.records_dropped == 4
    assert offsets_in(log) == REMAINING
    assert [each.base_offset for each in log.segments() if not each.generation] == [0, 6, 12]
    remembered = log.batch_at(8).header
    assert (remembered.producer_id, remembered.flags) == (2, SPARSE)
    assert compactor.run(order=ORDER).totals.records_dropped == 0


@pytest.mark.long
def test_a_power_cut_loses_no_other_record_and_the_next_pass_finishes():
    filled = filled_disk()
    disk = filled.copy()
    _, compactor = opened(disk)
    before = disk.changes
    compactor.run(order=ORDER)
    for change in range(1, disk.changes - before + 1):
        crashing = filled.copy()
        _, compactor = opened(crashing)
        crashing.crash_before(change)
        with pytest.raises(SimulatedCrash):
            compactor.run(order=ORDER)
        crashing.crash()
        log, compactor = opened(crashing)
        assert compactor.run(order=ORDER).is_complete
        assert offsets_in(log) == REMAINING
