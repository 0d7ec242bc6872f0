"""Filtered reads of one log, in steps of bounded work.

A filter may match nothing in gigabytes of records. So a reader does not ask for the next match, but
calls ``forward`` or ``backward`` again and again. Each call does one of two things, and says where
the next one begins:

1. It skips offsets without reading them, if the time index shows that none of them can match.
2. Otherwise it fetches some batches, and returns their matching records (``step.py``).

The *time index* of a segment has the smallest and the largest event time of ranges of its batches
(:mod:`quorumlog.log.filtering.time_index`). A step that has parsed the times of its batches adds
them to the index, so the next read is faster. The index is only a cache: a failure to save it is
ignored.

The index of a batch, as in ``first_index``, has nothing to do with a time index. The *bounds* of
some records are their smallest and largest event time. The methods run in the thread of their
caller.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import RLock
from typing import Final, NamedTuple, Protocol

from quorumlog._base.ports import Disk
from quorumlog.errors import (
    Corrupt,
    IndexOutOfRange,
    OffsetOutOfRange,
    ProtocolError,
    QuorumlogError,
)
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.filtering.step import Matches, Step
from quorumlog.log.filtering.time_index import (
    MAX_RANGES,
    TimeIndex,
    TimeRange,
    load_ranges,
    write_ranges,
)
from quorumlog.log.format.batch import ENCRYPTION_OVERHEAD_BYTES, Batch, BatchHeader
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.lookup import Lookup
from quorumlog.log.reading.reader import Fetched, read_headers
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import lone_time_indexes, times_path_of
from quorumlog.log.segments.segment import Segment

_STEP_BYTES: Final = 512 * 1024
"""The most that one step forward reads, unless a single batch is larger."""
_RANGE_BYTES: Final = 256 * 1024
"""The usual size of a range in a time index, and of a step backward."""
_SAVE_BYTES: Final = 16 * 1024 * 1024
"""An index is saved when it has grown by this much of its segment, or has reached its end."""

_MAX_INDEXES: Final = 64
"""The number of indexes in memory. That of a segment of 64 MiB takes about 70 KB."""


class Scanned(NamedTuple):
    """The result of one step.

    Attributes:
        batches: those with matching records, oldest first. They may extend beyond the requested
            offsets.
        offset: the ``start`` of the next step forward, or the ``end`` of the next step backward.
    """

    batches: list[Batch]
    offset: int


class _IndexedSegment(NamedTuple):
    segment: Segment
    time_index: TimeIndex


class View(Protocol):
    """What a scanner needs of :class:`quorumlog.log.reading.view.LogView`, which creates it."""

    def index_of_offset(self, offset: int) -> int: ...

    def offset_before(self, end: int, max_bytes: int) -> int: ...

    def preceding_header(self, index: int) -> BatchHeader: ...

    def fetch(
        self, offset: int, max_bytes: int, end_offset: int, max_records: int | None
    ) -> Fetched: ...


class Scanner:
    """The reader for the filtered reads of one log, and the owner of its time indexes. Any thread
    may use it. All methods block, and may be called only for committed offsets.

    Reads raise OffsetOutOfRange, and the errors of ``ReadableLog.slice`` and ``matching``.
    """

    def __init__(self, disk: Disk, state: LogState, view: View, lookup: Lookup) -> None:
        self._disk = disk
        self._state = state
        self._view = view
        self._lookup = lookup
        # The ranges of a very large segment are larger, so that its index can cover all of it.
        self._range_bytes = max(_RANGE_BYTES, 2 * state.config.segment_bytes // MAX_RANGES)
        self._mutex = RLock()
        """Held while an index is loaded, changed or saved."""
        self._indexes: dict[Segment, TimeIndex] = {}
        """The time indexes in memory, the least recently used one first."""
        self._has_saved = False
        self._is_closed = False

    def forward(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int = _STEP_BYTES
    ) -> Scanned:
        """Look at the first offsets of ``[start, end)``, at least at one. Reads about ``max_bytes``
        at most."""
        matches, next_start = self.next_matches(start, end, wanted, max_bytes)
        return Scanned(matches.batches(), next_start)

    def next_matches(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int
    ) -> tuple[Matches, int]:
        """As :meth:`forward`, without an object for each batch."""
        matches = Matches()
        with self._reading(start, end):
            next_start = self._look(start, end, wanted, min(max_bytes, _STEP_BYTES), matches)
        return matches, min(next_start, end)

    def backward(self, start: int, end: int, wanted: ReadFilter) -> Scanned:
        """Look at the last offsets of ``[start, end)``, at least at one."""
        with self._reading(end - 1, end):
            known = None
            if wanted.has_times:
                time_index = self._index_at(end - 1).time_index
                offset = end
                known = time_index.find(offset - 1)
                while known and wanted.excludes(*known.bounds):
                    offset = known.start
                    known = time_index.find(offset - 1)
                if offset < end:
                    return Scanned([], offset)
            # Batches can be read only forwards, so this reads all from an earlier one to `end`.
            first = max(self._view.offset_before(end, _RANGE_BYTES), known.start if known else 0)
            offset = first = max(first, start, self._state.start_offset)
            matches = Matches()
            while offset < end:
                offset = self._look(offset, end, wanted, _STEP_BYTES, matches)
            return Scanned(matches.batches(), min(first, end - 1))

    def time_spans(self, start: int, end: int) -> list[TimeSpan]:
        """Bound the event times of the first offsets of ``[start, end)``, at least of one.

        The result has the adjacent ranges that the time index knows, which may extend beyond the
        requested offsets. If it knows none, this reads and indexes the batches of one step.
        """
        with self._reading(start, end):
            time_index = self._index_at(start).time_index
            spans = []
            known = time_index.find(start)
            while known and known.start < end:
                spans.append(TimeSpan(known.start, known.end, known.max_ms))
                known = time_index.find(known.end)
            if spans:
                return spans
            step = self._indexed_step(start, end, _STEP_BYTES)
            return [TimeSpan(start, step.end, step.bounds()[1])]

    def index(self, first_index: int, last_index: int) -> None:
        """Add these batches to the time indexes, as far as they can be read. ``indexer.py`` calls
        this while old events are loaded, so that even their first read is fast."""
        with _optional():
            start: int = self._view.preceding_header(first_index).next_offset
            end = self._view.preceding_header(last_index + 1).next_offset
            start = max(start, self._state.start_offset)
            while start < end:
                start = self.time_spans(start, end)[-1].end
        with self._mutex:
            # A segment may be sealed after its last batch was added.
            for segment, index in self._indexes.items():
                if segment.is_sealed and index.unsaved_bytes:
                    self._save(segment, index)

    def forget(self) -> None:
        """Drop the indexes in memory after a truncation. Does not block."""
        self._indexes = {}

    def drop_saved(self) -> None:
        """Drop the indexes that can be loaded from their files."""
        with self._mutex:
            # Changed in place, because ``forget`` replaces the dict without the mutex.
            indexes = self._indexes
            for segment in [segment for segment, index in indexes.items() if index.is_saved]:
                del indexes[segment]

    def close(self) -> None:
        """Save the indexes, and write nothing afterwards."""
        with self._mutex:
            for segment, index in self._indexes.items():
                self._save(segment, index)
            self._is_closed = True

    @contextmanager
    def _reading(self, offset: int, end: int) -> Iterator[None]:
        """Report batches that are deleted during a step in terms of offsets, which the reader
        knows."""
        try:
            yield
        except IndexOutOfRange as error:
            raise OffsetOutOfRange(offset, self._state.start_offset, end) from error

    def _look(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int, matches: Matches
    ) -> int:
        """Skip the first offsets of ``[start, end)``, or add their matches to ``matches``. Returns
        the offset after them."""
        if wanted.has_times:
            time_index = self._index_at(start).time_index
            offset = start
            known = time_index.find(offset)
            while known and wanted.excludes(*known.bounds):
                offset = known.end
                known = time_index.find(offset)
            if offset > start:
                return offset
            if known is None:
                step = self._indexed_step(start, end, max_bytes)
            else:
                # Read no further than this range, because the next one may be skipped.
                step = self._step(start, min(end, known.end), min(max_bytes, known.size_bytes))
                if wanted.includes(*known.bounds):
                    wanted = wanted.without_times()
        else:
            step = self._step(start, end, max_bytes)
        step.add_matches(wanted, matches)
        return step.end

    def _step(self, start: int, end: int, max_bytes: int, *, in_one_segment: bool = False) -> Step:
        """The first batches of ``[start, end)``, at least one."""
        fetched = self._view.fetch(start, max_bytes, end, None)
        stop: int = fetched.next_offset
        if stop <= start:
            raise OffsetOutOfRange(start, self._state.start_offset, stop)
        # A fetch from memory continues in the next segment.
        while in_one_segment and self._lookup.segment_at(stop - 1).base_offset > start:
            stop = self._lookup.segment_at(stop - 1).base_offset
        try:
            return Step(fetched.data, start, stop)
        except ProtocolError as error:
            raise self._corrupt_at(start, str(error)) from error

    def _corrupt_at(self, offset: int, found: str) -> Corrupt:
        """The error for the batch with ``offset``, with its file and byte position."""
        opened, where = self._lookup.at_offset(offset)
        with opened:
            return Corrupt(
                opened.path, where.entry.byte_position, f"batch {where.first_index}", found
            )

    def _indexed_step(self, start: int, end: int, max_bytes: int) -> Step:
        """As :meth:`_step`, at an offset that its time index lacks. The batches become a range."""
        segment, index = self._index_at(start)
        next_start = index.next_start(start)
        end = end if next_start is None else min(end, next_start)
        step = self._step(start, end, min(max_bytes, _RANGE_BYTES), in_one_segment=True)
        size_bytes = step.size_bytes
        if segment.key_id is not None:
            size_bytes += step.batch_count * ENCRYPTION_OVERHEAD_BYTES
        # A GAP at the end may reach into the next range.
        stop = step.end if next_start is None else min(step.end, next_start)
        last_index = self._view.index_of_offset(stop - 1)
        added = TimeRange(step.start, stop, *step.bounds(), size_bytes, last_index)
        is_complete = segment.is_sealed and (
            stop == self._state.layout.end_offset or self._lookup.segment_at(stop) is not segment
        )
        with self._mutex:
            index.add(added)
            if is_complete or index.unsaved_bytes >= _SAVE_BYTES:
                self._save(segment, index)
        return step

    def _index_at(self, offset: int) -> _IndexedSegment:
        """The segment with ``offset``. Its time index is loaded if necessary, and counts as used
        last."""
        segment = self._lookup.segment_at(offset)
        with self._mutex:
            indexes = self._indexes
            index = indexes.pop(segment, None) or self._load(segment)
            if len(indexes) >= _MAX_INDEXES:
                oldest = next(iter(indexes))
                self._save(oldest, indexes.pop(oldest))
            indexes[segment] = index
        return _IndexedSegment(segment, index)

    def _load(self, segment: Segment) -> TimeIndex:
        """The time index that is saved for ``segment``, or an empty one."""
        # After this batch, the files may lack batches, or have some that are being truncated.
        written_index = self._state.layout.written_index
        ranges: list[TimeRange] = []
        if segment.first_index <= written_index:
            opened = self._lookup.acquire(segment)
            if opened is not None:
                with opened:
                    saved = load_ranges(self._disk, opened)
                ranges = [part for part in saved if part.last_index <= written_index]
        return TimeIndex(ranges, self._range_bytes)

    def _save(self, segment: Segment, index: TimeIndex) -> None:
        """Write the file of a time index, if possible. It gets only the ranges of synced batches,
        because after a power failure other records can get the offsets of the rest."""
        if index.is_saved or self._is_closed:
            return
        index.unsaved_bytes = 0
        layout = self._state.layout
        with _optional():
            opened = self._lookup.acquire(segment)
            if opened is None:
                return
            with opened:
                # The mark in the segment file says through which batch the file is synced.
                mark = MarkPages().load(opened.file)
            synced_index = min(mark.index, layout.written_index) if mark else 0
            ranges = [part for part in index.ranges if part.last_index <= synced_index]
            if not ranges:
                return
            opened, where = self._lookup.at_index(ranges[-1].last_index)
            with opened:
                if opened.header != segment.header:
                    return  # compaction has replaced the segment
                # The file gets the header of its last batch, which ties it to this content.
                last_byte_position, _ = next(read_headers(opened, where))
                write_ranges(self._disk, opened, ranges, last_byte_position)
            index.is_saved = len(ranges) == len(index.ranges)
            # The segment may have been removed during the write, which would leave this file
            # behind.
            if segment not in layout.segments:
                self._disk.remove(times_path_of(segment.path))
            if not self._has_saved:
                self._has_saved = True
                self._remove_lone_files()

    def _remove_lone_files(self) -> None:
        """Remove time indexes without a segment. A crash leaves them, and so does release 0.2 when
        it removes segments."""
        directory = self._state.directory
        for name in lone_time_indexes(self._disk.list_directory(directory)):
            self._disk.remove(f"{directory}/{name}")


@contextmanager
def _optional() -> Iterator[None]:
    """Ignore the errors of work on a time index, which is only a cache. The disk may be full or
    read-only, and the reads themselves report damage."""
    try:
        with suppress(QuorumlogError):
            yield
    except OSError as error:
        if is_interruption(error):
            raise
