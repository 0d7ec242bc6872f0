"""The rebalances of a group, and its stored form, without IO."""

from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol import group_keys as keys
from quorumlog.server.groups.assignor import needed_writes
from quorumlog.server.groups.ports import Layout
from quorumlog.server.groups.stores.store import GroupRows, Write
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import limits, stored
from quorumlog.server.kafka.groups.rebalance import (
    Group,
    Identity,
    Joined,
    Member,
    MemberIdRequired,
    State,
)
from quorumlog.server.kafka.groups.subscriptions import topics_in
from quorumlog.server.kafka.wire.codes import Code

ORDERS = b"\0\0\0\0\0\1\0\6orders"
LEASE = 7


class Driver:
    """Members have sessions of 10 s, and 60 s for a rebalance."""

    def __init__(self, initial_delay_s=0.0):
        numbers = count(1)
        self.group = Group(lambda client: f"{client}{next(numbers)}", initial_delay_s)
        self.now_s = 0.0
        self.answers = {}

    def _reply_to(self, name):
        return lambda answer: self.answers.__setitem__(name(), answer)

    def join(self, id="", instance=None, protocols=None, kind="consumer", needs_id=False):
        member = Member(id, instance, "m", "host", 10_000, 60_000, protocols or {"range": ORDERS})
        self.answers.pop(id, None)
        self.group.join(member, kind, needs_id, self._reply_to(lambda: member.id), self.now_s)
        return member.id

    def sync(self, id, **assignments):
        self.answers.pop(id, None)
        group, reply = self.group, self._reply_to(lambda: id)
        group.sync(Identity(id), group.generation, (None, None), assignments, reply, self.now_s)

    def heartbeat(self, id, instance=None):
        who = Identity(id, instance)
        return code_of(self.group.heartbeat, who, self.group.generation, self.now_s)

    def commit(self, id, generation):
        return code_of(self.group.check_commit, Identity(id), generation, self.now_s)

    def wait(self, seconds, *alive):
        for _ in range(seconds):
            self.now_s += 1
            for id in alive:
                self.heartbeat(id)
            self.group.expire(self.now_s)


def code_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except Refusal as refusal:
        return refusal.code
    return Code.NONE


def pair(first=None, second=None):
    """A stable group in generation 2, with the leader m1 and the member m2."""
    driver = Driver()
    driver.join(instance=first)
    driver.join(instance=second)
    driver.join("m1", first)
    driver.sync("m1", m1=b"a", m2=b"b")
    return driver


def test_only_the_leader_gets_the_subscriptions_and_each_member_its_assignment():
    driver = Driver()
    driver.join()
    driver.join()
    assert "m2" not in driver.answers
    assert driver.heartbeat("m1") == Code.REBALANCE_IN_PROGRESS
    driver.join("m1")
    assert [who.id for who, _ in driver.answers["m1"].subscriptions] == ["m1", "m2"]
    assert driver.answers["m2"] == Joined(2, "consumer", "range", "m1", "m2", [])
    driver.sync("m2")
    assert "m2" not in driver.answers
    driver.sync("m1", m1=b"a", m2=b"b")
    assert [driver.answers[id].assignment for id in ("m1", "m2")] == [b"a", b"b"]


def test_an_empty_group_waits_until_no_further_member_comes():
    driver = Driver(initial_delay_s=3)
    driver.join()
    driver.wait(2)
    driver.join()
    driver.wait(2)
    assert driver.answers == {}
    driver.wait(1)
    assert [answer.generation for answer in driver.answers.values()] == [1, 1]
    driver.join()
    driver.join("m1")
    driver.join("m2")
    assert driver.answers["m3"].generation == 2  # a later round does not wait


def test_members_that_keep_coming_delay_the_first_round_only_by_the_rebalance_timeout():
    driver = Driver(initial_delay_s=3)
    for _ in range(30):
        assert driver.answers == {}
        driver.join()
        driver.wait(2)
    assert len(driver.answers) == 30


def test_a_new_member_gets_its_id_first_which_expires_unused():
    driver = Driver()
    for _ in range(2):
        with pytest.raises(MemberIdRequired):
            driver.join(needs_id=True)
    driver.join("m1", needs_id=True)
    driver.wait(10, "m1")
    assert code_of(driver.join, "m2") == Code.UNKNOWN_MEMBER_ID
    assert list(driver.group.members) == ["m1"]


def test_a_member_commits_until_it_has_joined_again():
    driver = pair()
    driver.join("m1")
    assert driver.commit("m2", 2) == Code.NONE
    driver.join("m2")
    assert driver.commit("m2", 2) == Code.ILLEGAL_GENERATION
    assert driver.commit("m2", 3) == Code.REBALANCE_IN_PROGRESS
    assert driver.commit("other", 3) == Code.UNKNOWN_MEMBER_ID


def test_a_follower_causes_a_rebalance_only_with_another_subscription():
    driver = pair()
    driver.join("m2")
    assert (driver.answers["m2"].generation, driver.group.state) == (2, State.STABLE)
    driver.join("m2", protocols={"range": b"other"})
    assert driver.group.state is State.JOINING


def test_a_silent_member_is_removed_but_not_one_that_waits():
    driver = pair()
    driver.join("m1")
    driver.wait(9)
    assert "m1" not in driver.answers
    driver.wait(1)
    assert (driver.answers["m1"].generation, list(driver.group.members)) == (3, ["m1"])
    driver.wait(10)
    assert (driver.group.state, driver.group.is_idle) == (State.EMPTY, True)


@pytest.mark.parametrize(("instance", "members"), [(None, ["m2", "m3"]), ("s", ["m1", "m2", "m3"])])
def test_a_rebalance_ends_without_a_member_that_only_sends_heartbeats(instance, members):
    driver = pair(instance)
    driver.join()
    driver.join("m2")
    driver.wait(60, "m1")
    assert driver.answers["m2"].leader == "m3"
    assert list(driver.group.members) == members


def test_a_leader_that_never_assigns_is_removed():
    driver = pair()
    driver.join("m1")
    driver.join("m2")
    driver.sync("m2")
    driver.wait(60, "m1")
    assert driver.answers["m2"].code == Code.REBALANCE_IN_PROGRESS
    assert list(driver.group.members) == ["m2"]


def test_a_static_member_keeps_its_partitions_and_fences_its_predecessor():
    driver = pair("s")
    assert driver.join(instance="s") == "m3"
    subscriptions = [(Identity("m2"), ORDERS), (Identity("m3", "s"), ORDERS)]
    assert driver.answers["m3"] == Joined(2, "consumer", "range", "m3", "m3", subscriptions, "m1")
    driver.sync("m3")
    assert driver.answers["m3"].assignment == b"a"
    assert driver.heartbeat("m1", "s") == Code.FENCED_INSTANCE_ID
    assert driver.heartbeat("m2") == Code.NONE
    driver.group.leave(Identity("", "s"), 0)
    assert list(driver.group.members) == ["m2"]


def test_a_static_member_that_returns_with_other_topics_causes_a_rebalance():
    driver = pair("s")
    driver.join(instance="s", protocols={"range": ORDERS.replace(b"orders", b"offers")})
    assert driver.group.state is State.JOINING


def test_the_members_need_a_common_protocol():
    driver = Driver()
    driver.join(protocols={"sticky": b"", "range": b""})
    assert code_of(driver.join, kind="connect") == Code.INCONSISTENT_GROUP_PROTOCOL
    assert code_of(driver.join, protocols={"other": b""}) == Code.INCONSISTENT_GROUP_PROTOCOL
    driver.join()
    driver.join("m1", protocols={"sticky": b"", "range": b""})
    assert driver.group.protocol == "range"


def test_members_and_their_bytes_are_bounded():
    driver, large = Driver(), bytes(limits.MAX_GROUP_BYTES + 1)
    assert code_of(driver.join, protocols={"range": large}) == Code.GROUP_MAX_SIZE_REACHED
    assert code_of(driver.sync, driver.join(), m1=large) == Code.GROUP_MAX_SIZE_REACHED
    codes = [code_of(driver.join, needs_id=True) for _ in range(limits.MAX_MEMBERS)]
    assert codes[-2:] == [Code.MEMBER_ID_REQUIRED, Code.GROUP_MAX_SIZE_REACHED]


@pytest.mark.long
@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3), st.sampled_from([None, "s", "t"]))))
def test_any_requests_end_in_an_empty_group_and_each_gets_an_answer(steps):
    driver, asked = Driver(), set()
    for action, at, instance in steps:
        id = [*driver.group.members, "", "", "", ""][at]
        try:
            if action < 2:
                asked.add(driver.join(id, instance))
            elif action == 2 and id:
                asked.discard(id)
                driver.sync(id)
                asked.add(id)
            elif action == 3:
                driver.group.leave(Identity(id, instance), driver.now_s)
            else:
                driver.wait(6 * at, id)
        except Refusal:
            asked.discard(id)
    driver.wait(200)
    assert driver.group.is_idle
    assert asked <= driver.answers.keys()


@given(st.binary(max_size=40))
def test_any_bytes_are_a_subscription(data):
    topics_in("consumer", b"\0\0\0\0\0" + data)


def write(state, writes):
    changes = Changes(state, 0)
    changes.begin()
    for key, value, lease, _ in writes:
        changes.write(key.encode(), value, lease=lease if value is not None else 0)
    return state


def reloaded(state):
    driver = Driver()
    stored.load(driver.group, GroupRows(state), 0)
    return driver


def test_the_next_coordinator_continues_a_stable_group_and_repeats_a_rebalance():
    before, state = pair("s"), TableState()
    after = reloaded(write(state, stored.writes(before.group, GroupRows(state), LEASE)))
    assert after.group.members == before.group.members
    assert after.commit("m2", 2) == after.heartbeat("m1", "s") == Code.NONE
    before.join("m1", "s")
    before.join("m2")
    after = reloaded(write(state, stored.writes(before.group, GroupRows(state), LEASE)))
    assert (after.group.generation, after.group.state) == (3, State.JOINING)


@pytest.mark.parametrize("value", [b"{}", b"[", b'{"members":[1]}'])
def test_members_that_cannot_be_read_have_to_join_again(value):
    state = TableState()
    write(state, stored.writes(pair().group, GroupRows(state), LEASE))
    after = reloaded(write(state, [Write(keys.KAFKA_MEMBERS, value, LEASE)]))
    assert after.commit("m2", 2) == Code.UNKNOWN_MEMBER_ID


def test_a_native_member_gets_partitions_only_when_kafkas_members_have_left():
    driver, state, layouts = pair("s"), TableState(), {"orders": Layout(1, 1)}
    write(state, stored.writes(driver.group, GroupRows(state), LEASE))
    write(state, [Write("member/9", keys.encode(keys.Member("9", ["orders"], "host", 0)), 9)])
    assert list(needed_writes(GroupRows(state), layouts)) == []
    driver.wait(10)
    write(state, stored.writes(driver.group, GroupRows(state), LEASE))
    assert [each.key for each in needed_writes(GroupRows(state), layouts)] == [
        "seat/9/owns/orders/1/0"
    ]
