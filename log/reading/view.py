"""Reads a log: from memory near its end, otherwise from the files.

A log keeps its newest batches in memory, as its tail. Any thread may read while the owner
appends, and while old segments are deleted. So most methods have the same two steps:

1. Under the lock of the log: check the range, and answer from the tail if it has the batch.
2. Without the lock, so that appends never wait for a read from the disk: let ``Lookup`` open the
   segment and find the batch. It raises if the batch was deleted in the meantime.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.cached_reads import WouldBlock
from quorumlog.errors import IndexOutOfRange, OffsetOutOfRange
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.lookup import Lookup
from quorumlog.log.reading.reader import Fetched, Range, read_batches, read_headers, read_records
from quorumlog.log.segments.cipher import encrypted_size, plain_header
from quorumlog.log.segments.segment import DATA_START, MIN_LOCATED_BYTES, header_before
from quorumlog.log.segments.segment_files import SegmentFiles
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Buffer, Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.filtering.scanner import Scanner
    from quorumlog.log.key_index.reading import EncodedRecord
    from quorumlog.log.positions.reader import Positions

STREAM_BYTES: Final = 1024 * 1024
"""Size of the lists of batches when a whole log is read."""

_NEAR_END_BYTES: Final = 64 * 1024

_BASE_OFFSET: Final = attrgetter("header.base_offset")
_NEXT_OFFSET: Final = attrgetter("header.next_offset")


class LogView:
    """Finds batches by index, offset or time. ``ReadableLog`` adds the properties of the log, and
    filtered reads."""

    def __init__(self, state: LogState, files: SegmentFiles) -> None:
        self._state = state
        self._layout = state.layout
        self._files = files
        self._lookup = Lookup(state, files)
        self.used_scanner: Scanner | None = None
        """The scanner for filtered reads, if one was needed so far."""
        self._positions: Positions | None = None

    @property
    def scanner(self) -> "Scanner":
        """The scanner for filtered reads. It is created when it is first needed, because it imports
        protobuf."""
        if self.used_scanner is None:
            from quorumlog.log.filtering.scanner import Scanner

            created = Scanner(self._files.disk, self._state, self, self._lookup)
            with self._state.lock:
                self.used_scanner = self.used_scanner or created
        return self.used_scanner

    @property
    def needs_positions(self) -> bool:
        """False: the log is too small to gain from position files."""
        segments = self._layout.segments
        return len(segments) > 1 or segments[0].end >= DATA_START + MIN_LOCATED_BYTES

    @property
    def positions(self) -> "Positions":
        """The position files, which only a log with a key index needs."""
        if self._positions is None:
            from quorumlog.log.positions.reader import Positions

            created = Positions(self._state, self._files, self._lookup)
            with self._state.lock:
                self._positions = self._positions or created
        return self._positions

    def forget_hints(self) -> None:
        """Drop what is cached about the places and times of batches, after a truncation."""
        self._files.forget_hints()
        if self.used_scanner is not None:
            self.used_scanner.forget()

    def term_at(self, index: int) -> Term:
        """The term of batch ``index``, or of the batch before the first one of the log.

        Reads the disk only for a segment that was sealed before the log was opened, and only once.

        Raises:
            IndexOutOfRange: ``index`` is not in ``[start_index - 1, last_index]``.
            Corrupt: the header of the batch is destroyed, and its neighbours have different terms.
        """
        while True:
            with self._state.lock:
                layout = self._layout
                if index == layout.last_index:
                    return layout.last_term
                self._check_index(index, self._start_index - 1)
                if index >= layout.tail.first_index:
                    return layout.tail.get(index).header.term
                first = layout.segments[0]
                if index < first.first_index:
                    return first.header.prev_term
                sparse = layout.segments[layout.segment_of_index(index)].index
                term = None if sparse is None else sparse.term_at(index)
                if term is None:
                    term = layout.terms.at(index)
                if term is not None:
                    return Term(term)
            # If the start of the log has passed this index in the meantime, the next round finds it
            # above.
            with suppress(IndexOutOfRange):
                self._lookup.load_terms(index)

    def size_from(self, index: int) -> tuple[int, int]:
        """Approximate number of records, and of bytes, from batch ``index`` to the end.

        Reads no disk. Exact for batches in memory, otherwise an estimate from the average batch.
        """
        with self._state.lock:
            layout = self._layout
            tail, next_index, end_offset = layout.tail, layout.next_index, layout.end_offset
            segments = layout.segments
            if index >= next_index:
                return 0, 0
            if index >= tail.first_index:
                records = end_offset - tail.get(index).header.base_offset
                return records, tail.bytes_between(index, next_index)
            index = max(index, segments[0].first_index)
            number = layout.segment_of_index(index)
        # Estimate from the nearest known byte position at or before ``index``, as if all batches
        # had the same size.
        known = next(each for each in reversed(segments[: number + 1]) if each.is_loaded)
        known_index, known_offset = known.first_index, known.base_offset
        if known is segments[number] and known.index is not None and len(known.index):
            entry = known.index.at_index(index)
            known_index, known_offset = Index(entry.index), Offset(entry.base_offset)
        lacked = next_index - index
        records = round((end_offset - known_offset) * lacked / (next_index - known_index))
        ends = [*(each.first_index for each in segments[1:]), next_index]
        loaded = [
            (each.end - DATA_START, end - each.first_index)
            for each, end in zip(segments, ends, strict=True)
            if each.is_loaded
        ]
        known_bytes, known_batches = (sum(column) for column in zip(*loaded, strict=True))
        return records, round(known_bytes * lacked / max(known_batches, 1))

    def is_near_end(self, offset: int) -> bool:
        """Whether the batches from ``offset`` on are few and in memory, so a fetch is quick."""
        with self._state.lock:
            layout = self._layout
            if offset >= layout.end_offset:
                return True
            return bool(layout.tail.newest(offset, _NEAR_END_BYTES, max_bytes=0))

    def fetch_near_end(self, offset: int, max_bytes: int, end_offset: int) -> Fetched | None:
        """As :meth:`fetch` for an offset that the log has, but None unless :meth:`is_near_end`."""
        with self._state.lock:
            self._state.check_usable()
            batches = self._layout.tail.newest(offset, _NEAR_END_BYTES, max_bytes)
        return _fetched(batches, end_offset, None) if batches else None

    def slice(self, first_index: int, max_bytes: int) -> list[Batch]:
        """Complete batches from ``first_index`` on.

        Returns at least one batch if there is any, and otherwise at most ``max_bytes``. There may
        be fewer batches than would fit. Headers and bodies from disk are checked, and the result
        ends before a damaged batch.

        Raises:
            IndexOutOfRange: ``first_index`` is before the start of the log.
            Corrupt: the first batch is damaged.
            StorageError: the disk cannot be read.
        """
        state, layout = self._state, self._layout
        with state.lock:
            state.check_usable()
            if first_index >= layout.next_index:
                return []
            if first_index < layout.segments[0].first_index:
                raise IndexOutOfRange(first_index, self._start_index, layout.next_index)
            if first_index >= layout.tail.first_index:
                if first_index == layout.last_index:
                    return layout.tail.batches[-1:]  # as for every reader that keeps up
                return layout.tail.slice(first_index, layout.last_index, max_bytes)
        opened, where = self._lookup.at_index(first_index)
        with opened:
            batches, _ = read_batches(opened, where, max_bytes)
            return batches

    def slice_in_memory(self, first_index: int, max_bytes: int) -> list[Batch]:
        """As ``slice`` for a batch that the log has, but empty if that is only on disk."""
        state, layout = self._state, self._layout
        with state.lock:
            state.check_usable()
            if first_index < layout.tail.first_index:
                return []
            if first_index == layout.last_index:
                return layout.tail.batches[-1:]
            return layout.tail.slice(first_index, layout.last_index, max_bytes)

    def committed_slice(self, first_index: int, max_bytes: int) -> list[Batch]:
        """As ``slice``, up to the commit floor. The owner may truncate the log meanwhile."""
        last_index = self._state.commit_floor
        if first_index > last_index:
            return []
        if batches := self._from_tail(first_index, last_index, max_bytes):
            return batches
        opened, where = self._lookup.at_index(first_index)
        with opened:
            where = replace(where, last_index=min(where.last_index, last_index))
            batches, _ = read_batches(opened, where, max_bytes)
            return batches

    def offset_before(self, end: int, max_bytes: int) -> Offset:
        """Where the batches begin that ``batches_before`` would return up to the offset ``end``.
        Errors as ``index_of_offset``, and IndexOutOfRange."""
        last_index = self.index_of_offset(end - 1)
        with self._state.lock:
            tail = self._layout.tail
            if last_index >= tail.first_index:
                return tail.slice_before(last_index, max_bytes)[0].header.base_offset
        opened, where = self._lookup.before_index(last_index, max_bytes)
        with opened:
            return Offset(where.entry.base_offset)

    def fetch(
        self,
        offset: int,
        max_bytes: int,
        end_offset: int,
        max_records: int | None = None,
        *,
        check_bodies: bool = False,
    ) -> Fetched:
        """The encoded RECORDS batches from the one that contains ``offset`` on.

        Returns batches with a base offset before ``end_offset`` (the high watermark): at least one
        if ``offset < end_offset``, and otherwise at most ``max_bytes`` and ``max_records``. Batches
        of other kinds are left out. If there are only such batches, or compacted ones, ``data`` is
        empty, and ``next_offset`` tells where to continue. The result ends before a damaged batch.
        Without ``check_bodies``, the caller has to check the bodies.

        Raises:
            OffsetOutOfRange: ``offset`` is before the start of the log or after ``end_offset``.
            Corrupt: the first batch is damaged.
            StorageError: the disk cannot be read.
        """
        state, layout = self._state, self._layout
        with state.lock:
            state.check_usable()
            if end_offset > layout.end_offset:
                end_offset = layout.end_offset
            if not state.start_offset <= offset <= end_offset:
                raise OffsetOutOfRange(offset, state.start_offset, end_offset)
            if offset == end_offset:
                return Fetched(b"", Offset(offset))
            tail = layout.tail
            # A consumer that keeps up asks for the last batch.
            newest = tail.batches[-1:]
            if newest and newest[0].header.base_offset <= offset:
                return _fetched(newest, end_offset, max_records)
            index = tail.find_offset(offset)
            if index is not None:
                batches = tail.slice(index, layout.last_index, max_bytes)
                return _fetched(batches, end_offset, max_records)
        opened, where = self._lookup.at_offset(offset, is_near_enough=True)
        with opened:
            fetched, _ = read_records(
                opened, where, max_bytes, end_offset, max_records, check_bodies=check_bodies
            )
        if fetched.next_offset == offset:
            # All batches within max_bytes had no records. Search for the one that contains the
            # offset.
            opened, where = self._lookup.at_offset(offset)
            with opened:
                fetched, _ = read_records(
                    opened, where, max_bytes, end_offset, max_records, check_bodies=check_bodies
                )
        if max_records is None and fetched.next_offset < end_offset:
            return self._with_unwritten(fetched, max_bytes - len(fetched.data), end_offset)
        return fetched

    def _with_unwritten(self, fetched: Fetched, room_bytes: int, end_offset: int) -> Fetched:
        """Continue a read that has reached the end of the file with the batches in memory. A
        journal keeps committed batches from their segment for seconds."""
        with self._state.lock:
            layout = self._layout
            index = layout.tail.find_offset(fetched.next_offset)
            if index is None or index <= layout.written_index:
                return fetched
            batches = layout.tail.slice(index, layout.last_index, room_bytes)
        if batches[0].size_bytes > room_bytes:
            return fetched
        rest = _fetched(batches, end_offset, None)
        data = b"".join((fetched.data, rest.data))
        return Fetched(data, rest.next_offset, fetched.is_plain and rest.is_plain)

    def index_of_offset(self, offset: int) -> Index:
        """Index of the batch that contains the record at ``offset``.

        Raises:
            OffsetOutOfRange: the log has no such record.
            Corrupt: a stored header is damaged.
        """
        with self._state.lock:
            self._state.check_usable()
            layout = self._layout
            start_offset = self._state.start_offset
            if not start_offset <= offset < layout.end_offset:
                raise OffsetOutOfRange(offset, start_offset, layout.end_offset)
            index = layout.tail.find_offset(offset)
        if index is not None:
            return Index(index)
        opened, where = self._lookup.at_offset(offset)
        with opened:
            # The batch is probably read next. Then it is found without a search.
            opened.remember(where.entry)
            return Index(where.first_index)

    def batch_at(self, offset: int) -> Batch:
        """The batch that contains ``offset``: a GAP if compaction has removed all its records.
        Errors as ``index_of_offset``, but the body is checked too."""
        return self.batches_at([offset])[offset]

    def batches_at(self, offsets: Sequence[int]) -> dict[int, Batch]:
        """As ``batch_at`` for the first of the ascending or descending ``offsets``, and for those
        others that are near it, in memory or in a file. The result is by offset."""
        with self._state.lock:
            self._state.check_usable()
            start, end = self._state.start_offset, self._layout.end_offset
            if not start <= offsets[0] < end:
                raise OffsetOutOfRange(offsets[0], start, end)
            if not start <= offsets[-1] < end:
                offsets = [offset for offset in offsets if start <= offset < end]
            found = self._layout.tail.batches_at(offsets)
        return found or self._lookup.batches_at(offsets)

    def records_at(
        self, offsets: Sequence[int], *, may_lock: bool = True
    ) -> "Mapping[int, EncodedRecord | Batch]":
        """As ``batches_at`` for distinct, committed offsets, but with only the record wherever a
        position file leads to it.

        Without ``may_lock``, it uses only memory and open files, or raises WouldBlock. The caller
        then checks the start of the log.
        """
        positions = self.positions if may_lock and self.needs_positions else self._positions
        found = None if positions is None else positions.records_at(offsets, may_lock)
        if found:
            return found
        if may_lock:
            return self.batches_at(offsets)
        in_memory = self._layout.tail.batches_at(offsets)
        if not in_memory:
            raise WouldBlock
        return in_memory

    def headers(self, first_index: int) -> Iterator[BatchHeader]:
        """The headers from ``first_index`` to the present last batch, read on demand.

        Raises:
            IndexOutOfRange: ``first_index`` is before the start of the log.
            Corrupt: the stored data is damaged.
        """
        index = Index(first_index)
        last_index = self._layout.last_index
        while index <= last_index:
            batches = self._from_tail(index, last_index, STREAM_BYTES)
            if batches:
                yield from (batch.header for batch in batches)
                index = batches[-1].header.next_index
                continue
            opened, where = self._lookup.at_index(index)
            with opened:
                for _, header in read_headers(opened, where):
                    yield plain_header(header) if header.flags else header
                    index = header.next_index

    def stream(self, first_index: int, first_bytes: int = STREAM_BYTES) -> Iterator[list[Batch]]:
        """As ``batches``, in lists of about 1 MiB.

        The first list has about ``first_bytes``, and each further one twice as much as the one
        before. So a reader that may stop early begins with a small one.

        The segment that is being read remains readable to its end, even if it is removed or
        compacted in the meantime. If the next one is then gone, this raises IndexOutOfRange.
        """
        index = Index(first_index)
        last_index = self._layout.last_index
        max_bytes = min(first_bytes, STREAM_BYTES)
        while index <= last_index:
            batches = self._from_tail(index, last_index, max_bytes)
            if batches:
                yield batches
                index = batches[-1].header.next_index
                max_bytes = min(2 * max_bytes, STREAM_BYTES)
                continue
            opened, where = self._lookup.at_index(index)
            where = replace(where, last_index=min(where.last_index, last_index))
            with opened:
                while index <= where.last_index:
                    batches, where = read_batches(opened, where, max_bytes)
                    yield batches
                    index = Index(where.first_index)
                    max_bytes = min(2 * max_bytes, STREAM_BYTES)

    def stream_records(
        self, first_index: int, end_offset: int, first_bytes: int
    ) -> Iterator[tuple[Fetched, Index]]:
        """As ``stream``, with the results of ``fetch``, each with the index of the next batch. The
        caller stops at the result that reaches ``end_offset``."""
        index = Index(first_index)
        last_index = self._layout.last_index
        max_bytes = min(first_bytes, STREAM_BYTES)
        while index <= last_index:
            if batches := self._from_tail(index, last_index, max_bytes):
                while len(batches) > 1 and batches[-1].header.base_offset >= end_offset:
                    batches.pop()
                index = batches[-1].header.next_index
                yield _fetched(batches, end_offset, None), index
                max_bytes = min(2 * max_bytes, STREAM_BYTES)
                continue
            opened, where = self._lookup.at_index(index)
            with opened:
                while index <= where.last_index:
                    fetched, behind = read_records(opened, where, max_bytes, end_offset, None)
                    index = Index(behind.index)
                    where = Range(behind, index, where.last_index, where.end)
                    yield fetched, index
                    max_bytes = min(2 * max_bytes, STREAM_BYTES)

    def batches_before(self, index: int, max_bytes: int) -> list[Batch]:
        """The batches before ``index``, oldest first. For reading backwards.

        Returns at least one batch if there is any, and otherwise about ``max_bytes``, or
        ``index_interval_bytes`` if that is more. Errors as ``slice``.
        """
        with self._state.lock:
            self._state.check_usable()
            tail = self._layout.tail
            last_index = min(index, self._layout.next_index) - 1
            if last_index < self._start_index:
                return []
            if last_index >= tail.first_index:
                return tail.slice_before(last_index, max_bytes)
        try:
            opened, where = self._lookup.before_index(last_index, max_bytes)
        except IndexOutOfRange:
            # Deleted in the meantime, as are all earlier batches.
            return []
        max_bytes = max(max_bytes, self._state.config.index_interval_bytes)
        with opened:
            batches: list[Batch] = []
            while where.first_index <= last_index:
                more, where = read_batches(opened, where, max_bytes)
                batches += more
            return batches

    def offset_for_time(self, timestamp_ms: int, end_offset: int) -> Offset:
        """The first offset with a timestamp of at least ``timestamp_ms``, or ``end_offset``."""
        while True:
            # Repeated if segments are deleted in the meantime, because then the result is after
            # them.
            with suppress(IndexOutOfRange):
                return self._offset_for_time(timestamp_ms, end_offset)

    def _offset_for_time(self, timestamp_ms: int, end_offset: int) -> Offset:
        for header in self.headers(self._lookup.index_before_time(timestamp_ms)):
            if header.base_offset >= end_offset:
                break
            if header.kind is Kind.RECORDS and header.timestamp_ms >= timestamp_ms:
                return max(header.base_offset, self._state.start_offset)
        return Offset(min(end_offset, self._layout.end_offset))

    def committed_offset(self) -> Offset:
        """The offset after the last committed record. May read a header from disk."""
        while True:
            # Repeated if the commit floor has advanced in the meantime, and the batch was deleted.
            with suppress(IndexOutOfRange):
                return self.preceding_header(self._state.commit_floor + 1).next_offset

    def preceding_header(self, index: int) -> BatchHeader:
        """The header of batch ``index - 1``, or a placeholder if it is before the segment."""
        while True:
            with self._state.lock:
                layout = self._layout
                if index - 1 >= layout.tail.first_index:
                    return layout.tail.get(index - 1).header
                segment = layout.segments[layout.segment_of_index(index)]
            if segment.first_index != index:
                break
            if self._lookup.load(segment):
                return header_before(segment.header)
        opened, where = self._lookup.at_index(index - 1)
        with opened:
            _, header = next(read_headers(opened, where))
            return header

    def place_of(self, index: int) -> tuple[int, SparseIndex]:
        """The byte position of batch ``index`` in its segment, and the sparse index of the batches
        before it.

        Only above the commit floor, where no segment is removed or replaced, and not during a
        truncation.
        """
        with self._state.lock:
            layout = self._layout
            number = layout.segment_of_index(index)
            segment = layout.segments[number]
            last_index = layout.last_index_of(number)
            is_in_tail = index >= layout.tail.first_index
            in_tail_bytes = 0
            if is_in_tail and segment.key_id is None:
                in_tail_bytes = layout.tail.bytes_between(index, last_index + 1)
            elif is_in_tail:
                numbers = range(index, last_index + 1)
                in_tail_bytes = sum(
                    encrypted_size(layout.tail.get(each).header) for each in numbers
                )
            sparse, end = segment.index, segment.end
        if sparse is None:
            sparse = self._lookup.index_of(segment, last_index)
        if is_in_tail:
            return end - in_tail_bytes, sparse.until(index)
        if index == segment.first_index:
            return DATA_START, sparse.until(index)
        # By the batch before it, because the header of one that is to be removed may be destroyed.
        opened, where = self._lookup.at_index(index - 1)
        with opened:
            byte_position, before = next(read_headers(opened, where))
        return byte_position + before.size_bytes, sparse.until(index)

    def _from_tail(self, index: int, last_index: int, max_bytes: int) -> list[Batch]:
        """Batches in memory from ``index`` on. Empty if ``index`` is only in the files."""
        with self._state.lock:
            self._state.check_usable()
            self._check_index(index, self._start_index)
            tail = self._layout.tail
            if index < tail.first_index:
                return []
            return tail.slice(index, last_index, max_bytes)

    def _check_index(self, index: int, start: int) -> None:
        if not start <= index < self._layout.next_index:
            raise IndexOutOfRange(index, start, self._layout.next_index)

    @property
    def _start_index(self) -> Index:
        return self._layout.segments[0].first_index


def _fetched(batches: list[Batch], end_offset: int, max_records: int | None) -> Fetched:
    """As :func:`quorumlog.log.reading.reader.read_records`, for batches in memory."""
    if max_records is not None:
        full_offset = batches[0].header.base_offset + max_records
        batches = batches[: bisect_right(batches, full_offset, lo=1, key=_NEXT_OFFSET)]
    if batches[-1].header.base_offset >= end_offset:
        batches = batches[: bisect_left(batches, end_offset, lo=1, key=_BASE_OFFSET)]
    parts: list[Buffer] = []
    is_plain = True
    for batch in batches:
        header = batch.header
        if header.kind or header.codec or header.flags:  # the kind RECORDS is 0
            if header.record_count:
                is_plain = False
            if header.kind:
                continue
        parts.append(batch.head)
        parts.append(batch.body)
    last = batches[-1].header
    return Fetched(b"".join(parts), Offset(last.base_offset + last.record_count), is_plain)
