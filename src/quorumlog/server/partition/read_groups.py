"""Carries out the reads by key that a client has sent in one message.

They share their response, so a read that would delay it is *omitted*: one that is long, needs the
disk or fails. The client sends it again, alone. If memory answers none of them, as on a system that
cannot tell what its page cache has, one thread reads them all.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from quorumlog._base.runtime.cached_reads import WouldBlock, cached
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.key_index.index import IndexBehind
from quorumlog.log.key_index.page_read import LongRead
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryRead
from quorumlog.server.partition.key_index import PartitionKeyIndex
from quorumlog.server.partition.key_reads import committed_of, follow, short_reading

_MAX_READ_BYTES: Final = 128 * 1024
_MAX_STEPS: Final = 16
"""A read that exceeds one of these is omitted. Large compressed batches take a step each."""
_MAX_RESPONSE_BYTES: Final = 1024 * 1024
"""At this size, the remaining reads are omitted."""
_THREAD_WAIT_S: Final = 0.02
"""The reads that the thread has not finished by then are omitted. Alone, they overlap."""


class ReadGroup:
    """The reads of one message, at the leader."""

    def __init__(self, index: PartitionKeyIndex, reads: Sequence[KeyRead | QueryRead]) -> None:
        self._index = index
        self._reads = reads
        self._committed = committed_of(index)
        self._cold: list[int] = []
        self._pages: dict[int, RecordPage] = {}
        self._size_bytes = 0
        self._has_ended = False

    async def pages(self) -> Mapping[int, RecordPage]:
        """The page of each read that is not omitted, by its number."""
        try:
            await follow(self._index, self._committed)
        except IndexBehind:
            return {}
        step = partial(next, self._steps(range(len(self._reads))), False)
        while cached(step):
            await defer_if_long(Work.READ)
        if self._pages or not self._cold:
            return self._pages
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_THREAD_WAIT_S):
                    await self._index.replica.reads.in_thread(self._read_cold)
        finally:
            self._has_ended = True
        return self._pages.copy()  # the thread may still add one

    def _read_cold(self) -> None:
        steps = self._steps(self._cold[:])
        while not self._has_ended and next(steps, False):
            pass

    def _steps(self, numbers: Sequence[int]) -> Iterator[bool]:
        """Yield True after each step."""
        for number in numbers:
            try:
                yield from self._read(number)
            except WouldBlock:
                self._cold.append(number)
            except InvariantViolation:
                raise
            except (QuorumlogError, IndexBehind, LongRead):
                pass  # alone, it waits, gets this error, or finds its records in the bucket
            if self._size_bytes >= _MAX_RESPONSE_BYTES:
                return
            yield True

    def _read(self, number: int) -> Iterator[bool]:
        index, page = self._index, None
        reading = short_reading(index, self._committed, self._reads[number])
        reader = reading.query()
        for _ in range(_MAX_STEPS):
            if reader.read_some(index.replica.log.records_at):
                page = reading.finish(reader)
                if page is not None:
                    break
                reader = reading.query()
            elif reader.size_bytes > _MAX_READ_BYTES:
                return
            else:
                yield True
        if page is not None:
            size_bytes = sum([len(encoded) for encoded, _, _, _ in page.records])
            if size_bytes <= _MAX_READ_BYTES:
                self._pages[number] = page
                self._size_bytes += size_bytes
