"""What changes the local health score, and its effect on timeouts.

Lifeguard §IV: the score multiplies a member's own timeouts. Missing nacks, refutations and pauses
of the process raise it.
"""

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.discovery.wire.messages import Ack, Alive, IndirectPing, Nack, Suspect
from sim.gossip.lone_member import UDP_ALONE, LoneMember, address_of

ALIVE, SUSPECT, FAILED = MemberState.ALIVE, MemberState.SUSPECT, MemberState.FAILED
TIMEOUT_S = UDP_ALONE.probe_timeout_s
INTERVAL_S = UDP_ALONE.probe_interval_s


def with_score(score: int, *others: str) -> LoneMember:
    """A member with this health score, from refutations."""
    me = LoneMember(*others)
    for incarnation in range(1, score + 1):
        me.receive(Suspect("me", incarnation, others[0]))
    assert me.core.health_score == score
    return me


@pytest.mark.parametrize("nacks", range(4))
def test_each_missing_nack_of_failed_probe_raises_health_score(nacks: int) -> None:
    me = LoneMember(*"abcde")
    started_at, ping = me.next_probe()
    me.run_to(started_at + TIMEOUT_S)
    assert [request.wants_nack for request in me.sent_messages(IndirectPing)] == [True] * 3
    me.receive(Nack(ping.sequence - 1), *[Nack(ping.sequence)] * nacks)
    me.run_to(started_at + INTERVAL_S)
    assert me.state_of(ping.target) is SUSPECT
    assert me.core.health_score == 3 - nacks


def test_relays_without_nack_support_are_asked_for_none() -> None:
    me = LoneMember()
    for name in "abcde":
        me.receive(Alive(name, 1, address_of(name), b"", bytes([1, 3, 2, 2, 5, 4])))
    started_at, _ = me.next_probe()
    me.run_to(started_at + INTERVAL_S)
    assert [request.wants_nack for request in me.sent_messages(IndirectPing)] == [False] * 3
    assert me.core.health_score == 1


def test_failed_probe_without_relays_raises_health_score_by_one() -> None:
    me = LoneMember("a")
    started_at, _ = me.next_probe()
    me.run_to(started_at + INTERVAL_S)
    assert me.core.health_score == 1


def test_ack_lowers_health_score_by_one() -> None:
    me = with_score(3, "a")
    for expected in (2, 1, 0, 0):
        _, ping = me.next_probe()
        me.receive(Ack(ping.sequence), Ack(ping.sequence))
        assert me.core.health_score == expected


@pytest.mark.parametrize("score", [0, 1, 2, 7])
def test_health_score_multiplies_probe_timeouts(score: int) -> None:
    me = with_score(score, "a", "b")
    started_at, ping = me.next_probe()
    me.run_to(started_at + 0.99 * (score + 1) * TIMEOUT_S)
    assert me.sent_messages(IndirectPing) == []
    me.run_to(started_at + (score + 1) * TIMEOUT_S)
    assert len(me.sent_messages(IndirectPing)) == 1
    me.run_to(started_at + 0.99 * (score + 1) * INTERVAL_S)
    assert me.state_of(ping.target) is ALIVE
    me.run_to(started_at + (score + 1) * INTERVAL_S)
    assert me.state_of(ping.target) is SUSPECT


@pytest.mark.parametrize(("late_s", "score"), [(0.9 * INTERVAL_S, 0), (1.1 * INTERVAL_S, 1)])
def test_long_pause_of_process_raises_health_score(late_s: float, score: int) -> None:
    me = LoneMember("a")
    _, ping = me.next_probe()
    me.receive(Ack(ping.sequence))
    me.core.tick(me.core.deadline + late_s)
    assert me.core.health_score == score


@pytest.mark.parametrize("off_by", [-1, 1])
def test_ack_with_other_sequence_number_does_not_end_probe(off_by: int) -> None:
    me = LoneMember("a")
    started_at, ping = me.next_probe()
    me.receive(Ack(ping.sequence + off_by))
    me.run_to(started_at + INTERVAL_S)
    assert me.state_of("a") is SUSPECT


@pytest.mark.parametrize(("incarnation", "state"), [(4, SUSPECT), (5, FAILED)])
def test_only_suspicions_of_present_incarnation_confirm(
    incarnation: int, state: MemberState
) -> None:
    me = LoneMember(*"abcdef")
    me.receive(Alive("a", 5, address_of("a"), b""), Suspect("a", 5, "b"))
    me.receive(Suspect("a", incarnation, "c"), Suspect("a", incarnation, "d"))
    # The shortest suspicion is 4 s. Without the confirmations it would be 11.4 s.
    me.run_to(5.0)
    assert me.state_of("a") is state


def test_suspicion_times_out_without_other_timers() -> None:
    me = LoneMember("a")
    me.receive(Suspect("a", 1, "b"))
    me.run_to(6.0)
    [failed_at] = [at for at, _, state in me.changes if state is FAILED]
    assert failed_at == pytest.approx(4.0)
