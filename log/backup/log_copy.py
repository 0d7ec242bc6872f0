"""Copies the files of one log while other processes write, compact and delete in it.

The copy has to be the log as it was at one moment. A sealed segment changes in only one way:
compaction replaces its file by one with a higher generation in the header. So the headers of all
segments identify the contents of the log:

1. Read all headers, and copy the sealed segments.
2. Copy the active segment last. It only grows. So the copy reaches at least as far as the log did
   when the headers were read, and contains all records that made compaction remove others.
3. Read all headers again. If they are the same, all files existed together at the moment when the
   first reading ended. Otherwise copy the changed ones again.

Each copied batch is read back and checked, and must continue the one before. Each file is synced.
Bodies stay as they are stored, so no key is needed.

The last batches of a node's replica may be only in the journal of the node. The caller reads them
from there first, and the copy gets them at the end of its active segment. If that is encrypted,
they need its key.

A copy can catch up with its log later. That costs only what was appended or compacted since.
"""

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt, IncompleteLog, StorageError, UnusableDirectory
from quorumlog.log.backup.left_out import LeftOut
from quorumlog.log.config import LogConfig
from quorumlog.log.following.follower import segments_among
from quorumlog.log.format.batch import Batch, BatchHeader, join_batches
from quorumlog.log.journal.entries import continuation
from quorumlog.log.opening.segment_list import entries_of, forget_list, save_list
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.index_files import seal_of, write_index
from quorumlog.log.segments.mark import MARKS_START, Mark, MarkPages
from quorumlog.log.segments.paths import first_indexes_of, index_path_of, segment_name
from quorumlog.log.segments.scan import Scan
from quorumlog.log.segments.segment import DATA_START, header_at_mark, header_before, mark_behind
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

MAX_ROUNDS: Final = 1000
"""The most attempts to copy files that change in the meantime."""

_CHUNK_BYTES: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class CopiedLog:
    """The result of ``backup`` and ``restore``: the copy has the records
    ``[start_offset, end_offset)``.

    Attributes:
        start_index: index of the first batch.
        last_index, last_term: of the last batch.
        segments: number of files.
        copied_bytes: size of the files that were read and written.
        reused_bytes: size of the files that were linked from the earlier copy.
        left_out: the records in object storage that the copy of a node's replica lacks.
        committed_offset: in the copy of a node's replica, the records from here on were not known
            to be committed. They may have been acknowledged, or a new leader may have replaced
            them. None for any other log.
    """

    start_offset: Offset
    end_offset: Offset
    start_index: Index
    last_index: Index
    last_term: Term
    segments: int
    copied_bytes: int
    reused_bytes: int
    left_out: tuple[LeftOut, ...] = ()
    committed_offset: Offset | None = None


@dataclass(frozen=True, slots=True)
class _Source:
    """A segment of the log at one moment. ``size_bytes`` and ``last_term`` are 0 for the active
    segment, which grows. A replica can truncate a sealed one, and fill it again in a later term."""

    path: str
    header: SegmentHeader
    size_bytes: int
    last_term: int = 0


@dataclass(slots=True)
class _Copy:
    """The copy of one segment in the target.

    Attributes:
        mark: the mark in the copy, which says where its batches end.
        last: the header of the last batch from the source, or a placeholder for the batch before
            the segment.
        size_bytes: where that batch ends.
        is_reused: it is a hard link to the file of the earlier copy.
        index: its sparse index, only if it is an active segment with batches and so can grow.
        last_journaled: the header of the last batch from the journal, if any follow ``last``. The
            mark covers these batches, and ``index`` does not.
    """

    source: _Source
    mark: Mark
    last: BatchHeader
    size_bytes: int
    is_reused: bool
    index: SparseIndex | None = None
    last_journaled: BatchHeader | None = None


class LogCopy:
    """A copy of one log that is being made in an empty directory. All calls block."""

    def __init__(self, disk: Disk, source: str, target: str, previous: str = "") -> None:
        """
        Args:
            source: the directory of the log. Nothing in it is written or locked.
            target: an existing, empty directory that nothing else uses.
            previous: an unchanged earlier copy of this log in the same file system, or empty.
                Segments that are the same are linked from there.
        """
        self._disk = disk
        self._source = source
        self._target = target
        self._previous = previous
        self._copies: dict[Index, _Copy] = {}
        self._result: CopiedLog | None = None
        """None while the target has changes that :meth:`_finish` has not seen."""

    def run(self, journaled: Sequence[Batch] = (), keys: "KeyRing | None" = None) -> CopiedLog:
        """Copy until all files belong to the same moment. Call it again to catch up.

        The files are durable on return, but the name of the directory is not.

        Args:
            journaled: the batches of this log in the journal of its node, read before the call.
            keys: those with which the journal was read.

        Raises:
            UnusableDirectory: ``source`` cannot be read, or contains no log.
            Corrupt: the log is damaged. IncompleteLog: a segment is missing.
            StorageError: its files change faster than they can be copied.
            OSError: from the disk that is written to.
        """
        for _ in range(MAX_ROUNDS):
            try:
                sources = self._list_sources()
                for first_index in sorted(self._copies.keys() - sources.keys()):
                    self._drop(first_index)
                for first_index in sorted(sources):
                    self._copy(sources[first_index])
                if self._is_unchanged(sources):
                    self._append_journaled(self._copies[max(sources)], journaled, keys)
                    self._result = self._result or self._finish()
                    return self._result
            except _Changed:
                continue
        raise StorageError(
            f"{self._source}: its files are replaced faster than they can be copied: try again "
            "when less is compacted"
        )

    def store_commit_floor(self, index: Index) -> None:
        """Record in the copy that its batches through ``index`` are committed. Call it after the
        last :meth:`run`. Durable on return."""
        last = self._copies[max(self._copies)]
        if index > last.mark.commit_floor:
            self._replace_mark(last, replace(last.mark, commit_floor=index))

    def _list_sources(self) -> dict[Index, _Source]:
        """The present segments, by first index."""
        try:
            names = self._disk.list_directory(self._source)
            paths, _ = segments_among(self._disk, self._source, names)
            if not paths:
                raise UnusableDirectory(
                    f"{self._source} contains no log: name the directory of one log. In a "
                    "directory of `open_tables`, each table is a log"
                )
            last = max(paths)
            found = [
                self._read_source(path, is_last=first_index == last)
                for first_index, path in sorted(paths.items())
            ]
            # The header of a segment has the term of the last batch of the segment before it.
            sealed = (
                replace(source, last_term=following.header.prev_term)
                for source, following in pairwise(found)
            )
            return dict(zip(sorted(paths), (*sealed, found[-1]), strict=True))
        except FileNotFoundError as error:
            if not self._disk.exists(self._source):
                raise UnusableDirectory(f"there is no directory {self._source}") from error
            raise _Changed from error
        except OSError as error:
            raise UnusableDirectory(
                f"{self._source} cannot be read ({error.strerror or error})"
            ) from error

    def _read_source(self, path: str, *, is_last: bool) -> _Source:
        file = self._disk.open_readonly(path)
        try:
            header = decode_segment_header(file.read_at(0, HEADER_BYTES), path)
            return _Source(path, header, 0 if is_last else file.size_bytes())
        finally:
            file.close()

    def _is_unchanged(self, sources: dict[Index, _Source]) -> bool:
        """Whether all ``sources`` are unchanged. The last one may have been sealed."""
        now = self._list_sources()
        return all(
            first_index in now
            and now[first_index].header == source.header
            and (not source.size_bytes or replace(now[first_index], path=source.path) == source)
            for first_index, source in sources.items()
        )

    def _drop(self, first_index: Index) -> None:
        _remove_segment(self._disk, f"{self._target}/{segment_name(first_index)}")
        self._copies.pop(first_index, None)
        self._result = None

    def _copy(self, source: _Source) -> None:
        """Make sure that the target has this segment."""
        first_index = source.header.first_index
        copied = self._copies.get(first_index)
        if copied is not None and source.size_bytes and copied.source == source:
            return
        try:
            if copied is not None and copied.source.header == source.header:
                if self._has_nothing_after(copied, source):
                    return
                if copied.index is not None:
                    self._result = None
                    self._copies[first_index] = self._copy_file(source, copied)
                    return
            self._drop(first_index)
            self._copies[first_index] = self._reuse(source) or self._copy_file(source, None)
        except _Changed:
            self._drop(first_index)
            raise

    def _has_nothing_after(self, copied: _Copy, source: _Source) -> bool:
        """Whether an active segment still ends as its copy does."""
        if source.size_bytes or copied.source.size_bytes:
            return False
        with closing(self._open(source)) as read:
            mark = MarkPages().load(read)
            return (
                mark is not None
                and mark.start_offset == copied.mark.start_offset
                and _still_has(read, copied)
                and next(iter(Scan(read, copied.size_bytes, copied.last)), None) is None
            )

    def _reuse(self, source: _Source) -> _Copy | None:
        """Link a sealed segment from the earlier copy, if that has the same one."""
        if not self._previous or not source.size_bytes:
            return None
        name = segment_name(source.header.first_index)
        path = f"{self._previous}/{name}"
        if not self._disk.exists(path):
            return None
        file = self._disk.open_readonly(path)
        try:
            if file.size_bytes() != source.size_bytes:
                return None
            if decode_segment_header(file.read_at(0, HEADER_BYTES), path) != source.header:
                return None
            mark = MarkPages().load(file)
        except Corrupt:
            return None
        finally:
            file.close()
        if mark is None or mark.byte_position != source.size_bytes or mark.is_closed:
            return None
        if mark.term != source.last_term:
            return None
        try:
            self._disk.link(path, f"{self._target}/{name}")
            if self._disk.exists(index_path_of(path)):
                self._disk.link(index_path_of(path), index_path_of(f"{self._target}/{name}"))
        except OSError:
            # It is another file system, or one without hard links.
            if self._disk.exists(f"{self._target}/{name}"):
                self._disk.remove(f"{self._target}/{name}")
            return None
        return _Copy(source, mark, header_at_mark(mark), source.size_bytes, is_reused=True)

    def _copy_file(self, source: _Source, begun: _Copy | None) -> _Copy:
        """Copy a segment, or what follows ``begun``."""
        header = source.header
        path = f"{self._target}/{segment_name(header.first_index)}"
        is_sealed = source.size_bytes > 0
        byte_position = DATA_START
        last = header_before(header)
        index = SparseIndex(LogConfig().index_interval_bytes)
        if begun is not None and begun.index is not None:
            byte_position = begun.size_bytes
            last = begun.last
            index = begun.index
        with closing(self._open(source)) as read:
            # The mark is read before the batches, so the copy must have all that it covers.
            mark = MarkPages().load(read)
            if mark is None:
                raise Corrupt(source.path, MARKS_START, "a mark", "two damaged ones")
            with closing(self._disk.open(path, create=True)) as written:
                if begun is not None and begun.last_journaled is not None:
                    written.truncate(byte_position)
                end = _copy_bytes(read, written, byte_position)
                if begun is not None and not _still_has(read, begun):
                    raise _Changed
                scan = Scan(written, byte_position, last)
                for byte_position, last in scan:
                    index.add(last, byte_position)
                byte_position = scan.byte_position
                # Only an active segment may end with an incomplete batch, and only after its mark.
                if byte_position < mark.byte_position or (is_sealed and byte_position != end):
                    self._check_unchanged(source, mark)
                    raise Corrupt(
                        source.path,
                        byte_position,
                        f"batch {last.next_index}",
                        scan.damage or "the end",
                    )
                written.truncate(byte_position)
                mark = mark_behind(mark, last, byte_position, is_closed=not is_sealed)
                _store_mark(written, mark)
        if len(index):
            write_index(
                self._disk, path, index, seal_of(header, last.next_index - 1, byte_position)
            )
        can_grow = len(index) > 0 and not is_sealed
        return _Copy(
            source, mark, last, byte_position, is_reused=False, index=index if can_grow else None
        )

    def _append_journaled(
        self, copied: _Copy, journaled: Sequence[Batch], keys: "KeyRing | None"
    ) -> None:
        """Let the copy of the active segment end with those ``journaled`` batches that continue it,
        instead of the ones from an earlier call."""
        if copied.index is None:
            return  # the first batch of a segment never goes through the journal
        last = copied.last
        batches = continuation(
            journaled, next_index=last.next_index, end_offset=last.next_offset, last_term=last.term
        )
        last_journaled = batches[-1].header if batches else None
        if last_journaled == copied.last_journaled:
            return
        header = copied.source.header
        path = f"{self._target}/{segment_name(header.first_index)}"
        cipher = SegmentCipher.open(keys, header, copied.source.path) if batches else None
        index = copied.index.until(last.next_index)
        stored = batches if cipher is None else [cipher.encrypt(batch) for batch in batches]
        end = copied.size_bytes
        for batch in stored:
            last = batch.header
            index.add(last, end)
            end += last.size_bytes
        self._result = None
        copied.last_journaled = last_journaled
        copied.mark = mark_behind(copied.mark, last, end, is_closed=True)
        with closing(self._disk.open(path)) as written:
            written.truncate(copied.size_bytes)
            written.write_at(copied.size_bytes, [join_batches(stored)])
            _store_mark(written, copied.mark)
        write_index(self._disk, path, index, seal_of(header, last.next_index - 1, end))

    def _open(self, source: _Source) -> File:
        """Open a segment. Raise _Changed if it was replaced since it was listed."""
        try:
            file = self._disk.open_readonly(source.path)
        except FileNotFoundError as error:
            raise _Changed from error
        try:
            if decode_segment_header(file.read_at(0, HEADER_BYTES), source.path) != source.header:
                raise _Changed
            return file
        except BaseException:
            file.close()
            raise

    def _check_unchanged(self, source: _Source, mark: Mark) -> None:
        """Raise _Changed if a segment was replaced, or truncated by its replica."""
        file = self._open(source)
        try:
            if MarkPages().load(file) != mark:
                raise _Changed
        finally:
            file.close()

    def _finish(self) -> CopiedLog:
        """Check that the segments are consecutive, and sync the directory."""
        disk = self._disk
        copies = [self._copies[first_index] for first_index in sorted(self._copies)]
        for before, copied in pairwise(copies):
            if before.last.next_index != copied.source.header.first_index:
                raise IncompleteLog(
                    f"{self._source}/{segment_name(before.last.next_index)}",
                    0,
                    f"a segment ({before.source.path} ends there)",
                    f"{copied.source.path} as the next one",
                )
        last = copies[-1]
        end_offset = last.mark.next_offset
        for copied in copies:
            # Records after the end of the copy did not make compaction remove records of this file.
            if copied.mark.cleaned_to > end_offset:
                self._limit_cleaned(copied, end_offset)
        sealed = [copied.source.header.first_index for copied in copies[:-1]]
        forget_list(disk, self._target)
        if sealed:
            paths = [f"{self._target}/{segment_name(first)}" for first in sealed]
            committed = min(last.mark.commit_floor, last.mark.index)
            save_list(disk, self._target, committed, end_offset, entries_of(disk, paths, sealed))
        disk.sync_directory(self._target)
        start_offset = max(last.mark.start_offset, copies[0].source.header.base_offset)
        return CopiedLog(
            Offset(start_offset),
            end_offset,
            copies[0].source.header.first_index,
            last.mark.index,
            last.mark.term,
            len(copies),
            sum(copied.mark.byte_position for copied in copies if not copied.is_reused),
            sum(copied.size_bytes for copied in copies if copied.is_reused),
        )

    def _limit_cleaned(self, copied: _Copy, end_offset: Offset) -> None:
        """Let the mark of ``copied`` say that it was compacted only up to ``end_offset``."""
        horizon_offset = min(copied.mark.horizon_offset, end_offset)
        mark = replace(copied.mark, cleaned_to=end_offset, horizon_offset=horizon_offset)
        self._replace_mark(copied, mark)

    def _replace_mark(self, copied: _Copy, mark: Mark) -> None:
        copied.mark = mark
        file = self._disk.open(f"{self._target}/{segment_name(copied.source.header.first_index)}")
        try:
            _store_mark(file, copied.mark)
        finally:
            file.close()


class _Changed(Exception):
    """A file has changed since it was listed."""


def shorten(disk: Disk, directory: str, last_index: int) -> None:
    """Remove the batches after ``last_index`` from a log, also if they are committed.

    The log must be a closed copy that a crash discards. No batch that is removed may have made
    compaction remove records, and none may be before the start. Durable on return.
    """
    firsts = first_indexes_of(disk.list_directory(directory))
    paths = [f"{directory}/{segment_name(first)}" for first in firsts]
    with closing(disk.open_readonly(paths[-1])) as file:
        newest = MarkPages().load(file)
    if newest is None:
        raise Corrupt(paths[-1], MARKS_START, "a mark", "two damaged ones")
    forget_list(disk, directory)
    kept = max(bisect_right(firsts, last_index), 1)
    for path in paths[kept:]:
        _remove_segment(disk, path)
    path = paths[kept - 1]
    if disk.exists(index_path_of(path)):
        disk.remove(index_path_of(path))
    with closing(disk.open(path)) as file:
        last = header_before(decode_segment_header(file.read_at(0, HEADER_BYTES), path))
        end = DATA_START
        for byte_position, header in Scan(file, end, last):
            if header.index > last_index:
                break
            last, end = header, byte_position + header.size_bytes
        file.truncate(end)
        newest = replace(newest, commit_floor=min(newest.commit_floor, Index(last_index)))
        _store_mark(file, mark_behind(newest, last, end, is_closed=True))
    disk.sync_directory(directory)


def _remove_segment(disk: Disk, path: str) -> None:
    for each in (index_path_of(path), path):
        if disk.exists(each):
            disk.remove(each)


def _still_has(read: File, copied: _Copy) -> bool:
    """Whether the replica has not truncated what was copied. If two logs have a batch with the
    same index and term, all batches before it are equal too (Raft §5.3)."""
    if copied.size_bytes == DATA_START:
        return True
    head = copied.last.encode()
    return read.read_at(copied.size_bytes - copied.last.size_bytes, len(head)) == head


def _copy_bytes(read: File, written: File, byte_position: int) -> int:
    """Copy the header, and all from ``byte_position`` on. Return the size of the file."""
    written.write_at(0, [read.read_at(0, MARKS_START)])
    while chunk := read.read_at(byte_position, _CHUNK_BYTES):
        written.write_at(byte_position, [chunk])
        byte_position += len(chunk)
    return byte_position


def _store_mark(file: File, mark: Mark) -> None:
    """Write ``mark`` to both slots, durably."""
    marks = MarkPages()
    for _ in range(2):
        marks.store(file, mark)
        file.sync()
