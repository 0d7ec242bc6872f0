"""The records of a replica that are only in the bucket, and where the partition starts and ends.

A topic with object storage moves its old records to a bucket. The partition's catalog, a part of
its replicated state, lists their objects::

    deleted | only in the bucket   | in the local log |
            ^ catalog.start_offset ^ log.start_offset ^ log.end_offset

Fetches and the key index come here for the offsets before the local log. ``catalog.recent`` are the
newest objects, which are known without a request to the bucket.

Objects can disappear during a read: retention deletes the oldest ones, which raises
``catalog.first_number``, and an erasure rewrites objects without their deleted records, which
changes ``catalog.generation``. A replica is *serving* if it leads, and has applied all commands of
earlier terms.

The stable offset is the first offset of the oldest open transaction, or else the high watermark.
Kafka calls it the last stable offset. All records before it have their outcome, and it never
decreases::

    offset    0  1  2  3  4  5  6  7
    record    .  x  .  o  .  o  .        x: aborted   o: of an open transaction
                       ^ stable    ^ high watermark

Readers of all protocols are told the stable offset as the end of the partition. An offset between
it and the high watermark is valid, and a reader waits there.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from quorumlog._base.runtime.scheduler import Work
from quorumlog._base.runtime.tasks import together
from quorumlog.errors import (
    KeyMissing,
    NotLeader,
    OffsetOutOfRange,
    StorageError,
    Unavailable,
    WrongKey,
)
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.format.batch import Batch
from quorumlog.replication.replica import Replica
from quorumlog.server.partition.bucket.catalog import NOT_ERASED, Catalog
from quorumlog.server.partition.bucket.reader import BY_OFFSET, BucketReader
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.values import Isolation
from quorumlog.types import LOSS_JUMP, LOSS_STEP, PAGE_BYTES, Offset, count_without_losses

if TYPE_CHECKING:
    from quorumlog.log.reading.aborted import AbortedRanges

T = TypeVar("T")

_WAIT_S: Final = 2.5
"""Below the time after which a relay or a client gives a silent node up. The download
continues."""

# The limits of `batches_at`: its duration, its rounds, and the concurrent reads of one round.
_PAGE_S: Final = 1.0
_PAGE_ROUNDS: Final = 8
_PAGE_READS: Final = 16


def catalog_of(replica: Replica) -> Catalog | None:
    machine = replica.state_machine
    return machine.catalog if isinstance(machine, PartitionMachine) else None


def start_of(replica: Replica) -> Offset:
    """The first offset that is not deleted. Any thread may call this."""
    # In this order, because a command changes the catalog before it moves the start of the log.
    local = replica.log.start_offset
    catalog = catalog_of(replica)
    return local if catalog is None or not catalog.has_records else catalog.start_offset


def lowest_position_of(replica: Replica) -> int:
    """The lowest offset from which a reader misses no deleted record. It is below the start if the
    last deleted offsets are those that a recovery has skipped."""
    position: int = start_of(replica)
    for loss in reversed(losses_of(replica)):
        if position - 1 in loss:
            position = loss.start
    return position


def stable_offset_of(replica: Replica) -> int:
    machine = replica.state_machine
    if not isinstance(machine, PartitionMachine) or machine.transactions.first_open_offset is None:
        return replica.high_watermark.value
    # A replica that applies its log again passes through transactions whose records are deleted.
    return max(machine.transactions.first_open_offset, start_of(replica))


def end_for(isolation: Isolation, replica: Replica) -> int:
    """The offset at which a reader with ``isolation`` stops."""
    if isolation is Isolation.STABLE:
        return stable_offset_of(replica)
    return replica.high_watermark.value


def aborted_of(replica: Replica) -> "AbortedRanges | None":
    """None: the partition has had no transaction."""
    machine = replica.state_machine
    return machine.transactions.aborted if isinstance(machine, PartitionMachine) else None


def end_of_holes(replica: Replica) -> int:
    """Compaction and aborts have left no offset without a record from this one on."""
    machine = replica.state_machine
    if not isinstance(machine, PartitionMachine):
        return 0
    compaction, transactions = machine.compaction, machine.transactions
    aborted_to = 0 if transactions.aborted is None else transactions.aborted.end_offset
    purge_to = transactions.purge.purge_to
    return max(compaction.compacted_to, compaction.scavenged_to, purge_to, aborted_to)


def losses_of(replica: Replica) -> list[range]:
    """The offsets that recoveries and repairs have skipped, in order."""
    machine = replica.state_machine
    return machine.client_state.lost_offsets if isinstance(machine, PartitionMachine) else []


def count_offsets(replica: Replica, offsets: range) -> int:
    """The number of ``offsets`` that were not skipped. Other holes count, so nothing is read."""
    if offsets.stop < LOSS_JUMP:
        return len(offsets)
    return count_without_losses(offsets, losses_of(replica))


def is_full(replica: Replica, offsets: range) -> bool:
    """Whether each of ``offsets`` has a record, as far as the state of the partition tells."""
    # A loss is long, and ends at a multiple of the step.
    may_be_lost = (
        len(offsets) >= LOSS_JUMP or offsets.start // LOSS_STEP < offsets.stop // LOSS_STEP
    )
    return not offsets or (offsets.start >= end_of_holes(replica) and not may_be_lost)


async def wait_until_stable(replica: Replica, offset: int, timeout_s: float) -> None:
    """Wait until the record at ``offset`` is stable, the replica stops or steps down, or the
    time is over."""
    machine = replica.state_machine
    if not isinstance(machine, PartitionMachine):
        return
    changed, was_serving = asyncio.Event(), replica.serving
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while stable_offset_of(replica) <= offset and replica.takes_part:
                    changed.clear()
                    machine.watchers.add(changed.set)
                    await changed.wait()
                    if was_serving and not replica.serving:
                        return
    finally:
        machine.watchers.discard(changed.set)


async def timestamp_of(replica: Replica, offset: int) -> int:
    """The time of the record at ``offset``, or a later one if it is in the bucket. Makes no request
    to it. Raises as ``Log.timestamp_of``."""
    catalog = catalog_of(replica)
    if catalog and offset < replica.log.start_offset:
        for extent in catalog.recent:
            if offset < extent.next_offset:
                return extent.last_timestamp_ms
    return await replica.read(partial(replica.log.timestamp_of, offset), Work.REQUEST)


class UploadedRecords:
    """The reader of one replica's records in the bucket, and the ``OlderRecords`` of its index.

    Reads raise:
        OffsetOutOfRange: the records are deleted.
        Unavailable: the bucket fails or is slow.
        NotLeader: this replica may not know the present objects.
        StorageError, ConfigError: an object is missing or damaged, or the node cannot read it.
    """

    def __init__(self, replica: Replica, reader: BucketReader) -> None:
        self._replica = replica
        self._reader = reader

    @property
    def is_known(self) -> bool:
        """Whether the state tells what became of the records before the local log. It may not after
        a start, until the replica has applied the command that removed them."""
        replica = self._replica
        return replica.log.start_offset <= replica.state_machine.log_start.offset or replica.serving

    @property
    def start_offset(self) -> Offset:
        """The first offset that is not known to be deleted."""
        start = start_of(self._replica)
        if start == 0:
            return start
        return start if self.is_known else min(start, self._replica.state_machine.log_start.offset)

    @property
    def needs_deletions(self) -> bool:
        """Whether records are erased from the bucket, for which the index must note deletions."""
        catalog = catalog_of(self._replica)
        return catalog is not None and catalog.erasure != NOT_ERASED

    def may_have(self, index: int) -> bool:
        """Whether batches from ``index`` on may be in the bucket."""
        if not self.is_known:
            return True
        catalog = catalog_of(self._replica)
        return catalog is not None and catalog.has_records and index < catalog.recent[-1].next_index

    async def fetch(
        self, offset: int, max_bytes: int, wanted: ReadFilter | None
    ) -> tuple[bytes, int]:
        """Batches and the next offset. With ``wanted``, they still have to be filtered."""
        if wanted is None:
            return await self._read(
                offset, lambda catalog: self._reader.fetch(catalog, offset, max_bytes)
            )
        return await self._read(
            offset, lambda catalog: self._reader.candidates(catalog, offset, wanted, max_bytes)
        )

    async def time_spans(self, offset: int) -> list[TimeSpan]:
        """The bounds of the objects from the one with ``offset`` to the end of its page."""
        _, objects = await self._read(
            offset, lambda catalog: self._reader.page_with(catalog, BY_OFFSET, offset)
        )
        if not objects:
            raise OffsetOutOfRange(offset, self.start_offset, self._replica.high_watermark.value)
        return [TimeSpan(each.base_offset, each.next_offset, each.max_ms) for each in objects]

    async def batch_at(self, offset: int) -> Batch:
        return await self._read(offset, lambda catalog: self._reader.batch_at(catalog, offset))

    async def batches_at(self, offsets: Sequence[int]) -> dict[int, Batch]:
        """The batches that contain the first ``offsets``, by offset, for a read by key.

        Each offset may need a download from another object. So this stops after about a second
        or ``PAGE_BYTES``, and the result can lack later offsets. It always has the first one.
        """
        by_offset: dict[int, Batch] = {}
        end_s = asyncio.get_running_loop().time() + _PAGE_S
        size_bytes = 0
        # The first round reads one batch. The sizes that were seen decide how many more fit.
        count = 1
        for _ in range(_PAGE_ROUNDS):
            missing = [offset for offset in offsets if offset not in by_offset][:count]
            async with together() as reads:
                tasks = [reads.create_task(self.batch_at(offset)) for offset in missing]
            batches = {task.result().header.base_offset: task.result() for task in tasks}.values()
            for batch in batches:
                size_bytes += batch.size_bytes
                first, end = batch.header.base_offset, batch.header.next_offset
                by_offset.update((offset, batch) for offset in offsets if first <= offset < end)
            largest_bytes = max(batch.size_bytes for batch in batches)
            count = min(_PAGE_READS, (PAGE_BYTES - size_bytes) // largest_bytes)
            if (
                count < 1
                or len(by_offset) == len(offsets)
                or asyncio.get_running_loop().time() >= end_s
            ):
                break
        return by_offset

    async def batches_from(self, index: int) -> Iterator[Batch]:
        return await self._read(None, lambda catalog: self._reader.batches_from(catalog, index))

    async def offset_for_time(self, timestamp_ms: int, end_offset: int) -> int:
        """As ``Log.offset_for_time``, for the whole partition."""
        log = self._replica.log
        while True:
            offset = await self._uploaded_offset_for_time(timestamp_ms)
            if offset is not None:
                return offset
            local_start = log.start_offset
            offset = await self._replica.read(
                partial(log.offset_for_time, timestamp_ms, end_offset)
            )
            # Otherwise the record may have moved to the bucket, or was deleted, during the read.
            if log.start_offset == local_start:
                return offset

    async def _uploaded_offset_for_time(self, timestamp_ms: int) -> int | None:
        while True:
            catalog = catalog_of(self._replica)
            if catalog is None or not catalog.has_records:
                break
            if timestamp_ms > catalog.recent[-1].last_timestamp_ms:
                break
            offset = await self._read(
                None, lambda current: self._reader.offset_for_time(current, timestamp_ms)
            )
            if offset is not None:
                return max(offset, self.start_offset)
            # If more records were uploaded meanwhile, the local log no longer has them: look again.
            if catalog_of(self._replica) == catalog:
                break
        return None

    async def _read(self, offset: int | None, read: Callable[[Catalog], Awaitable[T]]) -> T:
        """Call ``read`` with the present catalog, and again if that was outdated meanwhile.

        ``offset`` is the record that is needed, or None if the read is not for one offset.
        """
        replica = self._replica
        while True:
            catalog, start = catalog_of(replica), start_of(replica)
            if catalog is None or (offset is not None and offset < start):
                raise OffsetOutOfRange(offset or 0, start, replica.high_watermark.value)
            try:
                async with asyncio.timeout(_WAIT_S):
                    return await read(catalog)
            except TimeoutError:
                raise Unavailable(
                    f"the records are in object storage, which has not answered in {_WAIT_S:g} s"
                ) from None
            except FileNotFoundError as error:
                await self._check_is_removed(catalog, error)
            except StorageError as error:
                # `on_lost` starts a check of the partition's objects. A missing key is no loss.
                if not isinstance(error, KeyMissing | WrongKey):
                    self._reader.storage.on_lost(replica.group)
                raise

    async def _check_is_removed(self, catalog: Catalog, error: FileNotFoundError) -> None:
        """Return if a command after ``catalog`` may have removed the missing object.

        Otherwise the object is lost, and this raises. Only a leader that has applied all committed
        commands can tell the two cases apart.
        """
        if not self._replica.serving:
            raise NotLeader(str(error)) from error
        await self._replica.read_barrier()
        newer = catalog_of(self._replica) or catalog
        if (newer.generation, newer.first_number) == (catalog.generation, catalog.first_number):
            self._reader.storage.failed(error)
            self._reader.storage.on_lost(self._replica.group)
            raise StorageError(str(error)) from error
