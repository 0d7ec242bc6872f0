"""Writes, syncs, seals and truncates segment files.

The flusher passes each piece of pending *work* to a ``SegmentWriter``: a write of batches,
a *roll* (the last segment is sealed, and a new one begun), or a truncation. After a sync the writer
stores the *mark* of the segment, which says up to which byte it is durable. With the mark, the next
open can tell a torn end, which it cuts off, from damage. So a mark never covers unsynced bytes.

The writer runs only on the flushing thread. Each step can be repeated after an error, or after the
exception of a signal handler. For this reason, the result of a step is stored by one statement
without a call. The interpreter runs signal handlers only at calls, loops and returns.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from quorumlog._base.ports import Disk, File
from quorumlog.errors import InvariantViolation
from quorumlog.log.config import FSYNC_ALWAYS, LogConfig
from quorumlog.log.format.batch import HEADER_SIZE, Batch, BatchHeader
from quorumlog.log.memory.pending import (
    AppendWork,
    Limits,
    RemakeWork,
    RollWork,
    TruncateWork,
    Work,
)
from quorumlog.log.opening.interrupted_operations import remake_segment
from quorumlog.log.opening.recovery import Recovered
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import (
    IgnoredOSErrors,
    SyncFailed,
    is_full,
    is_interruption,
    lacks_descriptor,
)
from quorumlog.log.segments.index_files import (
    remove_optional_files,
    remove_time_index,
    seal_of,
    write_index,
)
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import index_path_of, parent_of, remade_name
from quorumlog.log.segments.segment import (
    DATA_START,
    PREALLOCATION_STEP_BYTES,
    Segment,
    header_at_mark,
    header_before,
    reserve_segment,
    write_first_pages,
)
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Buffer, Index, Offset

_MAX_STEP_BYTES: Final = 16 * 1024 * 1024
_COPY_BYTES: Final = 1024 * 1024
_SMALL_WRITE_BYTES: Final = 32 * 1024
_ZEROS: Final = memoryview(bytes(64 * 1024))
"""Zeros that are written after a small write."""


class SegmentWriter:
    """Writes the segment at the end of the log.

    Attributes:
        last: the header of the last written batch.
        next_index: the index after the last written batch.
        synced_index: all batches through this index are on stable storage.
        is_synced: all writes are synced.
        durable_start: the start offset in the mark on stable storage.
        done: the last completed work.
        identity: what the disk has said of the path of the open file. None: it is not known, or
            the writer is removing or replacing that file.
    """

    def __init__(self, disk: Disk, found: Recovered, config: LogConfig) -> None:
        """``found`` is the result of recovery. Everything in the last segment is synced.

        With fsync ``always``, zeros are written after each small write. The first write into
        preallocated space makes the next fdatasync wait for a transaction of the file system, while
        overwriting zeros does not. With a sync for every 10 KB, this saves a third of the time.
        A log that uses a journal syncs too rarely for that.
        """
        segment, last = found.segments[-1], found.last
        self._disk = disk
        self._segment = segment
        self._file = found.file
        self._marks = found.marks
        self._byte_position = segment.end
        self.allocated_bytes = found.file.size_bytes()
        """The size of the file, with the space that is reserved after its batches."""
        self._fills_ahead = config.fsync == FSYNC_ALWAYS
        self._filled_bytes = segment.end
        """Up to here the file was written, with batches or with zeros."""
        self._preallocation_limit = DATA_START + config.segment_bytes
        self._keys = config.keys
        self._encryption: tuple[Segment, SegmentCipher] | None = None
        self.last = last
        self._limits = Limits(found.commit_floor, found.start_offset)
        self.next_index = last.next_index
        self.synced_index = Index(last.next_index - 1)
        self.is_synced = True
        self._on_space_short: Callable[[], None] = lambda: None
        self.durable_start = found.start_offset
        self.done: Work | None = None
        self.identity = self._identity_of(segment.path)

    @property
    def path(self) -> str:
        """The path of the open file."""
        return self._segment.path

    @property
    def written_bytes(self) -> int:
        """The size that the file has at least."""
        # A file without batches may end before the byte position of the first batch.
        return self._byte_position if self._byte_position > DATA_START else HEADER_BYTES

    @property
    def next_offset(self) -> Offset:
        """The offset after the last written record."""
        return self.last.next_offset

    def watch_space(self, on_short: Callable[[], None]) -> None:
        """See :meth:`quorumlog.log.log.Log.watch_space`."""
        self._on_space_short = on_short

    def perform(self, work: RollWork | TruncateWork | RemakeWork, limits: Limits) -> None:
        """Perform work that changes more than the end of a file. ``limits`` are the values for
        marks.

        Raises:
            SyncFailed: a sync has failed, so the contents of the files are unknown.
            OSError: another error. The work is undone or incomplete, and can be repeated.
        """
        self._limits = limits
        if isinstance(work, RollWork):
            self._roll(work)
        elif isinstance(work, RemakeWork):
            self.identity = None
            self._remake(work)
        else:
            self.identity = None
            self._truncate(work)

    def sync(self, limits: Limits) -> None:
        """Sync all writes, then store them in the mark, which becomes durable with the next
        sync."""
        self._limits = limits
        if not self.is_synced:
            self._sync(self._file)
            self.synced_index = Index(self.next_index - 1)
            self._marks.store(self._file, self._mark_behind(self.last, self._byte_position))
            self.is_synced = True

    def sync_mark(self, limits: Limits) -> None:
        """As ``sync``, and make the mark durable too."""
        self.sync(limits)
        # Sync before storing the mark again. Without it, a power failure could tear both slots.
        self._sync(self._file)
        self._store_mark()
        self._sync(self._file)
        self.durable_start = self._mark().start_offset

    def finish(self, limits: Limits, index: SparseIndex | None) -> None:
        """Sync, free preallocated space, mark the log as closed, and close the file."""
        try:
            self.sync(limits)
            self._sync(self._file)
            self._store_mark(is_closed=True)
            self._file.truncate(self._byte_position)
            self._sync(self._file)
            if index is not None and len(index):
                self._write_index(self._segment, index, self._byte_position)
        finally:
            self._file.close()

    def abandon(self) -> None:
        """Close the file without changing it."""
        self._file.close()

    def has_header(self) -> bool:
        """Whether the file has anything in the place of its header. Raises OSError."""
        return any(self._file.read_at(0, HEADER_BYTES))

    def put_header_back(self) -> bool:
        """Write the header again if the file has all its bytes, and begins with a batch. Durable on
        return. Raises as ``perform``."""
        file = self._file
        if file.size_bytes() < self._byte_position or not any(
            file.read_at(DATA_START, HEADER_SIZE)
        ):
            return False
        file.write_at(0, [self._segment.header.encode()])
        self._sync(file)
        return True

    def put_back(self) -> None:
        """Copy the open file, which was deleted, to its path, and continue in the copy. Durable on
        return. Raises as ``perform``."""
        deleted, path = self._file, self._segment.path
        draft = f"{parent_of(path)}/{remade_name(self._segment.first_index)}"
        file = self._disk.open(draft, create=True)
        try:
            file.truncate(0)
            file.allocate(self.allocated_bytes)
            for start in range(0, self._byte_position, _COPY_BYTES):
                size_bytes = min(_COPY_BYTES, self._byte_position - start)
                file.write_at(start, [deleted.read_at(start, size_bytes)])
            self._sync(file)
            identity = self._identity_of(draft)
            self._disk.rename(draft, path)
            self._sync_directory()
        except BaseException:
            file.close()
            with IgnoredOSErrors():
                # Also the renamed one, which would count as a foreign file at the next attempt.
                self._remove(draft if self._disk.exists(draft) else path)
            raise
        self._file, self.identity, self._filled_bytes = file, identity, self._byte_position
        deleted.close()

    def append(self, work: AppendWork) -> None:
        """Write batches. Raises as ``perform``."""
        if work.segment is not self._segment or work.byte_position != self._byte_position:
            raise InvariantViolation(
                f"{work.segment.path}: cannot write at {work.byte_position}, because "
                f"{self._segment.path} ends at {self._byte_position}"
            )
        buffers: list[Buffer] = []
        end = work.byte_position
        for batch in work.batches if work.segment.key_id is None else self._encrypted(work):
            buffers += batch.head, batch.body
            end += batch.size_bytes
        if end > self.allocated_bytes:
            self._allocate(self._file, end)
        filled_bytes = self._filled_bytes
        if end >= filled_bytes:
            filled_bytes = end
            is_small = end - work.byte_position <= _SMALL_WRITE_BYTES
            if is_small and self._fills_ahead and not work.is_deferred:
                zeros = _ZEROS[: max(self.allocated_bytes - end, 0)]
                buffers.append(zeros)
                filled_bytes += len(zeros)
        self.is_synced = False
        try:
            self._file.write_at(work.byte_position, buffers)
        except OSError:
            # The file may contain complete batches of this write, which may never be written again.
            self._file.truncate(work.byte_position)
            self.allocated_bytes = self._filled_bytes = work.byte_position
            raise
        self._filled_bytes = filled_bytes
        last = work.batches[-1].header
        next_index = Index(last.index + last.index_count)
        self._byte_position, self.last, self.next_index, self.done = end, last, next_index, work

    def has_little_space(self, end: int) -> bool:
        """Whether the file can grow, and has to soon after batches that end at ``end``."""
        wanted_bytes = min(end + PREALLOCATION_STEP_BYTES // 2, self._preallocation_limit)
        return self.allocated_bytes < wanted_bytes

    def extend(self, end: int) -> None:
        """Reserve more space for batches that end at ``end``, if the disk has it. Not durable.
        Raises OSError."""
        # A step grows with the written bytes. Those that still wait count too, or a new segment
        # would grow in the smallest steps until they are written.
        needed_bytes = self.allocated_bytes + end - self._byte_position
        self._allocate(self._file, min(needed_bytes, self._preallocation_limit))

    def _encrypted(self, work: AppendWork) -> Iterable[Batch]:
        """The batches in their stored form.

        They are encrypted again each time. So no nonce is used twice if a write is repeated.
        """
        segment = work.segment
        if self._encryption is None or self._encryption[0] is not segment:
            cipher = SegmentCipher.open(self._keys, segment.header, segment.path)
            if cipher is None:
                raise InvariantViolation(f"{segment.path}: its header names no key")
            self._encryption = segment, cipher
        return map(self._encryption[1].encrypt, work.batches)

    def _allocate(self, file: File, needed_bytes: int) -> None:
        """Reserve space in growing steps. If the disk is full, reserve only what is needed."""
        step_bytes = min(max(self._byte_position, PREALLOCATION_STEP_BYTES), _MAX_STEP_BYTES)
        wanted_bytes = min(needed_bytes + step_bytes, max(needed_bytes, self._preallocation_limit))
        try:
            file.allocate(wanted_bytes)
        except OSError as error:
            if not is_full(error):
                raise
            self._on_space_short()
            wanted_bytes = needed_bytes
            file.allocate(wanted_bytes)
        self.allocated_bytes = wanted_bytes

    def _roll(self, work: RollWork) -> None:
        try:
            self._make_segment(work)
        except OSError:
            # The work may be cancelled instead of repeated, and must not leave a file within the
            # log.
            self._remove(work.segment.path)
            raise

    def _make_segment(self, work: RollWork) -> None:
        # Reserve the space first. Then a full disk leaves the old segment open and unchanged.
        file = reserve_segment(self._disk, work.segment.path)
        try:
            self._seal(work)
            header = work.segment.header
            mark = self._first_mark(header)
            marks = write_first_pages(file, header, mark, lambda: self._sync(file))
            self._sync_directory()
        except BaseException:
            file.close()
            raise
        self._adopt(work, self.last, file, marks, DATA_START)

    def _remake(self, work: RemakeWork) -> None:
        segment = work.segment
        mark = self._first_mark(segment.header)
        file, marks = remake_segment(self._disk, segment.path, segment.header, mark)
        self._adopt(work, self.last, file, marks, DATA_START)

    def _seal(self, work: RollWork) -> None:
        """Make the old segment durable, and let its file end with the last batch.

        The header of the next segment is written afterwards. So if that exists, the old segment is
        complete.
        """
        self.sync(self._limits)
        self._file.truncate(work.end)
        self._sync(self._file)
        self.allocated_bytes = work.end
        work.sealed.mark_stored(self._mark())
        self._write_index(work.sealed, work.index, work.end)

    def _write_index(self, segment: Segment, index: SparseIndex, end: int) -> None:
        """Write the index file of a segment that ends at ``end``. If this fails, the file is
        rebuilt later."""
        with IgnoredOSErrors():
            seal = seal_of(segment.header, self.next_index - 1, end)
            write_index(self._disk, segment.path, index, seal)

    def _truncate(self, work: TruncateWork) -> None:
        """Lower the mark first, then remove data from the end. So a crash always leaves a prefix of
        the log."""
        self.sync(self._limits)
        file, marks = self._file, self._marks
        if work.segment is not self._segment:
            file, marks = self._disk.open(work.segment.path), MarkPages()
            marks.load(file)
        try:
            self._cut(work, file, marks)
        except BaseException:
            if file is not self._file:
                file.close()
            raise
        self._adopt(work, work.before, file, marks, work.byte_position)

    def _cut(self, work: TruncateWork, file: File, marks: MarkPages) -> None:
        self._sync(file)
        marks.store(file, self._mark_behind(work.before, work.byte_position))
        self._sync(file)
        for number in reversed(range(len(work.removed))):
            path = work.removed[number].path
            if number:
                self._update_limits(work.removed[number - 1].path)
            remove_optional_files(self._disk, path)
            self._remove(index_path_of(path))
            self._remove(path)
            self._sync_directory()
        had_times = remove_time_index(self._disk, work.segment.path)
        if self._remove(index_path_of(work.segment.path)) or had_times:
            self._sync_directory()
        file.truncate(work.byte_position)
        self._sync(file)

    def _update_limits(self, path: str) -> None:
        """Update the mark of a sealed segment that is about to become the last one.

        Its limits are those of the time when it was sealed. If a crash happens before this segment
        is removed too, the log must not go back to them.
        """
        try:
            file = self._disk.open(path)
        except FileNotFoundError:
            return
        try:
            marks = MarkPages()
            mark = marks.load(file)
            if mark is not None:
                new = self._mark_behind(header_at_mark(mark), mark.byte_position)
                self._sync(file)
                marks.store(
                    file,
                    replace(mark, commit_floor=new.commit_floor, start_offset=new.start_offset),
                )
                self._sync(file)
        finally:
            file.close()

    def _adopt(
        self,
        work: RollWork | TruncateWork | RemakeWork,
        last: BatchHeader,
        file: File,
        marks: MarkPages,
        byte_position: int,
    ) -> None:
        """Continue after batch ``last`` in the segment of ``work``. This completes the work."""
        before = self._file
        next_index = last.next_index
        synced_index = Index(next_index - 1)
        start_offset = self._mark_behind(last, byte_position).start_offset
        allocated_bytes = file.size_bytes()
        identity = self._identity_of(work.segment.path)
        (
            (self._segment, self._file, self._marks, self.last, self.done),
            (self._byte_position, self._filled_bytes, self.allocated_bytes, self.is_synced),
            (self.next_index, self.synced_index, self.durable_start, self.identity),
        ) = (
            (work.segment, file, marks, last, work),
            (byte_position, byte_position, allocated_bytes, True),
            (next_index, synced_index, start_offset, identity),
        )
        if before is not file:
            before.close()

    def _identity_of(self, path: str) -> object:
        with IgnoredOSErrors():
            return self._disk.identity_of(path)
        return None

    def _mark(self) -> Mark:
        """The mark of the written batches, which are synced."""
        return self._mark_behind(self.last, self._byte_position)

    def _first_mark(self, header: SegmentHeader) -> Mark:
        return self._mark_behind(header_before(header), DATA_START)

    def _mark_behind(
        self, last: BatchHeader, byte_position: int, *, is_closed: bool = False
    ) -> Mark:
        last_index = last.last_index
        next_offset = last.next_offset
        floor, start_offset = self._limits.commit_floor, self._limits.start_offset
        mark = Mark(
            last_index,
            byte_position,
            next_offset,
            last.term,
            last.timestamp_ms,
            floor if floor < last_index else last_index,
            # Records may be deleted before this replica has written them, if other replicas have
            # committed them.
            start_offset if start_offset <= next_offset else self.durable_start,
        )
        return replace(mark, is_closed=True) if is_closed else mark

    def _store_mark(self, *, is_closed: bool = False) -> None:
        mark = self._mark_behind(self.last, self._byte_position, is_closed=is_closed)
        self._marks.store(self._file, mark)

    def _remove(self, path: str) -> bool:
        """Remove a file. Return whether it existed."""
        try:
            self._disk.remove(path)
        except FileNotFoundError:
            return False
        return True

    def _sync(self, file: File) -> None:
        try:
            file.sync()
        except OSError as error:
            if is_interruption(error):
                raise
            raise SyncFailed(str(error)) from error

    def _sync_directory(self) -> None:
        try:
            self._disk.sync_directory(parent_of(self._segment.path))
        except OSError as error:
            # Without a file descriptor, the directory was not opened, so no fsync has failed.
            if is_interruption(error) or lacks_descriptor(error):
                raise
            raise SyncFailed(str(error)) from error
