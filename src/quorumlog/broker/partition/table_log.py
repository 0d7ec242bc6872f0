"""The replica of a partition as the log of a table."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from quorumlog.broker.partition.leader import LedPartition
from quorumlog.errors import Corrupt, NotLeader
from quorumlog.log.batch import Batch, Draft
from quorumlog.tables.rows import committed_batches
from quorumlog.types import GroupId


class PartitionTableLog:
    """Implements :class:`~quorumlog.tables.ports.TableLog`."""

    def __init__(
        self, partition: LedPartition, report_damage: Callable[[GroupId, Corrupt], bool]
    ) -> None:
        """This node need not lead ``partition``."""
        self.replica = partition.replica
        self._partition = partition
        self._report_damage = report_damage

    @property
    def end(self) -> int:
        return self.replica.high_watermark.value

    @property
    def term(self) -> int:
        return self.replica.core.term if self.replica.serving else 0

    @property
    def compacted_to(self) -> int:
        return self._partition.machine.compaction.compacted_to

    @property
    def tombstones_before(self) -> int:
        return self._partition.machine.compaction.tombstones_before

    def read(self, offset: int, max_bytes: int) -> tuple[Sequence[Batch], int]:
        try:
            return committed_batches(self.replica.log, offset, max_bytes, self.end)
        except Corrupt as error:
            if not self._report_damage(self.replica.group, error):
                raise
            raise NotLeader("this node's replica of the table is damaged") from error

    def append(self, draft: Draft) -> "asyncio.Future[Any]":
        return self._partition.append(draft)

    async def confirm(self) -> None:
        if not self.replica.serving:
            raise self.not_leader()
        await self._partition.read_barrier()

    def not_leader(self) -> NotLeader:
        return NotLeader(leader=self._partition.leader_address())

    async def wait_above(self, offset: int, timeout_s: float) -> object:
        return await self.replica.high_watermark.wait_above(offset, timeout_s)
