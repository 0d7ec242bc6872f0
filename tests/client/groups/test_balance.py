"""The assignment that the leader of a consumer group computes."""

from collections import Counter

from hypothesis import example, given, settings
from hypothesis import strategies as st

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import GIVES, OWNS, Member, Owner, Source
from quorumlog.server.groups.assignor import needed_writes
from quorumlog.server.groups.balance import balanced
from quorumlog.server.groups.control import rows_of
from quorumlog.server.groups.ports import Layout
from quorumlog.server.groups.stores.store import GroupRows
from support.thorough import times

SEATS = st.sampled_from("abcde")
TOPICS = st.sets(st.sampled_from("xyz"), min_size=1)
COUNTS = st.fixed_dictionaries({topic: st.integers(1, 7) for topic in "xyz"})


def sources(counts):
    return {topic: [Source(topic, 1, at) for at in range(count)] for topic, count in counts.items()}


def check(partitions, subscriptions, owners):
    wanted = set().union(*subscriptions.values())
    assert set(owners) == {source for topic in wanted for source in partitions[topic]}
    loads = Counter(owners.values())
    for source, seat in owners.items():
        assert source.topic in subscriptions[seat]
        others = (each for each, topics in subscriptions.items() if source.topic in topics)
        assert loads[seat] <= min(loads[each] for each in others) + 1


@settings(max_examples=times(50, 5000))
@given(COUNTS, st.dictionaries(SEATS, TOPICS), st.lists(SEATS, max_size=21))
def test_any_assignment_becomes_balanced_and_then_stays(counts, subscriptions, seats):
    partitions = sources(counts)
    every = sorted(each for some in partitions.values() for each in some)
    before = dict(zip(every, seats, strict=False))
    owners = balanced(partitions, subscriptions, before)
    check(partitions, subscriptions, owners)
    assert balanced(partitions, subscriptions, owners) == owners


@settings(max_examples=times(30, 3000))
@given(COUNTS, st.integers(1, 9))
@example({"x": 6, "y": 1, "z": 5}, 3)
def test_partitions_move_only_to_a_new_member_or_from_one_that_left(counts, size):
    partitions, members = sources(counts), {str(each): set(counts) for each in range(size + 1)}
    fewer = {seat: topics for seat, topics in members.items() if seat != "0"}
    before = balanced(partitions, fewer, {})
    joined = balanced(partitions, members, before)
    moved = [seat for source, seat in joined.items() if before[source] != seat]
    assert moved == ["0"] * (len(before) // len(members))
    left = balanced(partitions, fewer, joined)
    assert all(seat in ("0", left[source]) for source, seat in joined.items())


STEPS = st.one_of(
    st.tuples(st.just("join"), SEATS, TOPICS, st.sampled_from([0, 1000])),
    st.tuples(st.just("leave"), st.integers(0, 5)),
    st.tuples(st.just("assign"), st.integers(1, 30)),
    st.tuples(st.just("release"), st.integers(1, 5)),
    st.tuples(st.just("expire")),
)


class Group:
    def __init__(self, counts):
        self.changes = Changes(TableState(), 0)
        self.layouts = {topic: Layout(1, count) for topic, count in counts.items()}
        self.members = {}

    def write(self, key, value, **fields):
        self.changes.begin()
        self.changes.write(key.encode(), value, **fields)

    def seats(self, what):
        rows = rows_of(self.changes.state, keys.SEAT)
        return {key: keys.decode(Owner, row.value) for key, row in rows if f"/{what}/" in key}

    def join(self, seat, topics, rejoin_ms):
        token = self.changes.state.end + 1
        self.members[token] = Member(seat, sorted(topics), "", rejoin_ms)
        self.write(f"{keys.MEMBER}{token}", keys.encode(self.members[token]), lease=token)

    def leave(self, number):
        for token in list(self.members)[number : number + 1]:
            del self.members[token]
            self.write(f"{keys.MEMBER}{token}", None)

    def assign(self, limit):
        writes = list(needed_writes(GroupRows(self.changes.state), self.layouts))[:limit]
        for key, value, *_ in writes:
            owner = self.seats(OWNS).get(key)
            assert owner is None or owner.token not in self.members, "only an owner releases"
            self.write(key, value)
            owned = [keys.parse_seat_key(each)[2] for each in self.seats(OWNS)]
            assert len(owned) == len(set(owned))
        return writes

    def release(self, limit):
        for key in list(self.seats(GIVES))[:limit]:
            self.write(key, None)
            self.write(key.replace(GIVES, OWNS), None)

    def expire(self):
        for key, owner in self.seats(OWNS).items():
            if not owner.token:
                self.write(key, None)


@settings(max_examples=times(30, 2000))
@given(COUNTS, st.lists(STEPS, min_size=5, max_size=20))
def test_no_partition_has_two_owners_and_the_writes_end_in_a_balance(counts, steps):
    group = Group(counts)
    for name, *arguments in steps:
        getattr(group, name)(*arguments)
    for _ in range(6):
        group.assign(1000)
        group.release(1000)
        group.expire()
    assert group.assign(1000) == []
    subscriptions = {each.seat: set(each.topics) for each in reversed(group.members.values())}
    owners = {source: seat for seat, _, source in map(keys.parse_seat_key, group.seats(OWNS))}
    check(sources(counts), subscriptions, owners)
