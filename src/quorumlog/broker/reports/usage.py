"""The disk space that the replicas of nodes take."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from quorumlog.ports import Space
from quorumlog.types import GroupId


@dataclass(frozen=True, slots=True)
class Usage:
    """The report of one node. ``sizes`` has the bytes of the segments of each open replica.
    ``space`` is that of its file system; None: it has no limit."""

    sizes: Mapping[GroupId, int] = field(default_factory=dict)
    space: Space | None = None


def largest_replicas(reports: Iterable[Usage]) -> dict[GroupId, int]:
    """The size of each partition. A replica that is catching up is smaller."""
    sizes: dict[GroupId, int] = {}
    for report in reports:
        for group, size_bytes in report.sizes.items():
            sizes[group] = max(size_bytes, sizes.get(group, 0))
    return sizes
