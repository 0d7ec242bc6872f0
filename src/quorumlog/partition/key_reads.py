"""Reads the records of one key from the local log, without blocking the event loop.

The events of a stream are usually scattered. Those in the page cache are read in the loop, in
steps. At the first one that needs the disk, several threads read the next ones together. Where the
kernel does not tell what it has cached, one thread reads the whole page. An *entry* is one version
of the key with the offset of its record.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import ceil
from typing import Final

from quorumlog.errors import OffsetOutOfRange, StorageError
from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.reading import EncodedRecord, PageReader, Stored
from quorumlog.log.key_index.store import Entry
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.replication.replica import Replica
from quorumlog.runtime.cached_reads import CacheUnknown, WouldBlock, cached
from quorumlog.runtime.scheduler import Work, defer, defer_if_long
from quorumlog.runtime.tasks import together

_URGENT_ENTRIES: Final = 32
"""Even the first step of a longer read waits for its turn. Those that a shared call has omitted
arrive together."""
_THREADS: Final = 4
_ENTRIES_PER_THREAD: Final = 16
_BYTES_PER_THREAD: Final = 512 * 1024
"""A thread reads no further record or batch at this size."""

Queried = tuple[Sequence[Entry], PageReader | None]
"""The result of a query of the key index, and its complete page if that was read with it."""


async def run_query(replica: Replica, query: Callable[[], Sequence[Entry]]) -> Queried:
    """Ask the key index, in a thread if necessary. Raises as ``query`` and
    :func:`read_from_log`."""
    try:
        return cached(query), None
    except CacheUnknown:
        return await replica.reads.in_thread(partial(_query_and_read, replica.log, query))
    except WouldBlock:
        return await replica.reads.in_thread(query), None


def _query_and_read(log: ReadableLog, query: Callable[[], Sequence[Entry]]) -> Queried:
    entries = query()
    try:
        return entries, _completed(log, PageReader(entries))
    except OffsetOutOfRange:
        return entries, None  # some records may be in the bucket


async def read_from_log(replica: Replica, entries: Sequence[Entry]) -> PageReader:
    """A complete page with the first ``entries``, which are committed.

    Raises:
        OffsetOutOfRange: the start of the log has passed one of them meanwhile.
        Corrupt, Unavailable, StorageError, LogFenced, Closed
    """
    page = PageReader(entries)
    loaded: Stored = {}
    per_thread = _ENTRIES_PER_THREAD

    def find(offsets: Sequence[int]) -> Stored:
        return loaded if offsets[0] in loaded else replica.log.records_at(offsets)

    if len(entries) > _URGENT_ENTRIES:
        await defer(Work.READ)
    while True:
        try:
            if cached(partial(page.read_some, find)):
                return page
        except CacheUnknown:
            return await replica.reads.in_thread(partial(_completed, replica.log, page))
        except (WouldBlock, StorageError):
            pass  # a thread reads it, and waits for the repair of a corrupt batch
        else:
            await defer_if_long(Work.READ)
            continue
        loaded = await _load(replica, entries[page.count : page.count + _THREADS * per_thread])
        largest_bytes = max(1, *map(_size_of, loaded.values()))
        per_thread = min(ceil(_BYTES_PER_THREAD / largest_bytes), _ENTRIES_PER_THREAD)
        await defer(Work.READ)


def _completed(log: ReadableLog, page: PageReader) -> PageReader:
    """Read the rest of ``page``. Blocks, and raises as :func:`read_from_log`."""
    while not page.read_some(log.records_at):
        pass
    return page


async def _load(replica: Replica, entries: Sequence[Entry]) -> Stored:
    """What the log has for the first entry and for most others."""
    offsets = [entry.offset for entry in entries]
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
