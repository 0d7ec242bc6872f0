"""Plans the moves that spread replicas and preferred leaders over the nodes; pure (decision 0050).

The aims have an order, and no move undoes an earlier one: racks, full disks, then the numbers and
the bytes of replicas, then leaders. Each move brings the cluster closer, so planning ends.
"""

import math
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import islice
from typing import Final

from quorumlog.broker.metadata.capacity import descriptors_of, free_descriptors
from quorumlog.broker.metadata.model import PartitionInfo, Topic
from quorumlog.broker.reports.usage import Usage, largest_replicas
from quorumlog.types import GroupId, NodeId

MAX_MOVES: Final = 1000
"""Partitions in one plan. The next plan has the rest."""

FULL: Final = 0.10
"""Replicas leave a disk of which less is free."""
ROOM: Final = 0.15
"""They go to one of which this share stays free."""
_SAME_SHARE: Final = 0.01

HEAVY: Final = 1.2
HEAVY_BYTES: Final = 256 * 1024 * 1024
"""A node is heavy if it exceeds the average by both. Less is not worth copying, and would make
replicas follow each growing segment."""

_PER_STEP: Final = 1000
_COMPARED: Final = 200
"""A move is the best of this number of possible ones, so that its cost has a limit."""


class Reason(StrEnum):
    RACK = "rack"
    DISK = "disk"
    COUNT = "count"
    BYTES = "bytes"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Move:
    """``size_bytes`` is that of one replica."""

    topic: Topic
    partition: PartitionInfo
    target: tuple[NodeId, ...]
    reason: Reason
    size_bytes: int

    @property
    def copies(self) -> bool:
        return set(self.target) != set(self.partition.replicas)


@dataclass(slots=True, eq=False)
class _Placed:
    topic: Topic
    partition: PartitionInfo
    size_bytes: int
    nodes: list[NodeId]


_Steps = Generator[None, None, bool]
"""Yields where other tasks may run, and returns whether it has moved anything."""


class BalancePlanner:
    def __init__(
        self,
        topics: Sequence[Topic],
        usage: Mapping[NodeId, Usage],
        racks: Mapping[NodeId, str],
        limits: Mapping[NodeId, int],
    ) -> None:
        """Only the nodes in ``usage`` give and take replicas. ``limits`` are the file descriptors
        that nodes have for partitions. No partition may be moving."""
        self._topics = topics
        self._usage = usage
        self._nodes = sorted(usage)
        self._racks = racks
        self._limits = limits
        self._movable: dict[NodeId, dict[GroupId, _Placed]] = {node: {} for node in usage}
        self._count = Counter[NodeId]()
        self._bytes = Counter[NodeId]()
        self._leads = Counter[NodeId]()
        self._of_topic = Counter[tuple[str, NodeId]]()
        # What a node gives away is free only later, so it makes no room for other moves.
        self._taken_bytes = Counter[NodeId]()
        self._descriptors: dict[NodeId, int] = {}
        self._heavy_bytes = 0.0
        self._moved: dict[GroupId, tuple[_Placed, Reason]] = {}

    def plan(self) -> Generator[None, None, list[Move]]:
        """Yields where other tasks may run. Equal inputs give equal moves."""
        if len(self._nodes) < 2:
            return []
        placed = yield from self._load()
        yield from self._spread_over_racks(placed)
        for node in self._nodes:
            yield from self._relieve(node)
        while (yield from self._one(self._by_count)) or (yield from self._one(self._by_bytes)):
            pass
        while (yield from self._one(self._by_leads)):
            pass
        return [
            Move(each.topic, each.partition, tuple(each.nodes), reason, each.size_bytes)
            for each, reason in self._moved.values()
            if tuple(each.nodes) != each.partition.replicas
        ]

    def _load(self) -> Generator[None, None, list[_Placed]]:
        sizes = largest_replicas(self._usage.values())
        yield
        self._descriptors = free_descriptors(self._topics, self._limits)
        partitions = ((topic, each) for topic in self._topics for each in topic.partitions)
        movable = []
        for number, (topic, partition) in enumerate(partitions):
            if number % _PER_STEP == 0:
                yield
            each = _Placed(topic, partition, sizes.get(partition.group, 0), [*partition.replicas])
            self._leads[each.nodes[0]] += 1
            for node in each.nodes:
                self._note(each, node, 1)
            if not partition.is_pinned:
                movable.append(each)
        average = sum(self._bytes[node] for node in self._nodes) / len(self._nodes)
        self._heavy_bytes = max(average * HEAVY, average + HEAVY_BYTES)
        return movable

    def _note(self, each: _Placed, node: NodeId, change: int) -> None:
        self._count[node] += change
        self._bytes[node] += change * each.size_bytes
        self._of_topic[each.topic.name, node] += change
        if node in self._movable and not each.partition.is_pinned:
            if change > 0:
                self._movable[node][each.partition.group] = each
            else:
                del self._movable[node][each.partition.group]

    # -- moving --------------------------------------------------------------------------------

    @property
    def _is_full(self) -> bool:
        return len(self._moved) >= MAX_MOVES

    def _move(self, each: _Placed, source: NodeId, to: NodeId, reason: Reason) -> None:
        """If ``to`` has a replica already, the two change their places in the order."""
        self._leads[each.nodes[0]] -= 1
        if to not in each.nodes:
            self._note(each, source, -1)
            self._note(each, to, 1)
            self._taken_bytes[to] += each.size_bytes
            if to in self._descriptors:
                self._descriptors[to] -= descriptors_of(each.topic.config)
        each.nodes = [{source: to, to: source}.get(node, node) for node in each.nodes]
        self._leads[each.nodes[0]] += 1
        self._moved.setdefault(each.partition.group, (each, reason))

    def _may_take(self, each: _Placed, source: NodeId, to: NodeId) -> bool:
        if to in each.nodes:
            return False
        if self._descriptors.get(to, math.inf) < descriptors_of(each.topic.config):
            return False
        left = self._free_share(to, -self._taken_bytes[to] - each.size_bytes)
        # Nodes whose disks are equally full can still exchange small replicas.
        if left < min(ROOM, self._free_share(source) - _SAME_SHARE):
            return False
        is_same_rack = self._racks.get(to) == self._racks.get(source)
        return is_same_rack or self._in_rack(each, to) < self._in_rack(each, source)

    def _in_rack(self, each: _Placed, node: NodeId) -> int:
        """The number of replicas in the rack of ``node``. Nodes without a rack share one."""
        rack = self._racks.get(node)
        return sum(self._racks.get(other) == rack for other in each.nodes)

    def _free_share(self, node: NodeId, more_bytes: int = 0) -> float:
        space = self._usage[node].space
        if space is None or not space.total_bytes:
            return 1.0
        return (space.free_bytes + more_bytes) / space.total_bytes

    def _load_of(self, node: NodeId) -> tuple[int, int]:
        return self._count[node], self._bytes[node]

    # -- the aims ------------------------------------------------------------------------------

    def _spread_over_racks(self, placed: Sequence[_Placed]) -> Iterator[None]:
        if len({self._racks.get(node) for node in self._nodes}) < 2:
            return
        for number, each in enumerate(placed):
            if number % (_PER_STEP // 20) == 0:
                yield
            while not self._is_full and (found := self._better_rack(each)):
                self._move(each, *found, Reason.RACK)

    def _better_rack(self, each: _Placed) -> tuple[NodeId, NodeId] | None:
        sources = (it for it in each.nodes if it in self._usage and self._in_rack(each, it) > 1)
        for source in sorted(sources, key=self._load_of, reverse=True):
            for to in sorted(self._nodes, key=self._load_of):
                is_better = self._in_rack(each, to) + 1 < self._in_rack(each, source)
                if is_better and self._may_take(each, source, to):
                    return source, to
        return None

    def _relieve(self, node: NodeId) -> Iterator[None]:
        if self._free_share(node) >= FULL:
            return
        freed_bytes = 0
        for each in sorted(self._movable[node].values(), key=lambda it: -it.size_bytes):
            yield
            # Small replicas would move for nothing if other files fill the disk.
            is_small = each.size_bytes * 100 < self._bytes[node] / max(self._count[node], 1)
            if self._is_full or is_small or self._free_share(node, freed_bytes) >= ROOM:
                return
            able = [
                to
                for to in self._nodes
                if self._may_take(each, node, to)
                and self._free_share(to, -self._taken_bytes[to] - each.size_bytes) >= ROOM
            ]
            if able and each.size_bytes:
                self._move(each, node, min(able, key=self._bytes.__getitem__), Reason.DISK)
                freed_bytes += each.size_bytes

    def _one(self, aim: Callable[[], _Steps]) -> _Steps:
        return not self._is_full and (yield from aim())

    def _pairs(self, load: Mapping[NodeId, int], gap: int) -> Iterator[tuple[NodeId, NodeId]]:
        """The nodes whose loads differ by at least ``gap``, the largest and the smallest first."""
        ordered = sorted(self._nodes, key=load.__getitem__)
        for source in reversed(ordered):
            yield from ((source, to) for to in ordered if load[source] - load[to] >= gap)

    def _by_count(self) -> _Steps:
        for source, to in self._pairs(self._count, 2):
            yield
            # With this size, the bytes become even together with the numbers.
            ideal = (self._bytes[source] - self._bytes[to]) / (
                self._count[source] - self._count[to]
            )
            room = self._heavy_bytes - self._bytes[to]
            fitting = (
                (
                    self._of_topic[each.topic.name, to] - self._of_topic[each.topic.name, source],
                    abs(each.size_bytes - ideal),
                    group,
                )
                for group, each in self._movable[source].items()
                if each.size_bytes <= room and self._may_take(each, source, to)
            )
            if able := list(islice(fitting, _COMPARED)):
                self._move(self._movable[source][min(able)[-1]], source, to, Reason.COUNT)
                return True
        return False

    def _by_bytes(self) -> _Steps:
        for source, to in self._pairs(self._bytes, HEAVY_BYTES):
            excess = self._bytes[source] - self._heavy_bytes
            if excess <= 0:
                break
            yield
            half = (self._bytes[source] - self._bytes[to]) / 2
            room = max(half, self._heavy_bytes - self._bytes[to])
            fitting = (
                (abs(each.size_bytes - half), group)
                for group, each in self._movable[source].items()
                if excess / 100 < each.size_bytes <= room
                and self._bytes[to] < self._heavy_bytes
                and self._may_take(each, source, to)
            )
            if able := list(islice(fitting, _COMPARED)):
                self._move(self._movable[source][min(able)[-1]], source, to, Reason.BYTES)
                return True
        return False

    def _by_leads(self) -> _Steps:
        for source, to in self._pairs(self._leads, 2):
            yield
            held = self._movable[source].values()
            fitting = (each for each in held if each.nodes[0] == source and to in each.nodes)
            if able := list(islice(fitting, _COMPARED)):
                in_topic = Counter(each.topic.name for each in able)
                chosen = max(able, key=lambda each: in_topic[each.topic.name])
                self._move(chosen, source, to, Reason.LEADER)
                return True
        return False
