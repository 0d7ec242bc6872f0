"""Reads the records of one key from the local log, without blocking the event loop.

The events of a stream are usually scattered, each in a batch of its own. Cached batches are read in
the loop, in steps. At the first one that needs the disk, several threads read the next ones
together. An *entry* is one version of the key with the offset of its record.
"""

from collections.abc import Sequence
from functools import partial
from math import ceil
from typing import Final

from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.reading import PageReader
from quorumlog.log.key_index.store import Entry
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.replication.replica import Replica
from quorumlog.runtime.cached_reads import WouldBlock, cached
from quorumlog.runtime.scheduler import Work, defer, defer_if_long
from quorumlog.runtime.tasks import together

_THREADS: Final = 4
_ENTRIES_PER_THREAD: Final = 16
_BYTES_PER_THREAD: Final = 512 * 1024
"""A thread reads no further batch at this size."""


async def read_from_log(replica: Replica, entries: Sequence[Entry]) -> PageReader:
    """A complete page with the first ``entries``, which are committed.

    Raises:
        OffsetOutOfRange: the start of the log has passed one of them meanwhile.
        Corrupt, StorageError, LogFenced, Closed
    """
    page = PageReader(entries)
    loaded: dict[int, Batch] = {}
    per_thread = _ENTRIES_PER_THREAD

    def find(offsets: Sequence[int]) -> dict[int, Batch]:
        return loaded if offsets[0] in loaded else replica.log.batches_at(offsets)

    while True:
        try:
            if cached(partial(page.read_some, find)):
                return page
        except WouldBlock:
            pass
        else:
            await defer_if_long(Work.READ)
            continue
        loaded = await _load(replica, entries[page.count : page.count + _THREADS * per_thread])
        largest_bytes = max(batch.size_bytes for batch in loaded.values())
        per_thread = min(ceil(_BYTES_PER_THREAD / largest_bytes), _ENTRIES_PER_THREAD)
        await defer(Work.READ)


async def _load(replica: Replica, entries: Sequence[Entry]) -> dict[int, Batch]:
    """The batches of the first entry and of most others, by the offsets of the entries."""
    offsets = [entry.offset for entry in entries]
    # Consecutive records share their batch or their disk block, which one thread reads once.
    are_consecutive = abs(offsets[-1] - offsets[0]) < len(offsets)
    count = len(offsets) if are_consecutive else ceil(len(offsets) / _THREADS)
    reads = [
        partial(_batches_at, replica.log, offsets[first : first + count])
        for first in range(0, len(offsets), count)
    ]
    async with together() as group:
        tasks = [group.create_task(replica.reads.in_thread(read)) for read in reads]
    return {offset: batch for task in tasks for offset, batch in task.result().items()}


def _batches_at(log: ReadableLog, offsets: Sequence[int]) -> dict[int, Batch]:
    found: dict[int, Batch] = {}
    last, size_bytes = None, 0
    for number, offset in enumerate(offsets):
        if offset not in found:
            if size_bytes >= _BYTES_PER_THREAD:
                break
            found |= log.batches_at(offsets[number:])
        if found[offset] is not last:
            last = found[offset]
            size_bytes += last.size_bytes
    return found
