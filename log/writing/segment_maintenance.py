"""Maintenance of sealed segments: removes deleted ones, and replaces segments by compacted ones."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from threading import Lock
from typing import Final

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt, DiskFull, IncompleteLog, StorageError
from quorumlog.log.format.batch import HEADER_SIZE
from quorumlog.log.memory.state import LogState
from quorumlog.log.opening.interrupted_operations import replace_segments
from quorumlog.log.opening.segment_list import forget_list
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.log.segments.index_files import remove_optional_files
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import compacted_name, first_indexes_of, index_path_of
from quorumlog.log.segments.scan import header_at
from quorumlog.log.segments.segment import DATA_START, Segment
from quorumlog.log.segments.segment_files import OpenSegment, SegmentChanged, SegmentFiles
from quorumlog.log.segments.segment_header import HEADER_BYTES, decode_segment_header
from quorumlog.types import Index, Offset

_FEW_SEGMENTS: Final = 32
"""Describing this many takes about as long as handing the work to another thread."""


@dataclass(slots=True)
class SegmentInfo:
    """Information about a segment. Ranges are half-open.

    Attributes:
        segment: the segment itself. Use it only for calls of the log.
        path: path of its file.
        first_timestamp_ms: timestamp of its first batch, or None.
        last_timestamp_ms: timestamp of its last batch, or of the batch before the segment.
        size_bytes: size of its file without preallocated space.
        generation: how often it was compacted.
        cleaned_to: compacted by all keys before this offset. 0: not compacted.
        horizon_offset, horizon_ms: since that time, no older records exist for the tombstones
            before that offset.
        key_id: name of the key with which it is encrypted, or empty.
        is_active: batches are or will be appended to it, so it cannot be changed here.
    """

    segment: Segment
    path: str
    first_index: Index
    next_index: Index
    base_offset: Offset
    next_offset: Offset
    first_timestamp_ms: int | None
    last_timestamp_ms: int
    size_bytes: int
    generation: int
    cleaned_to: Offset
    horizon_offset: Offset
    horizon_ms: int
    key_id: str
    is_active: bool


@dataclass(slots=True)
class _Replacement:
    """A compacted file that is replacing the segments ``old``.

    ``adopted`` is the segment in the file, and the open file from which it is read.
    """

    old: Sequence[Segment]
    next_index: Index
    adopted: tuple[Segment, OpenSegment] | None = None

    @property
    def name(self) -> str:
        return compacted_name(self.old[0].first_index, self.next_index)


class SegmentMaintenance:
    """Changes sealed segments, and returns information about all of them. Any thread may call it.
    Changes run one at a time."""

    def __init__(
        self,
        disk: Disk,
        state: LogState,
        files: SegmentFiles,
        sync_start: Callable[[], Offset] | None = None,
    ) -> None:
        """``sync_start`` makes the start offset durable, see
        :meth:`quorumlog.log.writing.flusher.Flusher.sync_start`. None: segments are removed without
        it, and after a crash the log may have its former start offset."""
        self._disk = disk
        self._sync_start = sync_start
        self._state = state
        self._layout = state.layout
        self._files = files
        self._lock = Lock()
        self._to_remove: list[Segment] = []
        """Segments that are no longer in the log, and whose files still have to be removed."""
        self._unfinished: _Replacement | None = None
        self._complete_stamp: int | None = None
        """The stamp of the directory when it last had all sealed segments."""

    def close_idle_files(self) -> None:
        """Close the files that nobody reads at the moment."""
        self._files.close_idle()

    def drop_cache(self) -> None:
        """Free the memory of the batches that can be read from the files."""
        with self._state.lock:
            self._layout.tail.evict(self._layout.written_index, keep_bytes=0)

    def segments(self) -> list[SegmentInfo]:
        """See :meth:`quorumlog.log.log.Log.segments`."""
        infos, damage = self.segments_before_damage()
        if damage is not None:
            raise damage
        return infos

    def segments_before_damage(self) -> tuple[list[SegmentInfo], StorageError | None]:
        """As ``segments``. If a segment cannot be read, return those before it, and the error.

        Then the last returned one covers the whole rest of the log, because the end of its own
        segment is unknown. Unreadable segments count as empty in its ``size_bytes``.

        Raises:
            Corrupt, StorageError: the first segment cannot be read.
            LogFenced, Closed
        """
        while True:
            with self._state.lock:
                self._state.check_usable()
                layout = self._layout
                segments = layout.segments
                end = (layout.next_index, layout.end_offset, layout.last_timestamp_ms)
                written_next = layout.written_index + 1
                active_bytes = segments[-1].end
            damage: StorageError | None = None
            known = len(segments)
            for number, segment in enumerate(segments):
                error = self._load_error(segment)
                if error is not None and damage is None:
                    damage, known = error, number
            if damage is not None:
                with self._state.lock:
                    if layout.segments is not segments:
                        continue
                if not known:
                    raise damage
            infos = [
                _info(
                    segment,
                    (behind.first_index, behind.base_offset, behind.header.prev_timestamp_ms),
                    segment.end,
                    # During the flush that seals it, its batches are read from memory.
                    is_active=not segment.is_sealed or behind.first_index > written_next,
                )
                for segment, behind in pairwise(segments[:known])
            ]
            rest_bytes = sum(segment.end for segment in segments[known - 1 : -1]) + active_bytes
            return [*infos, _info(segments[known - 1], end, rest_bytes, is_active=True)], damage

    def size_bytes(self) -> int:
        """The size of all segments, without preallocated space. Opens no file."""
        size_bytes = 0
        for segment in self._layout.segments:
            # It may have been removed just now.
            with suppress(FileNotFoundError):
                size_bytes += segment.end or self._disk.file_stamps([segment.path])[0]
        return size_bytes

    def find_missing_segment(self) -> IncompleteLog | None:
        """The error for the first sealed segment whose file is gone, or None. Lists the directory
        only if that has changed. Raises OSError."""
        directory = self._state.directory
        stamp = self._disk.directory_stamp(directory)
        sealed = [each for each in self._layout.segments[:-1] if each.is_sealed]
        if not sealed or (stamp is not None and stamp == self._complete_stamp):
            return None
        found = set(first_indexes_of(self._disk.list_directory(directory)))
        for segment in sealed:
            if segment.first_index in found or self._disk.exists(segment.path):
                continue
            # The log removes a segment from its layout before it removes the file.
            with self._state.lock:
                if self._layout.holds([segment]):
                    return IncompleteLog(segment.path, 0, "a segment", "no such file")
        self._complete_stamp = stamp
        return None

    def has_few_loaded_segments(self) -> bool:
        """Whether :meth:`segments_before_damage` reads nothing from disk, and is quick."""
        segments = self._layout.segments
        return len(segments) <= _FEW_SEGMENTS and all(each.is_loaded for each in segments)

    def has_segment_before(self, index: int) -> bool:
        """Whether a sealed segment ends before batch ``index``. Reads nothing from disk."""
        segments = self._layout.segments
        return len(segments) > 1 and segments[0].is_sealed and segments[1].first_index <= index

    def active(self) -> SegmentInfo:
        """The last segment. Reads nothing from disk. Raises LogFenced, Closed."""
        with self._state.lock:
            self._state.check_usable()
            layout = self._layout
            end = (layout.next_index, layout.end_offset, layout.last_timestamp_ms)
            segment = layout.segments[-1]
            return _info(segment, end, segment.end, is_active=True)

    def _load_error(self, segment: Segment) -> StorageError | None:
        """Load a segment. Return the error if it cannot be read."""
        try:
            self._files.load(segment)
        except SegmentChanged as error:
            missing = Corrupt(str(error), 0, "the segment", "no such file")
            missing.__cause__ = error
            return missing
        except StorageError as error:
            return error
        return None

    def remove_deleted(self, through_index: int | None = None) -> int:
        """See :meth:`quorumlog.log.log.Log.remove_deleted`."""
        with self._lock:
            self._finish_replacement()
            removed = len(self._to_remove)
            committed_next = self._state.commit_floor + 1
            if through_index is not None:
                committed_next = min(committed_next, through_index + 1)
            infos, damage = self.segments_before_damage()
            # After a crash, the next open must be able to see that the missing segments were
            # deleted.
            start_offset = self._state.start_offset
            is_durable = True
            if self._sync_start is not None:
                try:
                    start_offset = self._sync_start()
                except DiskFull:
                    is_durable = False
            for info in infos:
                # A segment with only no-ops has no offsets, and may still be truncated.
                is_deleted = info.next_offset <= start_offset
                if info.is_active or not is_deleted or info.next_index > committed_next:
                    break
                with self._state.lock:
                    self._to_remove += self._layout.remove_first(1)
                removed += 1
            try:
                if self._to_remove and not is_durable:
                    # Removing them frees the space that the mark needs. Until the mark is durable,
                    # the segments must not count as lost. Without a list they count as deleted.
                    forget_list(self._disk, self._state.directory)
                while self._to_remove:
                    self._remove(self._to_remove[0].path)
                    del self._to_remove[0]
            except OSError as error:
                if is_interruption(error):
                    raise
                raise StorageError(
                    f"{self._to_remove[0].path} cannot be removed ({error.strerror or error}): "
                    "check the disk"
                ) from error
            if damage is not None and infos[-1].base_offset < self._state.start_offset:
                raise damage
            return removed

    @contextmanager
    def without_changes(self) -> Iterator[bool]:
        """Prevent changes of sealed segments during the block. False: a change is in progress."""
        is_mine = self._lock.acquire(blocking=False)
        try:
            yield is_mine and self._unfinished is None and not self._to_remove
        finally:
            if is_mine:
                self._lock.release()

    def has_obsolete_files(self) -> bool:
        """Whether a segment that has left the log may still have its file. A segment leaves the log
        first, so ask this after reading the segments. Reads nothing from disk."""
        with self._state.lock:
            return self._unfinished is not None or bool(self._to_remove)

    def finish_replacement(self) -> None:
        """Finish a replacement that an error has interrupted, if any. Raises as :meth:`replace`."""
        if self._unfinished is not None:
            with self._lock:
                self._state.check_usable()
                self._finish_replacement()

    def holds(self, info: SegmentInfo) -> bool:
        """Whether a segment is still in the log, neither deleted nor replaced."""
        with self._state.lock:
            return self._layout.holds([info.segment])

    def replace(self, old: Sequence[SegmentInfo]) -> bool:
        """Replace the sealed segments ``old`` by their compacted file, durably.

        The file must be complete and synced (:mod:`quorumlog.log.opening.interrupted_operations`).

        Returns:
            False if one of the segments is no longer in the log. Then the file was removed.

        Raises:
            StorageError: an error of the disk. The next call here, or the next open, finishes the
                replacement.
            Corrupt: the file is damaged and was removed. ``old`` stay.
            LogFenced, Closed
        """
        with self._lock:
            self._finish_replacement()
            self._state.check_usable()
            self._unfinished = _Replacement([info.segment for info in old], old[-1].next_index)
            return self._finish_replacement()

    def set_cleaned(
        self, info: SegmentInfo, cleaned_to: int, horizon_offset: int, horizon_ms: int
    ) -> None:
        """Store, durably, that compaction has nothing to remove from a sealed segment.

        Raises:
            StorageError: an error of the disk. No data is lost.
            LogFenced, Closed
        """
        with self._lock:
            self._state.check_usable()
            self._finish_replacement()
            if not self.holds(info):
                return
            try:
                self._update_mark(
                    info.segment,
                    cleaned_to=cleaned_to,
                    horizon_offset=horizon_offset,
                    horizon_ms=horizon_ms,
                )
            except OSError as error:
                if is_interruption(error):
                    raise
                raise StorageError(
                    f"{info.path} cannot be written ({error.strerror or error}): check the disk"
                ) from error

    def _update_mark(self, segment: Segment, **fields: int) -> None:
        file = self._disk.open(segment.path)
        try:
            marks = MarkPages()
            mark = marks.load(file)
            if mark is None:
                return
            # The names are those of the mark. Their dict has one type for all values.
            mark = replace(mark, **fields)  # type: ignore[arg-type]
            # A process that ended may have left the other slot unsynced.
            file.sync()
            marks.store(file, mark)
            file.sync()
            segment.mark_stored(mark)
        finally:
            file.close()

    def _finish_replacement(self) -> bool:
        """Finish a replacement that was begun. Return False if its segments are gone.

        Until it is finished, nothing else may be changed. There may be files of its segments that
        are no longer in the log, and the next open would put the compacted file before the
        remaining ones.

        Raises:
            StorageError: the next call tries again.
            Corrupt: the compacted file is damaged, and was removed.
        """
        unfinished = self._unfinished
        if unfinished is None:
            return False
        path = f"{self._state.directory}/{unfinished.name}"
        try:
            new, adopted = unfinished.adopted or self._adopt(unfinished, path)
            with self._state.lock:
                if self._layout.holds(unfinished.old):
                    self._layout.replace(unfinished.old, new)
            is_there = new in self._layout.segments
            if is_there:
                self._replace_segments(unfinished, path)
            else:
                self._files.forget(new.path)
                self._discard(path)
        except OSError as error:
            if is_interruption(error):
                raise
            raise StorageError(
                f"{path} cannot replace the segments that it was made from "
                f"({error.strerror or error}): check the disk"
            ) from error
        self._unfinished = None
        self._files.unpin(adopted)
        return is_there

    def _adopt(self, unfinished: "_Replacement", path: str) -> tuple[Segment, OpenSegment]:
        """The segment in the compacted file, and the open file from which it is read from now
        on."""
        first = unfinished.old[0]
        try:
            file = self._disk.open_readonly(path)
        except FileNotFoundError:
            self._unfinished = None
            raise
        try:
            new = _load_compacted(file, path, first.path, first.first_index)
        except BaseException as error:
            file.close()
            if isinstance(error, Corrupt):
                # All segments from which it was made still exist. It has to be removed before any
                # other change, because its valid header is a commit point, and the next open would
                # use it.
                self._discard(path)
                self._unfinished = None
            raise
        adopted = self._files.adopt(new, file)
        unfinished.adopted = new, adopted
        return new, adopted

    def _replace_segments(self, unfinished: "_Replacement", path: str) -> None:
        others = unfinished.old[1:]
        for each in others:
            self._files.forget(each.path)
        directory = self._state.directory
        if self._disk.exists(path):
            replace_segments(
                self._disk,
                directory,
                unfinished.old[0].first_index,
                unfinished.next_index,
                [each.first_index for each in others],
            )
        else:
            # The last call renamed it, and failed afterwards.
            self._disk.sync_directory(directory)

    def _discard(self, path: str) -> None:
        with suppress(FileNotFoundError):
            self._disk.remove(path)
        self._disk.sync_directory(self._state.directory)

    def _remove(self, path: str) -> None:
        """Remove a segment durably. The oldest is removed first, so a crash leaves the end of the
        log."""
        self._files.forget(path)
        remove_optional_files(self._disk, path)
        for obsolete in (index_path_of(path), path):
            with suppress(FileNotFoundError):
                self._disk.remove(obsolete)
        self._disk.sync_directory(self._state.directory)


def _info(
    segment: Segment, end: tuple[Index, Offset, int], size_bytes: int, *, is_active: bool
) -> SegmentInfo:
    header, mark = segment.header, segment.mark
    next_index, next_offset, last_timestamp_ms = end
    return SegmentInfo(
        segment,
        segment.path,
        segment.first_index,
        next_index,
        header.base_offset,
        next_offset,
        segment.first_timestamp_ms,
        last_timestamp_ms,
        size_bytes,
        header.generation,
        Offset(0 if mark is None else mark.cleaned_to),
        Offset(0 if mark is None else mark.horizon_offset),
        0 if mark is None else mark.horizon_ms,
        "" if header.key is None else header.key.key_id,
        is_active,
    )


def _load_compacted(file: File, path: str, target: str, first_index: Index) -> Segment:
    """The segment in a compacted file that will be renamed to ``target``."""
    header = decode_segment_header(file.read_at(0, HEADER_BYTES), path)
    first = header_at(file.read_at(DATA_START, HEADER_SIZE), 0, path, DATA_START, first_index)
    segment = Segment(target, first_index)
    segment.load(header, MarkPages().load(file), first, file.size_bytes())
    segment.seal()
    return segment
