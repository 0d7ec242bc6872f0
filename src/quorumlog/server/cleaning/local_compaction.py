"""Compacts this node's replicas as far as their committed states say.

The leader decides (:mod:`.compaction`). Each replica removes the same records from its own
segments, at its own pace. One pass runs at a time.

The committed state says how far to compact, and how far to *scavenge*, which removes only the
records of truncated and deleted keys. For each replica:

1. Turn the first part of that state that is not carried out into an *order*.
2. Seal the active segment if the order covers it, because only sealed segments are rewritten.
3. Wait until the key index, if there is one, has seen all records that may be removed.
4. Run one *pass* over the segments in each call, until the order is carried out.

The state also says how far to *purge* the batches of aborted transactions (:mod:`.aborted`). That
takes one pass, and comes first, because the partition refuses transactions if it waits too long.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.logger import get_logger
from quorumlog.log.cleaning.compaction_plan import Compaction, Order, PurgeOrder
from quorumlog.log.format.batch import Batch
from quorumlog.protocol.retention import Retention
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.open_partitions import OpenPartition, OpenPartitions
from quorumlog.server.cleaning.retention import BUSY_INTERVAL_S, RetentionConfig
from quorumlog.server.partition.compaction_state import CompactionState
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.types import RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.cleaning.compaction import CompactionReport, Compactor

_log = get_logger(__name__)

_FULL_DISK_COPY_BYTES: Final = 4 * 1024 * 1024
"""What a purge may copy of one segment on a full disk: an eighth of the default reserve."""


@dataclass(slots=True)
class _Work:
    """The compaction of one replica.

    Attributes:
        done: the newest state that was carried out, or None.
        order: what is to be carried out next, when its segments are sealed; or None.
        keeps_history: ``order`` scavenges.
        index: the key index that the present pass uses, or None.
        compactors: by ``keeps_history``. They remember how far their passes came.
    """

    replica: Replica
    done: CompactionState | None = None
    order: Order | None = None
    keeps_history: bool = False
    index: PartitionKeyIndex | None = None
    compactors: "dict[bool, Compactor]" = field(default_factory=dict)


class LocalCompactionReconciler:
    """The replicas' side of compaction. A partition that fails is tried again in the next call."""

    def __init__(
        self,
        *,
        host: GroupHost,
        partitions: OpenPartitions,
        indexes: Mapping[RaftGroupId, PartitionKeyIndex],
        executor: Executor,
        config: RetentionConfig,
    ) -> None:
        """``executor`` is only for compaction, because a pass can take hours."""
        self.is_busy = False
        """Whether the last call has left further steps for the next one."""
        self._host = host
        self._partitions = partitions
        self._indexes = indexes
        self._executor = executor
        self._config = config
        self._work: dict[RaftGroupId, _Work] = {}
        """By the Raft group of the replica."""

    async def reconcile(self) -> float | None:
        """Run at most one pass in each partition. The next call is due soon if there is more."""
        is_busy = False
        replicas = self._host.replicas
        # A replica that was closed or reopened begins again.
        self._work = {
            group: work for group, work in self._work.items() if replicas.get(group) is work.replica
        }
        async for partition in self._partitions:
            replica = partition.replica
            is_ready = replica.takes_part and replica.pending_state is None
            if partition.machine.is_compacted and is_ready:
                work = self._work.get(replica.group)
                if work is None or work.replica is not replica:
                    work = self._work[replica.group] = _Work(replica)
                with self._partitions.isolated(replica, "compaction_failed"):
                    is_busy |= await self._purge(partition, work)
                if replica.is_low_on_space:
                    continue  # a pass needs a copy of a segment, and must not take the reserve
                with self._partitions.isolated(replica, "compaction_failed"):
                    is_busy |= await self._step(partition, work)
        self.is_busy = is_busy
        return min(self._config.interval_s, BUSY_INTERVAL_S) if is_busy else None

    async def _purge(self, partition: OpenPartition, work: _Work) -> bool:
        """Remove the aborted batches that the state orders. Returns whether to continue soon."""
        replica, machine = work.replica, partition.machine
        purge, aborted = machine.transactions.purge, machine.transactions.aborted
        if aborted is None or purge.purge_to <= max(purge.purged_to, replica.trimmer.purged_to):
            return False
        offsets = range(max(purge.purged_to, replica.log.start_offset), purge.purge_to)
        # Retention does not count aborted batches, so only a purge frees a disk that they fill.
        reserve = self._host.space.reserve if replica.is_low_on_space else None
        max_copy_bytes = None if reserve is None else _FULL_DISK_COPY_BYTES
        order = PurgeOrder(offsets, aborted, machine.producers.remembered_offsets(), max_copy_bytes)
        if order.concerned([replica.log.maintenance.active()]):
            replica.trimmer.roll()
        compactor = self._compactor(work, keeps_history=False)
        retention = _limits_of_segments(partition.config)
        report = await replica.trimmer.compact(compactor, order, retention, self._executor, reserve)
        if report is not None and report.is_complete:
            replica.trimmer.purged_to = report.cleaned_to
            _log_pass("aborted_records_purged", partition, report)
        return report is None or report.is_complete or reserve is None

    async def _step(self, partition: OpenPartition, work: _Work) -> bool:
        """Take the steps above for one replica. Returns whether it had an order."""
        if work.order is None and work.done != partition.machine.compaction:
            await self._choose_order(partition, work)
        order = work.order
        if order is None:
            return False
        if work.replica.log.maintenance.active().first_index <= order.applied_index:
            work.replica.trimmer.roll()
        if not self._has_index_for(partition, work, order):
            return True
        compactor = self._compactor(work, work.keeps_history)
        order = replace(order, kept_from=partition.machine.first_offset)
        retention = _limits_of_segments(partition.config)
        report = await work.replica.trimmer.compact(compactor, order, retention, self._executor)
        if report is not None and report.is_complete:
            self._partitions.cleaned.compacted_records += report.totals.records_dropped
            self._partitions.cleaned.compacted_bytes += max(report.totals.freed_bytes, 0)
            _log_pass("partition_compacted", partition, report)
        segments, _ = await work.replica.trimmer.segments_before_damage()
        if compactor.has_carried_out(order, segments):
            work.order = None
        return True

    async def _choose_order(self, partition: OpenPartition, work: _Work) -> None:
        """Find the first part of the state that is not carried out."""
        replica, machine = work.replica, partition.machine
        segments, damage = await replica.trimmer.segments_before_damage()
        if damage is not None:
            raise damage
        state = machine.compaction
        for keeps_history, offset in ((False, state.compacted_to), (True, state.scavenged_to)):
            order = Order(
                offset, state.tombstones_before, state.commands_through, replica.applied_index
            )
            if offset and not self._compactor(work, keeps_history).has_carried_out(order, segments):
                work.order = replace(
                    order,
                    remembered=machine.producers.remembered_offsets(),
                    aborted=machine.transactions.aborted,
                )
                work.keeps_history = keeps_history
                return
        work.done = state

    def _has_index_for(self, partition: OpenPartition, work: _Work, order: Order) -> bool:
        """Whether the key index is ready, if there has to be one. It must have seen each tombstone
        before the tombstone is removed."""
        index = self._indexes.get(work.replica.group)
        work.index = index if index is not None and index.replica is work.replica else None
        if work.index is None:
            return not partition.config.key_index
        work.index.advance()
        return work.index.covered_index >= order.applied_index

    def _compactor(self, work: _Work, keeps_history: bool) -> "Compactor":
        if keeps_history not in work.compactors:
            work.compactors[keeps_history] = self._host.create_compactor(
                work.replica,
                Compaction(
                    map_bytes=self._host.budgets.compaction_bytes,
                    bytes_s=self._config.compaction_bytes_s,
                    keeps_history=keeps_history,
                ),
                partial(_forget_compacted, work),
            )
        return work.compactors[keeps_history]


def _limits_of_segments(config: TopicConfig) -> Retention:
    """The limits by which segments leave the disk. Joined segments must not delay that."""
    whole, local = config.retention, config._local_retention
    ages_s = [each for each in (whole.age_s, local.age_s) if each is not None]
    sizes = [each for each in (whole.bytes, local.bytes) if each is not None]
    return replace(whole, age_s=min(ages_s, default=None), bytes=min(sizes, default=None))


def _forget_compacted(work: _Work, changed: Sequence[tuple[Batch, Batch | None]]) -> None:
    if work.index is not None:
        work.index.forget_compacted(changed)


def _log_pass(event: str, partition: OpenPartition, report: "CompactionReport") -> None:
    _log.info(
        event,
        partition=partition.name,
        group=partition.replica.group,
        before_offset=report.cleaned_to,
        records=report.totals.records_dropped,
        bytes=report.totals.freed_bytes,
    )
