"""The state of a queue against a model, while leaders rebuild it from the keys."""

from dataclasses import dataclass

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from quorumlog._base.runtime.budgets import Account
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Death, QueueSettings, Source
from quorumlog.protocol.pending_jobs import IS_SCHEDULED, WAS_LOST, Content, Pending
from quorumlog.server.groups.control import rows_of
from quorumlog.server.groups.queue_state import QueueState
from support.thorough import times

SOURCES = Source("t", 1, 0), Source("t", 1, 1)
HOLDERS = st.integers(1, 3)
GAP = 25
"""Between two offsets, so that few records have several keys."""


@dataclass
class Model:
    key: int
    scheduled_ms: int
    due_ms: int
    attempts: int = 0
    holder: int = 0
    is_finished: bool = False


class Queue(RuleBasedStateMachine):
    @initialize(max_attempts=st.integers(1, 3), ordered=st.booleans())
    def begin(self, max_attempts, ordered):
        self.table, self.now_ms, self.records, self.dead = TableState(), 1, {}, {}
        self.rebuild(max_attempts, ordered)
        self.append([(SOURCES[0], 1, 0)] * 3)

    @rule(max_attempts=st.none() | st.integers(1, 3), ordered=st.none() | st.booleans())
    def rebuild(self, max_attempts, ordered):
        self.max_attempts = max_attempts or self.max_attempts
        self.ordered = self.ordered if ordered is None else ordered
        self.state = QueueState("t", QueueSettings(self.max_attempts, self.ordered))
        for source in SOURCES:
            list(self.state.add_lane(self.table, source))
        for source, offset in self.records:
            if offset >= self.state.lanes[source].position:
                self.read(source, offset)

    def read(self, source, offset):
        model = self.records[source, offset]
        flags, content = IS_SCHEDULED if model.scheduled_ms else 0, Content(b"", 0)
        record = Pending(source, offset, flags, 0, 1, model.key, 0, 0, model.scheduled_ms, content)
        self.state.lanes[source].fresh.append(record)

    @rule(new=st.lists(st.tuples(st.sampled_from(SOURCES), st.integers(0, 2), st.integers(0, 2))))
    def append(self, new):
        for source, key, delay_ms in new:
            offset, due_ms = GAP * len(self.records), delay_ms and self.now_ms + delay_ms
            self.records[source, offset] = Model(key, due_ms, due_ms)
            self.read(source, offset)

    @rule()
    def wait(self):
        self.now_ms += 1

    @rule(holder=HOLDERS, limit=st.integers(1, 4))
    def deliver(self, holder, limit):
        self.state.pass_time(self.now_ms, self.now_ms)
        available = self.available()
        assert self.state.has_work or not available
        given = self.state.deliver(holder, 1, limit, self.now_ms)
        assert len(given) <= limit
        assert given or not available or holder in self.state.held
        for record in given:
            available.remove((record.source, record.offset))
            model = self.records[record.source, record.offset]
            model.holder, model.attempts = holder, model.attempts + 1
            assert record.attempts == model.attempts
        self.write()

    def available(self):
        found, blocked = set(), set()
        for (source, offset), model in self.records.items():
            if not model.is_finished:
                is_free = not model.holder and model.due_ms <= self.now_ms
                if is_free and (source, model.key) not in blocked:
                    found.add((source, offset))
                if self.ordered and model.key:
                    blocked.add((source, model.key))
        return found

    @rule(
        outcome=st.sampled_from(["accept", "reject", "release", "delay", "lose", "give_back"]),
        number=st.integers(0, 9),
    )
    def settle(self, outcome, number):
        if not (held := [each for some in self.state.held.values() for each in some]):
            return
        record = held[number % len(held)]
        place = record.source, record.offset
        model = self.records[place]
        model.holder, model.due_ms = 0, self.now_ms + 2 if outcome == "delay" else 0
        if outcome == "accept":
            self.state.accept(record)
            model.is_finished = True
        elif outcome == "give_back":
            self.state.give_back(record)
            model.attempts -= 1
        else:
            if outcome == "reject":
                self.state.reject(record, outcome)
            else:
                self.state.release(record, model.due_ms, outcome, WAS_LOST * (outcome == "lose"))
            if outcome == "reject" or model.attempts >= self.max_attempts:
                model.is_finished, self.dead[place] = True, Death("t", model.attempts, outcome)
        self.write()

    def write(self):
        changes = Changes(self.table, self.now_ms)
        changes.begin()
        self.state.write(changes)

    @invariant()
    def holders_and_deaths_are_those_of_the_model(self):
        held = {(r.source, r.offset): at for at, some in self.state.held.items() for r in some}
        assert held == {place: each.holder for place, each in self.records.items() if each.holder}
        assert self.dead == {
            keys.parse_numbered(key, keys.DEAD): keys.decode(Death, row.value)
            for key, row in rows_of(self.table, keys.DEAD)
        }

    def teardown(self):
        """All records can be finished, and only the positions and the deaths remain."""
        if hasattr(self, "state"):
            self.now_ms += 10
            for _ in self.records:
                self.deliver(1, 4)
                self.settle("accept", 0)
            assert all(each.is_finished for each in self.records.values())
            assert not list(rows_of(self.table, keys.PENDING))
            assert self.state._cached_bytes == 0


TestQueue = Queue.TestCase
TestQueue.settings = settings(max_examples=times(20, 1500), stateful_step_count=40)


def test_the_queues_of_a_node_share_one_budget_for_contents():
    caches, source = Account(50_000), SOURCES[0]

    def delivered():
        state = QueueState("t", QueueSettings(), caches)
        list(state.add_lane(TableState(), source))
        kept = 0
        for offset in range(3):
            content = Content(bytes(10_000), 0)
            record = Pending(source, offset, 0, 0, 10_000, 0, 0, 0, 0, content)
            state.lanes[source].fresh.append(record)
            state.trim(*state.deliver(1, 1, 1, 0))
            kept += record.content is not None
        return state, kept

    first, kept = delivered()
    assert (kept, delivered()[1]) == (3, 1)
    first.close()
    assert delivered()[1] == 3
