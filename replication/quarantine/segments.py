"""Reads a quarantined segment, which may be damaged anywhere, and cuts it. Every call blocks."""

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.ports import Disk, File
from quorumlog.log.format.batch import ENCRYPTED, HEADER_SIZE, Batch, BatchHeader
from quorumlog.log.inspection.damage import Point
from quorumlog.log.inspection.examine import first_point
from quorumlog.log.inspection.inventory import header_in
from quorumlog.log.inspection.survey import Run, SafeReader, survey
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.mark import Mark, MarkPages
from quorumlog.log.segments.paths import parent_of, segment_name
from quorumlog.log.segments.scan import end_of_data, walk_headers
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.types import Index, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

DRAFT_NAME: Final = "piece.new"

_COPY_BYTES: Final = 1024 * 1024
_WALK_BYTES: Final = 64 * 1024
_MAX_HEADERS: Final = 2048
"""Headers in one step."""


class Place(NamedTuple):
    """A byte position between two batches, and what the batch there has to continue."""

    byte_position: int
    point: Point


class Stored(NamedTuple):
    """An intact batch of a segment."""

    byte_position: int
    header: BatchHeader

    @property
    def end(self) -> Place:
        return Place(self.byte_position + self.header.size_bytes, point_after(self.header))


@dataclass(frozen=True, slots=True)
class Contents:
    """What can be read of a segment file.

    Attributes:
        stamps: the size of the file and the time of its last change.
        header, mark: None if there is no valid one.
        runs: the intact batches.
        end: where the data ends, intact or not. Its point is the one after the last intact batch.
    """

    path: str
    stamps: Sequence[int]
    header: SegmentHeader | None
    mark: Mark | None
    runs: Sequence[Run]
    begin: Place
    end: Place

    @property
    def size_bytes(self) -> int:
        return self.stamps[0]

    @property
    def is_intact(self) -> bool:
        intact_bytes = sum(run.end - run.byte_position for run in self.runs)
        return intact_bytes == self.end.byte_position - DATA_START


def point_after(header: BatchHeader) -> Point:
    return Point(header.next_index, header.next_offset, header.term, header.timestamp_ms)


def read_contents(disk: Disk, path: str, first_index: Index) -> Contents:
    """Read and check the whole file. Raises OSError if it cannot be opened."""
    stamps = disk.file_stamps([path])
    header = header_in(disk, path)
    with closing(disk.open_readonly(path)) as file:
        reader = SafeReader(file, lambda size_bytes: None)
        if header is not None:
            begin = Point(
                header.first_index, header.base_offset, header.prev_term, header.prev_timestamp_ms
            )
        else:
            first = first_point(reader, first_index)
            begin = Point(first_index, first.offset if first else Offset(0), Term(0), 0)
        found = survey(reader, DATA_START, begin, stamps[0], None, lambda *batch: None)
        mark = MarkPages().load(reader)
        end = stamps[0] if reader.unreadable() else end_of_data(reader, found.end)
    if mark is not None and mark.byte_position <= stamps[0]:
        end = max(end, mark.byte_position)
    return Contents(
        path, stamps, header, mark, found.runs, Place(DATA_START, begin), Place(end, found.after)
    )


def headers_from(disk: Disk, contents: Contents, start: Place) -> list[Stored]:
    """The next intact batches from ``start`` on. Empty at the end."""
    with closing(disk.open_readonly(contents.path)) as file:
        return list(islice(_walk(file, contents, start), _MAX_HEADERS))


def find(disk: Disk, contents: Contents, index: int) -> Stored | None:
    """The intact batch that covers ``index``."""
    for run in contents.runs:
        if run.begin.index <= index < run.after.index:
            with closing(disk.open_readonly(contents.path)) as file:
                batches = _walk(file, contents, Place(run.byte_position, run.begin))
                return next(each for each in batches if each.header.next_index > index)
    return None


def plain_batches(
    disk: Disk, contents: Contents, start: Place, keys: "KeyRing | None"
) -> Iterator[tuple[int, Batch]]:
    """The intact batches from ``start`` on, decrypted, with their byte positions.

    Raises:
        KeyMissing, WrongKey: ``keys`` does not match.
    """
    path, header = contents.path, contents.header
    cipher = None if header is None else SegmentCipher.open(keys, header, path)
    with closing(disk.open_readonly(path)) as file:
        for byte_position, found in _walk(file, contents, start):
            raw = file.read_at(byte_position, found.size_bytes)
            batch = Batch(found, raw[:HEADER_SIZE], memoryview(raw)[HEADER_SIZE:])
            if cipher is not None:
                yield byte_position, cipher.decrypt(batch, path, byte_position)
            elif not found.flags & ENCRYPTED:
                yield byte_position, batch


def has_lost_key(disk: Disk, contents: Contents) -> bool:
    """Whether it is encrypted, and has lost the header from which its key is derived."""
    if contents.header is not None:
        return False
    return any(
        each.header.flags & ENCRYPTED for each in headers_from(disk, contents, contents.begin)
    )


def keep_only(
    disk: Disk, contents: Contents, parts: Sequence[tuple[Place, Place]], keys: "KeyRing | None"
) -> None:
    """Replace the file by one segment for each of ``parts``. Durable when it returns. After a
    crash, the file may exist beside some of them."""
    targets = [_extract(disk, contents, *part, keys) for part in reversed(parts)]
    if contents.path not in targets:
        disk.remove(contents.path)
        disk.sync_directory(parent_of(contents.path))


def cuts_of(disk: Disk, contents: Contents, piece_bytes: int) -> list[Place]:
    """The places that divide the file into pieces of about ``piece_bytes``."""
    cuts = [contents.begin]
    with closing(disk.open_readonly(contents.path)) as file:
        for each in _walk(file, contents, contents.begin):
            end = each.byte_position + each.header.size_bytes
            if cuts[-1].byte_position + piece_bytes <= end < contents.runs[-1].end:
                cuts.append(each.end)
    return cuts[1:]


def split_off(
    disk: Disk, contents: Contents, start: Place, end: Place, keys: "KeyRing | None"
) -> None:
    """Move the end of the file, from ``start`` to ``end``, into a segment of its own. That needs
    only the space of this piece. Durable when it returns. After a crash, both may have it."""
    _extract(disk, contents, start, end, keys)
    with closing(disk.open(contents.path)) as file:
        marks = MarkPages()
        marks.load(SafeReader(file, lambda size_bytes: None))
        marks.store(file, _mark_at(contents, start.point, start.byte_position))
        file.truncate(start.byte_position)
        file.sync()


def _extract(
    disk: Disk, contents: Contents, start: Place, end: Place, keys: "KeyRing | None"
) -> str:
    """Copy the bytes from ``start`` to ``end`` into a new segment beside the file, damaged ones
    too. Returns its path.

    Raises:
        FileExistsError: a segment with other batches has that name.
        KeyMissing, WrongKey, OSError.
    """
    directory, point, old = parent_of(contents.path), start.point, contents.header
    target = f"{directory}/{segment_name(point.index)}"
    if target != contents.path and disk.exists(target):
        there = read_contents(disk, target, point.index)
        has_all = there.begin.point == point and there.end.point.index >= end.point.index
        if not has_all or (contents.is_intact and not there.is_intact):
            raise FileExistsError(f"{target} has other batches than {contents.path}")
        return target  # a crash has interrupted this, and may have damaged the original
    header = SegmentHeader(point.index, point.offset, point.term, point.timestamp_ms, 0)
    cipher = None
    if old is not None:
        header = replace(header, created_ms=old.created_ms, generation=old.generation)
        if old.key is not None:
            SegmentCipher.open(keys, old, contents.path)
            cipher, header = SegmentCipher.create(keys, header)
            if cipher is None:
                raise PermissionError(f"{contents.path} is encrypted, and no key is active")
    draft, shift = f"{directory}/{DRAFT_NAME}", start.byte_position - DATA_START
    try:
        with closing(disk.open(draft, create=True)) as file:
            file.truncate(0)
            _copy(disk, contents.path, range(start.byte_position, end.byte_position), file)
            if cipher is not None:
                # The key of a segment depends on its header.
                for byte_position, batch in plain_batches(disk, contents, start, keys):
                    stored = cipher.encrypt(batch)
                    if byte_position < end.byte_position:
                        file.write_at(byte_position - shift, [stored.head, stored.body])
                    if batch.header.next_index >= end.point.index:
                        break
            MarkPages().store(file, _mark_at(contents, end.point, end.byte_position - shift))
            file.write_at(0, [header.encode()])
            file.sync()
    except BaseException:
        with suppress(OSError):
            disk.remove(draft)
        raise
    disk.rename(draft, target)
    disk.sync_directory(directory)
    return target


def _copy(disk: Disk, path: str, byte_positions: range, target: File) -> None:
    """An error of a read is raised: the bytes may be readable later."""
    with closing(disk.open_readonly(path)) as source:
        for at in byte_positions[::_COPY_BYTES]:
            data = source.read_at(at, min(_COPY_BYTES, byte_positions.stop - at))
            target.write_at(at - byte_positions.start + DATA_START, [data])


def _mark_at(contents: Contents, point: Point, byte_position: int) -> Mark:
    old = contents.mark
    return Mark(
        Index(point.index - 1),
        byte_position,
        point.offset,
        point.term,
        point.timestamp_ms,
        Index(0 if old is None else min(old.commit_floor, point.index - 1)),
        Offset(0 if old is None else old.start_offset),
    )


def _walk(file: File, contents: Contents, start: Place) -> Iterator[Stored]:
    for run in contents.runs:
        if run.end <= start.byte_position:
            continue
        first = max(start, Place(run.byte_position, run.begin), key=lambda it: it.byte_position)
        index = first.point.index if first.byte_position > run.byte_position else run.begin.index
        for each in walk_headers(
            file, contents.path, first.byte_position, index, run.after.index - 1, _WALK_BYTES
        ):
            yield Stored(*each)
