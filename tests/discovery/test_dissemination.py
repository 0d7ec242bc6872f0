"""The receivers of broadcasts, the times of probes and push/pulls, and the effect of a peer's
state."""

from itertools import pairwise

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    MemberRecord,
    Nack,
    Ping,
    PushPull,
    Status,
    Suspect,
    User,
)
from quorumlog.discovery.wire.serf_codec import decode_serf, encode_serf
from quorumlog.discovery.wire.serf_messages import Query, QueryFlag, Relay
from sim.gossip.lone_member import UDP_ALONE, LoneMember, address_of

QUIET = GossipConfig(probe_interval_s=100_000.0)
"""No member is probed within a day, so none fails."""

TIMEOUT_S = QUIET.probe_timeout_s


@pytest.mark.parametrize(
    ("gone", "after_s", "told"),
    [
        (Dead("b", 1, "a"), 0.9 * QUIET.gossip_to_the_dead_s, True),
        (Dead("b", 1, "a"), 1.1 * QUIET.gossip_to_the_dead_s, False),
        (Dead("b", 1, "b"), 1.0, False),
    ],
    ids=["failed recently", "failed long ago", "left"],
)
def test_broadcasts_go_to_recently_failed_but_not_to_left_members(
    gone: Dead, after_s: float, told: bool
) -> None:
    me = LoneMember("a", "b", config=QUIET)
    me.receive(gone)
    me.run_to(after_s)
    me.sent.clear()
    me.receive(Alive("c", 1, address_of("c"), b""))
    me.run_to(after_s + 1.0)
    addresses = {address for _, address, _ in me.sent}
    assert {address_of("a"), address_of("c")} <= addresses
    assert (address_of("b") in addresses) == told


@pytest.mark.parametrize(
    ("members", "intervals"), [(32, 1), (33, 2), (64, 2), (65, 3), (128, 3), (129, 4)]
)
def test_push_pull_interval_grows_with_cluster_size(members: int, intervals: int) -> None:
    me = LoneMember(*(f"{number:02x}" for number in range(1, members)), config=QUIET)
    me.run_to(10 * intervals * QUIET.push_pull_interval_s)
    times = [at for at, _ in me.push_pulls]
    assert len(times) >= 9
    for one, other in pairwise(times):
        assert other - one == pytest.approx(intervals * QUIET.push_pull_interval_s)


@pytest.mark.parametrize(
    ("status", "believed"),
    [
        (Status.ALIVE, MemberState.ALIVE),
        (Status.SUSPECT, MemberState.SUSPECT),
        (Status.DEAD, MemberState.SUSPECT),
        (Status.LEFT, MemberState.LEFT),
    ],
)
def test_dead_member_in_push_pull_becomes_suspect(status: Status, believed: MemberState) -> None:
    me = LoneMember("a", "b")
    record = MemberRecord(Alive("b", 1, address_of("b"), b""), status)
    me.core.receive_push_pull(PushPull((record,), False), me.now)
    assert me.state_of("b") is believed


def test_local_state_contains_status_of_each_member() -> None:
    me = LoneMember(*"abcd")
    me.receive(Suspect("b", 1, "a"), Dead("c", 1, "a"), Dead("d", 1, "d"))
    told = {record.alive.name: record.status for record in me.core.local_state(join=True).records}
    assert told == {
        "me": Status.ALIVE,
        "a": Status.ALIVE,
        "b": Status.SUSPECT,
        "c": Status.DEAD,
        "d": Status.LEFT,
    }


def test_relay_factor_is_limited_to_five() -> None:
    """Otherwise one query would cause a packet from every member."""
    me = LoneMember(*"abcdefghijklmnopqrst")
    query = Query(1, 1, address_of("a"), "a", "q", flags=QueryFlag.ACK, relay_factor=255)
    me.receive(encode_serf(query))
    said = [decode_serf(message.payload) for message in me.sent_messages(User)]
    assert sum(isinstance(message, Relay) for message in said) == 5


def test_relayed_ping_is_repeated_and_nacked_without_other_timers() -> None:
    me = LoneMember(config=QUIET)
    me.receive(IndirectPing(9, "far", address_of("far"), True))
    me.run_to(1.0)
    assert [type(message) for _, _, message in me.sent] == [Ping, Ping, Nack]
    times = [at for at, _, _ in me.sent]
    assert times == pytest.approx([0.0, 0.4 * TIMEOUT_S, 0.8 * TIMEOUT_S])


def test_early_ack_does_not_start_next_probe_early() -> None:
    me = LoneMember("a", "b")
    times = []
    for _ in range(4):
        at, ping = me.next_probe()
        me.receive(Ack(ping.sequence))
        times.append(at)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert gaps == pytest.approx([UDP_ALONE.probe_interval_s] * 3)


def test_ping_to_alive_member_carries_no_suspicion() -> None:
    me = LoneMember(*"abc")
    me.next_probe()
    assert me.sent_messages(Suspect) == []
