"""Access to the bytes of an open log's segments, so that damaged ones can be written again.

A segment is examined in *stretches*, the parts between two entries of its sparse index. The entries
tell which batches a stretch must have, whatever its bytes are. So the cost of a repair does not
depend on the size of the segment.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import pairwise

from quorumlog._base.ports import File
from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.format.batch import BatchHeader
from quorumlog.log.memory.pending import AppendWork
from quorumlog.log.memory.state import LogState
from quorumlog.log.reading.lookup import Lookup
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.index_files import seal_of, write_index
from quorumlog.log.segments.mark import MARKS_START, MarkPages
from quorumlog.log.segments.segment import Segment
from quorumlog.log.segments.segment_files import SegmentFiles
from quorumlog.log.segments.segment_header import SegmentHeader, read_header
from quorumlog.log.segments.sparse_index import Entry, SparseIndex
from quorumlog.log.writing.flusher import Flusher
from quorumlog.log.writing.segment_maintenance import SegmentMaintenance
from quorumlog.log.writing.writer import SegmentWriter
from quorumlog.types import Buffer


class Changing(Exception):
    """The log is changing the segment, or has changed it. Examine it again."""


@dataclass(frozen=True, slots=True)
class Stretch:
    """The batches from ``first`` up to ``behind``. At the end of a segment, ``behind`` has the term
    and the time of the last batch."""

    first: Entry
    behind: Entry


@dataclass(frozen=True, slots=True)
class WrittenSegment:
    """The written part of a segment at one moment.

    Attributes:
        cleaned_to: it is compacted by all keys before this offset. 0: not compacted.
        has_partial_index: its index stays partial until the log is opened again.
    """

    segment: Segment
    stretches: list[Stretch]
    cleaned_to: int
    has_partial_index: bool
    truncations: int

    @property
    def path(self) -> str:
        return self.segment.path


class Patcher:
    """Describes segments, and overwrites bytes in them. Any thread may call it. All methods block,
    and raise LogFenced or Closed if the log is."""

    def __init__(
        self,
        state: LogState,
        files: SegmentFiles,
        lookup: Lookup,
        flusher: Flusher,
        writer: SegmentWriter,
        maintenance: SegmentMaintenance,
    ) -> None:
        self._state = state
        self._layout = state.layout
        self._files = files
        self._lookup = lookup
        self._flusher = flusher
        self._writer = writer
        self._maintenance = maintenance

    def segment_named(self, path: str) -> Segment | None:
        """None: the log does not have it any more. Reads no disk."""
        return next((each for each in self._layout.segments if each.path == path), None)

    def segment_with(self, index: int) -> Segment:
        """The segment of batch ``index``. Reads no disk. Raises Changing if it is gone."""
        with self._state.lock:
            number = self._layout.segment_of_index(index)
            if number < 0:
                raise Changing
            return self._layout.segments[number]

    def cleaned_to(self, index: int) -> int:
        """The segment of batch ``index`` is compacted by all keys before this offset. Raises as
        :meth:`describe`."""
        segment = self.segment_with(index)
        if not self._lookup.load(segment):
            raise Changing
        return 0 if segment.mark is None else segment.mark.cleaned_to

    def extent_of(self, segment: Segment) -> tuple[range, range]:
        """The indexes and the offsets of a segment that may be unreadable. If its neighbours are
        too, the offsets include theirs. Raises Changing."""
        layout = self._layout
        with self._state.lock:
            if not layout.holds([segment]):
                raise Changing
            segments, number = layout.segments, layout.segment_of_index(segment.first_index)
            indexes = range(segment.first_index, layout.last_index_of(number) + 1)
            start, end = self._state.start_offset, layout.end_offset
        before = next(filter(self._is_readable, reversed(segments[:number])), None)
        behind = next(filter(self._is_readable, segments[number + 1 :]), None)
        if before is not None and before.mark is not None:
            start = before.mark.next_offset
        return indexes, range(start, end if behind is None else behind.base_offset)

    def _is_readable(self, segment: Segment) -> bool:
        try:
            return self._lookup.load(segment)
        except StorageError:
            return False

    def describe(self, segment: Segment) -> WrittenSegment:
        """Raises Changing, StorageError, and Corrupt if the file is missing or has no header."""
        layout, writer = self._layout, self._writer
        with self._exclusive(segment), self._state.lock:
            truncations, sparse = layout.truncations, segment.index
            last_index = layout.last_index_of(layout.segment_of_index(segment.first_index))
            behind = None
            if writer.path == segment.path:
                last, end = writer.last, writer.written_bytes
                behind = Entry(last.next_index, end, last.next_offset, last.timestamp_ms, last.term)
            is_partial = sparse is not None and sparse.is_partial
            entries = [] if sparse is None else list(sparse.entries())
        if sparse is None:
            entries = list(self._stored_index(segment, last_index).entries())
        behind = behind or _end_of_sealed(segment, last_index)
        written = [each for each in entries if each.index < behind.index]
        stretches = [Stretch(*pair) for pair in pairwise([*written, behind])]
        cleaned_to = 0 if segment.mark is None else segment.mark.cleaned_to
        return WrittenSegment(segment, stretches, cleaned_to, is_partial, truncations)

    @contextmanager
    def reading(self, written: WrittenSegment) -> Iterator[tuple[File, SegmentCipher | None]]:
        """The file at the segment's path, with its cipher. Raises Changing at the end if what was
        read may not belong to ``written``. Also raises as :meth:`describe`, KeyMissing and
        WrongKey."""
        opened = self._lookup.acquire(written.segment)
        if opened is None:
            raise Changing
        with opened:
            yield opened.file, opened.cipher
        self._check_unchanged(written)

    def overwrite(self, written: WrittenSegment, byte_position: int, data: Buffer) -> None:
        """Write ``data`` over damaged bytes, durably. A crash leaves them damaged, and the others
        unchanged.

        Raises:
            Changing: nothing was written.
            OSError: the bytes are still damaged.
        """
        with self._exclusive(written.segment):
            self._check_unchanged(written)
            self._write(written.path, byte_position, data)
            self._files.forget(written.path)  # with an index that was built around the damage

    def bridge(self, written: WrittenSegment, header: BatchHeader, byte_position: int) -> None:
        """Give the batch after a hole an entry in the sparse index. Otherwise a reader would have
        to walk through the hole to find it. Raises as :meth:`describe`."""
        segment, layout = written.segment, self._layout
        with self._exclusive(segment):
            with self._state.lock:
                if layout.truncations != written.truncations:
                    raise Changing
                if segment.index is not None:
                    segment.index.insert(header, byte_position)
                    return
                last_index = layout.last_index_of(layout.segment_of_index(segment.first_index))
            index = self._stored_index(segment, last_index).until(last_index + 1)
            if not index.is_partial and index.insert(header, byte_position):
                with IgnoredOSErrors():
                    seal = seal_of(segment.header, last_index, segment.end)
                    write_index(self._files.disk, segment.path, index, seal)
                self._files.forget(segment.path)

    def stored_header(self, segment: Segment) -> SegmentHeader:
        """The header in the file at the path of the segment.

        Raises:
            Corrupt, Changing, OSError: FileNotFoundError if the file is gone.
        """
        with self._exclusive(segment):
            return read_header(self._files.disk, segment.path)

    def is_unchanged(self, written: WrittenSegment) -> bool:
        """Whether the log still has these bytes in that file. It may be closed. Reads no disk."""
        with self._state.lock:
            layout = self._layout
            return layout.truncations == written.truncations and layout.holds([written.segment])

    def overwrite_header(self, segment: Segment, header: SegmentHeader) -> None:
        """As :meth:`overwrite`, for the page with the header of the segment."""
        with self._exclusive(segment):
            self._write(segment.path, 0, header.encode().ljust(MARKS_START, b"\0"))

    def restore_mark(self, segment: Segment) -> bool:
        """Write the mark of a segment again, if both of its copies are damaged and the log still
        knows it. Returns whether it has. Raises as :meth:`overwrite`."""
        disk = self._files.disk
        with self._exclusive(segment), closing(disk.open(segment.path)) as file:
            marks = MarkPages()
            if marks.load(file) is not None:
                return False
            if segment.path == self._writer.path:
                self._flusher.store_mark()
                return True
            if segment.mark is None:
                return False
            marks.store(file, segment.mark)
            file.sync()
            return True

    @contextmanager
    def _exclusive(self, segment: Segment) -> Iterator[None]:
        """During the block, the file of ``segment`` exists, and neither a flush nor a compaction
        changes it. Raises Changing if that cannot be had now."""
        layout = self._layout
        with self._maintenance.without_changes() as is_quiet, self._flusher.paused():
            with self._state.lock:
                is_made = all(
                    isinstance(work, AppendWork) or work.next_index > segment.first_index
                    for work in (*layout.taken, *layout.pending)
                )
                is_settled = is_made and layout.last_kept() is None
                if not (is_quiet and is_settled and layout.holds([segment])):
                    raise Changing
            yield

    def _write(self, path: str, byte_position: int, data: Buffer) -> None:
        with closing(self._files.disk.open(path)) as file:
            file.write_at(byte_position, [data])
            try:
                file.sync()
            except OSError as error:
                if path == self._writer.path:
                    # The kernel may have dropped unsynced batches too, and reports that only once.
                    raise self._state.fence(f"an fdatasync failed: {error}") from error
                raise

    def _stored_index(self, segment: Segment, last_index: int) -> SparseIndex:
        opened = self._lookup.acquire(segment)
        if opened is None:
            raise Changing
        with opened:
            return self._files.index_of(opened, last_index)

    def _check_unchanged(self, written: WrittenSegment) -> None:
        self._state.check_usable()
        if not self.is_unchanged(written):
            raise Changing


def _end_of_sealed(segment: Segment, last_index: int) -> Entry:
    mark = segment.mark
    if mark is None or mark.index != last_index:
        raise Corrupt(segment.path, MARKS_START, f"a mark after batch {last_index}", "none")
    return Entry(last_index + 1, mark.byte_position, mark.next_offset, mark.timestamp_ms, mark.term)
