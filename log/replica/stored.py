"""Reads the end of a log and the headers of its batches, without opening it and without keys."""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import closing
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk, File
from quorumlog.errors import Corrupt
from quorumlog.log.config import LogConfig
from quorumlog.log.following.follower import segments_among
from quorumlog.log.format.batch import BatchHeader
from quorumlog.log.opening.completeness import end_behind
from quorumlog.log.segments.index_files import load_index, seal_of
from quorumlog.log.segments.mark import MARKS_START, Mark, MarkPages
from quorumlog.log.segments.scan import walk_headers
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import HEADER_BYTES, decode_segment_header
from quorumlog.types import Index

_CHUNK_BYTES: Final = 64 * 1024


class StoredEnd(NamedTuple):
    """The mark of the last segment, and the index after its batches. They may pass the mark."""

    mark: Mark
    next_index: Index


def stored_end(disk: Disk, directory: str) -> StoredEnd | None:
    """The end of the segments, or None if there are none. Raises Corrupt, OSError."""
    paths = _segments_in(disk, directory)
    if not paths:
        return None
    path = paths[max(paths)]
    with closing(disk.open_readonly(path)) as file:
        mark = _mark_in(file, path)
        return StoredEnd(mark, end_behind(file, path, mark))


def stored_headers(disk: Disk, directory: str, first_index: int) -> Iterator[BatchHeader]:
    """The headers in the segments, from the batch with ``first_index`` on, or from the start of the
    log if that is later. Raises Corrupt, OSError."""
    paths = _segments_in(disk, directory)
    firsts = sorted(paths)
    for first in firsts[max(bisect_right(firsts, first_index) - 1, 0) :]:
        for header in _headers_in(disk, paths[first], first_index):
            if header.next_index > first_index:
                yield header


def _headers_in(disk: Disk, path: str, near_index: int) -> Iterator[BatchHeader]:
    """The headers of one segment. An index file lets them begin shortly before ``near_index``."""
    with closing(disk.open_readonly(path)) as file:
        segment = decode_segment_header(file.read_at(0, HEADER_BYTES), path)
        mark = _mark_in(file, path)
        byte_position, index = DATA_START, int(segment.first_index)
        seal = seal_of(segment, mark.index, mark.byte_position)
        sparse = load_index(disk, path, seal, LogConfig().index_interval_bytes)
        if sparse and near_index > index:
            entry = sparse.at_index(near_index)
            byte_position, index = entry.byte_position, entry.index
        last_index = end_behind(file, path, mark) - 1
        for _, header in walk_headers(file, path, byte_position, index, last_index, _CHUNK_BYTES):
            yield header


def _segments_in(disk: Disk, directory: str) -> dict[Index, str]:
    paths, _ = segments_among(disk, directory, disk.list_directory(directory))
    return paths


def _mark_in(file: File, path: str) -> Mark:
    mark = MarkPages().load(file)
    if mark is None:
        raise Corrupt(path, MARKS_START, "a mark", "two damaged ones")
    return mark
