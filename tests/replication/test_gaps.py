"""A follower gets GAP batches from a compacted leader, wherever its own log ends."""

import random
from collections.abc import Sequence

import pytest

from quorumlog.log.cleaning.record_filter import with_gaps
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.log import Log
from quorumlog.replication import wire
from quorumlog.replication.core.follower import accept
from quorumlog.replication.core.members import Configurations, Members
from quorumlog.replication.core.messages import AppendRequest
from quorumlog.types import Index, NodeId, RecordData, Term
from sim.disk import SimDisk
from sim.storage.batches import FixedClock


def continued(batches: Sequence[Batch], terms: Sequence[int], rng: random.Random) -> list[Batch]:
    """Return ``batches``, and one more for each of ``terms``. Some of these have no records."""
    result = list(batches)
    for term in terms:
        count = rng.randrange(4)
        draft = Draft.of(encode_body([RecordData(b"v")] * count), count)
        if not count:
            draft = Draft.of(b"command", kind=Kind.COMMAND)
        offset = result[-1].header.next_offset if result else 0
        result.append(draft.stamp(len(result) + 1, term, offset, term))
    return result


def check_equal(log: Log, batches: Sequence[Batch]) -> None:
    """Check that ``log`` has ``batches``, or gaps in their places."""
    assert (log.last_index, log.end_offset) == (len(batches), batches[-1].header.next_offset)
    for original in batches:
        index = original.header.index
        header = log.slice(index, 1)[0].header
        assert log.term_at(index) == original.header.term
        assert header.index <= index <= header.last_index
        assert header.base_offset == batches[header.index - 1].header.base_offset
        assert header.kind is Kind.GAP or header == original.header
        if original.header.record_count:
            assert log.index_of_offset(original.header.base_offset) == header.index


@pytest.mark.parametrize("seed", range(60))
def test_a_follower_keeps_what_agrees_with_a_gap_and_appends_the_rest(seed: int) -> None:
    rng = random.Random(seed)
    leader = continued([], sorted(rng.choices((2, 4, 6), k=30)), rng)
    compacted = list(with_gaps((b.header, b if rng.random() < 0.15 else None) for b in leader))
    common = leader[: rng.randrange(len(leader))]
    # The term after that of the last common batch, in which another node has led.
    lost_term = common[-1].header.term + 1 if common else 1
    own = continued(common, [lost_term] * rng.choice((0, 0, 1, 20)), rng)
    disk = SimDisk(rng)
    config = LogConfig(segment_bytes=1024, tail_cache_bytes=rng.choice((0, 500, 1 << 20)))
    log = Log.open(disk, "log", config, FixedClock(), is_complete=True)
    log.append(own)
    configurations = Configurations(Members((NodeId("a"),)), ())
    rest = [batch for batch in compacted if batch.header.last_index > len(common)]
    while rest:
        if rng.random() < 0.5:
            log.flush()
        sent = tuple(rest[: rng.randint(1, 3)])
        before = sent[0].header.index - 1
        prev_term = Term(leader[before - 1].header.term if before else 0)
        request = AppendRequest(Term(9), Index(before), prev_term, Index(0), sent)
        response, _ = accept(log, configurations, Index(0), wire.decode(wire.encode(request)))
        assert (response.success, response.match_index) == (True, sent[-1].header.last_index)
        # Sometimes a request arrives twice.
        rest = rest[len(sent) * (rng.random() < 0.8) :]
    check_equal(log, leader)

    log.append(continued(leader, [7, 7], rng)[-2:])
    log.truncate(len(leader) + 1)
    assert log.flush().last_index == len(leader)
    disk.crash()
    check_equal(Log.open(disk, "log", config, FixedClock(), is_complete=True), leader)
