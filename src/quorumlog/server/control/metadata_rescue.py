"""Lets a node do without lost batches of the metadata that it has applied already.

Their effect is in its memory. So it seals their segment, saves two states after it, and has the
segment released. ``replication/log_trimming.py`` then removes it as any other.
"""

from collections.abc import Awaitable, Callable

from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.types import METADATA_GROUP


class MetadataRescue:
    """The rescue of one node's replica. ``propose`` reaches the leader from any node."""

    def __init__(
        self, host: GroupHost, propose: Callable[[metadata_pb2.Command], Awaitable[object]]
    ) -> None:
        self._host = host
        self._propose = propose
        self._sealed_to = 0

    async def release_damage(self, replica: Replica) -> None:
        """Repeat this until the damage is gone. Raises as a proposal does."""
        damage = self._host.repairs.damage().get(METADATA_GROUP, ())
        next_index = max((each.indexes.stop for each in damage), default=0)
        if not 0 < next_index <= replica.applied_index + 1:
            return
        if next_index > self._sealed_to:
            replica.trimmer.roll()
            self._sealed_to = next_index
        # Twice, because the older of two different states counts. And the second command covers
        # the batches that were not applied at the roll.
        for _ in range(2):
            trim = metadata_pb2.TrimLog(free_index=replica.applied_index)
            await self._propose(metadata_pb2.Command(trim_log=trim))
            await replica.trimmer.save_state()
