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

from collections.abc import Sequence
from contextlib import suppress

from quorumlog.errors import Corrupt
from quorumlog.log.segments.index_files import remove_time_index
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import (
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
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header
from quorumlog.log.segments.sparse_index import decode_seal, read_index
from quorumlog.ports import Disk, File
from quorumlog.types import Index


def finish_interrupted(disk: Disk, directory: str) -> tuple[list[str], int]:
    """Finish or undo all interrupted operations in ``directory``.

    Returns:
        The file names afterwards, and the number of finished compactions.
    """
    names = disk.list_directory(directory)
    # First select the few names that are neither segments nor indexes.
    unusual = [name for name in names if name[-4:] != ".log" and name[-6:] != ".index"]
    remade = [name for name in unusual if is_remade_name(name)]
    for name in remade:
        disk.remove(f"{directory}/{name}")
    ranges = [each for name in unusual if (each := compacted_range_of(name)) is not None]
    finished = 0
    for first_index, next_index in ranges:
        path = f"{directory}/{compacted_name(first_index, next_index)}"
        firsts = first_indexes_of(names)
        if not is_obsolete_compaction(firsts, next_index) and _is_complete(disk, path, first_index):
            _make_durable(disk, path)
            others = [first for first in firsts if first_index < first < next_index]
            replace_segments(disk, directory, first_index, next_index, others)
            finished += 1
        else:
            disk.remove(path)
    return (disk.list_directory(directory) if ranges or remade else names), finished


def is_obsolete_compaction(firsts: Sequence[Index], next_index: Index) -> bool:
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
    with suppress(OSError):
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
        remove_time_index(disk, path)
        for obsolete in (index_path_of(path), path):
            with suppress(FileNotFoundError):
                disk.remove(obsolete)
    target = f"{directory}/{segment_name(first_index)}"
    with suppress(FileNotFoundError):
        disk.remove(index_path_of(target))
    remove_time_index(disk, target)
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


def _is_complete(disk: Disk, path: str, first_index: Index) -> bool:
    file = disk.open_readonly(path)
    try:
        return decode_segment_header(file.read_at(0, HEADER_BYTES), path).first_index == first_index
    except Corrupt:
        return False
    finally:
        file.close()
