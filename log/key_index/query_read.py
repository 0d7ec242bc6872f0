"""The rules of a read by query: which records make a page, and when that is of one moment.

It takes the steps of ``page_read.py`` twice. The first time, the index finds *candidates* by the
rarest condition of each item, and their records are read. The second time, the records are compared
with the query, because a label is only a hash, and the index tells which of them are deleted.

A deletion can reach the index during the read. If it comes after the search, a page that omits
nothing is still exact, because deleted records never return. Otherwise the page is read again, as
of a later moment.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog.log.key_index.page_read import LongRead, Reading, StartMoved
from quorumlog.log.key_index.paging import MAX_PAGE_RECORDS
from quorumlog.log.key_index.queries import (
    SHORT_TERMS,
    QueryPage,
    QueryRead,
    count_terms,
    matches,
)
from quorumlog.log.key_index.reading import NO_VERSION, EncodedRecord, PageReader, decoded
from quorumlog.log.key_index.recent import Committed, RecentKeys
from quorumlog.log.key_index.store import Entry, Found
from quorumlog.types import Offset

_SHORT_CANDIDATES: Final = 128
_SHORT_COMPARISONS: Final = 1024
"""Of a record with an item. More take too long for one step of a node's event loop."""
_GROWTH: Final = 8
"""A search whose candidates were all wrong continues with this multiple of their number."""


class QueryReading(Reading):
    """One :class:`QueryRead`. Its methods raise IndexBehind, and the errors of the log."""

    def __init__(
        self,
        recent: RecentKeys,
        committed: Committed,
        read: QueryRead,
        losses: Sequence[range] = (),
        *,
        is_short: bool = False,
    ) -> None:
        """``losses`` are offsets that a recovery has skipped. With ``is_short``, it raises
        LongRead."""
        self._recent = recent
        self.committed = committed
        self._read = read
        self._losses = losses
        self._is_short = is_short
        self._is_large = count_terms(read.items) + len(read.witnesses) > SHORT_TERMS
        self._limit = min(read.max_records or MAX_PAGE_RECORDS, MAX_PAGE_RECORDS)
        self._omitted: set[int] = set()
        """The offsets of records that were deleted before ``committed`` was taken."""
        self._begin()

    def _begin(self) -> None:
        self._wanted = range(self._read.start, self._read.stop)
        self._count = self._limit
        self._searched = range(0)
        self._candidates: Sequence[int] = ()
        self._records: Sequence[EncodedRecord] | None = None
        self._page: QueryPage | None = None

    def query(self) -> PageReader:
        if self._records is not None:
            self._page = self._page_of(self._records)
            self._records = None
            if self._page is not None:
                return PageReader(())
        self._leave_loop_if(self._is_large)
        self.stamp = self._recent.index.removal_stamp
        self._searched, self._candidates = self._search()
        if self._is_short and len(self._candidates) > _SHORT_CANDIDATES:
            raise LongRead
        self._check_start()
        self._check_candidates()
        return PageReader([Entry(NO_VERSION, Offset(each), False) for each in self._candidates])

    def finish(self, reader: PageReader) -> QueryPage | None:
        if self._page is None:
            if reader.count < len(self._candidates):
                self._candidates = self._candidates[: reader.count]
                self._searched = self._through(self._candidates[-1])
            self._records = reader.records
        return self._page

    def skip_to(self, offset: int) -> None:
        self._read = self._read._replace(start=max(self._read.start, offset))
        self._begin()

    def _offsets(self) -> range:
        """Those that are still to be searched."""
        wanted, committed = self._wanted, self.committed
        start = max(wanted.start, committed.start_offset)
        return range(start, max(start, min(wanted.stop, committed.end_offset)))

    def _search(self) -> tuple[range, Sequence[int]]:
        read, offsets = self._read, self._offsets()
        if not offsets or not read.items:
            return offsets, ()
        count = min(self._count, _SHORT_CANDIDATES + 1) if self._is_short else self._count
        search = partial(self._recent.candidates, self.committed, read.items, offsets, count)
        found = search(reverse=read.reverse)
        if found.offsets is None:
            return self._scanned(found, count)
        return found.searched, found.offsets

    def _scanned(self, found: Found, count: int) -> tuple[range, Sequence[int]]:
        """Where the index cannot tell, each offset is a candidate. The search never ends within a
        loss, because a read that begins there is taken for that of a lost position."""
        offsets, reverse = found.searched, self._read.reverse
        first = offsets[-1] if reverse else offsets[0]
        for loss in self._losses:
            if first in loss:
                return range(max(offsets.start, loss.start), min(offsets.stop, loss.stop)), ()
            if not reverse and loss.start in offsets:
                offsets = range(offsets.start, loss.start)
        return (offsets[-count:], offsets[::-1][:count]) if reverse else (offsets[:count],) * 2

    def _through(self, offset: int) -> range:
        """The part of ``_searched`` that ends with ``offset``."""
        if self._read.reverse:
            return range(offset, self._searched.stop)
        return range(self._searched.start, offset + 1)

    def _page_of(self, records: Sequence[EncodedRecord]) -> QueryPage | None:
        """None: nothing matches so far, and the search continues."""
        read, committed = self._read, self.committed
        comparisons = len(records) * len(read.items)
        self._leave_loop_if(
            self._is_large or len(records) > _SHORT_CANDIDATES or comparisons > _SHORT_COMPARISONS
        )
        kept = self._kept(records)
        deleted_key = self._deleted_witness(read.witnesses)
        self._check_start()
        searched, offsets = self._searched, self._offsets()
        if len(kept) > self._limit:
            del kept[self._limit :]
            _, last_offset, _, _ = kept[-1]
            searched = self._through(last_offset)
        if read.reverse:
            next_offset, rest = searched.start, range(offsets.start, searched.start)
        else:
            next_offset, rest = searched.stop, range(searched.stop, offsets.stop)
        if rest and not kept and deleted_key is None and self._count < MAX_PAGE_RECORDS:
            self._wanted, self._count = rest, min(self._count * _GROWTH, MAX_PAGE_RECORDS)
            return None
        return QueryPage(
            kept,
            has_more=bool(rest),
            end_offset=committed.end_offset,
            start_offset=committed.start_offset,
            next_offset=next_offset,
            deleted_key=deleted_key,
            last_index=committed.last_index,
        )

    def _kept(self, records: Sequence[EncodedRecord]) -> list[EncodedRecord]:
        """Those that match, and are not deleted."""
        items = self._read.items
        matching: list[tuple[bytes, int, EncodedRecord]] = []
        for stored in records:
            record = decoded(*stored)
            if record.value is not None and matches(items, record):
                matching.append((record.key or b"", record.offset, stored))
        oldest = {key: self._oldest_offset(key) for key in {key for key, _, _ in matching}}
        kept = [stored for key, offset, stored in matching if offset >= oldest[key]]
        if len(kept) < len(matching) or len(records) < len(self._candidates):
            omitted = set(self._candidates).difference(offset for _, offset, _, _ in records)
            omitted.update(offset for key, offset, _ in matching if offset < oldest[key])
            self._check_deleted_earlier(omitted)
        return kept

    def _oldest_offset(self, key: bytes) -> int:
        """The records of ``key`` before this offset are deleted."""
        if not key:
            return 0  # an event store cannot delete events without a stream
        entries = self._recent.entries(self.committed, key, 0, 1, reverse=False, min_offset=0)
        return entries[0].offset if entries else self.committed.end_offset

    def _deleted_witness(self, witnesses: Mapping[bytes, int]) -> bytes | None:
        deleted = (key for key, offset in witnesses.items() if offset < self._oldest_offset(key))
        return next(deleted, None)

    def _check_candidates(self) -> None:
        """After a later deletion, the index may have dropped some, so that none seems omitted."""
        if self._read.items and self._recent.index.deleted_through > self.committed.last_index:
            # With as many candidates as so far, or frequent deletions would starve a long search.
            count = self._count
            self._begin()
            self._count = count
            raise StartMoved

    def _check_deleted_earlier(self, omitted: set[int]) -> None:
        index = self._recent.index
        is_newer = index.covered_index > self.committed.last_index
        if (is_newer or self.stamp != index.removal_stamp) and not omitted <= self._omitted:
            self._omitted |= omitted
            self._begin()
            raise StartMoved

    def _check_start(self) -> None:
        if self._recent.index.start_offset != self.committed.start_offset:
            self._begin()
            raise StartMoved

    def _leave_loop_if(self, is_long: bool) -> None:
        if is_long and not may_block():
            raise LongRead if self._is_short else WouldBlock
