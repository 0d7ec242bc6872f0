"""Runs a leader's reads by key (``log/key_index/page_read.py``) without blocking the event loop.

The events of a stream are usually scattered. Those in the page cache are read in the loop, in
steps. At the first one that needs the disk, several threads read the next ones together. Where the
kernel does not tell what it has cached, one thread runs the whole read.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Final

from quorumlog._base.runtime.cached_reads import CacheUnknown, WouldBlock, cached, without_locks
from quorumlog._base.runtime.scheduler import Work, defer, defer_if_long
from quorumlog._base.runtime.tasks import together
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import OffsetOutOfRange, QuorumlogError, StorageError
from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.page_read import SHORT_RECORDS, LongRead, PageRead, Reading, StartMoved
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryRead
from quorumlog.log.key_index.reading import EncodedRecord, PageReader, Stored
from quorumlog.log.key_index.recent import Committed
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.replication.replica import Replica
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.partition.uploaded import losses_of

_THREADS: Final = 4
_ENTRIES_PER_THREAD: Final = 16
_BYTES_PER_THREAD: Final = 512 * 1024
"""A thread reads no further record or batch at this size."""


def committed_of(index: PartitionKeyIndex) -> Committed:
    """For any thread. The offset comes first, so that no batch before it is after the index."""
    replica = index.replica
    start_offset, end_offset = index.recent.index.start_offset, replica.high_watermark.value
    return Committed(replica.applied_index, end_offset, start_offset)


async def follow(index: PartitionKeyIndex, committed: Committed) -> None:
    """Let the recent keys have what the index lacks of ``committed``. Raises IndexBehind and
    NotLeader."""
    if index.covered_index < committed.last_index:
        if index.must_wait_for_build:
            raise IndexBehind
        await index.lookups.follow()


def short_reading(
    index: PartitionKeyIndex, committed: Committed, read: KeyRead | QueryRead
) -> Reading:
    """A reading that raises LongRead rather than delay others. For any thread."""
    if isinstance(read, KeyRead):
        return PageRead(index.recent, committed, read, index.pages.earlier(read), is_short=True)
    if any(read.start in loss for loss in losses_of(index.replica)):
        raise LongRead  # alone, it learns whether its caller has seen lost records
    return _query_reading(index, committed, read, is_short=True)


def _query_reading(
    index: PartitionKeyIndex, committed: Committed, read: QueryRead, *, is_short: bool = False
) -> Reading:
    from quorumlog.log.key_index.query_read import QueryReading  # many nodes never need it

    return QueryReading(index.recent, committed, read, losses_of(index.replica), is_short=is_short)


async def read_page(index: PartitionKeyIndex, read: KeyRead | QueryRead) -> RecordPage:
    """A page that is as new as what is applied now. Raises as ``catch_up`` and
    :func:`read_records`."""
    if isinstance(read, QueryRead):
        if any(item.tags for item in read.items):
            await index.check_tags()
        return await run_read(index, _query_reading(index, committed_of(index), read))
    earlier = index.pages.earlier(read)
    reading = PageRead(index.recent, committed_of(index), read, earlier)
    page = await run_read(index, reading)
    index.pages.keep(read, page, reading.stamp)
    return page


async def run_read(index: PartitionKeyIndex, reading: Reading) -> RecordPage:
    """Take the steps of ``reading``. Raises as :func:`read_page`."""
    page = None
    while page is None:
        try:
            await follow(index, reading.committed)
            page = await _attempt(index, reading)
        except StartMoved:
            reading.committed = committed_of(index)
        except IndexBehind:
            await index.catch_up()
        except OffsetOutOfRange as error:
            if error.offset >= error.start:
                index.check_open(error)
                raise
            # The records were deleted in the meantime, unless a repair has left a hole.
            reading.skip_to(error.start)
        except QuorumlogError as error:
            index.check_open(error)
            raise
    return page


async def _attempt(index: PartitionKeyIndex, reading: Reading) -> RecordPage | None:
    replica = index.replica
    try:
        reader = cached(reading.query)
    except WouldBlock as cause:
        if isinstance(cause, CacheUnknown):
            with suppress(OffsetOutOfRange):  # some records are in the bucket
                return await replica.reads.in_thread(partial(reading.run, replica.log.records_at))
        reader = await replica.reads.in_thread(reading.query)
    await read_records(index, reader)
    return reading.finish(reader)


def read_page_now(index: PartitionKeyIndex, read: KeyRead | QueryRead) -> RecordPage:
    """As :func:`read_page`, in a thread of the program that runs this node. It takes no lock, so
    the node never depends on that thread. A long read is left to the node, which keeps its page.

    Raises:
        WouldBlock: the node has to read, for example from the disk or after a deletion.
    """
    replica, committed = index.replica, committed_of(index)
    has_keys = index.lookups.is_current or index.covered_index >= committed.last_index
    if index.is_closing or not has_keys:
        raise WouldBlock
    try:
        reading = short_reading(index, committed, read)
        page = without_locks(partial(reading.run, partial(replica.log.records_at, may_lock=False)))
    except (IndexBehind, LongRead, StorageError) as error:
        reraise_interruption(error)
        raise WouldBlock from None
    if not replica.serving:
        raise WouldBlock
    return page


async def read_records(index: PartitionKeyIndex, page: PageReader) -> None:
    """Fill ``page``, whose entries are committed. Only its first records can come from the bucket,
    so it may end before a later one that is there.

    Raises:
        OffsetOutOfRange: one of them was deleted meanwhile.
        Corrupt, Unavailable, StorageError, LogFenced, Closed, and as ``UploadedRecords``
    """
    replica, log = index.replica, index.replica.log
    loaded: Stored = {}
    per_thread = _ENTRIES_PER_THREAD

    def find(offsets: Sequence[int]) -> Stored:
        return loaded if offsets[0] in loaded else log.records_at(offsets)

    if len(page.unread_offsets) > SHORT_RECORDS:
        # Even the first step waits for its turn: those that a shared call omits arrive together.
        await defer(Work.READ)
    while not page.is_complete:
        try:
            try:
                if not cached(partial(page.read_some, find)):
                    await defer_if_long(Work.READ)
            except CacheUnknown:
                await replica.reads.in_thread(partial(page.read_all, find))
            except (WouldBlock, StorageError):
                # A thread reads them, and waits for the repair of a corrupt batch.
                first, *more = page.unread_offsets[: _THREADS * per_thread]
                loaded = await _load(replica, [first, *filter(log.start_offset.__le__, more)])
                largest_bytes = max(1, *map(_size_of, loaded.values()))
                per_thread = min(ceil(_BYTES_PER_THREAD / largest_bytes), _ENTRIES_PER_THREAD)
                await defer(Work.READ)
        except OffsetOutOfRange as error:
            if error.offset >= log.start_offset:
                raise
            if page.count:
                return
            uploaded = [offset for offset in page.unread_offsets if offset < log.start_offset]
            if page.unread_offsets[0] in uploaded:
                loaded = await index.uploaded.batches_at(uploaded)


async def _load(replica: Replica, offsets: Sequence[int]) -> Stored:
    """What the log has for the first offset and for most others."""
    # Consecutive records share their batch or their disk block, which one thread reads once.
    are_consecutive = abs(offsets[-1] - offsets[0]) < len(offsets)
    count = len(offsets) if are_consecutive else ceil(len(offsets) / _THREADS)
    reads = [
        partial(_records_at, replica.log, offsets[first : first + count])
        for first in range(0, len(offsets), count)
    ]
    async with together() as group:
        tasks = [group.create_task(replica.reads.in_thread(read)) for read in reads]
    return {offset: stored for task in tasks for offset, stored in task.result().items()}


def _records_at(log: ReadableLog, offsets: Sequence[int]) -> Stored:
    found: dict[int, EncodedRecord | Batch] = {}
    last, size_bytes = None, 0
    for number, offset in enumerate(offsets):
        if offset not in found:
            if size_bytes >= _BYTES_PER_THREAD:
                break
            found |= log.records_at(offsets[number:])
        if found[offset] is not last:
            last = found[offset]
            size_bytes += _size_of(last)
    return found


def _size_of(stored: EncodedRecord | Batch) -> int:
    if isinstance(stored, Batch):
        return stored.size_bytes
    encoded, _, _, _ = stored
    return len(encoded)
