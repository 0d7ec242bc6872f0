"""Adds replicas to partitions that have fewer than their target, as nodes join.

It runs at the metadata's leader, and begins a few reassignments at a time. The leaders of the
partitions carry them out as those of an operator. It never removes or moves a replica.

The *target* of a topic is the number of replicas that it should have. A topic that was created in a
smaller cluster has fewer, and so has a partition that was recovered from one replica. Each call
takes these steps:

1. Find the partitions that could have more replicas with the present nodes.
2. Choose nodes for some of them (:mod:`.new_replicas`).
3. Ask the leaders of these partitions for the state of their Raft groups, and leave out the changes
   that are not safe.
4. Propose the others to the metadata.

An *implicit* topic is one that clients create by themselves: an internal table or a dead-letter
topic. A partition never grows to an even number of replicas below its target, because that
tolerates no more failures than one replica fewer (``grown_count``).
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import UnsafeChange
from quorumlog.protocol.workers import machines_of
from quorumlog.replication.replica import Replica
from quorumlog.server.control.placement.new_replicas import NewReplicas
from quorumlog.server.control.placement.replacement import STALLED_S
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.bucket_access import BucketAccess
from quorumlog.server.metadata.growth import (
    DEFAULT_REPLICAS,
    count_active,
    grown_count,
    is_implicit,
    is_regrowing,
    replicas_due,
    target_of,
)
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.placement import PickNode, Reassignment, pick_first
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.status.reports.led_groups import LedGroups
from quorumlog.server.status.safety import check_reassignments
from quorumlog.server.status.warnings import Condition
from quorumlog.types import NodeId, RaftGroupId

MAX_MOVING: Final = 8
"""No partition begins to grow while this number is being reassigned, for any reason. Those that
wait for a node that is down, or for longer than ``STALLED_S``, do not count."""

SETTLE_S: Final = 3.0
"""The delay after a node has joined. Nodes that are started together then share the replicas."""

WAITING_S: Final = 30.0
"""A partition that cannot grow is logged after this time."""

_BUSY_INTERVAL_S: Final = 0.25

_log = get_logger(__name__)


class _FailedCheck(NamedTuple):
    """When and why the safety check of a partition's growth has last failed."""

    at_s: float
    reason: str


_NEVER_FAILED: Final = _FailedCheck(0.0, "")


class GrowthReconciler:
    """The reconciler that adds missing replicas. It acts only at the metadata's leader."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        metadata: MetadataState,
        gossip: GossipView,
        replica: Callable[[], Replica],
        has_contact: Callable[[NodeId], bool],
        is_unreachable: Callable[[NodeId], bool],
        led_groups: Callable[[Sequence[RaftGroupId], Sequence[NodeId]], Awaitable[LedGroups]],
        pick_by_room: Callable[[Sequence[NodeId]], Awaitable[PickNode]],
        propose: Callable[[metadata_pb2.Command], Awaitable[object]],
        clock: Clock,
        bucket_access: Callable[[], BucketAccess] = BucketAccess,
    ) -> None:
        """
        Args:
            replica: returns the replica of the metadata.
            has_contact: tells whether this node has heard from another one within an election
                timeout.
            is_unreachable: tells whether other nodes, and so clients, cannot reach a node.
            led_groups: asks nodes for the Raft groups that they lead.
            pick_by_room: asks nodes for their disks, to prefer those that have room.
            propose: applies a command at the leader, which must be this node.
        """
        self._node_id = node_id
        self._metadata = metadata
        self._gossip = gossip
        self._bucket_access = bucket_access
        self._replica = replica
        self._has_contact = has_contact
        self._is_unreachable = is_unreachable
        self._led_groups = led_groups
        self._pick_by_room = pick_by_room
        self._propose = propose
        self._clock = clock
        self._nodes: set[NodeId] = set()
        self._settled_at_s = 0.0
        self._complete_at = -1
        """An index of the metadata at which no partition had to grow. The search is skipped until
        the metadata changes."""
        self._moving_since_s: dict[RaftGroupId, float] = {}
        self._unsafe: dict[RaftGroupId, _FailedCheck] = {}
        self._waiting = Condition("replicas_not_added", "replicas_can_be_added", clock, WAITING_S)

    async def reconcile(self) -> float | None:
        """Begin the next reassignments. Raises what proposing raises.

        Returns the seconds until the next call, or None for the usual interval of the loop.
        """
        if not self._replica().serving or not self._have_nodes_settled():
            return None
        due = self._find_due()
        if not due:
            self._waiting.update({})
            return None
        alive = self._alive_nodes()
        room = MAX_MOVING - self._count_moving(alive)
        if room > 0:
            # Plan once without asking the nodes for their disks. A partition can lack a node for
            # days, and they would be asked in vain all that time.
            if not self._plan(due, alive, room, pick_first):
                return None
            pick = await self._pick_by_room(alive)
            planned = self._plan(due, alive, room, pick)
            await self._begin(await self._safe_ones(planned, alive))
        return _BUSY_INTERVAL_S

    def _have_nodes_settled(self) -> bool:
        now, nodes = self._clock.monotonic_s(), {node.id for node in self._metadata.nodes()}
        if not nodes <= self._nodes:
            self._settled_at_s = now + SETTLE_S
        self._nodes = nodes
        return now >= self._settled_at_s

    def _find_due(self) -> list[tuple[Topic, PartitionInfo]]:
        """The partitions that lack replicas and are not being reassigned.

        Implicit topics come first: they are small, and much depends on them. Partitions whose check
        has failed come last, so that they do not delay the others."""
        metadata = self._metadata
        if self._complete_at == metadata.applied_index:
            return []
        nodes = count_active(metadata.nodes())
        due = [
            (topic, partition)
            for topic in sorted(metadata.topics(), key=lambda each: not is_implicit(each))
            for partition in topic.partitions
            if len(partition.replicas)
            < max(topic.replicas, topic.target_replicas or DEFAULT_REPLICAS)
            and not partition.pending_replicas
            and len(partition.replicas) < replicas_due(topic, partition, nodes)
        ]
        if not due:
            self._complete_at = metadata.applied_index
            self._unsafe.clear()

        def last_failure(entry: tuple[Topic, PartitionInfo]) -> _FailedCheck:
            _, partition = entry
            return self._unsafe.get(partition.group, _NEVER_FAILED)

        return sorted(due, key=last_failure)

    def _alive_nodes(self) -> list[NodeId]:
        states = self._gossip.states()
        return [
            node
            for node in sorted(self._nodes)
            if node == self._node_id
            or (states.get(node) is MemberState.ALIVE and self._has_contact(node))
        ]

    def _count_moving(self, alive: Sequence[NodeId]) -> int:
        """The number of reassignments that count towards ``MAX_MOVING``."""
        now, up = self._clock.monotonic_s(), set(alive)
        self._moving_since_s = {
            partition.group: self._moving_since_s.get(partition.group, now)
            for topic in self._metadata.topics()
            for partition in topic.partitions
            if partition.pending_replicas and up.issuperset(partition.pending_replicas)
        }
        return sum(now - since_s < STALLED_S for since_s in self._moving_since_s.values())

    def _plan(
        self,
        due: Sequence[tuple[Topic, PartitionInfo]],
        alive: Sequence[NodeId],
        room: int,
        pick: PickNode,
    ) -> list[Reassignment]:
        """Choose nodes for up to ``room`` of the ``due`` partitions, and log those that wait."""
        metadata, gossip, ineligible = self._metadata, self._gossip, self._gossip.ineligible()
        eligible = metadata.eligible_nodes(
            node for node in alive if node not in ineligible and not self._is_unreachable(node)
        )
        limits, bucket = gossip.descriptor_limits(), self._bucket_access()
        new = NewReplicas(metadata.topics(), eligible, limits, gossip.racks(), bucket, pick)
        planned: list[Reassignment] = []
        waiting: dict[str, str] = {}
        for topic, partition in due:
            present = partition.replicas
            target = topic.replicas if is_regrowing(topic, partition) else target_of(topic)
            possible = len(present) + len(machines_of(new.able(topic, partition, present)))
            missing = grown_count(target, possible) - len(present)
            name = f"{topic.name}/{partition.partition}"
            if missing <= 0:
                waiting[name] = (
                    f"it should have {target} replicas, but only {possible} of the nodes can have "
                    "one: start more nodes, raise their limits of open files, or correct the "
                    "problems with their object storage"
                )
                continue
            if partition.group in self._unsafe:
                waiting[name] = self._unsafe[partition.group].reason
            added = new.choose(topic, partition, present, missing)
            planned.append((topic, partition, (*present, *added)))
            if len(planned) == room:
                break
        self._waiting.update(waiting)
        return planned

    async def _safe_ones(
        self, planned: Sequence[Reassignment], alive: Sequence[NodeId]
    ) -> list[Reassignment]:
        led = await self._led_groups([partition.group for _, partition, _ in planned], alive)
        safe: list[Reassignment] = []
        for reassignment in planned:
            try:
                check_reassignments(self._metadata, [reassignment], alive, led)
            except UnsafeChange as error:
                _, partition, _ = reassignment
                self._unsafe[partition.group] = _FailedCheck(self._clock.monotonic_s(), str(error))
            else:
                safe.append(reassignment)
        return safe

    async def _begin(self, reassignments: Sequence[Reassignment]) -> None:
        """Propose the reassignments, and log those that the metadata has accepted.

        Topics with a stored target share one command. It ignores a recovered partition, and an
        implicit topic without a target. Those are changed as an operator would do it.
        """
        metadata = self._metadata
        with_target = [
            metadata_pb2.AssignReplicas(group=partition.group, wanted=target)
            for topic, partition, target in reassignments
            if topic.target_replicas and not is_regrowing(topic, partition)
        ]
        if with_target:
            message = metadata_pb2.AddReplicas(partitions=with_target)
            await self._propose(metadata_pb2.Command(add_replicas=message))
        for topic, partition, target in reassignments:
            is_unchanged = metadata.group(partition.group) == partition
            if is_unchanged and is_regrowing(topic, partition):
                assign = metadata_pb2.AssignReplicas(group=partition.group, wanted=target)
                await self._propose(metadata_pb2.Command(assign_replicas=assign))
            elif is_unchanged and not topic.target_replicas:
                # Every release can apply this command. The topic has only this partition.
                alter = metadata_pb2.AlterTopic(
                    name=topic.name,
                    replicas=len(target),
                    candidates=target,
                    first_group=metadata.first_group(topic.name, metadata.topic_id(topic.name)),
                )
                await self._propose(metadata_pb2.Command(alter_topic=alter))
            current = metadata.group(partition.group)
            if current is not None and current.target == target:
                _log.info(
                    "replicas_added",
                    topic=topic.name,
                    partition=partition.partition,
                    replicas=names_of(metadata, target),
                )
