"""What the leader of a consumer group or a queue needs of the topics that it reads.

The code in this folder knows neither the metadata nor other nodes. ``broker/tables.py`` passes it
this interface.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from quorumlog._shared.tables.ports import Targets
from quorumlog.protocol.group_keys import Source
from quorumlog.types import Buffer


class Layout(NamedTuple):
    """The identity and the size of a topic.

    Attributes:
        number: the Raft group of its partition 0, as in a :class:`Source`. A topic that is created
            again under the same name has a larger number.
        partitions: the number of its partitions.
        is_cleaned: compaction or scavenging removes the records that later ones supersede.
    """

    number: int
    partitions: int
    is_cleaned: bool = False


class Topics(Targets, Protocol):
    """The topics of the cluster, as seen from this node. Transactions can also write to them."""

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

    async def fetch(self, source: Source, offset: int, max_bytes: int, wait_s: float) -> Buffer:
        """Committed batches from the one with ``offset`` on, from the leader of the partition. GAP
        batches cover the offsets without records.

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

    async def find_start(self, source: Source) -> tuple[int, Sequence[range]]:
        """The first offset of the partition, and the offsets that recoveries have skipped. Raises
        as :meth:`find_offset`."""
        ...

    async def is_deleted_event(self, topic: str, partition: int, key: bytes, offset: int) -> bool:
        """Whether a tombstone or a truncation of ``key`` has deleted the record at ``offset``.
        Raises as :meth:`find_offset`."""
        ...

    async def has_offset(self, source: Source, offset: int) -> bool:
        """Whether a reader can be at ``offset``. While a transaction of Kafka is open, that can be
        beyond the end. Raises as :meth:`find_offset`."""
        ...
