"""Decides whether the replicas of a failed node are replaced, and by which commands; pure.

The metadata's leader asks this about a node that it has not heard from for the time in
:class:`~quorumlog.server.metadata.model.ClusterSettings`. In doubt nothing is replaced: a partition
with one replica fewer recovers when the node returns, or when an operator replaces the node.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from quorumlog._base.ports import MemberState
from quorumlog._base.quoting import command_line
from quorumlog.errors import UnsafeChange
from quorumlog.server.control.placement.new_replicas import NewReplicas
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo, PartitionInfo, Topic
from quorumlog.server.metadata.placement import Reassignment, apart_from, evacuation
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.reports.led_groups import LedGroups
from quorumlog.server.status.safety import (
    argument_for,
    check_metadata_voters,
    check_reassignments,
    voters_without,
)
from quorumlog.types import NodeId

_UNKNOWN: Final[LedGroups] = {}
"""The plan does not ask the leaders of all partitions every second. So it may reassign a partition
whose replicas do not answer although their nodes are up. Such a partition moves when they answer.
"""


@dataclass(frozen=True, slots=True)
class ReplacementSteps:
    """The next steps of a replacement.

    ``voters`` is empty if the voters do not change. ``refusals`` are the reasons against further
    steps."""

    reassignments: tuple[Reassignment, ...]
    voters: tuple[NodeId, ...]
    refusals: tuple[str, ...]


def has_replica_or_vote(metadata: MetadataState, voting: Collection[NodeId], node: NodeId) -> bool:
    """Whether ``node`` has a replica of a partition or votes on the metadata, whose present voters
    are ``voting``."""
    voters = metadata.voters or voting
    return node in voters or node in voting or bool(metadata.groups_of(node))


def find_obstacle(
    metadata: MetadataState,
    node: NodeInfo,
    others_down: Sequence[NodeId],
    gossip: Mapping[NodeId, MemberState],
) -> str:
    """The reason against any replacement of ``node`` now; empty if there is none.

    Args:
        others_down: the other silent nodes that have a replica or a vote.
        gossip: the state of each node in gossip, which may have forgotten a failed node.
    """
    if node.status is not MembershipStatus.ACTIVE:
        name = argument_for(metadata, node.id)
        undo = command_line("quorumlog cluster drain {} --undo", name)
        remove = command_line("quorumlog cluster remove {}", name)
        return f"an operator has set it to {node.status}: `{undo}` or `{remove}` ends that"
    if others_down:
        return (
            f"{names_of(metadata, others_down)} cannot be reached either, and only one node at a "
            "time is replaced: start one of them again, or remove one"
        )
    leaving = [each.id for each in metadata.nodes() if each.status is MembershipStatus.LEAVING]
    if leaving:
        return f"{names_of(metadata, leaving)} is being removed, and that must be completed first"
    state = gossip.get(node.id)
    if state in (MemberState.ALIVE, MemberState.SUSPECT):
        return (
            f"gossip reports it as {state.value}: check the network between it and the "
            "metadata's leader"
        )
    return ""


def find_steps(
    metadata: MetadataState,
    node: NodeId,
    voting: Sequence[NodeId],
    alive: Sequence[NodeId],
    new_replicas: NewReplicas,
    max_reassignments: int,
) -> ReplacementSteps:
    """The next steps that replace the replicas and the vote of ``node``. Each is safe by itself.

    Args:
        voting: the present voters of the metadata.
        alive: the nodes that are certainly up.
        new_replicas: chooses among them.
        max_reassignments: the number of partitions that may be reassigned now.
    """
    refusals: list[str] = []
    voters: tuple[NodeId, ...] = ()
    present = metadata.voters or tuple(sorted(voting))
    if node in present:
        try:
            voters = _voters_instead(metadata, present, node, alive)
        except UnsafeChange as error:
            refusals.append(str(error))
    reassignments: list[Reassignment] = []
    for topic in metadata.topics():
        for partition in topic.partitions:
            if node not in partition.target or len(reassignments) == max_reassignments:
                continue
            kept = [other for other in partition.target if other != node]
            able = new_replicas.able(topic, partition, kept)
            try:
                if not able:
                    new_replicas.bucket.check_none_unfit(topic, apart_from(kept, alive))
                _check_movable(metadata, topic, partition, node, able, alive)
            except UnsafeChange as error:
                refusals.append(str(error))
                continue
            (successor,) = new_replicas.choose(topic, partition, kept, 1)
            # The successor takes the place of the failed node in the order of the replicas.
            target = tuple(successor if each == node else each for each in partition.target)
            reassignments.append((topic, partition, target))
    return ReplacementSteps(tuple(reassignments), voters, tuple(refusals))


def _voters_instead(
    metadata: MetadataState, present: Sequence[NodeId], node: NodeId, alive: Sequence[NodeId]
) -> tuple[NodeId, ...]:
    """The voters with another node instead of ``node``. Raises UnsafeChange: there is no other
    node, or the change is not safe."""
    voters = voters_without(metadata, present, node, None, alive, _UNKNOWN)
    if len(voters) < len(present):
        raise UnsafeChange(
            "no other node can become a voter of the cluster's metadata in its place: start "
            "another node"
        )
    unknown = [voter for voter in voters if metadata.node(voter) is None]
    if unknown:
        # The metadata accepts only registered voters, even if the node votes already.
        raise UnsafeChange(
            f"{', '.join(unknown)} is a voter of the cluster's metadata, but has never "
            "registered: start it, so that the voters can be changed"
        )
    check_metadata_voters(metadata, present, voters, alive, _UNKNOWN)
    return voters


def _check_movable(
    metadata: MetadataState,
    topic: Topic,
    partition: PartitionInfo,
    node: NodeId,
    eligible: Sequence[NodeId],
    alive: Sequence[NodeId],
) -> None:
    """Raise UnsafeChange unless another node can get the replica, and a majority of the replicas is
    up before and after the change."""
    alone = [replace(topic, partitions=(partition,))]
    check_reassignments(metadata, evacuation(alone, node, eligible, None), alive, _UNKNOWN)
