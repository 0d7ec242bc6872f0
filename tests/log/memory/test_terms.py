"""A log answers Raft's questions from memory, or after one read."""

import random
from functools import partial

import pytest

from quorumlog._base.runtime.cached_reads import WouldBlock, cached, may_block
from quorumlog.log.format.batch import Draft
from quorumlog.log.log import Log, LogConfig
from sim.disk import SimDisk
from sim.storage.batches import FixedClock

TERMS = [1, 1, 1, 1, 2, 4, 4, 5, 5, 5, 5, 5]


def miss(path):
    if not may_block():
        raise WouldBlock


def extend(log, terms):
    for term in terms:
        log.append([Draft.of(b"x", 1).stamp(log.next_index, term, log.end_offset, 0)])
        if log.last_index % 3 == 0:
            log.roll()
    log.flush()


def cold_log(*, reopened):
    disk = SimDisk(random.Random(1))
    disk.before_read = miss
    open_log = partial(Log.open, disk, "log", LogConfig(tail_cache_bytes=0), FixedClock())
    log = open_log()
    extend(log, TERMS)
    if not reopened:
        return log
    log.close()
    return open_log()


def terms_of(log):
    return [log.term_at(index) for index in range(1, log.next_index)]


def test_the_terms_of_appended_batches_need_no_read():
    assert cached(partial(terms_of, cold_log(reopened=False))) == TERMS


def test_the_terms_of_older_segments_are_read_once():
    log = cold_log(reopened=True)
    with pytest.raises(WouldBlock):
        cached(partial(terms_of, log))
    assert terms_of(log) == TERMS
    log.maintenance.close_idle_files()
    assert cached(partial(terms_of, log)) == TERMS


@pytest.mark.parametrize("from_index", range(1, len(TERMS) + 1))
def test_a_prepared_truncation_reads_nothing_and_forgets_its_terms(from_index):
    log = cold_log(reopened=True)
    terms_of(log)
    log.prepare_truncation(from_index)
    extend(log, [5, 6, 6, 6])
    cached(partial(log.truncate, from_index))
    extend(log, [7] * 20)
    expected = TERMS[: from_index - 1] + [7] * 20
    assert cached(partial(terms_of, log)) == expected
    assert [batch.header.term for batch in log.batches(1)] == expected


def test_a_committed_slice_ends_at_the_commit_floor():
    log = cold_log(reopened=True)
    log.advance_commit_floor(5)
    assert [batch.header.index for batch in log.committed_slice(4, 1000)] == [4, 5]
    assert log.committed_slice(6, 1000) == []
