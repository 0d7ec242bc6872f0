"""Deletes the old records of this node's partitions: their leaders decide, all replicas follow.

A leader checks its segments and proposes a new start of the log. The committed command moves the
start on every replica (:mod:`quorumlog.server.partition.machine`). Each replica seals and removes
its own segments. The command also names the batches that no replica needs any more: the leader
waits for a follower that is behind, unless it has not heard from it for ``max_lag_s``. Until then
the records are deleted for readers, but the files remain.

So a ``LogStart`` has two parts. Readers get no record before its ``offset``, and no replica needs
the batches through its ``free_index``. A segment is removed when it is before both.

The controller of every node calls :meth:`RetentionReconciler.reconcile` in a loop. To *seal* or
*roll* the active segment is to end it and begin a new one: only a sealed segment can be removed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.ports import MAX_TRANSFER_S, Clock
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ConfigError, Corrupt, OffsetOutOfRange, StorageError, Unavailable
from quorumlog.log.cleaning.record_ages import IsOlder, RecordAges
from quorumlog.log.cleaning.retention import (
    ROLLS_PER_LIMIT,
    Deletable,
    Reason,
    SegmentExtent,
    find_deletable,
)
from quorumlog.log.log import SegmentInfo
from quorumlog.protocol.retention import Retention
from quorumlog.replication.host import GroupHost
from quorumlog.replication.log_trimming import free_index_of
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import LogStart
from quorumlog.server.cleaning.open_partitions import Deletion, OpenPartition, OpenPartitions
from quorumlog.server.cleaning.partition_ages import PartitionAges
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.objects import Extent
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.uploaded import is_full, stable_offset_of, start_of
from quorumlog.types import NodeId, Offset, RaftGroupId, count_without_losses

if TYPE_CHECKING:
    from quorumlog.server.partition.record_counts import RecordCounts

_log = get_logger(__name__)

_RETENTION: Final = "retention"

BUSY_INTERVAL_S: Final = 1.0
"""The interval while there is something to delete: each file needs several steps."""

_LOW_SPACE_INTERVAL_S: Final = 0.2
"""The interval while the disk is almost full: producers wait for free space."""

SEGMENTS_PER_TURN: Final = 64
"""Segments that one call removes from a partition at most, so that all partitions have their turn.
"""

_COUNT_S: Final = 1.0
"""One call counts the records of a partition for this time. The next call continues."""
_PURGE_FACTOR: Final = 1.5
"""Aborted records may make a log this much larger before they are purged, unless the disk is full.
"""


class _Expiry(NamedTuple):
    """What the limits allow to delete of ``parts``, the objects and segments of a partition."""

    parts: Sequence[SegmentExtent]
    deletable: Deletable
    is_complete: bool = True
    """False: more may be due when the rest of the records is counted."""


@dataclass(frozen=True, slots=True)
class RetentionConfig:
    """A node's settings for retention, compaction and uploads. The limits are the topics' own."""

    interval_s: float = 30.0
    """How often the partitions are checked. A shorter interval deletes records closer to the
    configured limits, and costs a check of each partition that has limits."""
    max_lag_s: float = 900.0
    """Deleted records remain on disk for a follower that still needs them, unless the leader has
    not heard from it for this time. The follower then starts again from its leader's state. A
    longer time keeps files for longer."""
    compaction_bytes_s: int = 16 * 1024 * 1024
    """The most bytes that compaction reads and writes per second, in all partitions together."""
    producer_memory_s: float = 24 * 3600.0
    """A partition recognises a repeated batch for this time, even if its records were deleted or
    uploaded. A longer time makes the commands larger that delete and upload records."""
    late_upload_s: float = MAX_TRANSFER_S + 60.0
    """An upload of a deposed leader may reach the bucket this much later. An erasure or a removal
    is complete only after this time, which is longer than any transfer."""
    min_upload_bytes: int = 1024 * 1024
    """Fewer bytes that are due by their age wait for more, or for a turn among the small uploads
    of the node. More bytes make fewer requests, and take more space on the disks."""

    def __post_init__(self) -> None:
        if self.interval_s <= 0:
            raise ConfigError("interval_s must be positive")
        if self.max_lag_s < 0:
            raise ConfigError("max_lag_s must not be negative")


class RetentionReconciler:
    """Checks the partitions of this node one after the other, and deletes what is due."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        metadata: MetadataState,
        clock: Clock,
        config: RetentionConfig,
        confirm: Callable[[], Awaitable[bool]],
        oldest_objects: Callable[[RaftGroupId], Sequence[Extent]] = lambda group: (),
        bucket: BucketReader | None = None,
    ) -> None:
        """``clock`` must be the clock that timestamps the batches: ``host.clock``. ``confirm``
        waits until ``metadata`` is up to date, and returns whether it is. ``oldest_objects``
        returns some objects from the start of a partition on, without a request to the bucket."""
        self.partitions = OpenPartitions(node_id, host, metadata, confirm)
        self.ages = PartitionAges(
            host, clock, lambda: metadata.restored.restore_ms if metadata.restored else 0
        )
        self.is_busy = False
        """Whether the last call has left further steps for the next one."""
        self._host = host
        self._clock = clock
        self._config = config
        self._oldest_objects = oldest_objects
        self._bucket = bucket
        self._has_bucket_failed = False
        """In this call. The other partitions then do not wait for it."""
        self._proposed: dict[RaftGroupId, asyncio.Future[object]] = {}
        """The commands that have no outcome yet, at most one for each Raft group."""

    async def reconcile(self) -> float:
        """Check every partition of this node, and return the seconds until the next call. That time
        is short if this call took a step, or if the disk is almost full."""
        interval_s = self._config.interval_s
        has_stepped = await self.delete_due()
        self.is_busy = has_stepped or bool(self._proposed)
        if has_stepped:
            interval_s = min(interval_s, BUSY_INTERVAL_S)
        if self._host.space.is_low:
            interval_s = min(interval_s, _LOW_SPACE_INTERVAL_S)
        return interval_s

    async def delete_due(self) -> bool:
        """Take the next steps in all partitions; return whether there were any.

        An error in one partition does not affect the others.
        """
        is_busy = False
        deletions: list[Deletion] = []
        self._has_bucket_failed = False
        self.ages.update()
        async for partition in self.partitions:
            with self.partitions.isolated(partition.replica, "retention_failed"):
                is_busy |= await self._delete_due_in(partition, deletions)
        # A deletion normally waits until the metadata's leader confirms that the topic's limits are
        # current. With a full disk, it goes ahead if that fails: otherwise the partitions would
        # refuse records for as long as the metadata has no leader.
        is_full = self._host.space.is_low
        await self.partitions.propose_confirmed(deletions, "retention_failed", is_urgent=is_full)
        return is_busy

    async def _delete_due_in(self, partition: OpenPartition, deletions: list[Deletion]) -> bool:
        """Seal, decide and remove in one partition. Returns whether there was a step."""
        name, config, replica, machine = partition
        limits = config.retention
        if not limits.is_limited:
            machine.withdraw_purge_request()
        if not limits.is_limited and machine.log_start.offset == 0:
            return False
        segments, damage = await replica.trimmer.segments_before_damage()
        if damage is not None:
            # Segments before the damaged one are deleted nevertheless: the disk may be full.
            replica.reads.report(damage)
        is_busy = self._roll(replica, self.ages.of(replica, _RETENTION), limits)
        is_older = self.ages.is_older(replica, _RETENTION, limits.age_s)
        if replica.serving and replica.group not in self._proposed:
            term = replica.core.term
            expiry = await self._expiry(partition, segments, is_older)
            if replica.serving and replica.core.term == term:
                is_busy |= self._decide(partition, segments, expiry, deletions)
                is_busy |= not expiry.is_complete
        if not _is_deletable(segments[0], machine.log_start):
            return is_busy
        next_index = segments[min(len(segments), SEGMENTS_PER_TURN) - 1].next_index
        if config.key_index and machine.catalog is not None and machine.catalog.has_records:
            # A command after the last object may truncate a key whose records are in the bucket.
            next_index = min(next_index, machine.catalog.recent[-1].next_index)
        removed = await replica.trimmer.remove_deleted(next_index - 1)
        if removed:
            removed_segments = segments[:removed]
            removed_bytes = sum(segment.size_bytes for segment in removed_segments)
            self.partitions.cleaned.removed_bytes += removed_bytes
            _log.info(
                "segments_removed",
                partition=name,
                group=replica.group,
                segments=removed,
                bytes=removed_bytes,
                first_offset=removed_segments[0].base_offset,
                next_offset=removed_segments[-1].next_offset,
            )
        return bool(removed) or is_busy

    def _roll(self, replica: Replica, ages: RecordAges, limits: Retention) -> bool:
        """Seal the active segment if its records are due for deletion soon.

        A segment without records is never sealed: it may contain only the command that deletes the
        segments before it, and then the next such command would seal it again.
        """
        active = replica.log.maintenance.active()
        has_records = active.next_offset > active.base_offset
        if not has_records:
            return False
        if not ages.should_roll(active, limits):
            if limits.age_s is not None and active.first_timestamp_ms is not None:
                # The segment rolls at this fraction of the age limit. A node that sleeps while it
                # is idle must wake up then.
                self.ages.note_due(active.first_timestamp_ms, limits.age_s / ROLLS_PER_LIMIT)
            return False
        replica.trimmer.roll()
        return True

    async def _expiry(
        self, partition: OpenPartition, segments: Sequence[SegmentInfo], is_older: IsOlder
    ) -> _Expiry:
        """At the leader. Only the records that readers get count for the limits."""
        _, config, replica, machine = partition
        limits, first = config.retention, machine.first_offset
        if not limits.is_limited:
            return _Expiry(segments, Deletable(first, ()))
        stable_offset = stable_offset_of(replica)
        parts = self._parts(partition, segments)
        # No count can allow more than this, so most calls need none.
        at_most = find_deletable(parts, limits, is_older, stable_offset)
        counts_bytes = Reason.BYTES in at_most.reasons and machine.transactions.is_used
        if at_most.offset <= first or not (counts_bytes or Reason.RECORDS in at_most.reasons):
            machine.withdraw_purge_request()
            return _Expiry(parts, at_most)

        # Imported here, because most nodes count nothing.
        from quorumlog.server.partition.record_counts import RecordCounts

        bucket = None if self._has_bucket_failed else self._bucket
        until_s = asyncio.get_running_loop().time() + _COUNT_S
        counts = RecordCounts(replica, bucket, until_s)
        if counts_bytes and limits.bytes is not None:
            try:
                segments = await counts.with_committed_sizes(segments, limits.bytes)
            except (Corrupt, Unavailable):  # the other limits still apply
                limits = replace(limits, bytes=None)
        newest_from = await self._start_of_newest(replica, counts, limits)
        counted = self._parts(partition, segments)
        deletable = find_deletable(counted, limits, is_older, stable_offset, newest_from)
        kept_bytes = _size_from(deletable.offset, parts)
        factor = 1.0 if replica.is_low_on_space else _PURGE_FACTOR
        if kept_bytes > factor * _size_from(at_most.offset, parts):
            machine.request_purge()
        else:
            machine.withdraw_purge_request()
        return _Expiry(parts, deletable, not counts.is_late)

    async def _start_of_newest(
        self, replica: Replica, counts: "RecordCounts", limits: Retention
    ) -> int:
        """Where the records begin that ``limits.records`` keeps. -1: it allows no deletion."""
        try:
            if limits.records is not None:
                return await counts.start_of_newest(limits.records) or -1
        except Corrupt:
            # The disk may be full, so retention continues if the partition knows of no holes.
            offsets = range(start_of(replica), stable_offset_of(replica))
            if limits.records is not None and is_full(replica, offsets):
                return offsets.stop - limits.records
        except (Unavailable, StorageError, ConfigError, OffsetOutOfRange) as error:
            # The other limits still apply. The status reports a bucket that fails.
            self._has_bucket_failed |= isinstance(error, Unavailable)
            _log.info("records_not_counted", group=replica.group, error=str(error))
        return -1

    def _parts(
        self, partition: OpenPartition, segments: Sequence[SegmentInfo]
    ) -> Sequence[SegmentExtent]:
        """The objects of the partition, and then its segments."""
        machine = partition.machine
        if machine.catalog is None or not machine.catalog.has_records:
            return segments
        objects = machine.catalog.outline(self._oldest_objects(partition.replica.group))
        return [*objects, *_from(machine.log_start.offset, segments)]

    def _decide(
        self,
        partition: OpenPartition,
        segments: Sequence[SegmentInfo],
        expiry: _Expiry,
        deletions: list[Deletion],
    ) -> bool:
        """At the leader: add a later start of the log to ``deletions``, or propose the removal of
        more files, if due. Returns whether it has done either."""
        replica = partition.replica
        machine = partition.machine
        parts, expired, _ = expiry
        # `start` is that of the log on disk. `first` is lower if older records are in the bucket.
        start = machine.log_start
        first = machine.first_offset
        offset = max(first, expired.offset)
        free_index = free_index_of(replica, self._clock.monotonic_s(), self._config.max_lag_s)
        after = LogStart(max(offset, start.offset), free_index)
        frees_segments = any(
            _is_deletable(each, after) and not _is_deletable(each, start) for each in segments[:-1]
        )
        propose = partial(self._propose, partition, parts, LogStart(offset, free_index), expired)
        if offset > first:
            deletions.append(Deletion(partition, replica.core.term, propose))
        elif frees_segments:
            # This deletes no further record, so the settings need no confirmation.
            propose()
        return offset > first or frees_segments

    def _propose(
        self,
        partition: OpenPartition,
        segments: Sequence[SegmentExtent],
        after: LogStart,
        expired: Deletable,
    ) -> None:
        """Propose the start ``after``, and log the deleted records when it is committed."""
        name, _, replica, machine = partition
        first = machine.first_offset
        offset = after.offset
        # A full disk must not stop the command that frees it, so it may use the disk's reserve.
        outcome = replica.propose(machine.start_draft(offset, after.free_index), uses_reserve=True)
        self._proposed[replica.group] = outcome

        def ended(done: "asyncio.Future[object]") -> None:
            self._proposed.pop(replica.group, None)
            if offset > first and not done.cancelled() and done.exception() is None:
                deleted = [each for each in segments if first < each.next_offset <= offset]
                size_bytes = sum(segment.size_bytes for segment in deleted)
                reason = ",".join(each.value for each in expired.reasons)
                offsets, losses = range(first, offset), machine.client_state.lost_offsets
                self.partitions.cleaned.expired_records += count_without_losses(offsets, losses)
                log_deletion(name, replica.group, offsets, losses, reason, bytes=size_bytes)

        outcome.add_done_callback(ended)


def log_deletion(
    partition: str,
    group: RaftGroupId,
    offsets: range,
    losses: Sequence[range],
    reason: str,
    **more: int,
) -> None:
    """Log at the leader that the records at ``offsets`` were deleted."""
    _log.info(
        "records_deleted",
        partition=partition,
        group=group,
        first_offset=offsets.start,
        next_offset=offsets.stop,
        records=count_without_losses(offsets, losses),
        reason=reason,
        **more,
    )


def _from(start: Offset, segments: Sequence[SegmentInfo]) -> list[SegmentInfo]:
    """The segments without what is also in the bucket. One that is there in part counts as empty,
    so that a limit keeps at least what it names."""
    return [
        each if each.base_offset >= start else replace(each, base_offset=start, size_bytes=0)
        for each in segments
        if each.next_offset > start or each is segments[-1]
    ]


def _size_from(offset: int, parts: Sequence[SegmentExtent]) -> int:
    return sum(each.size_bytes for each in parts if each.base_offset >= offset)


def _is_deletable(segment: SegmentInfo, start: LogStart) -> bool:
    """Whether ``segment`` is sealed and a log that begins at ``start`` does not need it."""
    is_deleted = segment.next_offset <= start.offset
    return is_deleted and segment.next_index - 1 <= start.free_index and not segment.is_active
