"""``quorumlog.v1.Admin``: topics, cluster status, routing, leadership."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Final

from quorumlog.api.cluster_changes import ClusterChanges, known_node
from quorumlog.api.cluster_status import (
    EXPOSED_TAG,
    PUBLIC_TAG,
    ReplicationSummary,
    fill_replica_states,
)
from quorumlog.api.convert import (
    node_message,
    replacement_message,
    settings_message,
    topic_config,
    topic_message,
)
from quorumlog.api.metadata_commands import apply_command
from quorumlog.api.topic_guard import TopicGuard
from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.access.callers import Caller
from quorumlog.broker.broker import Broker
from quorumlog.broker.limits import Limits
from quorumlog.broker.metadata.commands import BARRIER
from quorumlog.broker.metadata.growth import DEFAULT_REPLICAS
from quorumlog.broker.metadata.level_raise import available_level
from quorumlog.broker.metadata.levels import LEVEL_0_3
from quorumlog.broker.metadata.model import NodeInfo
from quorumlog.broker.metadata.placement import resized, within_reach
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.reports.replacements import Replacement
from quorumlog.broker.status.gossip_view import RUNNING, claims_of
from quorumlog.broker.status.safety import check_reassignments, names_of
from quorumlog.broker.status.stopping import check_stop
from quorumlog.broker.values import ClusterView
from quorumlog.errors import InvalidArgument, QuorumlogError, Unavailable
from quorumlog.ports import Member
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.protocol.releases import level_text
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.wire_errors import clip
from quorumlog.runtime.logger import get_logger
from quorumlog.types import PAGE_BYTES, GroupId, NodeId

_PREFER_TIMEOUT_S: Final = 2.0

AskProblems = Callable[
    [Sequence[NodeId]], Awaitable[Mapping[NodeId, Sequence[quorumlog_pb2.Problem]]]
]
"""Returns the problems of this node, and of those of these nodes that report them."""

_log = get_logger(__name__)


class AdminService(ClusterChanges):
    """Any node serves these calls. Changes are forwarded to the leader of the metadata. Reads use
    this node's copy."""

    def __init__(
        self,
        broker: Broker,
        limits: Limits | None = None,
        guard: TopicGuard | None = None,
        problems: AskProblems | None = None,
    ) -> None:
        """Without ``guard``, all changes of topics are made as with ``force``."""
        self._guard = guard
        self._ask_problems = problems
        self._broker = broker
        self._limits = limits or Limits()

    # ------------------------------------------------------------------------------------ topics

    async def CreateTopic(
        self, request: quorumlog_pb2.CreateTopicRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        await self._apply_command(create_topic(self._broker, request))
        return self._describe(request.name)

    async def AlterTopic(
        self, request: quorumlog_pb2.AlterTopicRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        topic_id = TopicId(request.topic_id)
        if self._guard is not None and not request.force:
            topic_id = await self._guard.identify(request.name, topic_id)
            await self._guard.check_alteration(request, topic_id)
        if self._guard is not None and request.config.table:
            topic_id = await self._guard.check_becomes_table(request.name, topic_id)
        alive = candidates = self._broker.alive_nodes()
        if request.replicas:
            metadata = self._broker.metadata
            candidates = self._eligible_nodes(alive, request.replicas)
            topic, eligible = metadata.topic(request.name), metadata.eligible_nodes(candidates)
            moves = resized(metadata.topics(), topic, request.replicas, eligible)
            led = await self._broker.led_groups([partition.group for _, partition, _ in moves])
            check_reassignments(metadata, moves, alive, led)
        elif request.partitions:
            replicas = self._broker.metadata.topic(request.name).replicas
            candidates = within_reach(alive, self._broker.cluster_status().unreachable, replicas)
        command = metadata_pb2.AlterTopic(
            name=request.name,
            partitions=request.partitions,
            config=topic_config(request.config),
            candidates=candidates,
            replicas=request.replicas,
            first_group=self._broker.metadata.first_group(request.name, topic_id),
        )
        await self._apply_command(metadata_pb2.Command(alter_topic=command))
        return self._describe(request.name)

    async def DeleteTopic(
        self, request: quorumlog_pb2.DeleteTopicRequest, caller: Caller
    ) -> quorumlog_pb2.DeleteTopicResponse:
        topic_id = TopicId(request.topic_id)
        if self._guard is not None and not request.force:
            topic_id = await self._guard.identify(request.name, topic_id)
            if (topic := self._broker.metadata.topic(request.name)).config.table:
                await self._guard.delete_table(topic, topic_id)
                return quorumlog_pb2.DeleteTopicResponse()
        command = metadata_pb2.DeleteTopic(
            name=request.name, first_group=self._broker.metadata.first_group(request.name, topic_id)
        )
        await self._apply_command(metadata_pb2.Command(delete_topic=command))
        return quorumlog_pb2.DeleteTopicResponse()

    async def DescribeTopic(
        self, request: quorumlog_pb2.DescribeTopicRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        topic = self._broker.metadata.topic(request.name)
        states = await self._broker.replica_states([each.group for each in topic.partitions])
        message = topic_message(self._broker, topic)
        fill_replica_states(message, topic, states)
        return message

    async def ListTopics(
        self, request: quorumlog_pb2.ListTopicsRequest, caller: Caller
    ) -> quorumlog_pb2.ListTopicsResponse:
        topics = self._broker.metadata.topics()
        if not request.HasField("cursor"):
            return quorumlog_pb2.ListTopicsResponse(
                topics=[topic_message(self._broker, topic) for topic in topics]
            )
        # The cursor is not a name, because the caller may not be allowed to see that topic.
        by_group = {topic.partitions[0].group: topic for topic in topics}
        response, size_bytes = quorumlog_pb2.ListTopicsResponse(), 0
        for group in sorted(each for each in by_group if each >= request.cursor):
            message = topic_message(self._broker, by_group[group])
            size_bytes += message.ByteSize()
            if response.topics and size_bytes > PAGE_BYTES:
                response.cursor = group
                break
            response.topics.append(message)
        return response

    async def DeleteBefore(
        self, request: quorumlog_pb2.DeleteBeforeRequest, caller: Caller
    ) -> quorumlog_pb2.DeleteBeforeResponse:
        if self._guard is not None and not request.force:
            await self._guard.check_trim(request)
        start = await self._broker.delete_before(
            request.topic, request.partition, request.offset, TopicId(request.topic_id)
        )
        return quorumlog_pb2.DeleteBeforeResponse(log_start_offset=start)

    async def _apply_command(self, command: metadata_pb2.Command) -> None:
        await apply_command(self._broker, command)

    def _describe(self, name: str) -> quorumlog_pb2.Topic:
        return topic_message(self._broker, self._broker.metadata.topic(name))

    # ----------------------------------------------------------------------------------- cluster

    async def Status(
        self, request: quorumlog_pb2.ClusterStatusRequest, caller: Caller
    ) -> quorumlog_pb2.ClusterStatus:
        """Respond even without a majority, so that operators can find the reason.

        Until this node has caught up after a start, the response has its last known state.
        """
        view = self._broker.cluster_status()
        metadata = self._broker.known_metadata
        # Now, because `view` does not have a node that joins during the calls.
        nodes = nodes_of(view, metadata)
        # Concurrently, because they call other nodes, which may hang.
        states, replacements, problems = await asyncio.gather(
            self._broker.replica_states(may_be_recent=True),
            self._replacements(),
            self._problems(view),
        )
        summary = ReplicationSummary(self._broker, metadata, states if metadata.nodes() else None)
        this_node = next((node for node in nodes if node.id == self._broker.node_id), None)
        for node in nodes:
            if node.id in replacements:
                node.replacement.CopyFrom(replacement_message(replacements[node.id]))
            summary.fill_node(node)
            unreachable = view.unreachable.get(NodeId(node.id))
            if unreachable is not None:
                node.unreachable = f"{unreachable.address}: {unreachable.reason}"
            if node.id in view.clock_offsets_s:
                node.clock_ahead_ms = round(1000 * view.clock_offsets_s[NodeId(node.id)])
        status = quorumlog_pb2.ClusterStatus(
            cluster_id=view.cluster_id,
            node_id=self._broker.node_id,
            version=this_node.version if this_node is not None else "",
            nodes=nodes,
            leader=view.leader or "",
            term=view.term,
            commit_index=view.commit_index,
            topics=len(metadata.topics()),
            settings=settings_message(metadata.settings),
            others=others_of(view),
            has_majority=view.leader is not None,
            permissions=metadata.policy.is_on,
            problems=[each for found in problems.values() for each in found],
            reporting_nodes=problems,
            restored=_restore_message(metadata.restored),
        )
        if metadata.nodes():
            status.feature_level = level_text(metadata.level)
            status.available_feature_level = level_text(available_level(metadata))
        summary.fill_status(status)
        return status

    async def CanStop(
        self, request: quorumlog_pb2.CanStopRequest, caller: Caller
    ) -> quorumlog_pb2.CanStopResponse:
        metadata = self._broker.metadata
        node = known_node(metadata, request.node)
        states = await self._broker.replica_states()
        check = check_stop(metadata, states, node.id, allow_unavailable=request.allow_unavailable)
        return quorumlog_pb2.CanStopResponse(
            can_stop=check.can_stop,
            obstacles=[
                quorumlog_pb2.Obstacle(name=each.name, reason=clip(each.reason))
                for each in check.obstacles
            ],
            obstacle_count=check.obstacle_count,
            unavailable=check.unavailable,
            unavailable_count=check.unavailable_count,
        )

    async def GetMetadata(
        self, request: quorumlog_pb2.MetadataRequest, caller: Caller
    ) -> quorumlog_pb2.Metadata:
        metadata = self._broker.metadata
        view = self._broker.cluster_status()
        names = sorted(set(request.topics)) or [topic.name for topic in metadata.topics()]
        return quorumlog_pb2.Metadata(
            cluster_id=view.cluster_id,
            nodes=nodes_of(view, metadata),
            topics=[self._describe(name) for name in names if metadata.has_topic(name)],
            unknown_topics=[name for name in names if not metadata.has_topic(name)],
            max_record_bytes=self._limits.max_record_bytes,
            leader=view.leader,
            restored=_restore_message(metadata.restored),
        )

    async def TransferLeadership(
        self, request: quorumlog_pb2.TransferLeadershipRequest, caller: Caller
    ) -> quorumlog_pb2.TransferLeadershipResponse:
        metadata = self._broker.metadata
        topic_id = TopicId(request.topic_id)
        partition = metadata.partition(request.topic, request.partition, topic_id)
        target = NodeId(request.target) if request.target else None
        if target is not None and target not in partition.holders:
            raise InvalidArgument(
                f"{names_of(metadata, [target])} has no replica of "
                f"{request.topic}/{request.partition}: its replicas are on "
                f"{names_of(metadata, partition.replicas)}"
            )
        leader = await self._broker.transfer_leadership(
            request.topic, request.partition, target, topic_id
        )
        await self._prefer(partition.group, leader)
        return quorumlog_pb2.TransferLeadershipResponse(leader=leader)

    async def _prefer(self, group: GroupId, leader: NodeId) -> None:
        """Make ``leader`` the first replica, which is the preferred leader.

        If the metadata cannot be changed now, the leadership soon returns to the previous one.
        """
        try:
            async with asyncio.timeout(_PREFER_TIMEOUT_S):
                # The command names all replicas. With old metadata, it would move them back.
                await self._apply_command(BARRIER)
                partition = self._broker.metadata.group(group)
                target = partition.target if partition is not None else ()
                if leader in target[1:]:
                    wanted = (leader, *(node for node in target if node != leader))
                    command = metadata_pb2.AssignReplicas(group=group, wanted=wanted)
                    await self._apply_command(metadata_pb2.Command(assign_replicas=command))
        except (QuorumlogError, TimeoutError) as error:
            _log.warning("leader_not_preferred", group=group, error=str(error))

    async def _problems(
        self, view: ClusterView
    ) -> Mapping[NodeId, Sequence[quorumlog_pb2.Problem]]:
        if self._ask_problems is None:
            return {}
        claims = claims_of(view.members, view.cluster_id).items()
        is_removed = self._broker.known_metadata.is_removed
        return await self._ask_problems(
            [
                node
                for node, members in claims
                if members[0].state in RUNNING and not is_removed(node)
            ]
        )

    async def _replacements(self) -> dict[str, Replacement]:
        """Return the replacements of failed nodes, by node. Empty if this node does not know the
        metadata yet."""
        try:
            return {each.node: each for each in await self._broker.replacements()}
        except Unavailable:
            return {}


def nodes_of(view: ClusterView, metadata: MetadataState) -> list[quorumlog_pb2.Node]:
    """Return all nodes of the cluster, sorted by id: those that are registered, are members of the
    metadata group, or are known by gossip.

    Registered names and addresses take precedence. If those in gossip differ, both are returned.
    """
    registered = {node.id: node for node in metadata.nodes()}
    claims = claims_of(view.members, view.cluster_id)
    nodes = []
    for node_id in sorted({*registered, *view.roles, *claims}):
        node, claimed = registered.get(node_id), claims.get(node_id, [])
        member = next(iter(claimed), None)
        tags = member.tags if member is not None else {}
        if node is None:
            name = member.name if member is not None else ""
            node = NodeInfo(node_id, name, tags.get("rpc", ""), tags.get("ver", ""))
        message = node_message(node)
        message.role = view.roles.get(node_id, "")
        if node_id in registered:
            message.standing = node.status
            message.presence = node.liveness
            message.absent_since_ms = node.absent_since_ms
        elif metadata.is_removed(node_id):
            message.standing = "removed"
        if member is not None:
            message.gossip_name = member.name if member.name != node.name else ""
            message.state = member.state.value
            message.rack = tags.get("rack", "")
            message.tls_mode = tags.get("tls", "")
            message.exposed = EXPOSED_TAG in tags
            message.unauthenticated = not metadata.policy.is_on and (
                message.exposed or PUBLIC_TAG in tags
            )
        address = tags.get("rpc", "")
        message.gossip_address = address if address != node.address else ""
        if len(claimed) > 1:
            message.claimed_by.extend(each.name for each in claimed)
        nodes.append(message)
    return nodes


def others_of(view: ClusterView) -> list[quorumlog_pb2.GossipMember]:
    """Return the gossip members that :func:`nodes_of` does not return, sorted by name."""
    claims = claims_of(view.members, view.cluster_id).values()
    shown = {member.name for claimed in claims for member in claimed}
    return [
        quorumlog_pb2.GossipMember(
            name=member.name,
            gossip=_gossip_endpoint(member),
            state=member.state.value,
            node_id=member.tags.get("id", ""),
            cluster_id=member.tags.get("cluster", ""),
            address=member.tags.get("rpc", ""),
            version=member.tags.get("ver", ""),
            rack=member.tags.get("rack", ""),
        )
        for member in view.members
        if member.name not in shown
    ]


def _gossip_endpoint(member: Member) -> str:
    host = f"[{member.address}]" if ":" in member.address else member.address
    return f"{host}:{member.port}"


def create_topic(broker: Broker, request: quorumlog_pb2.CreateTopicRequest) -> metadata_pb2.Command:
    """Return the command that creates a topic, with defaults for missing values, and with the nodes
    that can receive replicas now.

    Raises:
        Unavailable: the cluster has enough nodes, but not all of them are up.
    """
    candidates = broker.alive_nodes()
    known = {*broker.cluster_status().roles, *(node.id for node in broker.metadata.nodes())}
    replicas = request.replicas or max(1, min(DEFAULT_REPLICAS, len(known)))
    if len(candidates) < replicas <= len(known):
        raise Unavailable(
            f"{replicas} replicas need {replicas} live nodes, but only {len(candidates)} of "
            f"{len(known)} are up: try again when the others are up, or ask for fewer replicas"
        )
    command = metadata_pb2.CreateTopic(
        name=request.name,
        partitions=request.partitions or 1,
        replicas=replicas,
        config=topic_config(request.config),
        candidates=within_reach(candidates, broker.cluster_status().unreachable, replicas),
    )
    if broker.metadata.has_level(LEVEL_0_3):
        command.target_replicas = request.replicas or DEFAULT_REPLICAS
    return metadata_pb2.Command(create_topic=command)


def _restore_message(restored: RestoreInfo | None) -> quorumlog_pb2.Restore | None:
    return None if restored is None else quorumlog_pb2.Restore(**asdict(restored))
