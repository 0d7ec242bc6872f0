"""The repairs of all replicas of one node, and what the status shows of them."""

import asyncio
from collections import deque
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.errors import InvalidArgument
from quorumlog.replication.repair.damage import Damage, Repair
from quorumlog.replication.repair.mender import Mender
from quorumlog.replication.repair.surroundings import Surroundings
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import RecordsInLog
from quorumlog.types import NodeId, RaftGroupId

MAX_AT_ONCE: Final = 4
"""Segments that a node repairs at the same time."""

MAX_RECENT: Final = 100

_log = get_logger(__name__)


@dataclass(slots=True)
class RepairCounts:
    """Totals since the start of the node."""

    batches: int = 0
    size_bytes: int = 0


class Repairs:
    """Called in the event loop.

    Attributes:
        recent: the last repairs, the oldest first.
    """

    def __init__(self, around: Surroundings) -> None:
        self.around = around
        self.counts = RepairCounts()
        self.recent: deque[Repair] = deque(maxlen=MAX_RECENT)
        self.slots = asyncio.Semaphore(MAX_AT_ONCE)
        self._menders: dict[RaftGroupId, Mender] = {}
        self._tasks = Tasks()

    def mender_of(self, group: RaftGroupId) -> Mender:
        if group not in self._menders:
            self._menders[group] = Mender(group, self)
        return self._menders[group]

    def opened(self, replica: Replica, suspects: Sequence[str]) -> None:
        """``replica`` is new, and its open has found damage in the segments ``suspects``."""
        if replica.group in self._menders:
            self._menders[replica.group].opened()
        for path in suspects:
            self.mender_of(replica.group).examine(path)

    def forget(self, group: RaftGroupId) -> None:
        """The replica of ``group`` was removed."""
        self._menders.pop(group, None)

    def receive(self, sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        self.around.exchange.receive(sender, group, payload)

    def start(self, work: Coroutine[Any, Any, None], name: str) -> None:
        if self._tasks.was_closed:
            work.close()
        else:
            self._tasks.start(work, name)

    async def close(self) -> None:
        await self._tasks.close()
        await self.around.exchange.close()

    def note(self, repair: Repair) -> None:
        self.counts.batches += repair.batches
        self.counts.size_bytes += repair.size_bytes
        self.recent.append(repair)
        _log.warning(
            "damaged_segment_mended",
            group=repair.group,
            file=repair.path,
            batches=repair.batches,
            first_offset=repair.offsets.start,
            next_offset=repair.offsets.stop,
            size_bytes=repair.size_bytes,
            sources=list(repair.sources),
        )

    # -- for the status and the operator -------------------------------------------------------

    def damage(self) -> dict[RaftGroupId, list[Damage]]:
        """The batches that could not be repaired so far, in order, for each group that has any."""
        found = {group: mender.all_damage() for group, mender in sorted(self._menders.items())}
        return {group: damage for group, damage in found.items() if damage}

    def unreadable(self) -> dict[RaftGroupId, str]:
        """The recent errors that no repair helps, such as a missing key."""
        return {
            group: it.unreadable for group, it in sorted(self._menders.items()) if it.unreadable
        }

    def is_examining(self, group: RaftGroupId) -> bool:
        """Whether reported damage of ``group`` is neither repaired nor in :meth:`damage` yet."""
        return group in self._menders and self._menders[group].is_busy

    def is_impaired(self, group: RaftGroupId) -> bool:
        """Whether another replica of ``group`` can probably read more than this node's."""
        return group in self._menders and self._menders[group].is_impaired

    async def accept_loss(self, group: RaftGroupId, indexes: list[range], timeout_s: float) -> None:
        """Replace the damaged batches within ``indexes`` by ones without records, unless a copy
        turns up. What is still in :meth:`damage` afterwards was not replaced.

        Raises:
            InvalidArgument: the state of the group consists of its batches.
        """
        replica = self.around.replicas.get(group)
        if replica is not None and not isinstance(replica.state_machine, RecordsInLog):
            raise InvalidArgument(f"the state of group {group} cannot do without a batch")
        if group in self._menders:
            await self._menders[group].accept_loss(indexes, timeout_s)

    def needs_offline_repair(self, replica: Replica) -> bool:
        """Whether ``replica`` is an only copy for which :meth:`accept_loss` is not the way out.
        That needs an open replica. A node without a network forgets its damage with each program.
        """
        host, mender = self.around.host, self._menders.get(replica.group)
        if host.peers_of(replica):
            return False
        if host.is_alone or self.around.contents is None or replica.failure is not None:
            return True
        if not isinstance(replica.state_machine, RecordsInLog):
            return True
        return mender is not None and any(each.is_whole_file for each in mender.all_damage())

    def way_out(self, replica: Replica) -> str:
        """What an operator can do about batches of which no copy is left."""
        host, contents = self.around.host, self.around.contents
        if self.needs_offline_repair(replica):
            return host.only_copy_advice
        if contents is None:
            return "Restore a backup, or stop all members and run `quorumlog log repair` on each"
        return contents.way_out(replica.group)
