"""The reading interface of a log."""

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING

from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.format.batch import Batch, BatchHeader
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.reader import Fetched
from quorumlog.log.reading.view import STREAM_BYTES, LogView
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.types import Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.filtering.scanner import Scanned


class ReadableLog:
    """The methods of :class:`quorumlog.log.log.Log` that change nothing. See there for the threads
    that may call them."""

    def __init__(self, state: LogState, view: LogView) -> None:
        self._state = state
        self._layout = state.layout
        self._view = view

    # These properties read no disk.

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
        return Index(self._layout.next_index - 1)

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

    def size_from(self, index: int) -> tuple[int, int]:
        """Approximate number of records, and of bytes, from batch ``index`` to the end.

        Reads no disk. Exact for batches in memory, otherwise an estimate from the average batch.
        """
        return self._view.size_from(index)

    @property
    def last_timestamp_ms(self) -> int:
        return self._layout.last_timestamp_ms

    @property
    def durable_index(self) -> Index:
        """All batches through this index are as durable as the ``fsync`` setting promises, in the
        files of the log or in a journal."""
        return self._layout.durable_index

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
        return self._view.indexes_rebuilt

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

    # Reading, from memory near the end of the log, otherwise from the files.

    def term_at(self, index: int) -> Term:
        """The term of batch ``index``, or of the batch before the first one of the log.

        Raises:
            IndexOutOfRange: ``index`` is not in ``[start_index - 1, last_index]``.
        """
        return self._view.term_at(index)

    def slice(self, first_index: int, max_bytes: int) -> list[Batch]:
        """Complete batches from ``first_index`` on.

        Returns at least one batch if there is any, and otherwise at most ``max_bytes``. There may
        be fewer batches than would fit. Headers and bodies from disk are checked.

        Raises:
            IndexOutOfRange: ``first_index`` is before the start of the log.
            Corrupt: the stored data is damaged.
            StorageError: the disk cannot be read.
        """
        return self._view.slice(first_index, max_bytes)

    def fetch(
        self, offset: int, max_bytes: int, end_offset: int, max_records: int | None = None
    ) -> Fetched:
        """The encoded RECORDS batches from the one that contains ``offset`` on.

        Returns batches with a base offset before ``end_offset`` (the high watermark): at least one
        if ``offset < end_offset``, and otherwise at most ``max_bytes`` and ``max_records``. Batches
        of other kinds are left out. If there are only such batches, or compacted ones, ``data`` is
        empty, and ``next_offset`` tells where to continue. Bodies are not checked, because the
        consumer does that.

        Raises:
            OffsetOutOfRange: ``offset`` is before the start of the log or after ``end_offset``.
            Corrupt: a stored header is damaged.
            StorageError: the disk cannot be read.
        """
        return self._view.fetch(offset, max_bytes, end_offset, max_records)

    def index_of_offset(self, offset: int) -> Index:
        """Index of the batch that contains the record at ``offset``.

        Raises:
            OffsetOutOfRange: the log has no such record.
            Corrupt: a stored header is damaged.
        """
        return self._view.index_of_offset(offset)

    def batch_at(self, offset: int) -> Batch:
        """The batch that contains ``offset``: a GAP if compaction has removed all its records.
        Errors as ``index_of_offset``, but the body is checked too."""
        return self._view.batch_at(offset)

    def timestamp_of(self, offset: int) -> int:
        """The time of the batch that contains ``offset``. Errors as ``index_of_offset``."""
        return self._view.preceding_header(self.index_of_offset(offset) + 1).timestamp_ms

    def headers(self, first_index: int) -> Iterator[BatchHeader]:
        """The headers from ``first_index`` to the present last batch, read on demand.

        Raises:
            IndexOutOfRange: ``first_index`` is before the start of the log.
            Corrupt: the stored data is damaged.
        """
        return self._view.headers(first_index)

    def batches(self, first_index: int) -> Iterator[Batch]:
        """The batches from ``first_index`` to the present last one. Errors as ``slice``."""
        return chain.from_iterable(self.stream(first_index))

    def stream(self, first_index: int, first_bytes: int = STREAM_BYTES) -> Iterator[list[Batch]]:
        """As ``batches``, in lists of about 1 MiB.

        The first list has about ``first_bytes``, and each further one twice as much as the one
        before. So a reader that may stop early begins with a small one.

        The segment that is being read remains readable to its end, even if it is removed or
        compacted in the meantime. If the next one is then gone, this raises IndexOutOfRange.
        """
        return self._view.stream(first_index, first_bytes)

    def stream_records(
        self, first_index: int, end_offset: int, first_bytes: int
    ) -> Iterator[tuple[Fetched, Index]]:
        """As ``stream``, with the results of ``fetch``, each with the index of the next batch. The
        caller stops at the result that reaches ``end_offset``."""
        return self._view.stream_records(first_index, end_offset, first_bytes)

    def batches_before(self, index: int, max_bytes: int) -> list[Batch]:
        """The batches before ``index``, oldest first. For reading backwards.

        Returns at least one batch if there is any, and otherwise about ``max_bytes``, or
        ``index_interval_bytes`` if that is more. Errors as ``slice``.
        """
        return self._view.batches_before(index, max_bytes)

    def scan(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int = STREAM_BYTES
    ) -> "Scanned":
        """One step of a filtered read: the matching records among the first offsets of
        ``[start, end)``, which are committed. It reads about ``max_bytes`` at most, and always
        advances. Errors as ``fetch``, but bodies are checked."""
        return self._view.scanner.forward(start, end, wanted, max_bytes)

    def scan_backward(self, start: int, end: int, wanted: ReadFilter) -> "Scanned":
        """As ``scan``, among the last offsets."""
        return self._view.scanner.backward(start, end, wanted)

    def time_spans(self, start: int, end: int) -> list[TimeSpan]:
        """Upper bounds of the event times among the first offsets of ``[start, end)``, which are
        committed. It reads only what no time index covers. Errors as ``scan``."""
        return self._view.scanner.time_spans(start, end)

    def drop_time_indexes(self) -> None:
        """Free the memory of the time indexes that are saved. May wait for a filtered read."""
        if self._view.used_scanner is not None:
            self._view.used_scanner.drop_saved()

    def offset_for_time(self, timestamp_ms: int, end_offset: int) -> Offset:
        """The first offset with a timestamp of at least ``timestamp_ms``, or ``end_offset``."""
        return self._view.offset_for_time(timestamp_ms, end_offset)
