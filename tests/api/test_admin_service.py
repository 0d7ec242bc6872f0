import asyncio

import pytest

from quorumlog._base.ports import Member, MemberState
from quorumlog._shared.net.peer_calls import Unreachable
from quorumlog.api.admin_service import AdminService
from quorumlog.api.log_service import LogService
from quorumlog.errors import (
    InvalidArgument,
    NotFound,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    PartitionOutOfRange,
    TopicExists,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER, Caller
from quorumlog.server.admin import metadata_commands
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.capacity import CAPACITY_TAG
from quorumlog.server.status import survey
from quorumlog.server.status.reports.replica_states import ReplicaState, ReplicaView
from quorumlog.types import NodeId, RaftGroupId
from support.brokers import Brokers
from support.handler_calls import failure, settle
from support.requests import produce


@pytest.fixture
def service(cluster: Brokers) -> AdminService:
    return cluster.admin()


@pytest.fixture
def behind(monkeypatch):
    """The (node, group) of the replicas that lack 7 records in the reports of their leaders."""
    behind, seen_by_leader = set(), survey.seen_by_leader

    def seen(leader, replica):
        return [
            ReplicaView(each.node, ReplicaState.BEHIND, 7, 700)
            if (each.node, replica.group) in behind
            else each
            for each in seen_by_leader(leader, replica)
        ]

    monkeypatch.setattr(survey, "seen_by_leader", seen)
    return behind


async def new_status(service):
    await asyncio.sleep(survey.RECENT_S + 0.01)
    return await service.Status(pb.ClusterStatusRequest(), LOCAL_CALLER)


async def test_a_topic_is_created_with_the_requested_settings(
    service: AdminService, caller: Caller
) -> None:
    request = pb.CreateTopicRequest(
        name="orders", partitions=3, replicas=2, config=pb.TopicConfig(fsync="interval")
    )
    topic = await service.CreateTopic(request, caller)
    assert (topic.name, topic.replicas, topic.config.fsync) == ("orders", 2, "interval")
    assert [each.partition for each in topic.partitions] == [0, 1, 2]
    await asyncio.sleep(1)  # for the first elections
    topic = (await service.ListTopics(pb.ListTopicsRequest(), caller)).topics[0]
    assert {each.leader for each in topic.partitions} == {"a", "b", "c"}
    assert all(len(each.replicas) == 2 for each in topic.partitions)
    assert [each.leader == "a" for each in topic.partitions] == [
        each.exact for each in topic.partitions
    ]
    described = await service.DescribeTopic(pb.DescribeTopicRequest(name="orders"), caller)
    for each, listed in zip(described.partitions, topic.partitions, strict=True):
        assert [replica.state for replica in each.replica_states] == ["in_sync"] * 2
        assert each.term == 1
        listed.term = 1  # without a replica, a node learns it only from the leader
        del each.replica_states[:]
    assert described == topic


@pytest.mark.parametrize(("nodes", "replicas"), [("a", 1), ("ab", 2), ("abc", 3), ("abcde", 3)])
async def test_defaults_are_one_partition_and_up_to_three_replicas(
    caller: Caller, nodes: str, replicas: int
) -> None:
    async with Brokers(nodes) as cluster:
        topic = await cluster.admin().CreateTopic(pb.CreateTopicRequest(name="t"), caller)
    assert (len(topic.partitions), topic.replicas) == (1, replicas)
    assert topic.config.fsync == "always"


async def test_replicas_go_to_live_nodes_only(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    cluster.states["b"] = MemberState.FAILED
    request = pb.CreateTopicRequest(name="u", partitions=4, replicas=2)
    topic = await service.CreateTopic(request, caller)
    assert {node for each in topic.partitions for node in each.replicas} == {"a", "c"}


async def test_new_partitions_go_to_nodes_that_clients_can_reach(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    cluster.nodes["a"].controller.unreachable_nodes = lambda: {
        NodeId("b"): Unreachable("b:1", "Connection refused")
    }
    create = pb.CreateTopicRequest(name="u", partitions=4, replicas=2)
    topic = await service.CreateTopic(create, caller)
    topic = await service.AlterTopic(pb.AlterTopicRequest(name="u", partitions=8), caller)
    assert {node for each in topic.partitions for node in each.replicas} == {"a", "c"}
    # Without another node, it is used like any other.
    topic = await service.CreateTopic(pb.CreateTopicRequest(name="v", replicas=3), caller)
    assert len(topic.partitions[0].replicas) == 3


async def test_partitions_go_to_nodes_with_capacity(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    cluster.tags["b"][CAPACITY_TAG] = "1"
    request = pb.CreateTopicRequest(name="u", partitions=4, replicas=2)
    topic = await service.CreateTopic(request, caller)
    assert {node for each in topic.partitions for node in each.replicas} == {"a", "c"}


async def test_partitions_that_exceed_the_capacity_are_refused(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await cluster.create("u", partitions=1, replicas=3)
    for node in "abc":
        cluster.tags[node][CAPACITY_TAG] = "4"
    create = pb.CreateTopicRequest(name="v", partitions=5, replicas=3)
    grow = pb.AlterTopicRequest(name="u", partitions=6)
    for call in (service.CreateTopic(create, caller), service.AlterTopic(grow, caller)):
        error = await failure(call)
        assert type(error) is InvalidArgument
        assert "LimitNOFILE" in str(error)


@pytest.mark.parametrize("replicas", [0, 3])
async def test_a_topic_is_not_created_with_fewer_replicas_while_nodes_are_down(
    cluster: Brokers, service: AdminService, caller: Caller, replicas: int
) -> None:
    cluster.states["b"] = MemberState.FAILED
    await service.CreateTopic(pb.CreateTopicRequest(name="u", replicas=replicas), caller)
    topic = await service.AlterTopic(pb.AlterTopicRequest(name="u", partitions=3), caller)
    assert [sorted(each.replicas) for each in topic.partitions] == [["a", "b", "c"]] * 3
    cluster.states["c"] = MemberState.FAILED
    request = pb.CreateTopicRequest(name="v", replicas=replicas)
    error = await failure(service.CreateTopic(request, caller))
    assert type(error) is Unavailable
    assert "1 of 3 are up" in str(error)


async def test_more_replicas_than_the_cluster_has_nodes_are_refused(
    service: AdminService, caller: Caller
) -> None:
    error = await failure(service.CreateTopic(pb.CreateTopicRequest(name="v", replicas=4), caller))
    assert type(error) is InvalidArgument
    assert "only 3 nodes are available" in str(error)


async def test_invalid_topics_are_refused_before_a_command_is_proposed(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    before = cluster.leader.metadata.applied_index
    for request in (
        pb.CreateTopicRequest(name="a/b"),
        pb.CreateTopicRequest(name="t2", partitions=20_000),
        pb.CreateTopicRequest(name="t2", config=pb.TopicConfig(fsync="never")),
    ):
        assert type(await failure(service.CreateTopic(request, caller))) is InvalidArgument
    assert cluster.leader.metadata.applied_index == before


async def test_retention_limits_are_stored_and_returned(
    service: AdminService, caller: Caller
) -> None:
    config = pb.TopicConfig(retention_ms=1, retention_bytes=1 << 16, cleanup="delete")
    made = await service.CreateTopic(pb.CreateTopicRequest(name="v", config=config), caller)
    assert (made.config.retention_ms, made.config.retention_bytes) == (1, 1 << 16)
    assert (made.config.retention_records, made.config.cleanup) == (-1, "delete")
    config = pb.TopicConfig(retention_ms=-1, retention_records=3)
    altered = await service.AlterTopic(pb.AlterTopicRequest(name="v", config=config), caller)
    assert (altered.config.retention_ms, altered.config.retention_bytes) == (-1, 1 << 16)
    assert altered.config.retention_records == 3


@pytest.mark.parametrize(
    ("config", "says"),
    [
        (pb.TopicConfig(tombstone_retention_ms=-2), "tombstone_retention_ms must be 0 to"),
        (pb.TopicConfig(cleanup="both"), "cleanup must be delete"),
        (pb.TopicConfig(retention_ms=0), "retention_ms must be 1"),
        (pb.TopicConfig(segment_bytes=1), "segment_bytes must be 65536"),
    ],
)
async def test_invalid_settings_are_refused_before_a_command_is_proposed(
    cluster: Brokers, service: AdminService, caller: Caller, config: pb.TopicConfig, says: str
) -> None:
    before = cluster.leader.metadata.applied_index
    for call in (
        service.CreateTopic(pb.CreateTopicRequest(name="v", config=config), caller),
        service.AlterTopic(pb.AlterTopicRequest(name="t", config=config, force=True), caller),
    ):
        error = await failure(call)
        assert type(error) is InvalidArgument
        assert says in str(error)
    assert cluster.leader.metadata.applied_index == before


async def test_records_are_deleted_up_to_the_high_watermark_and_no_further(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await LogService(cluster.broker).Produce(produce(*[b"v"] * 7, partition=1), caller)
    for offset, start in ((5, 5), (3, 5), (7, 7)):
        request = pb.DeleteBeforeRequest(topic="t", partition=1, offset=offset)
        assert (await service.DeleteBefore(request, caller)).log_start_offset == start
    request = pb.DeleteBeforeRequest(topic="t", partition=1, offset=8)
    error = await failure(service.DeleteBefore(request, caller))
    assert isinstance(error, OffsetOutOfRange)
    assert (error.offset, error.start, error.end) == (8, 7, 7)
    await cluster.lead("t", "b", 1)
    assert type(await failure(service.DeleteBefore(request, caller))) is NotLeader


async def test_existing_and_missing_topics_are_typed_errors(
    service: AdminService, caller: Caller
) -> None:
    exists = await failure(service.CreateTopic(pb.CreateTopicRequest(name="t"), caller))
    assert isinstance(exists, TopicExists)
    assert exists.topic == "t"
    for call in (
        service.AlterTopic(pb.AlterTopicRequest(name="u", partitions=3), caller),
        service.DeleteTopic(pb.DeleteTopicRequest(name="u"), caller),
        service.DescribeTopic(pb.DescribeTopicRequest(name="u"), caller),
        service.TransferLeadership(pb.TransferLeadershipRequest(topic="u"), caller),
    ):
        assert type(await failure(call)) is UnknownTopic


async def test_topics_are_altered_and_deleted(service: AdminService, caller: Caller) -> None:
    request = pb.AlterTopicRequest(name="t", partitions=4, config=pb.TopicConfig(fsync="interval"))
    topic = await service.AlterTopic(request, caller)
    assert (len(topic.partitions), topic.config.fsync) == (4, "interval")
    fewer = await failure(service.AlterTopic(pb.AlterTopicRequest(name="t", partitions=2), caller))
    assert type(fewer) is InvalidArgument
    await service.DeleteTopic(pb.DeleteTopicRequest(name="t"), caller)
    assert (await service.ListTopics(pb.ListTopicsRequest(), caller)).topics == []


async def test_topics_are_listed_by_name(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await cluster.create("b")
    await cluster.create("a")
    listed = await service.ListTopics(pb.ListTopicsRequest(), caller)
    assert [topic.name for topic in listed.topics] == ["a", "b", "t"]


async def test_a_change_returns_when_this_node_has_applied_it(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    cluster.hold("a")
    creating = asyncio.create_task(
        service.CreateTopic(pb.CreateTopicRequest(name="late", partitions=2), caller)
    )
    await settle()
    assert not creating.done()
    cluster.release()
    assert len((await creating).partitions) == 2


async def test_a_change_that_this_node_does_not_apply_in_time_is_outcome_unknown(
    cluster: Brokers, service: AdminService, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metadata_commands, "CATCH_UP_TIMEOUT_S", 0.001)
    cluster.hold("a")
    error = await failure(service.CreateTopic(pb.CreateTopicRequest(name="late"), caller))
    assert type(error) is OutcomeUnknown
    assert "the change was made" in str(error)


async def test_a_description_is_exact_on_the_leader(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await cluster.lead("t", "b", 1)
    topic = await service.DescribeTopic(pb.DescribeTopicRequest(name="t"), caller)
    assert [(each.leader, each.exact, each.term) for each in topic.partitions] == [
        ("a", True, 1),
        ("b", False, 3),
    ]
    assert [each.group for each in topic.partitions] == [1, 2]


async def test_status_counts_the_partitions_and_replicas_of_each_node(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await cluster.create("u", partitions=2, replicas=3, leader="b")
    for node in "bc":
        cluster.hold(node, cluster.group("u", 1))
    await asyncio.sleep(3)
    core = cluster.nodes["b"].controller.replica.core
    cluster.states["c"] = MemberState.SUSPECT
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert (status.cluster_id, status.node_id, status.version) == ("cluster-1", "a", "1.0")
    assert (status.leader, status.term, status.commit_index) == ("b", core.term, core.commit_index)
    assert (status.topics, status.partitions, status.partitions_without_leader) == (2, 4, 1)
    assert [(node.id, node.state, node.role, node.leads) for node in status.nodes] == [
        ("a", "alive", "voter", 2),
        ("b", "alive", "voter", 1),
        ("c", "suspect", "voter", 0),
    ]
    assert sum(node.replicas for node in status.nodes) == 4 * 3


async def test_status_of_a_starting_node_has_its_last_known_state(
    cluster: Brokers, service: AdminService, caller: Caller, monkeypatch
) -> None:
    monkeypatch.setattr(Controller, "caught_up", False)
    cluster.states["b"] = MemberState.FAILED
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert (status.leader, status.topics) == ("b", 1)
    assert [(node.id, node.address, node.role, node.state) for node in status.nodes] == [
        ("a", "a:7400", "voter", "alive"),
        ("b", "b:7400", "voter", "failed"),
        ("c", "c:7400", "voter", "alive"),
    ]


async def test_status_does_not_list_a_node_without_its_state_in_gossip(
    cluster: Brokers, caller: Caller
) -> None:
    async def join_meanwhile(nodes: object) -> dict[NodeId, list[pb.Problem]]:
        node = metadata_pb2.Node(id="d", name="d", address="d:7400", version="1.0")
        await cluster.propose(register_node=metadata_pb2.RegisterNode(node=node))
        return {}

    service = cluster.admin()
    service._ask_problems = join_meanwhile
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert cluster.metadata.node(NodeId("d")) is not None
    assert {node.state for node in status.nodes} == {"alive"}


async def test_status_reports_whether_there_is_a_majority(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    assert (await service.Status(pb.ClusterStatusRequest(), caller)).has_majority
    cluster.hold("a")
    cluster.down = {"b", "c"}
    await asyncio.sleep(3)
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert status.HasField("has_majority")
    assert not status.has_majority


async def test_status_counts_replicas_that_are_behind_closed_or_unknown(
    cluster: Brokers, behind, caller: Caller
) -> None:
    await cluster.lead("t", "b", 1)
    service = cluster.admin("c")
    groups = [each.group for each in cluster.metadata.topic("t").partitions]
    status = await new_status(service)
    assert (status.partitions_under_replicated, status.partitions_unknown) == (0, 0)
    behind.add((NodeId("c"), groups[0]))
    cluster.nodes["b"].host.inactive = lambda: {groups[1]: "it is fenced"}
    status = await new_status(service)
    assert status.partitions_under_replicated == 2
    node = status.nodes[2]
    assert (node.replicas, node.replicas_in_sync, node.lag_records) == (2, 1, 7)
    (closed,) = status.closed
    assert (closed.node, closed.topic, closed.partition) == ("b", "t", 1)
    cluster.down = {NodeId("a")}
    status = await new_status(service)
    assert status.partitions_unknown == 1
    cluster.down = {NodeId("a"), NodeId("b")}
    status = await new_status(service)
    assert status.partitions_unknown == 2
    assert not status.nodes[0].HasField("replicas_in_sync")


async def test_describe_topic_returns_the_state_of_each_replica(
    cluster: Brokers, behind, caller: Caller
) -> None:
    await cluster.lead("t", "b", 1)
    service = cluster.admin("c")
    groups = [each.group for each in cluster.metadata.topic("t").partitions]
    behind.add((NodeId("c"), groups[0]))
    cluster.nodes["b"].host.inactive = lambda: {groups[0]: "it is fenced"}
    topic = await service.DescribeTopic(pb.DescribeTopicRequest(name="t"), caller)
    found = {each.node: each for each in topic.partitions[0].replica_states}
    assert {node: each.state for node, each in found.items()} == {
        "a": "in_sync",
        "b": "closed",
        "c": "behind",
    }
    assert (found["b"].reason, found["c"].lag_records) == ("it is fenced", 7)
    cluster.down = {NodeId("a")}
    topic = await service.DescribeTopic(pb.DescribeTopicRequest(name="t"), caller)
    assert {each.state for each in topic.partitions[0].replica_states} == {"unknown", "closed"}


async def test_a_node_can_be_stopped_only_while_the_others_are_in_sync(
    cluster: Brokers, service: AdminService, caller: Caller, behind
) -> None:
    groups = [each.group for each in cluster.metadata.topic("t").partitions]
    request = pb.CanStopRequest(node="node-a")
    assert (await service.CanStop(request, caller)).can_stop
    behind.add((NodeId("c"), groups[1]))
    answer = await service.CanStop(request, caller)
    assert not answer.can_stop
    assert [(each.name, each.reason) for each in answer.obstacles] == [
        ("t/1", "node-c is 7 records behind")
    ]
    # The replica that is behind is not needed.
    assert (await service.CanStop(pb.CanStopRequest(node="c"), caller)).can_stop
    behind.clear()
    behind.add((NodeId("c"), RaftGroupId(0)))
    answer = await service.CanStop(request, caller)
    assert [each.name for each in answer.obstacles] == ["metadata"]


async def test_a_node_cannot_be_stopped_if_the_leaders_do_not_respond(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await cluster.lead("t", "b")
    cluster.down = {"b"}
    answer = await service.CanStop(pb.CanStopRequest(node="c"), caller)
    assert [each.name for each in answer.obstacles] == ["metadata", "t/0", "t/1"]
    assert answer.obstacles[0].reason == "node-b did not report the state of the replicas"


async def test_partitions_with_few_replicas_prevent_a_stop_unless_accepted(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await cluster.create("one", replicas=1)
    await cluster.create("two", replicas=2)
    for node in ("a", "b", "c"):
        expected = [
            f"{topic.name}/0"
            for topic in cluster.metadata.topics()
            if topic.replicas < 3 and node in topic.partitions[0].replicas
        ]
        answer = await service.CanStop(pb.CanStopRequest(node=node), caller)
        assert [each.name for each in answer.obstacles] == expected
        request = pb.CanStopRequest(node=node, allow_unavailable=True)
        answer = await service.CanStop(request, caller)
        assert (answer.can_stop, list(answer.unavailable)) == (True, expected)


async def test_a_transferred_leadership_stays(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    before = cluster.metadata.partition("t", 0)
    request = pb.TransferLeadershipRequest(topic="t", partition=0, target="c")
    assert (await service.TransferLeadership(request, caller)).leader == "c"
    after = cluster.metadata.partition("t", 0)
    assert after.replicas[0] == "c"
    assert (set(after.replicas), after.pending_replicas) == (set(before.replicas), ())


async def test_a_transfer_succeeds_if_the_preferred_leader_cannot_be_changed(
    cluster: Brokers, service: AdminService, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(command: metadata_pb2.Command) -> metadata_pb2.Result:
        raise NotLeader()

    monkeypatch.setattr(cluster.broker, "propose_metadata", fail)
    request = pb.TransferLeadershipRequest(topic="t", partition=0, target="c")
    assert (await service.TransferLeadership(request, caller)).leader == "c"
    assert cluster.metadata.partition("t", 0).replicas[0] != "c"


async def test_can_stop_of_an_unknown_node_is_an_error(
    service: AdminService, caller: Caller
) -> None:
    error = await failure(service.CanStop(pb.CanStopRequest(node="nobody"), caller))
    assert type(error) is NotFound


async def test_a_starting_node_does_not_report_unknown_topics(
    cluster: Brokers, service: AdminService, caller: Caller, monkeypatch
) -> None:
    monkeypatch.setattr(Controller, "caught_up", False)
    for call in (
        service.DescribeTopic(pb.DescribeTopicRequest(name="nope"), caller),
        service.GetMetadata(pb.MetadataRequest(topics=["nope"]), caller),
        service.ListTopics(pb.ListTopicsRequest(), caller),
    ):
        assert type(await failure(call)) is Unavailable


async def test_metadata_has_all_nodes_and_the_requested_topics(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    await cluster.create("u")
    response = await service.GetMetadata(pb.MetadataRequest(), caller)
    assert [topic.name for topic in response.topics] == ["t", "u"]
    assert [(node.id, node.address) for node in response.nodes] == [
        ("a", "a:7400"),
        ("b", "b:7400"),
        ("c", "c:7400"),
    ]
    some = await service.GetMetadata(pb.MetadataRequest(topics=["x", "u", "u"]), caller)
    assert [topic.name for topic in some.topics] == ["u"]
    assert list(some.unknown_topics) == ["x"]
    assert (some.cluster_id, some.leader) == ("cluster-1", "b")


async def test_status_has_an_address_in_gossip_that_differs_from_the_registered_one(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    cluster.tags["b"]["rpc"] = "elsewhere:1"
    metadata = await service.GetMetadata(pb.MetadataRequest(), caller)
    assert [(node.address, node.gossip_address) for node in metadata.nodes] == [
        ("a:7400", ""),
        ("b:7400", "elsewhere:1"),
        ("c:7400", ""),
    ]


async def test_status_has_the_liveness_record_and_other_claims_of_a_node(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    noted = metadata_pb2.NotePresence(node="c", presence="left", absent_since_ms=5)
    await cluster.propose(note_presence=noted)
    cluster.strangers = [
        Member("twin", "t", 7946, MemberState.SUSPECT, {"id": "b", "cluster": "cluster-1"}),
        Member("foreign", "f", 7946, MemberState.ALIVE, {"id": "a", "cluster": "another"}),
        Member("gone", "g", 7946, MemberState.FAILED, {"id": "a", "cluster": "cluster-1"}),
    ]
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert [(node.presence, node.absent_since_ms, node.claimed_by) for node in status.nodes] == [
        ("present", 0, []),
        ("present", 0, ["node-b", "twin"]),
        ("left", 5, []),
    ]


async def test_status_has_every_gossip_member_once(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    ours = {"cluster": "cluster-1"}
    cluster.strangers = [
        Member("stranger", "x", 7946, MemberState.ALIVE, {"id": "x", "cluster": ""}),
        Member("agent", "10.0.0.9", 7946, MemberState.ALIVE, {"role": "web"}),
        Member("unformed", "fd00::8", 7946, MemberState.SUSPECT, {"id": "u", "cluster": ""}),
        Member("foreign", "f", 1, MemberState.FAILED, {"id": "a", "cluster": "x", "rpc": "f:7400"}),
        Member("node-a-before", "g", 2, MemberState.LEFT, {"id": "a", "ver": "0.1", **ours}),
        Member("twin", "t", 3, MemberState.ALIVE, {"id": "b", **ours}),
        Member("joins", "j", 4, MemberState.ALIVE, {"id": "j", "rpc": "j:7400", **ours}),
    ]
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert list(status.others) == [
        pb.GossipMember(name="stranger", gossip="x:7946", state="alive", node_id="x"),
        pb.GossipMember(name="agent", gossip="10.0.0.9:7946", state="alive"),
        pb.GossipMember(name="unformed", gossip="[fd00::8]:7946", state="suspect", node_id="u"),
        pb.GossipMember(
            name="foreign",
            gossip="f:1",
            state="failed",
            node_id="a",
            cluster_id="x",
            address="f:7400",
        ),
        pb.GossipMember(
            name="node-a-before",
            gossip="g:2",
            state="left",
            node_id="a",
            cluster_id="cluster-1",
            version="0.1",
        ),
    ]
    shown = [name for node in status.nodes for name in node.claimed_by or [node.name]]
    assert [node.id for node in status.nodes] == ["a", "b", "c", "j"]
    assert "twin" in shown
    assert "joins" in shown


async def test_status_has_a_name_in_gossip_that_differs_from_the_registered_one(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    cluster.states["b"] = MemberState.FAILED
    renamed = {"id": "b", "cluster": "cluster-1"}
    cluster.strangers = [Member("renamed", "b", 7946, MemberState.ALIVE, renamed)]
    status = await service.Status(pb.ClusterStatusRequest(), caller)
    assert [(node.name, node.gossip_name) for node in status.nodes] == [
        ("node-a", ""),
        ("node-b", "renamed"),
        ("node-c", ""),
    ]
    (former,) = [other for other in status.others if other.node_id == "b"]
    assert (former.name, former.state) == ("node-b", "failed")


async def test_a_leadership_is_transferred_to_the_requested_node(
    service: AdminService, caller: Caller
) -> None:
    request = pb.TransferLeadershipRequest(topic="t", partition=1, target="c")
    assert (await service.TransferLeadership(request, caller)).leader == "c"
    error = await failure(service.TransferLeadership(request, caller))
    assert isinstance(error, NotLeader)
    any_target = pb.TransferLeadershipRequest(topic="t", partition=0)
    assert (await service.TransferLeadership(any_target, caller)).leader in ("b", "c")


async def test_a_leadership_is_not_transferred_to_a_node_without_a_replica(
    cluster: Brokers, service: AdminService, caller: Caller
) -> None:
    request = pb.TransferLeadershipRequest(topic="t", target="z")
    error = await failure(service.TransferLeadership(request, caller))
    assert type(error) is InvalidArgument
    assert "its replicas are on" in str(error)
    request = pb.TransferLeadershipRequest(topic="t", partition=9)
    error = await failure(service.TransferLeadership(request, caller))
    assert type(error) is PartitionOutOfRange
