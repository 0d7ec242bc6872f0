"""The arguments and results of the calls of the broker."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from quorumlog._base.ports import Member
from quorumlog._shared.net.peer_calls import Unreachable
from quorumlog.log.format.batch import without_holes
from quorumlog.types import (
    Buffer,
    NodeId,
)


@dataclass(frozen=True, slots=True)
class Earliest:
    """The first record that was not deleted."""


@dataclass(frozen=True, slots=True)
class Latest:
    """The end of the partition: the offset after the last record that the reader may see."""


@dataclass(frozen=True, slots=True)
class At:
    """The record with this offset."""

    offset: int


@dataclass(frozen=True, slots=True)
class Since:
    """The first record appended at or after this time (milliseconds since the Unix epoch)."""

    timestamp_ms: int


Start = Earliest | Latest | At | Since


class Isolation(Enum):
    """Which records of Kafka's transactions a reader sees."""

    STABLE = "stable"
    """Those of committed transactions. The partition ends at its stable offset."""
    ALL = "all"
    """Also those of open and aborted ones, up to the high watermark. Only for Kafka's clients that
    ask for ``read_uncommitted``. The batches keep their flag."""


@dataclass(slots=True)
class ProduceAck:
    """The offset of the first record of a committed batch, and when the leader appended it."""

    base_offset: int
    timestamp_ms: int


class CheckpointAck(NamedTuple):
    """The stored offset of a checkpoint, and the consumer that committed it before. 0: the leader
    knows of none."""

    offset: int
    previous_consumer_id: int = 0


@dataclass(slots=True)
class KeyedAck:
    """The acknowledgement of a keyed append: a :class:`ProduceAck` with the version of each record
    that has a key. ``is_duplicate`` is set if an earlier request has appended the records."""

    base_offset: int
    timestamp_ms: int
    versions: tuple[int, ...]
    is_duplicate: bool = False


GroupedOutcome = KeyedAck | BaseException
"""The result or error of one append among several."""


class KeyPage(NamedTuple):
    """Some keys, sorted. The next page begins after the key ``next_after``; None: there is none."""

    keys: Sequence[bytes]
    next_after: bytes | None


@dataclass(slots=True)
class Fetch:
    """The result of a read.

    ``data`` contains complete RECORDS batches as they are on disk, and is empty at the end of the
    log. The first batch may begin before the requested offset. The next request must begin at
    ``next_offset``, which also skips batches without records. ``high_watermark`` is where the
    partition ends for this reader (:class:`Isolation`). That may be before ``next_offset``.
    ``is_plain`` is the promise of ``Fetched``. Before ``scan_end``, the reader's search is useless.
    """

    data: Buffer
    next_offset: int
    log_start_offset: int
    high_watermark: int
    is_filtered: bool = False
    is_plain: bool = False
    scan_end: int = 0

    def without_holes(self, offset: int) -> Buffer:
        """``data`` with a GAP batch for each range of removed offsets from ``offset`` on."""
        return self.data if self.is_plain else without_holes(self.data, offset, self.next_offset)


class OffsetInfo(NamedTuple):
    """An offset that was looked up, and the range of offsets that the partition had then."""

    offset: int
    log_start_offset: int
    high_watermark: int
    appended_by_ms: int | None = None
    """If the record at ``offset`` is in the bucket: the time of its append, or a later one."""
    may_have_holes: bool = False
    """Whether the partition may have fewer records than offsets."""
    lost: tuple[range, ...] = ()
    """The offsets that recoveries and repairs have given up."""


class PartitionStatus(NamedTuple):
    """A partition as one node knows it. ``exact`` is true if this node is its leader.

    A node without a replica returns the preferred leader as a hint, and zeros. ``high_watermark``
    is the end for readers: the stable offset.
    """

    leader: NodeId | None
    term: int
    log_start_offset: int
    high_watermark: int
    exact: bool


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The metadata group and the members of gossip, as this node knows them.

    ``roles`` maps node ids to ``voter`` or ``learner``. ``leader`` is None if there is none or this
    node does not know it.
    """

    cluster_id: str
    leader: NodeId | None
    term: int
    commit_index: int
    roles: dict[NodeId, str]
    members: list[Member]
    clock_offsets_s: Mapping[NodeId, float] = field(default_factory=dict)
    """The seconds by which the wall clocks of other nodes are ahead of this node's, if known."""
    unreachable: Mapping[NodeId, Unreachable] = field(default_factory=dict)
    """The running nodes that others cannot reach at the address that they advertise."""
