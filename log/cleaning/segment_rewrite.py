"""Reads whole sealed segments, and writes the segments that replace them."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Corrupt, IndexOutOfRange, OffsetOutOfRange
from quorumlog.log.cleaning.compaction_plan import (
    CleanState,
    is_within_retention,
    joined_state,
    runs_to_join,
)
from quorumlog.log.cleaning.counting import read_offsets
from quorumlog.log.cleaning.record_filter import with_gaps
from quorumlog.log.cleaning.retention import ROLLS_PER_LIMIT
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.log.log import Log
from quorumlog.log.reading.reader import Range, read_batches
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_files import OpenSegment, SegmentChanged, SegmentFiles
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import Entry
from quorumlog.log.throttle import Throttle
from quorumlog.log.writing.compacted_file import CompactedFile
from quorumlog.log.writing.segment_maintenance import SegmentInfo
from quorumlog.protocol.retention import Retention
from quorumlog.types import Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_READ_BYTES: Final = 1024 * 1024
_INDEX_INTERVAL_BYTES: Final = 32 * 1024
"""Has no effect, because whole segments are read without an index."""


class SegmentRewriter:
    """Reads and writes segments of one log at the rate of ``throttle``."""

    def __init__(
        self,
        log: Log,
        disk: Disk,
        keys: "KeyRing | None",
        clock: Clock,
        throttle: Throttle,
    ) -> None:
        """New segments are encrypted with the active key of ``keys``. None: they are not
        encrypted."""
        self._log = log
        self._disk = disk
        self._keys = keys
        self._files = SegmentFiles(disk, 1, _INDEX_INTERVAL_BYTES, keys)
        self._clock = clock
        self._throttle = throttle

    def close(self) -> None:
        """Close the segment that was read last."""
        self._files.close()

    def batches(self, info: SegmentInfo) -> Iterator[Batch]:
        """All batches of a segment, checked, at the rate of the pass.

        They are read from the file, because the memory of the log may have records that compaction
        removed.

        Raises:
            SegmentChanged: the segment was deleted before its first batch was read.
            Corrupt: also if the file is missing but the segment was not deleted.
            StorageError, Stopped
        """
        index, offset = info.first_index, info.base_offset
        start = Entry(index, DATA_START, offset, 0, 0)
        where = Range(start, index, info.next_index - 1, info.size_bytes)
        with self._acquire(info) as opened:
            while where.first_index < info.next_index:
                batches, where = read_batches(opened, where, _READ_BYTES)
                for batch in self._log.as_read(batches):
                    header = batch.header
                    _check_place(info, index, offset, header.base_offset)
                    index, offset = header.next_index, header.next_offset
                    self._throttle.spend(batch.size_bytes)
                    yield batch
        _check_place(info, info.next_index, info.next_offset, offset)

    def _acquire(self, info: SegmentInfo) -> OpenSegment:
        try:
            return self._files.acquire(info.segment)
        except SegmentChanged as error:
            if self._log.maintenance.holds(info):
                raise Corrupt(info.path, 0, "the segment", "no such file") from error
            raise

    def rewrite(
        self,
        old: Sequence[SegmentInfo],
        kept: Iterable[tuple[BatchHeader, Batch | None]],
        state: Callable[[], CleanState],
    ) -> int | None:
        """Replace the segments ``old`` by one segment.

        Args:
            old: consecutive segments.
            kept: the header of each of their batches, and what remains of the batch.
            state: the compaction state for the mark of the new segment. Called after all batches
                are written.

        Returns:
            The size of the new segment in bytes. None if ``old`` is no longer in the log.

        Raises:
            OSError: from a write. The log is unchanged.
            SegmentChanged, Corrupt, StorageError, Stopped
        """
        cipher, header = SegmentCipher.create(self._keys, self._header_for(old))
        file = CompactedFile(
            self._disk, parent_of(old[0].path), header, old[-1].next_index, self._throttle
        )
        try:
            term = header.prev_term
            for batch in with_gaps(kept):
                term = batch.header.term
                file.append(batch if cipher is None else cipher.encrypt(batch))
            file.finish(self._mark(old[-1], term, file.next_byte_position, state()))
        except BaseException:
            file.abandon()
            raise
        return file.end if self._log.maintenance.replace(old) else None

    def join(self, run: Sequence[SegmentInfo]) -> int | None:
        """Replace consecutive segments by one with their batches. Result and errors as
        :meth:`rewrite`."""
        state = joined_state(run)
        batches = (batch for info in run for batch in self.batches(info))
        kept = (
            (batch.header, None if batch.header.kind == Kind.GAP else batch) for batch in batches
        )
        return self.rewrite(run, kept, lambda: state)

    def _header_for(self, old: Sequence[SegmentInfo]) -> SegmentHeader:
        """The header of the segment that replaces ``old``."""
        return replace(
            old[0].segment.header,
            created_ms=self._clock.wall_ms(),
            generation=max(info.generation for info in old) + 1,
        )

    def _mark(self, last: SegmentInfo, term: Term, byte_position: int, state: CleanState) -> Mark:
        last_index = Index(last.next_index - 1)
        return Mark(
            last_index,
            byte_position,
            last.next_offset,
            term,
            last.last_timestamp_ms,
            last_index,
            # All records may be deleted, and the start of a log must not be after its end.
            Offset(min(self._log.start_offset, last.next_offset)),
            state.cleaned_to,
            state.horizon.offset,
            state.horizon.since_ms,
        )


def joinable_runs(
    log: Log, segments: Sequence[SegmentInfo], segment_bytes: int, limits: Retention
) -> list[Sequence[SegmentInfo]]:
    """The runs of small ones among the consecutive ``segments`` that are worth joining, as far as
    that does not delay their deletion by ``limits``."""
    if limits.bytes is not None:
        segment_bytes = min(segment_bytes, limits.bytes // ROLLS_PER_LIMIT)
    sizes = [info.size_bytes - DATA_START for info in segments]
    counts = (0 if limits.records is None else _records_in(log, info) for info in segments)
    before = [0, *accumulate(counts)]

    def fits(first: int, last: int) -> bool:
        records = before[last + 1] - before[first]
        return is_within_retention(segments[first], segments[last], records, limits)

    return [segments[begin:end] for begin, end in runs_to_join(sizes, segment_bytes, fits)]


def _records_in(log: Log, info: SegmentInfo) -> int:
    """At least the number of records. A limit of records can keep any number of segments that
    have lost most of theirs, so those are counted."""
    offsets = range(max(info.base_offset, log.start_offset), info.next_offset)
    if offsets and info.generation and info.size_bytes <= _READ_BYTES:
        with suppress(OffsetOutOfRange, IndexOutOfRange):  # retention has deleted it
            return read_offsets(log, offsets, lambda _: False).records
    return len(offsets)


def _check_place(info: SegmentInfo, index: int, offset: int, found: int) -> None:
    """Raise Corrupt unless the records before batch ``index`` end at ``offset``."""
    if found != offset:
        raise Corrupt(info.path, DATA_START, f"offset {offset} at batch {index}", str(found))
