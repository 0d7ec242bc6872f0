"""Reads a log that another process writes. Locks and writes nothing.

It serves programs that follow an embedded log, and a node that reads the files of a replica, as
for a backup. A *follower* here is such a reader, and not a follower of Raft.

The last segment is the active one, to which the writer appends. Its mark tells how far the
log is on stable storage. A follower reads only up to there. So it never returns a torn tail (a
batch that is half written), or records that the writer may still roll back. If the log is known to
have no writer, the intact batches after the mark count too.

The segments are found by listing the directory. It is listed again when a file turns out to be
missing or replaced (deletion, compaction), and when a new read begins and the modification time of
the directory has changed. Sealed segments are read as by their writer. The sparse index of the last
segment is built here, from the headers between one mark and the next.

The last batches of a node's replica may be only in the journal of the node. A follower with a
:class:`~quorumlog.log.replica.following.JournalFollower` keeps them in memory, as its tail.
Not all durable batches of a replica are committed: its readers stop at the commit floor.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from threading import Lock
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Corrupt, IncompleteLog, StorageError, UnusableDirectory
from quorumlog.log.config import LogConfig
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.following.active_segment import ActiveSegment
from quorumlog.log.following.read_only import ReadOnlyDisk
from quorumlog.log.format.batch import Batch
from quorumlog.log.memory.layout import Layout
from quorumlog.log.memory.state import LogState
from quorumlog.log.memory.tail import Tail
from quorumlog.log.opening.completeness import (
    check_compacted,
    check_no_lone_index,
    check_own_index,
    check_reach,
    check_sealed,
    check_segment,
    check_start,
    end_behind,
)
from quorumlog.log.opening.interrupted_operations import has_header, pending_compactions
from quorumlog.log.opening.segment_list import Listed, load_list
from quorumlog.log.ownership import is_member
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.log.reading.view import STREAM_BYTES
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.paths import first_indexes_of, index_path_of, segment_paths
from quorumlog.log.segments.segment import Segment, header_at_mark
from quorumlog.log.segments.segment_files import (
    OpenSegment,
    SegmentChanged,
    SegmentFiles,
    unreadable,
)
from quorumlog.log.segments.segment_header import HEADER_BYTES, decode_segment_header, read_header
from quorumlog.types import Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.filtering.scanner import Scanned
    from quorumlog.log.segments.key_ring import KeyRing

T = TypeVar("T")

_MAX_ATTEMPTS: Final = 100
"""A listing is repeated at most this often because files disappeared."""

_MAX_HANDLES: Final = 16
"""Few, because an open file keeps its disk space, and a follower notices deletions late."""


class JournaledBatches(Protocol):
    """The batches of a replica in the journal of its node.
    :class:`~quorumlog.log.replica.following.JournalFollower` implements and explains these
    methods."""

    def refresh(self) -> bool: ...

    def batches_after(self, mark: Mark) -> list[Batch]: ...

    def close(self) -> None: ...


class FollowedLog:
    """A log up to the point where it was durable at the last ``refresh``. Any number of threads may
    use it.

    Attributes:
        is_member: the log is a node's replica, so a new leader may replace the batches after the
            commit floor. In any other log, the floor is the end.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        clock: Clock,
        keys: "KeyRing | None" = None,
        journal: JournaledBatches | None = None,
        *,
        is_stopped: bool = False,
        needs_keys: bool = True,
    ) -> None:
        """Read the state of the log in ``directory``.

        Args:
            journal: it is closed with this object.
            is_stopped: the log is known to have no writer now. Then the intact batches after the
                mark count too.
            needs_keys: False if no batch will be read.

        Raises:
            UnusableDirectory: the directory cannot be read, or contains no log.
            IncompleteLog: files are missing, or belong to different moments.
            Corrupt, StorageError
        """
        config = LogConfig(keys=keys)
        self._disk = ReadOnlyDisk(disk)
        self._directory = directory
        self._keys = keys
        self._needs_keys = needs_keys
        self._interval_bytes = config.index_interval_bytes
        self._mutex = Lock()
        """Held by the one thread that reads the state of the log."""
        self._files = _FollowedFiles(
            self._disk, _MAX_HANDLES, self._interval_bytes, keys, self._on_changed_segment
        )
        self._journal = journal
        try:
            if journal is not None:
                journal.refresh()
            listing = self._list_complete(is_stopped)
        except BaseException:
            if journal is not None:
                journal.close()
            raise
        self._paths, self._stamp = listing.paths, listing.stamp
        last = header_at_mark(listing.active.mark)
        layout = Layout(directory, config, listing.segments, last)
        self.is_member = is_member(self._disk, directory)
        self._state = LogState(directory, config, clock, layout, Index(0), listing.start_offset)
        self._view = ReadableLog(self._state, self._files)
        self._active: ActiveSegment = listing.active
        self._move_end(listing.active)

    @property
    def disk(self) -> Disk:
        return self._disk

    @property
    def directory(self) -> str:
        return self._directory

    @property
    def start_offset(self) -> Offset:
        """The first offset that can be read."""
        return self._state.start_offset

    @property
    def end_offset(self) -> Offset:
        """The offset after the last record that could be read at the last ``refresh``."""
        return self._state.layout.end_offset

    def end(self) -> tuple[Index, Offset, Term]:
        """The next index, the end offset and the last term, all of the same ``refresh``."""
        layout = self._state.layout
        with self._state.lock:
            return layout.next_index, layout.end_offset, layout.last_term

    def advance_commit_floor(self, index: Index) -> None:
        """Record that the batches through ``index`` are committed, which the mark may not say."""
        with self._state.lock:
            self._state.follow_commit_floor(index)

    def committed_offset(self) -> Offset:
        """The offset after the records through the commit floor. May read a header from disk."""
        with self._state.lock:
            if self._state.commit_floor == self._state.layout.last_index:
                return self._state.layout.end_offset
        return self._retry_if_corrupt(self._view.committed_offset)

    def readable(self) -> ReadableLog:
        """The reading interface of a log, for one that has no writer."""
        return self._view

    def refresh(self) -> bool:
        """Read how far the log has grown. Return whether it grew or was truncated.

        If nothing has changed, this takes two small reads of the last segment, and a check of its
        size.

        Raises:
            UnusableDirectory, Corrupt, StorageError, Closed
        """
        with self._mutex:
            self._state.check_usable()
            before = self._state.layout.next_index
            try:
                self._extend_active()
                if self._active.is_ended() and not self._is_listed():
                    # The writer may have continued in a new segment, which only a listing shows.
                    self._relist()
            except OSError as error:
                raise unreadable(self._active.path, error) from error
            return self._state.layout.next_index != before

    def index_of_offset(self, offset: int) -> Index:
        """Return the index of the batch for ``offset``, as
        :meth:`quorumlog.log.log.Log.index_of_offset` does."""
        return self._retry_if_corrupt(lambda: self._view.index_of_offset(offset))

    def stream(self, first_index: int, first_bytes: int = STREAM_BYTES) -> Iterator[list[Batch]]:
        """Yield the batches from ``first_index`` on, as :meth:`quorumlog.log.log.Log.stream`
        does."""
        index = first_index
        failed_at = -1
        while True:
            try:
                for batches in self._view.stream(index, first_bytes):
                    yield batches
                    index = batches[-1].header.next_index
                return
            except Corrupt:
                # What looks like damage may be a file that the writer has changed. It is real
                # only if the read fails at the same index after a new listing.
                if failed_at == index:
                    raise
                failed_at = index
                self._refresh_listing(trusts_listing=False)

    def batches_before(self, index: int, max_bytes: int) -> list[Batch]:
        """Return the last batches before ``index``, as
        :meth:`quorumlog.log.log.Log.batches_before` does."""
        return self._retry_if_corrupt(lambda: self._view.batches_before(index, max_bytes))

    def scan(self, start: int, end: int, wanted: ReadFilter) -> "Scanned":
        """One step of a filtered read, as in :class:`quorumlog.log.log.Log`."""
        return self._retry_if_corrupt(lambda: self._view.scanner.forward(start, end, wanted))

    def scan_backward(self, start: int, end: int, wanted: ReadFilter) -> "Scanned":
        """As ``scan``, from the end."""
        return self._retry_if_corrupt(lambda: self._view.scanner.backward(start, end, wanted))

    def offset_for_time(self, timestamp_ms: int) -> Offset:
        """The first offset with a timestamp of at least ``timestamp_ms``, or ``end_offset``."""
        end_offset = self.end_offset
        return self._retry_if_corrupt(lambda: self._view.offset_for_time(timestamp_ms, end_offset))

    def close(self) -> None:
        """Close the files. A second call does nothing."""
        with self._mutex:
            self._state.mark_closed()
            self._active.file.close()
            self._files.close()
            if self._journal is not None:
                self._journal.close()

    def _retry_if_corrupt(self, read: Callable[[], T]) -> T:
        """Call ``read``, and once more if it finds damage, because the directory may have
        changed."""
        try:
            return read()
        except Corrupt:
            self._refresh_listing(trusts_listing=False)
            return read()

    def refresh_listing(self) -> None:
        """As ``refresh``, and also notice compacted segments. For the start of a read.

        Raises:
            UnusableDirectory, Corrupt, StorageError, Closed
        """
        self._refresh_listing(trusts_listing=True)

    def _refresh_listing(self, *, trusts_listing: bool) -> None:
        """List the directory again; with ``trusts_listing`` only if a name may have changed."""
        with self._mutex:
            self._state.check_usable()
            try:
                self._extend_active()
                if not (trusts_listing and self._is_listed()):
                    self._relist(is_changed=True)
            except OSError as error:
                raise unreadable(self._active.path, error) from error

    def _is_listed(self) -> bool:
        """Whether the modification time of the directory is that of the last listing."""
        stamp = self._disk.directory_stamp(self._directory)
        return stamp is not None and stamp == self._stamp

    def _on_changed_segment(self, segment: Segment) -> None:
        """A reader found that the file of ``segment`` is missing or was replaced."""
        with self._mutex:
            self._state.check_usable()
            if segment in self._state.layout.segments:
                self._extend_active()
                self._relist(is_changed=True)

    def _extend_active(self) -> None:
        """Read how far the writer has come in the same segment. The caller holds the mutex."""
        active = self._active
        # The journal first, because the node moves batches from there to the segment.
        has_journaled = self._journal is not None and self._journal.refresh()
        mark = active.load_mark()
        if mark == active.mark and not has_journaled:
            return
        if mark.index < active.mark.index or (self.is_member and mark.term != active.mark.term):
            # The writer has truncated the log, or a new leader may have. So the headers that were
            # read here are outdated.
            self._relist(is_changed=True, is_cut=True)
            return
        added = active.headers_until(mark)

        def advance() -> None:
            active.extend(mark, added)
            self._state.advance_start(mark.start_offset)
            self._move_end(active)

        with self._state.lock:
            first_new = active.mark.index + 1
            try:
                advance()
            except BaseException:
                # A signal handler may have left half an entry in the index, or the old end.
                active.segment.cut_index(first_new)
                advance()
                raise

    def _move_end(self, active: ActiveSegment) -> None:
        """Let the log end at the mark of ``active``, or after the batches in the journal that
        continue it. The caller holds the lock of the state."""
        mark, layout = active.mark, self._state.layout
        last = header_at_mark(mark)
        journaled: list[Batch] = []
        # The first batch of a segment never goes through the journal.
        if self._journal is not None and mark.index >= active.segment.first_index:
            journaled = self._journal.batches_after(mark)
        tail = Tail(last.next_index, journaled)
        if journaled:
            last = journaled[-1].header
        floor = last.last_index
        if self.is_member:
            before_start = Index(layout.segments[0].first_index - 1)
            floor = max(mark.commit_floor, before_start)
        layout.follow(last, mark.index, tail)
        self._state.follow_commit_floor(floor)

    def _relist(self, *, is_changed: bool = False, is_cut: bool = False) -> None:
        """List the directory. The caller holds the mutex.

        Args:
            is_changed: something has changed, although the names may be the same.
            is_cut: the last segment was truncated.
        """
        listing = self._list_segments(None if is_cut else self._active)
        self._stamp = listing.stamp
        if not is_changed and listing.active is self._active and listing.paths == self._paths:
            return
        self._paths = listing.paths
        layout = self._state.layout
        # Open files of compacted segments would keep their disk space, and return removed records.
        for segment in layout.segments:
            self._files.forget(segment.path)
        with self._state.lock:
            layout.follow_segments(listing.segments)
            self._state.advance_start(listing.start_offset)
            self._move_end(listing.active)
        if listing.active is not self._active:
            self._active.file.close()
            self._active = listing.active

    def _list_complete(self, is_stopped: bool) -> "_Listing":
        """The first listing. The log has to be complete, see
        :mod:`quorumlog.log.opening.completeness`.

        The writer may change files in the meantime, so a missing file counts only if it is missing
        twice.
        """
        previous_error = ""
        for _ in range(_MAX_ATTEMPTS):
            # The list first, because its contents must already be in the files that are read after
            # it.
            listed = load_list(self._disk, self._directory)
            try:
                listing = self._list_segments(None)
            except UnusableDirectory:
                self._check_not_emptied(listed)
                raise
            try:
                self._check_complete(listing, listed)
                if is_stopped:
                    listing.active.pass_mark()
                return listing
            except FileNotFoundError:
                listing.active.file.close()
            except IncompleteLog as error:
                listing.active.file.close()
                if str(error) == previous_error:
                    raise
                previous_error = str(error)
            except BaseException:
                listing.active.file.close()
                raise
        raise StorageError(
            f"{self._directory}: its files are replaced faster than they can be read: try again"
        )

    def _check_not_emptied(self, listed: Listed) -> None:
        """Raise IncompleteLog if there are no segments, but there were some."""
        with IgnoredOSErrors():
            names = self._disk.list_directory(self._directory)
            if not first_indexes_of(names):
                check_no_lone_index(self._disk, self._directory, names, 0)
                check_reach(self._directory, listed, 0)

    def _check_complete(self, listing: "_Listing", listed: Listed) -> None:
        """Raise IncompleteLog unless the files of ``listing`` fit each other and ``listed``, the
        list of segments that the writer has stored."""
        disk, directory, mark = self._disk, self._directory, listing.active.mark
        names, last = disk.list_directory(directory), listing.segments[-1]
        check_no_lone_index(disk, directory, names, last.first_index)
        last_index: int = mark.index
        if listed.durable_index > last_index or disk.exists(index_path_of(last.path)):
            # After a power failure, the mark is one flush behind until the log is opened again. A
            # truncation lowers it before it removes the index file.
            last_index = end_behind(listing.active.file, last.path, mark) - 1
        check_own_index(disk, last.path, last.first_index, last_index)
        check_reach(directory, listed, last_index)
        first = read_header(disk, listing.segments[0].path)
        check_start(disk, directory, names, listed, mark, first)
        check_compacted(last.path, mark, mark.next_offset)
        check_sealed(disk, listing.segments, mark.next_offset, listed)
        for segment in listing.segments[-2:-1]:
            check_segment(disk, segment, last.first_index, mark.next_offset)

    def _list_segments(self, active: ActiveSegment | None) -> "_Listing":
        """The present segments. Files may disappear in the meantime."""
        for _ in range(_MAX_ATTEMPTS):
            try:
                return self._list_segments_once(active)
            except FileNotFoundError:
                continue
            except OSError as error:
                raise unreadable(self._directory, error) from error
        raise StorageError(
            f"{self._directory}: its files are replaced faster than they can be read: try again"
        )

    def _list_segments_once(self, active: ActiveSegment | None) -> "_Listing":
        """List the segments. ``active`` is used again if it is still the last one, so that its
        headers need not be read again."""
        paths, stamp = self._list_paths()
        *sealed, last = sorted(paths)
        if active is None or active.path != paths[last] or not active.is_current(self._disk):
            active = self._open_active(paths[last], last)
        segments = [Segment(paths[first], first) for first in sealed]
        for segment in segments:
            segment.seal()
        header = active.header
        if segments:
            header = read_header(self._disk, segments[0].path)
        start_offset = max(header.base_offset, active.mark.start_offset)
        segments.append(active.segment)
        return _Listing(paths, segments, active, start_offset, stamp)

    def _list_paths(self) -> tuple[dict[Index, str], int | None]:
        """The paths of the segments by first index, and the modification time of the directory. The
        last segment has a valid header."""
        directory = self._directory
        try:
            stamp = self._disk.directory_stamp(directory)
            names = self._disk.list_directory(directory)
        except (FileNotFoundError, NotADirectoryError, PermissionError) as error:
            raise UnusableDirectory(
                f"{directory} cannot be read: {error.strerror or error}"
            ) from error
        paths, is_being_made = segments_among(self._disk, directory, names)
        if is_being_made:
            # Writing the missing header does not change the modification time of the directory.
            stamp = None
        if not paths:
            raise UnusableDirectory(
                f"{directory} contains no log: follow it after its writer has opened it"
            )
        return paths, stamp

    def _open_active(self, path: str, first_index: Index) -> ActiveSegment:
        """Open the last segment."""
        file = self._disk.open_readonly(path)
        try:
            header = decode_segment_header(file.read_at(0, HEADER_BYTES), path)
            if self._needs_keys:
                # Only to report a missing or wrong key now, and not at the first read.
                SegmentCipher.open(self._keys, header, path)
            return ActiveSegment(path, file, header, self._interval_bytes)
        except BaseException:
            file.close()
            raise


@dataclass(frozen=True, slots=True)
class _Listing:
    """The result of listing the directory. ``paths`` are by first index."""

    paths: dict[Index, str]
    segments: list[Segment]
    active: ActiveSegment
    start_offset: Offset
    stamp: int | None
    """Modification time of the directory before the listing. None: list it again next time."""


class _FollowedFiles(SegmentFiles):
    """The open segment files of a follower. They call ``on_changed`` for a segment whose file
    was removed or replaced."""

    def __init__(
        self,
        disk: Disk,
        limit: int,
        index_interval_bytes: int,
        keys: "KeyRing | None",
        on_changed: Callable[[Segment], None],
    ) -> None:
        super().__init__(disk, limit, index_interval_bytes, keys)
        self._on_changed = on_changed

    def acquire(self, segment: Segment) -> OpenSegment:
        try:
            return super().acquire(segment)
        except SegmentChanged:
            self._on_changed(segment)
            raise


def segments_among(
    disk: Disk, directory: str, names: Sequence[str]
) -> tuple[dict[Index, str], bool]:
    """The paths of the segments of a log that may be open in another process, by first index.

    Args:
        names: the names of the files in ``directory``.

    Returns:
        The paths, and whether the writer is creating a segment at the end.

    Raises:
        OSError: also FileNotFoundError, if a file was removed in the meantime.
    """
    firsts = first_indexes_of(names)
    paths = dict(zip(firsts, segment_paths(directory, firsts), strict=True))
    # A compaction may be half way through replacing its segments. If its result is valid, that
    # file is read instead of all of them.
    for pending in pending_compactions(disk, directory, names):
        if pending.is_valid:
            replaced = range(pending.first_index, pending.next_index)
            paths = {first: path for first, path in paths.items() if first not in replaced}
            paths[pending.first_index] = pending.path
    is_being_made = False
    while paths and not has_header(disk, paths[max(paths)], max(paths)):
        del paths[max(paths)]
        is_being_made = True
    return paths, is_being_made
