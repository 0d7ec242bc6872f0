"""The comparison of wall clocks: estimates, messages, and the agreement between nodes."""

import asyncio
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.errors import ProtocolError
from quorumlog.replication.clock_exchange import ClockExchange
from quorumlog.replication.clocks import (
    CLOCK_GROUP,
    ClockMessage,
    ClockOffsets,
    ClockTrust,
    ClusterTime,
)
from quorumlog.replication.config import ReplicationConfig
from quorumlog.types import NodeId, RaftGroupId
from sim.clock import EPOCH_MS, SimClock
from support.replica_cluster import Cluster
from support.virtual_time import simulated

A, B, C = (NodeId(name) for name in "abc")
DAY_S = 86_400


def offsets_of(**ahead_s: float) -> ClockOffsets:
    """The estimates of a node whose wall clock shows ``EPOCH_MS`` at 100 s."""
    offsets = ClockOffsets(tolerance_s=5, max_age_s=30)
    for peer, each in ahead_s.items():
        offsets.measured(NodeId(peer), EPOCH_MS + int(each * 1000), 100.0, 100.0)
    return offsets


@pytest.mark.parametrize(
    ("ahead_s", "trust", "corrected_s"),
    [
        ({}, ClockTrust.UNKNOWN, 0),
        ({"b": 0.1}, ClockTrust.CONFIRMED, 0),
        ({"b": 60}, ClockTrust.DISPUTED, 60),
        ({"b": -60}, ClockTrust.DISPUTED, 0),
        ({"b": 0.1, "c": -2 * DAY_S}, ClockTrust.CONFIRMED, 0),
        ({"b": -2 * DAY_S, "c": -2 * DAY_S + 1}, ClockTrust.DISPUTED, -2 * DAY_S),
        ({"b": 100, "c": 200}, ClockTrust.DISPUTED, 200),
        ({"b": 0, "c": 100, "d": 100}, ClockTrust.DISPUTED, 100),
        ({"b": 0, "c": 100, "d": 100, "e": 100}, ClockTrust.DISPUTED, 100),
    ],
)
def test_without_a_majority_the_latest_clock_counts_for_timestamps(
    ahead_s: dict[str, float], trust: ClockTrust, corrected_s: float
) -> None:
    offsets = offsets_of(**ahead_s)
    assert offsets.trust(100.0, EPOCH_MS) is trust
    assert offsets.corrected_ms(100.0, EPOCH_MS) == EPOCH_MS + corrected_s * 1000


def test_a_step_of_the_own_clock_is_noticed_without_another_measurement() -> None:
    offsets = offsets_of(b=0, c=0)
    stepped_ms = EPOCH_MS + 1_000 + 2 * DAY_S * 1000
    assert offsets.trust(101.0, stepped_ms) is ClockTrust.DISPUTED
    assert offsets.corrected_ms(101.0, stepped_ms) == EPOCH_MS + 1_000
    assert offsets.offsets_s(101.0, stepped_ms) == {B: -2 * DAY_S, C: -2 * DAY_S}


@pytest.mark.parametrize("stepped_s", [2 * DAY_S, -2 * DAY_S])
def test_without_a_majority_records_are_stamped_by_the_time_that_was_agreed_on_last(
    stepped_s: int,
) -> None:
    offsets = ClockOffsets(tolerance_s=5, max_age_s=30)
    offsets.measured(B, EPOCH_MS, 100.0, 100.0)
    offsets.remember(100.0, EPOCH_MS)
    # The clock of one of two nodes is changed. Both still use the right timestamps and delete
    # nothing early.
    for own_s, peer_s in ((stepped_s, 0), (0, stepped_s)):
        offsets.measured(B, EPOCH_MS + (10 + peer_s) * 1000, 110.0, 110.0)
        wall_ms = EPOCH_MS + (10 + own_s) * 1000
        offsets.remember(110.0, wall_ms)
        assert offsets.trust(110.0, wall_ms) is ClockTrust.DISPUTED
        assert offsets.corrected_ms(110.0, wall_ms) == EPOCH_MS + 10_000
        assert offsets.cluster_time(110.0, wall_ms) == ClusterTime(
            EPOCH_MS + 10_000 + min(0, stepped_s * 1000), False
        )
    offsets.expire(200.0)
    assert offsets.cluster_time(200.0, EPOCH_MS) is None


def test_without_a_majority_the_earliest_clock_counts_for_ages() -> None:
    assert offsets_of().cluster_time(100.0, EPOCH_MS) is None
    for ahead_s in (60, -60):
        time = offsets_of(b=ahead_s, c=2 * DAY_S).cluster_time(100.0, EPOCH_MS)
        assert time == ClusterTime(EPOCH_MS + min(0, ahead_s * 1000), False)


def test_a_slow_answer_disputes_nothing_and_an_old_one_is_forgotten() -> None:
    offsets = ClockOffsets(tolerance_s=5, max_age_s=30)
    offsets.measured(B, EPOCH_MS + 4_500, 96.0, 100.0)
    assert offsets.disagreeing(100.0, EPOCH_MS) == {}
    offsets.measured(C, EPOCH_MS + 50_000, 80.0, 100.0)
    assert C not in offsets.offsets_s(100.0, EPOCH_MS)
    offsets.expire(131.0)
    assert offsets.trust(131.0, EPOCH_MS) is ClockTrust.UNKNOWN


@given(st.booleans(), st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), st.binary(max_size=9))
def test_a_message_with_fields_of_later_releases_is_decoded(
    is_answer: bool, token: int, wall_ms: int, more: bytes
) -> None:
    message = ClockMessage(is_answer, token, wall_ms, token // 1000)
    assert ClockMessage.decode(message.encode() + more) == message


def test_a_message_of_release_0_8_is_decoded() -> None:
    payload = bytes.fromhex("01 01 0700000000000000 0900000000000000 feffffffffffffff")
    assert ClockMessage.decode(payload) == ClockMessage(True, 7, 9, -2)


@given(st.binary(max_size=40))
def test_other_bytes_are_ignored_or_refused(payload: bytes) -> None:
    try:
        message = ClockMessage.decode(payload)
    except ProtocolError:
        return
    assert message is None or payload[0] == 1


async def _trusts(skews_ms: list[int]) -> tuple[list[ClockTrust], Cluster]:
    cluster = Cluster(len(skews_ms))
    await cluster.open()
    for node, skew_ms in zip(cluster.nodes, skews_ms, strict=True):
        clock = cluster.hosts[node]._clocks._own
        assert isinstance(clock, SimClock)
        clock.skew_ms = skew_ms
    await asyncio.sleep(25)
    return [cluster.hosts[node].clock_trust for node in cluster.nodes], cluster


@pytest.mark.long
@simulated
async def test_one_of_three_nodes_with_a_wrong_clock_uses_the_right_time() -> None:
    trusts, cluster = await _trusts([2 * DAY_S * 1000, 0, 0])
    assert trusts == [ClockTrust.DISPUTED, ClockTrust.CONFIRMED, ClockTrust.CONFIRMED]
    wrong, right = cluster.hosts[cluster.nodes[0]], cluster.hosts[cluster.nodes[1]]
    assert wrong.clock_offsets_s[cluster.nodes[1]] == pytest.approx(-2 * DAY_S, abs=0.1)
    assert abs(wrong.clock.wall_ms() - right.clock.wall_ms()) < 100
    await cluster.close()


@simulated
async def test_two_nodes_that_disagree_are_both_disputed_and_one_alone_is_alone() -> None:
    trusts, cluster = await _trusts([0, 60_000])
    assert trusts == [ClockTrust.DISPUTED] * 2
    await cluster.close()
    trusts, cluster = await _trusts([60_000])
    assert trusts == [ClockTrust.ALONE]
    await cluster.close()


@simulated
async def test_a_node_whose_neighbours_do_not_answer_is_not_alone() -> None:
    sent: list[NodeId] = []

    def send(peer: NodeId, group: RaftGroupId, payload: bytes) -> None:
        assert group == CLOCK_GROUP
        sent.append(peer)

    exchange = ClockExchange(
        node_id="own",
        clock=SimClock(asyncio.get_running_loop(), offset_s=random.Random(1).random()),
        interval_s=10,
        tolerance_s=5,
        first_interval_s=0.1,
        neighbours=lambda: (B, C),
        send=send,
    )
    exchange.start()
    await asyncio.sleep(0.5)
    assert exchange.trust is ClockTrust.UNKNOWN
    await asyncio.sleep(10)
    # Ten questions to each neighbour in quick succession, and then one per interval.
    assert 20 <= len(sent) <= 24
    assert exchange.trust is ClockTrust.UNKNOWN
    exchange.close()


@simulated
async def test_neighbours_that_answer_are_asked_once_an_interval() -> None:
    asked: list[NodeId] = []

    def send(peer: NodeId, group: RaftGroupId, payload: bytes) -> None:
        asked.append(peer)
        question = ClockMessage.decode(memoryview(payload))
        assert question is not None
        answer = question._replace(is_answer=True).encode()
        asyncio.get_running_loop().call_later(0.01, exchange.receive, peer, memoryview(answer))

    exchange = ClockExchange(
        node_id="own",
        clock=SimClock(asyncio.get_running_loop(), offset_s=random.Random(1).random()),
        interval_s=10,
        tolerance_s=5,
        first_interval_s=0.1,
        neighbours=lambda: (B, C),
        send=send,
    )
    exchange.start()
    await asyncio.sleep(95)
    assert 20 <= len(asked) <= 24
    exchange.close()


@pytest.mark.parametrize(
    ("wrong", "right", "trust"),
    [
        (["own+1-x", "own+2-x"], [], ClockTrust.ALONE),
        (["own+1-x", "own+2-x"], ["b", "c"], ClockTrust.DISPUTED),
        (["b", "b+1-x", "b+2-x"], ["c", "d"], ClockTrust.DISPUTED),
    ],
)
@simulated
async def test_the_workers_of_a_machine_count_as_one_clock(wrong, right, trust) -> None:
    """The ``wrong`` clocks agree with that of this node."""

    def send(peer: NodeId, group: RaftGroupId, payload: bytes) -> None:
        question = ClockMessage.decode(memoryview(payload))
        wall_ms = question.wall_ms + 60_000 * (peer in right)
        answer = question._replace(is_answer=True, wall_ms=wall_ms)
        asyncio.get_running_loop().call_soon(exchange.receive, peer, memoryview(answer.encode()))

    exchange = ClockExchange(
        node_id="own",
        clock=SimClock(asyncio.get_running_loop(), offset_s=0),
        interval_s=10,
        tolerance_s=5,
        first_interval_s=0.1,
        neighbours=lambda: (*wrong, *right),
        send=send,
    )
    exchange.start()
    await asyncio.sleep(1)
    assert exchange.trust is trust
    exchange.close()


def test_the_settings_have_bounds() -> None:
    for name in ("clock_interval_s", "clock_tolerance_s"):
        with pytest.raises(ValueError, match=name):
            ReplicationConfig(**{name: 0})
