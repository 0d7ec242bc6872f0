"""Spreads replicas and preferred leaders over the nodes.

The metadata's leader makes a plan, and begins a few of its reassignments at a time. The leaders of
the partitions carry them out as those of an operator.

This module decides when to plan and what to begin; :mod:`.balance_plan` chooses the moves.

1. Wait until the same nodes have been up for a while, so that a restart moves nothing.
2. Make a plan, unless a node with replicas is down or a partition is moving already.
3. In each later call, take the next moves of the plan, check that they are still safe, and propose
   them as one command. When none is left, begin again with step 1.

The preferred leader is the first replica of a partition, so changing it copies no data.
A node is *active* unless an operator drains or removes it. Only active nodes get replicas.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog._base.ports import Clock, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.errors import UnsafeChange
from quorumlog.protocol.workers import is_further_worker, machine_of
from quorumlog.replication.replica import Replica
from quorumlog.server.control.placement.balance_plan import BalancePlanner, Move
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.bucket_access import BucketAccess
from quorumlog.server.metadata.model import MembershipStatus
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.status.reports.led_groups import LedGroups
from quorumlog.server.status.safety import check_reassignments
from quorumlog.server.status.usage import UsageSurvey
from quorumlog.types import NodeId, RaftGroupId

MAX_COPYING: Final = 4
"""Partitions that move to other nodes at the same time."""
MAX_REORDERED: Final = 32
"""Partitions that get another preferred leader in one command."""

_BUSY_INTERVAL_S: Final = 0.25
_PLAN_AGE_S: Final = 300.0
"""The rest of an older plan is dropped, because disks fill and operators move replicas."""
_IDLE_PLANS: Final = 10
"""While the metadata stays the same, plans are made this number of times less often."""
_NEW_WORKER_SHARE: Final = 0.1
"""The share of the usual wait after which a new worker of a node with replicas gets some."""

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of planning: the moves, or else the ``obstacle`` that prevents a plan now."""

    moves: Sequence[Move] = ()
    obstacle: str = ""


class BalanceReconciler:
    """The reconciler for balancing. Any node can :meth:`plan`; only the metadata's leader acts."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        metadata: MetadataState,
        gossip: GossipView,
        usage: UsageSurvey,
        replica: Callable[[], Replica],
        is_unreachable: Callable[[NodeId], bool],
        led_groups: Callable[[Sequence[RaftGroupId], Sequence[NodeId]], Awaitable[LedGroups]],
        propose: Callable[[metadata_pb2.Command], Awaitable[object]],
        clock: Clock,
        calm_s: float,
        bucket_access: Callable[[], BucketAccess] = BucketAccess,
    ) -> None:
        """
        Args:
            usage: asks nodes for the sizes of their replicas and disks.
            replica: returns the replica of the metadata.
            is_unreachable: tells whether other nodes, and so clients, cannot reach a node.
            led_groups: asks nodes for the Raft groups that they lead.
            propose: applies a command at the leader, which must be this node.
            calm_s: the time for which the same nodes have to be up, and between two plans.
        """
        self._node_id = node_id
        self._metadata = metadata
        self._gossip = gossip
        self._bucket_access = bucket_access
        self._usage = usage
        self._replica = replica
        self._is_unreachable = is_unreachable
        self._led_groups = led_groups
        self._propose = propose
        self._clock = clock
        self._calm_s = calm_s
        self._nodes: list[NodeId] = []
        """The nodes that were up and active at the last call."""
        self._changed_at_s = 0.0
        """When these nodes last changed, or this reconciler last planned or had moves to begin."""
        self._has_new_worker = False
        """An empty worker has just joined a node with replicas. That is no restart."""
        self._planned_at_s = 0.0
        self._balanced_at = -1
        """An index of the metadata at which no partition had to move. -1: none is known."""
        self._due: deque[Move] = deque()
        """The moves of the plan that have not begun."""
        self._begun: list[RaftGroupId] = []
        """The partitions whose moves copy data, and were not seen complete yet."""

    async def plan(self) -> Plan:
        """Compute the moves that would balance the cluster now. This changes nothing."""
        metadata = self._metadata
        gossip = self._gossip
        up = self._nodes_up()
        topics = metadata.topics()
        holders: set[NodeId] = set()
        moving = 0
        for topic in topics:
            for partition in topic.partitions:
                holders.update(partition.replicas)
                moving += bool(partition.pending_replicas)
        if down := sorted(holders.difference(up)):
            return Plan(obstacle=f"nodes with replicas are down: {names_of(metadata, down)}")
        if moving:
            return Plan(obstacle=f"partitions are moving already: {moving:,}")
        # An ineligible node has lost the list of its Raft groups, and cannot get these replicas.
        nodes = [node for node in self._active(up) if node not in gossip.ineligible()]
        usage = await self._usage.of(nodes)
        if silent := [node for node in nodes if node not in usage]:
            return Plan(obstacle=f"nodes do not report their sizes: {names_of(metadata, silent)}")
        limits, bucket = gossip.descriptor_limits(), self._bucket_access()
        steps = BalancePlanner(topics, usage, gossip.racks(), limits, bucket).plan()
        # The planner is a generator that pauses, so that a large plan does not block the event
        # loop.
        while True:
            try:
                next(steps)
            except StopIteration as end:
                return Plan(end.value)
            await defer(Work.MAINTENANCE)

    async def reconcile(self) -> float | None:
        """Begin the next reassignments. Raises what proposing raises.

        A loop of the controller calls this, also on nodes that do not lead. Returns the seconds
        until the next call while a plan is carried out. None means the usual interval of that loop.
        """
        metadata, now_s = self._metadata, self._clock.monotonic_s()
        is_on = metadata.settings.balance and self._replica().serving
        up = self._nodes_up() if is_on else []
        nodes = self._active(up)
        if nodes != self._nodes:
            # The plan was made for other nodes. Drop it, and wait until they are steady.
            added = set(nodes).difference(self._nodes)
            self._has_new_worker = any(map(self._is_new_worker, added))
            self._nodes = nodes
            self._changed_at_s = now_s
            self._balanced_at = -1
            self._due.clear()
        if len(nodes) < 2:
            return None
        if now_s - self._planned_at_s > _PLAN_AGE_S:
            self._due.clear()
        if not self._due:
            is_idle = self._balanced_at == metadata.applied_index
            wait_s = self._calm_s * (_IDLE_PLANS if is_idle else 1)
            if self._has_new_worker:
                wait_s *= _NEW_WORKER_SHARE
            if now_s - self._changed_at_s < wait_s:
                return None
            self._has_new_worker = False
            index = metadata.applied_index
            plan = await self.plan()
            self._changed_at_s = self._planned_at_s = now_s
            self._balanced_at = -1 if plan.moves or plan.obstacle else index
            self._due.extend(plan.moves)
            # The nodes may have changed meanwhile. The next call checks that, and begins the moves.
            return _BUSY_INTERVAL_S if plan.moves else None
        await self._begin(self._take_next(), up)
        self._changed_at_s = now_s
        return _BUSY_INTERVAL_S

    def _is_new_worker(self, node: NodeId) -> bool:
        groups_of = self._metadata.groups_of
        return is_further_worker(node) and not groups_of(node) and bool(groups_of(machine_of(node)))

    def _nodes_up(self) -> list[NodeId]:
        states = self._gossip.states()
        return [
            node.id
            for node in self._metadata.nodes()
            if node.id == self._node_id or states.get(node.id) is MemberState.ALIVE
            if not self._is_unreachable(node.id)
        ]

    def _active(self, up: Sequence[NodeId]) -> list[NodeId]:
        nodes = self._metadata.nodes()
        return [
            node.id for node in nodes if node.status is MembershipStatus.ACTIVE and node.id in up
        ]

    def _take_next(self) -> list[Move]:
        """Remove as many moves from the plan as may begin now, and return them."""
        partitions = map(self._metadata.group, self._begun)
        self._begun = [
            partition.group for partition in partitions if partition and partition.pending_replicas
        ]
        taken: list[Move] = []
        while self._due and len(self._begun) < MAX_COPYING and len(taken) < MAX_REORDERED:
            move = self._due.popleft()
            taken.append(move)
            if move.copies:
                self._begun.append(move.partition.group)
        return taken

    async def _begin(self, moves: Sequence[Move], up: Sequence[NodeId]) -> None:
        """Propose the ``moves`` that are safe now. The others are left to the next plan."""
        if not moves:
            return
        metadata = self._metadata
        safe: list[Move] = []
        led = await self._led_groups([move.partition.group for move in moves], up)
        for move in moves:
            new_nodes = set(move.target).difference(move.partition.replicas)
            try:
                self._bucket_access().check_admits(move.topic, new_nodes)
                check_reassignments(metadata, [(move.topic, move.partition, move.target)], up, led)
            except UnsafeChange as error:
                _log.info("balance_move_skipped", error=str(error))
            else:
                safe.append(move)
        message = metadata_pb2.BalanceReplicas()
        for move in safe:
            partition = move.partition
            message.moves.add(group=partition.group, present=partition.replicas, wanted=move.target)
        if safe:
            await self._propose(metadata_pb2.Command(balance_replicas=message))
        for move in safe:
            # The metadata ignores the move of a partition that has changed since the plan.
            current = metadata.group(move.partition.group)
            if current and current.target == move.target:
                _log.info(
                    "balance_move_ordered",
                    topic=move.topic.name,
                    partition=move.partition.partition,
                    replicas=names_of(metadata, move.target),
                    reason=move.reason.value,
                )
