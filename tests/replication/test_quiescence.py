"""Groups of real replicas that quiesce, and what unquiesces them."""

import asyncio
import random

import pytest

from quorumlog.errors import InvalidArgument, LogFenced
from quorumlog.replication.core.members import Members
from quorumlog.types import NodeId
from sim.disk import SimDisk
from support.replica_cluster import Cluster, draft
from support.virtual_time import simulated


async def fall_asleep(cluster: Cluster) -> None:
    leader = await cluster.leader()
    await leader.propose(draft(b"first"))
    await asyncio.sleep(3)
    assert all(replica.core.quiesced for replica in cluster.replicas.values())


@simulated
async def test_a_group_without_proposals_after_an_election_quiesces_at_once() -> None:
    cluster = Cluster(3)
    await cluster.open()
    await cluster.leader()
    await asyncio.sleep(0.2)
    assert all(replica.core.quiesced for replica in cluster.replicas.values())
    await cluster.close()


@simulated
async def test_a_refused_members_change_leaves_no_active_group_without_a_timer() -> None:
    cluster = Cluster(3)
    await cluster.open()
    await fall_asleep(cluster)
    leader = await cluster.leader()
    with pytest.raises(InvalidArgument):
        leader.change_members(Members((*cluster.nodes, NodeId("stranger"))))
    await asyncio.sleep(1)
    assert all(replica.core.quiesced for replica in cluster.replicas.values())
    assert leader.serving
    await cluster.close()


@simulated
async def test_a_group_quiesces_without_a_closed_replica_on_a_live_node() -> None:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    fenced = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    cluster.replicas[fenced].fail(LogFenced("for the test"))
    await leader.propose(draft(b"first"))
    await asyncio.sleep(3)
    assert leader.core.quiesced
    answering = [node for node in cluster.nodes if leader.answers(node)]
    assert answering == [
        node for node in cluster.nodes if node not in (fenced, cluster.node_of(leader))
    ]
    await leader.propose(draft(b"second"))
    await cluster.close()


@simulated
async def test_a_replica_that_fails_while_its_group_quiesces_does_not_respond() -> None:
    cluster = Cluster(3)
    await cluster.open()
    await fall_asleep(cluster)
    leader = await cluster.leader()
    fenced = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    leader.unquiesce(None)
    cluster.replicas[fenced].fail(LogFenced("for the test"))
    await asyncio.sleep(3)
    assert leader.core.quiesced
    assert not leader.answers(fenced)
    await cluster.close()


@simulated
async def test_a_restarted_member_soon_quiesces_with_the_others() -> None:
    cluster = Cluster(3)
    await cluster.open()
    await fall_asleep(cluster)
    leader = await cluster.leader()
    other = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    cluster.power_cut(other)
    await asyncio.sleep(1)
    await leader.propose(draft(b"second"))
    await asyncio.sleep(2)
    assert leader.core.quiesced
    await cluster.open_node(other)
    await asyncio.sleep(0.3)
    assert leader.answers(other)
    assert cluster.replicas[other].log.last_index == leader.log.last_index
    assert all(replica.core.quiesced for replica in cluster.replicas.values())
    await cluster.close()


@simulated
async def test_a_learner_that_knows_no_present_member_unquiesces_the_group() -> None:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    newcomer = NodeId("newcomer")
    cluster.disks[newcomer] = SimDisk(random.Random(newcomer))
    await leader.change_members(Members(tuple(cluster.nodes), learners=(newcomer,)))
    await asyncio.sleep(3)
    assert leader.core.quiesced
    await cluster.open_node(newcomer, members=Members((NodeId("gone"),)))
    await asyncio.sleep(2)
    assert cluster.replicas[newcomer].log.last_index == leader.log.last_index
    assert all(replica.core.quiesced for replica in cluster.replicas.values())
    await cluster.close()


@simulated
async def test_the_only_member_answers_reads_at_once_and_stays_quiesced() -> None:
    cluster = Cluster(1)
    await cluster.open()
    await fall_asleep(cluster)
    leader = await cluster.leader()
    assert leader.read_barrier().done()
    assert leader.core.quiesced
    await cluster.close()
