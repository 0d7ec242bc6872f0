"""The gossip core with single packets: probes, refutations, broadcasts and settings."""

import math
import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog._base.ports import MemberState
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.core.output import NameConflicted
from quorumlog.discovery.core.prober import MAX_RELAYED_PINGS
from quorumlog.discovery.core.rng import choose
from quorumlog.discovery.wire.codec import encode_message
from quorumlog.discovery.wire.messages import (
    MAX_INCARNATION,
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Nack,
    PacketMessage,
    Ping,
    Suspect,
)
from quorumlog.discovery.wire.packet import encode_packet
from quorumlog.discovery.wire.tags import encode_tags
from quorumlog.errors import ConfigError, ProtocolError
from sim.gossip.lone_member import FAR, HERE, THERE, deliver, lone_core, sent

LAN = GossipConfig.lan()


@given(st.integers(0, 100), st.integers(1, 5), st.integers())
def test_choose_returns_different_wanted_items(size: int, count: int, seed: int) -> None:
    items = list(range(size))
    chosen = choose(items, count, lambda item: item % 3 == 0, random.Random(seed))
    assert len(chosen) == len(set(chosen)) <= count
    assert all(item % 3 == 0 for item in chosen)
    assert len(chosen) == min(count, (size + 2) // 3)


def test_ping_for_this_member_is_answered_at_requested_address() -> None:
    node = lone_core()
    for ping in (Ping(1, "me"), Ping(2, "me", "you", FAR), Ping(3, "another"), Ping(4, "")):
        deliver(node, ping)
    assert sent(node) == [(THERE, Ack(1)), (FAR, Ack(2)), (THERE, Ack(4))]


def test_indirect_ping_is_relayed_and_its_ack_returned() -> None:
    node = lone_core()
    deliver(node, IndirectPing(9, "far", FAR, True, "you", THERE))
    [(to, ping)] = sent(node)
    assert to == FAR
    assert isinstance(ping, Ping)
    assert (ping.target, ping.reply_to) == ("far", HERE)
    deliver(node, Ack(ping.sequence), now=0.1)
    assert sent(node) == [(THERE, Ack(9))]
    deliver(node, Ack(ping.sequence), now=0.2)
    assert sent(node) == []


def test_relay_without_ack_pings_twice_and_sends_nack() -> None:
    node = lone_core()
    deliver(node, IndirectPing(9, "far", FAR, True))
    deliver(node, IndirectPing(10, "far", FAR, False))
    pings = sent(node)
    node.tick(0.19)
    assert sent(node) == []
    node.tick(0.21)
    assert sent(node) == pings
    node.tick(0.39)
    assert sent(node) == []
    node.tick(0.41)
    assert sent(node) == [(THERE, Nack(9))]
    node.tick(0.6)
    assert sent(node) == []


def test_ack_of_second_relayed_ping_is_returned() -> None:
    node = lone_core()
    deliver(node, IndirectPing(9, "far", FAR, True, "you", THERE))
    node.tick(0.21)
    _, (_, again) = sent(node)
    assert isinstance(again, Ping)
    deliver(node, Ack(again.sequence), now=0.3)
    assert sent(node) == [(THERE, Ack(9))]
    node.tick(0.41)
    assert sent(node) == []


def test_relayed_pings_stay_within_limit() -> None:
    node = lone_core()
    for sequence in range(MAX_RELAYED_PINGS + 5):
        deliver(node, IndirectPing(sequence, "far", FAR, True))
    assert len(sent(node)) == MAX_RELAYED_PINGS


def test_packet_with_one_malformed_message_changes_nothing() -> None:
    node = lone_core()
    good = encode_message(Alive("other", 1, THERE, b""))
    with pytest.raises(ProtocolError):
        node.receive_packet(THERE, encode_packet([good, b"\x04\x80"]), 0.0)
    assert [member.name for member in node.members()] == ["me"]


@pytest.mark.parametrize("update", [Suspect("me", 7, "you"), Dead("me", 7, "you")])
def test_suspicion_of_this_node_is_refuted_with_higher_incarnation(update: PacketMessage) -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""), update)
    assert node.health_score == 1
    node.tick(node.deadline)
    words = [m for _, m in sent(node) if isinstance(m, Alive) and m.name == "me"]
    assert words[0].incarnation == 8
    assert node.members()[0].state is MemberState.ALIVE


def test_outdated_suspicion_of_this_node_repeats_refutation() -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""), Suspect("me", 1, "you"))
    for sequence in range(10):
        # Each ack carries the broadcasts, until they reach their transmit limit.
        deliver(node, Ping(sequence, "me"))
    node.take_output()
    deliver(node, Ping(10, "me"))
    assert sent(node) == [(THERE, Ack(10))]
    deliver(node, Suspect("me", 1, "you"), Ping(11, "me"))
    words = [m for _, m in sent(node) if isinstance(m, Alive)]
    assert [(word.name, word.incarnation) for word in words] == [("me", 2)]


def next_probe(node: GossipCore) -> tuple[float, Ping]:
    """Run ``node`` until it sends a ping. Returns the time and the ping."""
    for _ in range(100):
        now = node.deadline
        node.tick(now)
        pings = [m for _, m in sent(node) if isinstance(m, Ping)]
        if pings:
            return now, pings[0]
    raise AssertionError("no probe was sent")


def test_ping_without_ack_is_repeated_with_indirect_pings() -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""), Alive("far", 1, FAR, b""))
    started_at, ping = next_probe(node)
    target, relay = (THERE, FAR) if ping.target == "you" else (FAR, THERE)
    while node.deadline < started_at + 0.5:
        node.tick(node.deadline)
    node.take_output()
    node.tick(started_at + 0.5)
    messages = sent(node)
    assert messages[0] == (target, ping)
    assert [(to, m.target) for to, m in messages[1:] if isinstance(m, IndirectPing)] == [
        (relay, ping.target)
    ]
    deliver(node, Ack(ping.sequence), now=started_at + 0.9)
    node.tick(started_at + 1.0)
    assert {member.state for member in node.members()} == {MemberState.ALIVE}


def test_ping_to_suspect_carries_suspicion() -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""), Suspect("you", 1, "another"))
    for _ in range(30):
        node.tick(node.deadline)
    told = [m for _, m in sent(node) if isinstance(m, Suspect)]
    assert Suspect("you", 1, "me") in told


@pytest.mark.parametrize("paused_s", [5.0, 600.0])
def test_ack_that_waited_during_pause_ends_probe(paused_s: float) -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""))
    started_at, ping = next_probe(node)
    node.tick(started_at + paused_s)
    deliver(node, Ack(ping.sequence), now=started_at + paused_s)
    assert [member.state for member in node.members()] == [MemberState.ALIVE] * 2


def test_pause_of_process_does_not_shorten_suspicion() -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""), Alive("third", 1, FAR, b""))
    deliver(node, Suspect("you", 1, "third"))
    node.tick(node.deadline)
    node.tick(100.0)
    assert node.members()[2].state is MemberState.SUSPECT
    deliver(node, Alive("you", 2, THERE, b""), now=100.1)
    assert node.members()[2].state is MemberState.ALIVE


def test_refutation_at_highest_incarnation_does_not_overflow() -> None:
    node = lone_core()
    for _ in range(3):
        deliver(node, Dead("me", MAX_INCARNATION, "you"))
    state = node.local_state(join=False)
    assert state.records[0].alive.incarnation == MAX_INCARNATION


def test_own_alive_message_is_not_refuted() -> None:
    node = lone_core()
    deliver(node, node.local_state(join=False).records[0].alive)
    assert node.local_state(join=False).records[0].alive.incarnation == 1


def test_new_address_of_member_is_sent_to_old_address() -> None:
    node = lone_core()
    meta = encode_tags({"id": "y"})
    deliver(node, Alive("you", 1, THERE, meta))
    node.take_output()
    elsewhere = Alive("you", 2, FAR, meta)
    deliver(node, elsewhere)
    told = [m for to, m in sent(node) if to == THERE]
    assert told[0] == elsewhere
    deliver(node, Alive("you", 3, FAR, meta))
    assert sent(node) == []


def test_node_that_has_left_refutes_nothing() -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""))
    node.leave(0.0)
    node.tick(node.deadline)
    node.tick(0.5)
    deliver(node, Dead("me", 5, "you"), Alive("me", 9, FAR, b""), now=0.6)
    assert node.members()[0].state is MemberState.LEFT


def test_only_member_sends_nothing() -> None:
    node = lone_core()
    for _ in range(200):
        node.tick(node.deadline)
    assert node.take_output() == []


def test_broadcast_is_sent_at_once_and_then_at_interval() -> None:
    node = lone_core()
    deliver(node, Alive("you", 1, THERE, b""))
    node.set_tags({"id": "me", "v": "2"}, 0.0)
    assert node.deadline == 0.0
    times = []
    now = 0.0
    while now < 1.0:
        now = node.deadline
        node.tick(now)
        if any(isinstance(m, Alive) for _, m in sent(node)):
            times.append(now)
    assert times[0] == 0.0
    assert all(later - earlier >= 0.19 for earlier, later in zip(times, times[2:], strict=False))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("probe_interval_s", 0.0),
        ("probe_interval_s", math.nan),
        ("probe_timeout_s", 1.0),
        ("gossip_interval_s", -1.0),
        ("forget_after_s", 1e9),
        ("suspicion_multiplier", 0),
        ("gossip_fanout", 0),
        ("packet_bytes", 100),
        ("packet_bytes", 100_000),
        ("max_streams", 0),
    ],
)
def test_invalid_setting_raises_error_with_its_name(name: str, value: float) -> None:
    with pytest.raises(ConfigError, match=name):
        replace(LAN, **{name: value})


@pytest.mark.parametrize("host", ["::ffff:10.0.0.1", "fe80::1%eth0"])
def test_node_recognizes_its_own_address_in_updates(host: str) -> None:
    node = GossipCore(
        name="me", address=(host, 7946), tags={"id": "me"}, config=LAN, rng=random.Random(1), now=0
    )
    before = [record.alive for record in node.local_state(join=False).records]
    deliver(node, *before)
    assert [record.alive for record in node.local_state(join=False).records] == before
    assert not [each for each in node.take_output() if isinstance(each, NameConflicted)]
