"""Moves the old records of the partitions that this node leads to the bucket.

The *local retention* of a topic says which records need not stay on the disks. For these:

1. The replica seals the active segment, because only sealed segments can leave a disk.
2. The leader uploads the batches before the stable offset as objects, with gaps in the place of
   aborted ones. So every record in an object is committed, whatever the flags of its batch are.
3. One command adds the objects to the catalog, and moves the start of the local logs. Only
   then do the replicas remove their segments.

Deletion takes the reverse order: first a command, then the objects. So a crash or a new leader can
leave objects that no catalog lists, but never a catalog whose objects are missing. An upload that
was given up may still arrive after the removal, so each removal is repeated once.

Age alone seals and uploads fewer than ``min_upload_bytes`` only in the partition's turn
(:mod:`quorumlog.server.tiering.small_uploads`), or if the disk is short of space.

A replica is ``serving`` if it leads, and has applied all that was committed before its term.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import TaskGroup, Tasks, together
from quorumlog.errors import (
    Closed,
    ConfigError,
    Corrupt,
    DiskFull,
    IndexOutOfRange,
    LogFenced,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    StorageError,
    Unavailable,
)
from quorumlog.log.cleaning.retention import Reason, find_deletable
from quorumlog.log.format.batch import Batch, gap_batch
from quorumlog.log.log import Log, SegmentInfo
from quorumlog.protocol.topic_config import SCAVENGE
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.replication.state_machine import LogStart
from quorumlog.server.cleaning.open_partitions import OpenPartition, OpenPartitions
from quorumlog.server.cleaning.partition_ages import PartitionAges
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import (
    NOT_ERASED,
    Catalog,
    Generation,
    page_folder,
    partition_folder,
)
from quorumlog.server.partition.bucket.objects import Extent, encode_object, encode_page
from quorumlog.server.partition.bucket.reader import BY_OFFSET, BucketReader
from quorumlog.server.partition.bucket.storage import HoldUp
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.partition.uploaded import catalog_of, stable_offset_of
from quorumlog.server.tiering.holders import Holders
from quorumlog.server.tiering.registry import Registry
from quorumlog.server.tiering.small_uploads import SmallUploads
from quorumlog.types import Index, Offset, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.reading.aborted import AbortedRanges
    from quorumlog.server.tiering.catalog_writer import CatalogWriter
    from quorumlog.server.tiering.erasure import (
        ErasureContext,
        ErasureStatus,
        PartitionErasure,
    )

_log = get_logger(__name__)

_LOCAL: Final = "local retention"
"""The name under which the ages of records are followed for local retention."""
_INTERVAL_S: Final = 1.0
_GIVE_UP_S: Final = 30.0
"""The time between two attempts of a leader to step down because its key index lacks the uploaded
records. Each attempt may delay producers."""
_MAX_UPLOADS: Final = 4
"""The objects that a node has in memory at a time, if its budget allows."""


@dataclass(slots=True)
class _Progress:
    """What this node knows of the work on one replica. Times are by the monotonic clock.

    Attributes:
        backoff: the pauses after failures of the bucket.
        log_start: the start of the local log at the last visit.
        writer: commits catalogs, for uploads, deletions and erasure in turn.
        is_working: a task is uploading or removing objects.
        is_registered: the bucket's list of partitions is known to have this one.
        seen: what the last task has decided by. Without a change, only ages can make work due.
        due_s: when the next task starts even without a change.
        retry_s: no task starts before this time, because the last one has failed.
        give_up_s: the replica does not try to step down again before this time.
        wants_turn: the partition waits for a turn to make a small upload.
        is_held_back: sealed records are due, but they are too few for an upload.
        granted_offset: the records before it have had their turn.
        removed_once: this node has removed the objects before this number.
        removed_twice: it has also removed their late uploads. The catalog may not know yet.
        repeat_number: the second removal is planned for the objects before it.
        repeat_s: no upload of these can arrive after this time.
        oldest: the first objects of the partition, whose times and sizes retention needs.
        oldest_generation: ``oldest`` is valid only for catalogs of this generation.
    """

    replica: Replica
    backoff: Backoff
    log_start: LogStart
    writer: "CatalogWriter"
    hold_up: HoldUp
    erasure: "PartitionErasure" = field(init=False)
    is_working: bool = False
    is_registered: bool = False
    seen: tuple[object, ...] = ()
    due_s: float = 0.0
    retry_s: float = 0.0
    give_up_s: float = 0.0
    wants_turn: bool = False
    is_held_back: bool = False
    granted_offset: int = 0
    removed_once: int = 0
    removed_twice: int = 0
    repeat_number: int = 0
    repeat_s: float = 0.0
    oldest: Sequence[Extent] = ()
    oldest_generation: Generation | None = None


class UploadReconciler:
    """The reconciler of one node that uploads, removes and erases objects.

    :meth:`reconcile` only visits the partitions. Each one with work gets a task of its own, so the
    reconciler never waits for the bucket.
    """

    def __init__(
        self,
        *,
        host: GroupHost,
        metadata: MetadataState,
        holders: Holders,
        partitions: OpenPartitions,
        ages: PartitionAges,
        indexes: Mapping[RaftGroupId, PartitionKeyIndex],
        reader: BucketReader,
        config: RetentionConfig,
        on_moved: Callable[[], None],
    ) -> None:
        """``on_moved`` is called when retention has new work."""
        self._host = host
        self._metadata = metadata
        self._holders = holders
        self._partitions = partitions
        self._ages = ages
        self._indexes = indexes
        self._reader = reader
        self._storage = reader.storage
        self._interval_s = config.interval_s
        self._max_lag_s = config.max_lag_s
        self._min_upload_bytes = config.min_upload_bytes
        self._small_uploads = SmallUploads(config.interval_s, host.clock.monotonic_s())
        self._on_moved = on_moved
        self._progress: dict[RaftGroupId, _Progress] = {}
        fitting = host.budgets.upload_bytes // self._storage.config.object_bytes
        self._slots = asyncio.Semaphore(min(max(fitting, 1), _MAX_UPLOADS))
        self._tasks = Tasks()
        self._config = config

    @cached_property
    def _erasure(self) -> "ErasureContext":
        from quorumlog.server.tiering.erasure import ErasureContext

        return ErasureContext(
            self._host,
            self._metadata,
            self._partitions,
            self._indexes,
            self._reader,
            self._config,
            self._tasks,
        )

    async def close(self) -> None:
        await self._tasks.close()

    @property
    def is_busy(self) -> bool:
        """Whether a partition uploads or removes objects, or checks if it has to."""
        return any(each.is_working for each in self._progress.values())

    def oldest_objects(self, group: RaftGroupId) -> Sequence[Extent]:
        """At the leader: some objects from the start of the partition on, if they are loaded."""
        progress = self._progress.get(group)
        catalog = catalog_of(progress.replica) if progress else None
        if progress is None or catalog is None or catalog.generation != progress.oldest_generation:
            return ()
        return progress.oldest

    def unscavenged_objects(self, group: RaftGroupId) -> Sequence[Extent]:
        """At the leader: some objects from ``scavenged_to`` on, if they are loaded."""
        progress = self._progress.get(group)
        return progress.erasure.unscavenged_objects if progress else ()

    def erasure_status(self, group: RaftGroupId) -> "ErasureStatus | None":
        """At the leader. None: the cleanup of the partition does not concern the bucket."""
        progress = self._progress.get(group)
        catalog = catalog_of(progress.replica) if progress else None
        if progress is None or catalog is None:
            return None
        return progress.erasure.status(catalog, self._metadata.topic_of(group).config.cleanup)

    def hurry_erasure(self, group: RaftGroupId, offset: int) -> bool:
        """At the leader, when no replica has records that were deleted before ``offset``: whether
        no object has any. Otherwise the erasure continues at the next visit."""
        replica, progress = self._host.replicas.get(group), self._progress.get(group)
        if replica is None:
            return False
        if catalog_of(replica) is None:
            # A first upload may have read the log before it was clean.
            return progress is None or not progress.is_working
        if self._metadata.topic_of(group).config.cleanup != SCAVENGE:
            return True
        if progress is None or progress.replica is not replica:
            return False
        return progress.erasure.hurry(offset)

    async def reconcile(self) -> float | None:
        """Visit each partition that has local retention or objects, and start the work that is due.

        Returns the seconds until the next call. None: the usual interval of the reconcilers.
        """
        self._ages.update()
        # A task stays the only one of its Raft group until it ends. And an open replica keeps its
        # writer, also while its topic is deleted: a second lock would not hold an erasure back.
        before = self._progress
        self._progress = {
            group: each
            for group, each in before.items()
            if each.is_working or self._host.replicas.get(group) is each.replica
        }
        async for partition in self._partitions:
            replica = partition.replica
            machine = partition.machine
            if not partition.config._is_tiered and machine.catalog is None:
                continue
            progress = before.get(replica.group)
            if progress is None or (progress.replica is not replica and not progress.is_working):
                # Imported here, because most nodes upload nothing.
                from quorumlog.server.tiering.catalog_writer import CatalogWriter
                from quorumlog.server.tiering.erasure import PartitionErasure

                backoff = Backoff(min(self._interval_s, _INTERVAL_S), self._interval_s)
                writer = CatalogWriter(replica, machine, self._host.clock, self._max_lag_s)
                progress = _Progress(
                    replica, backoff, machine.log_start, writer, HoldUp(self._storage)
                )
                prepare_writes = partial(self._prepare_writes, progress)
                progress.erasure = PartitionErasure(self._erasure, writer, prepare_writes)
                replica.declines_leadership = partial(self._declines_leadership, replica)
            self._progress[replica.group] = progress
            with self._partitions.isolated(replica, "upload_failed"):
                self._visit(partition, progress)
                if progress.replica is replica:
                    progress.erasure.visit(partition)
        self._give_turns()
        return min(self._interval_s, _INTERVAL_S) if self._progress else None

    def _give_turns(self) -> None:
        """Let the partitions whose turn has come seal and upload all that they have now."""
        wanting = [group for group, each in self._progress.items() if each.wants_turn]
        for group in self._small_uploads.take_turns(wanting, self._host.clock.monotonic_s()):
            progress = self._progress[group]
            replica = progress.replica
            progress.wants_turn = progress.is_held_back = False
            progress.granted_offset = replica.log.end_offset
            progress.due_s = 0.0
            with self._partitions.isolated(replica, "upload_failed"):
                if replica.log.active_base_offset < replica.log.end_offset:
                    replica.trimmer.roll()

    def _roll_if_due(self, partition: OpenPartition, progress: _Progress) -> None:
        """Seal the active segment, or ask for a turn to do so."""
        replica = partition.replica
        limits = partition.config._local_retention
        active = replica.log.maintenance.active()
        ages = self._ages.of(replica, _LOCAL)
        is_due = active.next_offset > active.base_offset and ages.should_roll(active, limits)
        if is_due and (
            active.size_bytes >= self._min_upload_bytes
            # It is due by its size, and not only by its age.
            or ages.should_roll(active, replace(limits, age_s=None))
            or replica.is_low_on_space
            # The leader has uploaded a part of it. Only sealed segments can be removed.
            or active.base_offset < partition.machine.log_start.offset
        ):
            replica.trimmer.roll()
            is_due = False
        progress.wants_turn = replica.serving and (is_due or progress.is_held_back)

    def _visit(self, partition: OpenPartition, progress: _Progress) -> None:
        """Do what every replica does, and at the leader start a task if there may be work."""
        replica = partition.replica
        machine = partition.machine
        limits = partition.config._local_retention
        active = replica.log.maintenance.active()
        # Called for its effect: every replica follows the ages of its records, not only the leader.
        self._ages.is_older(replica, _LOCAL, limits.age_s)
        self._roll_if_due(partition, progress)
        if progress.log_start != machine.log_start:
            progress.log_start = machine.log_start
            self._on_moved()
        now_s = self._host.clock.monotonic_s()
        self._holders.hand_over(replica)
        if self._lacks_keys(replica) and now_s >= progress.give_up_s:
            progress.give_up_s = now_s + _GIVE_UP_S
            if replica.serving:
                replica.give_up_leadership()
        if not replica.serving:
            progress.hold_up.end()
        if not replica.serving or progress.is_working or now_s < progress.retry_s:
            return
        # A segment becomes due as the active one grows.
        seen = limits, machine.catalog, stable_offset_of(replica), active.first_index
        if seen != progress.seen or now_s >= progress.due_s:
            progress.seen = seen
            progress.due_s = now_s + self._interval_s
            progress.is_working = True
            self._tasks.start(self._work(partition, progress), "uploads")

    def _declines_leadership(self, replica: Replica) -> bool:
        """Whether the replica refuses a transfer of the leadership, because it could not serve the
        uploaded records.
        """
        return self._lacks_keys(replica) or bool(self._holders.better_leaders(replica))

    def _lacks_keys(self, replica: Replica) -> bool:
        """Whether the replica's key index lacks the uploaded records, so that it could not answer
        reads and conditions by key. This is not about encryption.
        """
        catalog, group = catalog_of(replica), replica.group
        if catalog is None or not catalog.has_records or self._metadata.group(group) is None:
            return False
        index = self._indexes.get(group)
        has_key_index = self._metadata.topic_of(group).config.key_index
        return has_key_index and (index is None or index.lacks_uploaded)

    async def _work(self, partition: OpenPartition, progress: _Progress) -> None:
        """The task of one partition: upload what is due, and remove what is deleted."""
        has_failed = False
        try:
            # A bucket that is full, or that refuses deletions, must not stop the other step.
            for step in (self._upload_due, self._remove_due):
                with self._partitions.isolated(partition.replica, "upload_failed"):
                    try:
                        await step(partition, progress)
                    except (NotLeader, OutcomeUnknown, IndexOutOfRange, OffsetOutOfRange):
                        progress.due_s = 0.0  # the leader has changed, or records were deleted
                    except (Closed, Corrupt, LogFenced):
                        raise  # these concern the replica, and are no failures of the bucket
                    except (Unavailable, ConfigError, DiskFull) as error:
                        has_failed = True
                        progress.hold_up.note(error)
                    except (StorageError, FileNotFoundError) as error:
                        has_failed = True
                        self._storage.failed(error)
        finally:
            progress.is_working = False
        if has_failed:
            progress.due_s = 0.0
            progress.retry_s = self._host.clock.monotonic_s() + progress.backoff.next_s()
        else:
            progress.backoff.reset()
            progress.hold_up.end()

    # -- uploads -------------------------------------------------------------------------------

    async def _upload_due(self, partition: OpenPartition, progress: _Progress) -> None:
        """Upload what is due now. The next task finds what has become due meanwhile."""
        replica = partition.replica
        end = await self._due_offset(partition, progress)
        while replica.log.start_offset < end and self._is_unchanged(partition):
            await self._prepare_writes(progress, partition)
            async with progress.writer.lock:
                await self._upload(partition, end, progress.writer)
            self._on_moved()

    async def _prepare_writes(self, progress: _Progress, partition: OpenPartition) -> None:
        """Raise unless this node may write objects of the partition."""
        replica = partition.replica
        registry = Registry(self._storage, self._metadata.cluster_id)
        await self._holders.check(replica.group)
        if not progress.is_registered:
            await registry.add_partition(replica.group, partition.name)
            progress.is_registered = True

    def _is_unchanged(self, partition: OpenPartition) -> bool:
        """Whether this node still leads the partition, and its topic has the same settings."""
        group = partition.replica.group
        metadata = self._metadata
        is_led = partition.replica.serving and metadata.group(group) is not None
        return is_led and metadata.topic_of(group).config == partition.config

    async def _due_offset(self, partition: OpenPartition, progress: _Progress) -> int:
        """Return the offset before which the records are to be uploaded now, or 0."""
        replica = partition.replica
        limits = partition.config._local_retention
        if not limits.is_limited:
            progress.is_held_back = False
            return 0
        segments, damage = await replica.trimmer.segments_before_damage()
        if damage is not None:
            replica.reads.report(damage)
        is_older = self._ages.is_older(replica, _LOCAL, limits.age_s, deletes=False)
        due = find_deletable(segments, limits, is_older, stable_offset_of(replica))
        start = replica.log.start_offset
        end = due.offset
        progress.is_held_back = (
            progress.granted_offset <= start < end
            and Reason.BYTES not in due.reasons
            and _bytes_between(start, end, segments) < self._min_upload_bytes
            and not replica.is_low_on_space
        )
        if progress.is_held_back:
            return 0
        index = self._indexes.get(replica.group)
        if index is not None and not replica.is_low_on_space:
            # Records stay until the key index has them. Otherwise the index would have to read them
            # from the bucket, and conditional appends would wait for that.
            unindexed = (each for each in segments if each.next_index - 1 > index.covered_index)
            end = min(end, next((each.base_offset for each in unindexed), end))
        return end

    async def _upload(self, partition: OpenPartition, end: int, writer: "CatalogWriter") -> None:
        """Upload some objects with the records before ``end``, and commit them."""
        replica = partition.replica
        machine = partition.machine
        config = self._storage.config
        log = replica.log
        # The upload is committed only if the term and the compaction are still these afterwards.
        term = replica.core.term
        compaction = machine.compaction
        # Taken before the log is read, because the partition may forget ranges meanwhile.
        aborted = machine.transactions.aborted
        before = machine.catalog
        start = log.start_offset
        # Where the next object begins.
        index = await replica.read(partial(log.index_of_offset, start), Work.MAINTENANCE)
        offset = start
        if before is not None and before.recent[-1].next_offset == start:
            # The commands between two objects belong to the history too.
            index = max(before.recent[-1].next_index, log.start_index)
        catalog = before or Catalog.before_first(start, config.page_objects)
        # The attempt is stored in each object, and changes the checksum in its name. Erasure
        # removes what was not committed, so such a name must not come again.
        attempt = 0 if catalog.erasure == NOT_ERASED else writer.attempt
        folder = partition_folder(self._metadata.cluster_id, replica.group)
        # A page may list only committed objects. So one command adds no more than fill a page.
        room = catalog.page_objects - len(catalog.recent) % catalog.page_objects

        def encode(index: Index, offset: Offset, applied: Index) -> tuple[bytes, Extent]:
            # The iterators are created here, because a read begins again after a repair.
            batches = _batches(log, index, end, applied, config.object_bytes)
            batches = _only_committed(_beginning_at(index, offset, batches), aborted)
            return encode_object(batches, config.keys, config.block_bytes, attempt)

        async with together() as uploads:
            for _ in range(min(room, _MAX_UPLOADS)):
                read = partial(encode, index, offset, replica.applied_index)
                catalog = await self._start_upload(uploads, replica, catalog, folder, read)
                index, offset = catalog.recent[-1].next_index, catalog.recent[-1].next_offset
                if offset >= end:
                    break
        if before is not None and catalog.recent_page > before.recent_page:
            page = encode_page(before.recent, config.keys)
            await self._storage.put(catalog.page_name(before.recent_page), page)
        if replica.core.term != term:
            raise NotLeader("another leader may have changed the objects meanwhile")
        # Erasure finds scavenged records in the objects, but nothing finds compacted ones.
        is_compacted = machine.compaction != compaction and partition.config.cleanup != SCAVENGE
        if is_compacted or not self._is_unchanged(partition):
            return
        await writer.commit(catalog)
        last = catalog.recent[-1].next_offset
        _log.info(
            "records_uploaded", partition=partition.name, first_offset=start, next_offset=last
        )

    async def _start_upload(
        self,
        uploads: TaskGroup,
        replica: Replica,
        catalog: Catalog,
        folder: str,
        encode: Callable[[], tuple[bytes, Extent]],
    ) -> Catalog:
        """Build one object, start its upload in ``uploads``, and return ``catalog`` with it. The
        object takes one of the node's slots for as long as it is in memory.
        """
        await self._slots.acquire()
        try:
            data, extent = await replica.reads.in_thread(encode, Work.MAINTENANCE)
            after = catalog.with_object(folder, extent)
            name = after.object_name(catalog.next_number, extent)
            upload = uploads.create_task(self._storage.put(name, data))
        except BaseException:
            self._slots.release()
            raise
        upload.add_done_callback(lambda _: self._slots.release())
        return after

    # -- deletions -----------------------------------------------------------------------------

    async def _remove_due(self, partition: OpenPartition, progress: _Progress) -> None:
        async with progress.writer.lock:
            await self._remove_deleted(partition, progress)

    async def _remove_deleted(self, partition: OpenPartition, progress: _Progress) -> None:
        """Commit which objects have only deleted records, and then remove them from the bucket."""
        config = partition.config
        replica = partition.replica
        catalog = partition.machine.catalog
        if catalog is None or not replica.serving:
            return
        if catalog.start_offset == 0 and not config.retention.is_limited:
            return
        number, oldest = await self._reader.page_with(catalog, BY_OFFSET, catalog.start_offset)
        if config.retention.is_limited and oldest[:1] != progress.oldest[:1]:
            self._on_moved()
        progress.oldest = oldest
        progress.oldest_generation = catalog.generation
        progress.removed_twice = max(progress.removed_twice, catalog.removed_number)
        if number > catalog.first_number:
            byte_position = (
                oldest[0].byte_position if oldest else catalog.recent[-1].next_byte_position
            )
            catalog = catalog._replace(
                first_number=number,
                first_byte_position=byte_position,
                removed_number=progress.removed_twice,
            )
            await progress.writer.commit(catalog)
        removed = max(progress.removed_once, progress.removed_twice)
        for page, end in _pages_between(removed, catalog.first_number, catalog.page_objects):
            await self._remove_from_page(replica.group, catalog, page)
            progress.removed_once = end
        if removed < catalog.first_number:
            _log.info(
                "objects_removed", partition=partition.name, objects=catalog.first_number - removed
            )
        await self._remove_late_uploads(catalog, progress)

    async def _remove_late_uploads(self, catalog: Catalog, progress: _Progress) -> None:
        """Repeat the planned removal if it is due, and plan the next one."""
        clock = self._host.clock
        if clock.monotonic_s() < progress.repeat_s:
            return
        size = catalog.page_objects
        for page, end in _pages_between(progress.removed_twice, progress.repeat_number, size):
            await self._remove_from_page(progress.replica.group, catalog, page)
            progress.removed_twice = end
        if progress.removed_twice < catalog.first_number:
            progress.repeat_number = catalog.first_number
            progress.repeat_s = clock.monotonic_s() + self._config.late_upload_s

    async def _remove_from_page(self, group: RaftGroupId, catalog: Catalog, page: int) -> None:
        # The objects of the cluster from which this one was restored are not its own.
        folder = partition_folder(self._metadata.cluster_id, group)
        names = await self._storage.names_in(page_folder(folder, page))
        await self._storage.delete(each for each in names if catalog.is_removable(each, page))


def _pages_between(start: int, end: int, page_objects: int) -> Iterator[tuple[int, int]]:
    """Yield the pages to search for the objects from the number ``start`` to ``end``, each with the
    number at which a search continues after it."""
    if start >= end:
        return
    # The page before is written with the first object of this one, so it may have come late.
    for page in range(max(start // page_objects - 1, 0), (end - 1) // page_objects + 1):
        yield page, max(start, min((page + 1) * page_objects, end))


def _bytes_between(start: int, end: int, segments: Sequence[SegmentInfo]) -> int:
    return sum(each.size_bytes for each in segments if start < each.next_offset <= end)


def _beginning_at(index: Index, offset: Offset, batches: Iterator[Batch]) -> Iterator[Batch]:
    """``batches`` without the part of a GAP that the object before them has. Compaction may have
    joined the batches on both sides of that object's end."""
    for batch in batches:
        header = batch.header
        if header.index >= index:
            yield batch
            continue
        indexes = header.next_index - index
        records = header.next_offset - offset
        yield gap_batch(index, indexes, offset, records, header.term, header.timestamp_ms)


def _only_committed(batches: Iterator[Batch], aborted: "AbortedRanges | None") -> Iterator[Batch]:
    if aborted is None:
        return batches
    # Imported here, because most nodes have no transactions.
    from quorumlog.log.cleaning.record_filter import without_aborted

    return without_aborted(batches, aborted)


def _batches(log: Log, first: Index, end: int, applied: Index, max_bytes: int) -> Iterator[Batch]:
    """Yield the batches of one object, from the index ``first`` on, and at least one. Blocks.

    The object ends before the records from the offset ``end`` on, with the last ``applied`` batch,
    or when it has ``max_bytes``.
    """
    size_bytes = 0
    for batch in log.batches(first):
        header = batch.header
        is_later = header.record_count and header.base_offset >= end
        if size_bytes and (is_later or size_bytes >= max_bytes or header.last_index > applied):
            return
        size_bytes += batch.size_bytes
        yield batch
