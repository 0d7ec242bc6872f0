"""A leader finds the records of a key before the index has them, with the same result."""

from contextlib import suppress
from itertools import product
from random import Random
from unittest.mock import patch

import pytest

from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog.errors import ConditionFailed
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.key_index.appends import KeyedAppends
from quorumlog.log.key_index.index import IndexBehind, KeyIndex
from quorumlog.log.key_index.recent import Committed, RecentKeys
from quorumlog.log.key_index.store import MemoryKeyStore
from quorumlog.log.key_index.truncation import Truncation
from quorumlog.log.log import Log
from quorumlog.types import MAX_VERSION, KeySpan, Offset, RecordData
from sim.storage.batches import FixedClock

KEYS = (b"a", b"b")


class Leader:
    """A log whose ``index`` lags behind the commits, and whose ``current`` index does not."""

    def __init__(self) -> None:
        self.log = Log.open(MemoryDisk(), "/data", LogConfig(), FixedClock())
        self.index = KeyIndex(self.log, MemoryKeyStore())
        self.current = KeyIndex(self.log, MemoryKeyStore())
        self.recent = RecentKeys(self.log, self.index)
        self.appends = KeyedAppends(self.recent)

    def append(self, draft: Draft) -> None:
        draft = self.appends.prepare(draft, {}).draft
        self.log.append([draft.stamp(self.log.next_index, 1, self.log.end_offset, 0)])

    def commit(self, index: int) -> None:
        self.log.flush()
        self.log.advance_commit_floor(index)
        self.current.advance(self.log.commit_floor)

    def step(self, rng: Random) -> None:
        choice, log = rng.random(), self.log
        if choice < 0.5:
            values = rng.choices([b"value", None], [15, 1], k=rng.randint(1, 3))
            records = [RecordData(value, rng.choice(KEYS)) for value in values]
            self.append(Draft.of(encode_body(records), len(records)))
        elif choice < 0.75:
            self.commit(rng.randint(log.commit_floor, log.last_index))
        elif choice < 0.9:
            self.index.advance(rng.randint(0, log.commit_floor))
        elif choice < 0.96:
            log.advance_start(max(log.committed_offset() - rng.randint(0, 3), 0))
        elif (truncation := self.current.truncation(rng.choice(KEYS), MAX_VERSION)) is not None:
            self.append(truncation.draft())


def test_entries_equal_those_of_an_index_that_has_all_committed_batches() -> None:
    assert sum(map(compare_entries, range(10))) > 500


def compare_entries(seed: int) -> int:
    """Return the number of results that had entries which the index lacked."""
    rng, leader = Random(seed), Leader()
    found_early = 0
    for _ in range(100):
        leader.step(rng)
        end = leader.log.committed_offset()
        versions = (0, rng.randint(0, 20), MAX_VERSION)
        for key, version, reverse in product(KEYS, versions, (False, True)):
            limit, start = rng.choice((1, 3, 100)), rng.choice((0, rng.randint(0, end + 1)))
            query = {"reverse": reverse, "min_offset": start}
            leader.recent.follow()
            committed = Committed(leader.log.commit_floor, end, leader.log.start_offset)
            with suppress(IndexBehind):
                found = leader.recent.entries(committed, key, version, limit, **query)
                assert found == leader.current.entries(key, version, limit, **query)
                found_early += found != leader.index.entries(key, version, limit, **query)
    return found_early


@pytest.mark.parametrize("by_truncation", [False, True])
def test_a_span_is_met_until_its_first_record_is_deleted(by_truncation: bool) -> None:
    leader, draft = Leader(), Draft.of(encode_body([RecordData(b"value", b"a")]), 1)

    def index_all() -> None:
        leader.commit(leader.log.last_index)
        leader.index.advance(leader.log.last_index)

    for _ in range(3):
        leader.append(draft)
    index_all()
    whole_key = {b"a": KeySpan(first_offset=0, last_offset=2, incarnation=0)}
    assert leader.appends.prepare(draft, whole_key).versions == (3,)

    if by_truncation:
        leader.append(Truncation(b"a", Offset(1)).draft())
    else:
        leader.log.advance_start(1)
    index_all()
    with pytest.raises(ConditionFailed):
        leader.appends.prepare(draft, whole_key)


def test_a_batch_without_versions_does_not_count_twice_if_the_index_gets_it_meanwhile() -> None:
    leader, draft = Leader(), Draft.of(encode_body([RecordData(b"value", b"a")]), 1)
    leader.log.append([draft.stamp(1, 1, 0, 0)])
    leader.commit(1)

    def overtaken(key: bytes) -> object:
        leader.index.advance(1)
        return KeyIndex.newest(leader.index, key)

    with patch.object(leader.index, "newest", overtaken), pytest.raises(IndexBehind):
        leader.appends.prepare(draft, {})
    assert leader.appends.prepare(draft, {}).versions == (1,)
