"""Nodes that fail, leave, return and change their address, in a whole cluster in virtual time: what
the metadata records about them."""

import asyncio

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.server.control.liveness import FAILED_AFTER_S
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.model import Liveness, NodeInfo
from quorumlog.types import METADATA_GROUP, NodeId
from sim.membership import member
from support.moving_cluster import MovingCluster

LOST = NodeId("n3")
GRACE_S = 30


def records(cluster: MovingCluster, node: NodeId = LOST) -> list[NodeInfo]:
    """The record of ``node`` on each running node."""
    known = [each.metadata.node(node) for each in cluster.nodes.values() if each.up]
    return [info for info in known if info is not None]


def all_say(cluster: MovingCluster, liveness: Liveness) -> bool:
    return {info.liveness for info in records(cluster)} == {liveness}


@pytest.mark.long
def test_all_nodes_record_that_a_node_failed_and_that_it_returned() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        before = cluster.partition
        cluster.crash(cluster.nodes[LOST])
        await asyncio.sleep(FAILED_AFTER_S - 1)
        assert all_say(cluster, Liveness.PRESENT)
        await cluster.until(lambda: all_say(cluster, Liveness.FAILED))
        assert len(set(records(cluster))) == 1
        cluster.restart(cluster.nodes[LOST])
        await cluster.until(lambda: all_say(cluster, Liveness.PRESENT))
        await cluster.until_whole()
        # The node has lost neither a vote nor a replica.
        assert cluster.partition == before
        assert LOST in cluster.replica(cluster.nodes[LOST], METADATA_GROUP).core.members.voters

    MovingCluster(5).run(scenario)


@pytest.mark.long
def test_the_record_of_a_node_that_left_survives_a_change_of_leader() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        leader = cluster.leader()
        assert leader is not None
        cluster.crash(leader)
        await cluster.until(lambda: not leader.up)
        cluster.roster.states[leader.node_id] = MemberState.LEFT
        await cluster.until(
            lambda: {each.liveness for each in records(cluster, leader.node_id)} == {Liveness.LEFT}
        )
        cluster.restart(leader)
        await cluster.until_whole()
        await cluster.until(
            lambda: (
                {each.liveness for each in records(cluster, leader.node_id)} == {Liveness.PRESENT}
            )
        )

    MovingCluster(5).run(scenario)


@pytest.mark.long
def test_a_new_address_is_registered_only_if_the_node_answers_there() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        nodes, roster = cluster.nodes, cluster.roster
        before = records(cluster)[0].address

        def say(address: str) -> None:
            others = [each for each in roster.members if each.tags["id"] != LOST]
            roster._members = [*others, member(LOST, address)]

        say(nodes[NodeId("n4")].address)  # another node answers there
        await asyncio.sleep(20)
        assert {each.address for each in records(cluster)} == {before}
        cluster.crash(nodes[LOST])
        await cluster.until(lambda: not nodes[LOST].up)
        nodes[LOST].address = "elsewhere:7400"
        say("elsewhere:7400")
        cluster.restart(nodes[LOST])
        await cluster.until(
            lambda: {each.address for each in records(cluster)} == {"elsewhere:7400"}
        )
        assert len(records(cluster)) == 5

    MovingCluster(5).run(scenario)


@pytest.mark.long
def test_a_failed_node_is_replaced_although_leaders_change_often() -> None:
    """Each leader measures the silence again. Only the recorded absence is shared."""

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        settings = pb.SetCluster(replace_failed_after_s=GRACE_S)
        await cluster.order(pb.Command(set_cluster=settings))
        cluster.crash(cluster.nodes[LOST])
        await cluster.until(lambda: all_say(cluster, Liveness.FAILED))
        for _ in range(3):
            leader = cluster.leader()
            assert leader is not None
            cluster.crash(leader)
            cluster.restart(leader, 1.0)
            # More than half of the configured time, but not all of it.
            await asyncio.sleep(0.6 * GRACE_S)
            if LOST not in cluster.partition.holders:
                break
        assert LOST not in cluster.partition.holders

    MovingCluster(5).run(scenario)
