"""The disk space that the replicas of nodes take, and their traffic."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import field
from typing import Final

from quorumlog._dataclasses import dataclass
from quorumlog.broker.reports.bucket import BucketReport
from quorumlog.ports import Space
from quorumlog.types import RaftGroupId

INTERVAL_S: Final = 5
KEPT_INTERVALS: Final = 60
WIDTH: Final = 4

Series = Sequence[float]
"""``WIDTH`` numbers for each interval, oldest first: the records and the bytes per second that
clients wrote, and those that they read."""


@dataclass(frozen=True, slots=True)
class Usage:
    """The report of one node. ``sizes`` has the bytes of the segments of each open replica.
    ``space`` is that of its file system; None: it has no limit. ``topic_rates`` are by first
    group, and leave out what had no traffic. ``uploaded`` has the bytes of partitions in object
    storage. ``bucket`` is None for a node of release 0.3."""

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
    length = min(max((len(each.rates) for each in reports), default=0), intervals * WIDTH)
    total = [0.0] * length
    for report in reports:
        series = report.topic_rates.get(topic, ())
        for at in range(-min(len(series), length), 0):
            total[at] += series[at]
    return total
