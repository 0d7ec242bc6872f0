"""Filtered reads of one log, in steps of bounded work. They use and extend the time indexes."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import RLock
from typing import Final, NamedTuple, Protocol

from quorumlog.errors import IndexOutOfRange, OffsetOutOfRange, QuorumlogError
from quorumlog.log.filtering.matching import Bounds, bounds_of, matching
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.filtering.time_index import MAX_RANGES, TimeIndex, load_ranges, write_ranges
from quorumlog.log.format.batch import Batch
from quorumlog.log.format.compression import first_batches
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.lookup import Lookup
from quorumlog.log.reading.reader import read_headers
from quorumlog.log.segments.cipher import encrypted_size
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import lone_time_indexes, times_path_of
from quorumlog.log.segments.segment import Segment
from quorumlog.ports import Disk

_STEP_BYTES: Final = 512 * 1024
_RANGE_BYTES: Final = 256 * 1024
_SAVE_BYTES: Final = 16 * 1024 * 1024
"""An index is saved when it has grown by this much of its segment, or has reached its end."""

_MAX_INDEXES: Final = 64
"""The number of indexes in memory. That of a segment of 64 MiB takes about 70 KB."""


class Scanned(NamedTuple):
    """The batches with the matching records of one step, oldest first, and the offset at which the
    next step begins. The batches may extend beyond the requested offsets."""

    batches: list[Batch]
    offset: int


class View(Protocol):
    """What a scanner needs of :class:`quorumlog.log.reading.view.LogView`, which creates it."""

    def index_of_offset(self, offset: int) -> int: ...

    def committed_slice(self, first_index: int, max_bytes: int) -> list[Batch]: ...

    def batches_before(self, index: int, max_bytes: int) -> list[Batch]: ...


class Scanner:
    """Any thread may use it. All methods block, and may be called only for committed offsets.

    Reads raise OffsetOutOfRange, and the errors of ``ReadableLog.slice`` and ``matching``.
    """

    def __init__(self, disk: Disk, state: LogState, view: View, lookup: Lookup) -> None:
        self._disk = disk
        self._state = state
        self._view = view
        self._lookup = lookup
        self._range_bytes = max(_RANGE_BYTES, 2 * state.config.segment_bytes // MAX_RANGES)
        self._mutex = RLock()
        """Held while an index is loaded, changed or saved."""
        self._indexes: dict[Segment, TimeIndex] = {}
        """In the order of use."""
        self._has_saved = self._is_closed = False

    def forward(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int = _STEP_BYTES
    ) -> Scanned:
        """Look at the first offsets of ``[start, end)``, at least at one. Reads about ``max_bytes``
        at most."""
        max_bytes, known = min(max_bytes, _STEP_BYTES), None
        with self._reading(start, end):
            if wanted.has_times:
                index, offset = self._index_at(start)[1], start
                while (known := index.find(offset)) and wanted.excludes(*known.bounds):
                    offset = known.end
                if offset > start:
                    return Scanned([], min(offset, end))
                if known:
                    max_bytes = min(max_bytes, known.size_bytes)
            read = self._view.committed_slice(self._view.index_of_offset(start), max_bytes)
            stop = min(end, known.end) if known else end
            batches = first_batches(each for each in read if each.header.base_offset < stop)
            return Scanned(
                self._matching(batches, wanted), min(batches[-1].header.next_offset, end)
            )

    def backward(self, start: int, end: int, wanted: ReadFilter) -> Scanned:
        """Look at the last offsets of ``[start, end)``, at least at one."""
        with self._reading(end - 1, end):
            if wanted.has_times:
                index, offset = self._index_at(end - 1)[1], end
                while (known := index.find(offset - 1)) and wanted.excludes(*known.bounds):
                    offset = known.start
                if offset < end:
                    return Scanned([], offset)
            read = self._view.batches_before(self._view.index_of_offset(end - 1) + 1, _RANGE_BYTES)
            return Scanned(
                self._matching(read, wanted), read[0].header.base_offset if read else start
            )

    def index(self, first_index: int, last_index: int) -> None:
        """Add these batches to the indexes, as far as they can be read."""
        with _optional():
            while first_index <= last_index:
                read = self._view.committed_slice(first_index, _STEP_BYTES)
                self._bounds(read, ReadFilter())
                first_index = read[-1].header.next_index
        with self._mutex:
            # A segment may be sealed after its last batch was added.
            for segment, index in self._indexes.items():
                if segment.is_sealed and index.unsaved_bytes:
                    self._save(segment, index)

    def forget(self) -> None:
        """Drop the indexes in memory after a truncation. Does not block."""
        self._indexes = {}

    def close(self) -> None:
        """Save the indexes, and write nothing afterwards."""
        with self._mutex:
            for segment, index in self._indexes.items():
                self._save(segment, index)
            self._is_closed = True

    @contextmanager
    def _reading(self, offset: int, end: int) -> Iterator[None]:
        try:
            yield
        except IndexOutOfRange as error:
            raise OffsetOutOfRange(offset, self._state.start_offset, end) from error

    def _matching(self, batches: Sequence[Batch], wanted: ReadFilter) -> list[Batch]:
        batches = [each for each in batches if each.header.next_offset > self._state.start_offset]
        bounds = self._bounds(batches, wanted) if wanted.has_times else {}
        return [
            found
            for batch in batches
            for found in matching(batch, wanted, bounds.get(batch.header.index))
        ]

    def _bounds(self, batches: Sequence[Batch], wanted: ReadFilter) -> dict[int, Bounds]:
        """Bounds of the event times of each batch with offsets, by its index. A batch is parsed and
        indexed unless it is in a range that ``wanted`` includes."""
        found: dict[int, Bounds] = {}
        last_index = 0
        for batch in batches:
            header = batch.header
            if not header.record_count:
                continue
            if header.last_index > last_index:
                segment, index, last_index = self._index_at(header.next_offset - 1)
            known = index.find(header.base_offset)
            if known and wanted.includes(*known.bounds):
                found[header.index] = known.bounds
                continue
            bounds = found[header.index] = bounds_of(batch)
            size_bytes = header.size_bytes if segment.key_id is None else encrypted_size(header)
            with self._mutex:
                index.add(header, size_bytes, *bounds)
                is_complete = header.last_index == last_index and segment.is_sealed
                if is_complete or index.unsaved_bytes >= _SAVE_BYTES:
                    self._save(segment, index)
        return found

    def _index_at(self, offset: int) -> tuple[Segment, TimeIndex, int]:
        """The segment with ``offset``, its index, and the index of its last batch."""
        segment, last_index = self._lookup.segment_at(offset)
        with self._mutex:
            indexes = self._indexes
            index = indexes.pop(segment, None) or self._load(segment)
            if len(indexes) >= _MAX_INDEXES:
                oldest = next(iter(indexes))
                self._save(oldest, indexes.pop(oldest))
            indexes[segment] = index
        return segment, index, last_index

    def _load(self, segment: Segment) -> TimeIndex:
        # After this batch, the files may lack batches, or have some that are being truncated.
        written_index, ranges = self._state.layout.written_index, []
        if segment.first_index <= written_index and (opened := self._lookup.acquire(segment)):
            with opened:
                ranges = load_ranges(self._disk, opened)
        ranges = [each for each in ranges if each.last_index <= written_index]
        return TimeIndex(ranges, self._range_bytes)

    def _save(self, segment: Segment, index: TimeIndex) -> None:
        """Write the ranges of synced batches: after a power failure, other records can get the
        offsets of the rest."""
        if index.is_saved or self._is_closed:
            return
        index.unsaved_bytes = 0
        layout = self._state.layout
        with _optional():
            if (opened := self._lookup.acquire(segment)) is None:
                return
            with opened:
                mark = MarkPages().load(opened.file)
            synced_index = min(mark.index, layout.written_index) if mark else 0
            ranges = [each for each in index.ranges if each.last_index <= synced_index]
            if not ranges:
                return
            opened, where = self._lookup.at_index(ranges[-1].last_index)
            with opened:
                if opened.header != segment.header:
                    return
                write_ranges(self._disk, opened, ranges, next(read_headers(opened, where))[0])
            index.is_saved = len(ranges) == len(index.ranges)
            if segment not in layout.segments:
                self._disk.remove(times_path_of(segment.path))
            if not self._has_saved:
                self._has_saved = True
                self._remove_lone_files()

    def _remove_lone_files(self) -> None:
        """A crash leaves them, and so does release 0.2 when it removes segments."""
        directory = self._state.directory
        for name in lone_time_indexes(self._disk.list_directory(directory)):
            self._disk.remove(f"{directory}/{name}")


@contextmanager
def _optional() -> Iterator[None]:
    """For work on a cache. The disk may be full or read-only, and reads report damage."""
    try:
        with suppress(QuorumlogError):
            yield
    except OSError as error:
        if is_interruption(error):
            raise
