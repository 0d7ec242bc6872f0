"""Finds the holes of a segment, and the intact batches between them.

A *hole* is a range of bytes that should contain batches and does not. Indexes and offsets have no
gaps, so its neighbours tell which batches these are, even if their headers are destroyed.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import File
from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import (
    ENCRYPTED,
    HEADER_SIZE,
    INTACT_CRC,
    Batch,
    BatchHeader,
    Fields,
    Kind,
    decode_header,
    header_of,
)
from quorumlog.log.holes.patcher import Patcher, Stretch, WrittenSegment
from quorumlog.log.inspection import survey
from quorumlog.log.inspection.damage import Point
from quorumlog.log.inspection.survey import SafeReader
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.segment import DATA_START, placeholder_header
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import Entry, SparseIndex
from quorumlog.types import Buffer, Index, Offset, Term


@dataclass(frozen=True, slots=True)
class Hole:
    """The bytes ``[byte_position, end)`` of a segment, which should be the batches from ``before``
    up to ``after``. If these are none, the bytes are left over from an interrupted repair.

    Attributes:
        before: its term and time are lower bounds for the batches.
        after: its term and time are upper bounds.
        header: the stored header, if at most one of its bits is wrong. Then the hole is one batch.
        is_unreadable: the disk returns an error for some bytes, or the file ends before them.
        next_header: the header of the batch after the hole, if it is known.
        has_intact_body: only a bit of the header is wrong, so the hole needs no copy.
    """

    byte_position: int
    end: int
    before: Point
    after: Point
    header: BatchHeader | None = None
    is_unreadable: bool = False
    next_header: BatchHeader | None = None
    has_intact_body: bool = False

    @property
    def indexes(self) -> range:
        return range(self.before.index, self.after.index)

    @property
    def offsets(self) -> range:
        return range(self.before.offset, self.after.offset)

    @property
    def size_bytes(self) -> int:
        return self.end - self.byte_position

    def error(self, path: str) -> Corrupt:
        expected = f"batch {self.before.index} at offset {self.before.offset}"
        return Corrupt(path, self.byte_position, expected, "corrupt data")


@dataclass(slots=True)
class Contents:
    """The holes of a stretch, and its runs of intact batches."""

    holes: list[Hole] = field(default_factory=list)
    runs: list[survey.Run] = field(default_factory=list)


def examine_stretch(file: File, cipher: SegmentCipher | None, stretch: Stretch) -> Contents:
    """Check all batches of ``stretch``. ``cipher`` is the segment's cipher."""
    reader = _reader_of(file)

    def visit(byte_position: int, fields: Fields, head: Buffer, body: Buffer) -> str | None:
        if _is_unreadable(reader, byte_position, byte_position + HEADER_SIZE + len(body)):
            return "an error of the disk"
        return _wrong_encryption(cipher, Batch(header_of(fields), head, body))

    first, behind = stretch.first, stretch.behind
    bound = _point_of(behind)
    found = survey.survey(
        reader, first.byte_position, _point_of(first), behind.byte_position, bound, visit
    )
    holes = [each for hole in found.holes for each in _split(reader, hole, bound)]
    return Contents(holes, found.runs)


def find_holes(patcher: Patcher, written: WrittenSegment, places: set[int] | None) -> list[Hole]:
    """The holes in the stretches with these byte positions, or in all. Damage that reaches the end
    of a stretch is followed. Blocks, and raises as ``Patcher.reading``."""
    holes: list[Hole] = []
    with patcher.reading(written) as (file, cipher):
        for stretch in written.stretches:
            begin, end = stretch.first.byte_position, stretch.behind.byte_position
            continues = bool(holes) and holes[-1].end == begin
            if places is None or continues or any(begin <= each < end for each in places):
                holes += examine_stretch(file, cipher, stretch).holes
    return holes


def contents_before_mark(file: File, header: SegmentHeader, mark: Mark) -> Contents:
    """Check a whole segment, as far as that is possible without its key."""
    reader = _reader_of(file)
    begin = Point(
        header.first_index, header.base_offset, header.prev_term, header.prev_timestamp_ms
    )
    bound = Point(Index(mark.index + 1), mark.next_offset, mark.term, mark.timestamp_ms)
    found = survey.survey(reader, DATA_START, begin, mark.byte_position, bound, lambda *_: None)
    holes = [each for hole in found.holes for each in _split(reader, hole, bound)]
    return Contents(holes, found.runs)


def index_around_holes(
    file: File, header: SegmentHeader, mark: Mark, interval_bytes: int
) -> SparseIndex:
    """The sparse index of a damaged segment, up to its mark."""
    reader, index = _reader_of(file), SparseIndex(interval_bytes)
    found = contents_before_mark(file, header, mark)
    parts: list[survey.Run | Hole] = [*found.runs, *found.holes]
    for part in sorted(parts, key=lambda part: (part.byte_position, part.end)):
        if isinstance(part, survey.Run):
            _add_run(index, reader, part)
        elif part.header is not None:
            index.add(part.header, part.byte_position)
        else:
            before = part.before
            if not len(index):
                first = placeholder_header(
                    before.index, before.offset, before.term, before.timestamp_ms
                )
                index.add(first, part.byte_position)
            index.skip(part.indexes, are_terms_known=before.term == part.after.term)
    return index


def _add_run(index: SparseIndex, reader: SafeReader, run: survey.Run) -> None:
    def visit(byte_position: int, fields: Fields, head: Buffer, body: Buffer) -> None:
        index.add(header_of(fields), byte_position)

    survey.follow(reader, run.byte_position, run.begin, run.end, visit)


def _split(reader: SafeReader, found: survey.Hole, bound: Point) -> Iterator[Hole]:
    """One hole for each of the first batches whose header is known, and one for the rest."""
    byte_position, before, end = found.byte_position, found.before, found.end
    after = _upper_bound(reader, found, bound)
    while byte_position < end or before.index < after.index:
        header = _header_within(reader, byte_position, end, before, after)
        behind, point = end, after
        if header is not None:
            behind = byte_position + header.size_bytes
            point = Point(header.next_index, header.next_offset, header.term, header.timestamp_ms)
        is_unreadable = behind > reader.size_bytes() or _is_unreadable(
            reader, byte_position, behind
        )
        next_header = _header_within(reader, behind, reader.size_bytes(), point, bound)
        yield Hole(
            byte_position,
            behind,
            before,
            point,
            header,
            is_unreadable,
            next_header,
            not is_unreadable and _has_only_a_wrong_header(reader, byte_position, header),
        )
        byte_position, before = behind, point


def _has_only_a_wrong_header(
    reader: SafeReader, byte_position: int, header: BatchHeader | None
) -> bool:
    if header is None or _header_at(reader, byte_position) is not None:
        return False
    body = reader.read_at(byte_position + HEADER_SIZE, header.body_length)
    return crc32c(body) == header.body_crc


def _upper_bound(reader: SafeReader, found: survey.Hole, bound: Point) -> Point:
    """The end of a hole, with the term and the time of the batch after it."""
    after = found.after or bound
    if after.index == bound.index:
        return bound
    behind = _header_at(reader, found.end)
    if behind is None or behind.index != after.index:
        return replace(after, term=bound.term, timestamp_ms=bound.timestamp_ms)
    return replace(after, term=behind.term, timestamp_ms=behind.timestamp_ms)


def _header_within(
    reader: SafeReader, byte_position: int, end: int, before: Point, after: Point
) -> BatchHeader | None:
    """The header at ``byte_position``, if it is known and that of the first batch of the hole."""
    header = _header_at(reader, byte_position) or _corrected_header(reader, byte_position)
    if header is None or (header.index, header.base_offset) != (before.index, before.offset):
        return None
    if byte_position + header.size_bytes > end or not before.term <= header.term <= after.term:
        return None
    if header.next_index == after.index:
        return header if header.next_offset == after.offset else None
    fits = header.next_index < after.index and header.next_offset <= after.offset
    return header if fits else None


def _header_at(reader: SafeReader, byte_position: int) -> BatchHeader | None:
    try:
        return decode_header(reader.read_at(byte_position, HEADER_SIZE))
    except ProtocolError:
        return None


def _corrected_header(reader: SafeReader, byte_position: int) -> BatchHeader | None:
    for head in with_one_bit_flipped(reader.read_at(byte_position, HEADER_SIZE)):
        if crc32c(head) == INTACT_CRC:
            with suppress(ProtocolError):
                return decode_header(head)
    return None


def with_one_bit_flipped(raw: bytes) -> Iterator[bytes]:
    """If one bit of a header is wrong, its checksum tells which of these is the right one."""
    for at in range(len(raw)):
        for bit in range(8):
            yield raw[:at] + bytes([raw[at] ^ 1 << bit]) + raw[at + 1 :]


def _wrong_encryption(cipher: SegmentCipher | None, stored: Batch) -> str | None:
    if cipher is None or stored.header.kind is Kind.GAP:
        return "an encrypted batch" if stored.header.flags & ENCRYPTED else None
    try:
        cipher.decrypt(stored, "", 0)
    except Corrupt as error:
        return error.got
    return None


def _is_unreadable(reader: SafeReader, byte_position: int, end: int) -> bool:
    return any(at < end and byte_position < at + size for at, size, _ in reader.unreadable())


def _point_of(entry: Entry) -> Point:
    return Point(
        Index(entry.index), Offset(entry.base_offset), Term(entry.term), entry.timestamp_ms
    )


def _reader_of(file: File) -> SafeReader:
    return SafeReader(file, lambda size_bytes: None)
