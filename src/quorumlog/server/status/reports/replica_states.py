"""The states of the replicas of all groups, as their leaders and their own nodes report them.

A replica is **in sync** if it answers its leader and has, durably, every batch that the leader's
log contained ``IN_SYNC_S`` ago. So a follower under a steady load is in sync although it never has
the last batch, and a follower that is catching up is not. Kafka has the same rule for its ISR
(``replica.lag.time.max.ms``), with a longer time. There, an acknowledgement waits for all replicas
that are in sync. Here, it waits for a majority, and the time limits how long writes stall when
another replica stops.

A leader learns only with a delay that a replica has closed or lost its data. So the report of the
replica's own node takes precedence. It also says whether the replica is *loading*, which is
independent of its state (:mod:`quorumlog.replication.readiness`).
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.readiness import Backlog
from quorumlog.replication.replica import Replica
from quorumlog.server.partition.uploaded import count_offsets
from quorumlog.server.status.reports.bucket import MAX_REASON_CHARACTERS
from quorumlog.server.status.reports.held_back import HeldBack
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.server.status.reports.damage import DamagedRange, DamageReport

IN_SYNC_S: Final = 2.0

_RECOVERING: Final = "it has lost its data, and cannot lead until it has copied them"


class ReplicaState(StrEnum):
    """How far a replica is with respect to the leader of its Raft group."""

    IN_SYNC = "in_sync"
    BEHIND = "behind"
    """The replica answers its leader and is catching up."""
    SILENT = "silent"
    """The replica does not answer its leader: its node is down or unreachable, or it is closed."""
    CLOSED = "closed"
    """The node is up, and reports that the replica is fenced or could not be opened."""
    UNKNOWN = "unknown"
    """There is no report of a leader: there is none, or it did not answer."""


@dataclass(frozen=True, slots=True)
class ReplicaView:
    """The state of one replica. The lags are estimates. ``reason`` tells why it is closed, or that
    it is recovering."""

    node: NodeId
    state: ReplicaState
    lag_records: int = 0
    lag_bytes: int = 0
    reason: str = ""


@dataclass(frozen=True, slots=True, eq=False)
class GroupView:
    """The members of a group as its leader sees them. Groups in the same state share one object.

    Views are compared by identity, because they are used as keys."""

    leader: NodeId
    voters: tuple[NodeId, ...]
    outgoing: tuple[NodeId, ...]
    """The previous voters, while the voters change."""
    replicas: tuple[ReplicaView, ...]
    """The replicas of all members, including learners."""
    in_sync: frozenset[NodeId] = field(init=False)
    closed: frozenset[NodeId] = field(init=False)

    def __post_init__(self) -> None:
        for name, state in (("in_sync", ReplicaState.IN_SYNC), ("closed", ReplicaState.CLOSED)):
            found = (each.node for each in self.replicas if each.state is state)
            object.__setattr__(self, name, frozenset(found))

    @property
    def voting(self) -> tuple[NodeId, ...]:
        return tuple(dict.fromkeys([*self.voters, *self.outgoing]))

    def is_majority(self, nodes: Collection[NodeId]) -> bool:
        """Whether ``nodes`` are a majority of the voters, and of the previous voters."""
        return all(
            2 * sum(voter in nodes for voter in voters) > len(voters)
            for voters in (self.voters, self.outgoing)
            if voters
        )


@dataclass(frozen=True, slots=True)
class Led:
    """Groups with the same leader and the same view, each with its term. The lags are sums over all
    groups."""

    groups: Sequence[RaftGroupId]
    terms: Sequence[int]
    view: GroupView


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The report of one node: the groups that it leads, and why some of its replicas are closed."""

    led: Sequence[Led] = ()
    closed: Mapping[RaftGroupId, str] = field(default_factory=dict)
    clock: str = ""
    """A value of :class:`~quorumlog.replication.clocks.ClockTrust`; empty: not reported."""
    held_back: Sequence[HeldBack] = ()
    """The open transactions that hold back the readers of groups in ``led``."""
    recovering: Collection[RaftGroupId] = ()
    """The groups whose replica has lost data, and has no full vote yet."""
    unheard_s: Mapping[NodeId, float] = field(default_factory=dict)
    """The nodes whose heartbeats do not arrive, and for how long."""
    loading: Mapping[RaftGroupId, Backlog] = field(default_factory=dict)
    verified_ms: Mapping[RaftGroupId, int] = field(default_factory=dict)
    """When the replicas of the requested groups were last verified. 0: never."""
    oldest_verified_ms: int | None = None
    """The oldest such time of all replicas, in a report about all groups."""
    damage: "DamageReport" = field(default_factory=dict)


class ReplicaStates:
    """The combined reports of all nodes that answered."""

    def __init__(self, reports: Mapping[NodeId, NodeReport], silent: Iterable[NodeId] = ()) -> None:
        """``silent`` are the nodes that did not answer, or run a release without these reports."""
        self.reports = reports
        self.silent = frozenset(silent)
        self._views: dict[RaftGroupId, tuple[int, GroupView]] = {}
        for report in reports.values():
            for led in report.led:
                for group, term in zip(led.groups, led.terms, strict=True):
                    known = self._views.get(group)
                    # A deposed leader may not know of its successor yet.
                    if known is None or known[0] < term:
                        self._views[group] = term, led.view
        self.loading: dict[RaftGroupId, dict[NodeId, Backlog]] = {}
        """The replicas that are not ready to lead."""
        self.damage: dict[RaftGroupId, dict[NodeId, Sequence[DamagedRange]]] = {}
        """The batches that replicas cannot read. Such a replica may be in sync nevertheless."""
        for node, report in reports.items():
            for group, ranges in report.damage.items():
                self.damage.setdefault(group, {})[node] = ranges
            for group, backlog in report.loading.items():
                self.loading.setdefault(group, {})[node] = backlog
            for group in report.recovering:
                self._correct(group, node, ReplicaState.BEHIND, _RECOVERING)
            for group, reason in report.closed.items():
                self._correct(group, node, ReplicaState.CLOSED, reason)

    def _correct(self, group: RaftGroupId, node: NodeId, state: ReplicaState, reason: str) -> None:
        """Give ``group`` a view of its own, with what ``node`` has reported about its replica."""
        if group in self._views:
            term, view = self._views[group]
            replicas = tuple(
                replace(each, state=state, reason=reason) if each.node == node else each
                for each in view.replicas
            )
            self._views[group] = term, replace(view, replicas=replicas)

    @property
    def groups(self) -> Iterable[RaftGroupId]:
        """The groups with a leader that reported them."""
        return self._views.keys()

    def view(self, group: RaftGroupId) -> GroupView | None:
        """The view of the group's leader; None if no leader reported the group."""
        found = self._views.get(group)
        return found[1] if found is not None else None

    def term(self, group: RaftGroupId) -> int:
        """The term of the leader that reported the group; 0 if none did."""
        found = self._views.get(group)
        return found[0] if found is not None else 0

    def held_back(self) -> list[HeldBack]:
        """The transactions that hold readers back, the oldest first. Those in the report of a
        deposed leader are left out."""
        found = []
        for node, report in self.reports.items():
            for held in report.held_back:
                view = self.view(held.group)
                if view is not None and view.leader == node:
                    found.append(held)
        return sorted(found, key=lambda held: (held.began_ms, held.group))

    def has_no_leader(self, replicas: Iterable[NodeId]) -> bool:
        """Whether a group without a view has no leader. Otherwise one of the nodes with its
        ``replicas`` did not answer, and may be the leader."""
        return not self.silent.intersection(replicas)

    def connects(self, one: NodeId, other: NodeId) -> bool:
        """False if one of the two nodes reports that it does not hear the other."""
        return not any(
            node in self.reports and peer in self.reports[node].unheard_s
            for node, peer in ((one, other), (other, one))
        )

    def verified_ms(self, group: RaftGroupId, node: NodeId) -> int | None:
        """When a replica was last verified. 0: never. None: its node has not reported that."""
        return self.reports[node].verified_ms.get(group) if node in self.reports else None

    def is_closed(self, group: RaftGroupId, node: NodeId) -> bool:
        return node in self.reports and group in self.reports[node].closed

    def replicas_of(self, group: RaftGroupId, nodes: Iterable[NodeId]) -> tuple[ReplicaView, ...]:
        """The states of the replicas of ``group`` on ``nodes``, in this order."""
        view = self.view(group)
        seen = {each.node: each for each in view.replicas} if view is not None else {}
        return tuple(self._replica(group, node, seen.get(node), view is None) for node in nodes)

    def _replica(
        self, group: RaftGroupId, node: NodeId, seen: ReplicaView | None, is_unknown: bool
    ) -> ReplicaView:
        if seen is not None:
            return seen
        report = self.reports.get(node, NodeReport())
        if group in report.closed:
            return ReplicaView(node, ReplicaState.CLOSED, reason=report.closed[group])
        if group in report.recovering:
            return ReplicaView(node, ReplicaState.BEHIND, reason=_RECOVERING)
        # The leader has not added the new replica to the group yet.
        return ReplicaView(node, ReplicaState.UNKNOWN if is_unknown else ReplicaState.BEHIND)


def seen_by_leader(leader: NodeId, replica: Replica) -> tuple[ReplicaView, ...]:
    """The members of a group as the leader's ``replica`` sees them, sorted by node."""
    return tuple(
        _follower(replica, node) if node != leader else ReplicaView(node, ReplicaState.IN_SYNC)
        for node in sorted(replica.core.members.all_nodes)
    )


def _follower(replica: Replica, node: NodeId) -> ReplicaView:
    core = replica.core
    leadership = core.leadership
    progress = leadership.progress_of(node) if leadership is not None else None
    if progress is None:
        return ReplicaView(node, ReplicaState.UNKNOWN)
    is_answering = replica.answers(node)
    if is_answering and replica.lag_s(node) <= IN_SYNC_S:
        return ReplicaView(node, ReplicaState.IN_SYNC)
    state = ReplicaState.BEHIND if is_answering else ReplicaState.SILENT
    if not (is_answering or progress.match_index):
        return ReplicaView(node, state)  # it has not answered since the election: lag unknown
    offsets, size_bytes = replica.log.size_from(progress.match_index + 1)
    end = replica.log.end_offset
    return ReplicaView(node, state, count_offsets(replica, range(end - offsets, end)), size_bytes)


def replica_states_reply(report: NodeReport) -> peer_pb2.ReplicaStatesReply:
    """Encode for another node."""
    from quorumlog.server.status.reports.damage import damage_messages

    return peer_pb2.ReplicaStatesReply(
        led=[
            peer_pb2.ReplicaStatesReply.Led(
                groups=led.groups,
                terms=led.terms,
                voters=led.view.voters,
                outgoing=led.view.outgoing,
                replicas=[
                    peer_pb2.ReplicaStatesReply.Replica(
                        node=entry.node,
                        state=entry.state,
                        lag_records=entry.lag_records,
                        lag_bytes=entry.lag_bytes,
                    )
                    for entry in led.view.replicas
                ],
            )
            for led in report.led
        ],
        closed=[
            peer_pb2.ReplicaStatesReply.Closed(group=group, reason=reason[:MAX_REASON_CHARACTERS])
            for group, reason in report.closed.items()
        ],
        clock=report.clock,
        held_back=[
            peer_pb2.ReplicaStatesReply.HeldBack(**held._asdict()) for held in report.held_back
        ],
        recovering=report.recovering,
        unheard_s={str(node): silent_s for node, silent_s in report.unheard_s.items()},
        loading=[
            peer_pb2.ReplicaStatesReply.Loading(
                group=group,
                state=state,
                done=done,
                total=total,
                error=error[:MAX_REASON_CHARACTERS],
            )
            for group, (state, done, total, error) in report.loading.items()
        ],
        verified_ms={int(group): time_ms for group, time_ms in report.verified_ms.items()},
        oldest_verified_ms=report.oldest_verified_ms,
        damage=damage_messages(report.damage),
    )


def node_report_of(node: NodeId, reply: peer_pb2.ReplicaStatesReply) -> NodeReport:
    """Decode the report of ``node``. An entry without a term for each group is left out."""
    from quorumlog.server.status.reports.damage import damage_of

    led = [
        Led([RaftGroupId(group) for group in entry.groups], entry.terms, _view_of(node, entry))
        for entry in reply.led
        if len(entry.groups) == len(entry.terms)
    ]
    closed = {RaftGroupId(entry.group): entry.reason for entry in reply.closed}
    held_back = [
        HeldBack(
            RaftGroupId(entry.group),
            entry.began_ms,
            entry.waiting_records,
            entry.producer_id,
            entry.after_revision,
        )
        for entry in reply.held_back
    ]
    recovering = [RaftGroupId(group) for group in reply.recovering]
    unheard_s = {NodeId(peer): silent_s for peer, silent_s in reply.unheard_s.items()}
    loading = {
        RaftGroupId(entry.group): Backlog(entry.state, entry.done, entry.total, entry.error)
        for entry in reply.loading
    }
    return NodeReport(
        led,
        closed,
        reply.clock,
        held_back,
        recovering,
        unheard_s,
        loading,
        {RaftGroupId(group): time_ms for group, time_ms in reply.verified_ms.items()},
        reply.oldest_verified_ms if reply.HasField("oldest_verified_ms") else None,
        damage_of(reply.damage),
    )


def _view_of(leader: NodeId, entry: peer_pb2.ReplicaStatesReply.Led) -> GroupView:
    replicas = tuple(
        ReplicaView(
            NodeId(replica.node),
            # A later release may report a state that this one does not know.
            _STATES.get(replica.state, ReplicaState.UNKNOWN),
            replica.lag_records,
            replica.lag_bytes,
        )
        for replica in entry.replicas
    )
    voters = tuple(map(NodeId, entry.voters))
    return GroupView(leader, voters, tuple(map(NodeId, entry.outgoing)), replicas)


_STATES: Final = {state.value: state for state in ReplicaState}
