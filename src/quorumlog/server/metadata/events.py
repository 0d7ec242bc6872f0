"""The changes of the metadata that observers are notified of.

A command reports its own changes. When a node installs a snapshot instead, the functions at the end
derive the same changes from the states before and after.
"""

from dataclasses import dataclass

from quorumlog.server.metadata.model import NodeInfo, PartitionInfo, Topic


@dataclass(frozen=True, slots=True)
class NodeChanged:
    """A node is new, or its name, address, release, status or liveness has changed."""

    node: NodeInfo


@dataclass(frozen=True, slots=True)
class NodeForgotten:
    """A node was removed; ``node`` is its last state."""

    node: NodeInfo


@dataclass(frozen=True, slots=True)
class VotersChanged:
    """The metadata's Raft group should have other voters."""


@dataclass(frozen=True, slots=True)
class PartitionAdded:
    """A partition is new, or its deleted topic was brought back."""

    topic: Topic
    partition: PartitionInfo


@dataclass(frozen=True, slots=True)
class PartitionRemoved:
    """``topic`` is the last state of the topic. For a topic that is kept after its deletion, this
    comes again when it is purged."""

    topic: Topic
    partition: PartitionInfo


@dataclass(frozen=True, slots=True)
class PartitionChanged:
    """The replicas of a partition, or its reassignment, have changed. Its records have not."""

    topic: Topic
    partition: PartitionInfo


@dataclass(frozen=True, slots=True)
class TopicChanged:
    """A topic is new or has changed. This comes before the changes of its partitions."""

    topic: Topic


@dataclass(frozen=True, slots=True)
class TopicRemoved:
    """A topic was deleted. This comes after the PartitionRemoved of its partitions."""

    topic: Topic


@dataclass(frozen=True, slots=True)
class Applied:
    """All commands through ``index`` are applied. Every ``apply`` and ``restore`` ends with it."""

    index: int


Change = (
    NodeChanged
    | NodeForgotten
    | VotersChanged
    | PartitionAdded
    | PartitionChanged
    | PartitionRemoved
    | TopicChanged
    | TopicRemoved
    | Applied
)


def topic_changes(before: dict[str, Topic], after: dict[str, Topic]) -> list[Change]:
    """The changes between two states of all topics."""
    changes: list[Change] = []
    for name in sorted(before):
        # If a topic has the same name but other Raft groups, it was deleted and created again.
        kept = {partition.group for partition in after[name].partitions} if name in after else set()
        changes += [
            PartitionRemoved(before[name], partition)
            for partition in before[name].partitions
            if partition.group not in kept
        ]
        if name not in after:
            changes.append(TopicRemoved(before[name]))
    for name in sorted(after):
        if before.get(name) == after[name]:
            continue
        changes.append(TopicChanged(after[name]))
        known = (
            {partition.group: partition for partition in before[name].partitions}
            if name in before
            else {}
        )
        for partition in after[name].partitions:
            if partition.group not in known:
                changes.append(PartitionAdded(after[name], partition))
            elif known[partition.group] != partition:
                changes.append(PartitionChanged(after[name], partition))
    return changes


def node_change(node: NodeInfo | None) -> list[Change]:
    """The change for a node that has changed; nothing for None."""
    return [] if node is None else [NodeChanged(node)]


def node_changes(before: list[NodeInfo], after: list[NodeInfo]) -> list[Change]:
    """The changes between two states of all nodes. A removed node never returns under its id."""
    known = {node.id: node for node in before}
    staying = {node.id for node in after}
    changed: list[Change] = [NodeChanged(node) for node in after if known.get(node.id) != node]
    return changed + [NodeForgotten(node) for node in before if node.id not in staying]
