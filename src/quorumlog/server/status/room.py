"""Tells which moves of replicas do not fit on the disks that they go to.

A move copies a whole replica to a new node, and could fill that node's disk. So a move waits unless
the free space is enough for its own bytes, for the bytes that are *promised* to earlier moves, and
for a *margin* that other writes need. The code does no input or output.

All leaders apply this to the same metadata and the same reports. So they agree on which moves get
the room of a disk, and no node has to store a reservation.

``control/placement/move_room.py`` uses :attr:`DiskRoom.shortages` to make moves wait. Code that
chooses nodes for new replicas uses :meth:`DiskRoom.pick`. A *report* (``Usage``) tells the free
space of a node and the sizes of its replicas. The ``pending_replicas`` of a partition are its nodes
after the move. ``admin/cluster.py`` also reads ``shortages``, to refuse an operator's move.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from quorumlog._base.ports import Space
from quorumlog.log.segments.segment import DATA_START
from quorumlog.protocol.workers import machine_of
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.reports.usage import Usage
from quorumlog.types import NodeId, RaftGroupId

_MIB: Final = 1024 * 1024

_MARGIN_DIVISOR: Final = 8
_MAX_MARGIN_BYTES: Final = 1024 * _MIB
_MARGIN_IN_REPLICAS: Final = 16
_SMALL_REPLICA_MARGIN_BYTES: Final = 128 * _MIB


def margin_of(space: Space, replica_bytes: int) -> int:
    """The bytes that the move of a replica must leave free for other writes, if it is to begin.

    That is an eighth of the disk, and at most 1 GiB. A small replica needs only 16 times its size,
    or 128 MiB if that is more. It hardly fills the disk, and its partition may need a repair."""
    for_replica = max(_MARGIN_IN_REPLICAS * replica_bytes, _SMALL_REPLICA_MARGIN_BYTES)
    return min(space.total_bytes // _MARGIN_DIVISOR, _MAX_MARGIN_BYTES, for_replica)


class Shortage(NamedTuple):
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


class DiskRoom:
    """One allocation of the free space of all disks to moves. A node without a report is not
    checked.

    Moves that are copying get the room first, then the others in the order of their commands. A
    move that does not fit takes no room, so it does not hold up smaller ones. What a disk gives
    away is not counted, because it becomes free only after the copy.

    Attributes:
        shortages: the ``moving`` partitions that have to wait.
    """

    def __init__(self, moving: Iterable[PartitionInfo], reports: Mapping[NodeId, Usage]) -> None:
        self.shortages: dict[RaftGroupId, Shortage] = {}
        self._reports = reports
        self._promised = Counter[NodeId]()
        """By machine, because its workers share a disk."""
        for partition in sorted(moving, key=self._precedence):
            self._admit(partition)

    def pick(self, partition: PartitionInfo, nodes: Sequence[NodeId]) -> NodeId:
        """The first of ``nodes`` that has room for a further replica of ``partition``, which then
        takes that room. If none has, it is the first one, and the move will wait."""
        for node in nodes:
            if self._shortage_of(partition, node, is_copying=False) is None:
                self._promise(partition, node)
                return node
        return nodes[0]

    def _precedence(self, partition: PartitionInfo) -> tuple[bool, int, RaftGroupId]:
        return not self._is_copying(partition), partition.reassignment_index, partition.group

    def _admit(self, partition: PartitionInfo) -> None:
        receivers, is_copying = receivers_of(partition), self._is_copying(partition)
        for node in receivers:
            shortage = self._shortage_of(partition, node, is_copying=is_copying)
            if shortage is not None:
                self.shortages[partition.group] = shortage
                return
        for node in receivers:
            self._promise(partition, node)

    def _promise(self, partition: PartitionInfo, node: NodeId) -> None:
        if node in self._reports:
            self._promised[machine_of(node)] += self._rest_of(partition, node)

    def _shortage_of(
        self, partition: PartitionInfo, node: NodeId, *, is_copying: bool
    ) -> Shortage | None:
        report = self._reports.get(node)
        if report is None or report.space is None:
            return None
        margin_bytes = margin_of(report.space, self._size_of(partition))
        if is_copying:
            # Otherwise a move that has just fitted would stop and begin with each small change.
            margin_bytes //= 2
        needed_bytes, free_bytes = self._rest_of(partition, node), report.space.free_bytes
        promised_bytes = self._promised[machine_of(node)]
        if needed_bytes + promised_bytes + margin_bytes <= free_bytes:
            return None
        return Shortage(node, needed_bytes, promised_bytes, margin_bytes, free_bytes)

    def _is_copying(self, partition: PartitionInfo) -> bool:
        """Whether a new replica has more than the header of its first segment."""
        return any(
            self._reports[node].sizes.get(partition.group, 0) > DATA_START
            for node in receivers_of(partition)
            if node in self._reports
        )

    def _size_of(self, partition: PartitionInfo) -> int:
        """The bytes of its largest replica."""
        reports = (self._reports[node] for node in partition.holders if node in self._reports)
        return max((report.bytes_of(partition.group) for report in reports), default=0)

    def _rest_of(self, partition: PartitionInfo, node: NodeId) -> int:
        """The bytes by which the new replica on ``node`` will grow."""
        return max(self._size_of(partition) - self._reports[node].bytes_of(partition.group), 0)


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / _MIB:,.1f} MiB"
