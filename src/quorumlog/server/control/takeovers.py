"""Carries out the recovery of a partition on the node that the operator's command has chosen.

The command only changes the metadata (``admin/partition_recovery.py``): the partition gets
this node as its only replica, and the first index of a new generation as its ``config_index``. The
node then takes the Raft group over before it opens the replica, also after a restart.
"""

from collections.abc import Callable
from functools import partial

from quorumlog._base.runtime.logger import get_logger
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import gap_batch
from quorumlog.log.log import Log
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.catch_up.generations import Generation
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.client_state import loss_checkpoint
from quorumlog.server.partition.client_state_commands import SetCheckpoint, client_state_draft
from quorumlog.types import LOSS_STEP, NodeId, Offset, RaftGroupId, Term

_log = get_logger(__name__)


def ordered_generation(partition: PartitionInfo) -> Generation | None:
    """The generation that the only replica of ``partition`` has to begin, or has begun."""
    if len(partition.replicas) > 1:
        return None
    return Generation.beginning_at(partition.config_index)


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


def skip_lost_offsets(
    config: TopicConfig, steps: int, now_ms: int, log: Log, term: Term, lost_from: int | None = None
) -> None:
    """Continue above the offsets of all lost records. A consumer that has read some of them would
    otherwise skip as many new ones, and a lock would give out the same tokens again.

    A topic advances by at least ``steps`` multiples of a billion, and records the loss, which
    begins at ``lost_from`` or else at the end of the log."""
    if config.table:
        from quorumlog._shared.tables.restoring import LostTime, skip_lost_revisions

        # The revisions of a table follow the time, so any earlier moment will do.
        skip_lost_revisions(log, term, LostTime(now_ms - 1000, now_ms))
        return
    # The log may have lost the gaps of earlier recoveries too. Each had fewer steps than the next,
    # so the product exceeds their sum.
    end = max(log.end_offset // LOSS_STEP + steps, steps * (steps - 1)) * LOSS_STEP
    start = log.end_offset if lost_from is None else lost_from
    time_ms = log.last_timestamp_ms
    # Before the gaps, so that no crash leaves one that passes for compaction.
    loss = client_state_draft(SetCheckpoint(loss_checkpoint(start), Offset(end)))
    log.append([loss.stamp(log.next_index, term, log.end_offset, time_ms)])
    while count := min(end - log.end_offset, LOSS_STEP):
        log.append([gap_batch(log.next_index, 1, log.end_offset, count, term, time_ms)])
