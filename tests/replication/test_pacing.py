"""The rate for replicas that catch up is the full one unless commits take longer than before."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.replication.catch_up.pacing import (
    DOUBLING_INTERVAL_S,
    IDLE_S,
    LEAST_SHARE,
    QUIET_S,
    CatchUpPacer,
)
from quorumlog.replication.config import ReplicationConfig
from support.replica_cluster import Cluster, draft
from support.virtual_time import simulated

RATE = 1_000_000
USUAL_S = 0.002


class Node:
    """A pacer, its clock, and producers whose commits take a given time."""

    def __init__(self, commits: int = 200) -> None:
        """``commits`` have been made while no replica caught up."""
        self.now_s = 1000.0
        self.pacer = CatchUpPacer(RATE, lambda: self.now_s)
        self.commit(commits, USUAL_S)

    def commit(self, count: int, took_s: float) -> None:
        for _ in range(count):
            self.now_s += took_s
            self.pacer.committed(took_s)

    def feed(self, duration_s: float, took_s: float | None) -> int:
        """The bytes that are sent in ``duration_s`` to a follower that takes as much as it can."""
        sent, ends_s = 0, self.now_s + duration_s
        while self.now_s < ends_s:
            starts_s = self.now_s + self.pacer.reserve(1000)
            if took_s is None:
                self.now_s = max(self.now_s, starts_s)
            while self.now_s < starts_s and took_s is not None:
                self.commit(1, took_s)
            sent += 1000
        return sent

    @property
    def share(self) -> float:
        return self.pacer.bytes_s / RATE


def test_without_producers_the_full_rate_is_used_at_once() -> None:
    node = Node(commits=0)
    assert 0.99 * RATE <= node.feed(1.0, None) <= 1.01 * RATE


def test_with_normal_commit_latency_the_rate_soon_is_the_full_one() -> None:
    node = Node()
    node.pacer.reserve(1000)
    assert node.share == LEAST_SHARE
    node.commit(50, USUAL_S)
    assert LEAST_SHARE < node.share < 1
    node.commit(50, 1.9 * USUAL_S)
    assert node.share == 1


def test_with_slow_commits_the_rate_falls_to_the_minimum() -> None:
    node = Node()
    sent = node.feed(DOUBLING_INTERVAL_S, 3 * USUAL_S)
    assert 0.95 * RATE * LEAST_SHARE <= sent / DOUBLING_INTERVAL_S <= 1.05 * RATE * LEAST_SHARE


def test_one_late_commit_in_ten_lowers_the_rate_and_one_in_twenty_does_not() -> None:
    lowered, raised = Node(), Node()
    for node, good in ((lowered, 9), (raised, 19)):
        node.pacer.reserve(1000)
        node.commit(100, USUAL_S)
        for _ in range(40):
            node.commit(1, 5 * USUAL_S)
            node.commit(good, USUAL_S)
            node.pacer.reserve(1000)
    assert lowered.share < 0.3
    assert raised.share > 0.9


def test_the_minimum_rate_doubles_until_it_is_the_full_rate() -> None:
    node = Node()
    shares = []
    for _ in range(4):
        node.feed(DOUBLING_INTERVAL_S - 1, 3 * USUAL_S)
        shares.append(node.share)
        node.feed(1.1, 3 * USUAL_S)
    assert shares == [1 / 8, 1 / 4, 1 / 2, 1]


def test_after_producers_stop_the_full_rate_is_used() -> None:
    node = Node()
    node.feed(1.0, 3 * USUAL_S)
    assert node.share == LEAST_SHARE
    node.feed(IDLE_S + 0.1, None)
    assert node.share == 1


def test_the_next_catch_up_starts_at_the_minimum_rate() -> None:
    node = Node()
    node.feed(4 * DOUBLING_INTERVAL_S, 3 * USUAL_S)
    assert node.share == 1
    node.commit(round(2 * QUIET_S / USUAL_S), USUAL_S)
    node.pacer.reserve(1000)
    assert node.share == LEAST_SHARE


def test_a_commit_that_waited_for_an_election_hardly_changes_the_baseline() -> None:
    node = Node()
    node.commit(1, 30.0)
    node.pacer.reserve(1000)
    node.commit(100, 3 * USUAL_S)
    assert node.share == LEAST_SHARE


def test_commits_during_a_catch_up_do_not_change_the_baseline() -> None:
    node = Node()
    node.feed(DOUBLING_INTERVAL_S - 1, 3 * USUAL_S)
    assert node.share == LEAST_SHARE, "it never gets used to being late"


@pytest.mark.long
@given(
    st.lists(
        st.tuples(st.floats(0.0001, 3.0), st.one_of(st.none(), st.integers(1, 1 << 20))),
        max_size=200,
    )
)
def test_the_rate_stays_within_its_limits(
    steps: list[tuple[float, int | None]],
) -> None:
    node = Node(commits=3)
    for duration_s, size_bytes in steps:
        if size_bytes is None:
            node.commit(1, duration_s)
        else:
            node.now_s += node.pacer.reserve(size_bytes)
        assert LEAST_SHARE * RATE <= node.pacer.bytes_s <= RATE
        assert node.pacer.reserve(0) <= (1 << 20) / (LEAST_SHARE * RATE)


@simulated
async def test_only_leaders_report_how_long_commits_take() -> None:
    cluster = Cluster(3)
    await cluster.open(ReplicationConfig())
    leader = await cluster.leader()
    await leader.propose(draft(b"first"))
    reported: dict[object, list[float]] = {}
    for node, replica in cluster.replicas.items():
        replica._catch_up._pacer.committed = reported.setdefault(node, []).append
    loop = asyncio.get_running_loop()
    waited_s = []
    for _ in range(20):
        asked_s = loop.time()
        await leader.propose(draft(b"v"))
        waited_s.append(loop.time() - asked_s)
    measured_s = reported.pop(cluster.node_of(leader))
    assert all(others == [] for others in reported.values())
    assert len(measured_s) == 20
    assert all(0.9 * w <= m <= 1.1 * w for m, w in zip(measured_s, waited_s, strict=True))
