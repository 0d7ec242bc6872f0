"""The page: consecutive batches of one log that a reader checks and decodes together.

A service appends one record at a time, so most batches have one record. An object and a few calls
for each batch would cost ten times as much as its record. So a page keeps the stored bytes, and an
array for each header field that readers need. One loop verifies its batches
(``loops/plain/runs.py``), and its bodies are joined and parsed in one call (``record_columns.py``).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, repeat
from operator import add
from typing import Final, NamedTuple

from quorumlog.errors import CodecUnavailable, InvalidBatch, ProtocolError
from quorumlog.log.format.batch import (
    HEAD_CODEC_AT,
    HEAD_FLAGS_AT,
    HEADER_SIZE,
    MAX_COPIED_BYTES,
    SPARSE,
    Batch,
    Kind,
    decode_batches,
    join_batches,
    verified_header,
)
from quorumlog.log.format.compression import MAX_DECODED_BYTES, decompress
from quorumlog.log.format.loops import runs
from quorumlog.log.format.records import parse_records, plain_body
from quorumlog.types import Buffer

PAGE_RECORDS: Final = 500
"""A page ends with the batch that gives it this many offsets. A batch is never divided."""

_PAGE_OBJECT_BYTES: Final = 1060
_ROW_BYTES: Final = 40
_FIRST: Final = slice(0, 1)
_NO_END: Final = 1 << 65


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
        counts: the number of offsets of each batch.
        is_plain: no batch has a codec or is sparse, so the bodies can be joined as they are.
    """

    __slots__ = (
        "_bodies",
        "_body_positions",
        "_data",
        "_heads",
        "_lengths",
        "base_offsets",
        "counts",
        "is_plain",
        "next_offset",
        "start",
        "timestamps_ms",
    )

    def __init__(
        self, offset: int, data: Buffer = b"", rows: Sequence[int] = (), is_plain: bool = True
    ) -> None:
        """``rows`` describe the batches in ``data``, as ``runs.take`` returns them."""
        self.start = self.next_offset = offset
        self.is_plain = is_plain
        self._body_positions = rows[0::5]
        self._lengths = rows[1::5]
        self.base_offsets = rows[2::5]
        self.counts = rows[3::5]
        self.timestamps_ms = rows[4::5]
        # Small batches are copied, so that their page does not keep a whole response alive.
        self._data = bytes(data) if len(data) <= MAX_COPIED_BYTES * len(self.counts) else data
        self._heads: Sequence[bytes] | None = None
        self._bodies: Sequence[Buffer] | None = None

    @staticmethod
    def of_batches(batches: Sequence[Batch], end: int, data: Buffer | None = None) -> "Page":
        """The page with the records before ``end`` of some RECORDS batches that were verified.
        ``data`` has their encoding."""
        rows: list[int] = []
        is_plain, at = True, 0
        for batch in batches:
            header, length = batch.header, len(batch.body)
            if header.codec or header.flags & SPARSE:
                is_plain = False
            at += HEADER_SIZE
            rows += at, length, header.base_offset, header.record_count, header.timestamp_ms
            at += length
        encoded = memoryview(join_batches(batches)) if data is None else data
        page = Page(batches[0].header.base_offset, encoded, rows, is_plain)
        page.next_offset = end
        return page

    def __len__(self) -> int:
        return len(self.counts)

    @property
    def is_lone(self) -> bool:
        """Whether it is one plain record. A reader at the end of a log gets many such pages."""
        return self.is_plain and len(self.counts) == 1 and self.counts[0] == 1

    @property
    def heads(self) -> Sequence[bytes]:
        """The encoded headers. Most readers need no object for a batch, so these are cut out at
        their first use, like ``bodies``."""
        if self._heads is None:
            data = self._data
            self._heads = [bytes(data[at - HEADER_SIZE : at]) for at in self._body_positions]
        return self._heads

    @property
    def bodies(self) -> Sequence[Buffer]:
        if self._bodies is None:
            data, places = self._data, zip(self._body_positions, self._lengths, strict=True)
            bodies = [data[at : at + length] for at, length in places]
            if not isinstance(data, bytes):
                bodies = [bytes(each) if len(each) <= MAX_COPIED_BYTES else each for each in bodies]
            self._bodies = bodies
        return self._bodies

    @property
    def size_bytes(self) -> int:
        return HEADER_SIZE * len(self.counts) + sum(self._lengths)

    @property
    def overhead_bytes(self) -> int:
        """An estimate of the memory that its objects take beyond ``size_bytes``."""
        return _PAGE_OBJECT_BYTES + _ROW_BYTES * len(self.counts)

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
        if self.is_lone and start == self.start:
            lone = self.joined_bodies(0)
            return Joined(lone, self.base_offsets, self.timestamps_ms, _FIRST, self.next_offset)
        first = self.number_at(start)
        if self.is_plain:
            return self._dense(self.joined_bodies(first), first, len(self.counts), start)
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

    def joined_bodies(self, first: int) -> bytes:
        """The stored bodies of the batches from the number ``first`` on."""
        if len(self.counts) == first + 1:
            at = self._body_positions[first]
            return bytes(self._data[at : at + self._lengths[first]])
        if isinstance(self._data, bytes):
            return runs.join(self._data, self._body_positions[first:], self._lengths[first:])
        return b"".join(self.bodies[first:])  # which copies large ones only once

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


def wanted_among(offsets: Sequence[int], start: int, end: int) -> slice:
    """The part of ``offsets`` in ``[start, end)``. After compaction, some are missing."""
    return slice(bisect_left(offsets, start), bisect_left(offsets, end))


def check_count(record_count: int, size_bytes: int) -> None:
    """Refuse an impossible count before lists of that length are built."""
    if record_count > size_bytes:
        raise InvalidBatch(
            f"the batch header says {record_count} records, but the body has {size_bytes} bytes"
        )


def pages_of(data: Buffer, offset: int, end: int | None = None) -> Iterator[Page]:
    """Verify the batches in ``data``, and iterate over pages with the offsets ``[offset, end)``.

    A page without batches only says that the offsets before its ``next_offset`` were removed. The
    offsets follow from the batches alone, which have checksums. So no other field of a response
    can make a reader skip records.

    Raises:
        ProtocolError: a batch is corrupt, or offsets are missing. The earlier batches were yielded.
    """
    end = _NO_END if end is None else end
    view, at = memoryview(data), 0
    while at < len(data) and offset < end:
        next_at, next_offset, is_plain, rows = runs.take(data, at, offset, end, PAGE_RECORDS)
        if next_at > at:
            page = Page(offset, view[at:next_at], rows, is_plain)
        else:
            (batch,) = decode_batches(view, at, at + 1)
            next_at, next_offset = at + batch.size_bytes, max(batch.header.next_offset, offset)
            page = _page_of_unusual(batch, view[at:next_at], offset, end)
        page.next_offset = next_offset if next_offset < end else end
        if not page.counts or page.base_offsets[0] > offset:  # the first offsets were removed
            page.start = page.offset_of(0)
        at, offset = next_at, page.next_offset
        yield page


def _page_of_unusual(batch: Batch, data: Buffer, offset: int, end: int) -> Page:
    """For a batch that no run takes, such as one that begins before ``offset``."""
    if batch.header.base_offset > offset:
        raise ProtocolError(
            f"expected offset {offset}, the next batch begins at {batch.header.base_offset}"
        )
    if not _has_records(batch, offset, end):
        return Page(offset)
    page = Page.of_batches([batch], end, data)
    page.start = offset
    page.is_plain = not (batch.header.codec or batch.header.flags)
    return page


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
