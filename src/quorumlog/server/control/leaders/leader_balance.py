"""Transfers leaderships back to the preferred leader of each partition, its first replica.

Every node does this for the Raft groups that it leads, so no node needs to know all. A node that
has restarted leads no group, and a draining node must not lead any. A leadership transfer costs the
producers of the group one round trip, and only a few run at a time.

A failed transfer is retried with increasing delays. If many transfers to a node fail, the node is a
poor leader (its disk is slow or full), and it gets no transfers for a while. A few failures are
normal on a busy machine.

A leadership is *returned* if this node leads again after a transfer, or has never ceased to.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from quorumlog._base.ports import Clock, Membership, MemberState
from quorumlog._base.runtime.backoff import doubled
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ConfigError, QuorumlogError
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.model import MembershipStatus, PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId, RaftGroupId

_log = get_logger(__name__)

MAX_TRANSFERS: Final = 32
"""Transfers that are under way at the same time."""

MAX_RETURNED_SHARE: Final = 0.25
"""A node gets no more leaderships for a while if a larger share of its transfers was returned. The
share is taken of at least ``MIN_TRANSFERS``."""

MIN_TRANSFERS: Final = 8

FIRST_BACKOFF_S: Final = 5.0
"""A returned leadership is transferred again after this time, then after twice the time before."""

MAX_BACKOFF_S: Final = 600.0
"""The longest time without a transfer: of one group, or to a node that returned too many."""


@dataclass(frozen=True, slots=True)
class BalanceConfig:
    """The timing of leadership transfers. A *turn* is one call of the reconciler."""

    interval_s: float = 0.04
    """The time to the next turn after one that began a transfer. The timeout slack is added:
    each transfer is an election, and nodes that answer slowly have too many of them already.

    Shorter: leaderships return sooner. Longer: fewer groups change their leader in one second."""
    rest_s: float = 1.0
    """The time to the next turn after one without transfers. Each turn checks all groups that this
    node leads."""
    settle_s: float = 10.0
    """A restarted node gets leaderships after it was heard for this time without a break.

    Shorter: the load is balanced sooner. Longer: an unstable node causes fewer transfers."""

    @property
    def calm_s(self) -> float:
        """Replicas are balanced after the same nodes were up for this time."""
        return max(3 * self.settle_s, 1.0)

    def __post_init__(self) -> None:
        if self.interval_s <= 0 or self.rest_s <= 0:
            raise ConfigError("interval_s and rest_s must be positive")
        if self.settle_s < 0:
            raise ConfigError("settle_s must not be negative")


@dataclass(slots=True)
class _Candidate:
    """A node that may get leaderships. It was heard without a break since ``since``."""

    since: float
    backoff_s: float
    eligible_at: float
    """It gets none before this time: it has just started, or returned too many."""
    transfers: int = 0
    """Transfers to it in this series. A series ends after ``settle_s`` without a transfer."""
    last_transfer_at: float = 0.0
    returned: int = 0
    """Transfers of this series after which this node became the leader again."""


@dataclass(slots=True)
class _Transfer:
    """The last transfer of one group."""

    target: NodeId
    at: float
    backoff_s: float
    was_returned: bool = False
    retry_at: float = 0.0
    """Only if it was returned."""


class LeaderBalanceReconciler:
    """Transfers leaderships that this node holds, and that another node should hold."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        membership: Membership,
        clock: Clock,
        config: BalanceConfig,
        is_unreachable: Callable[[NodeId], bool] = lambda node: False,
        is_unfit: Callable[[RaftGroupId, NodeId], bool] = lambda group, node: False,
    ) -> None:
        """``is_unreachable`` tells whether the other nodes cannot reach a node. Such a node gets no
        leaderships. ``is_unfit`` tells whether a node should not lead a partition, because it
        is loading replicas or cannot read the objects."""
        self._is_unfit = is_unfit
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._membership = membership
        self._clock = clock
        self._config = config
        self._is_unreachable = is_unreachable
        self._candidates: dict[NodeId, _Candidate] = {}
        self._updated_at = clock.monotonic_s()
        self._under_way = 0
        self._transfers: dict[RaftGroupId, _Transfer] = {}
        """An entry is deleted if its target was down after the transfer."""

    async def reconcile(self) -> float:
        """Begin the transfers that are due; the next call is due sooner if there were any."""
        if self.begin_transfers() or self._under_way:
            return self._config.interval_s + self._host.timeout_slack_s
        now = self._updated_at
        waits_s = [each.eligible_at - now for each in self._candidates.values()]
        return min([self._config.rest_s, *(wait_s for wait_s in waits_s if wait_s > 0)])

    def begin_transfers(self) -> int:
        """Begin the transfers that are possible now, and return their number."""
        now = self._clock.monotonic_s()
        self._update_candidates(now)
        self._under_way = 0
        own = self._metadata.node(self._node_id)
        if own is None or own.status is not MembershipStatus.ACTIVE:
            return 0  # the DrainReconciler transfers the leaderships of a draining node
        for group in self._transfers.keys() - self._host.replicas.keys():
            del self._transfers[group]
        led = [replica for replica in self._host.replicas.values() if replica.serving]
        staying = [replica for replica in led if not replica.transferring]
        self._under_way = len(led) - len(staying)
        begun, limit = 0, MAX_TRANSFERS - self._under_way
        for replica in staying:
            self._check_returned(replica.group, now)
            target = self._target(replica, now) if begun < limit else None
            if target is not None:
                begun += self._transfer(replica, target, now)
        return begun

    def _update_candidates(self, now: float) -> None:
        """Note which nodes are up, active and reachable, and since when they are heard."""
        alive = {
            member.tags.get("id")
            for member in self._membership.members()
            if member.state is MemberState.ALIVE
        }
        for node in self._metadata.nodes():
            contact_since = self._host.contact_since(node.id)
            is_candidate = (
                node.id in alive
                and node.status is MembershipStatus.ACTIVE
                and not self._is_unreachable(node.id)
            )
            if contact_since is None or not is_candidate:
                self._candidates.pop(node.id, None)
            elif node.id not in self._candidates:
                since, settle_s = max(contact_since, self._updated_at), self._config.settle_s
                self._candidates[node.id] = _Candidate(since, max(settle_s, 1.0), since + settle_s)
        self._updated_at = now

    def _check_returned(self, group: RaftGroupId, now: float) -> None:
        """This node leads ``group``. If it has transferred the leadership, that was returned, or
        the transfer failed: delay the next one."""
        transfer = self._transfers.get(group)
        if transfer is None or transfer.was_returned:
            return
        candidate = self._candidates.get(transfer.target)
        if candidate is None or candidate.since > transfer.at:
            del self._transfers[group]  # the target was down: that explains it
            return
        transfer.was_returned = True
        transfer.retry_at = now + transfer.backoff_s
        if transfer.at < candidate.eligible_at:
            return  # the target is already in its backoff because of transfers at the same time
        candidate.returned += 1
        if candidate.returned > MAX_RETURNED_SHARE * max(candidate.transfers, MIN_TRANSFERS):
            candidate.backoff_s = doubled(candidate.backoff_s, MAX_BACKOFF_S)
            candidate.eligible_at = now + candidate.backoff_s
            candidate.transfers = candidate.returned = 0
            _log.info("leaders_came_back", node=transfer.target, again_after_s=candidate.backoff_s)

    def _target(self, replica: Replica, now: float) -> NodeId | None:
        """The node that should lead the group instead of this one, if it can do so at once."""
        partition = self._metadata.group(replica.group)
        leadership = replica.core.leadership
        if partition is None or leadership is None:
            return None
        target = self._preferred(partition)
        if target == self._node_id or target not in replica.core.members.voters:
            return None
        candidate, progress = self._candidates.get(target), leadership.progress_of(target)
        if candidate is None or progress is None or now < candidate.eligible_at:
            return None
        if not replica.answers(target) or self._is_unfit(replica.group, target):
            return None
        if self._host.has_slower_disk(target):
            return None  # it would give up the leadership again when one of its flushes hangs
        transfer = self._transfers.get(replica.group)
        if transfer is not None and transfer.target == target and now < transfer.retry_at:
            return None
        return target if progress.match_index == replica.log.last_index else None

    def _preferred(self, partition: PartitionInfo) -> NodeId:
        """The first replica on an active node; if there is none, the first replica."""
        for node_id in partition.replicas:
            node = self._metadata.node(node_id)
            if node is not None and node.status is MembershipStatus.ACTIVE:
                return node_id
        return partition.replicas[0]

    def _transfer(self, replica: Replica, target: NodeId, now: float) -> bool:
        try:
            replica.transfer_leadership(target)
        except QuorumlogError as error:
            # The disk is full, or the replica is being closed. The next leader tries again.
            _log.debug("leader_not_handed_over", group=replica.group, error=str(error))
            return False
        before = self._transfers.get(replica.group)
        backoff_s = FIRST_BACKOFF_S
        if before is not None and before.target == target:
            backoff_s = doubled(before.backoff_s, MAX_BACKOFF_S)
        self._transfers[replica.group] = _Transfer(target, now, backoff_s)
        candidate = self._candidates[target]
        if now - candidate.last_transfer_at >= self._config.settle_s:
            candidate.transfers = candidate.returned = 0
        candidate.transfers += 1
        candidate.last_transfer_at = now
        return True
