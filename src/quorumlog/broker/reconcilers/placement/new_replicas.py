"""Chooses the nodes for replicas that the cluster adds to existing partitions by itself; pure."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from quorumlog.broker.metadata.bucket_access import ALL_NODES, BucketAccess
from quorumlog.broker.metadata.capacity import descriptors_of, free_descriptors
from quorumlog.broker.metadata.model import PartitionInfo, Topic
from quorumlog.broker.metadata.placement import PickNode, apart_from, load_of, pick_first
from quorumlog.types import NodeId


class NewReplicas:
    """Plans one round of reassignments. Each choice takes the earlier ones into account."""

    def __init__(
        self,
        topics: Sequence[Topic],
        eligible: Iterable[NodeId],
        limits: Mapping[NodeId, int],
        racks: Mapping[NodeId, str],
        bucket: BucketAccess = ALL_NODES,
        pick: PickNode = pick_first,
    ) -> None:
        """``limits`` are the file descriptors that nodes have for partitions."""
        self.bucket = bucket
        self._eligible = sorted(eligible)
        self._replicas = Counter(load_of(topics).replicas)
        self._free = free_descriptors(topics, limits)
        self._racks = racks
        self._pick = pick

    def able(self, topic: Topic, partition: PartitionInfo, kept: Sequence[NodeId]) -> list[NodeId]:
        """The eligible nodes that can get a replica of ``partition``, beside those on ``kept``."""
        needed = descriptors_of(topic.config)
        free = [
            node
            for node in apart_from(kept, self._eligible)
            if node not in partition.target and self._free.get(node, math.inf) >= needed
        ]
        # A repair takes an unconfirmed node if it has to. Growth can wait.
        return self.bucket.candidates(topic, free, machines=len(partition.target) - len(kept))

    def choose(
        self, topic: Topic, partition: PartitionInfo, kept: Sequence[NodeId], count: int
    ) -> tuple[NodeId, ...]:
        """``count`` of the :meth:`able` nodes, to join the replicas on ``kept``. Racks with fewer
        replicas of the partition come first, then nodes that ``pick`` prefers, then nodes with
        fewer replicas in all."""
        able, chosen = self.able(topic, partition, kept), list[NodeId]()
        in_rack = Counter(self._racks.get(node) for node in kept)
        for _ in range(count):
            fewest = min(in_rack[self._racks.get(each)] for each in able)
            in_best_racks = [each for each in able if in_rack[self._racks.get(each)] == fewest]
            best = self._pick(partition, sorted(in_best_racks, key=self._replicas.__getitem__))
            able = apart_from([best], able)
            chosen.append(best)
            in_rack[self._racks.get(best)] += 1
            self._replicas[best] += 1
            if best in self._free:
                self._free[best] -= descriptors_of(topic.config)
        return tuple(chosen)
