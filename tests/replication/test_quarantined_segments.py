"""Quarantined segments are cut and joined without the loss of a batch, wherever the power fails."""

from contextlib import closing, suppress
from itertools import count, pairwise
from random import Random

import pytest

from quorumlog.log.format.batch import BatchHeader, Kind, gap_batch
from quorumlog.log.inspection.damage import Point
from quorumlog.log.inspection.verify import verify_log
from quorumlog.log.log import Log, LogConfig
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.paths import segment_name
from quorumlog.replication.quarantine import segments, splice
from quorumlog.replication.quarantine.verdict import Committed, Rules, Verdict, judge
from sim.disk import SimDisk, SimulatedCrash
from sim.storage.batches import FixedClock
from support.replica_cluster import GROUP, draft

LIVE, OLD = "groups/1", "groups/1.damaged-1"
FIRST = f"{OLD}/{segment_name(1)}"
BATCHES = [draft(b"secret %02d" % it * 200).stamp(it + 1, 1, it, 1000 + it) for it in range(20)]
KEYS = [None, KeyRing("key", {"key": bytes(range(32))})]


def opened(disk: SimDisk, directory: str, keys: KeyRing | None) -> Log:
    return Log.open(disk, directory, LogConfig(keys=keys), FixedClock(), is_complete=True)


def quarantined_disk(keys: KeyRing | None, seed: int = 0) -> SimDisk:
    disk = SimDisk(Random(seed))
    for directory, batches in (OLD, BATCHES), (LIVE, BATCHES[:3]):
        with closing(opened(disk, directory, keys)) as log:
            log.append(batches)
    for name in disk.list_directory(OLD):
        if name != segment_name(1):
            disk.remove(f"{OLD}/{name}")
    disk.sync_directory(OLD)
    return disk


def split(disk: SimDisk, keys: KeyRing | None) -> None:
    contents = segments.read_contents(disk, FIRST, 1)
    cuts = segments.cuts_of(disk, contents, 8000)
    for start, end in reversed(list(pairwise([*cuts, contents.end]))):
        segments.split_off(disk, contents, start, end, keys)


def join(disk: SimDisk, keys: KeyRing | None) -> list[bytes]:
    log = opened(disk, LIVE, keys)
    usable = splice.usable_segments(disk, [OLD], GROUP, "n1", keys)
    if found := splice.plan_splice(disk, usable, splice.end_of(log), 1):
        splice.carry_out(disk, found, log, 0)
    with closing(log):
        return [bytes(batch.body) for batch in log.batches(1)]


@pytest.mark.parametrize("keys", KEYS, ids=["plain", "encrypted"])
def test_the_pieces_of_a_segment_are_a_valid_log(keys):
    disk = quarantined_disk(keys)
    split(disk, keys)
    verified = verify_log(disk, OLD, ring=keys)
    assert len(verified.segments) == 4
    assert verified.report.is_clean, verified.report.findings
    assert verified.report.end_offset == len(BATCHES)
    content = b"".join(disk.content(f"{OLD}/{name}") for name in disk.list_directory(OLD))
    assert (b"secret" in content) == (keys is None)


@pytest.mark.parametrize("keys", KEYS, ids=["plain", "encrypted"])
def test_a_power_failure_during_a_split_or_a_splice_loses_nothing(keys):
    for change in count(1):
        disk = quarantined_disk(keys, change)
        disk.crash_before(change)
        is_done = False
        with suppress(SimulatedCrash):
            split(disk, keys)
            join(disk, keys)
            is_done = True
        disk.crash()
        split(disk, keys)
        assert join(disk, keys) == [bytes(batch.body) for batch in BATCHES]
        if is_done:
            break
    assert change > 20


def test_a_log_is_not_continued_with_batches_that_another_leader_has_replaced():
    disk = quarantined_disk(None)
    with closing(opened(disk, LIVE, None)) as log:
        log.append([draft(b"other").stamp(4, 2, 3, 1003)])
    assert len(join(disk, None)) == 4


def committed(*headers: BatchHeader, is_complete: bool = True) -> Committed:
    return Committed(Point(1, 0, 0, 0), 20, 2, headers, is_complete)


MEMBER = Rules(shares_history=True, shares_start=False, commit_floor=0, is_compacted=False)


def test_a_gap_confirms_records_only_where_compaction_makes_gaps():
    gap = gap_batch(1, 20, 0, 20, 1, 2000).header
    header = BATCHES[5].header
    assert judge(header, committed(gap), MEMBER) is Verdict.KEEP
    assert judge(header, committed(gap), Rules(True, False, 0, True)) is Verdict.CONFIRMED


def test_a_batch_that_differs_goes_only_if_it_cannot_have_been_committed():
    header = BATCHES[5].header
    other = BatchHeader(0, 0, 0, 6, 2, 5, 3000, kind=Kind.NOOP)
    assert judge(header, committed(other), MEMBER) is Verdict.CONFIRMED
    assert judge(header, committed(other, is_complete=False), MEMBER) is Verdict.WAIT
    assert judge(header, committed(other), Rules(True, False, 6, False)) is Verdict.KEEP
    assert judge(header, committed(other), Rules(False, False, 0, False)) is Verdict.KEEP


def test_a_batch_of_a_term_that_was_led_twice_is_not_confirmed():
    twin = draft(b"other").stamp(6, 1, 5, 9000).header
    assert judge(twin, committed(BATCHES[5].header), Rules(False, False, 0, False)) is Verdict.KEEP
