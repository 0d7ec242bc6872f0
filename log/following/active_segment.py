"""The active segment of another process, up to the mark that tells how far it is durable."""

from collections.abc import Sequence

from quorumlog._base.ports import Disk, File
from quorumlog.log.format.batch import BatchHeader
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.scan import Scan, sample_headers
from quorumlog.log.segments.segment import Segment, first_mark, header_at_mark, mark_behind
from quorumlog.log.segments.segment_header import SegmentHeader, read_header
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Index, Offset


class ActiveSegment:
    """The segment to which the writer appends, up to the mark that was read last."""

    def __init__(self, path: str, file: File, header: SegmentHeader, interval_bytes: int) -> None:
        """Reads all headers before the mark. Keeps ``file`` open.

        Raises:
            Corrupt: there is no valid mark, or a header before it is damaged.
        """
        self.path = path
        self.file = file
        self.header = header
        self._interval_bytes = interval_bytes
        self._marks = MarkPages()
        self.segment = Segment.new(path, header, SparseIndex(interval_bytes))
        self.mark = first_mark(header, Index(0), Offset(0))
        self._outdated_mark: Mark | None = None
        """The mark in the file, if :meth:`pass_mark` has found batches after it."""
        mark = self.load_mark()
        self.extend(mark, self.headers_until(mark))

    def load_mark(self) -> Mark:
        """The present mark. If it cannot be read, the last one."""
        mark = self._marks.load(self.file)
        return self.mark if mark is None or mark == self._outdated_mark else mark

    def pass_mark(self) -> None:
        """Advance to the last intact batch, as the next open of the log will. For a log without a
        writer, whose mark is one flush behind after a power failure."""
        mark = self.mark
        for byte_position, header in Scan(self.file, mark.byte_position, header_at_mark(mark)):
            mark = mark_behind(mark, header, byte_position + header.size_bytes, is_closed=False)
        if mark != self.mark:
            # A writer that was killed may not have synced them. A read-only medium may refuse.
            with IgnoredOSErrors():
                self.file.sync()
            self._outdated_mark = self.mark
            self.extend(mark, self.headers_until(mark))

    def is_ended(self) -> bool:
        """Whether the writer may have moved to another file: this one is sealed, closed, or was
        empty."""
        return (
            self.file.size_bytes() <= self.mark.byte_position
            or self.mark.index < self.segment.first_index
        )

    def is_current(self, disk: Disk) -> bool:
        """Whether the file with this name is still this one. The writer may replace an empty
        segment."""
        return read_header(disk, self.path) == self.header

    def headers_until(self, mark: Mark) -> list[tuple[int, BatchHeader]]:
        """Byte positions and headers of some batches between the last mark and ``mark``, for
        ``extend``."""
        before = self.mark
        return list(
            sample_headers(
                self.file,
                self.path,
                before.byte_position,
                before.index + 1,
                mark.index,
                mark.term,
                self._interval_bytes,
            )
        )

    def extend(self, mark: Mark, added: Sequence[tuple[int, BatchHeader]]) -> None:
        """Advance to ``mark``. ``added`` comes from ``headers_until``. The caller locks out
        readers."""
        self.segment.grow(mark.byte_position, added)
        self.mark = mark
