"""Decides whether a node can be stopped without interrupting any Raft group.

A group continues if a majority of its voters can vote and accept records without the node. A
replica *counts* for that if it is in sync (:mod:`quorumlog.server.status.reports.replica_states`),
its node has reported, and its disk works. The replicas that count must also hear each other,
because they may have to elect a leader.

A replica that is loading does not count yet (:mod:`quorumlog.replication.readiness`). One that is
stuck does, because waiting would not help, but the last ready replica of its group has to stay.

A replica with batches that it cannot read is no full copy, and does not count either.

An unknown state is an obstacle. So is a group with one or two replicas, which always needs all of
them, unless the caller accepts that.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Final

from quorumlog.protocol.workers import is_part_of, machines_of
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.reports.damage import describe_all
from quorumlog.server.status.reports.replica_states import (
    GroupView,
    ReplicaState,
    ReplicaStates,
    ReplicaView,
)
from quorumlog.server.status.reports.usage import DiskFault
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

MAX_LISTED: Final = 100
"""The number of obstacles that a result names. The others are only counted."""
MAX_ACTIONS: Final = 5

METADATA_NAME: Final = "metadata"

WAY_OUT_IF_STUCK: Final = (
    "Correct the cause. If the replica still does not load, restart its node, or move the replica "
    "to another one with `quorumlog cluster move`."
)

_ACCEPT: Final = (
    "Waiting does not help with fewer than three replicas. Give them three, or accept the "
    "interruption with --allow-unavailable."
)
_SEE_DAMAGE: Final = "First follow the advice of `quorumlog cluster status` on the damaged batches."
_SEE_STATUS: Final = "If a partition stays without a leader, see `quorumlog cluster status`."


@dataclass(frozen=True, slots=True)
class Obstacle:
    """A Raft group that prevents the stop. ``name`` is TOPIC/PARTITION, or ``metadata``."""

    name: str
    reason: str


@dataclass(slots=True)
class StopCheck:
    """The result of :func:`check_stop`.

    ``obstacles`` are the groups that prevent the stop. ``unavailable`` are the groups that will be
    unavailable during the stop, which the caller accepts. Both lists have at most ``MAX_LISTED``
    entries; the counts include the others. ``actions`` say what to do about the obstacles that may
    not end by themselves."""

    obstacles: list[Obstacle] = field(default_factory=list)
    obstacle_count: int = 0
    unavailable: list[str] = field(default_factory=list)
    unavailable_count: int = 0
    actions: list[str] = field(default_factory=list)

    @property
    def can_stop(self) -> bool:
        return self.obstacle_count == 0


@dataclass(frozen=True, slots=True)
class _Cause:
    """A reason against the stop. It has no ``action`` if it ends by itself."""

    reason: str
    action: str = ""


def check_stop(
    metadata: MetadataState,
    states: ReplicaStates,
    disk_faults: Mapping[NodeId, DiskFault],
    node: NodeId,
    *,
    allow_unavailable: bool,
) -> StopCheck:
    """Check every group that has a replica on ``node``, according to the metadata or its leader.

    A machine stops with all its workers."""
    check = StopCheck()
    stop = _Stop(metadata, states, disk_faults, node)
    for name, group, nodes in stop.groups():
        view = states.view(group)
        unready: list[_Cause] = []
        if view is not None and stop.keeps_majority(view):
            unready = stop.unready(group, view) or stop.damaged(group, view)
            if not unready:
                continue
        if allow_unavailable and stop.always_interrupts(view, nodes):
            check.unavailable_count += 1
            if len(check.unavailable) < MAX_LISTED:
                check.unavailable.append(name)
            continue
        check.obstacle_count += 1
        if len(check.obstacles) < MAX_LISTED:
            causes = unready or stop.causes(group, view, nodes)
            check.obstacles.append(Obstacle(name, ", ".join(cause.reason for cause in causes)))
            check.actions += (cause.action for cause in causes if cause.action)
    check.actions = list(dict.fromkeys(check.actions))[:MAX_ACTIONS]
    return check


class _Stop:
    """What the stop of one node would do to Raft groups."""

    def __init__(
        self,
        metadata: MetadataState,
        states: ReplicaStates,
        disk_faults: Mapping[NodeId, DiskFault],
        node: NodeId,
    ) -> None:
        self._metadata = metadata
        self._states = states
        self._disk_faults = disk_faults
        self._node = node
        self._has_full_disk = any(
            fault is DiskFault.FULL and is_part_of(each, node)
            for each, fault in disk_faults.items()
        )
        self._verdicts: dict[GroupView, bool] = {}
        """Groups in the same state share one view, so each view is judged once."""

    def groups(self) -> Iterator[tuple[str, RaftGroupId, tuple[NodeId, ...]]]:
        """The groups on the node, each with its name and all its nodes.

        First the metadata group, then the partitions. The last ones are groups that their leaders
        have reported, and that this node's metadata does not contain yet."""
        metadata, states = self._metadata, self._states
        yield METADATA_NAME, METADATA_GROUP, tuple(each.id for each in metadata.nodes())
        for topic in metadata.topics():
            for partition in topic.partitions:
                if any(map(self._stops, partition.holders)):
                    yield f"{topic.name}/{partition.partition}", partition.group, partition.holders
        for group in states.groups:
            if group != METADATA_GROUP and metadata.group(group) is None:
                view = states.view(group)
                if view is not None and any(map(self._stops, view.voters)):
                    yield f"group {group}", group, view.voters

    def keeps_majority(self, view: GroupView) -> bool:
        """Whether one of the replicas that count hears a majority of them."""
        if view not in self._verdicts:
            counting = self._counting(view)
            self._verdicts[view] = not any(map(self._stops, view.voting)) or any(
                view.is_majority([each for each in counting if self._states.connects(leader, each)])
                for leader in counting
            )
        return self._verdicts[view]

    def unready(self, group: RaftGroupId, view: GroupView) -> list[_Cause]:
        """The loading replicas that prevent the stop, in a group that keeps its majority."""
        loading = self._states.loading.get(group)
        if not loading or not any(map(self._stops, view.voting)):
            return []
        counting = self._counting(view)
        ready = [node for node in counting if node not in loading]
        stuck = [node for node in counting if node in loading and loading[node].error]
        if view.is_majority([*ready, *stuck]) and (ready or any(map(self._stops, loading))):
            return []
        return [
            _Cause(
                f"{self._names(node)} {loading[node].describe()}",
                WAY_OUT_IF_STUCK if node in stuck else "",
            )
            for node in counting
            if node in loading
        ]

    def damaged(self, group: RaftGroupId, view: GroupView) -> list[_Cause]:
        """The damaged replicas that prevent the stop, in a group that keeps its majority."""
        damage = self._states.damage.get(group)
        if not damage or not any(map(self._stops, view.voting)):
            return []
        counting = self._counting(view)
        if view.is_majority([node for node in counting if node not in damage]):
            return []
        return [
            _Cause(f"{self._names(node)} cannot read {describe_all(damage[node])}", _SEE_DAMAGE)
            for node in counting
            if node in damage
        ]

    def always_interrupts(self, view: GroupView | None, nodes: Sequence[NodeId]) -> bool:
        """Whether the group would have no majority even if all its other replicas counted."""
        if view is None:
            return len(machines_of(nodes)) <= 2
        return not view.is_majority(self._staying(view))

    def causes(
        self, group: RaftGroupId, view: GroupView | None, nodes: Sequence[NodeId]
    ) -> list[_Cause]:
        """Why a group does not keep its majority."""
        if view is None:
            silent = self._names(*sorted(self._states.silent.intersection(nodes)))
            if silent:
                reason = f"{silent} did not report the state of the replicas"
                return [_Cause(reason, _check_runs(silent))]
            return [_Cause("it has no leader", _SEE_STATUS)]
        staying = self._staying(view)
        if self.always_interrupts(view, nodes):
            others = self._names(*staying)
            if others:
                return [_Cause(f"its only other replica is on {others}", _ACCEPT)]
            return [_Cause("it has no other replica", _ACCEPT)]
        causes = [
            self._of_node(replica.node)
            if replica.state is ReplicaState.IN_SYNC
            else self._of_replica(replica)
            for replica in self._states.replicas_of(group, staying)
        ]
        for pair in combinations(self._counting(view), 2):
            if not self._states.connects(*pair):
                both = " and ".join(map(self._names, pair))
                causes.append(
                    _Cause(f"{both} do not hear each other", f"Check the network between {both}.")
                )
        return [cause for cause in causes if cause is not None]

    def _stops(self, node: NodeId) -> bool:
        return is_part_of(node, self._node)

    def _staying(self, view: GroupView) -> list[NodeId]:
        return [node for node in view.voting if not self._stops(node)]

    def _counting(self, view: GroupView) -> list[NodeId]:
        in_sync = (node for node in self._staying(view) if node in view.in_sync)
        return [node for node in in_sync if self._of_node(node) is None]

    def _of_node(self, node: NodeId) -> _Cause | None:
        """Why no replica on ``node`` counts."""
        name = self._names(node)
        if node not in self._states.reports:
            return _Cause(f"{name} did not report the state of its replicas", _check_runs(name))
        fault = self._disk_faults.get(node)
        if fault is None:
            return None
        if fault is DiskFault.FULL and self._has_full_disk:
            # The stop takes no disk with space away, and it may be needed to enlarge this one.
            return None
        return self._of_disk(name, fault)

    def _of_disk(self, name: str, fault: DiskFault) -> _Cause:
        action = f"Check the disk of {name}."
        if fault is DiskFault.FULL:
            action = f"Free space on the disk of {name}, or lower the retention of its topics."
        return _Cause(f"the disk of {name} {fault}", action)

    def _of_replica(self, replica: ReplicaView) -> _Cause:
        """Why a replica is not in sync."""
        name = self._names(replica.node)
        if replica.state is ReplicaState.CLOSED:
            return _Cause(
                f"{name} has closed its replica ({replica.reason})",
                f"If the replicas on {name} stay closed, correct the cause and restart it first.",
            )
        if replica.state is not ReplicaState.BEHIND:
            return _Cause(f"{name} does not answer", _check_runs(name))
        fault = self._disk_faults.get(replica.node)
        if fault in (DiskFault.FULL, DiskFault.HANGS):
            return self._of_disk(name, fault)
        if replica.reason:
            return _Cause(f"{name} is catching up ({replica.reason})")
        return _Cause(f"{name} is {replica.lag_records:,} records behind")

    def _names(self, *nodes: NodeId) -> str:
        return names_of(self._metadata, nodes)


def _check_runs(names: str) -> str:
    return f"Start {names} if needed, and check that the other nodes can connect."
