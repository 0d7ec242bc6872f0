"""What a table needs of its log, and of the other partitions."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, Protocol

from quorumlog._base.runtime.scheduler import Work
from quorumlog.log.format.batch import Batch, Draft
from quorumlog.protocol._pb import table_pb2 as pb

LONGEST_WAIT_S: Final = 24 * 3600.0
"""How long a table waits for a change of a log that is alone, if nothing is due."""


class TableLog(Protocol):
    """The log of one table: a replica, or an embedded log. It is used in one event loop."""

    @property
    def end(self) -> int:
        """The first offset that is not committed."""
        ...

    @property
    def appended_end(self) -> int:
        """The offset of the next append. The rows from ``end`` up to it are not committed yet."""
        ...

    @property
    def term(self) -> int:
        """0 unless the table can append. It changes whenever appended batches may have been lost,
        or another writer may have appended."""
        ...

    @property
    def is_alone(self) -> bool:
        """Whether no other writer can take over. A table with nothing due then needs no checks."""
        ...

    @property
    def compacted_to(self) -> int:
        """Compaction has only removed records whose key has a newer one before this offset."""
        ...

    @property
    def tombstones_before(self) -> int:
        """Compaction has removed no tombstone from this offset on."""
        ...

    async def read(self, offset: int, max_bytes: int, work: Work) -> tuple[Sequence[Batch], int]:
        """Committed batches from the one with ``offset`` on, and the offset after them, which is
        greater. ``offset`` must be before ``end``. Other tasks run while it waits for the disk."""
        ...

    def append(self, draft: Draft, *, uses_reserve: bool = False) -> "asyncio.Future[Any]":
        """Append a batch. The future is done when it is committed and ``end`` has passed it.

        If this raises an error, nothing was appended. If the future does, ``term`` has changed.
        With ``uses_reserve``, a log that has a reserve of space accepts it on a full disk too.
        """
        ...

    async def confirm(self) -> None:
        """Return if ``end`` has passed all that was committed before the call. Raises NotLeader."""
        ...

    def not_leader(self) -> Exception:
        """The error for a request that needs the leader, while ``term`` is 0."""
        ...

    async def wait_above(self, offset: int, timeout_s: float) -> object:
        """Wait until ``end`` is greater than ``offset``, the leader steps down, or ``timeout_s``
        has passed."""
        ...


class Targets(Protocol):
    """The partitions that the transactions of a table can write to."""

    def resolve(self, part: pb.Part) -> None:
        """Check that the target of ``part`` exists and accepts it, and set its ``topic_id``.

        Raises:
            NotFound, InvalidArgument, Unavailable
        """
        ...

    async def deliver(self, request: pb.DeliverRequest) -> bool:
        """Return True when the target has committed the parts, and False if it was deleted. After
        an error, the call can be repeated."""
        ...
