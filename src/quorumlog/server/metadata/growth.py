"""How many replicas a topic should have, and gets as nodes join; pure.

A topic that is created with the default in a cluster of one node has one replica, but should have
three once there are three nodes. That wanted number is its *target*. ``Topic.replicas`` is the
number that it has reached. The state machine and ``control/placement/growth.py`` use these
rules.

An *implicit* topic is one that no user has asked for: an internal table, such as that of a consumer
group, or a dead-letter topic.

``PartitionInfo.target`` is something else than the target of a topic: it has the nodes of a
partition after its present reassignment. A *machine* is a node with all its workers, each of which
is an entry of its own in the metadata. The arguments ``nodes`` count machines.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from quorumlog.protocol.names import DEAD_LETTERS, is_internal_table
from quorumlog.protocol.workers import machines_of
from quorumlog.replication.catch_up.generations import is_after_recovery
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo, PartitionInfo, Topic

DEFAULT_REPLICAS: Final = 3


def count_active(nodes: Iterable[NodeInfo]) -> int:
    """The machines that are neither draining nor being removed, whether they are up or not."""
    return count_machines(node for node in nodes if node.status is MembershipStatus.ACTIVE)


def count_machines(nodes: Iterable[NodeInfo]) -> int:
    return len(machines_of(node.id for node in nodes))


def is_implicit(topic: Topic) -> bool:
    """Whether ``topic`` is one that clients create by themselves, always with the default."""
    if topic.config.table:
        return is_internal_table(topic.name)
    return topic.name.endswith(DEAD_LETTERS) and len(topic.partitions) == 1


def target_of(topic: Topic) -> int:
    """The number of replicas to which ``topic`` grows.

    Below feature level 0.3, neither that nor the choice of an operator is stored. Then only
    implicit topics grow, and only if their replicas were never changed."""
    if topic.target_replicas:
        return topic.target_replicas
    # `reassignment_index` is 0 for a partition that was never reassigned.
    is_default = is_implicit(topic) and not topic.partitions[0].reassignment_index
    return max(topic.replicas, DEFAULT_REPLICAS) if is_default else topic.replicas


def with_target(topic: Topic, nodes: int) -> Topic:
    """``topic`` with a stored target, in a cluster of this number of ``nodes``.

    A topic of an earlier release has none. If it has a replica on every node, it counts as created
    with the default. The state machine calls this, so the rule must never change."""
    if topic.target_replicas:
        return topic
    is_default = is_implicit(topic) or topic.replicas >= nodes
    target = max(topic.replicas, DEFAULT_REPLICAS) if is_default else topic.replicas
    return replace(topic, target_replicas=target)


def with_grown_count(topic: Topic) -> Topic:
    """``topic`` with the number of replicas that all its growing partitions have reached.

    The state machine calls this when it has begun to add replicas, so those that are being added
    count. A partition with fewer replicas than its topic does not grow, and is left out.
    """
    counts = [
        len(partition.target)
        for partition in topic.partitions
        if len(partition.target) >= topic.replicas
    ]
    return replace(topic, replicas=min(*counts, topic.target_replicas))


def all_have_replicas(topic: Topic, count: int) -> bool:
    """Whether each partition of ``topic`` has ``count`` replicas when its present move ends."""
    return all(len(partition.target) == count for partition in topic.partitions)


def is_regrowing(topic: Topic, partition: PartitionInfo) -> bool:
    """Whether ``partition`` was recovered from one replica, and still has fewer than its topic."""
    is_recovered = is_after_recovery(partition.config_index) and not partition.is_pinned
    return is_recovered and len(partition.target) < topic.replicas


def replicas_due(topic: Topic, partition: PartitionInfo, nodes: int) -> int:
    """The number of replicas that ``partition`` should and could have on this number of ``nodes``.

    If it has fewer than its topic, an operator has chosen that for this partition, unless a
    recovery has left it so."""
    count = len(partition.target)
    if is_regrowing(topic, partition):
        return max(count, min(topic.replicas, nodes))
    if count < topic.replicas or count >= nodes:
        return count
    return max(count, min(target_of(topic), nodes))


def grown_count(target: int, possible: int) -> int:
    """The number of replicas to grow to, if ``possible`` nodes can have one.

    An even number tolerates no more failures than the odd one before it, and needs one more node
    for its majority. So it is no step on the way to ``target``."""
    if possible >= target:
        return target
    is_even = possible % 2 == 0
    return possible - 1 if is_even else possible
