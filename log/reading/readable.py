"""The reading interface of a log."""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING

from quorumlog.errors import IndexOutOfRange, OffsetOutOfRange
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.format.batch import Batch
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.view import STREAM_BYTES, LogView
from quorumlog.log.segments.segment_files import SegmentFiles
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.types import Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.filtering.scanner import Scanned
    from quorumlog.log.segments.key_ring import KeyRing


class ReadableLog(LogView):
    """The methods of :class:`quorumlog.log.log.Log` that change nothing. See there for the threads
    that may call them."""

    def __init__(self, state: LogState, files: SegmentFiles) -> None:
        super().__init__(state, files)
        self.end = state.layout
        """For the owner: ``next_index``, ``last_term``, ``end_offset`` and ``last_timestamp_ms``
        as plain attributes, which are faster than the properties."""

    # These properties read no disk.

    @property
    def directory(self) -> str:
        return self._state.directory

    @property
    def keys(self) -> "KeyRing | None":
        return self._files.keys

    @property
    def start_index(self) -> Index:
        """Index of the first batch."""
        return self._layout.segments[0].first_index

    @property
    def next_index(self) -> Index:
        """Index of the next batch to append."""
        return self._layout.next_index

    @property
    def last_index(self) -> Index:
        """Index of the last batch; ``start_index - 1`` when there is none."""
        return self._layout.last_index

    @property
    def memory_index(self) -> Index:
        """Batches from this index on are in memory, so reading them needs no disk."""
        return Index(self._layout.tail.first_index)

    @property
    def last_term(self) -> Term:
        return self._layout.last_term

    @property
    def origin(self) -> LogOrigin:
        """The start of the first segment, including deleted records, and what comes before it."""
        header = self._layout.segments[0].header
        return LogOrigin(
            header.first_index,
            header.base_offset,
            header.prev_term,
            header.prev_timestamp_ms,
            self.start_offset,
        )

    @property
    def start_offset(self) -> Offset:
        """The first offset that can be read, see ``advance_start``."""
        return self._state.start_offset

    @property
    def end_offset(self) -> Offset:
        """Offset of the next record to append."""
        return self._layout.end_offset

    @property
    def active_base_offset(self) -> Offset:
        """Offset of the first record in the last segment, or of the next record if it has none."""
        return self._layout.segments[-1].header.base_offset

    @property
    def last_timestamp_ms(self) -> int:
        return self._layout.last_timestamp_ms

    @property
    def durable_index(self) -> Index:
        """All batches through this index are as durable as the ``fsync`` setting promises, in the
        files of the log or in a journal."""
        written, journaled = self._layout.written_index, self._layout.journaled_index
        return written if written > journaled else journaled

    @property
    def written_index(self) -> Index:
        """The same in the files of the log alone."""
        return self._layout.written_index

    @property
    def commit_floor(self) -> Index:
        """Batches through this index cannot be truncated."""
        return self._state.commit_floor

    @property
    def indexes_rebuilt(self) -> int:
        """Number of index files that were missing or invalid, and were rebuilt since the open."""
        return self._files.indexes_rebuilt

    @property
    def is_fenced(self) -> bool:
        return self._state.fence_reason is not None

    @property
    def is_closed(self) -> bool:
        """Whether ``close`` was called, even if it failed. Nothing is written any more."""
        return self._state.is_closed

    def check_usable(self) -> None:
        """Raise LogFenced or Closed if the log is fenced or closed."""
        self._state.check_usable()

    # Reads that build on the methods of LogView.

    def timestamp_of(self, offset: int) -> int:
        """The time of the batch that contains ``offset``. Errors as ``index_of_offset``."""
        return self.preceding_header(self.index_of_offset(offset) + 1).timestamp_ms

    def end_of_term(self, term: int, end_offset: int) -> tuple[int, int]:
        """The last term up to ``term`` that has records before ``end_offset``, or else ``term``,
        and the offset at which the records of later terms begin."""

        def term_of(offset: int) -> int:
            return self.term_at(self.index_of_offset(offset))

        while True:
            offsets = range(self.start_offset, min(end_offset, self.end_offset))
            # Repeated if records are deleted in the meantime.
            with suppress(OffsetOutOfRange, IndexOutOfRange):
                # Terms never fall along a log, so a binary search finds the first later one.
                end = offsets.start + bisect_right(offsets, term, key=term_of)
                return term if end == offsets.start else term_of(end - 1), end

    def batches(self, first_index: int) -> Iterator[Batch]:
        """The batches from ``first_index`` to the present last one. Errors as ``slice``."""
        return chain.from_iterable(self.stream(first_index))

    def scan(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int = STREAM_BYTES
    ) -> "Scanned":
        """One step of a filtered read: the matching records among the first offsets of
        ``[start, end)``, which are committed. It reads about ``max_bytes`` at most, and always
        advances. Errors as ``fetch``, but bodies are checked."""
        return self.scanner.forward(start, end, wanted, max_bytes)

    def scan_backward(self, start: int, end: int, wanted: ReadFilter) -> "Scanned":
        """As ``scan``, among the last offsets."""
        return self.scanner.backward(start, end, wanted)

    def time_spans(self, start: int, end: int) -> list[TimeSpan]:
        """Upper bounds of the event times among the first offsets of ``[start, end)``, which are
        committed. It reads only what no time index covers. Errors as ``scan``."""
        return self.scanner.time_spans(start, end)

    def drop_time_indexes(self) -> None:
        """Free the memory of the time indexes that are saved. May wait for a filtered read."""
        if self.used_scanner is not None:
            self.used_scanner.drop_saved()
