"""The report of a node on the disk space that its replicas take, and on their traffic.

``status/usage.py`` makes and collects these reports. Partitions are named by their Raft group, and
topics by the Raft group of their first partition. Traffic is counted in intervals of
``INTERVAL_S``, of which a node keeps the last ``KEPT_INTERVALS``.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import chain
from typing import Final

from quorumlog._base.ports import Space
from quorumlog.protocol._pb import peer_pb2
from quorumlog.server.status.reports.bucket import BucketReport, bucket_message, bucket_report_of
from quorumlog.types import RaftGroupId

INTERVAL_S: Final = 5
KEPT_INTERVALS: Final = 60
WIDTH: Final = 4

Series = Sequence[float]
"""``WIDTH`` numbers for each interval, oldest first: appended records, appended bytes, fetched
records and fetched bytes, each per second. A node counts only its own traffic."""


MIN_FREE_BYTES: Final = 1024 * 1024
"""A disk with less free space is as good as full. Its node notices that only when it writes."""

HANGING_FLUSH_S: Final = 5


class DiskFault(StrEnum):
    """Why a node cannot be relied on to store records. The value continues "the disk of NAME"."""

    FULL = "is full"
    HANGS = "hangs"
    SILENT = "does not report its free space"


@dataclass(frozen=True, slots=True)
class Usage:
    """The report of one node.

    Attributes:
        sizes: the bytes of the segments of each open replica.
        space: that of its file system, or None if that has no limit.
        rates: the traffic of the whole node.
        topic_rates: the kept intervals of the topic that the request names. If it names none, the
            newest interval of each topic that had traffic in it.
        uploaded: the bytes of each partition in object storage. Followers report them too, so
            they must not be summed over the nodes.
        bucket: None for a node that does not serve partitions.
    """

    sizes: Mapping[RaftGroupId, int] = field(default_factory=dict)
    space: Space | None = None
    rates: Series = ()
    topic_rates: Mapping[RaftGroupId, Series] = field(default_factory=dict)
    uploaded: Mapping[RaftGroupId, int] = field(default_factory=dict)
    index_sizes: Mapping[RaftGroupId, int] = field(default_factory=dict)
    """The bytes of the key indexes."""
    is_disk_full: bool = field(default=False, kw_only=True)
    """Whether the node refuses records for lack of space."""
    bucket: BucketReport | None = None
    with_transactions: Collection[RaftGroupId] = field(default=(), kw_only=True)
    """The partitions that have had a transaction of Kafka."""

    @property
    def lacks_space(self) -> bool:
        """Whether the node refuses records, or will after a few writes."""
        is_used_up = self.space is not None and self.space.free_bytes < MIN_FREE_BYTES
        return self.is_disk_full or is_used_up

    def bytes_of(self, group: RaftGroupId) -> int:
        """The disk space that a replica takes on this node."""
        return self.sizes.get(group, 0) + self.index_sizes.get(group, 0)


def largest_replicas(reports: Iterable[Usage]) -> dict[RaftGroupId, int]:
    """The size of each partition. A replica that is catching up is smaller."""
    sizes: dict[RaftGroupId, int] = {}
    for report in reports:
        for group, size_bytes in report.sizes.items():
            sizes[group] = max(size_bytes, sizes.get(group, 0))
    return sizes


def rates_of_topic(reports: Collection[Usage], topic: RaftGroupId, intervals: int) -> Series:
    """The sum over the nodes in up to this number of intervals, aligned at the newest one."""
    length = min(max((len(report.rates) for report in reports), default=0), intervals * WIDTH)
    total = [0.0] * length
    for report in reports:
        series = report.topic_rates.get(topic, ())
        # Negative indexes count from the newest interval, because the series differ in length.
        for index in range(-min(len(series), length), 0):
            total[index] += series[index]
    return total


def usage_reply(usage: Usage) -> peer_pb2.UsageReply:
    """Encode for another node. A file system without a limit is sent as one of zero bytes."""
    space = usage.space or Space(0, 0)
    return peer_pb2.UsageReply(
        groups=usage.sizes.keys(),
        sizes=usage.sizes.values(),
        total_bytes=space.total_bytes,
        free_bytes=space.free_bytes,
        is_disk_full=usage.is_disk_full,
        rates=usage.rates,
        topics=usage.topic_rates.keys(),
        topic_rates=chain.from_iterable(usage.topic_rates.values()),
        uploaded={int(group): size_bytes for group, size_bytes in usage.uploaded.items()},
        index_sizes={int(group): size_bytes for group, size_bytes in usage.index_sizes.items()},
        bucket=None if usage.bucket is None else bucket_message(usage.bucket),
        with_transactions=usage.with_transactions,
    )


def usage_of(reply: peer_pb2.UsageReply) -> Usage:
    """Decode from another node."""
    # The series of all topics have the same length, and are sent one after the other.
    length = len(reply.topic_rates) // max(len(reply.topics), 1)
    topic_rates = {
        RaftGroupId(topic): reply.topic_rates[index * length : (index + 1) * length]
        for index, topic in enumerate(reply.topics)
    }
    return Usage(
        sizes=dict(zip(map(RaftGroupId, reply.groups), reply.sizes, strict=False)),
        space=Space(reply.total_bytes, reply.free_bytes) if reply.total_bytes else None,
        rates=reply.rates[:],
        topic_rates=topic_rates,
        uploaded={RaftGroupId(group): size for group, size in reply.uploaded.items()},
        index_sizes={RaftGroupId(group): size for group, size in reply.index_sizes.items()},
        is_disk_full=reply.is_disk_full,
        bucket=bucket_report_of(reply.bucket) if reply.HasField("bucket") else None,
        with_transactions=tuple(map(RaftGroupId, reply.with_transactions)),
    )
