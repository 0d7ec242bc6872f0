"""Idle nodes send fewer heartbeats, and still replace a failed leader."""

import asyncio
from collections import Counter

import pytest

from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.quiescence.rest import REST_INTERVAL_S
from quorumlog.types import RaftGroupId
from support.replica_cluster import Cluster, Machine, draft
from support.virtual_time import simulated
from support.waiting import until

CONFIG = ReplicationConfig(idle_after_s=2.0)
TIMEOUT_S, HEARTBEAT_S = CONFIG.raft.election_timeout_s, CONFIG.raft.heartbeat_s


async def resting() -> Cluster:
    cluster = Cluster(3)
    await cluster.open(CONFIG)
    await cluster.leader()
    await asyncio.sleep(3.0)
    return cluster


async def heartbeat_intervals_s(cluster: Cluster) -> set[float]:
    """The longest time between two heartbeats, for each pair of nodes."""
    longest_s = Counter()
    for _ in range(160):
        await asyncio.sleep(0.01)
        for node, host in cluster.hosts.items():
            for peer in cluster.hosts.keys() - {node}:
                assert host.has_contact(peer)
                silent_s = host.clock.monotonic_s() - host.last_contact_at(peer)
                longest_s[node, peer] = max(longest_s[node, peer], silent_s)
    return {round(each / HEARTBEAT_S) * HEARTBEAT_S for each in longest_s.values()}


@simulated
async def test_idle_nodes_rest_and_keep_their_leader_through_work() -> None:
    cluster = await resting()
    leader = await cluster.leader()
    term = leader.core.term
    assert await heartbeat_intervals_s(cluster) == {REST_INTERVAL_S}
    await leader.propose(draft(b"work"))
    await asyncio.sleep(0.01)
    assert await heartbeat_intervals_s(cluster) == {HEARTBEAT_S}
    await asyncio.sleep(1.0)
    assert await heartbeat_intervals_s(cluster) == {REST_INTERVAL_S}
    assert (leader.serving, leader.core.term) == (True, term)
    await cluster.close()


@simulated
async def test_no_node_rests_while_one_has_a_second_group() -> None:
    cluster = await resting()
    node = cluster.nodes[0]
    await cluster.hosts[node].open_group(
        RaftGroupId(2), Members((node,)), Machine(), cluster.log_config
    )
    await asyncio.sleep(3.0)
    assert await heartbeat_intervals_s(cluster) == {HEARTBEAT_S}
    await cluster.close()


@simulated
async def test_no_node_rests_beside_one_that_is_never_idle_as_in_release_0_1() -> None:
    cluster = Cluster(3)
    for node in cluster.nodes:
        await cluster.open_node(node, None if node == "n0" else CONFIG)
    await asyncio.sleep(3.0)
    assert await heartbeat_intervals_s(cluster) == {HEARTBEAT_S}
    await cluster.close()


@pytest.mark.parametrize(
    ("is_needed", "limit_s"),
    [(True, TIMEOUT_S + 3 * HEARTBEAT_S), (False, TIMEOUT_S + 3 * REST_INTERVAL_S)],
)
@simulated
async def test_resting_nodes_notice_a_failed_leader(is_needed: bool, limit_s: float) -> None:
    cluster = await resting()
    failed = cluster.node_of(await cluster.leader())
    cluster.power_cut(failed)
    del cluster.replicas[failed]
    if is_needed:
        next(iter(cluster.hosts.values())).wake()
    async with asyncio.timeout(limit_s):
        await until(lambda: not any(host.has_contact(failed) for host in cluster.hosts.values()))
    await (await cluster.leader()).propose(draft(b"next"))
    await cluster.close()
