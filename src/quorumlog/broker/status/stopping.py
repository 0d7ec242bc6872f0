"""Decides whether a node can be stopped without interrupting any Raft group.

A group continues if a majority of its voters is in sync without the node
(:mod:`quorumlog.broker.reports.replica_states`). An unknown state counts as an obstacle. So does a
group with one or two replicas, which always needs all of them, unless the caller accepts that.
"""

from collections.abc import Iterator
from dataclasses import field
from typing import Final

from quorumlog._dataclasses import dataclass
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.reports.replica_states import (
    GroupView,
    ReplicaState,
    ReplicaStates,
    ReplicaView,
)
from quorumlog.broker.status.safety import names_of
from quorumlog.protocol.workers import is_part_of
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

MAX_LISTED: Final = 100
"""The number of obstacles that a result names. The others are only counted."""

METADATA_NAME: Final = "metadata"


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
    entries; the counts include the others."""

    obstacles: list[Obstacle] = field(default_factory=list)
    obstacle_count: int = 0
    unavailable: list[str] = field(default_factory=list)
    unavailable_count: int = 0

    @property
    def can_stop(self) -> bool:
        return self.obstacle_count == 0


def check_stop(
    metadata: MetadataState, states: ReplicaStates, node: NodeId, *, allow_unavailable: bool
) -> StopCheck:
    """Check every group that has a replica on ``node``, according to the metadata or its leader.

    A machine stops with all its workers."""
    check = StopCheck()
    # Groups in the same state share one view, so each view is judged once.
    verdicts: dict[int, tuple[bool, bool]] = {}
    for name, group, nodes in _groups_on(metadata, states, node):
        view = states.view(group)
        if view is None:
            check.obstacle_count += 1
            if len(check.obstacles) < MAX_LISTED:
                reason = _why_unknown(metadata, states, nodes)
                check.obstacles.append(Obstacle(name, reason))
            continue
        verdict = verdicts.get(id(view))
        if verdict is None:
            # The old and the new voters have at most one of them each, so each is checked alone.
            parts = [each for each in (*view.voters, *view.outgoing) if is_part_of(each, node)]
            has_quorum = all(map(view.has_quorum_without, parts))
            verdict = verdicts[id(view)] = has_quorum, all(map(view.can_lose, parts))
        has_quorum, can_lose = verdict
        if has_quorum:
            continue
        if allow_unavailable and not can_lose:
            check.unavailable_count += 1
            if len(check.unavailable) < MAX_LISTED:
                check.unavailable.append(name)
            continue
        check.obstacle_count += 1
        if len(check.obstacles) < MAX_LISTED:
            reason = _why_not(metadata, states, group, view, node, can_lose)
            check.obstacles.append(Obstacle(name, reason))
    return check


def _groups_on(
    metadata: MetadataState, states: ReplicaStates, node: NodeId
) -> Iterator[tuple[str, RaftGroupId, tuple[NodeId, ...]]]:
    """The groups on ``node``, each with its name and all its nodes.

    First the metadata group, then the partitions. The last ones are groups that their leaders have
    reported, and that this node's metadata does not contain yet."""
    yield METADATA_NAME, METADATA_GROUP, tuple(each.id for each in metadata.nodes())
    for topic in metadata.topics():
        for partition in topic.partitions:
            if any(is_part_of(each, node) for each in partition.holders):
                yield f"{topic.name}/{partition.partition}", partition.group, partition.holders
    for group in states.groups:
        if group != METADATA_GROUP and metadata.group(group) is None:
            view = states.view(group)
            if view is not None and any(is_part_of(each, node) for each in view.voters):
                yield f"group {group}", group, view.voters


def _why_unknown(metadata: MetadataState, states: ReplicaStates, nodes: tuple[NodeId, ...]) -> str:
    silent = sorted(states.silent.intersection(nodes))
    if not silent:
        return "it has no leader"
    return f"{names_of(metadata, silent)} did not report the state of the replicas"


def _why_not(
    metadata: MetadataState,
    states: ReplicaStates,
    group: RaftGroupId,
    view: GroupView,
    node: NodeId,
    can_lose: bool,
) -> str:
    voting = tuple(dict.fromkeys([*view.voters, *view.outgoing]))
    if not can_lose:
        others = names_of(metadata, [each for each in voting if not is_part_of(each, node)])
        return f"its only other replica is on {others}" if others else "it has no other replica"
    lagging = [
        f"{names_of(metadata, [each.node])} {_state(each)}"
        for each in states.replicas_of(group, voting)
        if not is_part_of(each.node, node) and each.state is not ReplicaState.IN_SYNC
    ]
    return ", ".join(lagging)


def _state(replica: ReplicaView) -> str:
    match replica.state:
        case ReplicaState.BEHIND:
            return f"is {replica.lag_records:,} records behind"
        case ReplicaState.CLOSED:
            return f"has closed its replica ({replica.reason})"
        case _:
            return "does not answer"
