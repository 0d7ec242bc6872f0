"""Places the replicas of new partitions, and records reassignments of existing ones; pure.

Every node calls this module when it applies a command of the metadata (``state.py``), so equal
inputs must give equal results. ``admin/`` also calls it, to check a command in advance.
The ``target`` of a partition is its replicas after the present reassignment, if there is one.

A reassignment begins with a command that names the new nodes (``pending_replicas``). The leader of
the partition then changes its Raft group's members, and reports when the final configuration is
committed. Another command may replace a reassignment that is not complete. The nodes of the earlier
one may already be members, so they keep their data until the report (``superseded_replicas``).

Each worker of a machine has a ``NodeId``. Worker 0 has the id of the machine, and the others are
further workers. No two replicas of a partition are on workers of one machine. During a move
between two such workers, one is among the old voters and the other among the new ones, so the
machine still has one vote in each majority.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final

from quorumlog._base.quoting import command_line
from quorumlog.errors import InvalidArgument, InvariantViolation, UnsafeChange
from quorumlog.protocol.workers import is_part_of, machine_of, machines_of
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.types import NodeId

Racks = Mapping[NodeId, str]
NO_RACKS: Final[Racks] = MappingProxyType({})


@dataclass(slots=True)
class Load:
    """The number of partitions for each node: as a replica, and as the preferred leader."""

    replicas: dict[NodeId, int] = field(default_factory=dict)
    leaders: dict[NodeId, int] = field(default_factory=dict)

    def add(self, replicas: Sequence[NodeId], count: int = 1) -> None:
        """Count a partition, or with -1 remove it. Its first replica is the preferred leader."""
        self.leaders[replicas[0]] = self.leaders.get(replicas[0], 0) + count
        for node in replicas:
            self.replicas[node] = self.replicas.get(node, 0) + count


def within_reach(
    candidates: Sequence[NodeId], unreachable: Container[NodeId], replicas: int
) -> list[NodeId]:
    """The ``candidates`` that clients can reach, or all if these are too few machines."""
    reachable = [node for node in candidates if node not in unreachable]
    return reachable if len(machines_of(reachable)) >= replicas else list(candidates)


def apart_from(kept: Iterable[NodeId], candidates: Iterable[NodeId]) -> list[NodeId]:
    """The ``candidates`` on other machines than ``kept``."""
    taken = machines_of(kept)
    return [node for node in candidates if machine_of(node) not in taken]


def _spread(
    kept: Sequence[NodeId], preferred: Sequence[NodeId], count: int, racks: Racks
) -> list[NodeId]:
    """Up to ``count`` nodes to join ``kept``: each time the first of the ``preferred`` ones in a
    rack with the fewest replicas, on another machine. Nodes without a rack share one."""
    taken = machines_of(kept)
    chosen: list[NodeId] = []
    # The first preferred node of each free machine.
    left: list[NodeId] = []
    for node in preferred:
        if not racks and len(left) == count:
            break
        if (machine := machine_of(node)) not in taken:
            taken.add(machine)
            left.append(node)
    if not racks:
        return left
    in_rack = Counter(map(racks.get, kept))
    while left and len(chosen) < count:
        best = min(left, key=lambda node: in_rack[racks.get(node)])
        left.remove(best)
        chosen.append(best)
        in_rack[racks.get(best)] += 1
    return chosen


def place(
    partitions: int,
    replicas: int,
    candidates: Iterable[NodeId],
    load: Load,
    racks: Racks = NO_RACKS,
) -> list[tuple[NodeId, ...]]:
    """Choose the replicas of ``partitions`` new partitions, and add them to ``load``.

    The preferred leader comes first: it is the candidate that leads the fewest partitions. The
    followers are in other racks if possible, and then the candidates with the fewest replicas.
    Among equally loaded nodes, the next ones after the leader in the order of their ids are chosen,
    so that different leaders have different followers. Equal inputs give equal results, whatever
    the order of ``candidates``. The cost is partitions x candidates.
    """
    nodes = sorted(set(candidates))
    machines = len(machines_of(nodes))
    if not 1 <= replicas <= machines:
        raise InvariantViolation(f"{replicas} replicas cannot be placed on {machines} nodes")
    placed: list[tuple[NodeId, ...]] = []
    for _ in range(partitions):
        leader_at = min(
            range(len(nodes)),
            key=lambda at: (load.leaders.get(nodes[at], 0), load.replicas.get(nodes[at], 0)),
        )
        others = nodes[leader_at + 1 :] + nodes[:leader_at]
        # sort() is stable: equally loaded nodes remain in the order that begins after the leader.
        others.sort(key=lambda node: load.replicas.get(node, 0))
        chosen = (nodes[leader_at], *_spread([nodes[leader_at]], others, replicas - 1, racks))
        load.add(chosen)
        placed.append(chosen)
    return placed


Reassignment = tuple[Topic, PartitionInfo, tuple[NodeId, ...]]
"""A partition and the nodes that its replicas move to."""


def reassigned(partition: PartitionInfo, target: Sequence[NodeId], index: int) -> PartitionInfo:
    """``partition`` after the command at ``index`` assigned its replicas to ``target``.

    Raises:
        InvalidArgument: ``target`` is empty, or names a machine twice.
    """
    if not target:
        raise InvalidArgument("a partition must have at least 1 replica, not 0")
    if len(machines_of(target)) != len(target):
        raise InvalidArgument(
            f"the replicas of a partition must be on different nodes, not {', '.join(target)}"
        )
    target = tuple(target)
    if set(target) == set(partition.target):
        # The nodes are the same, so no replica moves. Only the preferred leader may change.
        if partition.pending_replicas:
            return replace(partition, pending_replicas=target)
        return replace(partition, replicas=target)
    # Without pending replicas there are no superseded ones either.
    superseded = {*partition.superseded_replicas, *partition.pending_replicas}
    return replace(
        partition,
        pending_replicas=target,
        superseded_replicas=tuple(sorted(superseded - {*target, *partition.replicas})),
        reassignment_index=index,
    )


def with_reported_config(
    partition: PartitionInfo,
    reassignment_index: int,
    replicas: Iterable[NodeId],
    config_index: int,
) -> PartitionInfo:
    """``partition`` after its leader has reported the committed configuration.

    ``reassignment_index`` is that of the command in the log of the metadata. ``config_index`` is
    that of the configuration in the partition's own log.

    The report has no effect if another reassignment began after the reported one. ``config_index``
    may be equal to the one reported before: the reassignments in between changed no member.
    """
    is_current = reassignment_index == partition.reassignment_index
    if not is_current or set(replicas) != set(partition.target):
        return partition
    if config_index < partition.config_index:
        return partition
    return replace(
        partition,
        replicas=partition.target,
        pending_replicas=(),
        superseded_replicas=(),
        config_index=config_index,
    )


def load_of(topics: Iterable[Topic]) -> Load:
    """The load of every node after all pending reassignments."""
    load = Load()
    for topic in topics:
        for partition in topic.partitions:
            load.add(partition.target)
    return load


def replicas_needed(partitions: Iterable[tuple[Topic, PartitionInfo]]) -> int:
    """The largest number of replicas of one of ``partitions``; 1 if there are none."""
    return max((len(partition.target) for _, partition in partitions), default=1)


PickNode = Callable[[PartitionInfo, Sequence[NodeId]], NodeId]
"""Chooses the node of a new replica among those in equally good racks, which are in the order of
their load."""


def pick_first(partition: PartitionInfo, nodes: Sequence[NodeId]) -> NodeId:
    """The choice without knowledge of the disks."""
    return nodes[0]


def evacuation(
    topics: Sequence[Topic],
    node: NodeId,
    eligible: Iterable[NodeId],
    replacement: NodeId | None,
    racks: Racks = NO_RACKS,
    successors: Callable[[Topic, list[NodeId]], list[NodeId]] = lambda topic, nodes: nodes,
    pick: PickNode = pick_first,
) -> list[Reassignment]:
    """The reassignments that move all replicas off ``node``: a machine, or one further worker.

    A replica moves to ``replacement``, if that is given and has no replica of the partition yet.
    Otherwise it stays on its machine if it can, or moves to the eligible node with the fewest
    replicas, if possible in another rack than the other replicas. The other replicas do not move.

    ``successors`` returns those of the free nodes that suit a topic: a topic in object storage
    needs nodes that can read the bucket. ``pick`` can prefer nodes with room on their disks. Only
    ``admin/cluster.py`` passes these two, before it proposes a command.

    Raises:
        UnsafeChange: every eligible node already has a replica of a partition.
    """
    load = load_of(topics)
    candidates = sorted(other for other in set(eligible) if not is_part_of(other, node))
    preferred = [
        other for other in candidates if is_part_of(other, replacement or machine_of(node))
    ]
    if replacement is not None and not preferred:
        preferred = [replacement]
    others = [other for other in candidates if other not in preferred]
    reassignments: list[Reassignment] = []
    for topic in topics:
        for partition in topic.partitions:
            target = partition.target
            kept = [other for other in target if not is_part_of(other, node)]
            if len(kept) == len(target):
                continue
            first_choice = apart_from(kept, preferred)
            able = successors(topic, [*first_choice, *apart_from(kept, others)])
            free = [other for other in able if other in first_choice] or able
            if not free:
                fewer = max(1, len(target) - 1)
                command = command_line("quorumlog topic alter {} --replicas {}", topic.name, fewer)
                raise UnsafeChange(
                    f"{topic.name}/{partition.partition} has {len(target)} replicas and no other "
                    "live node can take one of them: start another node, or reduce the number "
                    f"of replicas with `{command}`"
                )
            free.sort(key=lambda other: load.replicas.get(other, 0))
            # The racks come first. `pick` chooses only among the nodes in equally good racks.
            [best] = _spread(kept, free, 1, racks)
            in_rack = Counter(map(racks.get, kept))
            as_good = [
                candidate
                for candidate in free
                if in_rack[racks.get(candidate)] == in_rack[racks.get(best)]
            ]
            successor = pick(partition, [best, *as_good])
            new_target = tuple(other if other in kept else successor for other in target)
            load.replicas[successor] = load.replicas.get(successor, 0) + 1
            reassignments.append((topic, partition, new_target))
    return reassignments


def resized(
    topics: Sequence[Topic],
    topic: Topic,
    replicas: int,
    eligible: Iterable[NodeId],
    racks: Racks = NO_RACKS,
) -> list[Reassignment]:
    """The reassignments that give every partition of ``topic`` the new number of replicas.

    New replicas go to the eligible nodes with the fewest replicas. Superfluous replicas are removed
    first from nodes that are not eligible, then from the end of the partition's list.

    Raises:
        InvalidArgument: there are not enough nodes.
    """
    load = load_of(topics)
    candidates = sorted(set(eligible))
    reassignments: list[Reassignment] = []
    for partition in topic.partitions:
        target = partition.target
        free = sorted(
            (node for node in candidates if node not in target),
            key=lambda node: load.replicas.get(node, 0),
        )
        added = _spread(target, free, max(0, replicas - len(target)), racks)
        kept = sorted(target, key=lambda node: node not in candidates)[:replicas]
        new_target = (*(node for node in target if node in kept), *added)
        if len(new_target) < replicas:
            raise InvalidArgument(
                f"{replicas} replicas of {topic.name}/{partition.partition} need {replicas} live "
                f"nodes, but only {len(new_target)} can take one: start more nodes"
            )
        for node in added:
            load.replicas[node] = load.replicas.get(node, 0) + 1
        if set(new_target) != set(target):
            reassignments.append((topic, partition, new_target))
    return reassignments
