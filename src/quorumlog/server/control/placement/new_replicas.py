"""Chooses the nodes for replicas that the cluster adds to existing partitions by itself.

:mod:`.growth` uses it to add replicas, and :mod:`.replacement` to replace those of a failed node.
In both cases, ``kept`` are the nodes whose replicas of the partition stay. Both run at the leader
of the metadata, and propose the result. This module does no I/O.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from quorumlog.server.metadata.bucket_access import ALL_NODES, BucketAccess
from quorumlog.server.metadata.capacity import descriptors_of, free_descriptors
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.placement import PickNode, apart_from, load_of, pick_first
from quorumlog.types import NodeId


class NewReplicas:
    """The chooser for one round of reassignments.

    It counts each choice as load of the chosen node, so that one round does not put all new
    replicas on the node that was emptiest.
    """

    def __init__(
        self,
        topics: Sequence[Topic],
        eligible: Iterable[NodeId],
        limits: Mapping[NodeId, int],
        racks: Mapping[NodeId, str],
        bucket: BucketAccess = ALL_NODES,
        pick: PickNode = pick_first,
    ) -> None:
        """
        Args:
            topics: all topics, for the present load of the nodes.
            eligible: the nodes that may get replicas.
            limits: the file descriptors that nodes have for partitions.
            bucket: tells which nodes can read the objects of a topic.
            pick: chooses one of several nodes, for example by the room on their disks.
        """
        self.bucket = bucket
        self._eligible = sorted(eligible)
        self._replicas = Counter(load_of(topics).replicas)
        self._free = free_descriptors(topics, limits)
        self._racks = racks
        self._pick = pick

    def able(self, topic: Topic, partition: PartitionInfo, kept: Sequence[NodeId]) -> list[NodeId]:
        """The eligible nodes that can get a replica of ``partition``, beside those on ``kept``.

        They are on other machines, have enough file descriptors, and can read its objects.
        """
        needed = descriptors_of(topic.config)
        free = [
            node
            for node in apart_from(kept, self._eligible)
            if node not in partition.target and self._free.get(node, math.inf) >= needed
        ]
        # A replacement may take a node whose access to the bucket is not confirmed yet, if there is
        # no other. Growth keeps all replicas, so it asks for 0 machines, and waits.
        return self.bucket.candidates(topic, free, machines=len(partition.target) - len(kept))

    def choose(
        self, topic: Topic, partition: PartitionInfo, kept: Sequence[NodeId], count: int
    ) -> tuple[NodeId, ...]:
        """``count`` of the :meth:`able` nodes, to join the replicas on ``kept``. Racks with fewer
        replicas of the partition come first, then nodes that ``pick`` prefers, then nodes with
        fewer replicas in all.

        The caller must have checked that the able nodes are on at least ``count`` machines.
        """
        able = self.able(topic, partition, kept)
        chosen: list[NodeId] = []
        in_rack = Counter(self._racks.get(node) for node in kept)
        for _ in range(count):
            fewest = min(in_rack[self._racks.get(node)] for node in able)
            in_best_racks = [node for node in able if in_rack[self._racks.get(node)] == fewest]
            best = self._pick(partition, sorted(in_best_racks, key=self._replicas.__getitem__))
            able = apart_from([best], able)
            chosen.append(best)
            in_rack[self._racks.get(best)] += 1
            self._replicas[best] += 1
            if best in self._free:
                self._free[best] -= descriptors_of(topic.config)
        return tuple(chosen)
