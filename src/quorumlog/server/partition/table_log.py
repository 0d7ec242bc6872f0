"""The replica of a partition as the log of a table.

The code in ``tables/`` works on the interface ``TableLog``, which describes the members below. This
is its implementation on a node, and ``coordination/embedded_log.py`` is the one without.
``broker/tables.py`` creates it for leaders and followers alike. ``end`` is the first offset that is
not committed, and ``term`` is 0 unless this replica leads and can append.

Before a table is deleted, it is *sealed*, so that no transaction commits between the last check and
the deletion. The seal is a checkpoint with a reserved name, so every later leader knows it.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import shielded
from quorumlog._shared.tables.rows import committed_batches
from quorumlog.errors import NotLeader
from quorumlog.log.format.batch import Batch, Draft
from quorumlog.server.partition.client_state import seal_checkpoint
from quorumlog.server.partition.client_state_commands import SetCheckpoint, client_state_draft
from quorumlog.server.partition.leader import LedPartition
from quorumlog.types import Offset


class PartitionTableLog:
    """The :class:`~quorumlog._shared.tables.ports.TableLog` on a replica of a partition."""

    def __init__(self, partition: LedPartition, cluster_id: str) -> None:
        """This node need not lead ``partition``."""
        self.replica = partition.replica
        self._partition = partition
        self._seal = seal_checkpoint(cluster_id)
        self._on_change: Callable[[], None] = lambda: None
        self._was_leader = self.replica.core.leadership is not None

    def watch(self, on_change: Callable[[], None]) -> None:
        """Call ``on_change`` at each commit while this replica leads, and when it ceases to lead.
        The first commit of a term is that of its no-op. ``on_change`` may only wake tasks."""
        self._on_change = on_change
        self._partition.machine.watchers.add(self._changed)

    def unwatch(self) -> None:
        self._partition.machine.watchers.discard(self._changed)

    def _changed(self) -> None:
        self._partition.machine.watchers.add(self._changed)
        is_leader = self.replica.core.leadership is not None
        if is_leader or self._was_leader:
            self._on_change()
        self._was_leader = is_leader

    @property
    def end(self) -> int:
        return self.replica.high_watermark.value

    @property
    def appended_end(self) -> int:
        return self.replica.log.end_offset

    @property
    def term(self) -> int:
        return self.replica.core.term if self.replica.serving else 0

    @property
    def is_alone(self) -> bool:
        return self.replica.is_alone

    @property
    def compacted_to(self) -> int:
        return self._partition.machine.compaction.compacted_to

    @property
    def tombstones_before(self) -> int:
        return self._partition.machine.compaction.tombstones_before

    async def read(self, offset: int, max_bytes: int, work: Work) -> tuple[Sequence[Batch], int]:
        read = partial(committed_batches, self.replica.log, offset, max_bytes, self.end)
        return await self.replica.read(read, work)

    def append(self, draft: Draft, *, uses_reserve: bool = False) -> "asyncio.Future[Any]":
        # The latest state includes the commands that are appended and not committed yet.
        if self._seal in self._partition.machine.latest_client_state.checkpoints:
            raise NotLeader("the table is being deleted")
        return self._partition.append(draft, uses_reserve=uses_reserve)

    async def seal(self) -> None:
        """Refuse all appends from now on, and return when that is committed."""
        command = SetCheckpoint(self._seal, Offset(0))
        # Deleting a table must work on a full disk.
        outcome = self._partition.append(client_state_draft(command), uses_reserve=True)
        self._partition.machine.command_appended(command)
        await shielded(outcome)

    @property
    def is_sealed(self) -> bool:
        """Whether a seal is committed."""
        return self._seal in self._partition.machine.client_state.checkpoints

    async def confirm(self) -> None:
        if not self.replica.serving:
            raise self.not_leader()
        await self._partition.read_barrier()

    def not_leader(self) -> NotLeader:
        return NotLeader(leader=self._partition.leader_address())

    async def wait_above(self, offset: int, timeout_s: float) -> object:
        return await self.replica.high_watermark.wait_above(offset, timeout_s)
