"""Asks all nodes for the Raft groups that they lead, and for the states of the replicas.

Only the leader of a Raft group knows its present voters, and which replicas answer and are in sync.
The status of the cluster needs that, and so does each check of whether a move or a stop is safe.
``GroupSurvey`` has both sides: ``led_groups`` and ``replica_states`` ask, and ``here`` and
``states_here`` answer for this node. ``led_groups`` is for those checks, and waits for elections.
``replica_states`` is for reports: it asks once, and also has the lag of each replica.

Here a *group* is always a Raft group. A replica is ``serving`` if it leads, and has applied all
that was committed before its term. ``outgoing`` are the old voters during a change of the members.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakKeyDictionary

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import shielded, start_task
from quorumlog._shared.net.peer_calls import QUICK_TIMEOUT_S, PeerCalls
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.log.log import Log
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.core.members import Members
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.status.reports.held_back import HeldBack
from quorumlog.server.status.reports.led_groups import LedGroup, LedGroups, led_groups_of
from quorumlog.server.status.reports.replica_states import (
    GroupView,
    Led,
    NodeReport,
    ReplicaStates,
    ReplicaView,
    node_report_of,
    seen_by_leader,
)
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.replication.quarantine.reconciler import QuarantineReconciler
    from quorumlog.server.status.reports.copies import Copy
    from quorumlog.server.status.reports.damage import DamageReport

MAX_GROUPS: Final = 5000
"""Groups in one request. The answer is about 1 MB."""

ELECTION_WAIT_S: Final = 3.0
"""How long to wait at least for an election if a group has no leader."""

_ELECTION_WAIT_TIMEOUTS: Final = 5
"""The same in election timeouts, for nodes with a long one. A round of an election begins after at
most two of them, and a split vote needs a second round."""


MAX_CLOSED: Final = 1000
"""Closed replicas in the report of one node, and as many recovering ones."""

RECENT_S: Final = 1.0
"""The largest age of a shared result."""

_RETRY_S: Final = 0.25

_log = get_logger(__name__)


class _SharedSurvey(NamedTuple):
    """A survey of all groups, whose result several callers use."""

    began_s: float
    next_group: int
    task: "asyncio.Task[ReplicaStates]"


class GroupSurvey:
    """This node's part in surveys of Raft groups. Any node can make one, and nothing is stored."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        calls: PeerCalls,
        closed: Callable[[], Mapping[RaftGroupId, str]] = dict,
        unheard_s: Callable[[], Mapping[NodeId, float]] = dict,
        quarantine: "Callable[[], QuarantineReconciler] | None" = None,
    ) -> None:
        """``closed`` returns the partitions that this node could not open, with the reasons.
        ``unheard_s`` returns the nodes that it does not hear, and for how long."""
        self._unheard_s = unheard_s
        self._quarantine = quarantine
        self._node_id = node_id
        self._host = host
        self._calls = calls
        self._closed = closed
        self._recent: _SharedSurvey | None = None
        self._verified_ms: WeakKeyDictionary[Log, int] = WeakKeyDictionary()
        """By log, so that the time does not count for other files of the same group."""

    def note_verified(self, log: Log) -> None:
        """The scrubber has just read all of ``log``, and has found no corruption."""
        self._verified_ms[log] = self._host.clock.wall_ms()

    def verified_ms(self, group: RaftGroupId) -> int:
        """When this node's replica was last verified. 0: not since it was opened."""
        replica = self._host.replicas.get(group)
        return 0 if replica is None else self._verified_ms.get(replica.log, 0)

    def here(self, groups: Iterable[RaftGroupId]) -> dict[RaftGroupId, LedGroup]:
        """The ``groups`` that this node leads."""
        replicas = ((group, self._host.replicas.get(group)) for group in groups)
        return {
            group: _as_seen_by(self._node_id, replica)
            for group, replica in replicas
            if replica is not None and replica.serving
        }

    async def led_groups(
        self, groups: Sequence[RaftGroupId], nodes: Collection[NodeId]
    ) -> LedGroups:
        """The ``groups`` as their leaders among ``nodes`` see them.

        If all nodes answer, and none leads a group, they are asked again for as long as an election
        may take. A group that still has no leader then has the value None. If a node does not
        answer, the groups whose leader was not found are missing from the result.
        """
        loop = asyncio.get_running_loop()
        wait_s = max(ELECTION_WAIT_S, _ELECTION_WAIT_TIMEOUTS * self._host.election_timeout_s)
        deadline = loop.time() + wait_s
        others = self._others_among(nodes)
        found: dict[RaftGroupId, LedGroup | None] = {}
        while True:
            missing = [group for group in groups if group not in found]
            found |= self.here(missing)
            answers = await self._led_groups_of(others, missing)
            for answer in answers.values():
                for group, seen in answer.items():
                    # A deposed leader may not know of its successor yet.
                    known = found.get(group)
                    if known is None or known.term < seen.term:
                        found[group] = seen
            missing = [group for group in missing if group not in found]
            # A node that did not answer may lead the missing groups, so they stay unknown.
            if not missing or len(answers) < len(others):
                return found
            if loop.time() + _RETRY_S > deadline:
                return found | dict.fromkeys(missing)
            await asyncio.sleep(_RETRY_S)

    # -- copies --------------------------------------------------------------------------------

    async def copies_here(self, groups: Iterable[int]) -> peer_pb2.CopiesReply:
        from quorumlog.server.status.reports.copies import add_quarantined, copies_reply

        reply = copies_reply(self._host, self._closed(), groups)
        if self._quarantine is not None:
            await add_quarantined(reply, self._host, self._quarantine())
        return reply

    async def committed_here(self, group: int, first_index: int) -> peer_pb2.CopiesReply:
        from quorumlog.server.status.reports.copies import committed_reply

        return await committed_reply(self._host, RaftGroupId(group), first_index)

    async def copies_on(self, node: NodeId, groups: Sequence[RaftGroupId]) -> Sequence["Copy"]:
        """What ``node`` has of at most ``MAX_GROUPS`` groups. Raises the error of the call."""
        if node == self._node_id:
            return (await self.copies_here(groups)).copies
        request = peer_pb2.CopiesRequest(groups=groups)
        reply: peer_pb2.CopiesReply = await self._calls.ask_node("Copies", request, node)
        if reply.node_id != node:
            raise Unavailable(f"its address belongs to node {reply.node_id} now")
        return reply.copies

    # -- replica states ------------------------------------------------------------------------

    async def replica_states(
        self, groups: Sequence[RaftGroupId], nodes: Collection[NodeId]
    ) -> ReplicaStates:
        """The reports of ``nodes`` about ``groups``; without ``groups``, about all groups.

        All nodes are asked at the same time. That takes two seconds at most.
        """
        others = self._others_among(nodes)
        answers = await self._reports_of(others, groups)
        reports = {self._node_id: await self.states_here(groups), **answers}
        return ReplicaStates(reports, silent=set(others) - reports.keys())

    async def recent_states(self, nodes: Collection[NodeId], next_group: int) -> ReplicaStates:
        """The reports about all groups, at most ``RECENT_S`` old. Callers share the result while
        ``next_group``, the number that the metadata gives the next new group, is the same. A newer
        group would seem to have no leader."""
        now = asyncio.get_running_loop().time()
        recent = self._recent
        if recent is None or now - recent.began_s >= RECENT_S or recent.next_group != next_group:
            task = start_task(self.replica_states((), nodes))
            recent = self._recent = _SharedSurvey(now, next_group, task)
        return await shielded(recent.task)

    async def _reports_of(
        self, nodes: Sequence[NodeId], groups: Sequence[RaftGroupId]
    ) -> dict[NodeId, NodeReport]:
        """The reports of those ``nodes`` that answer all requests."""

        def log_failure(node: NodeId, error: QuorumlogError) -> None:
            # At debug level: clients can ask for the status every second, and it shows this.
            _log.debug("replica_states_not_known", node=node, error=str(error))

        reports = dict.fromkeys(nodes, NodeReport())
        # Without groups there is still one request, which means all groups.
        for first in range(0, len(groups) or 1, MAX_GROUPS):
            request = peer_pb2.ReplicaStatesRequest(groups=groups[first : first + MAX_GROUPS])
            replies = await self._calls.ask_nodes(
                "ReplicaStates", request, reports, on_failure=log_failure
            )
            reports = {
                node: _joined(reports[node], node_report_of(node, reply))
                for node, reply in replies.items()
            }
        return reports

    async def states_here(self, groups: Sequence[RaftGroupId]) -> NodeReport:
        """The report of this node about the ``groups`` that it leads, each separately.

        Without ``groups``, it is about all groups that this node leads, and groups in the same
        state are combined. Other tasks can run in between."""
        from quorumlog.server.status.held_back import held_back_in

        found: dict[object, _SameState] = {}
        held_back: list[HeldBack] = []
        recovering: list[RaftGroupId] = []
        verified_ms: dict[RaftGroupId, int] = {}
        replicas = self._host.replicas
        for group in groups or tuple(replicas):
            await defer_if_long(Work.REQUEST)
            replica = replicas.get(group)
            if replica is not None:
                verified_ms[group] = self.verified_ms(group)
            if replica is not None and replica.core.recovering:
                recovering.append(group)
            if replica is None or not replica.serving:
                continue
            members = replica.core.members
            seen = seen_by_leader(self._node_id, replica)
            states = tuple(each.state for each in seen)
            # Groups that were asked for by number are not combined.
            key = group if groups else (members.voters, members.outgoing, members.learners, states)
            combined = found.get(key)
            if combined is None:
                combined = found[key] = _SameState(members, seen)
            combined.add(replica, seen)
            if (held := held_back_in(replica)) is not None:
                held_back.append(held)
        held_back.sort(key=lambda held: held.began_ms)
        closed = {**self._host.inactive(), **self._closed()}
        if groups:
            closed = {group: closed[group] for group in groups if group in closed}
        verified_ms = dict.fromkeys(closed, 0) | verified_ms
        return NodeReport(
            [each.led(self._node_id) for each in found.values()],
            dict(islice(sorted(closed.items()), MAX_CLOSED)),
            self._host.clock_trust.value,
            held_back[:MAX_GROUPS],
            recovering[:MAX_CLOSED],
            self._unheard_s(),
            self._host.readiness.loading(),
            verified_ms if groups else {},
            None if groups else min(verified_ms.values(), default=0),
            self._damage_here(groups),
        )

    def _damage_here(self, groups: Sequence[RaftGroupId]) -> "DamageReport":
        if not self._host.has_repairs:
            return {}
        from quorumlog.server.status.reports.damage import damage_here

        return damage_here(self._host, groups)

    async def _led_groups_of(
        self, nodes: Sequence[NodeId], groups: Sequence[RaftGroupId]
    ) -> dict[NodeId, dict[RaftGroupId, LedGroup]]:
        """The ``groups`` that each node leads, for those ``nodes`` that answer all requests."""

        def log_failure(node: NodeId, error: QuorumlogError) -> None:
            _log.info("led_groups_not_known", node=node, error=str(error))

        led: dict[NodeId, dict[RaftGroupId, LedGroup]] = {node: {} for node in nodes}
        for first in range(0, len(groups), MAX_GROUPS):
            request = peer_pb2.LedGroupsRequest(groups=groups[first : first + MAX_GROUPS])
            replies = await self._calls.ask_nodes(
                "LedGroups", request, led, QUICK_TIMEOUT_S, log_failure
            )
            led = {node: led[node] | led_groups_of(reply) for node, reply in replies.items()}
        return led

    def _others_among(self, nodes: Collection[NodeId]) -> list[NodeId]:
        return [node for node in dict.fromkeys(nodes) if node != self._node_id]


def _joined(earlier: NodeReport, later: NodeReport) -> NodeReport:
    """Join two reports of one node about different groups."""
    return NodeReport(
        [*earlier.led, *later.led],
        {**earlier.closed, **later.closed},
        later.clock,
        [*earlier.held_back, *later.held_back],
        [*earlier.recovering, *later.recovering],
        later.unheard_s,
        later.loading,
        {**earlier.verified_ms, **later.verified_ms},
        later.oldest_verified_ms,
        {**earlier.damage, **later.damage},
    )


class _SameState:
    """The sums for Raft groups that have the same members in the same states. Combining them keeps
    the report small."""

    def __init__(self, members: Members, seen: Sequence[ReplicaView]) -> None:
        self._members = members
        self._states = [(each.node, each.state) for each in seen]
        self._lags = [(0, 0)] * len(seen)
        self._groups: list[RaftGroupId] = []
        self._terms: list[int] = []

    def add(self, replica: Replica, seen: Sequence[ReplicaView]) -> None:
        self._groups.append(replica.group)
        self._terms.append(replica.core.term)
        if any(each.lag_records or each.lag_bytes for each in seen):
            self._lags = [
                (records + each.lag_records, size_bytes + each.lag_bytes)
                for (records, size_bytes), each in zip(self._lags, seen, strict=True)
            ]

    def led(self, leader: NodeId) -> Led:
        replicas = tuple(
            ReplicaView(node, state, *lag)
            for (node, state), lag in zip(self._states, self._lags, strict=True)
        )
        view = GroupView(leader, self._members.voters, self._members.outgoing, replicas)
        return Led(self._groups, self._terms, view)


def _as_seen_by(leader: NodeId, replica: Replica) -> LedGroup:
    core = replica.core
    members = core.members
    silent = (node for node in members.all_nodes if node != leader and not replica.answers(node))
    return LedGroup(core.term, members.voters, members.outgoing, frozenset(silent))
