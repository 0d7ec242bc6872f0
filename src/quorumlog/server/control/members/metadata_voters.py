"""Keeps an odd number of voters of the cluster's metadata, on healthy nodes and in different racks.

The metadata's leader checks the voters about once a second. It proposes one change at a time, with
``SetVoters``, the command of ``cluster add``. The ``RegistrationReconciler`` carries it out: new
voters catch up as learners, then one joint configuration replaces the old voters. The reasons are
in docs/design/metadata.md.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog._base.ports import Clock, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import IdentityError, InvalidArgument, NotFound, UnsafeChange
from quorumlog.protocol.workers import is_further_worker
from quorumlog.replication.replica import Replica
from quorumlog.server.control.liveness import MAX_GAP_S
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.status.safety import check_metadata_voters
from quorumlog.types import NodeId

VOTER_LOST_S: Final = 60.0
"""A voter is replaced by a healthy node if its replica has not answered the metadata's leader for
this time. A restart is shorter. If the node returns later, little is lost: no partition has moved.
"""

STEADY_S: Final = 10.0
"""A node gets a vote after its replica has answered for this time without a break."""

BREAK_S: Final = 2.0
"""A longer silence is a break. A busy node answers sooner, and a restart takes longer."""

_MIN_VOTERS: Final = 3
_MAX_VOTERS: Final = 5
_REFUSALS: Final = (InvalidArgument, NotFound, IdentityError, UnsafeChange)

_log = get_logger(__name__)


def choose_voters(
    present: Sequence[NodeId],
    eligible: Collection[NodeId],
    lost: Collection[NodeId] = (),
    *,
    count: int = 0,
    named: Collection[NodeId] = (),
    racks: Mapping[NodeId, str] | None = None,
) -> tuple[NodeId, ...]:
    """Choose the voters that should replace ``present``, sorted. Present voters are preferred.

    Args:
        eligible: healthy nodes, whether they vote now or not.
        lost: present voters that do not answer. They remain if there are not enough other nodes.
        count: the configured number of voters, 3 or 5; 0: the present number, made odd.
        named: nodes that operators named as voters; they are chosen first.
        racks: the racks of nodes that have one.
    """
    size = _count(len(present), len(eligible), count)
    chosen: list[NodeId] = []
    in_rack: Counter[str] = Counter()
    racks = racks or {}
    remaining = sorted(eligible)
    while remaining and len(chosen) < size:
        best = min(
            remaining,
            key=lambda node: (node not in named, in_rack[racks.get(node, "")], node not in present),
        )
        remaining.remove(best)
        chosen.append(best)
        in_rack[racks.get(best, "")] += 1
    chosen += sorted(lost)[: size - len(chosen)]
    return tuple(sorted(chosen))


def _count(present: int, eligible: int, configured: int) -> int:
    """The number of voters that is possible with ``eligible`` nodes."""
    target = configured or (_MIN_VOTERS if present <= _MIN_VOTERS else _MAX_VOTERS)
    if eligible >= target:
        return target
    if eligible < _MIN_VOTERS or (present == _MAX_VOTERS and eligible == _MAX_VOTERS - 1):
        # Fewer voters would not survive more failures, and there would be fewer copies.
        return present
    return _MIN_VOTERS


@dataclass(slots=True)
class _Observed:
    """What the metadata's leader has observed of the replica on one node."""

    answered_s: float
    """The time of the last answer, or of the first observation if there was no answer since."""
    steady_since_s: float | None = None
    """The end of the last break; None: the replica has not answered yet."""


class MetadataVoterReconciler:
    """The reconciler that chooses the voters of the metadata's Raft group, at its leader."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        metadata: MetadataState,
        gossip: GossipView,
        replica: Callable[[], Replica],
        propose: Callable[[metadata_pb2.Command], Awaitable[object]],
        clock: Clock,
        is_unreachable: Callable[[NodeId], bool] = lambda node: False,
    ) -> None:
        """
        Args:
            replica: returns the replica of the metadata.
            propose: applies a command at the leader, which must be this node.
            is_unreachable: tells whether the other nodes cannot reach a node. Such a node gets no
                vote, because it could not lead.
        """
        self._node_id = node_id
        self._metadata = metadata
        self._gossip = gossip
        self._replica = replica
        self._propose = propose
        self._clock = clock
        self._is_unreachable = is_unreachable
        self._term = -1
        self._observed_at_s = 0.0
        self._observed: dict[NodeId, _Observed] = {}

    async def reconcile(self) -> None:
        """Propose the next change of the voters if one is due. Raises what proposing raises."""
        replica, metadata = self._replica(), self._metadata
        if not replica.serving:
            self._term = -1
            return
        silent_s = self._observe(replica)
        core = replica.core
        present, target = core.members.voters, metadata.voters or core.members.voters
        if core.members.outgoing or core.commit_index < core.members_index:
            return
        new_voters = [node for node in target if node not in present]
        if set(target) != set(present) and not any(
            silent_s.get(node, 0.0) >= STEADY_S for node in new_voters
        ):
            return  # The previous change is under way.
        healthy = self._find_healthy(present, silent_s)
        voters = self._choose(present, silent_s, healthy)
        if voters is None or set(voters) == set(target):
            return
        message = metadata_pb2.SetVoters(voters=voters, voters_index=metadata.voters_index)
        commands = [metadata_pb2.Command(set_voters=message)]
        are_reduced = len(present) == _MAX_VOTERS and len(voters) < _MAX_VOTERS
        is_configured = bool(metadata.settings.metadata_voters)
        if are_reduced and not is_configured:
            # Record that there should be five voters again when enough nodes are healthy.
            settings = metadata_pb2.SetCluster(metadata_voters=_MAX_VOTERS)
            commands.insert(0, metadata_pb2.Command(set_cluster=settings))
        try:
            check_metadata_voters(metadata, present, voters, healthy, {})
            for command in commands:
                await self._propose(command)
        except _REFUSALS as error:
            _log.info("metadata_voters_kept", voters=present, wanted=voters, reason=str(error))
            return
        _log.info("metadata_voters_ordered", before=target, voters=voters)

    def _observe(self, replica: Replica) -> dict[NodeId, float]:
        """The seconds since the replica of each registered node last answered.

        The replica counts, not the node: if it is closed or fenced, it does not vote although the
        node is up. Observations begin with this leader's term, and again after a pause of this
        process, which could not receive answers."""
        now = self._clock.monotonic_s()
        if replica.core.term != self._term or now - self._observed_at_s > MAX_GAP_S:
            self._term = replica.core.term
            self._observed.clear()
        self._observed_at_s = now
        nodes = [node.id for node in self._metadata.nodes()]
        for node in nodes:
            seen = self._observed.setdefault(node, _Observed(now))
            if node == self._node_id or replica.answers(node):
                if seen.steady_since_s is None or now - seen.answered_s > BREAK_S:
                    seen.steady_since_s = now
                seen.answered_s = now
        return {node: now - self._observed[node].answered_s for node in nodes}

    def _find_healthy(
        self, present: Sequence[NodeId], silent_s: Mapping[NodeId, float]
    ) -> list[NodeId]:
        """The nodes that have answered for long enough to get or keep a vote, sorted."""
        now, states = self._clock.monotonic_s(), self._gossip.states()
        healthy = []
        for node, for_s in silent_s.items():
            since_s = self._observed[node].steady_since_s
            is_steady = since_s is not None and now - since_s >= STEADY_S and for_s <= BREAK_S
            # Gossip alone never costs a node its vote.
            if is_steady and (node in present or states.get(node) is MemberState.ALIVE):
                healthy.append(node)
        return sorted(healthy)

    def _choose(
        self, present: Sequence[NodeId], silent_s: Mapping[NodeId, float], healthy: Sequence[NodeId]
    ) -> tuple[NodeId, ...] | None:
        """The best voters; None while it is not known which nodes are healthy."""
        metadata = self._metadata
        known: dict[NodeId, NodeInfo] = {node.id: node for node in metadata.nodes()}
        staying = [
            voter
            for voter in present
            if voter in known and known[voter].status is not MembershipStatus.LEAVING
        ]
        if any(voter not in known and not metadata.is_removed(voter) for voter in present):
            return None  # A voter has not registered yet.
        lost = [voter for voter in staying if silent_s[voter] >= VOTER_LOST_S]
        if any(voter not in healthy and voter not in lost for voter in staying):
            return None  # A voter may be restarting: wait until it answers or is lost.
        eligible = [
            node
            for node in healthy
            if node in staying
            or (known[node].status is MembershipStatus.ACTIVE and not self._is_unreachable(node))
            if not is_further_worker(node)
        ]
        settings = metadata.settings
        voters = choose_voters(
            present,
            eligible,
            lost,
            count=settings.metadata_voters,
            named=settings.named_voters,
            racks=self._gossip.racks(),
        )
        return voters
