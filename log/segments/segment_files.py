"""Open segment files for reading, and the indexes of sealed segments. Both caches are limited.

An index needs a thousand times the memory of a file descriptor. So the cache of open files is
large, and only the files that were read last keep their index and the byte positions where reads
ended.
"""

from itertools import islice
from threading import RLock
from types import TracebackType
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt, DiskFull, StorageError
from quorumlog.log.format.batch import HEADER_SIZE, BatchHeader
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import (
    IgnoredOSErrors,
    Unreadable,
    is_damage,
    is_interruption,
    lacks_descriptor,
    shortage_of,
)
from quorumlog.log.segments.index_files import (
    IndexDamaged,
    build_index,
    load_index,
    seal_of,
    write_index,
)
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import positions_path_of
from quorumlog.log.segments.scan import header_at
from quorumlog.log.segments.segment import DATA_START, Segment, header_before
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header
from quorumlog.log.segments.sparse_index import Entry, Seal, SparseIndex

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_MAX_WARM: Final = 32
"""Number of segments that keep their index, and the byte positions where reads ended, in memory."""

_MAX_HINTS: Final = 256


class SegmentChanged(Exception):
    """The file is missing, or has another generation than the segment. Repeat the lookup."""


class OpenSegment:
    """A file that is open for reading. Use it with ``with``, which returns it to the cache.

    It is closed when the cache has dropped it and it has no readers. So it stays readable after the
    segment was removed or replaced.

    Attributes:
        file: the open file.
        header: the header in the file.
        positions: its position file, once a read has needed that.
        by_index, by_offset: the byte positions where reads ended, by the next index and the next
            offset. A sequential read needs no search. They are cleared when the log is truncated.
        index: the sparse index while it is in memory. It is dropped, together with the hints, after
            other segments were used.
    """

    __slots__ = (
        "_cipher",
        "_files",
        "by_index",
        "by_offset",
        "file",
        "header",
        "index",
        "is_dropped",
        "is_pinned",
        "path",
        "positions",
        "readers",
    )

    def __init__(self, files: "SegmentFiles", path: str, file: File, header: SegmentHeader) -> None:
        self._files = files
        self.path = path
        self.file = file
        self.header = header
        self.positions: File | None = None
        self.by_index: dict[int, Entry] = {}
        self.by_offset: dict[int, Entry] = {}
        self.index: SparseIndex | None = None
        self.readers = 1
        self.is_dropped = False
        self.is_pinned = False
        self._cipher: SegmentCipher | None = None

    @property
    def cipher(self) -> SegmentCipher | None:
        """The cipher of its batches, or None if they are not encrypted.

        Created when bodies are first read, because headers, lookups and maintenance need no key.

        Raises:
            KeyMissing, WrongKey
        """
        if self._cipher is None and self.header.key is not None:
            self._cipher = SegmentCipher.open(self._files.keys, self.header, self.path)
        return self._cipher

    def remember(self, entry: Entry) -> None:
        """Store that the next batch may be at ``entry``. Only its index, offset and byte position
        are used."""
        if not self.by_index:
            self._files.keep_warm(self)
        elif len(self.by_index) >= _MAX_HINTS:
            self.forget_hints()
        self.by_index[entry.index] = entry
        self.by_offset[entry.base_offset] = entry

    def forget_hints(self) -> None:
        # New dicts, because a reader may be using the old ones.
        self.by_index, self.by_offset = {}, {}

    def close_files(self) -> None:
        if self.positions is not None:
            self.positions.close()
        self.file.close()

    def __enter__(self) -> "OpenSegment":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Convert an error of the disk in the block to StorageError."""
        self._files.release(self)
        if isinstance(error, OSError):
            raise unreadable(self.path, error) from error


class SegmentFiles:
    """A cache of open segment files for any number of threads.

    At most ``limit`` unused files stay open, and none if the disk has no spare handles. A node may
    have as many partitions as half of its file descriptors, and each of them has such a cache.
    """

    def __init__(
        self,
        disk: Disk,
        limit: int,
        index_interval_bytes: int,
        keys: "KeyRing | None" = None,
        index_damaged: IndexDamaged | None = None,
    ) -> None:
        """With ``index_damaged``, a damaged batch does not hide the others of its segment."""
        self.index_damaged = index_damaged
        self.disk = disk
        self.keys = keys
        self._limit = limit
        self._interval_bytes = index_interval_bytes
        # Reentrant, because the garbage collector may end a dropped read, and so call ``release``,
        # in the thread that holds it.
        self._lock = RLock()
        self._opened: dict[str, OpenSegment] = {}
        """In the order of use, as ``_warm``."""
        self._warm: dict[OpenSegment, None] = {}
        """The files of ``_opened`` with an index or hints in memory."""
        self._is_closed = False
        self.indexes_rebuilt = 0

    def acquire(self, segment: Segment) -> OpenSegment:
        """The open file of the segment. If ``segment`` is not loaded, it is loaded from the file.

        The file stays open until it is released at the end of its ``with`` block, even if it is
        removed in the meantime.

        Raises:
            SegmentChanged: see there.
            Corrupt: the file does not contain the segment of its name.
            StorageError: the file cannot be read.
        """
        with self._lock:
            opened = self._opened.pop(segment.path, None)
            if opened is not None:
                self._opened[segment.path] = opened
                if opened in self._warm:
                    del self._warm[opened]
                    self._warm[opened] = None
                if _is_of(segment, opened.header):
                    opened.readers += 1
                    if segment.is_loaded:
                        return opened
                else:
                    opened = None
        if opened is None:
            opened = self._open(segment)
        if not segment.is_loaded:
            try:
                self._load(segment, opened)
            except BaseException as error:
                opened.__exit__(type(error), error, None)
                raise
        return opened

    def if_open(self, segment: Segment) -> OpenSegment | None:
        """The file of the segment if it is open, without a lock. It may be closed at any time."""
        opened = self._opened.get(segment.path)
        return opened if opened is not None and _is_of(segment, opened.header) else None

    def load(self, segment: Segment) -> Segment:
        """Load ``segment`` if necessary, and return it. Errors as ``acquire``."""
        if not segment.is_loaded:
            with self.acquire(segment):
                pass
        return segment

    def index_of(self, opened: OpenSegment, last_index: int) -> SparseIndex:
        """The sparse index of a sealed segment whose last batch is ``last_index``.

        It is loaded from its file. If the file is missing, damaged or outdated, index and file are
        rebuilt.

        Raises:
            Corrupt: the segment itself is damaged.
            OSError: the segment cannot be read.
        """
        index = opened.index
        if index is None:
            index = opened.index = self._load_index(opened, last_index)
            self.keep_warm(opened)
        return index

    def first_of(self, file: File, path: str, header: SegmentHeader) -> BatchHeader:
        """The header of the first batch of a segment. If damage is tolerated, the term and the time
        of a destroyed one are those of the batch before it."""
        try:
            return first_batch_header(file, path, header.first_index)
        except (Corrupt, OSError) as error:
            if self.index_damaged is None or not is_damage(error):
                raise
            return header_before(header)

    def open_positions(self, opened: OpenSegment) -> File:
        """Open the position file of an acquired segment, to be closed with it. Raises OSError."""
        file = self.disk.open_readonly(positions_path_of(opened.path))
        with self._lock:
            kept = opened.positions = opened.positions or file
            evicted = self._over_limit()
        if kept is not file:
            file.close()
        for each in evicted:
            self._drop(each)
        return kept

    def keep_warm(self, opened: OpenSegment) -> None:
        """Allow ``opened`` to keep its index and hints. The least recently used file may lose its
        own."""
        with self._lock:
            if opened.is_dropped:
                return
            self._warm.pop(opened, None)
            self._warm[opened] = None
            if len(self._warm) > _MAX_WARM:
                coldest = next(iter(self._warm))
                del self._warm[coldest]
                coldest.index = None
                coldest.forget_hints()

    def release(self, opened: OpenSegment) -> None:
        with self._lock:
            opened.readers -= 1
            is_last = opened.is_dropped and not opened.readers
        if is_last:
            opened.close_files()

    def adopt(self, segment: Segment, file: File) -> OpenSegment:
        """From now on, read ``segment`` from ``file``, which will be renamed to its path.

        The file stays open until it has that name. Then call ``unpin`` with the returned object.
        """
        opened = OpenSegment(self, segment.path, file, segment.header)
        opened.readers = 0
        opened.is_pinned = True
        with self._lock:
            before = self._opened.pop(segment.path, None)
            self._opened[segment.path] = opened
        if before is not None:
            self._drop(before)
        return opened

    def unpin(self, opened: OpenSegment) -> None:
        with self._lock:
            opened.is_pinned = False
            evicted = self._over_limit()
        for each in evicted:
            self._drop(each)

    def forget(self, path: str) -> None:
        """Drop the handle and the index of a segment that is removed or truncated."""
        with self._lock:
            opened = self._opened.pop(path, None)
        if opened is not None:
            self._drop(opened)

    def close_idle(self) -> None:
        """Close the files that nobody reads at the moment."""
        with self._lock:
            idle = [path for path, each in self._opened.items() if not each.is_pinned]
            dropped = [self._opened.pop(path) for path in idle]
        for each in dropped:
            self._drop(each)

    def forget_hints(self) -> None:
        """Forget where reads ended, because after a truncation other batches may be there."""
        with self._lock:
            for opened in self._opened.values():
                opened.forget_hints()

    def close(self) -> None:
        """Close all files without readers now, and the others when their readers finish."""
        with self._lock:
            self._is_closed = True
            dropped = list(self._opened.values())
            self._opened.clear()
        for opened in dropped:
            self._drop(opened)

    def _open(self, segment: Segment) -> OpenSegment:
        """Open the file without holding the lock, and add it to the cache."""
        path = segment.path
        try:
            file = self.disk.open_readonly(path)
        except FileNotFoundError as error:
            raise SegmentChanged(path) from error
        except OSError as error:
            raise unreadable(path, error) from error
        try:
            header = _identify(segment, file)
        except OSError as error:
            file.close()
            raise unreadable(path, error) from error
        except BaseException:
            file.close()
            raise
        opened = OpenSegment(self, path, file, header)
        with self._lock:
            before = self._opened.get(path)
            is_old = before is not None and before.header.generation > header.generation
            if is_old or self._is_closed:
                # The file in the cache will soon have this path. This one is only for the present
                # caller.
                opened.is_dropped = True
                return opened
            self._opened.pop(path, None)
            self._opened[path] = opened
            evicted = [] if before is None else [before]
            evicted += self._over_limit()
        for each in evicted:
            self._drop(each)
        return opened

    def _over_limit(self) -> list[OpenSegment]:
        """Remove the least recently used files over the limit from the cache. The caller holds the
        lock, and drops the files after releasing it."""
        limit = self._limit if self.disk.has_spare_handles() else 0
        count = len(self._opened) - limit
        if count <= 0:
            return []
        idle = (path for path, each in self._opened.items() if not each.is_pinned)
        return [self._opened.pop(path) for path in list(islice(idle, count))]

    def _load(self, segment: Segment, opened: OpenSegment) -> None:
        """Load a sealed segment."""
        file = opened.file
        mark = MarkPages().load(file)
        first = self.first_of(file, segment.path, opened.header)
        end = file.size_bytes()
        with self._lock:
            # Only once, because afterwards the owner may truncate it.
            if not segment.is_loaded:
                segment.load(opened.header, mark, first, end)

    def _drop(self, opened: OpenSegment) -> None:
        with self._lock:
            opened.is_dropped = True
            self._warm.pop(opened, None)
            is_idle = not opened.readers
        if is_idle:
            opened.close_files()

    def _load_index(self, opened: OpenSegment, last_index: int) -> SparseIndex:
        seal = seal_of(opened.header, last_index, opened.file.size_bytes())
        index = load_index(self.disk, opened.path, seal, self._interval_bytes)
        if index is None:
            index = self._rebuild(opened, seal)
            with IgnoredOSErrors():
                write_index(self.disk, opened.path, index, seal)
            self.indexes_rebuilt += 1
        return index

    def _rebuild(self, opened: OpenSegment, seal: Seal) -> SparseIndex:
        try:
            index, end = build_index(
                opened.file, opened.path, seal.first_index, seal.last_index, self._interval_bytes
            )
        except (Corrupt, OSError) as error:
            if self.index_damaged is None or not is_damage(error):
                raise
            mark = MarkPages().load(opened.file)
            if mark is None or mark.index != seal.last_index:
                raise
            return self.index_damaged(opened.file, opened.header, mark, self._interval_bytes)
        if end != seal.end:
            raise Corrupt(opened.path, end, "the end of the file", f"{seal.end - end} more bytes")
        return index


def unreadable(path: str, error: OSError) -> StorageError:
    if is_interruption(error):
        raise error
    if lacks_descriptor(error):
        return DiskFull(f"{path} cannot be read: {shortage_of(error)}")
    failure = Unreadable(f"{path} cannot be read ({error.strerror or error}): check the disk")
    failure.file = path
    return failure


def first_batch_header(file: File, path: str, first_index: int) -> BatchHeader:
    """The header of the first batch. Raises Corrupt."""
    return header_at(file.read_at(DATA_START, HEADER_SIZE), 0, path, DATA_START, first_index)


def _is_of(segment: Segment, header: SegmentHeader) -> bool:
    if not segment.is_loaded:
        return True
    known = segment.header
    return header is known or (
        header.generation == known.generation
        and header.created_ms == known.created_ms
        and header.key == known.key
    )


def _identify(segment: Segment, file: File) -> SegmentHeader:
    header = decode_segment_header(file.read_at(0, HEADER_BYTES), segment.path)
    if header.first_index != segment.first_index:
        raise Corrupt(
            segment.path, 8, f"first index {segment.first_index}", str(header.first_index)
        )
    if not _is_of(segment, header):
        raise SegmentChanged(segment.path)
    return header
