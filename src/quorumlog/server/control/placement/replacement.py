"""Replaces the replicas of a failed node on other nodes, if the cluster's settings enable it.

It runs at the metadata's leader, which relies on what it heard itself
(:mod:`quorumlog.server.control.liveness`). An absence that an earlier leader recorded counts
for at most half of the time; the present leader must observe the other half itself. Gossip can
prevent a replacement, but never cause one. The commands are the same as an operator's
(``AssignReplicas``, ``SetVoters``), for a few partitions at a time, each after a safety check. The
leaders of the partitions carry them out. The node remains a member: when it returns, the metadata
tells it which replicas it no longer has.

For each silent node, the replacement has one of these stages, which operators can see:

- ``COUNTING``: the node has been silent for less than the configured time, ``grace_s``.
- ``REFUSED``: the time is over, but no step is safe or possible.
- ``MOVING``: its replicas or its vote are going to other nodes.
- ``REPLACED``: it has no replica and no vote left.

If the node returns, the reassignments that are not complete are reverted.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from quorumlog._base.ports import Clock, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import IdentityError, InvalidArgument, NotFound, UnsafeChange
from quorumlog.protocol.workers import machine_of
from quorumlog.replication.replica import Replica
from quorumlog.server.control.liveness import (
    FailureDetector,
    counted_silence_s,
    recorded_absence_s,
)
from quorumlog.server.control.placement.new_replicas import NewReplicas
from quorumlog.server.control.placement.replacement_plan import (
    ReplacementSteps,
    find_obstacle,
    find_steps,
    has_replica_or_vote,
)
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.bucket_access import BucketAccess
from quorumlog.server.metadata.capacity import DESCRIPTORS_PER_PARTITION, free_descriptors
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo, PartitionInfo
from quorumlog.server.metadata.placement import PickNode, pick_first, replicas_needed, within_reach
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.status.reports.replacements import Replacement, Stage
from quorumlog.types import NodeId, RaftGroupId

MAX_MOVING: Final = 4
"""Partitions of failed nodes that are reassigned at the same time."""

STALLED_S: Final = 600.0
"""A reassignment that takes longer does not count towards ``MAX_MOVING``. Its cause, for example a
damaged replica or a full disk, may affect no other partition. The partitions' leaders also limit
how many replicas catch up at the same time."""

REFUSED_S: Final = 10.0
"""The delay after a check of all partitions that found no possible reassignment."""

_REFUSALS: Final = (InvalidArgument, NotFound, IdentityError, UnsafeChange)
"""Errors of the metadata that a retry would not change."""

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Begun:
    """A reassignment that this reconciler began, with the data to revert it."""

    node: NodeId
    """The failed node."""
    reassignment_index: int
    before: tuple[NodeId, ...]
    """The target of the partition before this reassignment."""
    begun_at_s: float

    def is_under_way(self, partition: PartitionInfo | None) -> bool:
        """Whether ``partition`` has not completed it, and no other reassignment has replaced it."""
        return (
            partition is not None
            and bool(partition.pending_replicas)
            and partition.reassignment_index == self.reassignment_index
        )


class ReplacementReconciler:
    """Replaces one failed machine at a time. It acts only at the metadata's leader."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        metadata: MetadataState,
        gossip: GossipView,
        replica: Callable[[], Replica],
        has_contact: Callable[[NodeId], bool],
        is_unreachable: Callable[[NodeId], bool],
        detector: FailureDetector,
        pick_by_room: Callable[[Sequence[NodeId]], Awaitable[PickNode]],
        propose: Callable[[metadata_pb2.Command], Awaitable[metadata_pb2.Result]],
        clock: Clock,
        bucket_access: Callable[[], BucketAccess] = BucketAccess,
    ) -> None:
        """
        Args:
            replica: returns the replica of the metadata.
            has_contact: tells whether this node has heard from another one within an election
                timeout.
            is_unreachable: tells whether other nodes, and so clients, cannot reach a node.
            detector: no other object may use it.
            pick_by_room: asks nodes for their disks, to prefer those that have room.
            propose: applies a command at the leader, which must be this node.
            clock: must be the clock of :class:`LivenessReconciler`.
        """
        self._node_id = node_id
        self._metadata = metadata
        self._gossip = gossip
        self._bucket_access = bucket_access
        self._replica = replica
        self._has_contact = has_contact
        self._is_unreachable = is_unreachable
        self._detector = detector
        self._pick_by_room = pick_by_room
        self._propose = propose
        self._clock = clock
        self._begun: dict[RaftGroupId, _Begun] = {}
        """The reassignments that this leader has begun, by the Raft group of their partition."""
        self._retry_at_s: dict[NodeId, float] = {}
        """For failed nodes whose last plan had no step: when to plan again."""
        self._found: dict[NodeId, Replacement] = {}

    @property
    def found(self) -> tuple[Replacement, ...]:
        """The nodes that were silent at the last call; empty if this node is not the leader."""
        return tuple(self._found[node] for node in sorted(self._found))

    async def reconcile(self) -> None:
        """Take the next steps for each silent node. Raises what proposing raises."""
        replica = self._replica()
        grace_s = self._metadata.settings.replace_failed_after_s
        now = self._clock.monotonic_s()
        if not replica.serving or not grace_s:
            self._stop()
            return
        if replica.core.term != self._detector.term:
            self._stop()
        silent = self._count(self._detector.poll(), grace_s)
        for group, begun in sorted(self._begun.items()):
            if begun.node not in silent:
                await self._revert(group, begun)
        for of_nodes in (self._found, self._retry_at_s):
            for node in of_nodes.keys() - silent.keys():
                del of_nodes[node]
        for node, silent_s in silent.items():
            info = self._metadata.node(node)
            if info is None or info.status is MembershipStatus.LEAVING:
                # An operator is removing the node.
                self._found.pop(node, None)
                self._retry_at_s.pop(node, None)
            elif silent_s < grace_s:
                count = len(self._metadata.groups_of(node))
                self._report(Replacement(node, Stage.COUNTING, silent_s, grace_s - silent_s, count))
            else:
                self._report(await self._replace(replica, info, silent, now))

    def _stop(self) -> None:
        self._detector.stop()
        self._found.clear()
        self._begun.clear()
        self._retry_at_s.clear()

    def _count(self, observed: Mapping[NodeId, float], grace_s: float) -> dict[NodeId, float]:
        """The silent nodes, with the silence in seconds that counts towards ``grace_s``."""
        silent: dict[NodeId, float] = {}
        for node in self._metadata.nodes():
            observed_s = observed.get(node.id)
            if observed_s is not None:
                # This leader has heard from the node since, so the recorded absence has ended.
                is_over = self._detector.has_heard(node.id)
                recorded_s = 0.0 if is_over else recorded_absence_s(node, self._clock)
                silent[node.id] = counted_silence_s(observed_s, recorded_s, grace_s)
        return silent

    # -- one node ------------------------------------------------------------------------------

    async def _replace(
        self, replica: Replica, node: NodeInfo, silent: Mapping[NodeId, float], now: float
    ) -> Replacement:
        """Take the next steps to replace ``node``, and return the state of its replacement."""
        metadata, voting = self._metadata, replica.core.members.voting
        state = Replacement(
            node.id, Stage.REPLACED, silent[node.id], partitions=len(metadata.groups_of(node.id))
        )
        if not has_replica_or_vote(metadata, voting, node.id):
            return state
        others_down = [
            other
            for other in silent
            if machine_of(other) != machine_of(node.id)
            and has_replica_or_vote(metadata, voting, other)
        ]
        obstacle = find_obstacle(metadata, node, others_down, self._gossip.states())
        if obstacle:
            return replace(state, stage=Stage.REFUSED, reason=obstacle)
        moving = self._count_moving(now)
        refusals: tuple[str, ...] = ()
        if moving < MAX_MOVING and now >= self._retry_at_s.get(node.id, now):
            steps = self._plan(replica, node.id, MAX_MOVING - moving, pick_first)
            # The first plan asks no node for its disk, because a replacement can be refused for
            # days.
            if steps.reassignments:
                pick = await self._pick_by_room(self._alive_nodes())
                steps = self._plan(replica, node.id, MAX_MOVING - moving, pick)
            moving += await self._begin(node.id, steps)
            refusals = steps.refusals
            if not moving:
                self._retry_at_s[node.id] = now + REFUSED_S
        elif not moving:
            # It is too early for another plan, so the last refusal still holds.
            return replace(self._found[node.id], silent_s=state.silent_s)
        is_under_way = moving or not refusals
        reason = refusals[0] if refusals else ""
        if len(refusals) > 1:
            reason += f" (and {len(refusals) - 1} more like this)"
        return replace(state, stage=Stage.MOVING if is_under_way else Stage.REFUSED, reason=reason)

    def _alive_nodes(self) -> list[NodeId]:
        gossip = self._gossip.states()
        return [
            each.id
            for each in self._metadata.nodes()
            if each.id == self._node_id
            or (gossip.get(each.id) is MemberState.ALIVE and self._has_contact(each.id))
        ]

    def _plan(self, replica: Replica, node: NodeId, count: int, pick: PickNode) -> ReplacementSteps:
        """The next steps, with up to ``count`` reassignments."""
        alive, voting = self._alive_nodes(), replica.core.members.voting
        chooser = self._new_replicas(node, alive, pick)
        return find_steps(self._metadata, node, voting, alive, chooser, count)

    def _new_replicas(self, failed: NodeId, alive: Sequence[NodeId], pick: PickNode) -> NewReplicas:
        """Unreachable nodes get replicas only if there are too few others."""
        metadata, limits = self._metadata, self._gossip.descriptor_limits()
        free = free_descriptors(metadata.topics(), limits)
        full = {node for node, count in free.items() if count < DESCRIPTORS_PER_PARTITION}
        unable = self._gossip.ineligible() | full
        able = [each for each in alive if each not in unable]
        unreachable = {each for each in able if self._is_unreachable(each)}
        reachable = within_reach(able, unreachable, replicas_needed(metadata.groups_of(failed)))
        eligible = metadata.eligible_nodes(reachable)
        racks, bucket = self._gossip.racks(), self._bucket_access()
        return NewReplicas(metadata.topics(), eligible, limits, racks, bucket, pick)

    async def _begin(self, node: NodeId, steps: ReplacementSteps) -> int:
        """Propose ``steps`` while ``node`` remains silent, and return how many were proposed."""
        begun = 0
        if steps.voters and not self._has_contact(node):
            voters = metadata_pb2.SetVoters(
                voters=steps.voters, voters_index=self._metadata.voters_index
            )
            await self._commit(metadata_pb2.Command(set_voters=voters))
            _log.warning("failed_node_lost_its_vote", node=node, voters=steps.voters)
            begun += 1
        for topic, partition, target in steps.reassignments:
            if self._has_contact(node):
                break
            result = await self._assign(partition.group, target)
            self._begun[partition.group] = _Begun(
                node, result.index, partition.target, self._clock.monotonic_s()
            )
            begun += 1
            _log.warning(
                "failed_replica_replaced",
                node=node,
                topic=topic.name,
                partition=partition.partition,
                replicas=target,
            )
        return begun

    async def _revert(self, group: RaftGroupId, begun: _Begun) -> None:
        """Revert an incomplete reassignment, because the node has returned.

        The metadata may refuse that: the node is being drained, or another of the previous nodes
        was removed. Then the reassignment continues."""
        is_under_way = begun.is_under_way(self._metadata.group(group))
        if is_under_way and self._metadata.node(begun.node) is not None:
            try:
                await self._assign(group, begun.before)
            except _REFUSALS as error:
                _log.warning(
                    "replacement_not_taken_back", node=begun.node, group=group, error=str(error)
                )
            else:
                _log.info("replacement_given_up", node=begun.node, group=group)
        del self._begun[group]

    async def _assign(self, group: RaftGroupId, target: Sequence[NodeId]) -> metadata_pb2.Result:
        message = metadata_pb2.AssignReplicas(group=group, wanted=target)
        return await self._commit(metadata_pb2.Command(assign_replicas=message))

    async def _commit(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        result = await self._propose(command)
        self._detector.command_committed()
        return result

    def _count_moving(self, now: float) -> int:
        """The number of reassignments that are under way. Forgets those that have ended."""
        for group, begun in tuple(self._begun.items()):
            if not begun.is_under_way(self._metadata.group(group)):
                del self._begun[group]
        return sum(now - begun.begun_at_s < STALLED_S for begun in self._begun.values())

    def _report(self, found: Replacement) -> None:
        """Keep the state for operators, and log it if its stage or reason has changed."""
        before = self._found.get(found.node)
        self._found[found.node] = found
        if before is None or (before.stage, before.reason) != (found.stage, found.reason):
            _log.warning(
                "node_not_heard",
                node=found.node,
                silent_s=round(found.silent_s, 1),
                replacement=found.stage.value,
                partitions=found.partitions,
                reason=found.reason,
            )
