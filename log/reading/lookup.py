"""Finds the byte position of a batch on disk: by index, by offset, by time.

It takes two steps. The list of segments gives the file. The *sparse index* of that segment, which
has an entry for only some batches, gives a batch at or before the wanted one. The reader walks on
from there. An open file also remembers where recent reads ended, so a sequential read needs no
search in the index.

A lookup uses the list of segments at its start, and holds no lock while it reads. If a file turns
out to be missing or replaced, the lookup starts again: the list is changed before the files are.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import TypeVar

from quorumlog.errors import Corrupt, IndexOutOfRange, InvariantViolation, OffsetOutOfRange
from quorumlog.log.format.batch import Batch
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.reader import Range, find_offset, read_batches_at
from quorumlog.log.segments.segment import Segment
from quorumlog.log.segments.segment_files import OpenSegment, SegmentChanged, SegmentFiles
from quorumlog.log.segments.sparse_index import Entry, SparseIndex
from quorumlog.types import Index

T = TypeVar("T")

Place = tuple[OpenSegment, Range]
"""An open file, which the caller has to release, and the range to read."""


class Lookup:
    """The search for written batches in the files of one log. Any thread may use it."""

    def __init__(self, state: LogState, files: SegmentFiles) -> None:
        self._state = state
        self._layout = state.layout
        self._files = files
        self._last_result = 0
        """The result of the last search. Sequential reads find their next segment here."""

    def at_index(self, index: int) -> Place:
        """The byte position of the batch that covers ``index``, and the range after it.

        Raises:
            IndexOutOfRange, Closed, LogFenced, Corrupt, StorageError
        """
        opened, segment, last_index, sparse = self._open_at(index)
        with _released_on_error(opened):
            entry = opened.by_index.get(index) or self._entry(
                opened, segment, last_index, sparse, lambda sparse: sparse.at_index(index)
            )
        return opened, self._range(entry, index, last_index, segment)

    def before_index(self, last_index: int, max_bytes: int) -> Place:
        """The range with the batches up to ``last_index``: about ``max_bytes``, or the distance
        between two entries of the sparse index if that is more."""
        opened, segment, in_segment, sparse = self._open_at(last_index)
        with _released_on_error(opened):
            entry, end = self._entry(
                opened,
                segment,
                in_segment,
                sparse,
                lambda sparse: sparse.up_to_index(last_index, max_bytes),
            )
        return opened, Range(entry, entry.index, last_index, end or segment.end)

    def at_offset(self, offset: int, *, is_near_enough: bool = False) -> Place:
        """The byte position of the batch that contains ``offset``, and the range after it.

        With ``is_near_enough``, the range may begin with batches without records. This happens if
        the last read ended before them, and then no search is needed.

        Raises:
            OffsetOutOfRange, Closed, LogFenced, Corrupt, StorageError
        """
        opened, segment, last_index, sparse = self._open_at_offset(offset)
        # Not a context manager, because that would make a sequential fetch a tenth slower.
        try:
            found = opened.by_offset.get(offset) if is_near_enough else None
            if found is None:
                found = self._find_offset(opened, segment, last_index, sparse, offset)
            return opened, self._range(found, found.index, last_index, segment)
        except BaseException as error:
            opened.__exit__(type(error), error, None)
            raise

    def batches_at(self, offsets: Sequence[int]) -> dict[int, Batch]:
        """As ``LogView.batches_at``, within one interval of the sparse index. Errors as
        ``at_offset``."""
        opened, segment, last_index, sparse = self._open_at_offset(offsets[0])
        with opened:
            entry, interval = self._entry(
                opened, segment, last_index, sparse, lambda sparse: sparse.interval_at(offsets[0])
            )
            near = [offsets[0], *takewhile(interval.__contains__, offsets[1:])]
            return read_batches_at(opened, entry, min(last_index, self._layout.written_index), near)

    def segment_at(self, offset: int) -> Segment:
        """The segment that contains ``offset``. Errors as ``at_offset``."""
        while True:
            number, segments = self._search(lambda segment: segment.base_offset <= offset)
            with self._state.lock:
                self._state.check_usable()
                layout = self._layout
                if not self._state.start_offset <= offset < layout.end_offset:
                    raise OffsetOutOfRange(offset, self._state.start_offset, layout.end_offset)
                segment = segments[number]
                if layout.segments is segments:
                    return segment

    def index_before_time(self, timestamp_ms: int) -> Index:
        """An index at or before the first batch with a timestamp of at least ``timestamp_ms``."""
        while True:
            number, segments = self._search(
                lambda segment: (
                    segment.first_timestamp_ms is not None
                    and segment.first_timestamp_ms < timestamp_ms
                )
            )
            with self._state.lock:
                self._state.check_usable()
                layout = self._layout
                segment = segments[number]
                last_index = layout.last_index_of(number)
                is_same = layout.segments is segments
                if is_same and last_index < segment.first_index:
                    return segment.first_index
                if is_same and segment.index is not None:
                    return Index(segment.index.before_time(timestamp_ms).index)
            opened = self.acquire(segment) if is_same else None
            if opened is not None:
                break
        with opened:
            entry = self._entry(
                opened, segment, last_index, None, lambda sparse: sparse.before_time(timestamp_ms)
            )
            return Index(entry.index)

    def load_terms(self, index: int) -> None:
        """Let the layout keep the terms of the sealed segment with batch ``index``. Does nothing if
        the list of segments changes meanwhile, as it does with each truncation. Raises Corrupt if
        the term of that batch is unknown."""
        segments = self._layout.segments
        opened, segment, last_index, sparse = self._open_at(index)
        with opened:
            sparse = self._entry(opened, segment, last_index, sparse, lambda sparse: sparse)
        with self._state.lock:
            if self._layout.segments is segments:
                self._layout.keep_terms(segment, sparse)
        if sparse.term_at(index) is None:
            near = sparse.at_index(index).byte_position
            raise Corrupt(segment.path, near, f"the term of batch {index}", "a destroyed header")

    def index_of(self, segment: Segment, last_index: int) -> SparseIndex:
        """The sparse index of a sealed segment that will not be removed or replaced.

        Raises:
            Corrupt, StorageError
        """
        opened = self.acquire(segment)
        if opened is None:
            raise InvariantViolation(
                f"{segment.path} was removed or replaced while the log had it open"
            )
        with opened:
            return self._files.index_of(opened, last_index)

    def load(self, segment: Segment) -> bool:
        """Read the header of the segment if necessary. False: it was removed or replaced meanwhile.

        Raises:
            Corrupt, StorageError
        """
        if segment.is_loaded:
            return True
        opened = self.acquire(segment)
        if opened is None:
            return False
        with opened:
            return True

    def _open_at(self, index: int) -> tuple[OpenSegment, Segment, int, SparseIndex | None]:
        """The open segment that contains ``index``, its last index, and its sparse index if that is
        in memory."""
        while True:
            with self._state.lock:
                self._state.check_usable()
                layout = self._layout
                start_index = layout.segments[0].first_index
                if not start_index <= index < layout.next_index:
                    raise IndexOutOfRange(index, start_index, layout.next_index)
                number = layout.segment_of_index(index)
                segment = layout.segments[number]
                last_index = layout.last_index_of(number)
                sparse = segment.index
            opened = self.acquire(segment)
            if opened is not None:
                return opened, segment, last_index, sparse

    def _open_at_offset(self, offset: int) -> tuple[OpenSegment, Segment, int, SparseIndex | None]:
        """As ``_open_at``, for the segment that contains ``offset``."""
        while True:
            number, segments = self._search(lambda segment: segment.base_offset <= offset)
            with self._state.lock:
                self._state.check_usable()
                layout = self._layout
                if not self._state.start_offset <= offset < layout.end_offset:
                    raise OffsetOutOfRange(offset, self._state.start_offset, layout.end_offset)
                segment = segments[number]
                last_index = layout.last_index_of(number)
                sparse = segment.index
                is_same = layout.segments is segments
            opened = self.acquire(segment) if is_same else None
            if opened is not None:
                return opened, segment, last_index, sparse

    def _find_offset(
        self,
        opened: OpenSegment,
        segment: Segment,
        last_index: int,
        sparse: SparseIndex | None,
        offset: int,
    ) -> Entry:
        """The byte position of the batch that contains ``offset``."""
        entry = self._entry(
            opened, segment, last_index, sparse, lambda sparse: sparse.at_offset(offset)
        )
        return find_offset(opened, self._range(entry, entry.index, last_index, segment), offset)

    def _entry(
        self,
        opened: OpenSegment,
        segment: Segment,
        last_index: int,
        sparse: SparseIndex | None,
        find: Callable[[SparseIndex], T],
    ) -> T:
        """Search the sparse index. That of the last segment grows, so it needs the lock."""
        if sparse is None:
            try:
                return find(self._files.index_of(opened, last_index))
            except Corrupt:
                with self._state.lock:
                    sparse = segment.index
                if sparse is None:
                    raise
                # The owner has truncated the segment in the meantime, after the requested batch.
        with self._state.lock:
            return find(sparse)

    def _range(self, entry: Entry, first_index: int, last_index: int, segment: Segment) -> Range:
        readable = min(last_index, self._layout.written_index)
        return Range(entry, first_index, readable, segment.end)

    def _search(self, is_before: Callable[[Segment], bool]) -> tuple[int, Sequence[Segment]]:
        """The number of the last segment that ``is_before``, or 0, and the list that contains it.

        Loads the segments that it compares.
        """
        while True:
            segments = self._layout.segments
            found = self._last_result
            if _ends_at(found, segments, is_before):
                return found, segments
            # A binary search. It begins again if a segment was removed or replaced in the meantime.
            low, high = 0, len(segments)
            while high - low > 1:
                middle = (low + high) // 2
                if not self.load(segments[middle]):
                    break
                if is_before(segments[middle]):
                    low = middle
                else:
                    high = middle
            else:
                self._last_result = low
                return low, segments

    def acquire(self, segment: Segment) -> OpenSegment | None:
        """The file of the segment, or None if it was removed or replaced in the meantime."""
        try:
            return self._files.acquire(segment)
        except SegmentChanged as error:
            with self._state.lock:
                if segment in self._layout.segments:
                    raise Corrupt(segment.path, 0, "the segment", "none or another one") from error
            return None


def _ends_at(
    number: int, segments: Sequence[Segment], is_before: Callable[[Segment], bool]
) -> bool:
    """Whether a search would end at that segment, as far as is known without loading segments."""
    if number >= len(segments):
        return False
    here = segments[number]
    if not here.is_loaded or not is_before(here):
        return False
    if number + 1 == len(segments):
        return True
    behind = segments[number + 1]
    return behind.is_loaded and not is_before(behind)


@contextmanager
def _released_on_error(opened: OpenSegment) -> Iterator[None]:
    """Release ``opened`` if the block fails."""
    try:
        yield
    except BaseException as error:
        opened.__exit__(type(error), error, None)
        raise
