"""Tells which moves of replicas do not fit on the disks that they go to; pure (decision 0074).

All leaders apply this to the same metadata and the same reports. So they agree on which moves get
the room of a disk, and no node has to store a reservation.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from quorumlog.broker.metadata.model import PartitionInfo
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.broker.reports.usage import Usage
from quorumlog.broker.status.safety import names_of
from quorumlog.log.segment import DATA_START
from quorumlog.ports import Space
from quorumlog.protocol.workers import machine_of
from quorumlog.types import GroupId, NodeId

_MIB: Final = 1024 * 1024

_MARGIN_DIVISOR: Final = 8
_MAX_MARGIN_BYTES: Final = 1024 * _MIB


def margin_of(space: Space) -> int:
    """The bytes that a move must leave free for other writes, if it is to begin."""
    return min(space.total_bytes // _MARGIN_DIVISOR, _MAX_MARGIN_BYTES)


@dataclass(frozen=True, slots=True)
class Shortage:
    """The disk of ``node`` has no room for a new replica.

    Attributes:
        needed_bytes: what the replica has yet to copy, with its key index.
        promised_bytes: the same for the moves to this disk that take precedence.
        margin_bytes: what has to stay free.
    """

    node: NodeId
    needed_bytes: int
    promised_bytes: int
    margin_bytes: int
    free_bytes: int

    def describe(self, metadata: MetadataState) -> str:
        text = (
            f"it needs {_mib(self.needed_bytes)} on {names_of(metadata, [self.node])}, whose disk "
            f"has {_mib(self.free_bytes)} free and keeps {_mib(self.margin_bytes)} for other writes"
        )
        if self.promised_bytes:
            text += f" and {_mib(self.promised_bytes)} for other moves"
        return text


def moving_partitions(metadata: MetadataState) -> list[PartitionInfo]:
    """The partitions that are getting a new replica."""
    return [
        partition
        for topic in metadata.topics()
        for partition in topic.partitions
        if partition.pending_replicas and receivers_of(partition)
    ]


def receivers_of(partition: PartitionInfo) -> list[NodeId]:
    """The nodes that have to copy the partition."""
    return [node for node in partition.pending_replicas if node not in partition.replicas]


def find_shortages(
    moving: Iterable[PartitionInfo], reports: Mapping[NodeId, Usage]
) -> dict[GroupId, Shortage]:
    """The ``moving`` partitions that have to wait. A node without a report is not checked.

    Moves that are copying get the room first, then the others in the order of their commands. A
    move that does not fit takes no room, so it does not hold up smaller ones. What a disk gives
    away is not counted, because it becomes free only after the copy.
    """

    def precedence(partition: PartitionInfo) -> tuple[bool, int, GroupId]:
        return not _is_copying(partition, reports), partition.reassignment_index, partition.group

    # By machine, because its workers share a disk.
    promised = Counter[NodeId]()
    shortages: dict[GroupId, Shortage] = {}
    for partition in sorted(moving, key=precedence):
        needs = _needs_of(partition, reports)
        shortage = _first_shortage(needs, promised, reports, _is_copying(partition, reports))
        if shortage is not None:
            shortages[partition.group] = shortage
            continue
        for node, needed_bytes in needs.items():
            promised[machine_of(node)] += needed_bytes
    return shortages


def _is_copying(partition: PartitionInfo, reports: Mapping[NodeId, Usage]) -> bool:
    """Whether a new replica has more than the header of its first segment."""
    return any(
        reports[node].sizes.get(partition.group, 0) > DATA_START
        for node in receivers_of(partition)
        if node in reports
    )


def _needs_of(partition: PartitionInfo, reports: Mapping[NodeId, Usage]) -> dict[NodeId, int]:
    """The bytes by which each new replica will grow."""
    present = {
        node: reports[node].bytes_of(partition.group)
        for node in partition.holders
        if node in reports
    }
    whole_bytes = max(present.values(), default=0)
    return {
        node: whole_bytes - present[node] for node in receivers_of(partition) if node in present
    }


def _first_shortage(
    needs: Mapping[NodeId, int],
    promised: Counter[NodeId],
    reports: Mapping[NodeId, Usage],
    is_copying: bool,
) -> Shortage | None:
    for node, needed_bytes in needs.items():
        space = reports[node].space
        if space is None:
            continue
        margin_bytes = margin_of(space)
        if is_copying:
            # Otherwise a move that has just fitted would stop and begin with each small change.
            margin_bytes //= 2
        promised_bytes = promised[machine_of(node)]
        if needed_bytes + promised_bytes + margin_bytes > space.free_bytes:
            return Shortage(node, needed_bytes, promised_bytes, margin_bytes, space.free_bytes)
    return None


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / _MIB:,.1f} MiB"
