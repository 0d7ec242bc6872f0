"""A segment file: a header page, two pages of marks, then batches one after the other.

======  ==============================================================================
byte    what
======  ==============================================================================
0       the header (:mod:`quorumlog.log.segments.segment_header`); the rest of its page is zero
4096    the two slots of the mark (:mod:`quorumlog.log.segments.mark`), each in its own page
12288   the first batch (:mod:`quorumlog.log.format.batch`)
======  ==============================================================================

The file is preallocated with zeros. A sealed segment, which is one with a later segment, ends with
its last batch.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk, File
from quorumlog.errors import InvariantViolation
from quorumlog.log.format.batch import BatchHeader
from quorumlog.log.segments.disk_errors import is_full
from quorumlog.log.segments.mark import MARKS_END, Mark, MarkPages
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Index, Offset, Term

DATA_START: Final = MARKS_END
"""The byte position of the first batch."""

PREALLOCATION_STEP_BYTES: Final = 64 * 1024
"""Space for batches in a new segment file. The file grows in larger steps."""

RESERVED_BYTES: Final = DATA_START + PREALLOCATION_STEP_BYTES
"""Size of a new segment file."""

MIN_LOCATED_BYTES: Final = 32 * 1024
"""The active segment gets rows in its position file when this much of it has none."""


class Located(NamedTuple):
    """The batches of a segment that have rows in its position file (``positions/file.py``).

    Attributes:
        next_index, end: the index and the byte position after them.
        seed: ties the checksums of the rows to the segment.
    """

    offsets: range
    next_index: int
    end: int
    seed: int


class Segment:
    """The state of a segment in memory, whether its file exists yet or not.

    Of a segment that was sealed before the log was opened, only the file name is known at first.
    :class:`quorumlog.log.segments.segment_files.SegmentFiles` loads the rest.

    Attributes:
        path: path of its file.
        first_index: index of its first batch, as in the file name.
        mark: the mark when the segment was loaded or sealed. None: there is no valid one.
        end: byte position after the last batch. 0 until the segment is loaded.
        known_base_offset: ``base_offset``, or 0 until it is loaded. A search by this is fast.
        first_term: term of its first batch, or None.
        first_timestamp_ms: timestamp of its first batch, or None.
        key_id: name of the key with which it is encrypted, or None.
        index: its sparse index. None if it can be loaded from its file. After the segment is
            sealed, the index is replaced but never changed.
        is_sealed: a later segment is on disk, so nothing is appended to this one.
        located: what its position file covers. None: not known yet.
    """

    __slots__ = (
        "_header",
        "end",
        "first_index",
        "first_term",
        "first_timestamp_ms",
        "index",
        "is_sealed",
        "key_id",
        "known_base_offset",
        "located",
        "mark",
        "path",
    )

    def __init__(self, path: str, first_index: Index) -> None:
        self.path = path
        self.first_index = first_index
        self._header: SegmentHeader | None = None
        self.mark: Mark | None = None
        self.end = self.known_base_offset = 0
        self.first_term: Term | None = None
        self.first_timestamp_ms: int | None = None
        self.key_id: str | None = None
        self.index: SparseIndex | None = None
        self.is_sealed = False
        self.located: Located | None = None

    @staticmethod
    def new(path: str, header: SegmentHeader, index: SparseIndex) -> "Segment":
        """A segment without batches."""
        segment = Segment(path, header.first_index)
        segment.load(header, None, None, DATA_START)
        segment.index = index
        return segment

    def load(
        self, header: SegmentHeader, mark: Mark | None, first: BatchHeader | None, end: int
    ) -> None:
        """Set the contents of its file. ``first`` is the header of its first batch."""
        self.mark = mark
        self.end = end
        self.known_base_offset = header.base_offset
        self.key_id = None if header.key is None else header.key.key_id
        if first is not None:
            self.first_term = first.term
            self.first_timestamp_ms = first.timestamp_ms
        # Set last, because it tells threads without the lock that the rest is loaded.
        self._header = header

    def grow(self, end: int, added: Sequence[tuple[int, BatchHeader]]) -> None:
        """Another process has written its file up to ``end``. ``added`` has byte positions and
        headers of some of the new batches."""
        for byte_position, header in added:
            self.note_batch(header, byte_position)
        self.end = end

    def note_batch(self, header: BatchHeader, byte_position: int) -> None:
        """Note a new batch, which may be the first one, or need an entry in the index."""
        if self.first_term is None:
            self.first_term, self.first_timestamp_ms = header.term, header.timestamp_ms
        if self.index is not None:
            self.index.add(header, byte_position)

    def cut(self, end: int) -> None:
        """The batches from the byte position ``end`` on are removed."""
        self.end = end
        if end == DATA_START:
            self.first_term = self.first_timestamp_ms = None

    def cut_index(self, from_index: int) -> None:
        """Drop the entries of the index from batch ``from_index`` on."""
        if self.index is not None:
            self.index = self.index.until(from_index)

    def seal(self) -> None:
        """A later segment is on disk. The index is loaded from its file from now on."""
        self.index, self.is_sealed = None, True

    def unseal(self, index: SparseIndex) -> None:
        """A truncation has made it the last segment, which keeps its ``index`` in memory."""
        self.is_sealed, self.index = False, index

    def mark_stored(self, mark: Mark) -> None:
        """Its file, which is complete, has ``mark`` now."""
        self.mark = mark

    @property
    def is_loaded(self) -> bool:
        return self._header is not None

    @property
    def header(self) -> SegmentHeader:
        if self._header is None:
            raise InvariantViolation(f"{self.path} is not loaded")
        return self._header

    @property
    def base_offset(self) -> Offset:
        return self.header.base_offset


def reserve_segment(disk: Disk, path: str) -> File:
    """Create an empty segment file without a header, with reserved space if the disk has any. Not
    durable."""
    file = disk.open(path, create=True)
    try:
        file.truncate(0)
        try:
            file.allocate(RESERVED_BYTES)
        except OSError as error:
            if not is_full(error):
                raise
            # On a full disk, the command that frees space may need this file.
            file.truncate(0)
            file.allocate(DATA_START)
    except BaseException:
        file.close()
        raise
    return file


def first_mark(header: SegmentHeader, commit_floor: Index, start_offset: Offset) -> Mark:
    """The mark of a segment without batches."""
    return Mark(
        Index(header.first_index - 1),
        DATA_START,
        header.base_offset,
        header.prev_term,
        header.prev_timestamp_ms,
        commit_floor,
        start_offset,
    )


def write_first_pages(
    file: File, header: SegmentHeader, mark: Mark, sync: Callable[[], None]
) -> MarkPages:
    """Write the first mark and then the header of a new segment, with a ``sync`` after each.

    Because of this order, a segment with a valid header has a mark.
    """
    marks = MarkPages()
    marks.store(file, mark)
    sync()
    file.write_at(0, [header.encode()])
    sync()
    return marks


def header_before(header: SegmentHeader) -> BatchHeader:
    """A placeholder for the batch before a segment."""
    return placeholder_header(
        Index(header.first_index - 1),
        header.base_offset,
        header.prev_term,
        header.prev_timestamp_ms,
    )


def header_at_mark(mark: Mark) -> BatchHeader:
    """A placeholder for the last batch before the mark."""
    return placeholder_header(mark.index, mark.next_offset, mark.term, mark.timestamp_ms)


def mark_behind(mark: Mark, last: BatchHeader, byte_position: int, *, is_closed: bool) -> Mark:
    """``mark`` for a segment whose ``last`` batch ends at ``byte_position``."""
    return replace(
        mark,
        index=Index(last.next_index - 1),
        byte_position=byte_position,
        next_offset=last.next_offset,
        term=last.term,
        timestamp_ms=last.timestamp_ms,
        is_closed=is_closed,
    )


def placeholder_header(
    index: Index, next_offset: Offset, term: Term, timestamp_ms: int
) -> BatchHeader:
    """A header with the known fields of a batch: index, term, timestamp, and the offset after
    it."""
    return BatchHeader(
        body_crc=0,
        body_length=0,
        record_count=0,
        index=index,
        term=term,
        base_offset=next_offset,
        timestamp_ms=timestamp_ms,
    )
