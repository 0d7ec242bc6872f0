"""The nodes, topics and partitions of the metadata, with their indexes.

These are the containers of :class:`~quorumlog.server.metadata.state.MetadataState`. They are no
tables in the sense of the product. That class decides what a command does, and these keep the
lookups by name, by node and by Raft group consistent. A ``group`` in a name is a Raft group.

Each worker of a machine is registered as a node of its own. Worker 0 has the id of the machine, and
the others are its *further workers*. The *target* of a partition is its replicas after a pending
reassignment. Its *holders* are all nodes that must keep its data, also during that reassignment.
The *load* of a node counts the replicas and the preferred leaders that the targets give it.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from quorumlog.errors import InvalidArgument, NodeRemoved, NotFound, UnsafeChange
from quorumlog.protocol.workers import is_further_worker, is_part_of, machine_of
from quorumlog.server.metadata.events import (
    Change,
    PartitionAdded,
    PartitionChanged,
    PartitionRemoved,
    TopicChanged,
    TopicRemoved,
)
from quorumlog.server.metadata.model import (
    Liveness,
    MembershipStatus,
    NodeInfo,
    PartitionInfo,
    Topic,
)
from quorumlog.server.metadata.placement import Load
from quorumlog.types import NodeId, RaftGroupId


class NodeTable:
    """The nodes, as a part of :class:`~quorumlog.server.metadata.state.MetadataState`.

    ``removed`` contains the ids of removed nodes, which can never be used again. ``voters`` are the
    voters that the metadata's Raft group should have, or empty if no command has set them;
    ``voters_index`` is the index of that command. A call that raises changes nothing.
    """

    def __init__(
        self,
        nodes: Iterable[NodeInfo] = (),
        removed: Iterable[NodeId] = (),
        voters: Sequence[NodeId] = (),
        voters_index: int = 0,
    ) -> None:
        self._nodes = {node.id: node for node in nodes}
        self.removed = set(removed)
        self.voters = tuple(voters)
        self.voters_index = voters_index

    def get(self, node_id: NodeId) -> NodeInfo | None:
        return self._nodes.get(node_id)

    def all(self) -> list[NodeInfo]:
        """Sorted by id."""
        return [self._nodes[node_id] for node_id in sorted(self._nodes)]

    def registered(self, node_id: NodeId) -> NodeInfo:
        """Raises NotFound, NodeRemoved."""
        node = self._nodes.get(node_id)
        if node is not None:
            return node
        if node_id in self.removed:
            raise NodeRemoved(f"node {node_id} was removed from this cluster")
        raise NotFound(f"there is no node {node_id}: see `quorumlog cluster members`")

    def parts_of(self, node_id: NodeId) -> list[NodeInfo]:
        """The workers of a machine, or one further worker. Sorted by id."""
        return [node for node in self.all() if is_part_of(node.id, node_id)]

    def eligible_nodes(self, candidates: Iterable[str]) -> list[NodeId]:
        """The ``candidates`` that may get new replicas. An unregistered node may."""
        return [
            NodeId(candidate)
            for candidate in candidates
            if candidate not in self.removed and self.is_eligible(NodeId(candidate))
        ]

    def is_eligible(self, node_id: NodeId) -> bool:
        node = self._nodes.get(node_id)
        return node is None or node.status is MembershipStatus.ACTIVE

    def register(self, node: NodeInfo) -> NodeInfo | None:
        """Add or update a node, and return it; None if nothing has changed.

        Raises:
            NodeRemoved: the id belonged to a removed node.
        """
        if node.id in self.removed or machine_of(node.id) in self.removed:
            raise NodeRemoved(
                f"node {node.id} was removed from this cluster and cannot rejoin with its old "
                "data: start it with an empty data directory, and it joins as a new node"
            )
        before = self._nodes.get(node.id)
        if before is not None:
            node = replace(before, name=node.name, address=node.address, version=node.version)
        elif (machine := self._nodes.get(machine_of(node.id))) is not None:
            # A new worker of a draining or leaving machine must not get replicas either.
            node = replace(node, status=machine.status)
        if node == before:
            return None
        self._nodes[node.id] = node
        return node

    def record_liveness(
        self, node_id: NodeId, liveness: Liveness, absent_since_ms: int
    ) -> NodeInfo | None:
        """Update the liveness of a node, and return the node; None if nothing has changed.

        Raises:
            NotFound, NodeRemoved.
        """
        before = self.registered(node_id)
        node = replace(before, liveness=liveness, absent_since_ms=absent_since_ms)
        if node == before:
            return None
        self._nodes[node_id] = node
        return node

    def set_status(self, node_id: NodeId, status: MembershipStatus) -> NodeInfo | None:
        """Update the status of a node, and return the node; None if nothing has changed."""
        before = self._nodes[node_id]
        if before.status is status:
            return None
        self._nodes[node_id] = node = replace(before, status=status)
        return node

    def forget(self, node_id: NodeId) -> NodeInfo:
        self.removed.add(node_id)
        return self._nodes.pop(node_id)

    def check_voters(self, voters: Sequence[str], voters_index: int) -> None:
        """Check that ``voters`` may become the voters. ``voters_index`` is the value of that
        attribute when the change was proposed, so that of two concurrent changes one is refused.

        Raises:
            NotFound, NodeRemoved, UnsafeChange.
            InvalidArgument: another command has changed the voters since, or one of the new voters
                is being removed.
        """
        if voters_index != self.voters_index and tuple(voters) != self.voters:
            raise InvalidArgument(
                "another command changed the voters of the cluster's metadata at the same time: "
                "try again"
            )
        if not voters:
            raise UnsafeChange(
                "this is the last voter of the cluster's metadata: make another node a voter "
                "first, with `quorumlog cluster add NODE`"
            )
        if len(set(voters)) != len(voters):
            raise InvalidArgument(f"the voters must be different nodes, not {', '.join(voters)}")
        for voter in voters:
            if is_further_worker(voter):
                raise InvalidArgument(f"only worker 0 of a node can become a voter, not {voter}")
            if self.registered(NodeId(voter)).status is MembershipStatus.LEAVING:
                raise InvalidArgument(f"node {voter} is being removed and cannot become a voter")

    def set_voters(self, voters: Sequence[str], index: int) -> None:
        self.voters = tuple(NodeId(voter) for voter in voters)
        self.voters_index = index


class _NodeIndex:
    """The partitions by node. Without it, each node would check all partitions of the cluster
    after each change."""

    def __init__(self, partitions: Iterable[PartitionInfo]) -> None:
        self.held: defaultdict[NodeId, set[RaftGroupId]] = defaultdict(set)
        self.load = Load()
        for partition in partitions:
            self.add(partition)

    def add(self, partition: PartitionInfo) -> None:
        self.load.add(partition.target)
        for node in partition.holders:
            self.held[node].add(partition.group)

    def remove(self, partition: PartitionInfo) -> None:
        self.load.add(partition.target, -1)
        for node in partition.holders:
            self.held[node].remove(partition.group)


class PartitionTable:
    """The topics, as a part of :class:`~quorumlog.server.metadata.state.MetadataState`.

    Methods that change something return the changes for the observers."""

    def __init__(self, topics: Iterable[Topic] = ()) -> None:
        self.topics: dict[str, Topic] = {topic.name: topic for topic in topics}
        self._groups: dict[RaftGroupId, PartitionInfo] = {}
        self._names: dict[RaftGroupId, str] = {}
        """The name of the topic of each Raft group."""
        self._index: _NodeIndex | None = None
        """Built at its first use. ``MetadataState.topics_after`` tries a command on a temporary
        table, which rarely needs it."""
        for topic in self.topics.values():
            self._enter(topic.name, topic.partitions)

    def all(self) -> list[Topic]:
        """Sorted by name."""
        return [self.topics[name] for name in sorted(self.topics)]

    def partition(self, group: RaftGroupId) -> PartitionInfo | None:
        return self._groups.get(group)

    def topic_of(self, group: RaftGroupId) -> Topic:
        return self.topics[self._names[group]]

    @property
    def count(self) -> int:
        """The number of all partitions."""
        return len(self._groups)

    def of_node(self, node_id: NodeId) -> list[tuple[Topic, PartitionInfo]]:
        """The partitions whose data ``node_id`` must keep, sorted by Raft group."""
        groups = self._by_node().held.get(node_id, ())
        return [(self.topic_of(group), self._groups[group]) for group in sorted(groups)]

    def load(self) -> Load:
        """A copy of the load of every node after all pending reassignments."""
        load = self._by_node().load
        return Load(dict(load.replicas), dict(load.leaders))

    def _by_node(self) -> _NodeIndex:
        if self._index is None:
            self._index = _NodeIndex(self._groups.values())
        return self._index

    def grow(self, topic: Topic, added: Iterable[PartitionInfo]) -> list[Change]:
        """Store ``topic`` with the partitions ``added`` after its present ones."""
        new = tuple(added)
        grown = replace(topic, partitions=(*topic.partitions, *new))
        self.topics[topic.name] = grown
        self._enter(topic.name, new)
        return [TopicChanged(grown), *(PartitionAdded(grown, partition) for partition in new)]

    def drop(self, topic: Topic) -> list[Change]:
        del self.topics[topic.name]
        for partition in topic.partitions:
            self._remove(partition.group)
        removed: list[Change] = [
            PartitionRemoved(topic, partition) for partition in topic.partitions
        ]
        return [*removed, TopicRemoved(topic)]

    def replace(self, partitions: Iterable[PartitionInfo]) -> list[Change]:
        """Store the ``partitions`` that have changed. Their Raft groups must exist."""
        new = {
            partition.group: partition
            for partition in partitions
            if self._groups[partition.group] != partition
        }
        for group, partition in new.items():
            self._enter(self._remove(group), [partition])
        changes: list[Change] = []
        for name in sorted({self._names[group] for group in new}):
            before = self.topics[name]
            topic = replace(
                before,
                partitions=tuple(self._groups[partition.group] for partition in before.partitions),
            )
            self.topics[name] = topic
            changes.append(TopicChanged(topic))
            changes += [
                PartitionChanged(topic, partition)
                for partition in topic.partitions
                if partition.group in new
            ]
        return changes

    def _enter(self, name: str, partitions: Iterable[PartitionInfo]) -> None:
        for partition in partitions:
            self._groups[partition.group] = partition
            self._names[partition.group] = name
            if self._index is not None:
                self._index.add(partition)

    def _remove(self, group: RaftGroupId) -> str:
        """Remove a partition from the indexes, and return the name of its topic."""
        partition = self._groups.pop(group)
        if self._index is not None:
            self._index.remove(partition)
        return self._names.pop(group)
