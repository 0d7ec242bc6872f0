"""Replaces segment files safely, and finishes or undoes such operations after a crash.

A compaction writes its result to ``<first index>.<next index>.compacted`` in this order: batches
and mark, sync, sync of the directory, header, sync. So a valid header means that the file is
complete, and it is the commit point. After it, the segments of the range are removed, and the file
gets the name of the first one. The next open finishes this after any crash.

The next open removes two kinds of compacted files: those without a valid header, which were never
committed, and obsolete ones, whose segments were deleted together with later ones.

An empty last segment is replaced by way of ``<first index>.remade``. The file is complete before
the rename, which is the commit point.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.index_files import remove_optional_files
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import (
    COMPACTED_SUFFIX,
    REMADE_SUFFIX,
    compacted_name,
    compacted_range_of,
    first_indexes_of,
    index_path_of,
    is_remade_name,
    parent_of,
    remade_name,
    segment_name,
)
from quorumlog.log.segments.scan import end_of_data
from quorumlog.log.segments.segment import (
    DATA_START,
    RESERVED_BYTES,
    reserve_segment,
    write_first_pages,
)
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, read_header
from quorumlog.log.segments.sparse_index import decode_seal, read_index
from quorumlog.types import Index


class PendingCompaction(NamedTuple):
    """A compacted file that has not got the name of its first segment yet.

    Attributes:
        first_index, next_index: it is meant to have the batches ``[first_index, next_index)``.
        is_valid: it is complete and not obsolete, so it counts in place of the segments of its
            range. Some of these may be removed already. False: it is to be ignored or removed.
        segments: the first indexes of the segments in its range that still exist.
    """

    path: str
    first_index: Index
    next_index: Index
    is_valid: bool
    segments: list[Index]


def has_header(disk: Disk, path: str, first_index: Index) -> bool:
    """Whether the file has a valid header of the segment ``first_index``. Raises OSError."""
    try:
        return read_header(disk, path).first_index == first_index
    except Corrupt:
        return False


def pending_compactions(
    disk: Disk,
    directory: str,
    names: Sequence[str],
    is_complete: Callable[[Disk, str, Index], bool] = has_header,
) -> Iterator[PendingCompaction]:
    """Judge the compacted files among ``names``, the files in ``directory``. Changes nothing.

    Opening a log, following it and inspecting it all decide here which segments the log has after
    an interrupted compaction, so that they cannot disagree.

    Raises:
        OSError: from ``is_complete``, which is a parameter for callers that tolerate bad disks.
    """
    for name in [name for name in names if name.endswith(COMPACTED_SUFFIX)]:
        indexes = compacted_range_of(name)
        if indexes is None:
            continue
        first_index, next_index = indexes
        path = f"{directory}/{name}"
        firsts = first_indexes_of(names)
        is_valid = not _is_obsolete(firsts, next_index) and is_complete(disk, path, first_index)
        segments = [first for first in firsts if first_index <= first < next_index]
        yield PendingCompaction(path, first_index, next_index, is_valid, segments)


def finish_interrupted(disk: Disk, directory: str) -> tuple[list[str], int]:
    """Finish or undo all interrupted operations in ``directory``.

    Returns:
        The file names afterwards, and the number of finished compactions.
    """
    names = disk.list_directory(directory)
    # The suffix is tested first, because that is fast and a log can have thousands of files.
    remade = [name for name in names if name.endswith(REMADE_SUFFIX) and is_remade_name(name)]
    for name in remade:
        disk.remove(f"{directory}/{name}")
    has_changed = bool(remade)
    finished = 0
    for pending in pending_compactions(disk, directory, names):
        has_changed = True
        if pending.is_valid:
            _make_durable(disk, pending.path)
            others = [first for first in pending.segments if first != pending.first_index]
            replace_segments(disk, directory, pending.first_index, pending.next_index, others)
            finished += 1
        else:
            disk.remove(pending.path)
    return (disk.list_directory(directory) if has_changed else names), finished


def _is_obsolete(firsts: Sequence[Index], next_index: Index) -> bool:
    """Whether the segments of a compacted file were deleted before it could replace them.

    In that case, segments after its range were deleted too. If the file were put in place, batches
    would be missing after it. When a compacted file replaces segments, the first of them is never
    removed.

    Args:
        firsts: first indexes of the existing segments.
        next_index: the end of the range in the name of the file.
    """
    return bool(firsts) and min(firsts) > next_index


def is_unfinished_segment(
    disk: Disk, file: File, path: str, first_index: int, *, is_alone: bool
) -> bool:
    """Whether the last segment, whose ``file`` has no valid header, was never completely created.

    The header is synced before the first batch is written. So such a file has no mark, only zeros
    in place of batches, at most the initially reserved size, and no index file.

    Args:
        is_alone: there is no segment before it.

    Raises:
        OSError
    """
    mark = MarkPages().load(file)
    was_written = mark is not None and mark.index >= first_index
    if was_written or (is_alone and first_index != 1) or file.size_bytes() > RESERVED_BYTES:
        return False
    is_empty = end_of_data(file, DATA_START) == DATA_START
    return is_empty and indexed_end(disk, path, first_index) is None


def indexed_end(disk: Disk, segment_path: str, first_index: int) -> int | None:
    """The last batch of segment ``first_index`` according to its index file, or None without a
    valid one.

    The index of the last segment is written when the log is closed, and an index is removed before
    its segment. So if there is an index, the segment existed and had batches.
    """
    with IgnoredOSErrors():
        stored = disk.open_readonly(index_path_of(segment_path))
        try:
            seal = decode_seal(read_index(stored))
        finally:
            stored.close()
        if seal is not None and seal.first_index == first_index:
            return seal.last_index
    return None


def replace_segments(
    disk: Disk, directory: str, first_index: Index, next_index: Index, others: list[Index]
) -> None:
    """Replace segment ``first_index`` and ``others`` by a complete compacted file.

    Can be repeated after a crash or an error at any point. Durable on return.
    """
    for each in others:
        path = f"{directory}/{segment_name(each)}"
        remove_optional_files(disk, path)
        for obsolete in (index_path_of(path), path):
            with suppress(FileNotFoundError):
                disk.remove(obsolete)
    target = f"{directory}/{segment_name(first_index)}"
    with suppress(FileNotFoundError):
        disk.remove(index_path_of(target))
    remove_optional_files(disk, target)
    # Otherwise the new name could be durable before the removals, and the old segments would remain
    # next to it.
    disk.sync_directory(directory)
    disk.rename(f"{directory}/{compacted_name(first_index, next_index)}", target)
    disk.sync_directory(directory)


def remake_segment(
    disk: Disk, path: str, header: SegmentHeader, mark: Mark
) -> tuple[File, MarkPages]:
    """Replace the last segment, which has no batches, by a new file without batches.

    A crash leaves one of the two files. Can be repeated after an error at any point. Durable on
    return. The returned file is open for writing.
    """
    directory = parent_of(path)
    remade_path = f"{directory}/{remade_name(header.first_index)}"
    file = reserve_segment(disk, remade_path)
    try:
        marks = write_first_pages(file, header, mark, file.sync)
        disk.rename(remade_path, path)
        disk.sync_directory(directory)
    except BaseException:
        file.close()
        raise
    return file, marks


def _make_durable(disk: Disk, path: str) -> None:
    """Sync the header. Everything else is already synced.

    The process that wrote the header may have ended before the sync, or the sync may have failed.
    After a failed sync the kernel treats the page as clean, so the header is written again first.
    """
    file = disk.open(path)
    try:
        file.write_at(0, [file.read_at(0, HEADER_BYTES)])
        file.sync()
    finally:
        file.close()
