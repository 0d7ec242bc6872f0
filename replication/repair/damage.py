"""What a node knows of the damage in its replicas, as values for readers and for the status."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum

from quorumlog.errors import Corrupt, StorageError, Unavailable
from quorumlog.log.format.batch import BatchHeader
from quorumlog.types import NodeId, RaftGroupId


class Outlook(Enum):
    """Why batches are not repaired."""

    LOST = "lost"
    """Every other member has answered, and none has a copy."""
    SILENT = "silent"
    """The members that have answered have no copy, but others may."""
    DELAYED = "delayed"
    """A copy exists, but cannot be used or written now."""


@dataclass(frozen=True, slots=True)
class Damage:
    """Consecutive batches that a replica cannot read, and has not been able to repair.

    Attributes:
        place: the bytes of the hole in the file ``path``.
        header: the stored header, if this is one batch whose header is intact.
        silent: the members that have not answered.
        obstacle: why the repair is delayed.
    """

    path: str
    place: range
    indexes: range
    offsets: range
    outlook: Outlook
    header: BatchHeader | None = None
    is_unreadable: bool = False
    silent: tuple[NodeId, ...] = ()
    obstacle: str = ""

    @property
    def is_whole_file(self) -> bool:
        """The segment is missing, or has no usable header."""
        return self.place.start == 0

    def error(self, way_out: str) -> StorageError | Unavailable:
        """The error for a reader that needs these batches."""
        what = describe(self.indexes, self.offsets)
        if self.outlook is Outlook.LOST:
            got = "corrupt data, of which no intact copy is left"
            return Corrupt(self.path, self.place.start, what, got, way_out)
        why = self.obstacle or "the replicas that may have a copy do not answer"
        return Unavailable(
            f"{what} cannot be read on this node, and the repair waits: {why}. "
            "See `quorumlog cluster status`"
        )


@dataclass(frozen=True, slots=True)
class Repair:
    """Batches of one segment that a replica has written again.

    Attributes:
        offsets: from the first to the last of their records. Empty for a segment's header.
        sources: the nodes that had the copies, or the constants below.
    """

    group: RaftGroupId
    time_ms: int
    path: str
    offsets: range
    batches: int
    size_bytes: int
    sources: tuple[str, ...]


CHECKSUM = "checksum"
"""It has told which bit of a header was wrong."""
MEMORY = "memory"
BUCKET = "bucket"
NO_COPY = "no copy"
"""The records were deleted already, or an operator has accepted their loss."""


def describe(indexes: range, offsets: range) -> str:
    """Name batches for a person, by their offsets if they have records."""
    if offsets.stop - offsets.start > 1:
        return f"the records at offsets {offsets.start} to {offsets.stop - 1}"
    if offsets:
        return f"the record at offset {offsets.start}"
    return f"a batch without records before offset {offsets.start} (index {indexes.start})"


def covers(ranges: Iterable[range], indexes: range) -> bool:
    return any(each.start <= indexes.start and indexes.stop <= each.stop for each in ranges)


def joined(repairs: Iterable[Repair]) -> list[Repair]:
    """``repairs`` of one segment, with one in the place of those whose offsets continue."""
    result: list[Repair] = []
    for repair in repairs:
        if not result or result[-1].offsets.stop != repair.offsets.start:
            result.append(repair)
            continue
        last = result[-1]
        result[-1] = replace(
            repair,
            offsets=range(last.offsets.start, repair.offsets.stop),
            batches=last.batches + repair.batches,
            size_bytes=last.size_bytes + repair.size_bytes,
            sources=tuple(dict.fromkeys(last.sources + repair.sources)),
        )
    return result
