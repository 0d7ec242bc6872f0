"""Which nodes can have the partitions that need the bucket; pure (docs/design/backups.md).

A topic *needs the bucket* if it uploads records to object storage, or has done so. A node that
cannot read those objects could not serve the old records as a leader. So everything that places
replicas asks here first. A node is *admitted* for a topic if the topic does not need the bucket, or
if the node is neither unfit nor unconfirmed (see the attributes of :class:`BucketAccess`).

``BucketIdentity.access`` builds the view of a node. This module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from quorumlog.errors import UnsafeChange
from quorumlog.protocol.workers import machines_of
from quorumlog.server.metadata.model import Topic
from quorumlog.types import NodeId, RaftGroupId


@dataclass(frozen=True, slots=True)
class BucketAccess:
    """One node's view of all nodes. Both mappings have a sentence with the reason for each node.

    Attributes:
        unfit: they have another bucket or none, or lack a key. They get no replica of a topic that
            needs the bucket, and should not lead one.
        unconfirmed: nothing is known about them, for example because the bucket has been away since
            their start. They get such a replica only if a partition could not be created or
            repaired otherwise.
        groups_with_objects: these Raft groups need the bucket, even if their topics upload no more.
    """

    unfit: Mapping[NodeId, str] = field(default_factory=dict)
    unconfirmed: Mapping[NodeId, str] = field(default_factory=dict)
    groups_with_objects: Collection[RaftGroupId] = frozenset()
    _needed_by: dict[RaftGroupId, bool] = field(default_factory=dict, init=False, compare=False)
    """A cache of :meth:`is_needed_by`, by the Raft group of a topic's first partition. Planners ask
    for each partition of a topic."""

    def is_needed_by(self, topic: Topic) -> bool:
        if topic.config._is_tiered or not topic.partitions or not self.groups_with_objects:
            return topic.config._is_tiered
        first = topic.partitions[0].group
        if first not in self._needed_by:
            groups = (partition.group for partition in topic.partitions)
            self._needed_by[first] = any(group in self.groups_with_objects for group in groups)
        return self._needed_by[first]

    def is_unfit_for(self, topic: Topic, node: NodeId) -> bool:
        return node in self.unfit and self.is_needed_by(topic)

    def admits(self, topic: Topic, node: NodeId) -> bool:
        """Whether it is certain that ``node`` can serve a partition of ``topic``."""
        is_doubtful = node in self.unfit or node in self.unconfirmed
        return not is_doubtful or not self.is_needed_by(topic)

    def candidates(self, topic: Topic, nodes: Collection[NodeId], machines: int) -> list[NodeId]:
        """The admitted ``nodes``. If they are on fewer than ``machines`` machines, which the caller
        needs, the unconfirmed nodes are added."""
        admitted = [node for node in nodes if self.admits(topic, node)]
        if len(machines_of(admitted)) >= machines:
            return admitted
        return [node for node in nodes if not self.is_unfit_for(topic, node)]

    def successors(self, topic: Topic, nodes: Sequence[NodeId]) -> list[NodeId]:
        """Those ``nodes`` that can replace one replica. Raises UnsafeChange if all are unfit."""
        found = self.candidates(topic, nodes, machines=1)
        if not found:
            self.check_none_unfit(topic, nodes)
        return found

    def check_admits(self, topic: Topic, nodes: Iterable[NodeId]) -> None:
        """Raise UnsafeChange unless all ``nodes`` are admitted for ``topic``."""
        for node in nodes:
            if not self.admits(topic, node):
                raise self._refusal(topic, node)

    def check_none_unfit(self, topic: Topic, nodes: Iterable[NodeId]) -> None:
        """Raise UnsafeChange if one of ``nodes`` is unfit for ``topic``."""
        for node in nodes:
            if self.is_unfit_for(topic, node):
                raise self._refusal(topic, node)

    def _refusal(self, topic: Topic, node: NodeId) -> UnsafeChange:
        reason = self.unfit.get(node) or self.unconfirmed[node]
        return UnsafeChange(f"topic {topic.name!r} needs object storage, but {reason}")


ALL_NODES: Final = BucketAccess()
"""Admits every node."""
