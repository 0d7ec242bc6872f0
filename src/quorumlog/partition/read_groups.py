"""Carries out the reads by key that a client has sent in one message.

They share their response, so a read that would delay it is *omitted*: one that is long, needs the
disk or fails. The client sends it again, alone. If memory answers none of them, as on a system that
cannot tell what its page cache has, one thread reads them all.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.key_index.appends import KeyedAppends
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.reading import EncodedRecord, PageReader
from quorumlog.log.key_index.store import DamagedIndex, Entry
from quorumlog.replication.replica import Replica
from quorumlog.runtime.cached_reads import WouldBlock, cached
from quorumlog.runtime.scheduler import Work, defer_if_long

_MAX_RECORDS: Final = 32
_MAX_READ_BYTES: Final = 128 * 1024
_MAX_STEPS: Final = 16
"""A read that exceeds one of these is omitted. Records of a known page count only with their bytes.
Large compressed batches take a step each."""
_MAX_RESPONSE_BYTES: Final = 1024 * 1024
"""At this size, the remaining reads are omitted."""
_THREAD_WAIT_S: Final = 0.02
"""The reads that the thread has not finished by then are omitted. Alone, they overlap."""


class _Query(NamedTuple):
    number: int
    entries: Callable[[], Sequence[Entry]]
    limit: int
    known: list[EncodedRecord]


class ReadGroup:
    """The reads of one message, at the leader. Its constructor raises as ``KeyedAppends.query``,
    and its result is right under the same condition."""

    def __init__(
        self,
        replica: Replica,
        appends: KeyedAppends,
        reads: Sequence[KeyRead],
        known_of: Callable[[KeyRead], list[EncodedRecord]],
    ) -> None:
        """``known_of`` returns the first records of a read, if an earlier one has found them."""
        self._replica = replica
        self._queries: list[_Query] = []
        self._cold: list[_Query] = []
        self._pages: dict[int, RecordPage] = {}
        self._size_bytes = 0
        self._has_ended = False
        end_offset = replica.high_watermark.value
        for number, read in enumerate(reads):
            known, version = known_of(read), read.version
            if known:
                _, _, _, last_version = known[-1]
                version = last_version + 1
            limit = min(read.max_records - len(known), _MAX_RECORDS + 1)
            committed = range(read.min_offset, end_offset)
            entries = appends.query(read.key, version, limit, committed, reverse=read.reverse)
            if entries is not None:
                self._queries.append(_Query(number, entries, limit, known))

    async def pages(self) -> dict[int, RecordPage]:
        """The page of each read that is not omitted, by its number."""
        step = partial(next, self._steps(self._queries), False)
        while cached(step):
            await defer_if_long(Work.READ)
        if self._pages or not self._cold:
            return self._pages
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_THREAD_WAIT_S):
                    await self._replica.reads.in_thread(self._read_cold)
        finally:
            self._has_ended = True
        return self._pages.copy()  # the thread may still add one

    def _read_cold(self) -> None:
        steps = self._steps(self._cold[:])
        while not self._has_ended and next(steps, False):
            pass

    def _steps(self, queries: Sequence[_Query]) -> Iterator[bool]:
        """Yield True after each step."""
        for query in queries:
            try:
                yield from self._read(query)
            except WouldBlock:
                self._cold.append(query)
            except InvariantViolation:
                raise
            except (QuorumlogError, DamagedIndex):
                pass  # alone, it gets this error, or finds its records in the bucket
            if self._size_bytes >= _MAX_RESPONSE_BYTES:
                return
            yield True

    def _read(self, query: _Query) -> Iterator[bool]:
        entries = query.entries()
        if len(entries) > _MAX_RECORDS:
            return
        page = PageReader(entries)
        for _ in range(_MAX_STEPS):
            is_complete = page.read_some(self._replica.log.records_at)
            records = query.known + page.records
            size_bytes = sum([len(encoded) for encoded, _, _, _ in records])
            if is_complete or size_bytes > _MAX_READ_BYTES:
                break
            yield True
        # Records are also missing if compaction has just removed them.
        if len(page.records) == len(entries) and size_bytes <= _MAX_READ_BYTES:
            self._pages[query.number] = RecordPage(records, len(entries) == query.limit)
            self._size_bytes += size_bytes
