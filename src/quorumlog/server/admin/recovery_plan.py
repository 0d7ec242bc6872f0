"""Decides whether a partition has lost its majority, and from which copy it can continue; pure.

A *copy* is what a node that is up reports of its replica. A copy that ``is_recovering`` has lost
batches that it had acknowledged: it cannot lead, but it may still be the best one. The *holders*
of a partition are its replicas and the targets of its moves.

A copy that was resyncing counts with what its quarantined directories add to its log, because the
takeover appends that. It may then have missing offsets.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from quorumlog._base.quoting import command_line
from quorumlog.log.config import FSYNC_ALWAYS
from quorumlog.protocol.workers import machine_of
from quorumlog.replication.catch_up.generations import MAX_NUMBER, Generation, Loss, is_left_behind
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.quorum import Tally, Vote, tally
from quorumlog.server.control.takeovers import ordered_generation
from quorumlog.server.metadata.model import MembershipStatus, PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.reports.copies import Copy
from quorumlog.server.status.safety import argument_for
from quorumlog.types import NodeId


@dataclass(frozen=True, slots=True)
class Step:
    """The plan for one partition without a majority.

    Attributes:
        down: its holders that do not respond.
        node: the node that continues it.
        copy: the best copy, if there is one.
        obstacle: why it cannot be recovered now, with the way out. Then there is no ``generation``.
        unused: the other copies that reach further than ``copy``, but have fewer records.
        sets_loss_guard: records may be lost.
    """

    topic: Topic
    partition: PartitionInfo
    down: tuple[NodeId, ...]
    node: NodeId | None = None
    copy: Copy | None = None
    generation: Generation | None = None
    obstacle: str = ""
    sets_loss_guard: bool = False
    unused: Mapping[NodeId, Copy] = field(default_factory=dict)


class Planner:
    """The decisions of one survey."""

    def __init__(
        self, metadata: MetadataState, up: Collection[NodeId], *, allow_missing: bool
    ) -> None:
        """``allow_missing`` gives up closed replicas, and partitions without a copy."""
        self._metadata = metadata
        self._up = up
        self._allow_missing = allow_missing

    def step_for(
        self,
        topic: Topic,
        partition: PartitionInfo,
        reported: Mapping[NodeId, Copy],
        spare: Sequence[NodeId],
    ) -> Step | None:
        """None: the partition has a leader, or can elect one.

        Args:
            reported: the reports of its holders.
            spare: the nodes that could begin it empty.
        """
        copies = {node: copy for node, copy in reported.items() if not copy.closed}
        if _can_have_leader(partition, copies):
            return None
        down = tuple(node for node in partition.holders if node not in self._up)
        if obstacle := self._unusable_holder(topic, partition, reported):
            return Step(topic, partition, down, obstacle=obstacle)
        node = _best(copies)
        if node is None or _loss(topic, partition, copies, copies[node]) is not Loss.NOTHING:
            copies = {each: _with_quarantined(copy) for each, copy in copies.items()}
            node = _best(copies)
        loss = Loss.EVERYTHING if node is None else _loss(topic, partition, copies, copies[node])
        if loss is Loss.EVERYTHING:
            # Not on a node with a closed replica, if possible: its disk may be the cause.
            nodes = [each for each in spare if each not in reported] or spare
            node = nodes[partition.group % len(nodes)] if nodes else None
        generation = Generation.after(
            max((copy.term for copy in copies.values()), default=0),
            max([partition.config_index, *(copy.last_index for copy in copies.values())]),
            loss,
        )
        if obstacle := self._obstacle(topic, partition, node, generation):
            return Step(topic, partition, down, obstacle=obstacle)
        copy = None if node is None or loss is Loss.EVERYTHING else copies[node]
        unused = {
            each: other
            for each, other in copies.items()
            if copy and other.quarantined.directory and _end_of(other) > _end_of(copy)
        }
        return Step(
            topic,
            partition,
            down,
            node,
            copy,
            generation,
            sets_loss_guard=loss is not Loss.NOTHING,
            unused=unused,
        )

    def _unusable_holder(
        self, topic: Topic, partition: PartitionInfo, reported: Mapping[NodeId, Copy]
    ) -> str:
        """A replica on a node that is up may bring the majority back, or be the best copy."""
        ordered = ordered_generation(partition)
        for node in filter(self._up.__contains__, partition.holders):
            name, copy = names_of(self._metadata, [node]), reported.get(node)
            if copy is None:
                return f"{name} is opening its replica: try again in a moment"
            if copy.closed and not self._allow_missing:
                return (
                    f"the replica on {name} is closed ({copy.closed}): correct that and restart "
                    f"{name}, or give this replica up with {_allowing_missing(topic)}"
                )
            if copy.quarantined.is_reading:
                return f"{name} is reading its quarantined files: try again in a moment"
            if copy.quarantined.error:
                return (
                    f"{name} cannot read its quarantined files ({copy.quarantined.error}): correct "
                    "that, or move them out of its data directory"
                )
            is_chosen = node in partition.replicas and not copy.closed
            if is_chosen and ordered is not None and copy.term < ordered.first_term:
                return f"{name} is recovering it: try again in a moment"
        return ""

    def _obstacle(
        self, topic: Topic, partition: PartitionInfo, node: NodeId | None, generation: Generation
    ) -> str:
        if generation.loss is Loss.EVERYTHING and not self._allow_missing:
            return (
                "no node that is up has a copy. Start one of its nodes, or continue it without its "
                f"records with {_allowing_missing(topic)}"
            )
        if node is None:
            return "no node that is up can take a replica: start another node"
        if generation.number > MAX_NUMBER:
            return "it has been recovered too often: copy the topic, and delete it"
        info = self._metadata.node(node)
        is_active = info is None or info.status is MembershipStatus.ACTIVE
        if not is_active and node not in partition.target:
            return (
                f"the best copy is on {names_of(self._metadata, [node])}, which is giving up its "
                "replicas: first run `quorumlog cluster drain "
                f"{argument_for(self._metadata, machine_of(node))} --undo`"
            )
        return ""


def _allowing_missing(topic: Topic) -> str:
    command = command_line("quorumlog cluster recover-partitions {} --allow-missing", topic.name)
    return f"`{command}`"


def _end_of(copy: Copy) -> tuple[int, int]:
    """These compare as Raft compares logs (§5.4.1)."""
    return copy.last_term, copy.last_index


def _with_quarantined(copy: Copy) -> Copy:
    """``copy`` as a takeover would leave it."""
    more = copy.quarantined
    if not more.directory:
        return copy
    joined = Copy()
    joined.CopyFrom(copy)
    joined.last_term, joined.last_index = more.last_term, more.last_index
    joined.end_offset, joined.last_write_ms = more.end_offset, more.last_write_ms
    return joined


def _best(copies: Mapping[NodeId, Copy]) -> NodeId | None:
    """The copy that reaches furthest without missing offsets, unless another one has more records
    in spite of them."""

    def rank(node: NodeId) -> tuple[tuple[int, int], bool]:
        copy, more = copies[node], copies[node].quarantined
        is_joined = more.directory and more.last_index == copy.last_index
        end = (more.whole_term, more.whole_index) if is_joined else _end_of(copy)
        return end, not copy.is_recovering

    def records(node: NodeId) -> int:
        return copies[node].end_offset - copies[node].quarantined.missing_offsets

    best = max(sorted(copies), key=rank, default=None)
    if best is None:
        return None
    further = [node for node in sorted(copies) if _end_of(copies[node]) > _end_of(copies[best])]
    return max([best, *further], key=records)


def _electorates(copy: Copy) -> list[set[str]]:
    """The sets of which a decision needs a majority. A copy without a configuration has one that
    is empty."""
    return [set(copy.voters), *([set(copy.outgoing)] if copy.outgoing else [])]


def _can_have_leader(partition: PartitionInfo, copies: Mapping[NodeId, Copy]) -> bool:
    for candidate in copies.values():
        is_old = is_left_behind(candidate.term, candidate.last_index, partition.config_index)
        if candidate.is_recovering or is_old:
            continue
        votes = {
            node: Vote.WEAK if copy.is_recovering else Vote.GRANTED
            for node, copy in copies.items()
            if _end_of(copy) <= _end_of(candidate)
        }
        members = Members(
            tuple(map(NodeId, candidate.voters)), outgoing=tuple(map(NodeId, candidate.outgoing))
        )
        if candidate.is_leader or tally(members, votes) is Tally.WON:
            return True
    return False


def _loss(
    topic: Topic, partition: PartitionInfo, copies: Mapping[NodeId, Copy], best: Copy
) -> Loss:
    """Nothing is lost if every majority includes an intact copy, as with one of two replicas."""
    intact = {node for node, copy in copies.items() if not copy.is_recovering}
    is_current = not best.is_recovering and best.last_index >= partition.config_index
    is_in_every_majority = all(
        voters and 2 * len(intact & voters) >= len(voters) for voters in _electorates(best)
    )
    if is_current and is_in_every_majority and topic.config.fsync == FSYNC_ALWAYS:
        return Loss.NOTHING
    return Loss.NEWEST if best.last_index else Loss.EVERYTHING
