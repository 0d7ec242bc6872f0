"""Plans the moves that spread replicas and preferred leaders over the nodes; pure.

The aims have an order, and no move undoes an earlier one: racks, full disks, then the numbers and
the bytes of replicas, then leaders. Each move brings the cluster closer, so planning ends.

The planner works on a model of the cluster. It makes one move after another there, and returns the
difference between the model and the real placement. :mod:`.balance` carries that out.

1. Racks: spread the replicas of each partition over the racks.
2. Disks: move the largest replicas off each disk that is almost full.
3. Counts and bytes: move replicas from the nodes with most to the nodes with fewest.
4. Leaders: reorder replicas, until each node is the first replica, and so the preferred leader,
   of about the same number of partitions. This copies nothing.

A *pinned* partition was placed by an operator. It counts as load, but never moves.

The steps are generators, which yield nothing but the chance for other tasks to run. Their results
come back through ``yield from``: read ``able = yield from self._find(...)`` as a plain call.

Steps 3 and 4 have the same form. With 9, 6 and 3 replicas on the nodes A, B and C:

- ``_pairs`` proposes a source and a destination, the most unequal first: A to C, A to B, B to C.
- ``_find`` returns some replicas of the source that *fit*, which means that the move is allowed.
- The aim (``_by_count``) moves the best of them, which leaves 8, 6 and 4.
- ``_pursue`` repeats this until no aim finds a move, here at 6, 6 and 6.

Each worker counts as a node here. The workers of one *machine* share its disk.
"""

import math
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Final

from quorumlog.protocol.workers import machine_of
from quorumlog.server.metadata.bucket_access import ALL_NODES, BucketAccess
from quorumlog.server.metadata.capacity import descriptors_of
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.status.reports.usage import Usage
from quorumlog.server.status.room import margin_of
from quorumlog.types import NodeId, RaftGroupId

MAX_MOVES: Final = 1000
"""Partitions in one plan. The next plan has the rest."""

FULL: Final = 0.10
"""Replicas leave a disk of which less than this share is free."""
ROOM: Final = 0.15
"""Replicas go to a disk of which this share stays free."""
_SAME_SHARE: Final = 0.01
"""Disks count as equally full if their free shares differ by less than this."""

HEAVY: Final = 1.2
HEAVY_BYTES: Final = 256 * 1024 * 1024
"""A node is heavy if it exceeds the average by both. Less is not worth copying, and would make
replicas follow each growing segment."""

_SMALL_FACTOR: Final = 100
"""A replica is not worth moving if it is this many times smaller than the average on a full disk,
or than the excess of a heavy node."""

_EVENING_GAP: Final = 2
"""A move evens out two counts only if they differ by at least this. Otherwise it exchanges them."""

_PER_STEP: Final = 1000
"""Partitions that are looked at before other tasks may run."""
_COMPARED: Final = 200
"""A move is the best of this number of possible ones, so that its cost has a limit."""


class Reason(StrEnum):
    """The aim for which a partition moves. It is shown to operators."""

    RACK = "rack"
    DISK = "disk"
    COUNT = "count"
    BYTES = "bytes"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Move:
    """The planned reassignment of one partition.

    Attributes:
        target: the nodes of its replicas afterwards, the preferred leader first.
        size_bytes: the size of one replica.
    """

    topic: Topic
    partition: PartitionInfo
    target: tuple[NodeId, ...]
    reason: Reason
    size_bytes: int

    @property
    def copies(self) -> bool:
        """Whether a node gets a new replica. Otherwise only the preferred leader changes."""
        return set(self.target) != set(self.partition.replicas)


@dataclass(slots=True, eq=False)
class _Placed:
    """A partition in the planner's model. ``nodes`` has its replicas after the moves so far."""

    topic: Topic
    partition: PartitionInfo
    size_bytes: int
    nodes: list[NodeId]


_Steps = Generator[None, None, bool]
"""Yields where other tasks may run, and returns whether it has moved anything."""


class _Search:
    """A search among the replicas of one node for those that fit a move to another node.

    It continues where it has stopped, so that replicas which do not fit are looked at once, and not
    for each move.
    """

    def __init__(self, replicas: Sequence[_Placed]) -> None:
        self._rest = iter(replicas)
        """The replicas that have not been looked at."""
        self._found: list[_Placed] = []
        self.is_over = False
        """Whether all replicas were looked at, and none fits any more."""

    def find(self, fits: Callable[[_Placed], bool]) -> Generator[None, None, list[_Placed]]:
        """Return up to ``_COMPARED`` replicas that fit: earlier results that still do, and more."""
        yield
        self._found = found = [*filter(fits, self._found)]
        for number, placed in enumerate(self._rest if len(found) < _COMPARED else (), 1):
            if number % _PER_STEP == 0:
                yield
            if fits(placed):
                found.append(placed)
                if len(found) == _COMPARED:
                    break
        self.is_over = not found
        return found


class BalancePlanner:
    """The model of the cluster in which one plan is made. Call :meth:`plan` once."""

    def __init__(
        self,
        topics: Sequence[Topic],
        usage: Mapping[NodeId, Usage],
        racks: Mapping[NodeId, str],
        limits: Mapping[NodeId, int],
        bucket: BucketAccess = ALL_NODES,
    ) -> None:
        """Only the nodes in ``usage`` give and take replicas. ``limits`` are the file descriptors
        that nodes have for partitions. ``bucket`` tells which nodes can serve a topic that needs
        object storage. No partition may be moving."""
        self._topics = topics
        self._usage = usage
        self._nodes = sorted(usage)
        self._racks = racks
        self._bucket = bucket
        self._machines = {node: machine_of(node) for node in usage}
        self._movable: dict[NodeId, dict[RaftGroupId, _Placed]] = {node: {} for node in usage}
        # For each node in the model: its replicas, their bytes, the partitions of which it is the
        # preferred leader, and its replicas of each topic.
        self._count = Counter[NodeId]()
        self._bytes = Counter[NodeId]()
        self._leads = Counter[NodeId]()
        self._of_topic = Counter[tuple[str, NodeId]]()
        # What a node gives away is free only later, so it makes no room for other moves. By
        # machine, because its workers share a disk.
        self._taken_bytes = Counter[NodeId]()
        self._descriptors = dict(limits)
        """The file descriptors that each node has left."""
        self._heavy_bytes = 0.0
        """A node with more bytes is heavy."""
        self._moved: dict[RaftGroupId, tuple[_Placed, Reason]] = {}
        """The partitions that have moved, by Raft group, with the reason for their first move."""
        self._searches: dict[tuple[Reason, NodeId, NodeId], _Search] = {}
        """The searches so far, by aim, source and destination."""
        self._searched: dict[NodeId, list[_Placed]] = {}
        """The movable replicas of each node, as they were when the searches on that node began."""

    def plan(self) -> Generator[None, None, list[Move]]:
        """Yields where other tasks may run. Equal inputs give equal moves."""
        if len(self._nodes) < 2:
            return []
        movable = yield from self._load()
        yield from self._spread_over_racks(movable)
        for node in self._nodes:
            yield from self._relieve(node)
        yield from self._pursue(self._by_count, self._by_bytes)
        yield from self._pursue(self._by_leads)
        return [
            Move(placed.topic, placed.partition, tuple(placed.nodes), reason, placed.size_bytes)
            for placed, reason in self._moved.values()
            if tuple(placed.nodes) != placed.partition.replicas
        ]

    def _load(self) -> Generator[None, None, list[_Placed]]:
        """Fill the model with the real placement. Returns the partitions that are not pinned."""
        partitions = (
            (topic, partition) for topic in self._topics for partition in topic.partitions
        )
        movable = []
        for number, (topic, partition) in enumerate(partitions):
            if number % _PER_STEP == 0:
                yield
            placed = _Placed(topic, partition, self._size_of(partition), [*partition.replicas])
            self._leads[placed.nodes[0]] += 1
            for node in placed.nodes:
                self._note(placed, node, 1)
            if not partition.is_pinned:
                movable.append(placed)
        average = sum(self._bytes[node] for node in self._nodes) / len(self._nodes)
        self._heavy_bytes = max(average * HEAVY, average + HEAVY_BYTES)
        return movable

    def _size_of(self, partition: PartitionInfo) -> int:
        """The size of the largest replica, because a replica that is catching up is smaller."""
        reports = (self._usage[node] for node in partition.replicas if node in self._usage)
        return max((report.sizes.get(partition.group, 0) for report in reports), default=0)

    def _note(self, placed: _Placed, node: NodeId, change: int) -> None:
        """Count a replica that ``node`` gets (``change`` is 1) or gives away (-1)."""
        if change > 0 and node in self._descriptors:
            self._descriptors[node] -= descriptors_of(placed.topic.config)
        self._count[node] += change
        self._bytes[node] += change * placed.size_bytes
        self._of_topic[placed.topic.name, node] += change
        if node in self._movable and not placed.partition.is_pinned:
            if change > 0:
                self._movable[node][placed.partition.group] = placed
            else:
                del self._movable[node][placed.partition.group]

    # -- moving --------------------------------------------------------------------------------

    @property
    def _is_full(self) -> bool:
        """Whether the plan has as many moves as it may have."""
        return len(self._moved) >= MAX_MOVES

    def _move(self, placed: _Placed, source: NodeId, to: NodeId, reason: Reason) -> None:
        """Move a replica in the model. If ``to`` has one already, the two nodes change places."""
        self._leads[placed.nodes[0]] -= 1
        if to not in placed.nodes:
            self._note(placed, source, -1)
            self._note(placed, to, 1)
            self._taken_bytes[self._machines[to]] += placed.size_bytes
        # `to` takes the place of `source` in the list, and the reverse if both are in it.
        placed.nodes = [{source: to, to: source}.get(node, node) for node in placed.nodes]
        self._leads[placed.nodes[0]] += 1
        self._moved.setdefault(placed.partition.group, (placed, reason))

    def _may_take(self, placed: _Placed, source: NodeId, to: NodeId) -> bool:
        """Whether the node ``to`` may get the replica that ``source`` has now."""
        if to in placed.nodes or not self._bucket.admits(placed.topic, to):
            return False
        machine = self._machines[to]
        # Two replicas on workers of one machine would fail together.
        if machine != self._machines[source] and machine in map(machine_of, placed.nodes):
            return False
        if self._descriptors.get(to, math.inf) < descriptors_of(placed.topic.config):
            return False
        left = self._share_left(placed, to)
        # Nodes whose disks are equally full can still exchange small replicas.
        if left < min(ROOM, self._free_share(source) - _SAME_SHARE):
            return False
        if not self._keeps_margin(placed, to):
            return False
        # The move must not make the spread over the racks worse.
        is_same_rack = self._racks.get(to) == self._racks.get(source)
        return is_same_rack or self._in_rack(placed, to) < self._in_rack(placed, source)

    def _in_rack(self, placed: _Placed, node: NodeId) -> int:
        """The number of replicas in the rack of ``node``. Nodes without a rack share one."""
        rack = self._racks.get(node)
        return sum(self._racks.get(other) == rack for other in placed.nodes)

    def _free_share(self, node: NodeId, more_bytes: int = 0) -> float:
        """The share of the node's disk that is free, with ``more_bytes`` added to the free bytes. A
        node that has not reported its disk counts as empty."""
        space = self._usage[node].space
        if space is None or not space.total_bytes:
            return 1.0
        return (space.free_bytes + more_bytes) / space.total_bytes

    def _share_left(self, placed: _Placed, to: NodeId) -> float:
        """The share of the disk of ``to`` that is free after this move and the earlier ones."""
        return self._free_share(to, -self._taken_bytes[self._machines[to]] - placed.size_bytes)

    def _keeps_margin(self, placed: _Placed, to: NodeId) -> bool:
        """Whether the disk of ``to`` keeps the free margin that every copy has to leave.

        Otherwise the move would wait for room, and no further plan would be made.
        """
        space = self._usage[to].space
        if space is None:
            return True
        return self._share_left(placed, to) * space.total_bytes >= margin_of(
            space, placed.size_bytes
        )

    def _load_of(self, node: NodeId) -> tuple[int, int]:
        return self._count[node], self._bytes[node]

    # -- the aims ------------------------------------------------------------------------------

    def _spread_over_racks(self, movable: Sequence[_Placed]) -> Iterator[None]:
        """Step 1. A partition moves if one rack has two replicas more than another rack."""
        racks = {self._racks.get(node) for node in self._nodes}
        if len(racks) < 2:
            return
        for number, placed in enumerate(movable):
            if number % (_PER_STEP // 20) == 0:
                yield
            used = [self._racks.get(node) for node in placed.nodes]
            # Compare the rack with most replicas to that with fewest, which may have none.
            if max(map(used.count, used)) - min(map(used.count, racks)) < _EVENING_GAP:
                continue
            while not self._is_full:
                better = self._better_rack(placed)
                if better is None:
                    break
                source, to = better
                self._move(placed, source, to, Reason.RACK)

    def _better_rack(self, placed: _Placed) -> tuple[NodeId, NodeId] | None:
        """The source and the destination of a move to a rack with fewer replicas; or None."""
        sources = (
            node for node in placed.nodes if node in self._usage and self._in_rack(placed, node) > 1
        )
        for source in sorted(sources, key=self._load_of, reverse=True):
            for to in sorted(self._nodes, key=self._load_of):
                is_better = self._in_rack(placed, to) + 1 < self._in_rack(placed, source)
                if is_better and self._may_take(placed, source, to):
                    return source, to
        return None

    def _relieve(self, node: NodeId) -> Iterator[None]:
        """Step 2. If the disk of ``node`` is full, move its largest replicas until it has room."""
        if self._free_share(node) >= FULL:
            return
        freed_bytes = 0
        for placed in sorted(self._movable[node].values(), key=lambda placed: -placed.size_bytes):
            yield
            # Small replicas would move for nothing if other files fill the disk.
            is_small = placed.size_bytes * _SMALL_FACTOR < self._bytes[node] / max(
                self._count[node], 1
            )
            if self._is_full or is_small or self._free_share(node, freed_bytes) >= ROOM:
                return
            able = [
                to
                for to in self._nodes
                if self._may_take(placed, node, to) and self._share_left(placed, to) >= ROOM
            ]
            if able and placed.size_bytes:
                self._move(placed, node, min(able, key=self._bytes.__getitem__), Reason.DISK)
                freed_bytes += placed.size_bytes

    def _pursue(self, *aims: Callable[[], _Steps]) -> Iterator[None]:
        """Make moves for the first aim that has one. A move can make a replica fit that a search
        has passed, so this ends only when new searches find nothing."""
        are_searches_new = False
        while not self._is_full:
            for aim in aims:
                if (yield from aim()):
                    are_searches_new = False
                    break
            else:
                # No aim has found a move. That is final only if the searches have seen the model as
                # it is now. Otherwise they begin again.
                if are_searches_new or not self._searches:
                    return
                are_searches_new = True
                self._searches = {}
                self._searched = {}

    def _find(
        self, reason: Reason, source: NodeId, to: NodeId, fits: Callable[[_Placed], bool]
    ) -> Generator[None, None, list[_Placed]]:
        """Some replicas on ``source`` that fit."""
        if source not in self._searched:
            self._searched[source] = [*self._movable[source].values()]
        search = self._searches.get((reason, source, to))
        if search is None:
            search = self._searches[reason, source, to] = _Search(self._searched[source])
        if search.is_over:
            return []
        return (yield from search.find(lambda placed: source in placed.nodes and fits(placed)))

    def _pairs(self, load: Mapping[NodeId, int], gap: int) -> Iterator[tuple[NodeId, NodeId]]:
        """The nodes whose loads differ by at least ``gap``, the largest and the smallest first."""
        ordered = sorted(self._nodes, key=load.__getitem__)
        for source in reversed(ordered):
            yield from ((source, to) for to in ordered if load[source] - load[to] >= gap)

    def _by_count(self) -> _Steps:
        """Step 3. Make one move that evens out the numbers of replicas, if there is one."""
        for source, to in self._pairs(self._count, _EVENING_GAP):
            if (yield from self._move_by_count(source, to)):
                return True
        return False

    def _move_by_count(self, source: NodeId, to: NodeId) -> _Steps:
        # With this size, the bytes become even together with the numbers.
        ideal = (self._bytes[source] - self._bytes[to]) / (self._count[source] - self._count[to])
        # The move must not make `to` heavy, or `_by_bytes` could undo it.
        room = self._heavy_bytes - self._bytes[to]

        def fits(placed: _Placed) -> bool:
            return placed.size_bytes <= room and self._may_take(placed, source, to)

        def rank(placed: _Placed) -> tuple[int, float, RaftGroupId]:
            # Prefer a topic of which `to` has few replicas, so that each topic is spread too.
            in_topic = (
                self._of_topic[placed.topic.name, to] - self._of_topic[placed.topic.name, source]
            )
            return in_topic, abs(placed.size_bytes - ideal), placed.partition.group

        if able := (yield from self._find(Reason.COUNT, source, to, fits)):
            self._move(min(able, key=rank), source, to, Reason.COUNT)
        return bool(able)

    def _by_bytes(self) -> _Steps:
        """Step 3. Make one move from a heavy node to a lighter one, if there is one."""
        for source, to in self._pairs(self._bytes, HEAVY_BYTES):
            if self._bytes[source] <= self._heavy_bytes:
                break
            if self._bytes[to] < self._heavy_bytes and (yield from self._move_by_bytes(source, to)):
                return True
        return False

    def _move_by_bytes(self, source: NodeId, to: NodeId) -> _Steps:
        excess = self._bytes[source] - self._heavy_bytes
        # A replica of this size would make the two nodes equal.
        half = (self._bytes[source] - self._bytes[to]) / 2
        # `to` may become heavy too, but then no heavier than `source` remains.
        room = max(half, self._heavy_bytes - self._bytes[to])

        def fits(placed: _Placed) -> bool:
            is_worth_moving = placed.size_bytes > excess / _SMALL_FACTOR
            return (
                is_worth_moving and placed.size_bytes <= room and self._may_take(placed, source, to)
            )

        if able := (yield from self._find(Reason.BYTES, source, to, fits)):
            chosen = min(
                able, key=lambda placed: (abs(placed.size_bytes - half), placed.partition.group)
            )
            self._move(chosen, source, to, Reason.BYTES)
        return bool(able)

    def _by_leads(self) -> _Steps:
        """Step 4. Give one partition a preferred leader that has fewer of them, if possible."""
        for source, to in self._pairs(self._leads, _EVENING_GAP):
            fits = partial(self._can_hand_over, source, to)
            if able := (yield from self._find(Reason.LEADER, source, to, fits)):
                # Take the topic with most such partitions, so that its leaders are spread too.
                in_topic = Counter(placed.topic.name for placed in able)
                chosen = max(able, key=lambda placed: in_topic[placed.topic.name])
                self._move(chosen, source, to, Reason.LEADER)
                return True
        return False

    def _can_hand_over(self, source: NodeId, to: NodeId, placed: _Placed) -> bool:
        return (
            placed.nodes[0] == source
            and to in placed.nodes
            and self._bucket.admits(placed.topic, to)
        )
