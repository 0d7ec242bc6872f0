"""Carries out cleanup ``scavenge`` in the objects of a partition (docs/design/backups.md).

That cleanup erases the events of deleted and truncated streams. Compaction does so on the disks,
for the deletions before the offset ``scavenged_to``. This module does the same for the records that
are in the bucket. Objects never change, so it writes new ones, and replaces the catalog by one of
the next generation.

The leader follows ``scavenged_to`` in *rounds*:

1. It reads the part of the log that the last round has not, for tombstones and truncations.
2. It waits until every member has removed the deleted records from its disk. From then on, no
   leader can upload one of them.
3. It writes the objects with such records again, without them. The key index knows which they are.
4. One command commits the next generation of the catalog, which lists the new objects.
5. It removes all objects that the catalog does not list. It repeats that when no upload of an
   earlier leader can still be under way, and then commits that the erasure is complete.

The catalog stores the progress as ``Erasure``: rounds are committed for the deletions before
``next_offset``, and step 5 is done for those before ``complete_to``. The names of new objects have
the number of an attempt, so that a late request cannot replace an object of a later attempt.

A new leader continues where the last one has stopped. During steps 1 and 3, the leader regularly
commits the objects that it has rewritten so far, and saves a *checkpoint* of the round
(:mod:`.erasure_checkpoint`). The wait of step 5 runs on every replica.

A restored cluster can list objects in the folder of an earlier cluster. A round also copies those,
and can commit them only all at once. That folder is not this cluster's to change, so the operator
has to remove it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import Tasks, for_each
from quorumlog.errors import (
    Closed,
    ConfigError,
    Corrupt,
    DiskFull,
    IndexOutOfRange,
    LogFenced,
    NotLeader,
    OutcomeUnknown,
    StorageError,
    Unavailable,
)
from quorumlog.log.cleaning.record_filter import without_aborted
from quorumlog.log.format.batch import Batch
from quorumlog.protocol.topic_config import COMPACT, SCAVENGE
from quorumlog.replication.host import GroupHost
from quorumlog.server.cleaning.open_partitions import OpenPartition, OpenPartitions
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import (
    Catalog,
    Erasure,
    is_of_a_catalog,
    partition_folder,
)
from quorumlog.server.partition.bucket.objects import Extent, encode_object, encode_page
from quorumlog.server.partition.bucket.reader import BY_OFFSET, BucketReader, ListedObject
from quorumlog.server.partition.bucket.storage import HoldUp
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.tiering.catalog_writer import CatalogWriter
from quorumlog.server.tiering.deletions import Deletions
from quorumlog.server.tiering.erasure_checkpoint import Checkpoint, Origin, checkpoint_name
from quorumlog.types import Index, Offset, RaftGroupId

_log = get_logger(__name__)

_READ_BYTES: Final = 4 * 1024 * 1024
_CONCURRENT_PAGES: Final = 8

_STUCK_INTERVALS: Final = 120
"""Erasure is stuck after this many intervals of retention without progress: by default an hour."""

_FOLDER_CHECK_INTERVALS: Final = 20
"""Between two listings of the folder of an earlier cluster."""

_CHECKPOINT_PAUSE_FACTOR: Final = 10
"""The next checkpoint is due after one interval of retention, or after this many times the duration
of the last one. A checkpoint writes all pages of the catalog, of which there can be thousands."""


class Obstacle(Enum):
    """Why deleted records stay in the bucket. The values are labels of a metric."""

    COMPACT = "compact"
    """The topic has cleanup ``compact``, which does not change objects."""
    REPLICAS = "replicas"
    """A round is stuck in step 2."""
    OBJECTS = "objects"
    """A round is stuck in another step."""
    FOLDER = "folder"
    """The folder of an earlier cluster still exists."""


class ErasureStatus(NamedTuple):
    """How far the erasure of a partition has come, for the status and the metrics.

    Attributes:
        complete_to: what was deleted before this offset is in no object.
        obstacle: why it does not go on. None: nothing holds it up.
        folders: with ``Obstacle.FOLDER``, those that the operator has to remove.
    """

    complete_to: Offset
    obstacle: Obstacle | None = None
    folders: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class ErasureContext:
    """What the erasure of all partitions of a node has in common.

    Attributes:
        slot: is held while an object is in memory, so that a node erases in one at a time.
    """

    host: GroupHost
    metadata: MetadataState
    partitions: OpenPartitions
    indexes: Mapping[RaftGroupId, PartitionKeyIndex]
    reader: BucketReader
    config: RetentionConfig
    tasks: Tasks
    slot: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass(slots=True)
class _Round:
    """The progress of a round, so that it continues after a failure of the bucket.

    Attributes:
        scavenged_to: that of the partition when ``deletions`` became final. None: it is not yet.
        unchecked: the numbers of the objects that are left. None: the members are not clean yet.
        rewritten: the new objects that are not committed yet, by number.
        rewritten_count: the number of all objects that this leader has rewritten in the round.
        checkpoint_due_s: when to save the next checkpoint, by the monotonic clock.
        has_checkpoint: the bucket may have one.
    """

    deletions: Deletions
    checkpoint_due_s: float
    scavenged_to: Offset | None = None
    unchecked: range | None = None
    rewritten: dict[int, Extent] = field(default_factory=dict)
    rewritten_count: int = 0
    has_checkpoint: bool = False


class _LateUploadWait:
    """The wait of step 5 for late uploads, on one replica's monotonic clock.

    It begins when the replica sees that a round is committed, whoever leads. So a new leader waits
    only for the rest, and no clocks of two nodes are compared.
    """

    def __init__(self, duration_s: float) -> None:
        self._duration_s = duration_s
        self._offset = Offset(0)
        self._end_s = 0.0

    def observe(self, erasure: Erasure, now_s: float) -> None:
        """Begin to wait for the committed rounds, unless a wait for earlier ones is under way."""
        if self._offset <= erasure.complete_to < erasure.next_offset:
            self._offset = erasure.next_offset
            self._end_s = now_s + self._duration_s

    def ended_for(self, now_s: float) -> Offset:
        """The offset before which one more removal completes the erasure. 0 during the wait."""
        return self._offset if now_s >= self._end_s else Offset(0)


class PartitionErasure:
    """The erasure at one replica. The reconciler of uploads calls :meth:`visit` regularly.

    Every replica lets its key index forget the deletions that are carried out. Only the leader
    makes rounds.
    """

    def __init__(
        self,
        context: ErasureContext,
        writer: CatalogWriter,
        prepare_writes: Callable[[OpenPartition], Awaitable[None]],
    ) -> None:
        """``prepare_writes`` raises unless this node may write objects of the partition."""
        self._context = context
        self._writer = writer
        self._prepare_writes = prepare_writes
        self._leader: _Leader | None = None
        self._late_uploads = _LateUploadWait(context.config.late_upload_s)
        self._hold_up = HoldUp(context.reader.storage)
        self._is_working = False
        self._due_s = 0.0
        self._failure = ""
        """Why the last attempt has failed in the bucket, or empty."""
        self._forgotten: tuple[Index, bool] | None = None
        """The last arguments of ``forget_deleted``."""

    @property
    def unscavenged_objects(self) -> Sequence[Extent]:
        """At the leader: some objects from ``scavenged_to`` on, if they are loaded."""
        return self._leader.unscavenged_objects if self._leader else ()

    def visit(self, partition: OpenPartition) -> None:
        """Start the work that is due, in a task."""
        context = self._context
        replica = partition.replica
        if partition.config.cleanup != SCAVENGE or partition.machine.catalog is None:
            return
        now_s = context.host.clock.monotonic_s()
        self._late_uploads.observe(partition.machine.catalog.erasure, now_s)
        if not replica.serving:
            self._leader = None
        elif self._leader is None or self._leader.term != replica.core.term:
            self._leader = _Leader(
                context, partition, self._writer, self._prepare_writes, self._late_uploads
            )
        is_due = not self._is_working and now_s >= self._due_s
        if is_due and not replica.is_low_on_space:
            self._is_working = True
            context.tasks.start(self._work(partition), "erasure")

    def hurry(self, offset: int) -> bool:
        """Whether this leader has erased the deletions before ``offset``, except from late uploads.
        Otherwise the next visit does not wait for the interval. Raises Unavailable while the
        erasure fails, so that a caller does not wait for ever."""
        if self._leader is not None and self._leader.erased_to >= offset:
            return True
        self._due_s = 0.0
        if self._failure:
            raise Unavailable(f"the erasure in object storage fails: {self._failure}")
        return False

    def status(self, catalog: Catalog, cleanup: str) -> ErasureStatus | None:
        """At the leader. None: the cleanup of the partition does not concern the bucket."""
        if cleanup not in (COMPACT, SCAVENGE):
            return None
        erasure = catalog.erasure
        if cleanup == COMPACT:
            return ErasureStatus(Offset(0), Obstacle.COMPACT) if catalog.has_records else None
        if erasure.former_folders and erasure.complete_to < erasure.next_offset:
            return ErasureStatus(erasure.complete_to, Obstacle.FOLDER, erasure.former_folders)
        return ErasureStatus(erasure.complete_to, self._leader.obstacle if self._leader else None)

    async def _work(self, partition: OpenPartition) -> None:
        context = self._context
        try:
            with context.partitions.isolated(partition.replica, "erasure_failed"):
                try:
                    await self._forget_erased(partition)
                    if self._leader is not None:
                        await self._leader.work()
                    self._hold_up.end()
                    self._failure = ""
                except (NotLeader, OutcomeUnknown, IndexOutOfRange):
                    pass  # the leader has changed, or records have left the disk
                except (Closed, Corrupt, LogFenced):
                    raise  # these concern the replica, and must not count as failures of the bucket
                except (Unavailable, ConfigError, DiskFull) as error:
                    self._hold_up.note(error)
                    self._failure = str(error)
                except (StorageError, FileNotFoundError) as error:
                    context.reader.storage.failed(error)
                    self._failure = str(error)
        finally:
            self._is_working = False
            self._due_s = context.host.clock.monotonic_s() + context.config.interval_s

    async def _forget_erased(self, partition: OpenPartition) -> None:
        """Let the key index forget the deletions that are carried out.

        That waits until the rounds have caught up. Until then, a release before 0.8 may have
        removed a tombstone before a round saw it, and a later tombstone replaces it.

        A *hole* is a range of offsets in which the key index cannot tell which records were
        deleted. Only the leader forgets holes too, because only it knows that no later compaction
        has made the holes in its log."""
        replica = partition.replica
        machine = partition.machine
        index = self._context.indexes.get(replica.group)
        if index is None or machine.catalog is None:
            return
        erasure = machine.catalog.erasure
        wanted = erasure.next_index, replica.serving
        if erasure.next_offset >= machine.compaction.scavenged_to and wanted != self._forgotten:
            await index.forget_deleted(erasure.next_index, with_holes=replica.serving)
            self._forgotten = wanted


class _Leader:
    """The erasure of a partition in one term that this node leads.

    Attributes:
        unscavenged_objects: the objects from ``scavenged_to`` to the end of their page.
        erased_to: step 5 was taken once for the deletions before this offset.
    """

    def __init__(
        self,
        context: ErasureContext,
        partition: OpenPartition,
        writer: CatalogWriter,
        prepare_writes: Callable[[OpenPartition], Awaitable[None]],
        late_uploads: _LateUploadWait,
    ) -> None:
        self.term = partition.replica.core.term
        self.unscavenged_objects: Sequence[Extent] = ()
        self.erased_to = Offset(0)
        self._context = context
        self._partition = partition
        self._replica = partition.replica
        self._writer = writer
        self._prepare_writes = partial(prepare_writes, partition)
        self._reader = context.reader
        self._storage = context.reader.storage
        self._now_s = context.host.clock.monotonic_s
        self._folder = partition_folder(context.metadata.cluster_id, partition.replica.group)
        self._checkpoint_name = checkpoint_name(self._folder)
        self._round: _Round | None = None
        self._has_tried_to_resume = False
        erasure = self._catalog.erasure
        self._has_unlisted = erasure.complete_to < erasure.next_offset
        """Whether the folder may have objects that a round has replaced."""
        self._late_uploads = late_uploads
        self._progress_s = self._folder_check_s = self._now_s()

    @property
    def obstacle(self) -> Obstacle | None:
        """What holds the erasure up, if it has made no progress for a long time."""
        if self._now_s() - self._progress_s < _STUCK_INTERVALS * self._context.config.interval_s:
            return None
        present = self._round
        if present is not None and present.scavenged_to is not None and present.unchecked is None:
            return Obstacle.REPLICAS
        return Obstacle.OBJECTS

    async def work(self) -> None:
        """Do all that is due. After an error, the next call continues."""
        await self._load_unscavenged()
        if not self._has_tried_to_resume:
            await self._resume()
            self._has_tried_to_resume = True
        if self._round is None:
            await self._finish_earlier_rounds()
            self._progress_s = self._now_s()
            self._round = self._next_round()
        if self._round is not None and await self._continue(self._round):
            self._round = None
            await self._finish_earlier_rounds()

    @property
    def _catalog(self) -> Catalog:
        """Raises NotLeader when the term is over, because another leader may have changed it."""
        replica, catalog = self._replica, self._partition.machine.catalog
        if catalog is None or not replica.serving or replica.core.term != self.term:
            raise NotLeader("the leader has changed during an erasure")
        return catalog

    @property
    def _scavenged_to(self) -> Offset:
        return self._partition.machine.compaction.scavenged_to

    async def _load_unscavenged(self) -> None:
        """Update ``unscavenged_objects``. Compaction needs their times to tell when it is due."""
        catalog = self._catalog
        offset = max(self._scavenged_to, catalog.start_offset)
        extents: Sequence[Extent] = ()
        if offset < catalog.recent[0].base_offset:
            _, extents = await self._reader.page_with(catalog, BY_OFFSET, offset)
        self.unscavenged_objects = extents

    # -- rounds --------------------------------------------------------------------------------

    def _next_round(self) -> _Round | None:
        """Begin a round where the last one has ended, or return None if there is nothing to do."""
        catalog = self._catalog
        log = self._replica.log
        erasure = catalog.erasure
        if erasure.next_offset >= self._scavenged_to and not self._lists_other_folders(catalog):
            return None
        # Each record and each command can delete at most one key.
        most_keys = log.end_offset - erasure.next_offset + log.next_index - erasure.next_index
        deletions = Deletions(erasure.next_offset, erasure.next_index, most_keys)
        return _Round(deletions, checkpoint_due_s=self._now_s() + self._context.config.interval_s)

    def _lists_other_folders(self, catalog: Catalog) -> bool:
        has_objects = catalog.first_number < catalog.next_number
        return has_objects and catalog.folder_of(catalog.first_number) != self._folder

    async def _continue(self, present: _Round) -> bool:
        """Take steps 1 to 4 of a round, from where it has stopped. Return whether it
        is committed."""
        if present.unchecked is None:
            if present.scavenged_to is None:
                await self._read_deletions(present)
                present.scavenged_to = self._scavenged_to
            if present.deletions and not await self._are_members_clean(present.scavenged_to):
                return False
            # An upload that is under way may have read the log before it was clean.
            async with self._writer.lock:
                catalog = self._catalog
            has_work = bool(present.deletions) or self._lists_other_folders(catalog)
            present.unchecked = range(catalog.next_number if has_work else 0)
        while present.unchecked:
            await self._check_page(present, present.unchecked)
        await self._commit_round(present)
        return True

    async def _read_deletions(self, present: _Round) -> None:
        """Step 1: collect the deletions up to ``scavenged_to``.

        That goal may move meanwhile, and this follows it, because a release before 0.8 may have
        removed a tombstone of this round in favor of a later one. If ``deletions`` has no memory
        for further keys, this stops early, and the next round reads the rest.
        """
        deletions = present.deletions
        while deletions.next_offset < self._scavenged_to and not deletions.is_full:
            async with self._context.slot:
                batches = await self._batches_from(deletions.next_index)
                add = partial(deletions.add, batches, self._scavenged_to)
                await self._context.host.executor.run(add)
            await self._note_progress(present)

    async def _batches_from(self, index: Index) -> Iterable[Batch]:
        """Some batches from ``index`` on, or from the first one that is not deleted."""
        catalog = self._catalog
        log = self._replica.log
        if catalog.has_records and index < catalog.recent[-1].next_index:
            return await self._reader.batches_from(catalog, index)
        read = partial(log.committed_slice, max(index, log.start_index), _READ_BYTES)
        # A transaction may have begun just before the topic got its key index.
        aborted = self._partition.machine.transactions.aborted
        batches = await self._replica.reads.in_thread(read, Work.MAINTENANCE)
        return batches if aborted is None else without_aborted(batches, aborted)

    async def _are_members_clean(self, offset: Offset) -> bool:
        """Step 2: whether no member has a record on its disk that was deleted before ``offset``.
        False also if a member does not answer."""
        clean_point = await self._context.host.clean_points.of_members(self._replica)
        return clean_point is not None and clean_point >= offset

    async def _check_page(self, present: _Round, unchecked: range) -> None:
        """Rewrite those of the ``unchecked`` objects that need it, up to the end of a page."""
        catalog = self._catalog
        first = max(unchecked.start, catalog.first_number)
        if first >= unchecked.stop:
            present.unchecked = range(0)
            return
        page = await self._reader.objects_in(catalog, first // catalog.page_objects)
        objects = [each for each in page if each.number in unchecked]
        is_past_deletions = objects[0].extent.base_offset >= present.deletions.next_offset
        if is_past_deletions and not self._lists_other_folders(catalog):
            present.unchecked = range(0)  # a deletion concerns only earlier records
            return
        suspects = await self._may_have_deleted(objects, present.deletions)
        for listed, is_suspect in zip(objects, suspects, strict=True):
            is_elsewhere = catalog.folder_of(listed.number) != self._folder
            # The key index has no records before the start, but the first object still has.
            is_trimmed = listed.extent.base_offset < self._catalog.start_offset
            if is_suspect or is_elsewhere or is_trimmed:
                await self._rewrite(present, listed, is_elsewhere)
            present.unchecked = range(listed.number + 1, unchecked.stop)
            await self._note_progress(present)

    async def _may_have_deleted(
        self, objects: Sequence[ListedObject], deletions: Deletions
    ) -> Sequence[bool]:
        """Ask the key index, for each object, whether it may have a deleted record. The other
        objects need not be downloaded.
        """
        index = self._context.indexes.get(self._replica.group)
        if index is None or index.replica is not self._replica:
            raise NotLeader("the key index of this partition is being opened")
        ranges = [range(each.extent.base_offset, each.extent.next_offset) for each in objects]
        return await index.may_have_deleted(ranges, deletions.next_index + 1)

    async def _rewrite(self, present: _Round, listed: ListedObject, is_elsewhere: bool) -> None:
        """Step 3: write one object again without its deleted records, unless it has none. One that
        ``is_elsewhere``, in the folder of an earlier cluster, is written in any case.
        """
        config = self._storage.config
        executor = self._context.host.executor
        async with self._context.slot:
            batches = await self._reader.batches_of(listed)
            remaining = await executor.run(partial(present.deletions.removed_from, batches))
            if remaining is None and not is_elsewhere:
                return
            await self._prepare_writes()
            own = self._catalog.in_folder(self._folder)
            attempt = self._writer.attempt
            data, extent = await executor.run(
                partial(
                    encode_object, remaining or batches, config.keys, config.block_bytes, attempt
                )
            )
            await self._storage.put(own.object_name(listed.number, extent), data)
        present.rewritten[listed.number] = extent
        present.rewritten_count += 1

    async def _commit_round(self, present: _Round) -> None:
        """Step 4: commit the last rewritten objects, and that the round is done."""
        deletions = present.deletions
        before = self._catalog.erasure
        # A round without deletions has nothing that a late upload could bring back.
        is_complete = not deletions and before.complete_to == before.next_offset
        after = before._replace(
            next_offset=deletions.next_offset,
            next_index=deletions.next_index,
            complete_to=deletions.next_offset if is_complete else before.complete_to,
        )
        await self._commit_rewritten(present, after)
        if present.has_checkpoint:
            self._has_unlisted = True
        if deletions or present.rewritten_count:
            self._has_unlisted = True
            _log.info(
                "objects_rewritten",
                partition=self._partition.name,
                before_offset=after.next_offset,
                keys=len(deletions),
                objects=present.rewritten_count,
            )

    async def _commit_rewritten(self, present: _Round, erasure: Erasure) -> None:
        """Commit ``erasure``, with a new generation if objects were rewritten since the last."""
        async with self._writer.lock:
            catalog = self._catalog
            others = {folder.name for folder in catalog.folders} - {self._folder}
            former_folders = tuple(sorted(others.union(erasure.former_folders)))
            next_step = erasure._replace(step=erasure.step + 1, former_folders=former_folders)
            if present.rewritten and catalog.first_number < catalog.next_number:
                catalog = await self._write_generation(catalog, present.rewritten)
            await self._commit(catalog._replace(erasure=next_step))
        present.rewritten = {}

    async def _write_generation(self, catalog: Catalog, rewritten: Mapping[int, Extent]) -> Catalog:
        """Store the pages of a catalog that has ``rewritten`` in the place of the old objects."""
        extents = [
            rewritten.get(each.number, each.extent)
            async for each in self._reader.objects_of(catalog)
        ]
        attempt = self._writer.begin_attempt()
        replace = partial(catalog.replaced, self._folder, extents, attempt, catalog.first_number)
        after, pages = await self._context.host.executor.run(replace)

        async def store(name: str) -> None:
            await self._storage.put(name, encode_page(pages[name], self._storage.config.keys))

        await for_each(pages, store, _CONCURRENT_PAGES)
        return after

    async def _commit(self, catalog: Catalog) -> None:
        # The present catalog is known only in this term.
        await self._writer.commit(catalog.merged(self._catalog))
        self._progress_s = self._now_s()

    # -- checkpoints ---------------------------------------------------------------------------

    async def _resume(self) -> None:
        """Take over the unfinished round of an earlier leader, if it has left a checkpoint."""
        present = self._next_round()
        if present is None:
            return
        name, executor = self._checkpoint_name, self._context.host.executor
        try:
            encoded = await self._storage.get(name)
            decode = partial(Checkpoint.decode, encoded, name, self._storage.config.keys)
            saved = await executor.run(decode)
        except FileNotFoundError:
            return
        except StorageError as error:
            self._storage.failed(error)
            saved = None
        if saved is None or not saved.origin.is_valid_in(self._origin()):
            # If its catalog is lost, it would seem valid once another one has that generation.
            await self._storage.delete([name])
            return
        restore = partial(
            present.deletions.restore, saved.deleted_keys, saved.next_offset, saved.next_index
        )
        if await executor.run(restore):
            present.unchecked = saved.unchecked
            present.has_checkpoint = True
            self._round = present
            # The earlier leader has taken step 5 before it began the round.
            self.erased_to = saved.origin.start_offset

    def _origin(self) -> Origin:
        return Origin.of(self._catalog, self._replica.applied_index)

    async def _note_progress(self, present: _Round) -> None:
        """Call this after each part of steps 1 and 3. It saves a checkpoint if one is due."""
        start_s = self._progress_s = self._now_s()
        if start_s < present.checkpoint_due_s:
            return
        if present.rewritten and self._lists_other_folders(self._catalog):
            return  # a generation has all its objects in one folder
        # The round can do without a checkpoint. If the bucket has failed, its next request will.
        with suppress(Unavailable, ConfigError, DiskFull):
            await self._save_checkpoint(present)
        now_s = self._now_s()
        pause_s = max(self._context.config.interval_s, _CHECKPOINT_PAUSE_FACTOR * (now_s - start_s))
        present.checkpoint_due_s = now_s + pause_s

    async def _save_checkpoint(self, present: _Round) -> None:
        """Commit the rewritten objects, and only then store that they are checked."""
        await self._prepare_writes()
        if present.rewritten:
            await self._commit_rewritten(present, self._catalog.erasure)
        origin, deletions = self._origin(), present.deletions

        def encode() -> bytes:
            checkpoint = Checkpoint(
                origin=origin,
                next_offset=deletions.next_offset,
                next_index=deletions.next_index,
                unchecked=present.unchecked,
                deleted_keys=deletions.encode_keys(),
            )
            return checkpoint.encode(self._storage.config.keys)

        encoded = await self._context.host.executor.run(encode)
        present.has_checkpoint = True
        await self._storage.put(self._checkpoint_name, encoded)

    # -- what the catalog no longer lists ------------------------------------------------------

    async def _finish_earlier_rounds(self) -> None:
        """Step 5. It must not run during a round, whose new objects are not listed yet."""
        if self._has_unlisted:
            await self._remove_unlisted()
            self._has_unlisted = False
        await self._forget_removed_folders()
        erasure = self._catalog.erasure
        self.erased_to = erasure.next_offset
        self._late_uploads.observe(erasure, self._now_s())
        offset = self._late_uploads.ended_for(self._now_s())
        if offset > erasure.complete_to and not erasure.former_folders:
            await self._remove_unlisted()
            await self._commit_erasure(erasure._replace(complete_to=offset))
            _log.info("erasure_completed", partition=self._partition.name, before_offset=offset)

    async def _remove_unlisted(self) -> None:
        """Remove replaced objects and pages, those that were never committed, and the checkpoint.

        A removal may take effect at any later time. That is safe, because none of these names is
        ever committed: this leader was still the leader after it had seen them, and all later
        objects belong to other attempts."""
        async with self._writer.lock:
            names = await self._storage.names_in(self._folder)
            self._writer.begin_attempt()
            await self._replica.read_barrier()
            catalog = self._catalog
        listed = {each.name async for each in self._reader.objects_of(catalog)}
        listed.update(map(catalog.page_name, catalog.pages))
        unlisted = [each for each in names if each not in listed and is_of_a_catalog(each)]
        # By prefix, for the temporary files of a bucket that is a folder.
        checkpoints = [each for each in names if each.startswith(self._checkpoint_name)]
        await self._storage.delete(unlisted + checkpoints)

    async def _forget_removed_folders(self) -> None:
        """Take the folders of earlier clusters that the operator has removed out of the catalog."""
        erasure = self._catalog.erasure
        if not erasure.former_folders or self._now_s() < self._folder_check_s:
            return
        remaining = [each for each in erasure.former_folders if await self._storage.names_in(each)]
        if len(remaining) < len(erasure.former_folders):
            await self._storage.check_may_change()  # in another bucket, every folder is empty
            await self._commit_erasure(erasure._replace(former_folders=tuple(remaining)))
        interval_s = _FOLDER_CHECK_INTERVALS * self._context.config.interval_s
        self._folder_check_s = self._now_s() + interval_s

    async def _commit_erasure(self, erasure: Erasure) -> None:
        async with self._writer.lock:
            next_step = erasure._replace(step=erasure.step + 1)
            await self._commit(self._catalog._replace(erasure=next_step))
