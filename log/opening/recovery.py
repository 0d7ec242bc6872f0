"""Opens a log directory: finds the segments, scans the last one, and cuts a torn tail.

Torn tail or corruption? The byte position of the first invalid batch in the last segment decides:

- At or after the mark (:class:`quorumlog.log.segments.mark.Mark`) it is a *torn tail*, because
  nothing says that it was ever on stable storage. Recovery cuts it.
- Before the mark it is corruption, and the log does not open. Only a replica opens all the same,
  because the mark tells where its log ends, and its peers can fill the holes.

Valid batches after an invalid one prove nothing: one flush writes many batches, and a power failure
may keep any of its sectors. A sealed segment cannot have a torn tail, because all of it was durable
before the next segment was created.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock, Disk, File
from quorumlog.errors import Corrupt, IncompleteLog, UnusableDirectory
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import HEADER_SIZE, BatchHeader
from quorumlog.log.opening.completeness import (
    check_compacted,
    check_no_lone_index,
    check_own_index,
    check_reach,
    check_sealed,
    check_start,
)
from quorumlog.log.opening.install import WHOLE_LOG, create_first_segment, finish_install
from quorumlog.log.opening.interrupted_operations import finish_interrupted, is_unfinished_segment
from quorumlog.log.opening.segment_list import LIST_NAME, MIN_LISTED, Listed, load_list, save_list
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import is_damage
from quorumlog.log.segments.index_files import build_index, load_index, seal_of
from quorumlog.log.segments.mark import MARKS_START, Mark, MarkPages
from quorumlog.log.segments.paths import (
    count_without_index,
    first_indexes_of,
    segment_name,
    segment_paths,
)
from quorumlog.log.segments.scan import Scan, count_intact_headers, end_of_data, header_at
from quorumlog.log.segments.segment import (
    DATA_START,
    Segment,
    first_mark,
    header_at_mark,
    header_before,
)
from quorumlog.log.segments.segment_files import SegmentChanged, SegmentFiles
from quorumlog.log.segments.segment_header import SegmentHeader, decode_segment_header
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.types import Index, Offset

_REWRITE_BYTES: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class RecoveryReport:
    """What opening a log found and did, as after a crash. An embedded log has it as ``recovery``.

    Attributes:
        was_closed: the log was closed cleanly, so nothing had to be scanned.
        cut_bytes: size of the removed torn tail. 0 after a clean stop.
        cut_batches: number of intact batch headers in it. None of these batches was acknowledged.
        reason: why the tail was cut, or empty.
        removed_segment: path of an empty segment whose creation was interrupted, or empty.
        compactions_finished: number of committed compactions that a crash had interrupted.
        indexes_missing: number of sealed segments without an index file. The files are rebuilt when
            they are needed.
        scanned_bytes: bytes of the last segment that were read and checked.
        was_emptied: the log was replaced by an empty one that continues a state from another
            replica (log/opening/install.py).
        was_created: the log did not exist.
    """

    was_closed: bool = False
    cut_bytes: int = 0
    cut_batches: int = 0
    reason: str = ""
    removed_segment: str = ""
    compactions_finished: int = 0
    indexes_missing: int = 0
    scanned_bytes: int = 0
    was_emptied: bool = False
    was_created: bool = False


class Recovered(NamedTuple):
    """The state of an opened log: its segments, its end, and the open file of the last segment."""

    segments: list[Segment]
    last: BatchHeader
    """Header of the last batch. If the log is empty, a placeholder that the next batch
    continues."""
    commit_floor: Index
    start_offset: Offset
    file: File
    marks: MarkPages
    report: RecoveryReport
    entries: bytes = b""
    """The list entries of the sealed segments, if the log had to be complete."""
    damage: Corrupt | None = None
    """The first damage in the last segment, if the open has found and tolerated some."""


def recover(
    disk: Disk,
    directory: str,
    config: LogConfig,
    clock: Clock,
    files: SegmentFiles,
    *,
    is_complete: bool,
) -> Recovered:
    """Open ``directory``. Create it if it does not exist. Everything that is returned is durable.

    Reads the last segment, unless its mark has its end, and the headers of the first segment and of
    the one before the last. Only the list of file names grows with the log.

    Args:
        is_complete: all files of the log must exist, see :mod:`quorumlog.log.opening.completeness`.
            Then the sealed segments that have changed since they were listed are read too.

    Raises:
        Corrupt: data that may have been acknowledged is damaged. Nothing was changed.
        IncompleteLog: only with ``is_complete``: files are missing, or belong to different moments.
        UnusableDirectory: the directory cannot be created, read or written.
        KeyMissing, WrongKey: the keys do not match the last segment. It was not changed.
    """
    try:
        disk.make_directory(directory)
        names, finished = finish_interrupted(disk, directory)
        was_emptied = finish_install(disk, directory, names, clock, config)
        if was_emptied:
            names = disk.list_directory(directory)
        firsts = first_indexes_of(names)
        removed = _remove_unfinished(disk, directory, firsts)
        listed = load_list(disk, directory) if is_complete and LIST_NAME in names else Listed()
        if is_complete:
            check_no_lone_index(disk, directory, names, firsts[-1] if firsts else 0)
            if not firsts:
                check_reach(directory, listed, 0)
        is_new = not firsts
        if is_new:
            create_first_segment(disk, directory, clock, config, WHOLE_LOG)
            firsts.append(Index(1))

        def check(segments: list[Segment], last: BatchHeader, mark: Mark) -> bytes:
            if not is_complete:
                return b""
            return _check_complete(disk, directory, names, listed, segments, last, mark)

        found = _recover(disk, directory, names, firsts, config, files, check, is_new)
        report = replace(
            found.report,
            removed_segment=removed,
            compactions_finished=finished,
            indexes_missing=count_without_index(names, firsts[-1]),
            was_emptied=was_emptied,
            was_created=is_new,
        )
        return found._replace(report=report)
    except (PermissionError, NotADirectoryError, FileExistsError, IsADirectoryError) as error:
        raise UnusableDirectory(
            f"{directory} cannot be used: {error.strerror or error}; it must be a directory that "
            "this user can write to"
        ) from error


def stored_end(disk: Disk, directory: str) -> BatchHeader:
    """The last batch of a log whose other segments may be damaged or missing. It only reads.

    Raises:
        Corrupt, OSError: the files do not tell.
    """
    names = disk.list_directory(directory)
    if not (firsts := first_indexes_of(names)):
        raise Corrupt(directory, 0, "a segment", "none")
    check_no_lone_index(disk, directory, names, firsts[-1])
    path = f"{directory}/{segment_name(firsts[-1])}"
    with closing(disk.open_readonly(path)) as file:
        header, mark = _load_header(file, path, firsts[-1]), MarkPages().load(file)
        if mark is None or mark.byte_position > max(file.size_bytes(), DATA_START):
            raise Corrupt(path, MARKS_START, "a mark within the file", f"{mark}")
        _check_mark(mark, header, path)
        last = header_at_mark(mark)
        for _, found in Scan(file, mark.byte_position, last):
            last = found
    check_own_index(disk, path, firsts[-1], last.last_index)
    check_compacted(path, mark, last.next_offset)
    if LIST_NAME in names:
        check_reach(directory, load_list(disk, directory), last.last_index)
    return last


def _check_complete(
    disk: Disk,
    directory: str,
    names: list[str],
    listed: Listed,
    segments: list[Segment],
    last: BatchHeader,
    mark: Mark,
) -> bytes:
    """Raise IncompleteLog if files are missing, or belong to different moments.

    The log ends with the batch ``last``. ``mark`` is that of its last segment. Returns the list
    entries of the sealed segments.
    """
    next_index, end_offset = segments[-1].first_index, last.next_offset
    check_own_index(disk, segments[-1].path, next_index, last.next_index - 1)
    check_reach(directory, listed, last.next_index - 1)
    check_start(disk, directory, names, listed, mark, segments[0].header)
    check_compacted(segments[-1].path, mark, end_offset)
    for segment in (segments[0], *segments[-2:-1]):
        if segment.mark is not None:
            check_compacted(segment.path, segment.mark, end_offset)
    if len(segments) <= MIN_LISTED:
        return b""
    entries = check_sealed(disk, segments, end_offset, listed)
    is_start_known = mark.start_offset >= segments[0].base_offset
    if entries != listed.entries and is_start_known:
        save_list(disk, directory, listed.durable_index, end_offset, entries)
    return entries


def _remove_unfinished(disk: Disk, directory: str, firsts: list[Index]) -> str:
    """Remove the last segment if its creation was interrupted. Return its path, or an empty
    string."""
    if not firsts:
        return ""
    path = f"{directory}/{segment_name(firsts[-1])}"
    file = disk.open(path)
    try:
        try:
            decode_segment_header(file.read_at(0, DATA_START), path)
            return ""
        except Corrupt:
            if not is_unfinished_segment(disk, file, path, firsts[-1], is_alone=len(firsts) == 1):
                raise
    finally:
        file.close()
    disk.remove(path)
    disk.sync_directory(directory)
    firsts.pop()
    return path


def _recover(
    disk: Disk,
    directory: str,
    names: list[str],
    firsts: list[Index],
    config: LogConfig,
    files: SegmentFiles,
    check: Callable[[list[Segment], BatchHeader, Mark], bytes],
    is_new: bool,
) -> Recovered:
    """``check`` raises IncompleteLog if segments, last batch and mark show that data is missing.

    ``is_new``: the only segment was just created, so it is durable and need not be written again.
    """
    segments = list(map(Segment, segment_paths(directory, firsts, names), firsts))
    for segment in segments[:-1]:
        segment.is_sealed = True
    last = segments[-1]
    file = disk.open(last.path)
    try:
        header = _load_header(file, last.path, last.first_index)
        SegmentCipher.open(config.keys, header, last.path)
        marks = MarkPages()
        mark = marks.load(file)
        if mark is None:
            raise Corrupt(last.path, MARKS_START, "a mark", "two damaged ones")
        _check_mark(mark, header, last.path)
        if not is_new:
            marks.store_again(file, mark)
        damage = None
        try:
            end, index, report = _read_last(disk, file, last, header, mark, config)
        except (Corrupt, OSError) as error:
            # A file that ends before its mark was cut, and may have lost batches after the mark.
            is_whole = file.size_bytes() >= mark.byte_position
            if files.index_damaged is None or not (is_damage(error) and is_whole):
                raise
            index = files.index_damaged(file, header, mark, config.index_interval_bytes)
            end, report = _scan_from(
                file, last, header_at_mark(mark), mark.byte_position, mark, index
            )
            damage = _as_corrupt(last.path, error)
        if not report.was_closed and not is_new:
            # A process that ended may have left unsynced data in the page cache, which counts as
            # durable from here on. It is written again before the sync, because after a failed
            # fdatasync the kernel treats such pages as clean, and a sync alone would skip them.
            _write_again(
                file, 0 if mark.byte_position == DATA_START else mark.byte_position, last.end
            )
            file.sync()
            disk.sync_directory(directory)
        has_batches = end.last_index >= last.first_index
        first_batch = files.first_of(file, last.path, header) if has_batches else None
        last.load(header, None, first_batch, file.size_bytes() if report.was_closed else last.end)
        last.index = index
        first = _check_neighbours(segments, files)
        floor = Index(min(mark.commit_floor, end.next_index - 1))
        start = Offset(max(mark.start_offset, first.base_offset))
        entries = check(segments, end, mark)
        if not report.was_closed:
            marks.store(file, _mark_at(end, last.end, floor, start))
    except BaseException:
        file.close()
        raise
    floor = max(floor, Index(firsts[0] - 1))
    return Recovered(segments, end, floor, start, file, marks, report, entries, damage)


def _read_last(
    disk: Disk, file: File, segment: Segment, header: SegmentHeader, mark: Mark, config: LogConfig
) -> tuple[BatchHeader, SparseIndex, RecoveryReport]:
    """The header of the last batch, and the index of the last segment. Raises Corrupt."""
    if mark.is_closed and mark.byte_position == file.size_bytes():
        index = _index_of_closed(disk, file, segment.path, header, mark, config)
        return header_at_mark(mark), index, RecoveryReport(was_closed=True)
    index = SparseIndex(config.index_interval_bytes)
    end, report = _scan_from(file, segment, header_before(header), DATA_START, mark, index)
    return end, index, report


def _as_corrupt(path: str, error: Corrupt | OSError) -> Corrupt:
    if isinstance(error, Corrupt):
        return error
    return Corrupt(path, DATA_START, "readable batches", f"an error: {error.strerror}")


def _check_mark(mark: Mark, header: SegmentHeader, path: str) -> None:
    """Raise Corrupt if the mark cannot belong to the segment with this header."""
    if mark.byte_position == DATA_START:
        empty = first_mark(header, mark.commit_floor, mark.start_offset)
        fits = header_at_mark(mark) == header_at_mark(empty)
    else:
        fits = mark.byte_position > DATA_START and mark.index >= header.first_index
    if not fits:
        raise Corrupt(path, MARKS_START, "a mark of this segment", f"{mark}")


def _mark_at(last: BatchHeader, byte_position: int, floor: Index, start: Offset) -> Mark:
    index = Index(last.next_index - 1)
    return Mark(index, byte_position, last.next_offset, last.term, last.timestamp_ms, floor, start)


def _index_of_closed(
    disk: Disk, file: File, path: str, header: SegmentHeader, mark: Mark, config: LogConfig
) -> SparseIndex:
    """The index of the last segment after a clean stop. A segment without batches has no index
    file."""
    interval_bytes = config.index_interval_bytes
    if mark.index < header.first_index:
        return SparseIndex(interval_bytes)
    seal = seal_of(header, mark.index, mark.byte_position)
    index = load_index(disk, path, seal, interval_bytes)
    if index is None:
        index, end = build_index(file, path, header.first_index, mark.index, interval_bytes)
        if end != mark.byte_position:
            raise Corrupt(path, end, f"the last batch to end at {mark.byte_position}", str(end))
    return index


def _check_neighbours(segments: list[Segment], files: SegmentFiles) -> Segment:
    """Check that the last segment continues the one before. Return the first one, loaded."""
    try:
        if len(segments) > 1:
            before, next_first_index = segments[-2], segments[-1].first_index
            with files.acquire(before) as opened:
                mark = before.mark
                # A truncation lowers the mark first. If it was interrupted, the mark is too low.
                if mark is None or mark.index + 1 != next_first_index:
                    _check_ends_before(opened.file, before, next_first_index)
        return files.load(segments[0])
    except SegmentChanged as error:
        raise Corrupt(str(error), 0, "the segment", "no such file") from error


def _check_ends_before(file: File, segment: Segment, next_first_index: int) -> None:
    """Raise Corrupt if there was another segment between ``segment`` and the next one."""
    last = segment.first_index - 1
    byte_position = DATA_START
    while byte_position < segment.end:
        header = header_at(
            file.read_at(byte_position, HEADER_SIZE), 0, segment.path, byte_position, last + 1
        )
        last = header.next_index - 1
        byte_position += header.size_bytes
    if last + 1 != next_first_index:
        raise IncompleteLog(
            segment.path,
            segment.end,
            f"the segment {segment_name(last + 1)} after this one",
            f"{segment_name(next_first_index)} (missing or foreign files)",
        )


def _write_again(file: File, byte_position: int, end: int) -> None:
    """Write the bytes ``[byte_position, end)`` unchanged, so that the next sync includes them."""
    while byte_position < end:
        chunk = file.read_at(byte_position, min(_REWRITE_BYTES, end - byte_position))
        if not chunk:
            # A file without batches may end before the byte position of the first batch.
            return
        file.write_at(byte_position, [chunk])
        byte_position += len(chunk)


def _load_header(file: File, path: str, first_index: Index) -> SegmentHeader:
    header = decode_segment_header(file.read_at(0, DATA_START), path)
    if header.first_index != first_index:
        raise Corrupt(path, 8, f"first index {first_index}", str(header.first_index))
    return header


def _scan_from(
    file: File, segment: Segment, last: BatchHeader, begin: int, mark: Mark, index: SparseIndex
) -> tuple[BatchHeader, RecoveryReport]:
    """Scan the last segment from the byte ``begin`` on, where the batch ``last`` ends. Add the
    batches to ``index``, set the end of the segment, and cut a torn tail. Return the last header.
    """
    scan = Scan(file, begin, last)
    for byte_position, found in scan:
        index.add(found, byte_position)
        last = found
    segment.end = scan.byte_position
    if scan.byte_position < mark.byte_position:
        raise Corrupt(
            segment.path,
            scan.byte_position,
            f"batch {last.next_index}, which was on stable storage",
            scan.damage or "the end of the file",
        )
    scanned_bytes = scan.byte_position - DATA_START
    end = scan.byte_position if scan.damage is None else end_of_data(file, scan.byte_position)
    if end == scan.byte_position:
        return last, RecoveryReport(scanned_bytes=scanned_bytes)
    report = RecoveryReport(
        cut_bytes=end - scan.byte_position,
        cut_batches=count_intact_headers(file, scan.byte_position, end),
        reason=f"{segment.path}: never synced, byte {scan.byte_position}: {scan.damage}",
        scanned_bytes=scanned_bytes,
    )
    file.truncate(scan.byte_position)
    return last, report
