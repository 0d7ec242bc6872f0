"""The state of transactions as a function of the log, against a model, and its formats."""

from random import Random

import pytest

from quorumlog.errors import Overloaded, ProtocolError
from quorumlog.log.format.batch import TRANSACTIONAL, Draft, Kind, iterate_batches, join_batches
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd, is_transaction_end
from quorumlog.log.reading.aborted import AbortedRanges
from quorumlog.server.partition import transactions as module
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producers import Duplicate
from quorumlog.server.partition.transaction_state import KEPT_ENDS
from quorumlog.server.partition.transaction_values import Purge
from quorumlog.server.partition.transactions import Confirmation


class Leader:
    """A log whose last batches may not be applied yet."""

    def __init__(self):
        self.machine, self.batches, self.applied = PartitionMachine(), [], 0
        self.transactions = self.machine.transactions

    @property
    def offset(self):
        return self.batches[-1].header.next_offset if self.batches else 0

    def add(self, draft):
        self.batches.append(draft.stamp(len(self.batches) + 1, 1, self.offset, 0))

    def send(self, producer_id, after_revision=0):
        draft = Draft(b"", 0, 1, Kind.RECORDS, 0, producer_id, 0, self.offset, TRANSACTIONAL)
        with self.transactions.guard(producer_id) as guard:
            earlier = self.transactions.admit(draft, Confirmation(guard, after_revision))
        if earlier is not None:
            self.end(earlier)
        self.transactions.batch_appended(draft, self.offset, 0)
        self.add(draft)

    def end(self, end):
        end = self.transactions.resolved(end)
        self.transactions.end_appended(end, self.offset, 0)
        self.add(end.draft())

    def apply(self):
        for batch in self.batches[self.applied :]:
            self.machine.apply(batch)
        self.applied = len(self.batches)


def visible(machine, batches):
    """The offsets that a reader gets of ``batches``, which ``machine`` has applied."""
    stable, aborted = machine.transactions.first_open_offset, machine.transactions.aborted
    records = [
        each
        for each in batches
        if each.header.kind is Kind.RECORDS
        and machine.first_offset <= each.header.base_offset
        and (stable is None or each.header.base_offset < stable)
    ]
    data = join_batches(records)
    read = list(iterate_batches(data if aborted is None else aborted.for_readers(data)))
    assert not any(each.header.flags for each in read)
    return [each.header.base_offset for each in read]


@pytest.mark.parametrize("seed", range(12))
def test_any_replica_shows_only_committed_records_and_reaches_the_same_state(seed):
    rng, leader = Random(seed), Leader()
    ongoing, after, committed, ends = {}, {}, set(), []
    removable = 0  # the last command has repeated the effects of this many batches
    for revision in range(1, 150):
        producer_id, step = rng.randint(1, 4), rng.random()
        if step < 0.45:
            ongoing.setdefault(producer_id, []).append(leader.offset)
            leader.send(producer_id, after.get(producer_id, 0))
        elif step < 0.7:
            outcome = rng.choice([Outcome.COMMIT, Outcome.ABORT])
            ends.append(TransactionEnd(producer_id, 0, outcome, revision))
            after[producer_id], offsets = revision, ongoing.pop(producer_id, [])
            committed.update(offsets if outcome is Outcome.COMMIT else ())
            if offsets or rng.random() < 0.5:  # otherwise it is late
                leader.end(ends[-1])
        elif step < 0.8 and ends:
            leader.end(rng.choice(ends))
        elif step < 0.85 and leader.applied:
            stable = leader.transactions.first_open_offset
            applied_to = leader.batches[leader.applied - 1].header.next_offset
            start = rng.randint(0, applied_to if stable is None else stable)
            removable = leader.applied
            leader.add(leader.machine.start_draft(start, removable))
        else:
            leader.apply()
            if rng.random() < 0.3:
                leader.machine.leadership_lost()
                leader.machine.restore(leader.machine.snapshot())
    leader.apply()
    start = leader.machine.first_offset
    stable = min((offsets[0] for offsets in ongoing.values()), default=leader.offset)
    assert visible(leader.machine, leader.batches) == sorted(committed & {*range(start, stable)})

    # A replica whose first batches are gone, and from which compaction has removed some ends.
    deleted = sum(each.header.next_offset <= start for each in leader.batches[:removable])
    rest = [
        each
        for each in leader.batches[rng.randint(0, deleted) :]
        if each.header.index > removable or not is_transaction_end(each.body) or rng.random() < 0.5
    ]
    rebuilt = PartitionMachine()
    for count, batch in enumerate(rest, 1):
        rebuilt.apply(batch)
        if batch.header.kind is Kind.COMMAND:
            assert {at for at in visible(rebuilt, rest[:count]) if at >= start} <= committed
    assert rebuilt.transactions.applied.encode() == leader.transactions.applied.encode()


def test_a_late_end_spares_the_next_transaction_after_the_partition_has_forgotten_the_producer():
    leader, first = Leader(), TransactionEnd(1, 0, Outcome.ABORT, 5)
    leader.end(first)
    for other in range(KEPT_ENDS):
        leader.end(TransactionEnd(100 + other, 0, Outcome.COMMIT, 6))
    leader.add(leader.machine.start_draft(0, 0))
    leader.send(1, after_revision=5)
    leader.apply()
    leader.machine.leadership_lost()
    leader.end(first)
    leader.apply()
    assert [each.producer_id for each in leader.transactions.open] == [1]


def test_a_producer_that_stays_with_a_partition_adds_two_batches_for_a_transaction():
    leader = Leader()
    for revision in range(10):
        leader.send(1, revision)
        leader.end(TransactionEnd(1, 0, Outcome.COMMIT, revision + 1))
    assert len(leader.batches) == 1 + 2 * 10


def test_a_retry_in_an_open_transaction_is_recognized_after_the_producer_was_evicted():
    leader = Leader()
    machine = leader.machine
    machine.producers._max_producers = 1
    leader.send(1)
    leader.send(2)
    leader.apply()
    assert 1 not in machine.producers.entries
    assert machine.producers_with(1).check(1, 0, 0, 1) == Duplicate(0, 0)


def test_no_transaction_opens_at_the_limit_until_aborted_ranges_are_purged(monkeypatch):
    monkeypatch.setattr(module, "MAX_ABORTED", 2)
    leader = Leader()
    for producer_id in (1, 2):
        leader.send(producer_id)
        leader.end(TransactionEnd(producer_id, 0, Outcome.ABORT, 1))
    for purge in (Purge(purge_to=1), Purge(purged_to=1)):
        with pytest.raises(Overloaded, match="2 aborted transactions"):
            leader.send(3)
        leader.add(leader.machine.purge_draft(purge))
        leader.apply()
    assert leader.transactions.purge == Purge(1, 1)
    assert list(leader.transactions.aborted) == [(2, 1, 2)]
    leader.send(3)


def test_adjacent_holes_are_joined_and_the_longest_are_kept():
    aborted = AbortedRanges()
    aborted.note_hole(0, 10)
    aborted.note_hole(10, 20)
    for start in range(100, 200, 2):
        aborted.note_hole(start, start + 1)
    assert [aborted.end_of_hole(at) for at in (3, 20, 100, 198)] == [20, 20, 100, 199]


def test_the_bytes_of_an_end_and_of_a_state():
    end = TransactionEnd(1, 2, Outcome.ABORT, 3, 4)
    encoded = end.encode()
    assert encoded.hex() == (
        "514c4501" "0100000000000000" "02000000" "02" "0300000000000000" "0400000000000000"
    )  # fmt: skip
    assert TransactionEnd.decode(encoded) == end
    for wrong in (encoded[:-1], b"QLE\x02" + encoded[4:], encoded[:16] + b"\x03" + encoded[17:]):
        with pytest.raises(ProtocolError):
            TransactionEnd.decode(wrong)
    leader = Leader()
    leader.send(1)
    leader.end(TransactionEnd(1, 0, Outcome.ABORT, 3))
    leader.apply()
    assert leader.machine.snapshot().startswith(b"QLN\x05")
    assert leader.machine.start_draft(0, 0).body.startswith(b"QLS\x06")
    assert leader.transactions.applied.encode() == bytes.fromhex(
        "0000000000000000 0000000000000000 01000000 01000000 00000000"
        "0100000000000000 00000000 0300000000000000 0000000000000000"
        "0100000000000000 0000000000000000 0100000000000000"
        "514c5401 00000000"
    )
