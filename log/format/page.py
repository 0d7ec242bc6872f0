"""The page: consecutive batches of one log that a reader checks and decodes together.

A service appends one record at a time, so most batches have one record. An object and a few calls
for each batch would cost ten times as much as its record. So a page has a sequence for each header
field, and its bodies are joined and parsed in one call (``record_columns.py``). Small batches are
verified in runs (``runs.py``), and all others in one loop.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, chain, repeat
from operator import add
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import CodecUnavailable, InvalidBatch, ProtocolError, QuorumlogError
from quorumlog.log.format.batch import (
    GAP_SHAPE,
    HEAD_CODEC_AT,
    HEAD_FLAGS_AT,
    HEADER_SIZE,
    INTACT_CRC,
    LOW_SHAPE_BITS,
    MAGIC,
    MAX_COPIED_BYTES,
    MAX_RECORDS_PER_BATCH,
    PLAIN_SHAPE,
    SHAPE_CODEC_SHIFT,
    SPARSE,
    Batch,
    Kind,
    iterate_batches,
    verified_header,
)
from quorumlog.log.format.compression import MAX_DECODED_BYTES, decompress
from quorumlog.log.format.records import parse_records, plain_body
from quorumlog.log.format.runs import (
    BASE_OFFSET_AT,
    MIN_RUN_BYTES,
    TIMESTAMP_AT,
    Run,
    cut,
    find_run,
)
from quorumlog.types import Buffer

PAGE_RECORDS: Final = 500
"""A page ends with the batch that gives it this many offsets. A batch is never divided."""

_PAGE_OBJECT_BYTES: Final = 900
_BATCH_OBJECT_BYTES: Final = 200
_PACKED_BATCH_BYTES: Final = 32
_ONE_RECORD: Final = [1]
_FIRST: Final = slice(0, 1)
_NO_END: Final = 1 << 65
_FIELDS: Final = struct.Struct("<IIII16xQQ20xQ4x")
"""Magic, body_crc, body_length, record_count, base_offset, timestamp_ms, and the shape."""
_DENSE_SHAPES: Final = frozenset(PLAIN_SHAPE | codec << SHAPE_CODEC_SHIFT for codec in range(256))
"""The shapes of RECORDS batches without flags."""


class Joined(NamedTuple):
    """The records of consecutive batches as one plain body, which protobuf parses in one call.

    Attributes:
        body: it has no offset deltas. The versions of keys follow the records of each batch.
        offsets, timestamps_ms: one entry for each record of ``body``.
        wanted: the records that the reader has asked for. Only whole batches are joined.
        end: the offset at which the reader continues.
    """

    body: bytes
    offsets: Sequence[int]
    timestamps_ms: Sequence[int]
    wanted: slice
    end: int


class Page:
    """The verified batches that have the records ``[start, next_offset)``.

    The sequences have one entry for each batch, and each batch has a record in that range. The
    first batch may begin before ``start``, and the last one may end after ``next_offset``.

    Attributes:
        heads: the encoded headers.
        counts: the number of offsets of each batch.
        is_plain: no batch has a codec or is sparse, so the bodies can be joined as they are.
    """

    __slots__ = (
        "base_offsets",
        "bodies",
        "counts",
        "heads",
        "is_plain",
        "next_offset",
        "start",
        "timestamps_ms",
    )

    def __init__(self, offset: int) -> None:
        self.start = self.next_offset = offset
        self.is_plain = True
        self.heads: Sequence[bytes] = ()
        self.bodies: Sequence[Buffer] = ()
        self.base_offsets: Sequence[int] = ()
        self.counts: Sequence[int] = ()
        self.timestamps_ms: Sequence[int] = ()

    @staticmethod
    def of_batches(batches: Sequence[Batch], end: int) -> "Page":
        """The page with the records before ``end`` of some RECORDS batches that were verified."""
        page = Page(batches[0].header.base_offset)
        page.next_offset = end
        rows = []
        for batch in batches:
            header = batch.header
            if header.codec or header.flags & SPARSE:
                page.is_plain = False
            place = header.base_offset, header.record_count, header.timestamp_ms
            rows.append((bytes(batch.head), batch.body, *place))
        columns = zip(*rows, strict=True)
        page.heads, page.bodies, page.base_offsets, page.counts, page.timestamps_ms = columns
        return page

    def __len__(self) -> int:
        return len(self.counts)

    @property
    def size_bytes(self) -> int:
        return HEADER_SIZE * len(self.counts) + sum(map(len, self.bodies))

    @property
    def overhead_bytes(self) -> int:
        """An estimate of the memory that its objects take beyond ``size_bytes``."""
        return _PAGE_OBJECT_BYTES + _BATCH_OBJECT_BYTES * len(self.counts)

    @property
    def offset_count(self) -> int:
        """The offsets of its batches from ``start`` on, without the gaps between them."""
        return sum(self.counts) - (self.start - self.base_offsets[0]) if self.counts else 0

    def batch(self, number: int) -> Batch:
        head = self.heads[number]
        return Batch(verified_header(head), head, self.bodies[number])

    def batches(self) -> Iterator[Batch]:
        return map(self.batch, range(len(self)))

    def number_at(self, offset: int) -> int:
        """The number of the last batch that begins at or before ``offset``, or else 0."""
        return max(bisect_right(self.base_offsets, offset) - 1, 0)

    def offset_of(self, number: int) -> int:
        """Where a reader continues that has finished the batches before this one."""
        if number == len(self.counts):
            return self.next_offset
        return max(self.base_offsets[number], self.start)

    def joined(self, start: int, max_bytes: int | None = None) -> Joined:
        """The records from offset ``start`` on of as many batches as can be decoded together.

        Decompression stops at ``max_bytes``, by default at ``MAX_DECODED_BYTES``.

        Raises:
            InvalidBatch, CodecUnavailable: the first of these batches cannot be decompressed.
        """
        if self.is_plain and self.counts == _ONE_RECORD and start == self.start:
            # A reader at the end of the log gets such a page for each record.
            lone = bytes(self.bodies[0])
            return Joined(lone, self.base_offsets, self.timestamps_ms, _FIRST, self.next_offset)
        first = self.number_at(start)
        if self.is_plain:
            return self._dense(self._bodies_from(first), first, len(self.counts), start)
        bodies: list[Buffer] = []
        sparse: dict[int, Sequence[int]] = {}
        size_bytes = 0
        for head, body in zip(self.heads[first:], self.bodies[first:], strict=True):
            try:
                if head[HEAD_FLAGS_AT] & SPARSE:
                    sparse[first + len(bodies)], plain = plain_body(verified_header(head), body)
                else:
                    plain = decompress(body, head[HEAD_CODEC_AT])
            except (InvalidBatch, CodecUnavailable):
                if not bodies:
                    raise
                break
            bodies.append(plain)
            size_bytes += len(plain)
            if size_bytes >= (max_bytes or MAX_DECODED_BYTES):
                break
        if sparse:
            return self._sparse(b"".join(bodies), range(first, first + len(bodies)), sparse, start)
        return self._dense(b"".join(bodies), first, first + len(bodies), start)

    def _bodies_from(self, number: int) -> bytes:
        return b"".join(self.bodies[number:])

    def _dense(self, body: bytes, first: int, stop: int, start: int) -> Joined:
        """``body`` has a record for each offset of the batches ``[first, stop)``."""
        offsets, timestamps_ms = self.places(first, stop, len(body))
        end = self.offset_of(stop)
        return Joined(body, offsets, timestamps_ms, wanted_among(offsets, start, end), end)

    def _sparse(
        self, body: bytes, numbers: range, sparse: Mapping[int, Sequence[int]], start: int
    ) -> Joined:
        """As :meth:`_dense`, if ``sparse`` has the offset deltas of some batches."""
        offsets: list[int] = []
        timestamps_ms: list[int] = []
        for number in numbers:
            deltas = sparse.get(number, range(self.counts[number]))
            check_count(len(offsets) + len(deltas), len(body))
            offsets += map(add, deltas, repeat(self.base_offsets[number]))
            timestamps_ms += repeat(self.timestamps_ms[number], len(deltas))
        end = self.offset_of(numbers.stop)
        return Joined(body, offsets, timestamps_ms, wanted_among(offsets, start, end), end)

    def places(self, first: int, stop: int, size_bytes: int) -> tuple[Sequence[int], list[int]]:
        """Each offset of the batches ``[first, stop)``, and the time of its append.

        Raises:
            InvalidBatch: ``size_bytes``, the size of their records, is too small for so many.
        """
        counts, bases = self.counts[first:stop], self.base_offsets[first:stop]
        timestamps_ms = list(self.timestamps_ms[first:stop])
        total = sum(counts)
        check_count(total, size_bytes)
        if total == len(counts):
            return bases, timestamps_ms
        offsets: Sequence[int] = range(bases[0], bases[-1] + counts[-1])
        if len(offsets) > total:  # there are gaps between the batches
            offsets = list(chain.from_iterable(map(range, bases, map(add, bases, counts))))
        return offsets, list(chain.from_iterable(map(repeat, timestamps_ms, counts)))


class _PackedPage(Page):
    """A page of small plain batches, whose headers and bodies are already joined.

    A consumer holds many pages, and most need no object for any batch. So ``heads`` and ``bodies``
    are cut out only when they are first used. That halves the memory.
    """

    __slots__ = ("_joined_bodies", "_lengths", "_table")

    def __init__(self, run: Run, numbers: slice) -> None:
        self.is_plain = True
        self._table = run.table[numbers.start * HEADER_SIZE : numbers.stop * HEADER_SIZE]
        self._joined_bodies = b"".join(run.bodies[numbers])
        self._lengths = run.lengths[numbers]

    def __getattr__(self, name: str) -> Sequence[bytes]:
        if name == "heads":
            self.heads = cut(self._table, [HEADER_SIZE] * len(self))
            return self.heads
        if name == "bodies":
            self.bodies = bodies = cut(self._joined_bodies, self._lengths)
            return bodies
        raise AttributeError(name)

    @property
    def size_bytes(self) -> int:
        return len(self._table) + len(self._joined_bodies)

    @property
    def overhead_bytes(self) -> int:
        return _PAGE_OBJECT_BYTES + _PACKED_BATCH_BYTES * len(self.counts)

    def _bodies_from(self, number: int) -> bytes:
        return self._joined_bodies[sum(self._lengths[:number]) :]


def wanted_among(offsets: Sequence[int], start: int, end: int) -> slice:
    """The part of ``offsets`` in ``[start, end)``. After compaction, some are missing."""
    return slice(bisect_left(offsets, start), bisect_left(offsets, end))


def check_count(record_count: int, size_bytes: int) -> None:
    """Refuse an impossible count before lists of that length are built."""
    if record_count > size_bytes:
        raise InvalidBatch(
            f"the batch header says {record_count} records, but the body has {size_bytes} bytes"
        )


def pages_of(data: bytes, offset: int, end: int | None = None) -> Iterator[Page]:
    """Verify the batches in ``data``, and iterate over pages with the offsets ``[offset, end)``.

    A page without batches only says that the offsets before its ``next_offset`` were removed. The
    offsets follow from the batches alone, which have checksums. So no other field of a response
    can make a reader skip records.

    Raises:
        ProtocolError: a batch is corrupt, or offsets are missing. The earlier batches were yielded.
    """
    end = _NO_END if end is None else end
    at = 0
    while at < len(data) and offset < end:
        run = None
        if len(data) - at >= MIN_RUN_BYTES:
            max_batches = min(PAGE_RECORDS, end - offset)
            run = find_run(data, at, len(data), max_batches, _DENSE_SHAPES, with_bodies=True)
        if run is not None and (pages := _pages_of_run(run, offset, end)):
            at, offset = run.end, pages[-1].next_offset
            yield from pages
            continue
        page = Page(offset)
        try:
            at = _fill(page, data, at, end)
        except QuorumlogError:
            yield page
            raise
        offset = page.next_offset
        yield page


def _pages_of_run(run: Run, offset: int, end: int) -> list[Page]:
    """The pages with the offsets before ``end``. There are none unless the batches of ``run`` cover
    all offsets from ``offset`` on."""
    *expected, next_offset = accumulate(run.counts, initial=offset)
    base_offsets = run.column(BASE_OFFSET_AT, "Q")
    if base_offsets.tolist() != expected:
        return []
    timestamps_ms = run.column(TIMESTAMP_AT, "Q")
    is_plain = not run.table[HEAD_CODEC_AT::HEADER_SIZE].strip(b"\0")
    pages, first = [], 0
    while offset < min(next_offset, end):
        numbers = slice(first, bisect_left(expected, min(offset + PAGE_RECORDS, end)))
        if is_plain:
            page: Page = _PackedPage(run, numbers)
        else:
            page = Page(offset)
            page.is_plain, page.heads, page.bodies = False, run.heads[numbers], run.bodies[numbers]
        page.base_offsets, page.counts = base_offsets[numbers], run.counts[numbers]
        page.timestamps_ms = timestamps_ms[numbers]
        page.start, page.next_offset = offset, min(page.base_offsets[-1] + page.counts[-1], end)
        pages.append(page)
        first, offset = numbers.stop, page.next_offset
    return pages


def _fill(page: Page, data: bytes, at: int, end: int) -> int:
    """Add the batches from byte ``at`` on until the page is full. Returns the next byte."""
    heads: list[bytes] = []
    bodies: list[Buffer] = []
    counts: list[int] = []
    base_offsets: list[int] = []
    timestamps_ms: list[int] = []
    page.heads, page.bodies, page.counts = heads, bodies, counts
    page.base_offsets, page.timestamps_ms = base_offsets, timestamps_ms
    unpack, checksum, size_bytes = _FIELDS.unpack, crc32c, len(data)
    offset, room = page.start, PAGE_RECORDS
    try:
        while at < size_bytes:
            body_at = at + HEADER_SIZE
            head = data[at:body_at]
            if body_at > size_bytes:
                _checked_batch(head, offset)  # raises the error
            magic, body_crc, length, count, base_offset, timestamp_ms, shape = unpack(head)
            at = body_at + length
            body = data[body_at:at] if length <= MAX_COPIED_BYTES else memoryview(data)[body_at:at]
            is_intact = (
                base_offset == offset
                and magic == MAGIC
                and at <= size_bytes
                and checksum(head) == INTACT_CRC
                and checksum(body) == body_crc
            )
            if not (is_intact and shape == PLAIN_SHAPE and 0 < count <= MAX_RECORDS_PER_BATCH):
                has_records = _has_records_by_header(shape, length, count) if is_intact else None
                if has_records is None:
                    batch = _checked_batch(memoryview(data)[body_at - HEADER_SIZE :], offset)
                    has_records = _has_records(batch, offset, end)
                if not has_records:
                    offset = max(offset, base_offset + count)
                    if offset >= end:
                        break
                    continue
                if shape != PLAIN_SHAPE:
                    page.is_plain = False
            heads.append(head)
            bodies.append(body)
            counts.append(count)
            base_offsets.append(base_offset)
            timestamps_ms.append(timestamp_ms)
            offset = base_offset + count
            room -= count
            if room <= 0 or offset >= end:
                break
    finally:
        page.next_offset = offset if offset < end else end
        if not counts or base_offsets[0] > page.start:  # the first offsets were removed
            page.start = page.offset_of(0)
    return at


def _has_records_by_header(shape: int, body_length: int, record_count: int) -> bool | None:
    """False for a valid GAP, and True for a valid batch with a codec. None for all others."""
    if shape & LOW_SHAPE_BITS == GAP_SHAPE and shape > GAP_SHAPE and not body_length:
        return False
    if shape in _DENSE_SHAPES and 0 < record_count <= MAX_RECORDS_PER_BATCH:
        return True
    return None


def _checked_batch(data: Buffer, offset: int) -> Batch:
    """The first batch of ``data``, which must not begin after ``offset``. Raises ProtocolError."""
    batch = next(iterate_batches(data))
    if batch.header.base_offset > offset:
        raise ProtocolError(
            f"expected offset {offset}, the next batch begins at {batch.header.base_offset}"
        )
    return batch


def _has_records(batch: Batch, start: int, end: int) -> bool:
    """Whether compaction has left a record of ``batch`` in ``[start, end)``."""
    header = batch.header
    if header.kind is not Kind.RECORDS or header.next_offset <= start:
        return False
    if not header.flags & SPARSE:
        return True
    if start == header.base_offset and end >= header.next_offset:
        return header.body_length > 0
    deltas, _ = parse_records(header, batch.body)
    first = bisect_left(deltas, start - header.base_offset)
    return first < len(deltas) and header.base_offset + deltas[first] < end
