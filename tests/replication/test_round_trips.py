"""The measured round trips between nodes, and the timeout slack that follows from them."""

import pytest

from quorumlog.replication.quiescence.round_trips import RoundTrips
from quorumlog.types import NodeId

NORMAL_S = 0.05
MOST_S = 2.4
A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def round_trips() -> RoundTrips:
    return RoundTrips(NORMAL_S, MOST_S)


def answered(
    node: RoundTrips, peer: NodeId, sequence: int, took_s: float, incarnation: int = 1
) -> None:
    """Send a heartbeat at 100 s. It is answered after a round trip of ``took_s`` and a pause of 1
    s."""
    node.heartbeat_sent(peer, sequence, 100.0)
    node.heartbeat_received(peer, incarnation, sequence, (sequence, 1.0), 101.0 + took_s)


def test_the_time_until_the_next_heartbeat_is_no_delay() -> None:
    node = round_trips()
    answered(node, B, 0, NORMAL_S)
    assert node.timeout_slack_s == pytest.approx(0)


def test_the_slack_is_what_a_round_trip_takes_beyond_the_normal() -> None:
    node = round_trips()
    answered(node, B, 0, NORMAL_S + 0.7)
    assert node.timeout_slack_s == pytest.approx(0.7)


def test_the_slowest_round_trip_counts_and_quicker_ones_do_not_lower_it_at_once() -> None:
    node = round_trips()
    answered(node, B, 0, 0.5)
    answered(node, C, 0, 0.2)
    answered(node, B, 1, 0.1)
    assert node.timeout_slack_s == pytest.approx(0.45)


def test_a_slow_node_has_slack_for_its_own_messages_only() -> None:
    node = round_trips()
    answered(node, B, 0, 0.5)
    answered(node, C, 0, NORMAL_S)
    assert node.timeout_slack_for(B) == pytest.approx(0.45)
    assert node.timeout_slack_for(C) == pytest.approx(0)
    assert node.timeout_slack_for(A) == 0


def test_the_slack_decays_with_each_heartbeat() -> None:
    node = round_trips()
    answered(node, B, 0, 1.0)
    seen = []
    for _ in range(200):
        node.decay()
        seen.append(node.timeout_slack_s)
    assert seen == sorted(seen, reverse=True)
    assert seen[0] > 0.8
    assert seen[-1] == 0


def test_the_slack_has_a_limit() -> None:
    node = round_trips()
    answered(node, B, 0, 60.0)
    assert node.timeout_slack_s == MOST_S


def test_a_heartbeat_that_has_waited_for_a_suspended_machine_adds_no_slack() -> None:
    node = round_trips()
    answered(node, B, 0, 0.5)
    answered(node, B, 1, 3600.0)
    assert node.timeout_slack_s == pytest.approx(0.45)


def test_a_heartbeat_names_the_last_one_received_and_its_age() -> None:
    node = round_trips()
    assert node.heartbeat_sent(B, 0, 1.0) is None
    node.heartbeat_received(B, 1, 7, None, 2.0)
    node.heartbeat_received(B, 1, 6, None, 2.5)  # overtaken
    assert node.heartbeat_sent(B, 1, 3.0) == (7, 1.0)
    assert node.heartbeat_sent(C, 0, 3.0) is None


def test_a_duplicate_or_late_heartbeat_measures_nothing() -> None:
    node = round_trips()
    answered(node, B, 0, 0.1)
    node.heartbeat_received(B, 1, 0, (0, 0.0), 200.0)
    assert node.timeout_slack_s == pytest.approx(0.05)


def test_an_answer_to_a_forgotten_heartbeat_measures_nothing() -> None:
    node = round_trips()
    for sequence in range(1000):
        node.heartbeat_sent(B, sequence, float(sequence))
    node.heartbeat_received(B, 1, 0, (10, 0.0), 1000.0)
    assert node.timeout_slack_s == 0


def test_a_restarted_process_counts_from_its_first_heartbeat() -> None:
    node = round_trips()
    answered(node, B, 500, 0.0)
    node.heartbeat_received(B, 2, 0, None, 300.0)
    assert node.heartbeat_sent(B, 501, 300.5) == (0, 0.5)
