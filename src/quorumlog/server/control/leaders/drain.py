"""Transfers the leaderships that this node must not hold to other nodes.

It must hold none while it is draining or being removed, or while other nodes cannot reach it: then
neither they nor clients could use it (:mod:`quorumlog.server.control.members.reachability`). In
the second case only a reachable node takes over. If there is none, this node continues to lead,
because that is better than no leader.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId, RaftGroupId

_POLL_S: Final = 0.2
_MAX_TRANSFERS: Final = 16

_log = get_logger(__name__)


class _Successor(NamedTuple):
    """A voter that could take over. The fields are compared in order, and the smallest is best."""

    is_poor: bool
    negated_match_index: int
    place_in_replicas: int
    voter: NodeId


class DrainReconciler:
    """The reconciler that hands this node's Raft groups to other leaders, some at a time.

    It runs after each change of the metadata, of a leader, or of the unreachable nodes.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        is_alive: Callable[[NodeId], bool],
        is_unreachable: Callable[[NodeId], bool],
        is_unfit: Callable[[RaftGroupId, NodeId], bool] = lambda group, node: False,
    ) -> None:
        """
        Args:
            is_alive: tells whether gossip sees a node alive.
            is_unreachable: tells whether most of the other nodes cannot reach a node.
            is_unfit: tells whether a node cannot read the objects of a partition.
        """
        self._is_unfit = is_unfit
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._is_alive = is_alive
        self._is_unreachable = is_unreachable
        self._attempts: Counter[RaftGroupId] = Counter()

    async def reconcile(self) -> float | None:
        """Begin some transfers. A group that no other node can lead keeps this leader."""
        if self._metadata.may_lead(self._node_id) and not self._is_unreachable(self._node_id):
            self._attempts.clear()
            return None
        led = [replica for replica in self._host.replicas.values() if replica.serving]
        # Groups whose transfer has failed come last, so that they do not delay all others.
        led.sort(key=lambda replica: (self._attempts[replica.group], replica.group))
        moving = [replica for replica in led if replica.transferring]
        for replica in led:
            successor = self.successor_of(replica)
            if successor is None or replica.transferring:
                continue
            if len(moving) == _MAX_TRANSFERS:
                break
            moving.append(replica)
            self._attempts[replica.group] += 1
            try:
                replica.transfer_leadership(successor)
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                _log.debug("leadership_not_drained_yet", group=replica.group, error=str(error))
        return _POLL_S if led else None

    def awaits_successor(self, replica: Replica) -> bool:
        """Whether ``replica`` leads and is ready, and has a successor once that has loaded."""
        if not replica.serving or not any(map(replica.answers, replica.loading_peers())):
            return False
        is_ready = replica.readiness.check() is None
        return is_ready and self.successor_of(replica, must_lead=True) is None

    def successor_of(self, replica: Replica, *, must_lead: bool = False) -> NodeId | None:
        """The voter that should take over the group of ``replica``, which this node leads.

        Its node must be up, and its replica must answer and be ready. Nodes that the others can
        reach and that can read its objects are preferred, then the replica with the longest log,
        then the order of the replicas. With ``must_lead``, a draining node is chosen if there is no
        other."""
        leadership = replica.core.leadership
        if leadership is None:
            return None
        partition = self._metadata.group(replica.group)
        order = partition.replicas if partition is not None else ()
        # This node transfers only because it is unreachable. Another such node would be no better.
        needs_reachable = self._metadata.may_lead(self._node_id) and not must_lead
        successors: list[_Successor] = []
        for voter in replica.core.members.voters:
            progress = leadership.progress_of(voter)
            takes_part = self._is_alive(voter) and replica.answers(voter)
            is_draining = not self._metadata.may_lead(voter)
            if progress is None or not takes_part or (is_draining and not must_lead):
                continue
            if not replica.may_succeed(voter):
                continue
            is_unreachable = self._is_unreachable(voter)
            if is_unreachable and needs_reachable:
                continue
            is_unfit = self._is_unfit(replica.group, voter)
            if is_unfit and not must_lead and not self._is_unfit(replica.group, self._node_id):
                continue  # it would decline, and each attempt delays producers
            place = order.index(voter) if voter in order else len(order)
            is_poor = is_draining or is_unreachable or is_unfit
            successors.append(_Successor(is_poor, -progress.match_index, place, voter))
        if not successors:
            return None
        # A node may decline, as it does with a full disk. The next attempt then asks another one.
        best = sorted(each for each in successors if each.is_poor == min(successors).is_poor)
        return best[self._attempts[replica.group] % len(best)].voter
