"""When a replica counts as in sync, with real replicas in virtual time."""

import asyncio
from typing import cast

import pytest

from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import LogFenced
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.replica import Replica
from quorumlog.server.status.reports.replica_states import (
    IN_SYNC_S,
    GroupView,
    Led,
    NodeReport,
    ReplicaState,
    ReplicaStates,
    ReplicaView,
    node_report_of,
    replica_states_reply,
    seen_by_leader,
)
from quorumlog.server.status.survey import GroupSurvey
from quorumlog.types import NodeId, RaftGroupId
from support.replica_cluster import GROUP, Cluster, draft
from support.virtual_time import simulated

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def states_by(leader: Replica) -> dict[NodeId, ReplicaState]:
    node = leader.core.leader_id
    assert node is not None
    return {each.node: each.state for each in seen_by_leader(node, leader)}


async def keep_writing(cluster: Cluster, size: int = 2000, pace_s: float = 0.02) -> None:
    while True:
        leader = await cluster.leader()
        leader.propose(draft(b"x" * size))
        await asyncio.sleep(pace_s)


@pytest.mark.long
@simulated
async def test_followers_are_in_sync_under_load_and_while_the_group_is_quiesced() -> None:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    writing = asyncio.create_task(keep_writing(cluster))
    for _ in range(40):
        await asyncio.sleep(0.1)
        assert set(states_by(leader).values()) == {ReplicaState.IN_SYNC}
    writing.cancel()
    await asyncio.sleep(3)
    assert leader.core.quiesced
    assert set(states_by(leader).values()) == {ReplicaState.IN_SYNC}
    await cluster.close()


@simulated
@pytest.mark.slow
async def test_a_restarted_replica_is_behind_until_it_has_caught_up() -> None:
    cluster = Cluster(3)
    # The transfer is slow, so that catching up takes a while.
    config = ReplicationConfig(catch_up_bytes_s=1 << 20)
    await cluster.open(config)
    leader = await cluster.leader()
    lost = next(node for node in cluster.nodes if cluster.replicas[node] is not leader)
    cluster.wire.cut.add(lost)
    writing = asyncio.create_task(keep_writing(cluster, 20_000, 0.005))
    await asyncio.sleep(6)
    (silent,) = [
        each for each in seen_by_leader(cluster.node_of(leader), leader) if each.node == lost
    ]
    assert silent.state is ReplicaState.SILENT
    assert silent.lag_records > 1000
    assert silent.lag_bytes > 20_000_000
    cluster.wire.cut.clear()
    seen = []
    for _ in range(1000):
        await asyncio.sleep(0.1)
        seen.append(states_by(leader).get(lost))
        if seen[-1] is ReplicaState.IN_SYNC:
            break
        writing.cancel()
    assert seen[-1] is ReplicaState.IN_SYNC
    assert seen.count(ReplicaState.BEHIND) > 20
    assert cluster.replicas[lost].log.last_index == leader.log.last_index
    await cluster.close()


@pytest.mark.slow
@simulated
async def test_a_delayed_follower_is_in_sync_only_within_the_limit() -> None:
    for work_s, expected in ((0.2, ReplicaState.IN_SYNC), (2 * IN_SYNC_S, ReplicaState.BEHIND)):
        cluster = Cluster(3)
        await cluster.open()
        leader = await cluster.leader()
        slow = next(node for node in cluster.nodes if cluster.replicas[node] is not leader)
        cluster.slow_down(slow, work_s)
        writing = asyncio.create_task(keep_writing(cluster))
        found = []
        for _ in range(50):
            await asyncio.sleep(0.2)
            found.append(states_by(leader)[slow])
        assert expected in found[25:]
        assert (ReplicaState.BEHIND in found) == (expected is ReplicaState.BEHIND)
        writing.cancel()
        await cluster.close()


@simulated
async def test_a_fenced_replica_is_reported_as_closed_with_the_reason() -> None:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    fenced = next(node for node in cluster.nodes if cluster.replicas[node] is not leader)
    cluster.replicas[fenced].fail(LogFenced("fdatasync failed"))
    await leader.propose(draft(b"goes on"))
    await asyncio.sleep(1)
    reports = {}
    for node, host in cluster.hosts.items():
        survey = GroupSurvey(node_id=node, host=host, calls=cast(PeerCalls, None))
        reports[node] = await survey.states_here([GROUP])
    states = ReplicaStates(reports)
    found = {each.node: each for each in states.replicas_of(GROUP, cluster.nodes)}
    assert found[fenced].state is ReplicaState.CLOSED
    assert found[fenced].reason == "it is fenced: fdatasync failed"
    view = states.view(GROUP)
    assert view is not None
    assert view.in_sync == {*cluster.nodes} - {fenced}
    await cluster.close()


def view(in_sync: str, voters: str = "abc", outgoing: str = "") -> GroupView:
    everybody = sorted({*voters, *outgoing})
    replicas = tuple(
        ReplicaView(NodeId(node), ReplicaState.IN_SYNC if node in in_sync else ReplicaState.SILENT)
        for node in everybody
    )
    return GroupView(A, tuple(map(NodeId, voters)), tuple(map(NodeId, outgoing)), replicas)


def test_a_majority_is_more_than_half_of_the_voters_and_of_the_previous_ones() -> None:
    assert view("", "abc").is_majority([B, C])
    assert not view("", "abc").is_majority([B])
    assert not view("", "ab").is_majority([B, C])
    assert not view("", "abc", "ad").is_majority([B, C, NodeId("d")])


def test_what_a_node_reports_about_its_replica_overrides_the_view_of_the_leader() -> None:
    closed, recovering, other = map(RaftGroupId, (1, 2, 3))
    led = NodeReport([Led([closed, recovering, other], [1, 1, 1], view("abc"))])
    states = ReplicaStates({A: led, B: NodeReport([], {closed: "EIO"}, recovering=[recovering])})
    in_sync = [states.view(group).in_sync for group in (closed, recovering, other)]
    assert in_sync == [{A, C}, {A, C}, {A, B, C}]


def test_the_report_of_the_leader_with_the_newer_term_counts() -> None:
    group = RaftGroupId(1)
    old, new = view("a"), view("abc")
    reports = {
        A: NodeReport([Led([group], [3], old)]),
        B: NodeReport([Led([group, RaftGroupId(2)], [4, 1], new)]),
    }
    assert ReplicaStates(reports).view(group) is new
    assert ReplicaStates(dict(reversed(reports.items()))).view(group) is new


def test_a_report_is_decoded_as_it_was_encoded() -> None:
    report = NodeReport(
        [Led([RaftGroupId(1), RaftGroupId(9)], [3, 4], view("ab"))],
        {RaftGroupId(7): "EIO"},
        recovering=[RaftGroupId(8)],
        unheard_s={C: 2.5},
    )
    message = replica_states_reply(report)
    assert message.closed[0].reason == "EIO"
    assert replica_states_reply(node_report_of(A, message)) == message
