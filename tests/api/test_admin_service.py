import asyncio

import pytest

from quorumlog.api import metadata_commands
from quorumlog.api.admin_service import AdminService
from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.peer_calls import Unreachable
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
from quorumlog.ports import Member, MemberState
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import GroupId, NodeId
from support.fake_broker import FakeBroker
from support.fake_context import FakeContext
from support.handler_calls import failure, settle


@pytest.fixture
def service(broker: FakeBroker) -> AdminService:
    return AdminService(broker)


async def test_a_topic_is_created_with_the_requested_settings(
    service: AdminService, context: FakeContext
) -> None:
    request = pb.CreateTopicRequest(
        name="orders", partitions=3, replicas=2, config=pb.TopicConfig(fsync="interval")
    )
    topic = await service.CreateTopic(request, context)
    assert (topic.name, topic.replicas, topic.config.fsync) == ("orders", 2, "interval")
    assert [each.partition for each in topic.partitions] == [0, 1, 2]
    assert {each.leader for each in topic.partitions} == {"a", "b", "c"}
    assert all(len(each.replicas) == 2 for each in topic.partitions)
    assert [each.leader == "a" for each in topic.partitions] == [
        each.exact for each in topic.partitions
    ]
    described = await service.DescribeTopic(pb.DescribeTopicRequest(name="orders"), context)
    for each in described.partitions:
        assert [replica.state for replica in each.replica_states] == ["in_sync"] * 2
        del each.replica_states[:]
    assert described == topic


@pytest.mark.parametrize(("nodes", "replicas"), [("a", 1), ("ab", 2), ("abc", 3), ("abcde", 3)])
async def test_defaults_are_one_partition_and_up_to_three_replicas(
    context: FakeContext, nodes: str, replicas: int
) -> None:
    service = AdminService(FakeBroker(*nodes))
    topic = await service.CreateTopic(pb.CreateTopicRequest(name="t"), context)
    assert (len(topic.partitions), topic.replicas) == (1, replicas)
    assert topic.config.fsync == "always"


async def test_replicas_go_to_live_nodes_only(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.states["b"] = MemberState.FAILED
    request = pb.CreateTopicRequest(name="u", partitions=4, replicas=2)
    topic = await service.CreateTopic(request, context)
    assert {node for each in topic.partitions for node in each.replicas} == {"a", "c"}


async def test_new_partitions_go_to_nodes_that_clients_can_reach(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.unreachable = {NodeId("b"): Unreachable("b:1", "Connection refused")}
    create = pb.CreateTopicRequest(name="u", partitions=4, replicas=2)
    topic = await service.CreateTopic(create, context)
    topic = await service.AlterTopic(pb.AlterTopicRequest(name="u", partitions=8), context)
    assert {node for each in topic.partitions for node in each.replicas} == {"a", "c"}
    # Without another node, it is used like any other.
    topic = await service.CreateTopic(pb.CreateTopicRequest(name="v", replicas=3), context)
    assert len(topic.partitions[0].replicas) == 3


async def test_partitions_go_to_nodes_with_capacity(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.limits = {NodeId("b"): 2}
    request = pb.CreateTopicRequest(name="u", partitions=4, replicas=2)
    topic = await service.CreateTopic(request, context)
    assert {node for each in topic.partitions for node in each.replicas} == {"a", "c"}


async def test_partitions_that_exceed_the_capacity_are_refused(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.create("u", partitions=1, replicas=3)
    broker.limits = dict.fromkeys(map(NodeId, "abc"), 8)
    create = pb.CreateTopicRequest(name="v", partitions=5, replicas=3)
    grow = pb.AlterTopicRequest(name="u", partitions=6)
    for call in (service.CreateTopic(create, context), service.AlterTopic(grow, context)):
        error = await failure(call)
        assert type(error) is InvalidArgument
        assert "LimitNOFILE" in str(error)


@pytest.mark.parametrize("replicas", [0, 3])
async def test_a_topic_is_not_created_with_fewer_replicas_while_nodes_are_down(
    broker: FakeBroker, service: AdminService, context: FakeContext, replicas: int
) -> None:
    broker.states["b"] = MemberState.FAILED
    request = pb.CreateTopicRequest(name="v", replicas=replicas)
    error = await failure(service.CreateTopic(request, context))
    assert type(error) is Unavailable
    assert "2 of 3 are up" in str(error)


async def test_more_replicas_than_the_cluster_has_nodes_are_refused(
    service: AdminService, context: FakeContext
) -> None:
    error = await failure(service.CreateTopic(pb.CreateTopicRequest(name="v", replicas=4), context))
    assert type(error) is InvalidArgument
    assert "only 3 nodes are available" in str(error)


async def test_invalid_topics_are_refused_before_a_command_is_proposed(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    before = broker.leader_metadata.applied_index
    for request in (
        pb.CreateTopicRequest(name="a/b"),
        pb.CreateTopicRequest(name="t2", partitions=20_000),
        pb.CreateTopicRequest(name="t2", config=pb.TopicConfig(fsync="never")),
    ):
        assert type(await failure(service.CreateTopic(request, context))) is InvalidArgument
    assert broker.leader_metadata.applied_index == before


async def test_retention_limits_are_stored_and_returned(
    service: AdminService, context: FakeContext
) -> None:
    config = pb.TopicConfig(retention_ms=1, retention_bytes=1 << 16, cleanup="delete")
    made = await service.CreateTopic(pb.CreateTopicRequest(name="v", config=config), context)
    assert (made.config.retention_ms, made.config.retention_bytes) == (1, 1 << 16)
    assert (made.config.retention_records, made.config.cleanup) == (-1, "delete")
    config = pb.TopicConfig(retention_ms=-1, retention_records=3)
    altered = await service.AlterTopic(pb.AlterTopicRequest(name="v", config=config), context)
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
    broker: FakeBroker,
    service: AdminService,
    context: FakeContext,
    config: pb.TopicConfig,
    says: str,
) -> None:
    before = broker.leader_metadata.applied_index
    for call in (
        service.CreateTopic(pb.CreateTopicRequest(name="v", config=config), context),
        service.AlterTopic(pb.AlterTopicRequest(name="t", config=config), context),
    ):
        error = await failure(call)
        assert type(error) is InvalidArgument
        assert says in str(error)
    assert broker.leader_metadata.applied_index == before


async def test_records_are_deleted_up_to_the_high_watermark_and_no_further(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    log = broker.log("t", 1)
    log.high_watermark = 7
    for offset, start in ((5, 5), (3, 5), (7, 7)):
        request = pb.DeleteBeforeRequest(topic="t", partition=1, offset=offset)
        assert (await service.DeleteBefore(request, context)).log_start_offset == start
    request = pb.DeleteBeforeRequest(topic="t", partition=1, offset=8)
    error = await failure(service.DeleteBefore(request, context))
    assert isinstance(error, OffsetOutOfRange)
    assert (error.offset, error.start, error.end) == (8, 7, 7)
    log.leader = NodeId("b")
    assert type(await failure(service.DeleteBefore(request, context))) is NotLeader


async def test_existing_and_missing_topics_are_typed_errors(
    service: AdminService, context: FakeContext
) -> None:
    exists = await failure(service.CreateTopic(pb.CreateTopicRequest(name="t"), context))
    assert isinstance(exists, TopicExists)
    assert exists.topic == "t"
    for call in (
        service.AlterTopic(pb.AlterTopicRequest(name="u", partitions=3), context),
        service.DeleteTopic(pb.DeleteTopicRequest(name="u"), context),
        service.DescribeTopic(pb.DescribeTopicRequest(name="u"), context),
        service.TransferLeadership(pb.TransferLeadershipRequest(topic="u"), context),
    ):
        assert type(await failure(call)) is UnknownTopic


async def test_topics_are_altered_and_deleted(service: AdminService, context: FakeContext) -> None:
    request = pb.AlterTopicRequest(name="t", partitions=4, config=pb.TopicConfig(fsync="interval"))
    topic = await service.AlterTopic(request, context)
    assert (len(topic.partitions), topic.config.fsync) == (4, "interval")
    fewer = await failure(service.AlterTopic(pb.AlterTopicRequest(name="t", partitions=2), context))
    assert type(fewer) is InvalidArgument
    await service.DeleteTopic(pb.DeleteTopicRequest(name="t"), context)
    assert (await service.ListTopics(pb.ListTopicsRequest(), context)).topics == []


async def test_topics_are_listed_by_name(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.create("b")
    broker.create("a")
    listed = await service.ListTopics(pb.ListTopicsRequest(), context)
    assert [topic.name for topic in listed.topics] == ["a", "b", "t"]


async def test_a_change_returns_when_this_node_has_applied_it(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.metadata_delayed = True
    creating = asyncio.create_task(
        service.CreateTopic(pb.CreateTopicRequest(name="late", partitions=2), context)
    )
    await settle()
    assert not creating.done()
    broker.catch_up()
    assert len((await creating).partitions) == 2


async def test_a_change_that_this_node_does_not_apply_in_time_is_outcome_unknown(
    broker: FakeBroker,
    service: AdminService,
    context: FakeContext,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(metadata_commands, "CATCH_UP_TIMEOUT_S", 0.001)
    broker.metadata_delayed = True
    error = await failure(service.CreateTopic(pb.CreateTopicRequest(name="late"), context))
    assert type(error) is OutcomeUnknown
    assert "the change was made" in str(error)


async def test_a_description_is_exact_on_the_leader(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.log("t", 0)
    broker.log("t", 1).leader = broker.metadata.nodes()[1].id
    topic = await service.DescribeTopic(pb.DescribeTopicRequest(name="t"), context)
    assert [(each.leader, each.exact, each.term) for each in topic.partitions] == [
        ("a", True, 3),
        ("b", False, 3),
    ]
    assert [each.group for each in topic.partitions] == [1, 2]


async def test_status_counts_the_partitions_and_replicas_of_each_node(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.create("u", partitions=2, replicas=1)
    for topic, partition, leader in (("t", 0, "a"), ("t", 1, "a"), ("u", 0, "b")):
        broker.log(topic, partition).leader = next(
            node.id for node in broker.metadata.nodes() if node.id == leader
        )
    broker.log("u", 1).leader = None
    broker.states["c"] = MemberState.SUSPECT
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert (status.cluster_id, status.node_id, status.version) == ("cluster-1", "a", "1.0")
    assert (status.leader, status.term, status.commit_index) == ("b", 3, 17)
    assert (status.topics, status.partitions, status.partitions_without_leader) == (2, 4, 1)
    assert [(node.id, node.state, node.role, node.leads) for node in status.nodes] == [
        ("a", "alive", "voter", 2),
        ("b", "alive", "voter", 1),
        ("c", "suspect", "voter", 0),
    ]
    assert sum(node.replicas for node in status.nodes) == 2 * 3 + 2


async def test_status_of_a_starting_node_has_its_last_known_state(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.starting = True
    broker.states["b"] = MemberState.FAILED
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert (status.leader, status.topics) == ("b", 1)
    assert [(node.id, node.address, node.role, node.state) for node in status.nodes] == [
        ("a", "a:7400", "voter", "alive"),
        ("b", "b:7400", "voter", "failed"),
        ("c", "c:7400", "voter", "alive"),
    ]


async def test_status_does_not_list_a_node_without_its_state_in_gossip(
    broker: FakeBroker, context: FakeContext
) -> None:
    async def join_meanwhile(nodes: object) -> dict[NodeId, list[pb.Problem]]:
        node = metadata_pb2.Node(id="d", name="d", address="d:7400", version="1.0")
        await broker.propose_metadata(
            metadata_pb2.Command(register_node=metadata_pb2.RegisterNode(node=node))
        )
        return {}

    service = AdminService(broker, problems=join_meanwhile)
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert broker.metadata.node(NodeId("d")) is not None
    assert {node.state for node in status.nodes} == {"alive"}


async def test_status_reports_whether_there_is_a_majority(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    assert (await service.Status(pb.ClusterStatusRequest(), context)).has_majority
    broker.has_leader = False
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert status.HasField("has_majority")
    assert not status.has_majority


async def test_status_counts_replicas_that_are_behind_closed_or_unknown(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    groups = [each.group for each in broker.metadata.topic("t").partitions]
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert (status.partitions_under_replicated, status.partitions_unknown) == (0, 0)
    broker.behind = {(NodeId("c"), groups[0])}
    broker.closed = {NodeId("b"): {groups[1]: "it is fenced"}}
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert status.partitions_under_replicated == 1
    node = status.nodes[2]
    assert (node.replicas, node.replicas_in_sync, node.lag_records) == (2, 1, 7)
    (closed,) = status.closed
    assert (closed.node, closed.topic, closed.partition) == ("b", "t", 1)
    broker.mute = {NodeId("a")}
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert status.partitions_unknown == 1
    broker.mute = {NodeId("a"), NodeId("b")}
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert status.partitions_unknown == 2
    assert not status.nodes[0].HasField("replicas_in_sync")


async def test_describe_topic_returns_the_state_of_each_replica(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    groups = [each.group for each in broker.metadata.topic("t").partitions]
    broker.behind = {(NodeId("c"), groups[0])}
    broker.closed = {NodeId("b"): {groups[0]: "it is fenced"}}
    topic = await service.DescribeTopic(pb.DescribeTopicRequest(name="t"), context)
    found = {each.node: each for each in topic.partitions[0].replica_states}
    assert {node: each.state for node, each in found.items()} == {
        "a": "in_sync",
        "b": "closed",
        "c": "behind",
    }
    assert (found["b"].reason, found["c"].lag_records) == ("it is fenced", 7)
    broker.mute = {NodeId("a")}
    topic = await service.DescribeTopic(pb.DescribeTopicRequest(name="t"), context)
    assert {each.state for each in topic.partitions[0].replica_states} == {"unknown", "closed"}


async def test_a_node_can_be_stopped_only_while_the_others_are_in_sync(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    groups = [each.group for each in broker.metadata.topic("t").partitions]
    request = pb.CanStopRequest(node="node-a")
    assert (await service.CanStop(request, context)).can_stop
    broker.behind = {(NodeId("c"), groups[1])}
    answer = await service.CanStop(request, context)
    assert not answer.can_stop
    assert [(each.name, each.reason) for each in answer.obstacles] == [
        ("t/1", "node-c is 7 records behind")
    ]
    # The replica that is behind is not needed.
    assert (await service.CanStop(pb.CanStopRequest(node="c"), context)).can_stop
    broker.behind = {(NodeId("c"), GroupId(0))}
    answer = await service.CanStop(request, context)
    assert [each.name for each in answer.obstacles] == ["metadata"]


async def test_a_node_cannot_be_stopped_if_the_leaders_do_not_respond(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.mute = {NodeId("a")}
    answer = await service.CanStop(pb.CanStopRequest(node="b"), context)
    assert [each.name for each in answer.obstacles] == ["metadata", "t/0"]
    assert answer.obstacles[0].reason == "node-a did not report the state of the replicas"


async def test_partitions_with_few_replicas_prevent_a_stop_unless_accepted(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.create("one", replicas=1)
    broker.create("two", replicas=2)
    for node in ("a", "b", "c"):
        expected = [
            f"{topic.name}/0"
            for topic in broker.metadata.topics()
            if topic.replicas < 3 and node in topic.partitions[0].replicas
        ]
        answer = await service.CanStop(pb.CanStopRequest(node=node), context)
        assert [each.name for each in answer.obstacles] == expected
        request = pb.CanStopRequest(node=node, allow_unavailable=True)
        answer = await service.CanStop(request, context)
        assert (answer.can_stop, list(answer.unavailable)) == (True, expected)


async def test_a_transferred_leadership_stays(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    before = broker.metadata.partition("t", 0)
    broker.log("t", 0).leader = NodeId("a")
    request = pb.TransferLeadershipRequest(topic="t", partition=0, target="c")
    assert (await service.TransferLeadership(request, context)).leader == "c"
    after = broker.metadata.partition("t", 0)
    assert after.replicas[0] == "c"
    assert (set(after.replicas), after.pending_replicas) == (set(before.replicas), ())


async def test_a_transfer_succeeds_if_the_preferred_leader_cannot_be_changed(
    broker: FakeBroker,
    service: AdminService,
    context: FakeContext,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(command: metadata_pb2.Command) -> metadata_pb2.Result:
        raise NotLeader()

    monkeypatch.setattr(broker, "propose_metadata", fail)
    broker.log("t", 0).leader = NodeId("a")
    request = pb.TransferLeadershipRequest(topic="t", partition=0, target="c")
    assert (await service.TransferLeadership(request, context)).leader == "c"
    assert broker.metadata.partition("t", 0).replicas[0] != "c"


async def test_can_stop_of_an_unknown_node_is_an_error(
    service: AdminService, context: FakeContext
) -> None:
    error = await failure(service.CanStop(pb.CanStopRequest(node="nobody"), context))
    assert type(error) is NotFound


async def test_a_starting_node_does_not_report_unknown_topics(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.starting = True
    for call in (
        service.DescribeTopic(pb.DescribeTopicRequest(name="nope"), context),
        service.GetMetadata(pb.MetadataRequest(topics=["nope"]), context),
        service.ListTopics(pb.ListTopicsRequest(), context),
    ):
        assert type(await failure(call)) is Unavailable


async def test_metadata_has_all_nodes_and_the_requested_topics(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.create("u")
    response = await service.GetMetadata(pb.MetadataRequest(), context)
    assert [topic.name for topic in response.topics] == ["t", "u"]
    assert [(node.id, node.address) for node in response.nodes] == [
        ("a", "a:7400"),
        ("b", "b:7400"),
        ("c", "c:7400"),
    ]
    some = await service.GetMetadata(pb.MetadataRequest(topics=["x", "u", "u"]), context)
    assert [topic.name for topic in some.topics] == ["u"]
    assert list(some.unknown_topics) == ["x"]
    assert (some.cluster_id, some.leader) == ("cluster-1", "b")


async def test_status_has_an_address_in_gossip_that_differs_from_the_registered_one(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.moved["b"] = "elsewhere:1"
    metadata = await service.GetMetadata(pb.MetadataRequest(), context)
    assert [(node.address, node.gossip_address) for node in metadata.nodes] == [
        ("a:7400", ""),
        ("b:7400", "elsewhere:1"),
        ("c:7400", ""),
    ]


async def test_status_has_the_liveness_record_and_other_claims_of_a_node(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    noted = metadata_pb2.NotePresence(node="c", presence="left", absent_since_ms=5)
    await broker.propose_metadata(metadata_pb2.Command(note_presence=noted))
    broker.strangers = [
        Member("twin", "t", 7946, MemberState.SUSPECT, {"id": "b", "cluster": "cluster-1"}),
        Member("foreign", "f", 7946, MemberState.ALIVE, {"id": "a", "cluster": "another"}),
        Member("gone", "g", 7946, MemberState.FAILED, {"id": "a", "cluster": "cluster-1"}),
    ]
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert [(node.presence, node.absent_since_ms, node.claimed_by) for node in status.nodes] == [
        ("present", 0, []),
        ("present", 0, ["node-b", "twin"]),
        ("left", 5, []),
    ]


async def test_status_has_every_gossip_member_once(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    ours = {"cluster": "cluster-1"}
    broker.strangers = [
        Member("agent", "10.0.0.9", 7946, MemberState.ALIVE, {"role": "web"}),
        Member("unformed", "fd00::8", 7946, MemberState.SUSPECT, {"id": "u", "cluster": ""}),
        Member("foreign", "f", 1, MemberState.FAILED, {"id": "a", "cluster": "x", "rpc": "f:7400"}),
        Member("node-a-before", "g", 2, MemberState.LEFT, {"id": "a", "ver": "0.1", **ours}),
        Member("twin", "t", 3, MemberState.ALIVE, {"id": "b", **ours}),
        Member("joins", "j", 4, MemberState.ALIVE, {"id": "j", "rpc": "j:7400", **ours}),
    ]
    status = await service.Status(pb.ClusterStatusRequest(), context)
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
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    broker.states["b"] = MemberState.FAILED
    renamed = {"id": "b", "cluster": "cluster-1"}
    broker.strangers = [Member("renamed", "b", 7946, MemberState.ALIVE, renamed)]
    status = await service.Status(pb.ClusterStatusRequest(), context)
    assert [(node.name, node.gossip_name) for node in status.nodes] == [
        ("node-a", ""),
        ("node-b", "renamed"),
        ("node-c", ""),
    ]
    (former,) = [other for other in status.others if other.node_id == "b"]
    assert (former.name, former.state) == ("node-b", "failed")


async def test_a_leadership_is_transferred_to_the_requested_node(
    service: AdminService, context: FakeContext
) -> None:
    request = pb.TransferLeadershipRequest(topic="t", partition=1, target="c")
    assert (await service.TransferLeadership(request, context)).leader == "c"
    error = await failure(service.TransferLeadership(request, context))
    assert isinstance(error, NotLeader)
    any_target = pb.TransferLeadershipRequest(topic="t", partition=0)
    assert (await service.TransferLeadership(any_target, context)).leader in ("b", "c")


async def test_a_leadership_is_not_transferred_to_a_node_without_a_replica(
    broker: FakeBroker, service: AdminService, context: FakeContext
) -> None:
    request = pb.TransferLeadershipRequest(topic="t", target="z")
    error = await failure(service.TransferLeadership(request, context))
    assert type(error) is InvalidArgument
    assert "its replicas are on" in str(error)
    request = pb.TransferLeadershipRequest(topic="t", partition=9)
    error = await failure(service.TransferLeadership(request, context))
    assert type(error) is PartitionOutOfRange
