"""Restores the headers, marks and lengths of segments from the other files of their log, so that it
opens with holes. Each change can be repeated after a crash. Everything blocks."""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk
from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import ENCRYPTED, HEADER_SIZE, MAGIC, decode_header
from quorumlog.log.holes.finding import with_one_bit_flipped
from quorumlog.log.inspection.damage import ORIGIN, Point
from quorumlog.log.inspection.examined import point_at
from quorumlog.log.inspection.survey import SafeReader
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.disk_errors import is_damage
from quorumlog.log.segments.mark import MARKS_START, Mark, MarkPages
from quorumlog.log.segments.paths import (
    first_index_of_index,
    first_indexes_of,
    index_path_of,
    parent_of,
    remade_name,
    segment_name,
)
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import (
    HEADER_BYTES,
    SegmentHeader,
    decode_segment_header,
    read_header,
)
from quorumlog.log.segments.sparse_index import Seal, decode_seal, read_index
from quorumlog.types import Index

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_SEARCH_BYTES: Final = 1024 * 1024


def restore_segments(
    disk: Disk,
    directory: str,
    keys: "KeyRing | None",
    lose_end: Callable[[], None],
    *,
    may_be_compacted: bool,
) -> list[str]:
    """Give segments their destroyed first pages and their length again, and create the missing
    ones, as far as the other files tell what they were. Lost batches become holes. Returns the
    paths. Raises OSError.

    Args:
        lose_end: called before a change that hides that the log may have been longer.
    """
    names = disk.list_directory(directory)
    firsts = first_indexes_of(names)
    indexed = {first for name in names if (first := first_index_of_index(name)) is not None}
    known = sorted({*firsts, *indexed, *_firsts_of_gaps(disk, directory, firsts)})
    paths = {first: f"{directory}/{segment_name(first)}" for first in known}
    restored = set()
    for first in firsts:
        path = paths[first]
        if _header_of(disk, path) is None and (header := former_header(disk, path, first)):
            _write_pages(disk, path, header, None)
            restored.add(path)
    for first, path in paths.items():
        if pages := former_pages(disk, directory, first, may_be_compacted=may_be_compacted):
            if disk.exists(path) and (_header_of(disk, path) or _is_plain(disk, path)):
                _write_pages(disk, path, *pages)
            else:
                _create(disk, directory, *pages, keys)  # without its salt, no batch can be read
            restored.add(path)
    for first in firsts:
        if _extend(disk, paths[first], lose_end if first == firsts[-1] else None):
            restored.add(paths[first])
    return sorted(restored)


def _firsts_of_gaps(disk: Disk, directory: str, firsts: Sequence[Index]) -> Iterator[Index]:
    """Where segments are missing before or between those with ``firsts``."""
    paths = [f"{directory}/{segment_name(first)}" for first in firsts]
    if paths and (header := _header_of(disk, paths[0])) and header.base_offset:
        mark = _mark_of(disk, paths[-1])
        if mark is not None and mark.start_offset == 0:
            yield ORIGIN.index
    for path, following in zip(paths, firsts[1:], strict=False):
        mark = _mark_of(disk, path)
        # After an interrupted truncation, batches follow the mark.
        if mark and mark.index + 1 < following and _size_of(disk, path) == mark.byte_position:
            yield Index(mark.index + 1)


def _write_pages(disk: Disk, path: str, header: SegmentHeader, mark: Mark | None) -> None:
    with closing(disk.open(path)) as file:
        if mark is not None and _mark_of(disk, path) is None:
            MarkPages().store(file, mark)
        file.write_at(0, [header.encode().ljust(MARKS_START, b"\0")])
        file.sync()


def _extend(disk: Disk, path: str, lose_end: Callable[[], None] | None) -> bool:
    """Append zeros to a segment that ends before its mark. ``lose_end``: it is the last one."""
    mark = _mark_of(disk, path)
    with closing(disk.open(path)) as file:
        if mark is None or not mark.byte_position > file.size_bytes():
            return False
        # After a power failure, the mark may be from before the last synced write.
        if lose_end is not None and not mark.is_closed:
            lose_end()
        file.allocate(mark.byte_position)
        file.sync()
    return True


def former_header(disk: Disk, path: str, first_index: Index) -> SegmentHeader | None:
    """The header that a segment had before it was damaged. None: nothing tells, as when the salt
    of an encrypted segment is lost. The log may be open. Raises OSError."""
    with closing(disk.open_readonly(path)) as file:
        reader = SafeReader(file, lambda size_bytes: None)
        raw, head = reader.read_at(0, HEADER_BYTES), reader.read_at(DATA_START, HEADER_SIZE)
        mark = MarkPages().load(reader)
    for corrected in with_one_bit_flipped(raw):
        with suppress(Corrupt):
            header = decode_segment_header(corrected, path)
            return header if header.first_index == first_index else None
    begin = _point_before(disk, parent_of(path), first_index)
    try:
        first = decode_header(head)
    except ProtocolError:
        return None
    if begin is None or mark is None or not _is_plain(disk, path):
        return None
    if (first.index, first.base_offset) != (begin.index, begin.offset):
        return None
    seal = _seal_of(disk, path, first_index)
    if seal is None:
        return _header_at(begin, first.timestamp_ms, int(mark.cleaned_to > 0))
    return _header_at(begin, seal.created_ms, seal.generation)


def _is_plain(disk: Disk, path: str) -> bool:
    """Whether a segment has intact headers, and the first with a body is not encrypted."""
    has_headers = False
    with closing(disk.open_readonly(path)) as file:
        reader = SafeReader(file, lambda size_bytes: None)
        for start in range(DATA_START, file.size_bytes(), _SEARCH_BYTES):
            chunk = bytes(reader.read_at(start, _SEARCH_BYTES + HEADER_SIZE))
            for found in re.finditer(re.escape(MAGIC.to_bytes(4, "little")), chunk):
                with suppress(ProtocolError):
                    header = decode_header(chunk, found.start())
                    if header.body_length:
                        return not header.flags & ENCRYPTED
                    has_headers = True
    return has_headers


def former_pages(
    disk: Disk, directory: str, first: Index, *, may_be_compacted: bool
) -> tuple[SegmentHeader, Mark] | None:
    """Header and mark of a sealed segment that has lost one of them or its file, according to its
    index file and its neighbours. Consecutive missing segments become one. None: it has both, or
    they do not tell. The log may be open. Raises OSError."""
    path = f"{directory}/{segment_name(first)}"
    header, mark = _header_of(disk, path), _mark_of(disk, path) if disk.exists(path) else None
    following = [each for each in first_indexes_of(disk.list_directory(directory)) if each > first]
    if (header is not None and mark is not None) or not following:
        return None
    next_path = f"{directory}/{segment_name(following[0])}"
    after, last_index = _header_of(disk, next_path), Index(following[0] - 1)
    seal = _seal_of(disk, path, first)
    if seal is not None and seal.last_index != last_index:
        seal = None
    # How far a segment was compacted is lost with its mark, and a copy could bring records back.
    is_rewritten = seal is None or seal.generation or (header is not None and header.generation)
    if after is None or (mark is None and may_be_compacted and is_rewritten):
        return None
    if header is None:
        if (begin := _point_before(disk, directory, first)) is None:
            return None
        # The segment before may be an older copy, whose end a later leader has replaced.
        if seal is None and begin != ORIGIN and begin.term != after.prev_term:
            return None
        created_ms = after.prev_timestamp_ms if seal is None else seal.created_ms
        header = _header_at(begin, created_ms, 0 if seal is None else seal.generation)
    if mark is not None:
        return (header, mark) if mark.index == last_index else None
    if (next_mark := _mark_of(disk, next_path)) is None:
        return None
    # A hole of the wrong size only costs a new file.
    end = max(_size_of(disk, path) if disk.exists(path) else 0, DATA_START + HEADER_SIZE)
    mark = Mark(
        last_index,
        end if seal is None else seal.end,
        after.base_offset,
        after.prev_term,
        after.prev_timestamp_ms,
        min(next_mark.commit_floor, last_index),
        min(next_mark.start_offset, after.base_offset),
    )
    return header, mark


def _create(
    disk: Disk, directory: str, header: SegmentHeader, mark: Mark, keys: "KeyRing | None"
) -> None:
    """Create a segment with zeros for its batches."""
    draft, path = (
        f"{directory}/{name(header.first_index)}" for name in (remade_name, segment_name)
    )
    _, header = SegmentCipher.create(keys, header)
    with closing(disk.open(draft, create=True)) as file:
        file.truncate(0)
        file.allocate(mark.byte_position)
        MarkPages().store(file, mark)
        file.write_at(0, [header.encode()])
        file.sync()
    disk.rename(draft, path)
    disk.sync_directory(directory)


def _point_before(disk: Disk, directory: str, first_index: Index) -> Point | None:
    """What a segment continues, according to the mark of the one before it."""
    if first_index == ORIGIN.index:
        return ORIGIN
    firsts = first_indexes_of(disk.list_directory(directory))
    before = max((each for each in firsts if each < first_index), default=None)
    mark = None if before is None else _mark_of(disk, f"{directory}/{segment_name(before)}")
    return point_at(mark) if mark is not None and mark.index + 1 == first_index else None


def _header_at(begin: Point, created_ms: int, generation: int) -> SegmentHeader:
    return SegmentHeader(
        begin.index, begin.offset, begin.term, begin.timestamp_ms, created_ms, generation
    )


def _header_of(disk: Disk, path: str) -> SegmentHeader | None:
    """None: it is destroyed, or the file is missing."""
    try:
        return read_header(disk, path) if disk.exists(path) else None
    except (Corrupt, OSError) as error:
        if not is_damage(error):
            raise
        return None


def _mark_of(disk: Disk, path: str) -> Mark | None:
    with closing(disk.open_readonly(path)) as file:
        return MarkPages().load(SafeReader(file, lambda size_bytes: None))


def _seal_of(disk: Disk, path: str, first_index: Index) -> Seal | None:
    with suppress(OSError), closing(disk.open_readonly(index_path_of(path))) as file:
        seal = decode_seal(read_index(file))
        if seal is not None and seal.first_index == first_index:
            return seal
    return None


def _size_of(disk: Disk, path: str) -> int:
    with closing(disk.open_readonly(path)) as file:
        return file.size_bytes()
