"""The calls of ``quorumlog.v1.Admin`` that change nodes, voters and the placement of replicas."""

from collections.abc import Iterable
from typing import Final

from quorumlog.api.convert import settings_message, topic_message
from quorumlog.api.metadata_commands import apply_command
from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.access.callers import Caller
from quorumlog.broker.broker import Broker
from quorumlog.broker.metadata.levels import LEVEL_0_2, NEWEST, raise_command
from quorumlog.broker.metadata.model import (
    MAX_NAMED_VOTERS,
    MembershipStatus,
    NodeInfo,
)
from quorumlog.broker.metadata.placement import (
    Reassignment,
    evacuation,
    replicas_needed,
    within_reach,
)
from quorumlog.broker.metadata.proposer import wait_for_metadata
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.status.safety import (
    check_metadata_voters,
    check_reassignments,
    names_of,
    voters_without,
)
from quorumlog.errors import InvalidArgument, NotFound, UnsafeChange
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.protocol.releases import level_text
from quorumlog.types import METADATA_GROUP, NodeId

_NEWS_TIMEOUT_S: Final = 1.0


class ClusterChanges:
    """A base class of :class:`~quorumlog.api.admin_service.AdminService`.

    Each call checks whether the change is safe in this node's view, commits a metadata command, and
    returns. The leaders of the partitions then move replicas in the background. All calls are
    idempotent.
    """

    _broker: Broker

    async def AssignReplicas(
        self, request: quorumlog_pb2.AssignReplicasRequest, caller: Caller
    ) -> quorumlog_pb2.Topic:
        metadata = self._broker.metadata
        partition = metadata.partition(request.topic, request.partition)
        wanted = tuple(known_node(metadata, node).id for node in request.replicas)
        if not wanted or len(set(wanted)) != len(wanted):
            raise InvalidArgument(
                f"the replicas of {request.topic}/{request.partition} must be at least one node, "
                f"each named once, not {', '.join(request.replicas) or 'none'}"
            )
        self._check_eligible([node for node in wanted if node not in partition.target])
        topic = metadata.topic(request.topic)
        led = await self._broker.led_groups([partition.group])
        check_reassignments(metadata, [(topic, partition, wanted)], self._broker.alive_nodes(), led)
        message = metadata_pb2.AssignReplicas(group=partition.group, wanted=wanted)
        await apply_command(self._broker, metadata_pb2.Command(assign_replicas=message))
        return topic_message(self._broker, metadata.topic(request.topic))

    async def AddVoter(
        self, request: quorumlog_pb2.AddVoterRequest, caller: Caller
    ) -> quorumlog_pb2.AddVoterResponse:
        metadata = self._broker.metadata
        while True:
            node, voters = known_node(metadata, request.node), self._metadata_voters()
            voters_index = metadata.voters_index
            if node.id in voters:
                await self._name_voter(node.id)
                return quorumlog_pb2.AddVoterResponse(voters=voters)
            if node.status is not MembershipStatus.ACTIVE:
                raise InvalidArgument(f"node {node.name or node.id} is {node.status}")
            wanted = tuple(sorted([*voters, node.id]))
            led = await self._broker.led_groups([METADATA_GROUP])
            check_metadata_voters(metadata, voters, wanted, self._broker.alive_nodes(), led)
            # First, because the leader of the metadata acts on the named voters, and may do so
            # before this call continues.
            await self._name_voter(node.id)
            message = metadata_pb2.SetVoters(voters=wanted, voters_index=voters_index)
            if await self._change_voters(metadata_pb2.Command(set_voters=message), voters_index):
                return quorumlog_pb2.AddVoterResponse(voters=wanted)

    async def RemoveNode(
        self, request: quorumlog_pb2.RemoveNodeRequest, caller: Caller
    ) -> quorumlog_pb2.RemoveNodeResponse:
        metadata, alive = self._broker.metadata, self._broker.alive_nodes()
        if metadata.is_removed(NodeId(request.node)):
            return quorumlog_pb2.RemoveNodeResponse()
        node = known_node(metadata, request.node)
        replacement = None
        if request.replacement:
            replacement = known_node(metadata, request.replacement).id
            if replacement == node.id:
                raise InvalidArgument(f"{node.name or node.id} cannot replace itself")
            if replacement not in alive:
                raise UnsafeChange(f"node {request.replacement} is not up: start it first")
            self._check_eligible([replacement])
        while True:
            present, voters_index = self._metadata_voters(), metadata.voters_index
            moves = await self._evacuation(node, alive, replacement)
            voters: tuple[NodeId, ...] = ()
            if node.id in present:
                led = await self._broker.led_groups([METADATA_GROUP])
                voters = voters_without(metadata, present, node.id, replacement, alive, led)
                check_metadata_voters(metadata, present, voters, alive, led)
            message = metadata_pb2.RemoveNode(
                node=node.id,
                replacement=replacement or "",
                candidates=self._eligible_for_replicas_of(node, alive),
                voters=voters,
                voters_index=voters_index,
            )
            if await self._change_voters(metadata_pb2.Command(remove_node=message), voters_index):
                return quorumlog_pb2.RemoveNodeResponse(moving=len(moves))

    async def DrainNode(
        self, request: quorumlog_pb2.DrainNodeRequest, caller: Caller
    ) -> quorumlog_pb2.DrainNodeResponse:
        metadata, alive = self._broker.metadata, self._broker.alive_nodes()
        node = known_node(metadata, request.node)
        moves: list[Reassignment] = []
        if not request.undo:
            others = [each for each in alive if each != node.id and metadata.may_lead(each)]
            if not others:
                raise UnsafeChange("no other node that can become leader is up: start one first")
            moves = await self._evacuation(node, alive, None) if request.replicas else []
        message = metadata_pb2.DrainNode(
            node=node.id,
            undo=request.undo,
            replicas=request.replicas,
            candidates=self._eligible_for_replicas_of(node, alive),
        )
        await apply_command(self._broker, metadata_pb2.Command(drain_node=message))
        return quorumlog_pb2.DrainNodeResponse(moving=len(moves))

    async def AlterCluster(
        self, request: quorumlog_pb2.AlterClusterRequest, caller: Caller
    ) -> quorumlog_pb2.ClusterSettings:
        message = metadata_pb2.SetCluster()
        if request.HasField("replace_failed_after_s"):
            message.replace_failed_after_s = request.replace_failed_after_s
        if request.HasField("metadata_voters"):
            message.metadata_voters = request.metadata_voters
        await apply_command(self._broker, metadata_pb2.Command(set_cluster=message))
        return settings_message(self._broker.metadata.settings)

    async def RaiseFeatureLevel(
        self, request: quorumlog_pb2.RaiseFeatureLevelRequest, caller: Caller
    ) -> quorumlog_pb2.RaiseFeatureLevelResponse:
        metadata = self._broker.metadata
        if not metadata.has_level(NEWEST):
            await apply_command(self._broker, raise_command(NEWEST))
        return quorumlog_pb2.RaiseFeatureLevelResponse(feature_level=level_text(metadata.level))

    async def _evacuation(
        self, node: NodeInfo, alive: Iterable[NodeId], replacement: NodeId | None
    ) -> list[Reassignment]:
        """Return the moves that empty ``node``, if the metadata does not change meanwhile. Raises
        UnsafeChange."""
        metadata, up = self._broker.metadata, list(alive)
        eligible = metadata.eligible_nodes(self._eligible_for_replicas_of(node, up))
        moves = evacuation(metadata.topics(), node.id, eligible, replacement)
        led = await self._broker.led_groups([partition.group for _, partition, _ in moves])
        check_reassignments(metadata, moves, up, led)
        return moves

    async def _change_voters(self, command: metadata_pb2.Command, voters_index: int) -> bool:
        """Apply ``command``, which was planned for the voters as of ``voters_index``.

        Returns False if the voters were changed meanwhile. The caller then plans again.
        """
        metadata = self._broker.metadata
        try:
            await apply_command(self._broker, command)
        except InvalidArgument:
            # The leader may have refused it because of a change that this node does not know yet.
            if not await wait_for_metadata(
                metadata, lambda: metadata.voters_index != voters_index, _NEWS_TIMEOUT_S
            ):
                raise
            return False
        return True

    async def _name_voter(self, node: NodeId) -> None:
        """Record that an operator wants ``node`` to vote. If there are too many voters, the cluster
        then removes another one. Does nothing while a node runs an older release."""
        metadata = self._broker.metadata
        before = metadata.settings.named_voters
        if node in before or not metadata.has_level(LEVEL_0_2):
            return
        known = [each for each in before if metadata.node(each) is not None]
        nodes = [*known, node][-MAX_NAMED_VOTERS:]
        message = metadata_pb2.SetCluster(named_voters=metadata_pb2.NamedVoters(nodes=nodes))
        await apply_command(self._broker, metadata_pb2.Command(set_cluster=message))

    def _eligible_nodes(self, alive: Iterable[NodeId], replicas: int) -> list[NodeId]:
        """Return those of ``alive`` that can receive a replica of a partition with ``replicas``
        replicas. Nodes that clients cannot reach are included only if there are too few others."""
        unable = self._broker.ineligible_nodes()
        able = [node for node in alive if node not in unable]
        return within_reach(able, self._broker.cluster_status().unreachable, replicas)

    def _eligible_for_replicas_of(self, node: NodeInfo, alive: Iterable[NodeId]) -> list[NodeId]:
        """Return the nodes that can receive the replicas of ``node``."""
        replicas = replicas_needed(self._broker.metadata.groups_of(node.id))
        return self._eligible_nodes((each for each in alive if each != node.id), replicas)

    def _check_eligible(self, nodes: Iterable[NodeId]) -> None:
        """Raise UnsafeChange if one of ``nodes`` cannot receive a replica."""
        ineligible = self._broker.ineligible_nodes()
        unable = [node for node in nodes if node in ineligible]
        if unable:
            names = names_of(self._broker.metadata, unable)
            raise UnsafeChange(
                f"{names} lost the list of its previous partitions, and cannot receive a "
                "partition that may have been among them: choose another node, or replace this "
                "one with a new node"
            )

    def _metadata_voters(self) -> tuple[NodeId, ...]:
        """Return the present or planned voters of the metadata, sorted."""
        roles = self._broker.cluster_status().roles
        now = sorted(node for node, role in roles.items() if role == "voter")
        return self._broker.metadata.voters or tuple(NodeId(node) for node in now)


def known_node(metadata: MetadataState, name_or_id: str) -> NodeInfo:
    """Return the node with this id, or the only one with this name.

    Raises:
        NotFound: there is none. The error lists the existing nodes.
        InvalidArgument: several nodes have this name.
    """
    by_id = metadata.node(NodeId(name_or_id))
    if by_id is not None:
        return by_id
    found = [node for node in metadata.nodes() if node.name == name_or_id]
    if len(found) == 1:
        return found[0]
    if found:
        raise InvalidArgument(
            f"{len(found)} nodes have the name {name_or_id}: use the id, one of "
            + ", ".join(node.id for node in found)
        )
    known = ", ".join(node.name or node.id for node in metadata.nodes())
    raise NotFound(f"there is no node {name_or_id!r}: the nodes are {known}")
