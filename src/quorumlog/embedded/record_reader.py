"""Reads the records of an embedded log with their versions.

Event stores and their subscriptions read through this module, and so does ``read_versioned``. The
work is divided so that threads and asyncio can share most of it:

- A :class:`Place` is the whole state of a reader.
- :class:`Chunks` takes a place, reads from the disk, and returns records and the next place.
- :class:`BaseReader` keeps the place. Its subclass :class:`RecordReader` reads, and waits at the
  end of the log. The subclass for asyncio is in ``aio_record_reader.py``.

A reader with *selectors* wants only the records of certain keys, prefixes or headers. It waits with
a watch (``watches.py``), which lets it sleep through all other appends and skip them.
"""

import _thread
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from time import monotonic
from typing import Final, NamedTuple

from quorumlog._base.scalars import thread_timeout
from quorumlog.embedded.background import Stop
from quorumlog.embedded.keyed import KeyedLog
from quorumlog.embedded.paging import MIN_PAGED_RECORDS, paged
from quorumlog.embedded.watches import Watch, Watches
from quorumlog.errors import (
    Closed,
    CodecUnavailable,
    Corrupt,
    IndexOutOfRange,
    InvalidBatch,
    OffsetOutOfRange,
    StorageError,
    TimedOut,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Kind
from quorumlog.log.format.compression import first_batches
from quorumlog.log.key_index.queries import SearchCondition
from quorumlog.log.key_index.reading import EncodedRecords, read_entries, records_in
from quorumlog.log.key_index.search import Hits, Search, Searcher, plan
from quorumlog.log.key_index.selectors import AnySelector, selected
from quorumlog.log.log import Log
from quorumlog.types import Index, Offset, VersionedRecord

_FIRST_BYTES: Final = 4096
_MAX_BYTES: Final = 1024 * 1024
_LEFT_TO_SCAN: Final = (CodecUnavailable, Corrupt, InvalidBatch, OffsetOutOfRange, StorageError)
"""After these errors of a search, a scan returns the records before the cause, and then raises."""


class Place(NamedTuple):
    """Where a reader continues.

    Attributes:
        offset: of the next record.
        batch_index: the index of its batch. None: it is not known yet.
        size_bytes: how much to read next. It doubles with each read, so the first record comes
            soon, and a long read still gets large chunks.
    """

    offset: int
    batch_index: Index | None = None
    size_bytes: int = _FIRST_BYTES

    def moved(self, offset: int, batch_index: Index | None) -> "Place":
        """The place after a read."""
        return Place(offset, batch_index, min(2 * self.size_bytes, _MAX_BYTES))

    def skipped(self, watch: Watch, limit: int) -> "Place":
        """The place after the records before ``limit`` of which ``watch`` knows that none is
        selected."""
        offset = watch.skip(self.offset, limit)
        return self if offset == self.offset else Place(offset)


class Chunks:
    """The disk work of one reader, in pieces of limited size. It blocks on the disk, and never
    waits for new records.

    It does not know where the reader is. So a read that is cancelled can be repeated.
    """

    def __init__(self, log: Log, keyed: KeyedLog, end_offset: Offset) -> None:
        """``end_offset`` is the end of the log when the reader is opened."""
        self._log = log
        self._keyed = keyed
        self.end_offset = end_offset
        self.wanted: ReadFilter | None = None
        """Set by ``filter_by`` of the reader."""
        self.searcher: Searcher | None = None

    def read(self, place: Place, limit: int) -> tuple[Sequence[VersionedRecord], Place]:
        """Records from ``place`` on, and the place after them. ``limit`` is the end of the log.

        There may be no records although the place advances.

        Raises:
            OffsetOutOfRange: the records were deleted.
            Corrupt, StorageError, LogFenced, Closed
        """
        if self.searcher is None:
            return self._scan(place, limit)
        return self._search(self.searcher, place, limit)

    def _search(
        self, searcher: Searcher, place: Place, limit: int
    ) -> tuple[Sequence[VersionedRecord], Place]:
        """Read through the key index if that pays, and otherwise scan."""
        search = searcher.search_at(place.offset, self.wanted)
        scan_end = 0
        if search is not None:
            scan_end = min(limit, search.end)
            offsets = range(place.offset, scan_end)
            with suppress(*_LEFT_TO_SCAN):
                found = plan(self._keyed.find, search, offsets, place.size_bytes)
                scan_end = found.searched.stop
                # The index omits what retention has deleted, which must be an error.
                if found.offsets is not None and place.offset >= self._log.start_offset:
                    hits = Hits(found.offsets, scan_end, place.size_bytes, self.wanted)
                    after = self._collect(hits)
                    searcher.note_step(0, has_records=bool(hits.records))
                    return EncodedRecords(hits.records), after
        records, after = self._scan(place, limit)
        searcher.note_step(scan_end, has_records=bool(records))
        return records, after

    def _collect(self, hits: Hits) -> Place:
        while entries := hits.next_entries():
            hits.add(chain.from_iterable(read_entries(self._log, entries)), len(entries))
        # A small search costs as much as a large one.
        return Place(hits.next_offset, size_bytes=_MAX_BYTES)

    def _scan(self, place: Place, limit: int) -> tuple[Sequence[VersionedRecord], Place]:
        if self.wanted is not None:
            return self._read_filtered(self.wanted, place, limit)
        try:
            index = place.batch_index
            if index is None:
                index = self._log.index_of_offset(place.offset)
            found = self._read_pages(place, index, limit)
            return found or self._read_batches(place, index, limit)
        except IndexOutOfRange as error:
            raise OffsetOutOfRange(place.offset, self._log.start_offset, limit) from error

    def _read_pages(
        self, place: Place, index: Index, limit: int
    ) -> tuple[EncodedRecords, Place] | None:
        """None: the next records have to be read as single batches."""
        if limit - place.offset < MIN_PAGED_RECORDS:
            return None
        with closing(paged(self._log, index, place.offset, limit, place.size_bytes)) as reads:
            found = next(reads, None)
        if found is None:
            return None
        records, offset = records_in(found.pages, place.offset)
        return records, place.moved(
            offset, found.next_index if offset == found.next_offset else None
        )

    def _read_batches(self, place: Place, index: Index, limit: int) -> tuple[EncodedRecords, Place]:
        records, offset = EncodedRecords(), place.offset
        for batch in first_batches(self._log.slice(index, place.size_bytes)):
            header = batch.header
            if header.base_offset >= limit:
                break
            if header.kind is Kind.RECORDS:
                records.add(header, batch.body, offset)
            offset = max(offset, header.next_offset)
            index = header.next_index
        return records, place.moved(offset, index)

    def _read_filtered(
        self, wanted: ReadFilter, place: Place, limit: int
    ) -> tuple[EncodedRecords, Place]:
        records = EncodedRecords()
        batches, next_offset = self._log.scan(place.offset, limit, wanted)
        for batch in batches:
            if batch.header.kind is Kind.RECORDS:
                records.add(batch.header, batch.body, place.offset)
        return records, place.moved(next_offset, None)


class BaseReader:
    """A reader's place in the log and its choice of records. Subclasses read and wait."""

    def __init__(
        self, chunks: Chunks, start: int, limit: Callable[[], Offset], watches: Watches
    ) -> None:
        self._chunks = chunks
        self._place = Place(start)
        self._limit = limit
        self._watches = watches
        self._selectors: Collection[AnySelector] = ()

    def filter_by(self, wanted: ReadFilter) -> None:
        """Read only the matching records, and end at ``end_offset``."""
        self._chunks.wanted = wanted
        self._limit = partial(Offset, self.end_offset)

    @property
    def losses(self) -> Sequence[range]:
        """Only partitions record their losses."""
        return ()

    def _search_for(self, conditions: Sequence[SearchCondition], end: int) -> None:
        self._chunks.searcher = Searcher(Search(conditions, end))

    def _end_at(self, offset: int) -> None:
        self._chunks.end_offset = Offset(min(offset, self.end_offset))
        self._limit = partial(Offset, self.end_offset)

    def wait_only_for(self, selectors: Collection[AnySelector]) -> None:
        """Let ``read`` with ``wait`` skip the records that none of ``selectors`` selects."""
        self._selectors = selectors

    @property
    def offset(self) -> int:
        """All records before this offset were read, or are not to be read."""
        return self._place.offset

    @property
    def end_offset(self) -> int:
        """The end of the log when the reader was opened."""
        return self._chunks.end_offset


class RecordReader(BaseReader):
    """A reader for threads, which returns the records of a log in order, and then waits for new
    ones.

    One thread at a time may read, and any thread may call ``stop``.
    """

    def __init__(
        self,
        chunks: Chunks,
        start: int,
        limit: Callable[[], Offset],
        wait_beyond: Callable[[int, Callable[[], bool], float | None], bool],
        wake: Callable[[], None],
        watches: Watches,
    ) -> None:
        """
        Args:
            limit: returns the end of the log.
            wait_beyond: waits until the log has the record at an offset. Returns False if the log
                is closed or the function is true after a call of ``wake``. Raises TimedOut
                after the given number of seconds.
            wake: makes the calls of ``wait_beyond`` check their functions again.
        """
        super().__init__(chunks, start, limit, watches)
        self._wait_beyond = wait_beyond
        self._wake = wake
        self._woken = Stop()
        self._is_stopped = self._is_waiting = False

    def read(self, *, wait: bool, timeout_s: float | None = None) -> Sequence[VersionedRecord]:
        """The next records. Empty at the end of the log.

        With ``wait``, wait there for new records. Then empty means that the reader was stopped, or
        that the log was closed.

        Raises:
            TimedOut: the log had no new records for ``timeout_s``.
            OffsetOutOfRange: the next records were deleted.
            Corrupt, StorageError, LogFenced, Closed
        """
        try:
            self._is_waiting = wait
            return self._read(wait, thread_timeout(timeout_s))
        finally:
            self._is_waiting = False

    def _rewind(self, offset: int) -> None:
        if self._place.offset > offset:
            self._place = Place(offset)

    def _read(self, wait: bool, timeout_s: float | None) -> Sequence[VersionedRecord]:
        if wait and self._selectors:
            with self._watches.watch(self._selectors, self._wake_selected) as watch:
                return self._read_selected(watch, timeout_s)
        while not self._is_stopped:
            limit = self._limit()
            if self._place.offset < limit:
                try:
                    records, self._place = self._chunks.read(self._place, limit)
                except Closed:
                    if wait:
                        return ()
                    raise
                if records:
                    return records
            elif not wait or not self._wait(timeout_s):
                break
        return ()

    def _read_selected(self, watch: Watch, timeout_s: float | None) -> Sequence[VersionedRecord]:
        """Return the next selected records, and wait for them if necessary. Results and errors are
        those of :meth:`read` with ``wait``."""
        deadline_s = monotonic() + (timeout_s or 0.0)
        while True:
            # Replaced before the checks, so that a wake-up after them is not lost.
            self._woken = Stop()
            if self._is_stopped:
                return ()
            limit = self._limit()
            place = self._place = self._place.skipped(watch, limit)
            remaining_s = None if timeout_s is None else max(deadline_s - monotonic(), 0.0)
            if place.offset < limit:
                try:
                    records, self._place = self._chunks.read(place, limit)
                except Closed:
                    return ()
                if records := selected(self._selectors, records):
                    return records
            elif not watch.is_idle(place.offset):
                # A batch that may be selected is in the log, and is not durable yet.
                if not self._wait(remaining_s):
                    return ()
            elif remaining_s == 0:
                raise TimedOut(f"the log had no such record for {timeout_s} s")
            else:
                self._woken.wait(remaining_s)

    def _wake_selected(self) -> None:
        self._woken.set()

    def _wait(self, timeout_s: float | None) -> bool:
        return self._wait_beyond(self._place.offset, lambda: self._is_stopped, timeout_s)

    def stop(self) -> None:
        """Let the present and all further calls of ``read`` return nothing."""
        self._is_stopped = True
        # Waking takes locks, which the thread of a signal handler or a finalizer may hold. So does
        # the start of a `threading.Thread`.
        if self._is_waiting:
            try:
                _thread.start_new_thread(self._end_wait, ())
            except RuntimeError:  # Python 3.12 starts no thread during its shutdown
                self._end_wait()

    def _end_wait(self) -> None:
        self._wake_selected()
        self._wake()
