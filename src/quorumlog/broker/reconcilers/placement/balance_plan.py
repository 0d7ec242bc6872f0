"""Plans the moves that spread replicas and preferred leaders over the nodes; pure (decision 0050).

The aims have an order, and no move undoes an earlier one: racks, full disks, then the numbers and
the bytes of replicas, then leaders. Each move brings the cluster closer, so planning ends.
"""

import math
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from enum import StrEnum
from functools import partial
from typing import Final

from quorumlog._dataclasses import dataclass
from quorumlog.broker.metadata.bucket_access import ALL_NODES, BucketAccess
from quorumlog.broker.metadata.capacity import descriptors_of
from quorumlog.broker.metadata.model import PartitionInfo, Topic
from quorumlog.broker.reports.usage import Usage
from quorumlog.broker.status.room import margin_of
from quorumlog.protocol.workers import machine_of
from quorumlog.types import NodeId, RaftGroupId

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
"""Partitions that are looked at before other tasks may run."""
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


class _Search:
    """Finds the replicas of one node that fit a move to another one. It continues where it has
    stopped, so that those which do not fit are looked at once, and not for each move."""

    def __init__(self, replicas: Sequence[_Placed]) -> None:
        self._rest = iter(replicas)
        self._found: list[_Placed] = []
        self.is_over = False

    def find(self, fits: Callable[[_Placed], bool]) -> Generator[None, None, list[_Placed]]:
        yield
        self._found = found = [*filter(fits, self._found)]
        for number, each in enumerate(self._rest if len(found) < _COMPARED else (), 1):
            if number % _PER_STEP == 0:
                yield
            if fits(each):
                found.append(each)
                if len(found) == _COMPARED:
                    break
        self.is_over = not found
        return found


class BalancePlanner:
    def __init__(
        self,
        topics: Sequence[Topic],
        usage: Mapping[NodeId, Usage],
        racks: Mapping[NodeId, str],
        limits: Mapping[NodeId, int],
        bucket: BucketAccess = ALL_NODES,
    ) -> None:
        """Only the nodes in ``usage`` give and take replicas. ``limits`` are the file descriptors
        that nodes have for partitions. No partition may be moving."""
        self._topics = topics
        self._usage = usage
        self._nodes = sorted(usage)
        self._racks = racks
        self._bucket = bucket
        self._machines = {node: machine_of(node) for node in usage}
        self._movable: dict[NodeId, dict[RaftGroupId, _Placed]] = {node: {} for node in usage}
        self._count = Counter[NodeId]()
        self._bytes = Counter[NodeId]()
        self._leads = Counter[NodeId]()
        self._of_topic = Counter[tuple[str, NodeId]]()
        # What a node gives away is free only later, so it makes no room for other moves. By
        # machine, because its workers share a disk.
        self._taken_bytes = Counter[NodeId]()
        self._descriptors = dict(limits)
        self._heavy_bytes = 0.0
        self._moved: dict[RaftGroupId, tuple[_Placed, Reason]] = {}
        self._searches: dict[tuple[Reason, NodeId, NodeId], _Search] = {}
        self._searched: dict[NodeId, list[_Placed]] = {}

    def plan(self) -> Generator[None, None, list[Move]]:
        """Yields where other tasks may run. Equal inputs give equal moves."""
        if len(self._nodes) < 2:
            return []
        placed = yield from self._load()
        yield from self._spread_over_racks(placed)
        for node in self._nodes:
            yield from self._relieve(node)
        yield from self._pursue(self._by_count, self._by_bytes)
        yield from self._pursue(self._by_leads)
        return [
            Move(each.topic, each.partition, tuple(each.nodes), reason, each.size_bytes)
            for each, reason in self._moved.values()
            if tuple(each.nodes) != each.partition.replicas
        ]

    def _load(self) -> Generator[None, None, list[_Placed]]:
        partitions = ((topic, each) for topic in self._topics for each in topic.partitions)
        movable = []
        for number, (topic, partition) in enumerate(partitions):
            if number % _PER_STEP == 0:
                yield
            each = _Placed(topic, partition, self._size_of(partition), [*partition.replicas])
            self._leads[each.nodes[0]] += 1
            for node in each.nodes:
                self._note(each, node, 1)
            if not partition.is_pinned:
                movable.append(each)
        average = sum(self._bytes[node] for node in self._nodes) / len(self._nodes)
        self._heavy_bytes = max(average * HEAVY, average + HEAVY_BYTES)
        return movable

    def _size_of(self, partition: PartitionInfo) -> int:
        """A replica that is catching up is smaller."""
        reports = (self._usage[node] for node in partition.replicas if node in self._usage)
        return max((each.sizes.get(partition.group, 0) for each in reports), default=0)

    def _note(self, each: _Placed, node: NodeId, change: int) -> None:
        if change > 0 and node in self._descriptors:
            self._descriptors[node] -= descriptors_of(each.topic.config)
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
            self._taken_bytes[self._machines[to]] += each.size_bytes
        each.nodes = [{source: to, to: source}.get(node, node) for node in each.nodes]
        self._leads[each.nodes[0]] += 1
        self._moved.setdefault(each.partition.group, (each, reason))

    def _may_take(self, each: _Placed, source: NodeId, to: NodeId) -> bool:
        if to in each.nodes or not self._bucket.admits(each.topic, to):
            return False
        machine = self._machines[to]
        if machine != self._machines[source] and machine in map(machine_of, each.nodes):
            return False
        if self._descriptors.get(to, math.inf) < descriptors_of(each.topic.config):
            return False
        left = self._share_left(each, to)
        # Nodes whose disks are equally full can still exchange small replicas.
        if left < min(ROOM, self._free_share(source) - _SAME_SHARE):
            return False
        if not self._keeps_margin(each, to):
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

    def _share_left(self, each: _Placed, to: NodeId) -> float:
        return self._free_share(to, -self._taken_bytes[self._machines[to]] - each.size_bytes)

    def _keeps_margin(self, each: _Placed, to: NodeId) -> bool:
        """Otherwise the move would wait for room, and no further plan would be made."""
        space = self._usage[to].space
        if space is None:
            return True
        return self._share_left(each, to) * space.total_bytes >= margin_of(space, each.size_bytes)

    def _load_of(self, node: NodeId) -> tuple[int, int]:
        return self._count[node], self._bytes[node]

    # -- the aims ------------------------------------------------------------------------------

    def _spread_over_racks(self, placed: Sequence[_Placed]) -> Iterator[None]:
        if len(racks := {self._racks.get(node) for node in self._nodes}) < 2:
            return
        for number, each in enumerate(placed):
            if number % (_PER_STEP // 20) == 0:
                yield
            used = [self._racks.get(node) for node in each.nodes]
            if max(map(used.count, used)) - min(map(used.count, racks)) < 2:
                continue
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
                if self._may_take(each, node, to) and self._share_left(each, to) >= ROOM
            ]
            if able and each.size_bytes:
                self._move(each, node, min(able, key=self._bytes.__getitem__), Reason.DISK)
                freed_bytes += each.size_bytes

    def _pursue(self, *aims: Callable[[], _Steps]) -> Iterator[None]:
        """Make moves for the first aim that has one. A move can make a replica fit that a search
        has passed, so this ends only when new searches find nothing."""
        is_new = False
        while not self._is_full:
            for aim in aims:
                if (yield from aim()):
                    is_new = False
                    break
            else:
                if is_new or not self._searches:
                    return
                is_new, self._searches, self._searched = True, {}, {}

    def _find(
        self, reason: Reason, source: NodeId, to: NodeId, fits: Callable[[_Placed], bool]
    ) -> Generator[None, None, list[_Placed]]:
        """Some replicas on ``source`` that fit."""
        if source not in self._searched:
            self._searched[source] = [*self._movable[source].values()]
        if (search := self._searches.get((reason, source, to))) is None:
            search = self._searches[reason, source, to] = _Search(self._searched[source])
        if search.is_over:
            return []
        return (yield from search.find(lambda each: source in each.nodes and fits(each)))

    def _pairs(self, load: Mapping[NodeId, int], gap: int) -> Iterator[tuple[NodeId, NodeId]]:
        """The nodes whose loads differ by at least ``gap``, the largest and the smallest first."""
        ordered = sorted(self._nodes, key=load.__getitem__)
        for source in reversed(ordered):
            yield from ((source, to) for to in ordered if load[source] - load[to] >= gap)

    def _by_count(self) -> _Steps:
        for source, to in self._pairs(self._count, 2):
            if (yield from self._move_by_count(source, to)):
                return True
        return False

    def _move_by_count(self, source: NodeId, to: NodeId) -> _Steps:
        # With this size, the bytes become even together with the numbers.
        ideal = (self._bytes[source] - self._bytes[to]) / (self._count[source] - self._count[to])
        room = self._heavy_bytes - self._bytes[to]

        def fits(each: _Placed) -> bool:
            return each.size_bytes <= room and self._may_take(each, source, to)

        def rank(each: _Placed) -> tuple[int, float, RaftGroupId]:
            in_topic = self._of_topic[each.topic.name, to] - self._of_topic[each.topic.name, source]
            return in_topic, abs(each.size_bytes - ideal), each.partition.group

        if able := (yield from self._find(Reason.COUNT, source, to, fits)):
            self._move(min(able, key=rank), source, to, Reason.COUNT)
        return bool(able)

    def _by_bytes(self) -> _Steps:
        for source, to in self._pairs(self._bytes, HEAVY_BYTES):
            if self._bytes[source] <= self._heavy_bytes:
                break
            if self._bytes[to] < self._heavy_bytes and (yield from self._move_by_bytes(source, to)):
                return True
        return False

    def _move_by_bytes(self, source: NodeId, to: NodeId) -> _Steps:
        excess = self._bytes[source] - self._heavy_bytes
        half = (self._bytes[source] - self._bytes[to]) / 2
        room = max(half, self._heavy_bytes - self._bytes[to])

        def fits(each: _Placed) -> bool:
            return excess / 100 < each.size_bytes <= room and self._may_take(each, source, to)

        if able := (yield from self._find(Reason.BYTES, source, to, fits)):
            chosen = min(able, key=lambda each: (abs(each.size_bytes - half), each.partition.group))
            self._move(chosen, source, to, Reason.BYTES)
        return bool(able)

    def _by_leads(self) -> _Steps:
        for source, to in self._pairs(self._leads, 2):
            fits = partial(self._can_hand_over, source, to)
            if able := (yield from self._find(Reason.LEADER, source, to, fits)):
                in_topic = Counter(each.topic.name for each in able)
                chosen = max(able, key=lambda each: in_topic[each.topic.name])
                self._move(chosen, source, to, Reason.LEADER)
                return True
        return False

    def _can_hand_over(self, source: NodeId, to: NodeId, each: _Placed) -> bool:
        return each.nodes[0] == source and to in each.nodes and self._bucket.admits(each.topic, to)
