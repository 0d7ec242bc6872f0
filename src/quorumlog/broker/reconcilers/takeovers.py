"""Carries out the recovery of a partition on the node that the operator's command has chosen.

The command only changes the metadata (``broker/admin/partition_recovery.py``): the partition gets
this node as its only replica, and the first index of a new generation as its ``config_index``. The
node then takes the Raft group over before it opens the replica, also after a restart.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from quorumlog.broker.metadata.model import PartitionInfo
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import gap_batch
from quorumlog.log.log import Log
from quorumlog.protocol.topic_config import UNSET, TopicConfig
from quorumlog.replication.catch_up.generations import Generation
from quorumlog.replication.host import GroupHost
from quorumlog.runtime.logger import get_logger
from quorumlog.types import NodeId, RaftGroupId, Term

_OFFSET_STEP: Final = 1_000_000_000
"""After a loss, a topic continues at a multiple of this offset, which people recognise."""

_log = get_logger(__name__)


def ordered_generation(partition: PartitionInfo) -> Generation | None:
    """The generation that the only replica of ``partition`` has to begin, or has begun."""
    if len(partition.replicas) > 1:
        return None
    return Generation.beginning_at(partition.config_index)


def reuses_offsets(config: TopicConfig) -> bool:
    """Whether new records get the offsets of lost ones. Before release 0.5,
    ``retention_records`` counts offsets. After a downgrade, it would delete all surviving records
    if the offsets were skipped."""
    return config.retention_records != UNSET and not config.table


class Takeovers:
    """The takeovers of one node. ``LocalReplicaReconciler`` calls it."""

    def __init__(
        self,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        is_confirmed: Callable[[RaftGroupId, int], bool],
    ) -> None:
        """``is_confirmed`` tells whether ``metadata`` was confirmed after the first call with the
        same arguments."""
        self._node_id = node_id
        self._host = host
        self._metadata = metadata
        self._is_confirmed = is_confirmed
        self._complete: dict[RaftGroupId, Generation] = {}

    def due(self, partition: PartitionInfo) -> Generation | None:
        """The generation that this node may still have to begin."""
        generation = ordered_generation(partition)
        if generation is None or partition.replicas != (self._node_id,):
            return None
        return None if self._complete.get(partition.group) == generation else generation

    async def complete(self, partition: PartitionInfo, config: LogConfig) -> bool:
        """Take over the closed replica if that is due. Returns whether it may be opened now.

        Raises what opening a replica raises.
        """
        group, generation = partition.group, self.due(partition)
        if generation is None:
            return True
        if not await self._host.has_taken_over(group, generation):
            # Old metadata may show a recovery that a later one has replaced.
            if not self._is_confirmed(group, partition.config_index):
                return False
            current = self._metadata.group(group)
            if current is None or self.due(current) != generation:
                return False
            settings = self._metadata.topic_of(group).config
            # With the generation, a second recovery also passes the offsets of a lost first one.
            now_ms = self._host.clock.wall_ms()
            skip = partial(skip_lost_offsets, settings, generation.number, now_ms)
            await self._host.take_over(group, generation, config, skip)
            _log.warning("partition_recovered", group=group, lost=generation.loss.name.lower())
        self._complete[group] = generation
        return True


def skip_lost_offsets(config: TopicConfig, steps: int, now_ms: int, log: Log, term: Term) -> None:
    """Continue above the offsets of all lost records. A consumer that has read some of them would
    otherwise skip as many new ones, and a lock would give out the same tokens again.

    A topic advances by ``steps`` multiples of a billion."""
    if config.table:
        from quorumlog.tables.restoring import LostTime, skip_lost_revisions

        # The revisions of a table follow the time, so any earlier moment will do.
        skip_lost_revisions(log, term, LostTime(now_ms - 1000, now_ms))
    elif not reuses_offsets(config):
        end = (log.end_offset // _OFFSET_STEP + steps) * _OFFSET_STEP
        while count := min(end - log.end_offset, _OFFSET_STEP):
            time_ms = log.last_timestamp_ms
            log.append([gap_batch(log.next_index, 1, log.end_offset, count, term, time_ms)])
