"""Random commands do the same in the engine and in a simple model."""

from copy import deepcopy
from dataclasses import dataclass, field
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from quorumlog._shared.tables import commands, containers
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import deadline_ms
from quorumlog._shared.tables.lock_queue import LockQueue
from quorumlog._shared.tables.rows import decode_rows
from quorumlog._shared.tables.state import TableState
from quorumlog.errors import LeaseEnded, LockLost, StaleFencingToken
from quorumlog.protocol._pb import table_pb2 as pb
from support.table_logs import contents, grant, replayed, transaction
from support.thorough import times

KEYS = st.sampled_from("abc")
VALUES = st.sampled_from([b"", b"1"])
NUMBERS = st.integers(0, 5)
TTL_MS = 100
NEVER = float("inf")


def holders_among(limits):
    """The obvious way: try each length."""
    return max(
        count
        for count in range(len(limits) + 1)
        if all(limit == 0 or limit >= count for limit in limits[:count])
    )


@dataclass
class Model:
    keys: dict = field(default_factory=dict)
    """Value, revision, lease and deadline."""
    tokens: dict = field(default_factory=dict)
    leases: dict = field(default_factory=dict)
    """Lock, limit of holders and deadline."""

    def is_holder(self, lease):
        if lease not in self.leases:
            return False
        lock = self.leases[lease][0]
        queue = [each for each in sorted(self.leases) if self.leases[each][0] == lock]
        return not lock or queue.index(lease) < holders_among([self.leases[n][1] for n in queue])

    def end(self, lease):
        self.leases.pop(lease, None)
        self.keys = {key: row for key, row in self.keys.items() if row[2] != lease}

    def refusal(self, wanted):
        if not all(map(self.is_holder, wanted.held)):
            return LockLost
        if any(0 < wanted.fencing_token < self.tokens.get(c.key, 0) for c in wanted.changes):
            return StaleFencingToken
        for each in wanted.comparisons:
            value, revision, *_ = self.keys.get(each.key, (None, 0))
            actual = {"value": value, "revision": revision, "present": value is not None}
            kind = each.WhichOneof("expected")
            if actual[kind] != getattr(each, kind):
                return "failed"
        if any(each.lease and each.lease not in self.leases for each in wanted.changes):
            return LeaseEnded
        return None


class Table(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.state, self.model, self.now_ms = TableState(), Model(), 0
        self.commands = commands.Commands("t", 0)
        self.granted = [10**6]
        self.batches = []
        """The changes, their rows, and the model, the contents and the last command before them."""
        self.last = None

    def lease(self, number):
        return self.granted[-1 - number % len(self.granted)]

    def batch(self, work):
        before = deepcopy(self.model), contents(self.state), self.last
        changes = Changes(self.state, self.now_ms)
        result = work(changes)
        if changes:
            batch = changes.take_draft().stamp(1, 1, changes.start, 0)
            self.batches.append((changes, list(decode_rows(batch, 0)), *before))
        return result

    def execute(self, command):
        end = self.state.end
        command.request_id = b"%d" % end
        try:
            result = self.batch(lambda changes: self.commands.execute(changes, command))
        except (LeaseEnded, StaleFencingToken) as error:
            assert self.state.end == end
            return type(error)
        assert result.revision == (end + 1 if self.state.end > end else 0)
        if result.revision and command.WhichOneof("kind") in ("transaction", "grant"):
            self.last = command, result
        return "failed" if result.failed else result

    @rule(
        writes=st.dictionaries(KEYS, st.none() | VALUES | st.just("ttl") | NUMBERS, min_size=1),
        token=st.integers(0, 3),
        condition=st.none() | st.tuples(KEYS, st.booleans() | VALUES | NUMBERS),
        held=st.none() | st.none() | NUMBERS,
    )
    def transact(self, writes, token, condition, held):
        command = transaction(fencing_token=token, held=[] if held is None else [self.lease(held)])
        wanted = command.transaction
        for key, how in writes.items():
            if isinstance(how, int):
                wanted.changes.add(key=key, value=b"", lease=self.lease(how))
            elif how == "ttl":
                wanted.changes.add(key=key, value=b"", ttl_ms=TTL_MS)
            else:
                wanted.changes.add(key=key, value=how)
        if condition is not None:
            kind = {bool: "present", bytes: "value", int: "revision"}[type(condition[1])]
            wanted.comparisons.add(key=condition[0], **{kind: condition[1]})
        refusal, result = self.model.refusal(wanted), self.execute(command)
        if refusal is not None:
            assert result == refusal
            return
        for each in wanted.changes:
            self.model.tokens[each.key] = max(token, self.model.tokens.get(each.key, 0))
            self.model.keys.pop(each.key, None)
            if each.HasField("value"):
                deadline = deadline_ms(self.now_ms, TTL_MS) if each.ttl_ms else NEVER
                self.model.keys[each.key] = each.value, result.revision, each.lease, deadline

    @rule(lock=st.sampled_from(["l", "m", ""]), limit=st.integers(0, 3), if_free=st.booleans())
    def grant(self, lock, limit, if_free):
        expected, lease = deepcopy(self.model), self.state.end + 1
        expected.leases[lease] = lock, limit, deadline_ms(self.now_ms, TTL_MS)
        result = self.execute(grant(lock, TTL_MS, max_holders=limit, only_if_free=if_free))
        if if_free and not expected.is_holder(lease):
            assert not result.lease
        else:
            assert (result.lease, result.is_holder) == (
                lease,
                bool(lock) and expected.is_holder(lease),
            )
            self.model = expected
            self.granted.append(lease)

    @rule(number=NUMBERS, announces=st.booleans())
    def renew(self, number, announces):
        lease = self.lease(number)
        announce = pb.Command(announce=pb.Announce(lease=lease, value="v"))
        result = self.execute(announce if announces else pb.Command(renew=lease))
        if self.model.is_holder(lease) if announces else lease in self.model.leases:
            assert result.revision
            lock, limit, _ = self.model.leases[lease]
            self.model.leases[lease] = lock, limit, deadline_ms(self.now_ms, TTL_MS)
        else:
            assert result is (LockLost if announces else LeaseEnded)

    @rule(number=NUMBERS)
    def revoke(self, number):
        result = self.execute(pb.Command(revoke=self.lease(number)))
        assert bool(result.revision) == (self.lease(number) in self.model.leases)
        self.model.end(self.lease(number))

    @rule(passed_ms=st.sampled_from([1, 55, 110]))
    def expire(self, passed_ms):
        self.now_ms += passed_ms
        self.batch(lambda changes: list(iter(lambda: commands.expire_next(changes), False)))
        for lease, (*_, deadline) in list(self.model.leases.items()):
            if deadline <= self.now_ms:
                self.model.end(lease)
        self.model.keys = {k: row for k, row in self.model.keys.items() if row[3] > self.now_ms}

    @rule()
    def repeat(self):
        if self.last is not None:
            changes = Changes(self.state, self.now_ms)
            again = self.commands.execute(changes, self.last[0])
            assert (again.revision, again.lease) == (self.last[1].revision, self.last[1].lease)
            assert not changes

    @rule()
    def undo(self):
        if self.batches:
            changes, _, self.model, before, self.last = self.batches.pop()
            changes.undo()
            assert contents(self.state) == before

    @rule(seed=NUMBERS)
    def replay_without_some_superseded_records(self, seed):
        rows, rng = [row for batch in self.batches for row in batch[1]], Random(seed)
        newest = {each.key: each for each in rows}
        kept = [each for each in rows if each is newest[each.key] or rng.random() >= seed / 5]
        assert contents(replayed(kept)) == contents(self.state)
        compacted = [each for each in rows if each is newest[each.key]]
        without_tombstones = [each for each in compacted if each.row.value is not None]
        assert contents(replayed(without_tombstones)) == contents(self.state)

    @invariant()
    def agrees_with_the_model(self):
        rows = {key.decode(): self.state.rows[key] for key in self.state.keys.page(b"", b"", 10)}
        assert list(rows) == sorted(self.model.keys)
        for key, row in rows.items():
            assert (row.value, row.revision, row.lease) == self.model.keys[key][:3]
            assert row.fencing_token == self.model.tokens[key]
        assert self.state.leases.keys() == self.model.leases.keys()
        for lease in self.granted:
            assert self.state.is_holder(lease) == self.model.is_holder(lease)


TestTable = Table.TestCase
TestTable.settings = settings(max_examples=times(20, 1000), stateful_step_count=40)


@settings(max_examples=times(50, 5000))
@given(st.lists(st.integers(0, 4), max_size=8), st.integers(0, 4))
def test_the_holders_are_the_longest_beginning_that_all_of_them_tolerate(limits, next_limit):
    queue = LockQueue()
    for lease, limit in reversed(list(enumerate(limits))):
        queue.add(lease, limit)
    assert queue.holders == holders_among(limits)
    assert queue.is_free(next_limit) == (holders_among([*limits, next_limit]) > len(limits))


def test_a_sorted_set_agrees_with_a_set(monkeypatch):
    monkeypatch.setattr(containers, "CHUNK_ITEMS", 3)
    rng, found, expected = Random(0), containers.SortedSet(), set()
    for _ in range(2000):
        item, start = (b"%d" % rng.randrange(30) for _ in range(2))
        (found.remove if item in expected else found.add)(item)
        expected ^= {item}
        assert list(found.starting_at(start)) == sorted(each for each in expected if each >= start)
        assert found.first() == min(expected, default=None)
