"""What the leader of a group needs of the topics that the group reads."""

from typing import NamedTuple, Protocol

from quorumlog.protocol.group_keys import Source
from quorumlog.tables.ports import Targets
from quorumlog.types import Buffer


class Layout(NamedTuple):
    """``number`` is that of a :class:`Source`."""

    number: int
    partitions: int


class Topics(Targets, Protocol):
    def layout(self, topic: str) -> Layout | None:
        """The topic as this node knows it, which may be behind the cluster. Raises Unavailable."""
        ...

    def is_deleted(self, number: int) -> bool:
        """Whether the topic with this number is known to be deleted. Raises Unavailable."""
        ...

    def present_name(self, source: Source) -> str | None:
        """The name that the topic has now. None: it is deleted, and cannot be brought back.

        Raises:
            NotFound: it is deleted, but kept.
            Unavailable
        """
        ...

    def has_level(self, level: tuple[int, int]) -> bool:
        """Whether the cluster has this feature level or a higher one. Raises Unavailable."""
        ...

    async def fetch(self, source: Source, offset: int, max_bytes: int, wait_s: float) -> Buffer:
        """Committed batches from the one with ``offset`` on, from the leader of the partition.

        Raises:
            OffsetOutOfRange, NotFound, Unavailable
        """
        ...

    async def find_offset(self, source: Source, timestamp_ms: int | None) -> int:
        """The first offset with this time or a later one, or else the end of the partition. It is
        at least as new as what was committed before the call.

        Raises:
            NotFound, Unavailable
        """
        ...
