"""The files of sparse indexes. Each is next to its segment, and can be rebuilt from it."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk, File
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.paths import index_path_of, positions_path_of, times_path_of
from quorumlog.log.segments.scan import walk_headers
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import Seal, SparseIndex, decode_index, read_index

_REBUILD_CHUNK_BYTES: Final = 64 * 1024

IndexDamaged = Callable[[File, SegmentHeader, Mark, int], SparseIndex]
"""Builds the index of a damaged segment from its file, its header, its mark and the interval. The
index ends at the mark. See :func:`quorumlog.log.holes.finding.index_around_holes`."""


def seal_of(header: SegmentHeader, last_index: int, end: int) -> Seal:
    return Seal(header.first_index, header.created_ms, header.generation, last_index, end)


def load_index(
    disk: Disk, segment_path: str, seal: Seal, interval_bytes: int
) -> SparseIndex | None:
    """The index in the file next to a segment, or None if it cannot be used."""
    with IgnoredOSErrors():
        stored = disk.open_readonly(index_path_of(segment_path))
        try:
            return decode_index(read_index(stored), seal, interval_bytes)
        finally:
            stored.close()
    return None


def build_index(
    file: File, path: str, first_index: int, last_index: int, interval_bytes: int
) -> tuple[SparseIndex, int]:
    """Build the index of a segment from its batches. Return it with the byte position after the
    last batch.

    Raises:
        Corrupt: a header is damaged.
    """
    index = SparseIndex(interval_bytes)
    end = DATA_START
    for byte_position, header in walk_headers(
        file, path, DATA_START, first_index, last_index, _REBUILD_CHUNK_BYTES
    ):
        index.add(header, byte_position)
        end = byte_position + header.size_bytes
    return index, end


def write_index(disk: Disk, segment_path: str, index: SparseIndex, seal: Seal) -> None:
    """Write the index file of a segment. It is not synced, because it can be rebuilt."""
    if index.is_partial:
        return
    file = disk.open(index_path_of(segment_path), create=True)
    try:
        encoded = index.encode(seal)
        file.write_at(0, [encoded])
        file.truncate(len(encoded))
    finally:
        file.close()


def remove_time_index(disk: Disk, segment_path: str) -> bool:
    """Remove the time index of a segment. Return whether it had one."""
    return _remove(disk, times_path_of(segment_path))


def remove_optional_files(disk: Disk, segment_path: str) -> None:
    """Remove the time index and the position file of a segment."""
    remove_time_index(disk, segment_path)
    _remove(disk, positions_path_of(segment_path))


def _remove(disk: Disk, path: str) -> bool:
    if not disk.exists(path):
        return False
    with suppress(FileNotFoundError):
        disk.remove(path)
    return True
