"""Checks whether the files of a log belong together, so that no acknowledged record is missing.

An unfinished copy, a restore without one of the files, and a copy of a directory that was written
at the same time leave files that are intact individually. Missing records show only in what the
files say about each other:

- The mark of a segment names its last batch. The next segment has to begin after it.
- The mark also has the offset up to which compaction has searched for newer records of the same
  keys. The records that supersede removed ones are before that offset, so the log has to reach it.
- The mark of the last segment has the start offset of the log.
- An index file is written only for a segment with batches, and removed before its segment. So for
  each index file there must be a segment with these batches.
- The list of segments (:mod:`quorumlog.log.opening.segment_list`) has the end of the log.

Reading every segment would make an open slower with each of them. The list contains the segments
that were found to be consecutive, so only those that differ from it are read. If the list is
missing or damaged, all segments are read, and the log opens.

These functions only read. They are called when a log is opened for its users, not by the tools that
repair a log.
"""

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt, IncompleteLog
from quorumlog.log.lock_signature import names_a_replica
from quorumlog.log.opening.interrupted_operations import indexed_end
from quorumlog.log.opening.segment_list import LIST_NAME, Listed, entries_of
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import first_index_of_index, parent_of, segment_name
from quorumlog.log.segments.scan import walk_headers
from quorumlog.log.segments.segment import Segment
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header
from quorumlog.types import Index

_WALK_BYTES: Final = 64 * 1024


def check_own_index(disk: Disk, path: str, first_index: int, last_index: int) -> None:
    """Raise IncompleteLog if the last segment has fewer batches than its index says."""
    indexed = indexed_end(disk, path, first_index)
    if indexed is not None and indexed > last_index:
        raise IncompleteLog(
            path,
            0,
            f"batches up to {indexed}, according to its index",
            f"an older copy, which ends with batch {last_index}",
        )


def check_no_lone_index(disk: Disk, directory: str, names: Sequence[str], first_index: int) -> None:
    """Raise IncompleteLog if there is an index file for a missing segment after the last one.

    Args:
        names: the names of the files in ``directory``, sorted.
        first_index: first index of the last segment. 0: there are no segments.
    """
    begin = bisect_right(names, segment_name(first_index)) if first_index else 0
    for name in names[begin:]:
        lost = first_index_of_index(name)
        if lost is None or lost <= first_index:
            continue
        missing = f"{directory}/{segment_name(lost)}"
        if indexed_end(disk, missing, lost) is not None:
            raise _missing(missing, "its index is there")


def check_reach(directory: str, listed: Listed, last_index: int) -> None:
    """Raise IncompleteLog if the log ends before batches that were durable and committed."""
    if listed.durable_index > last_index:
        raise IncompleteLog(
            f"{directory}/{segment_name(last_index + 1)}",
            0,
            f"batches up to {listed.durable_index}, according to {directory}/{LIST_NAME}",
            f"a log that ends with batch {last_index}: its last file is missing, or an older copy",
        )


def check_start(
    disk: Disk,
    directory: str,
    names: Sequence[str],
    listed: Listed,
    mark: Mark,
    first: SegmentHeader,
) -> None:
    """Raise IncompleteLog if segments before the first one are missing.

    On a full disk, release 0.1 may remove segments before their deletion is durable. So a missing
    segment counts as lost only if the index file of the segment exists, or if a later release has
    had the log: it has a list, or names its replica.

    Args:
        names: the names of the files in ``directory``, sorted.
        mark: the mark of the last segment.
        first: the header of the first segment.
    """
    if mark.start_offset >= first.base_offset:
        return
    before = listed.before(first.first_index)
    missing = f"{directory}/{'*.log' if before is None else segment_name(before)}"
    is_lost = listed.is_kept or names_a_replica(disk, directory)
    for name in names:
        lost = first_index_of_index(name)
        if lost is None or lost >= first.first_index:
            break
        path = f"{directory}/{segment_name(lost)}"
        if indexed_end(disk, path, lost) is not None:
            missing, is_lost = path, True
            break
    if is_lost:
        raise IncompleteLog(
            missing,
            0,
            f"a segment with offset {mark.start_offset}, where the log starts",
            f"{segment_name(first.first_index)}, which begins at {first.base_offset}, as the "
            "first segment",
        )


def check_sealed(
    disk: Disk,
    segments: Sequence[Segment],
    end_offset: int,
    listed: Listed,
) -> bytes:
    """Raise IncompleteLog if sealed segments are not consecutive, or belong to a longer log.

    Damage inside a segment is not checked here. Readers find it.

    Args:
        segments: all segments in order. The last one is not sealed.
        end_offset: the end of the log.

    Returns:
        The list entries of the sealed segments.

    Raises:
        IncompleteLog
        OSError: from the disk. FileNotFoundError also if a file was removed in the meantime.
    """
    firsts = [each.first_index for each in segments]
    entries = entries_of(disk, [each.path for each in segments[:-1]], firsts[:-1])
    if listed.covers(entries, end_offset):
        return entries
    unchanged = listed.unchanged_of(entries, end_offset)
    for is_unchanged, (segment, behind) in zip(unchanged, pairwise(segments), strict=True):
        if not is_unchanged:
            check_segment(disk, segment, behind.first_index, end_offset)
    return entries


def check_segment(disk: Disk, segment: Segment, next_index: int, end_offset: int) -> None:
    """Raise IncompleteLog if a sealed segment does not end before ``next_index``, or if its log was
    longer than ``end_offset``. Raises OSError."""
    path = segment.path
    file = disk.open_readonly(path)
    try:
        _check_header(file, path, segment.first_index)
        mark = MarkPages().load(file)
        if mark is None:
            return
        check_compacted(path, mark, end_offset)
        end = end_behind(file, path, mark)
        is_whole = mark.byte_position == file.size_bytes()
    finally:
        file.close()
    if end < next_index and is_whole:
        missing = f"{parent_of(path)}/{segment_name(end)}"
        raise _missing(missing, f"{path} ends there, and the next one begins with {next_index}")
    if end < next_index:
        raise IncompleteLog(
            path,
            mark.byte_position,
            f"batches up to {next_index - 1}, which the next segment continues",
            f"an older copy, which ends with batch {end - 1}",
        )
    if end > next_index:
        raise IncompleteLog(
            path,
            0,
            f"batches before {next_index}, with which the next segment begins",
            f"batches up to {end - 1}: the two files were copied at different times",
        )


def check_compacted(path: str, mark: Mark, end_offset: int) -> None:
    """Raise IncompleteLog if the records are missing that supersede those removed by compaction."""
    if mark.cleaned_to > end_offset:
        raise IncompleteLog(
            path,
            0,
            f"a log that reaches offset {mark.cleaned_to}, up to which it was compacted",
            f"one that ends at offset {end_offset}: a copy made while the log was compacted",
        )


def _check_header(file: File, path: str, first_index: Index) -> None:
    with suppress(Corrupt):
        found = decode_segment_header(file.read_at(0, HEADER_BYTES), path).first_index
        if found != first_index:
            raise IncompleteLog(path, 8, f"the segment that begins with {first_index}", str(found))


def end_behind(file: File, path: str, mark: Mark) -> Index:
    """The index after the last batch of a segment.

    Batches may follow the mark: a truncation lowers the mark before it removes batches, and after a
    power failure the mark may be the one before.
    """
    size_bytes = file.size_bytes()
    end, byte_position = Index(mark.index + 1), mark.byte_position
    if size_bytes < byte_position:
        raise IncompleteLog(
            path, size_bytes, f"{byte_position} bytes that were on stable storage", f"{size_bytes}"
        )
    with suppress(Corrupt):
        while byte_position < size_bytes:
            for at, header in walk_headers(file, path, byte_position, end, end, _WALK_BYTES):
                end, byte_position = header.next_index, at + header.size_bytes
    return end


def _missing(path: str, why: str) -> IncompleteLog:
    return IncompleteLog(path, 0, f"a segment ({why})", "no such file")
