"""``quorumlog.v1.Admin``: the calls of operators, and the metadata by which clients find leaders.

The handlers convert between messages and the values of the broker. Changes are decided in
``admin/``. The reports ``Status`` and ``DescribeTopic`` combine three sources: this node's
copy of the metadata, gossip, and what the other nodes answer when they are asked. ``api/admin/``
has the code that fills those responses. A handler imports what only it needs, because a lone node
may never get its call.

``api/services.py`` registers each method under its name in ``quorumlog.proto``. Before a handler
runs, the caller has passed the rule of that method (``access/call_rules.py``).

``broker.metadata`` raises Unavailable until a node that has just started has caught up.
``broker.known_metadata`` never raises, and may be old. The number of a topic's first Raft group,
that of partition 0, identifies the topic.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from functools import cached_property
from typing import TYPE_CHECKING

from quorumlog._base.ports import Member
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import gather
from quorumlog.api.convert import (
    node_message,
    plan_message,
    replacement_message,
    settings_message,
    settings_of,
    topic_message,
)
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.protocol.releases import level_text
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.wire_errors import clip
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.gate import Gate
from quorumlog.server.admin.metadata_commands import catch_up
from quorumlog.server.admin.topics import TopicAdmin
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata.growth import count_active
from quorumlog.server.metadata.model import NodeInfo, Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.values import ClusterView
from quorumlog.server.status.gossip_view import (
    EXPOSED_TAG,
    PUBLIC_TAG,
    RUNNING,
    claims_of,
    http_address_of,
)
from quorumlog.server.status.reports.usage import KEPT_INTERVALS, Usage
from quorumlog.types import PAGE_BYTES, NodeId

if TYPE_CHECKING:
    from quorumlog.api.admin.open_transactions import OpenTransactions
    from quorumlog.server.admin.cluster import ClusterAdmin
    from quorumlog.server.status.reports.replacements import Replacement
    from quorumlog.server.transactions.node import NodeTransactions


AskProblems = Callable[
    [Sequence[NodeId]], Awaitable[Mapping[NodeId, Sequence[quorumlog_pb2.Problem]]]
]
"""Returns the problems of this node, and of those of the given nodes that respond."""

ScrubNow = Callable[[quorumlog_pb2.ScrubRequest], AsyncGenerator[quorumlog_pb2.ScrubResponse, None]]
"""Scrubs replicas of this node until its generator is closed."""


class AdminService:
    """The handlers of the Admin service, which any node serves. Changes are forwarded to the leader
    of the metadata. Reads use this node's copy."""

    def __init__(
        self,
        broker: AdminBroker,
        limits: Limits,
        topics: TopicAdmin,
        transactions: "Callable[[], NodeTransactions]",
        problems: AskProblems | None = None,
        gate: Gate | None = None,
        scrub: ScrubNow | None = None,
    ) -> None:
        self._scrub = scrub
        self._gate = gate or Gate()
        self._topics = topics
        self._transactions = transactions
        self._ask_problems = problems
        self._broker = broker
        self._limits = limits

    # ------------------------------------------------------------------------------------ topics

    @cached_property
    def _cluster(self) -> "ClusterAdmin":
        """Imported at the first use, because the node of a ``file:`` address rarely needs it."""
        from quorumlog.server.admin.cluster import ClusterAdmin

        return ClusterAdmin(self._broker)

    async def CreateTopic(
        self, request: quorumlog_pb2.CreateTopicRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        owner = self._gate.principal_of(caller)
        topic = await self._topics.create(
            request.name,
            request.partitions,
            request.replicas,
            settings_of(request.config),
            owner,
            assignments=_nodes_in(request.assignments),
        )
        return self._with_warnings(topic)

    async def AlterTopic(
        self, request: quorumlog_pb2.AlterTopicRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        topic = await self._topics.alter(
            request.name,
            request.partitions,
            request.replicas,
            settings_of(request.config),
            TopicId(request.topic_id),
            force=request.force,
            assignments=_nodes_in(request.assignments),
            expected=settings_of(request.expected) if request.HasField("expected") else None,
        )
        return self._with_warnings(topic)

    async def DeleteTopic(
        self, request: quorumlog_pb2.DeleteTopicRequest, caller: Caller
    ) -> quorumlog_pb2.DeleteTopicResponse:
        topic_id = TopicId(request.topic_id)
        deletion = await self._topics.delete(request.name, topic_id, force=request.force)
        return quorumlog_pb2.DeleteTopicResponse(
            kept_until_ms=deletion.kept_until_ms,
            reason=deletion.reason,
            full_nodes=deletion.full_nodes,
        )

    async def UndeleteTopic(
        self, request: quorumlog_pb2.UndeleteTopicRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        topic = await self._topics.undelete(
            request.name, TopicId(request.topic_id), request.new_name
        )
        return self._with_warnings(topic)

    async def PurgeTopic(
        self, request: quorumlog_pb2.PurgeTopicRequest, caller: Caller
    ) -> quorumlog_pb2.PurgeTopicResponse:
        await self._topics.purge(request.name, TopicId(request.topic_id))
        return quorumlog_pb2.PurgeTopicResponse()

    async def DescribeTopic(
        self, request: quorumlog_pb2.DescribeTopicRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        """Return a topic with the state of each replica, for which all nodes are asked. With
        ``request.usage``, they are also asked for its size and rates."""
        topic = self._broker.metadata.topic(request.name)
        if request.brief:
            return topic_message(self._broker, topic)
        groups = [partition.group for partition in topic.partitions]
        usage: Mapping[NodeId, Usage] = {}
        if request.usage:
            from quorumlog.api.admin.usage_messages import TopicUsage

            states, usage = await gather(
                self._broker.replica_states(groups), self._broker.usage(groups[0])
            )
            message = self._with_warnings(topic)
            TopicUsage(usage, KEPT_INTERVALS).fill(message, topic)
        else:
            states = await self._broker.replica_states(groups)
            message = self._with_warnings(topic)
        # Not at the start, because a script asks for its topic before it creates it.
        from quorumlog.api.admin.cluster_status import correct_leaders, fill_replica_states

        if held_back := states.held_back():
            await self._open_transactions(caller).fill(message, held_back)
        correct_leaders(message, self._broker.node_id, states)
        fill_replica_states(message, topic, states, usage)
        return message

    def _with_warnings(self, topic: Topic) -> quorumlog_pb2.Topic:
        """The topic as this node knows it, for an operator."""
        message = topic_message(self._broker, topic)
        if any(len(partition.target) == 2 for partition in topic.partitions):
            from quorumlog.server.status.redundancy import two_replicas_warning

            warning = two_replicas_warning(topic, count_active(self._broker.metadata.nodes()))
            if warning is not None:
                message.warnings.append(". ".join(warning))
        return message

    def _open_transactions(self, caller: Caller) -> "OpenTransactions":
        from quorumlog.api.admin.open_transactions import OpenTransactions

        return OpenTransactions(self._transactions(), self._gate, caller)

    async def ListTopics(
        self, request: quorumlog_pb2.ListTopicsRequest, caller: Caller
    ) -> quorumlog_pb2.ListTopicsResponse:
        """Return all topics, or with a ``cursor`` one page of them, in the order of their creation.
        With ``request.deleted``, return the deleted topics that can still be undeleted instead."""
        usage = None
        if request.usage:
            from quorumlog.api.admin.cluster_status import correct_leaders
            from quorumlog.api.admin.usage_messages import TopicUsage

            states, reports = await gather(
                self._broker.replica_states(may_be_recent=True), self._broker.usage()
            )
            usage = TopicUsage(reports, intervals=1)
        topics = self._broker.metadata.topics()
        kept_until_ms = {}
        if request.deleted:
            deleted = self._broker.metadata.deleted_topics()
            topics = [kept.topic for kept in deleted]
            kept_until_ms = {kept.first_group: kept.kept_until_ms for kept in deleted}

        def described(topic: Topic) -> quorumlog_pb2.Topic:
            message = self._with_warnings(topic)
            message.kept_until_ms = kept_until_ms.get(topic.partitions[0].group, 0)
            if usage is not None:
                usage.fill(message, topic)
                correct_leaders(message, self._broker.node_id, states)
            return message

        if not request.HasField("cursor"):
            return quorumlog_pb2.ListTopicsResponse(topics=map(described, topics))
        # The cursor is the first Raft group of the next topic. It is not the name, because the
        # caller may not be allowed to see that topic.
        by_group = {topic.partitions[0].group: topic for topic in topics}
        response = quorumlog_pb2.ListTopicsResponse()
        size_bytes = 0
        for group in sorted(first for first in by_group if first >= request.cursor):
            message = described(by_group[group])
            size_bytes += message.ByteSize()
            if response.topics and size_bytes > PAGE_BYTES:
                response.cursor = group
                break
            response.topics.append(message)
            if request.usage:  # the console polls the usage of all topics
                await defer_if_long(Work.REQUEST)
        return response

    async def DeleteBefore(
        self, request: quorumlog_pb2.DeleteBeforeRequest, caller: Caller
    ) -> quorumlog_pb2.DeleteBeforeResponse:
        start = await self._topics.delete_before(
            request.topic,
            request.partition,
            request.offset,
            TopicId(request.topic_id),
            force=request.force,
        )
        return quorumlog_pb2.DeleteBeforeResponse(log_start_offset=start)

    async def Scavenge(
        self, request: quorumlog_pb2.ScavengeRequest, caller: Caller
    ) -> quorumlog_pb2.ScavengeResponse:
        from quorumlog.server.admin import scavenging

        topic_id = TopicId(request.topic_id)
        begun = await scavenging.begin(self._broker, request.topic, request.partition, topic_id)
        return quorumlog_pb2.ScavengeResponse(**begun._asdict())

    async def GetScavengeProgress(
        self, request: quorumlog_pb2.GetScavengeProgressRequest, caller: Caller
    ) -> quorumlog_pb2.GetScavengeProgressResponse:
        from quorumlog.server.admin import scavenging

        topic_id = TopicId(request.topic_id)
        progress = await scavenging.progress(
            self._broker, request.topic, request.partition, topic_id, request.before_offset
        )
        return quorumlog_pb2.GetScavengeProgressResponse(**progress._asdict())

    # ----------------------------------------------------------------------------------- cluster

    async def Status(
        self, request: quorumlog_pb2.ClusterStatusRequest, caller: Caller
    ) -> quorumlog_pb2.ClusterStatus:
        """Respond even without a majority, so that operators can find the reason.

        Until this node has caught up after a start, the response has its last known state.
        """
        from quorumlog.api.admin.cluster_status import ReplicationSummary
        from quorumlog.api.admin.machine_status import by_machine, without_repetitions
        from quorumlog.api.admin.usage_messages import fill_node_usage

        view = self._broker.cluster_status()
        metadata = self._broker.known_metadata
        # Before the calls below: a node that joins meanwhile would be in `metadata`, but not in
        # `view`.
        nodes = nodes_of(view, metadata)
        # Concurrently, because they call other nodes, which may hang.
        states, usage, replacements, problems = await gather(
            self._broker.replica_states(may_be_recent=True),
            self._broker.usage(),
            self._replacements(),
            self._problems(view),
        )
        summary = ReplicationSummary(self._broker, metadata, states if metadata.nodes() else None)
        this_node = next((node for node in nodes if node.id == self._broker.node_id), None)
        for node in nodes:
            if node.id in replacements:
                node.replacement.CopyFrom(replacement_message(replacements[node.id]))
            summary.fill_node(node)
            if node.id in usage:
                fill_node_usage(node, usage[NodeId(node.id)])
            unreachable = view.unreachable.get(NodeId(node.id))
            if unreachable is not None:
                node.unreachable = f"{unreachable.address}: {unreachable.reason}"
            if node.id in view.clock_offsets_s:
                node.clock_ahead_ms = round(1000 * view.clock_offsets_s[NodeId(node.id)])
        status = quorumlog_pb2.ClusterStatus(
            cluster_id=view.cluster_id,
            node_id=self._broker.node_id,
            version=this_node.version if this_node is not None else "",
            nodes=by_machine(nodes),
            leader=view.leader or "",
            term=view.term,
            commit_index=view.commit_index,
            topics=len(metadata.topics()),
            settings=settings_message(metadata.settings),
            others=others_of(view),
            has_majority=view.leader is not None,
            permissions=metadata.policy.is_on,
            problems=without_repetitions(problems),
            reporting_nodes=problems,
            restored=_restore_message(metadata.restored),
        )
        if metadata.nodes():
            from quorumlog.server.metadata.level_raise import available_level

            status.feature_level = level_text(metadata.level)
            status.available_feature_level = level_text(available_level(metadata))
        summary.fill_status(status)
        if held_back := states.held_back():
            transactions = self._open_transactions(caller)
            now_ms = self._broker.cluster_time_ms()
            status.problems.extend(await transactions.problems(metadata, held_back, now_ms))
        return status

    async def CanStop(
        self, request: quorumlog_pb2.CanStopRequest, caller: Caller
    ) -> quorumlog_pb2.CanStopResponse:
        check = await self._cluster.can_stop(
            request.node, allow_unavailable=request.allow_unavailable
        )
        return quorumlog_pb2.CanStopResponse(
            can_stop=check.can_stop,
            obstacles=[
                quorumlog_pb2.Obstacle(name=obstacle.name, reason=clip(obstacle.reason))
                for obstacle in check.obstacles
            ],
            obstacle_count=check.obstacle_count,
            unavailable=check.unavailable,
            unavailable_count=check.unavailable_count,
            actions=map(clip, check.actions),
        )

    async def PlanBalance(
        self, request: quorumlog_pb2.PlanBalanceRequest, caller: Caller
    ) -> quorumlog_pb2.BalancePlan:
        """Return the moves that would spread replicas and leaders evenly. Nothing is changed."""
        message = plan_message(await self._broker.plan_balance())
        topics = self._broker.metadata.topics()
        # A partition is pinned if an operator has chosen its nodes (`AssignReplicas`).
        message.pinned = sum(
            partition.is_pinned for topic in topics for partition in topic.partitions
        )
        return message

    async def CheckObjects(
        self, request: quorumlog_pb2.CheckObjectsRequest, caller: Caller
    ) -> quorumlog_pb2.CheckObjectsResponse:
        from quorumlog.api.admin.object_check import check_objects

        return await check_objects(self._broker, request)

    def Scrub(
        self, request: quorumlog_pb2.ScrubRequest, caller: Caller
    ) -> AsyncGenerator[quorumlog_pb2.ScrubResponse, None]:
        if self._scrub is None:
            raise Unavailable("this node has no scrubber")
        return self._scrub(request)

    async def GetMetadata(
        self, request: quorumlog_pb2.MetadataRequest, caller: Caller
    ) -> quorumlog_pb2.Metadata:
        """Return the nodes, and the leader of each partition as far as this node knows it. Clients
        route their requests by this, so no other node is asked, except to confirm an absence."""
        metadata = self._broker.metadata
        is_current = None
        if any(metadata.partition_count(name) < request.min_partitions for name in request.topics):
            is_current = await catch_up(self._broker)
        view = self._broker.cluster_status()
        names = sorted(set(request.topics)) or [topic.name for topic in metadata.topics()]
        response = quorumlog_pb2.Metadata(
            cluster_id=view.cluster_id,
            nodes=nodes_of(view, metadata),
            topics=[
                topic_message(self._broker, metadata.topic(name))
                for name in names
                if metadata.has_topic(name)
            ],
            unknown_topics=[name for name in names if not metadata.has_topic(name)],
            max_record_bytes=self._limits.max_record_bytes,
            leader=view.leader,
            restored=_restore_message(metadata.restored),
            feature_level=level_text(metadata.level),
            responder=self._broker.node_id,
        )
        if is_current is not None:
            response.is_current = is_current
        return response

    async def TransferLeadership(
        self, request: quorumlog_pb2.TransferLeadershipRequest, caller: Caller
    ) -> quorumlog_pb2.TransferLeadershipResponse:
        leader = await self._cluster.transfer_leadership(
            request.topic,
            request.partition,
            NodeId(request.target) or None,
            TopicId(request.topic_id),
        )
        return quorumlog_pb2.TransferLeadershipResponse(leader=leader)

    async def AssignReplicas(
        self, request: quorumlog_pb2.AssignReplicasRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        await self._cluster.assign_replicas(
            request.topic, request.partition, request.replicas, pin=not request.unpinned
        )
        return self._with_warnings(self._broker.metadata.topic(request.topic))

    async def AddVoter(
        self, request: quorumlog_pb2.AddVoterRequest, caller: Caller
    ) -> quorumlog_pb2.AddVoterResponse:
        return quorumlog_pb2.AddVoterResponse(voters=await self._cluster.add_voter(request.node))

    async def RemoveNode(
        self, request: quorumlog_pb2.RemoveNodeRequest, caller: Caller
    ) -> quorumlog_pb2.RemoveNodeResponse:
        moving = await self._cluster.remove_node(request.node, request.replacement)
        return quorumlog_pb2.RemoveNodeResponse(moving=moving)

    async def RecoverPartitions(
        self, request: quorumlog_pb2.RecoverPartitionsRequest, caller: Caller
    ) -> quorumlog_pb2.RecoverPartitionsResponse:
        from quorumlog.api.admin.partition_recovery import recover_partitions

        return await recover_partitions(self._broker, request)

    async def AcceptLoss(
        self, request: quorumlog_pb2.AcceptLossRequest, caller: Caller
    ) -> quorumlog_pb2.AcceptLossResponse:
        from quorumlog.api.admin.loss_acceptance import accept_loss

        return await accept_loss(self._broker, request)

    async def DrainNode(
        self, request: quorumlog_pb2.DrainNodeRequest, caller: Caller
    ) -> quorumlog_pb2.DrainNodeResponse:
        moving = await self._cluster.drain_node(
            request.node, undo=request.undo, replicas=request.replicas
        )
        return quorumlog_pb2.DrainNodeResponse(moving=moving)

    async def AlterCluster(
        self, request: quorumlog_pb2.AlterClusterRequest, caller: Caller
    ) -> quorumlog_pb2.ClusterSettings:
        return settings_message(await self._cluster.alter(**settings_of(request)))

    async def RaiseFeatureLevel(
        self, request: quorumlog_pb2.RaiseFeatureLevelRequest, caller: Caller
    ) -> quorumlog_pb2.RaiseFeatureLevelResponse:
        level = await self._cluster.raise_feature_level()
        return quorumlog_pb2.RaiseFeatureLevelResponse(feature_level=level_text(level))

    async def _problems(
        self, view: ClusterView
    ) -> Mapping[NodeId, Sequence[quorumlog_pb2.Problem]]:
        """Ask the nodes that run according to gossip for their problems."""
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

    async def _replacements(self) -> dict[str, "Replacement"]:
        """Return the replacements of failed nodes, by node. Empty if this node does not know the
        metadata yet."""
        try:
            replacements = await self._broker.replacements()
        except Unavailable:
            return {}
        return {replacement.node: replacement for replacement in replacements}


def nodes_of(view: ClusterView, metadata: MetadataState) -> list[quorumlog_pb2.Node]:
    """Return all nodes of the cluster, sorted by id: those that are registered, are members of the
    metadata group, or are known by gossip.

    A node is *registered* if the metadata lists it. A gossip member *claims* a node id by having it
    in its tags, together with the id of this cluster. Registered names and addresses take
    precedence. If those in gossip differ, both are returned.
    """
    registered = {node.id: node for node in metadata.nodes()}
    claims = claims_of(view.members, view.cluster_id)
    nodes = []
    for node_id in sorted({*registered, *view.roles, *claims}):
        node = registered.get(node_id)
        claimed = claims.get(node_id, [])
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
            message.http_address = http_address_of(tags)
            # Beyond loopback, an exposed node accepts clear text, and a public one needs no
            # certificate of its clients.
            message.exposed = EXPOSED_TAG in tags
            message.unauthenticated = not metadata.policy.is_on and (
                message.exposed or PUBLIC_TAG in tags
            )
        address = tags.get("rpc", "")
        message.gossip_address = address if address != node.address else ""
        if len(claimed) > 1:
            # Several running processes claim this id, which an operator has to resolve.
            message.claimed_by.extend(claimant.name for claimant in claimed)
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


def _nodes_in(assignments: Sequence[quorumlog_pb2.Assignment]) -> list[list[NodeId]]:
    return [[NodeId(node) for node in assignment.nodes] for assignment in assignments]


def _gossip_endpoint(member: Member) -> str:
    host = f"[{member.address}]" if ":" in member.address else member.address
    return f"{host}:{member.port}"


def _restore_message(restored: RestoreInfo | None) -> quorumlog_pb2.Restore | None:
    return None if restored is None else quorumlog_pb2.Restore(**asdict(restored))
