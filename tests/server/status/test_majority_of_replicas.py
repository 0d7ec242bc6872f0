"""A quorum consists of replicas that answer: a node with a closed replica does not count."""

import asyncio
import errno

import pytest

from quorumlog.errors import LogFenced, UnsafeChange
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb.quorumlog_pb2 import (
    AssignReplicasRequest,
    Topic,
    TransferLeadershipRequest,
    TransferLeadershipResponse,
)
from quorumlog.server.control.placement.reassignment import MAX_CATCHING_UP
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId, RecordData
from sim.machines import address_of
from sim.node import DATA_DIRECTORY
from sim.process import Process
from support.moving_cluster import TOPIC, MovingCluster

FENCED = NodeId("n2")


async def fence(cluster: MovingCluster, group: RaftGroupId) -> None:
    """Let the disk fail under one replica of a node. The node itself continues."""
    node = cluster.nodes[FENCED]
    node.may_fail = True
    node.process.context().run(cluster.replica(node, group).fail, LogFenced("fdatasync failed"))
    await asyncio.sleep(1.0)


async def append(cluster: MovingCluster, value: bytes) -> None:
    leader = await cluster.led()
    replica = cluster.replica(leader, cluster.group)
    body = encode_body([RecordData(value)])
    await leader.process.context().run(replica.propose, Draft.of(body, 1, Kind.RECORDS))


@pytest.mark.long
def test_a_group_does_not_shrink_to_a_quorum_with_a_fenced_replica() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        await fence(cluster, cluster.group)
        await cluster.move("n1", "n2")
        await asyncio.sleep(5.0)
        await append(cluster, b"meanwhile")
        assert NodeId("n3") in cluster.partition.holders
        cluster.crash(cluster.nodes[FENCED])
        cluster.restart(cluster.nodes[FENCED], 1.0)
        await cluster.until(lambda: cluster.partition.replicas == ("n1", "n2"))
        await append(cluster, b"after it")

    MovingCluster(3).run(scenario)


def test_the_metadata_group_does_not_shrink_to_a_quorum_with_a_fenced_replica() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        leader = cluster.nodes[NodeId("n1")]
        await cluster.hand_metadata_to(leader)
        await fence(cluster, METADATA_GROUP)
        await cluster.order(
            pb.Command(set_voters=pb.SetVoters(voters=[leader.node_id, FENCED], voters_index=0))
        )
        await asyncio.sleep(5.0)
        drain = pb.DrainNode(node="n3")
        await cluster.order(pb.Command(drain_node=drain))
        assert len(cluster.replica(leader, METADATA_GROUP).core.members.voters) == 3

    MovingCluster(3).run(scenario)


async def refusal_of_move(cluster: MovingCluster, asked: str, *wanted: str) -> str:
    """The error of node ``asked`` for a reassignment; empty if it accepts it."""
    connection = cluster.fabric.client(Process("admin")).connect(address_of(NodeId(asked)))
    request = AssignReplicasRequest(topic=TOPIC, replicas=wanted)
    try:
        await connection.unary("/quorumlog.v1.Admin/AssignReplicas", request, Topic, 10.0)
    except UnsafeChange as error:
        return str(error)
    return ""


@pytest.mark.long
@pytest.mark.parametrize("asked", ["n1", "n3", "n5"])
def test_a_reassignment_that_relies_on_a_fenced_replica_is_refused_by_every_node(
    asked: str,
) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        await fence(cluster, cluster.group)
        error = await refusal_of_move(cluster, asked, "n1", "n2")
        assert f"{TOPIC}/0 would have no quorum (n2 up, but" in error
        assert not cluster.partition.pending_replicas
        assert not await refusal_of_move(cluster, asked, "n1", "n3", "n5")
        await cluster.until(lambda: cluster.partition.replicas == ("n1", "n3", "n5"))

    MovingCluster(5).run(scenario)


def test_a_reassignment_is_refused_if_one_voter_is_down_and_another_fenced() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n3", "n2", "n4")
        await fence(cluster, cluster.group)
        down = cluster.nodes[NodeId("n4")]
        cluster.crash(down)
        await cluster.until(lambda: not down.up)
        await asyncio.sleep(1.0)
        error = await refusal_of_move(cluster, "n1", "n3", "n1", "n5")
        assert f"{TOPIC}/0 has no quorum (n4 down; no leader among" in error
        assert not cluster.partition.pending_replicas

    MovingCluster(5).run(scenario)


@pytest.mark.long
def test_a_reassignment_requested_during_an_election_waits_for_the_leader() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n3", "n2", "n4")
        leader = await cluster.led()
        asked = next(node for node in cluster.names if node != leader.node_id)
        cluster.crash(leader)
        await cluster.until(lambda: not leader.up)
        assert cluster.leader(cluster.group) is None
        rest = [each for each in ("n3", "n2", "n4") if each != leader.node_id]
        assert not await refusal_of_move(cluster, asked, *rest, "n5")
        await cluster.until(lambda: "n5" in cluster.partition.replicas)

    MovingCluster(5).run(scenario)


def test_gossip_decides_for_groups_whose_leader_does_not_answer() -> None:
    """The leader is isolated from the node that gets the request. Gossip sees it alive."""

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n3", "n2", "n4")
        await cluster.hand_metadata_to(cluster.nodes[NodeId("n1")])
        leader = await cluster.led()
        asked = NodeId("n5")
        cluster.network.cut(asked, leader.node_id)
        cluster.network.cut(leader.node_id, asked)
        assert not await refusal_of_move(cluster, asked, "n2", "n3", "n1")

    MovingCluster(5).run(scenario)


@pytest.mark.long
def test_partitions_that_their_new_node_cannot_open_delay_no_other() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3", partitions=3 * (MAX_CATCHING_UP + 1))
        partitions = cluster.metadata.topic(TOPIC).partitions
        led = sorted(each.group for each in partitions if each.replicas[0] == "n1")
        *closed, last = led
        assert len(closed) == MAX_CATCHING_UP
        disk = cluster.nodes[NodeId("n4")].disk
        make_directory = disk.make_directory
        broken = {f"{DATA_DIRECTORY}/{group}" for group in closed}

        def refuse(path: str) -> None:
            if path in broken:
                raise OSError(errno.EIO, "Input/output error", path)
            make_directory(path)

        disk.make_directory = refuse
        for group in led:
            message = pb.AssignReplicas(group=group, wanted=["n1", "n2", "n4"])
            await cluster.order(pb.Command(assign_replicas=message))

        def is_moved(group: RaftGroupId) -> bool:
            partition = cluster.metadata.group(group)
            return partition is not None and partition.replicas == ("n1", "n2", "n4")

        await cluster.until(lambda: is_moved(last))
        assert not any(is_moved(group) for group in closed)
        broken.clear()
        await cluster.until(lambda: all(is_moved(group) for group in led))

    MovingCluster(4).run(scenario)


def test_a_drained_leader_transfers_to_a_replica_that_answers() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        await cluster.until(lambda: cluster.leader(cluster.group) is cluster.nodes[NodeId("n1")])
        replica = cluster.replica(cluster.nodes[NodeId("n1")], cluster.group)
        asked: list[NodeId] = []
        transfer = replica.transfer_leadership

        def note(target: NodeId) -> None:
            asked.append(target)
            transfer(target)

        replica.transfer_leadership = note
        await fence(cluster, cluster.group)
        await cluster.order(pb.Command(drain_node=pb.DrainNode(node="n1")))
        await cluster.until(lambda: cluster.leader(cluster.group) is cluster.nodes[NodeId("n3")])
        assert set(asked) == {NodeId("n3")}

    MovingCluster(3).run(scenario)


def test_a_transfer_without_a_target_chooses_a_replica_that_answers() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        leader = cluster.nodes[NodeId("n1")]
        await cluster.until(lambda: cluster.leader(cluster.group) is leader)
        await fence(cluster, cluster.group)
        connection = cluster.fabric.client(Process("admin")).connect(address_of(NodeId("n1")))
        method = "/quorumlog.v1.Admin/TransferLeadership"
        request = TransferLeadershipRequest(topic=TOPIC)
        response = await connection.unary(method, request, TransferLeadershipResponse, 10.0)
        assert response.leader == "n3"

    MovingCluster(3).run(scenario)
