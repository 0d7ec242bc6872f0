"""Calls that change the nodes of the cluster: what they commit, and what they refuse."""

import pytest

from quorumlog.api.admin_service import AdminService
from quorumlog.api.peer_messages import replacements_of, replacements_reply
from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.metadata.levels import LEVEL_0_2
from quorumlog.broker.peer_calls import Unreachable
from quorumlog.broker.reports.led_groups import LedGroup
from quorumlog.broker.reports.replacements import Replacement, Stage
from quorumlog.errors import InvalidArgument, NotFound, ProtocolError, UnsafeChange
from quorumlog.ports import MemberState
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import METADATA_GROUP, NodeId
from support.fake_broker import FakeBroker
from support.fake_context import FakeContext
from support.handler_calls import failure


@pytest.fixture
def broker() -> FakeBroker:
    """Four nodes. The only partition of ``t`` has replicas on three of them."""
    broker = FakeBroker("a", "b", "c", "d", level=LEVEL_0_2)
    broker.create("t", replicas=3)
    return broker


@pytest.fixture
def service(broker: FakeBroker) -> AdminService:
    return AdminService(broker)


def spare_of(broker: FakeBroker) -> str:
    return next(n for n in "abcd" if n not in broker.metadata.partition("t", 0).replicas)


def held(broker: FakeBroker) -> list[str]:
    return list(broker.metadata.partition("t", 0).replicas)


async def test_replicas_are_assigned_by_node_name_or_id(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    wanted = [f"node-{spare_of(broker)}", *held(broker)[:2]]
    request = pb.AssignReplicasRequest(topic="t", replicas=wanted)
    topic = await service.AssignReplicas(request, context)
    assert list(topic.partitions[0].wanted) == [spare_of(broker), *held(broker)[:2]]
    request.replicas.append("nobody")
    error = await failure(service.AssignReplicas(request, context))
    assert type(error) is NotFound
    assert "the nodes are node-a, node-b, node-c, node-d" in str(error)


async def test_a_node_that_lost_its_group_list_receives_no_existing_partition(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    spare, victim = spare_of(broker), held(broker)[1]
    broker.ineligible.add(NodeId(spare))
    wanted = [spare, *held(broker)[:2]]
    order = pb.AssignReplicasRequest(topic="t", replicas=wanted)
    removal = pb.RemoveNodeRequest(node=victim)
    replacement = pb.RemoveNodeRequest(node=victim, replacement=spare)
    drain = pb.DrainNodeRequest(node=victim, replicas=True)
    larger = pb.AlterTopicRequest(name="t", replicas=4)
    for call in (
        service.AssignReplicas(order, context),
        service.RemoveNode(replacement, context),
        service.RemoveNode(removal, context),
        service.DrainNode(drain, context),
        service.AlterTopic(larger, context),
    ):
        assert isinstance(await failure(call), UnsafeChange | InvalidArgument)
        assert not broker.metadata.partition("t", 0).pending_replicas
    await service.CreateTopic(pb.CreateTopicRequest(name="new", replicas=4), context)
    broker.ineligible.clear()
    await service.AssignReplicas(order, context)
    assert list(broker.metadata.partition("t", 0).pending_replicas) == wanted


async def test_replicas_of_a_failed_node_move_to_the_replacement(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    victim, spare = held(broker)[1], spare_of(broker)
    broker.states[victim] = MemberState.FAILED
    response = await service.RemoveNode(pb.RemoveNodeRequest(node=victim), context)
    assert response.moving == 1
    assert broker.metadata.partition("t", 0).pending_replicas[1] == spare
    assert victim not in broker.metadata.voters
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert {node.id: node.standing for node in status.nodes}[victim] == "leaving"
    assert status.partitions_moving == 1


async def test_a_node_is_not_removed_if_a_majority_would_be_lost(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    first, second, _ = held(broker)
    broker.states = {first: MemberState.FAILED, second: MemberState.FAILED}
    error = await failure(service.RemoveNode(pb.RemoveNodeRequest(node=first), context))
    assert type(error) is UnsafeChange
    down = f"node-{first}, node-{second} down"
    assert f"t/0 has no quorum ({down})" in str(error)
    assert "start one of them again" in str(error)
    assert broker.metadata.partition("t", 0).pending_replicas == ()


async def test_a_node_is_not_removed_if_it_has_the_only_replica(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    broker.create("single")
    (only,) = broker.metadata.partition("single", 0).replicas
    broker.states[only] = MemberState.FAILED
    error = await failure(service.RemoveNode(pb.RemoveNodeRequest(node=only), context))
    assert type(error) is UnsafeChange
    assert f"single/0: the only replica does not answer (node-{only} down)" in str(error)


async def test_a_running_node_with_a_silent_replica_does_not_count_for_the_majority(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    first, second, third = held(broker)
    broker.silent = {NodeId(second)}
    shrunk = pb.AssignReplicasRequest(topic="t", replicas=[first, second])
    error = await failure(service.AssignReplicas(shrunk, context))
    assert type(error) is UnsafeChange
    assert f"t/0 would have no quorum (node-{second} up" in str(error)
    broker.states[first] = MemberState.FAILED
    moved = pb.AssignReplicasRequest(topic="t", replicas=[first, third, spare_of(broker)])
    for call in (
        service.AssignReplicas(moved, context),
        service.RemoveNode(pb.RemoveNodeRequest(node=first), context),
        service.DrainNode(pb.DrainNodeRequest(node=third, replicas=True), context),
    ):
        error = await failure(call)
        assert type(error) is UnsafeChange
        assert "t/0 has no quorum" in str(error)
        assert f"node-{first} down; " in str(error)
    # Two of the three present voters are left, and two of the three future ones.
    broker.states.clear()
    await service.RemoveNode(pb.RemoveNodeRequest(node=second), context)
    assert second not in broker.metadata.partition("t", 0).target


async def test_a_topic_is_not_reduced_to_a_silent_replica(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.silent = {NodeId(held(broker)[0])}
    request = pb.AlterTopicRequest(name="t", replicas=1)
    error = await failure(service.AlterTopic(request, context))
    assert type(error) is UnsafeChange
    assert "t/0 would have no quorum" in str(error)
    broker.silent = set(map(NodeId, held(broker)[1:2]))
    await service.AlterTopic(request, context)


async def test_a_silent_replica_does_not_become_voter_of_the_metadata(
    context: FakeContext,
) -> None:
    """Five nodes with three voters, one of which is removed. One of the two other nodes is
    fenced."""
    broker = FakeBroker("a", "b", "c", "d", "e")
    service = AdminService(broker)
    await broker.propose_metadata(
        metadata_pb2.Command(
            set_voters=metadata_pb2.SetVoters(voters=["a", "b", "c"], voters_index=0)
        )
    )
    voters = (NodeId("a"), NodeId("b"), NodeId("c"))
    broker.led[METADATA_GROUP] = LedGroup(3, voters, silent=frozenset({NodeId("d")}))
    await service.RemoveNode(pb.RemoveNodeRequest(node="c"), context)
    assert broker.metadata.voters == ("a", "b", "e")
    broker.led[METADATA_GROUP] = None
    error = await failure(service.AddVoter(pb.AddVoterRequest(node="d"), context))
    assert type(error) is UnsafeChange
    assert "metadata has no quorum (no leader among" in str(error)


async def test_the_last_voter_is_not_removed(context: FakeContext) -> None:
    service = AdminService(FakeBroker("a"))
    error = await failure(service.RemoveNode(pb.RemoveNodeRequest(node="a"), context))
    assert type(error) is UnsafeChange
    assert "last voter" in str(error)


async def test_a_replacement_must_be_running(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    spare = spare_of(broker)
    broker.states[spare] = MemberState.FAILED
    request = pb.RemoveNodeRequest(node=held(broker)[0], replacement=spare)
    error = await failure(service.RemoveNode(request, context))
    assert type(error) is UnsafeChange
    assert "start it first" in str(error)


async def test_a_node_is_draining_until_this_is_undone(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    await service.DrainNode(pb.DrainNodeRequest(node="node-b"), context)
    assert not broker.metadata.may_lead(NodeId("b"))
    await service.DrainNode(pb.DrainNodeRequest(node="b", undo=True), context)
    assert broker.metadata.may_lead(NodeId("b"))
    broker.states = {node: MemberState.FAILED for node in "acd"}
    error = await failure(service.DrainNode(pb.DrainNodeRequest(node="b"), context))
    assert type(error) is UnsafeChange
    assert "no other node that can become leader is up" in str(error)


@pytest.mark.parametrize("spare", [0, 1])
async def test_replicas_prefer_nodes_that_clients_can_reach(
    context: FakeContext, spare: int
) -> None:
    broker = FakeBroker("a", "b", "c", "d", "e")
    broker.create("t", replicas=3)
    spares = [NodeId(n) for n in "abcde" if n not in held(broker)]
    broker.unreachable = {spares[1 - spare]: Unreachable("b:1", "Connection refused")}
    request = pb.DrainNodeRequest(node=held(broker)[0], replicas=True)
    await AdminService(broker).DrainNode(request, context)
    assert spares[spare] in broker.metadata.partition("t", 0).target


async def test_adding_an_existing_voter_changes_nothing(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    response = await service.AddVoter(pb.AddVoterRequest(node="a"), context)
    assert list(response.voters) == ["a", "b", "c", "d"]
    assert broker.metadata.voters == ()


async def test_the_number_of_replicas_can_be_increased_up_to_the_number_of_nodes(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    topic = await service.AlterTopic(pb.AlterTopicRequest(name="t", replicas=4), context)
    assert (topic.replicas, sorted(topic.partitions[0].wanted)) == (4, ["a", "b", "c", "d"])
    request = pb.AlterTopicRequest(name="t", replicas=5)
    assert type(await failure(service.AlterTopic(request, context))) is InvalidArgument


@pytest.mark.parametrize("replicas", [[], ["a", "node-a"]])
async def test_an_assignment_needs_at_least_one_node_and_no_duplicates(
    service: AdminService, context: FakeContext, replicas: list[str]
) -> None:
    request = pb.AssignReplicasRequest(topic="t", replicas=replicas)
    error = await failure(service.AssignReplicas(request, context))
    assert type(error) is InvalidArgument
    assert "at least one node, each named once" in str(error)


async def test_a_node_cannot_replace_itself(service: AdminService, context: FakeContext) -> None:
    request = pb.RemoveNodeRequest(node="a", replacement="node-a")
    error = await failure(service.RemoveNode(request, context))
    assert type(error) is InvalidArgument
    assert "node-a cannot replace itself" in str(error)


async def test_cluster_settings_are_changed_and_returned(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    request = pb.AlterClusterRequest(replace_failed_after_s=600)
    assert (await service.AlterCluster(request, context)).replace_failed_after_s == 600
    # Settings that are not given do not change.
    kept = await service.AlterCluster(pb.AlterClusterRequest(), context)
    assert kept.replace_failed_after_s == 600
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert status.settings.replace_failed_after_s == 600
    await service.AlterCluster(pb.AlterClusterRequest(replace_failed_after_s=0), context)
    assert broker.metadata.settings.replace_failed_after_s == 0


@pytest.mark.parametrize("seconds", [1, 4, 604_801])
async def test_a_cluster_setting_out_of_range_is_refused(
    service: AdminService, broker: FakeBroker, context: FakeContext, seconds: int
) -> None:
    request = pb.AlterClusterRequest(replace_failed_after_s=seconds)
    error = await failure(service.AlterCluster(request, context))
    assert type(error) is InvalidArgument
    assert "must be 5 to 604800" in str(error)
    assert broker.metadata.settings.replace_failed_after_s == 0


async def test_status_has_the_replacement_of_a_failed_node(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    broker.not_heard = [Replacement(NodeId("c"), Stage.REFUSED, 70.0, 0.0, 2, "no spare")]
    status = await service.Status(pb.ClusterStatusRequest(), context)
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


def upgrade(broker: FakeBroker, nodes: str, version: str) -> None:
    for node in nodes:
        info = metadata_pb2.Node(
            id=node, name=f"node-{node}", address=f"{node}:7400", version=version
        )
        command = metadata_pb2.Command(register_node=metadata_pb2.RegisterNode(node=info))
        state = broker.metadata
        state.apply(command.SerializeToString(), state.applied_index + 1)


async def test_the_number_of_voters_is_set_once_every_node_knows_the_setting(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    upgrade(broker, "abd", "0.2.0")
    upgrade(broker, "c", "0.1.0")
    request = pb.AlterClusterRequest(metadata_voters=5)
    error = await failure(service.AlterCluster(request, context))
    assert type(error) is InvalidArgument
    assert "release 0.2 or later (node-c runs 0.1.0)" in str(error)
    assert broker.metadata.settings.metadata_voters == 0
    upgrade(broker, "c", "0.2.1")
    assert (await service.AlterCluster(request, context)).metadata_voters == 5
    error = await failure(service.AlterCluster(pb.AlterClusterRequest(metadata_voters=4), context))
    assert "metadata_voters must be 3 or 5" in str(error)


async def test_a_topic_setting_can_be_used_once_every_node_knows_it(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    upgrade(broker, "c", "0.1.0")
    config = pb.TopicConfig(key_index=True)
    create = pb.CreateTopicRequest(name="new", config=config)
    alter = pb.AlterTopicRequest(name="new", config=config)
    error = await failure(service.CreateTopic(create, context))
    assert type(error) is InvalidArgument
    assert "key_index needs feature level 0.2, but the cluster has 0.1" in str(error)
    # A client that sends all settings does not ask for a new one.
    config = pb.TopicConfig(key_index=False)
    await service.CreateTopic(pb.CreateTopicRequest(name="new", config=config), context)
    assert type(await failure(service.AlterTopic(alter, context))) is InvalidArgument
    upgrade(broker, "c", "0.2.0")
    assert (await service.AlterTopic(alter, context)).config.key_index


async def test_a_voter_that_an_operator_added_is_recorded(
    service: AdminService, broker: FakeBroker, context: FakeContext
) -> None:
    upgrade(broker, "abcd", "0.2.0")
    await service.AddVoter(pb.AddVoterRequest(node="node-d"), context)
    await service.AddVoter(pb.AddVoterRequest(node="d"), context)
    assert broker.metadata.settings.named_voters == ("d",)


async def test_a_change_of_the_voters_is_planned_again_after_a_concurrent_change(
    broker: FakeBroker,
    service: AdminService,
    context: FakeContext,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    propose = broker.propose_metadata

    async def set_voters(*voters: str) -> None:
        index = broker.metadata.voters_index
        message = metadata_pb2.SetVoters(voters=voters, voters_index=index)
        await propose(metadata_pb2.Command(set_voters=message))

    async def overtaken(command: metadata_pb2.Command) -> metadata_pb2.Result:
        if command.HasField("set_cluster"):
            await set_voters("b", "c", "d")
        elif command.HasField("remove_node") and "a" not in broker.metadata.voters:
            await set_voters("a", "b", "c")
        return await propose(command)

    await set_voters("a", "b", "c")
    monkeypatch.setattr(broker, "propose_metadata", overtaken)
    response = await service.AddVoter(pb.AddVoterRequest(node="d"), context)
    assert list(response.voters) == ["b", "c", "d"]
    await service.RemoveNode(pb.RemoveNodeRequest(node="b"), context)
    assert "b" not in broker.metadata.voters
