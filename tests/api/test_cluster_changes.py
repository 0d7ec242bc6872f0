"""Calls that change the nodes of the cluster: what they commit, and what they refuse."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from quorumlog._base.ports import MemberState
from quorumlog._shared.net.peer_calls import Unreachable
from quorumlog.api.admin_service import AdminService
from quorumlog.errors import InvalidArgument, NotFound, ProtocolError, UnsafeChange
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import Caller
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.status.gossip_view import INELIGIBLE_TAG
from quorumlog.server.status.reports.led_groups import LedGroup
from quorumlog.server.status.reports.replacements import (
    Replacement,
    Stage,
    replacements_of,
    replacements_reply,
)
from quorumlog.types import METADATA_GROUP, NodeId
from support.brokers import Brokers
from support.handler_calls import failure


@pytest.fixture
async def cluster():
    """Four nodes. The only partition of ``t`` has replicas on three of them."""
    async with Brokers("abcd") as cluster:
        await cluster.create("t", replicas=3)
        yield cluster


@pytest.fixture
def service(cluster: Brokers) -> AdminService:
    return cluster.admin()


async def silence(cluster: Brokers, *nodes: str, topic: str = "t") -> None:
    """Only the replicas on ``nodes`` do not answer from now on."""
    cluster.release()
    for node in nodes:
        cluster.hold(node, cluster.group(topic))
    await asyncio.sleep(3)


def spare_of(cluster: Brokers) -> str:
    return next(n for n in "abcd" if n not in cluster.metadata.partition("t", 0).replicas)


def held(cluster: Brokers) -> list[str]:
    return list(cluster.metadata.partition("t", 0).replicas)


async def test_replicas_are_assigned_by_node_name_or_id(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    wanted = [f"node-{spare_of(cluster)}", *held(cluster)[:2]]
    request = pb.AssignReplicasRequest(topic="t", replicas=wanted)
    topic = await service.AssignReplicas(request, caller)
    assert list(topic.partitions[0].wanted) == [spare_of(cluster), *held(cluster)[:2]]
    request.replicas.append("nobody")
    error = await failure(service.AssignReplicas(request, caller))
    assert type(error) is NotFound
    assert "the nodes are node-a, node-b, node-c, node-d" in str(error)


async def test_a_node_that_lost_its_group_list_receives_no_existing_partition(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    spare, victim = spare_of(cluster), held(cluster)[1]
    cluster.tags[spare][INELIGIBLE_TAG] = "1"
    wanted = [spare, *held(cluster)[:2]]
    order = pb.AssignReplicasRequest(topic="t", replicas=wanted)
    removal = pb.RemoveNodeRequest(node=victim)
    replacement = pb.RemoveNodeRequest(node=victim, replacement=spare)
    drain = pb.DrainNodeRequest(node=victim, replicas=True)
    larger = pb.AlterTopicRequest(name="t", replicas=4)
    for call in (
        service.AssignReplicas(order, caller),
        service.RemoveNode(replacement, caller),
        service.RemoveNode(removal, caller),
        service.DrainNode(drain, caller),
        service.AlterTopic(larger, caller),
    ):
        assert isinstance(await failure(call), UnsafeChange | InvalidArgument)
        assert not cluster.metadata.partition("t", 0).pending_replicas
    await service.CreateTopic(pb.CreateTopicRequest(name="new", replicas=4), caller)
    cluster.tags.clear()
    await service.AssignReplicas(order, caller)
    assert list(cluster.metadata.partition("t", 0).pending_replicas) == wanted


async def test_a_replacement_that_has_just_started_is_awaited(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    victim, spare = held(cluster)[2], spare_of(cluster)
    cluster.states[spare] = MemberState.FAILED
    request = pb.RemoveNodeRequest(node=victim, replacement=spare)
    assert "is not up" in str(await failure(service.RemoveNode(request, caller)))
    asyncio.get_running_loop().call_later(1.0, cluster.states.clear)
    assert (await service.RemoveNode(request, caller)).moving == 1


async def test_replicas_of_a_failed_node_move_to_the_replacement(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    victim, spare = held(cluster)[2], spare_of(cluster)
    cluster.states[victim] = MemberState.FAILED
    response = await service.RemoveNode(pb.RemoveNodeRequest(node=victim), caller)
    assert response.moving == 1
    assert cluster.metadata.partition("t", 0).pending_replicas[2] == spare
    assert victim not in cluster.metadata.voters
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert {node.id: node.standing for node in status.nodes}[victim] == "leaving"
    assert status.partitions_moving == 1


async def test_a_node_is_not_removed_if_a_majority_would_be_lost(
    cluster: Brokers, caller: Caller
) -> None:
    service = cluster.admin("d")
    first, second, _ = held(cluster)
    cluster.states = {first: MemberState.FAILED, second: MemberState.FAILED}
    error = await failure(service.RemoveNode(pb.RemoveNodeRequest(node=first), caller))
    assert type(error) is UnsafeChange
    down = f"node-{first}, node-{second} down"
    assert f"t/0 has no quorum ({down})" in str(error)
    assert "start one of them again" in str(error)
    assert cluster.metadata.partition("t", 0).pending_replicas == ()


async def test_a_node_is_not_removed_if_it_has_the_only_replica(
    service: AdminService, cluster: Brokers, caller: Caller
) -> None:
    await cluster.create("single")
    (only,) = cluster.metadata.partition("single", 0).replicas
    cluster.states[only] = MemberState.FAILED
    error = await failure(service.RemoveNode(pb.RemoveNodeRequest(node=only), caller))
    assert type(error) is UnsafeChange
    assert f"single/0: the only replica does not answer (node-{only} down)" in str(error)


@pytest.mark.long
async def test_a_running_node_with_a_silent_replica_does_not_count_for_the_majority(
    cluster: Brokers, caller: Caller
) -> None:
    service = cluster.admin("d")
    first, second, third = held(cluster)
    await silence(cluster, second)
    shrunk = pb.AssignReplicasRequest(topic="t", replicas=[first, second])
    error = await failure(service.AssignReplicas(shrunk, caller))
    assert type(error) is UnsafeChange
    assert f"t/0 would have no quorum (node-{second} up" in str(error)
    cluster.states[first] = MemberState.FAILED
    moved = pb.AssignReplicasRequest(topic="t", replicas=[first, third, spare_of(cluster)])
    for call in (
        service.AssignReplicas(moved, caller),
        service.RemoveNode(pb.RemoveNodeRequest(node=first), caller),
        service.DrainNode(pb.DrainNodeRequest(node=third, replicas=True), caller),
    ):
        error = await failure(call)
        assert type(error) is UnsafeChange
        assert "t/0 has no quorum" in str(error)
        assert f"node-{first} down; " in str(error)
    # Two of the three present voters are left, and two of the three future ones.
    cluster.states.clear()
    await service.RemoveNode(pb.RemoveNodeRequest(node=second), caller)
    assert second not in cluster.metadata.partition("t", 0).target


async def test_a_topic_is_not_reduced_to_a_silent_replica(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await silence(cluster, held(cluster)[0])
    request = pb.AlterTopicRequest(name="t", replicas=1)
    error = await failure(service.AlterTopic(request, caller))
    assert type(error) is UnsafeChange
    assert "t/0 would have no quorum" in str(error)
    await silence(cluster, held(cluster)[1])
    await service.AlterTopic(request, caller)


async def test_a_silent_replica_does_not_become_voter_of_the_metadata(caller: Caller) -> None:
    """Five nodes with three voters, one of which is removed. One of the two other nodes is
    fenced."""
    async with Brokers("abcde") as cluster:
        service = cluster.admin()
        await cluster.propose(
            set_voters=metadata_pb2.SetVoters(voters=["a", "b", "c"], voters_index=0)
        )
        voters = (NodeId("a"), NodeId("b"), NodeId("c"))
        led = {METADATA_GROUP: LedGroup(3, voters, silent=frozenset({NodeId("d")}))}
        cluster.broker.led_groups = AsyncMock(return_value=led)
        await service.RemoveNode(pb.RemoveNodeRequest(node="c"), caller)
        assert cluster.metadata.voters == ("a", "b", "e")
        led[METADATA_GROUP] = None
        error = await failure(service.AddVoter(pb.AddVoterRequest(node="d"), caller))
        assert type(error) is UnsafeChange
        assert "metadata has no quorum (no leader among" in str(error)


async def test_the_last_voter_is_not_removed(caller: Caller) -> None:
    async with Brokers("a") as cluster:
        error = await failure(cluster.admin().RemoveNode(pb.RemoveNodeRequest(node="a"), caller))
    assert type(error) is UnsafeChange
    assert "last voter" in str(error)


async def test_a_replacement_must_be_running(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    spare = spare_of(cluster)
    cluster.states[spare] = MemberState.FAILED
    request = pb.RemoveNodeRequest(node=held(cluster)[0], replacement=spare)
    error = await failure(service.RemoveNode(request, caller))
    assert type(error) is UnsafeChange
    assert "start it first" in str(error)


async def test_a_node_is_draining_until_this_is_undone(cluster: Brokers, caller: Caller) -> None:
    service = cluster.admin("b")
    await service.DrainNode(pb.DrainNodeRequest(node="node-b"), caller)
    assert not cluster.leader.metadata.may_lead(NodeId("b"))
    await service.DrainNode(pb.DrainNodeRequest(node="b", undo=True), caller)
    assert cluster.leader.metadata.may_lead(NodeId("b"))
    cluster.states = {node: MemberState.FAILED for node in "acd"}
    error = await failure(service.DrainNode(pb.DrainNodeRequest(node="b"), caller))
    assert type(error) is UnsafeChange
    assert "no other node that can become leader is up" in str(error)


@pytest.mark.parametrize("spare", [0, 1])
async def test_replicas_prefer_nodes_that_clients_can_reach(caller: Caller, spare: int) -> None:
    async with Brokers("abcde") as cluster:
        await cluster.create("t", replicas=3)
        spares = [NodeId(n) for n in "abcde" if n not in held(cluster)]
        cluster.nodes["a"].controller.unreachable_nodes = lambda: {
            spares[1 - spare]: Unreachable("b:1", "Connection refused")
        }
        request = pb.DrainNodeRequest(node=held(cluster)[0], replicas=True)
        await cluster.admin().DrainNode(request, caller)
        assert spares[spare] in cluster.metadata.partition("t", 0).target


async def test_adding_an_existing_voter_changes_nothing(
    service: AdminService, cluster: Brokers, caller: Caller
) -> None:
    response = await service.AddVoter(pb.AddVoterRequest(node="a"), caller)
    assert list(response.voters) == ["a", "b", "c", "d"]
    assert cluster.metadata.voters == ()


async def test_the_number_of_replicas_can_be_increased_up_to_the_number_of_nodes(
    service: AdminService, cluster: Brokers, caller: Caller
) -> None:
    topic = await service.AlterTopic(pb.AlterTopicRequest(name="t", replicas=4), caller)
    assert (topic.replicas, sorted(topic.partitions[0].wanted)) == (4, ["a", "b", "c", "d"])
    request = pb.AlterTopicRequest(name="t", replicas=5)
    assert type(await failure(service.AlterTopic(request, caller))) is InvalidArgument


@pytest.mark.parametrize("replicas", [[], ["a", "node-a"]])
async def test_an_assignment_needs_at_least_one_node_and_no_duplicates(
    service: AdminService, caller: Caller, replicas: list[str]
) -> None:
    request = pb.AssignReplicasRequest(topic="t", replicas=replicas)
    error = await failure(service.AssignReplicas(request, caller))
    assert type(error) is InvalidArgument
    assert "at least one node, each named once" in str(error)


async def test_a_node_cannot_replace_itself(service: AdminService, caller: Caller) -> None:
    request = pb.RemoveNodeRequest(node="a", replacement="node-a")
    error = await failure(service.RemoveNode(request, caller))
    assert type(error) is InvalidArgument
    assert "node-a cannot replace itself" in str(error)


async def test_cluster_settings_are_changed_and_returned(
    service: AdminService, cluster: Brokers, caller: Caller
) -> None:
    request = pb.AlterClusterRequest(replace_failed_after_s=600)
    assert (await service.AlterCluster(request, caller)).replace_failed_after_s == 600
    # Settings that are not given do not change.
    kept = await service.AlterCluster(pb.AlterClusterRequest(), caller)
    assert kept.replace_failed_after_s == 600
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert status.settings.replace_failed_after_s == 600
    await service.AlterCluster(pb.AlterClusterRequest(replace_failed_after_s=0), caller)
    assert cluster.metadata.settings.replace_failed_after_s == 0


@pytest.mark.parametrize("seconds", [1, 4, 604_801])
async def test_a_cluster_setting_out_of_range_is_refused(
    service: AdminService, cluster: Brokers, caller: Caller, seconds: int
) -> None:
    request = pb.AlterClusterRequest(replace_failed_after_s=seconds)
    error = await failure(service.AlterCluster(request, caller))
    assert type(error) is InvalidArgument
    assert "must be 5 to 604800" in str(error)
    assert cluster.metadata.settings.replace_failed_after_s == 0


async def test_status_has_the_replacement_of_a_failed_node(
    service: AdminService, cluster: Brokers, caller: Caller
) -> None:
    await cluster.propose(set_cluster={"replace_failed_after_s": 60})
    found = [Replacement(NodeId("c"), Stage.REFUSED, 70.0, 0.0, 2, "no spare")]
    cluster.intercept(
        "b",
        "/quorumlog.peer.v1.Peer/Replacements",
        AsyncMock(return_value=replacements_reply(found)),
    )
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    nodes = {node.id: node for node in status.nodes}
    assert nodes["c"].replacement == pb.Replacement(
        stage="refused", silent_s=70.0, partitions=2, reason="no spare"
    )
    assert not nodes["a"].HasField("replacement")


def test_replacements_are_sent_to_other_nodes() -> None:
    found = (
        Replacement(NodeId("c"), Stage.COUNTING, 7.5, 2.5, 3),
        Replacement(NodeId("d"), Stage.REFUSED, 70.0, 0.0, 2, "no spare"),
    )
    reply = replacements_reply(found)
    assert replacements_of(reply) == found
    reply.replacements[0].stage = "of the next release"
    with pytest.raises(ProtocolError):
        replacements_of(reply)


async def test_the_number_of_voters_can_be_set(
    service: AdminService, cluster: Brokers, caller: Caller
) -> None:
    request = pb.AlterClusterRequest(metadata_voters=5)
    assert (await service.AlterCluster(request, caller)).metadata_voters == 5
    error = await failure(service.AlterCluster(pb.AlterClusterRequest(metadata_voters=4), caller))
    assert "metadata_voters must be 3 or 5" in str(error)


async def test_a_voter_that_an_operator_added_is_recorded(
    service: AdminService, cluster: Brokers, caller: Caller
) -> None:
    await service.AddVoter(pb.AddVoterRequest(node="node-d"), caller)
    await service.AddVoter(pb.AddVoterRequest(node="d"), caller)
    assert cluster.metadata.settings.named_voters == ("d",)


async def test_a_change_of_the_voters_is_planned_again_after_a_concurrent_change(
    cluster: Brokers, service: AdminService, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    propose = cluster.broker.propose_metadata

    async def set_voters(*voters: str) -> None:
        index = cluster.metadata.voters_index
        message = metadata_pb2.SetVoters(voters=voters, voters_index=index)
        await cluster.propose(set_voters=message)

    async def overtaken(command: metadata_pb2.Command) -> metadata_pb2.Result:
        if command.HasField("set_cluster"):
            await set_voters("b", "c", "d")
        elif command.HasField("remove_node") and "a" not in cluster.metadata.voters:
            await set_voters("a", "b", "c")
        return await propose(command)

    await set_voters("a", "b", "c")
    monkeypatch.setattr(cluster.broker, "propose_metadata", overtaken)
    response = await service.AddVoter(pb.AddVoterRequest(node="d"), caller)
    assert list(response.voters) == ["b", "c", "d"]
    await service.RemoveNode(pb.RemoveNodeRequest(node="b"), caller)
    assert "b" not in cluster.metadata.voters
