"""The page: consecutive batches of one log that a reader checks and decodes together.

A service appends one record at a time, so most batches have one record. An object and a few calls
for each batch would cost ten times as much as its record. So one loop verifies the checksums and
fills a list for each header field, and the bodies are joined and parsed in one call
(``record_columns.py``).
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from operator import add
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import CodecUnavailable, InvalidBatch, ProtocolError, QuorumlogError
from quorumlog.log.format.batch import (
    HEADER_SIZE,
    INTACT_CRC,
    MAGIC,
    MAX_COPIED_BYTES,
    MAX_RECORDS_PER_BATCH,
    SPARSE,
    Batch,
    Kind,
    iterate_batches,
    verified_header,
)
from quorumlog.log.format.records import parse_records, plain_body
from quorumlog.types import Buffer

PAGE_RECORDS: Final = 500
"""A page ends with the batch that gives it this many offsets. A batch is never divided."""

_NO_END: Final = 1 << 65
_FIELDS: Final = struct.Struct("<IIII16xQQ20xQ4x")
"""Magic, body_crc, body_length, record_count, base_offset, timestamp_ms, and the *shape*: kind,
codec, flags and index_count as one number."""
_PLAIN: Final = 1 << 32
"""The shape of a RECORDS batch without a codec and without flags."""
_CODEC_BITS: Final = 0xFF00

MAX_DECODED_BYTES: Final = 4 * 1024 * 1024
"""Compressed batches of a page are decoded together until their records have this size."""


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

    The lists have one entry for each batch, and each batch has a record in that range. The first
    batch may begin before ``start``, and the last one may end after ``next_offset``.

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
        self.heads: list[bytes] = []
        self.bodies: list[Buffer] = []
        self.base_offsets: list[int] = []
        self.counts: list[int] = []
        self.timestamps_ms: list[int] = []

    def __len__(self) -> int:
        return len(self.heads)

    @property
    def size_bytes(self) -> int:
        return HEADER_SIZE * len(self.heads) + sum(map(len, self.bodies))

    @property
    def offset_count(self) -> int:
        """The offsets of its batches from ``start`` on, without the gaps between them."""
        return sum(self.counts) - (self.start - self.base_offsets[0]) if self.heads else 0

    def batch(self, number: int) -> Batch:
        head = self.heads[number]
        return Batch(verified_header(head), head, self.bodies[number])

    def batches(self) -> Iterator[Batch]:
        return map(self.batch, range(len(self.heads)))

    def number_at(self, offset: int) -> int:
        """The number of the last batch that begins at or before ``offset``, or else 0."""
        return max(bisect_right(self.base_offsets, offset) - 1, 0)

    def offset_of(self, number: int) -> int:
        """Where a reader continues that has finished the batches before this one."""
        if number == len(self.heads):
            return self.next_offset
        return max(self.base_offsets[number], self.start)

    def joined(self, start: int) -> Joined:
        """The records from offset ``start`` on of as many batches as can be decoded together.

        Raises:
            InvalidBatch, CodecUnavailable: the first of these batches cannot be decompressed.
        """
        first = self.number_at(start)
        if not self.is_plain:
            return self._decompressed(first, start)
        counts, bases = self.counts[first:], self.base_offsets[first:]
        offsets: Sequence[int] = bases
        timestamps_ms = self.timestamps_ms[first:]
        total = sum(counts)
        body = b"".join(self.bodies[first:])
        check_count(total, body)
        if total > len(counts):
            timestamps_ms = list(chain.from_iterable(map(repeat, timestamps_ms, counts)))
            offsets = range(bases[0], bases[-1] + counts[-1])
            if len(offsets) > total:  # there are gaps between the batches
                offsets = list(chain.from_iterable(map(range, bases, map(add, bases, counts))))
        return _joined(body, offsets, timestamps_ms, start, self.next_offset)

    def _decompressed(self, first: int, start: int) -> Joined:
        bodies: list[Buffer] = []
        offsets: list[int] = []
        timestamps_ms: list[int] = []
        number, size_bytes = first, 0
        while number < len(self) and size_bytes < MAX_DECODED_BYTES:
            batch = self.batch(number)
            header = batch.header
            try:
                deltas, body = plain_body(header, batch.body)
                check_count(len(deltas), body)
            except (InvalidBatch, CodecUnavailable):
                if number == first:
                    raise
                break
            bodies.append(body)
            size_bytes += len(body)
            offsets += map(add, deltas, repeat(header.base_offset))
            timestamps_ms += repeat(header.timestamp_ms, len(deltas))
            number += 1
        return _joined(b"".join(bodies), offsets, timestamps_ms, start, self.offset_of(number))


def _joined(
    body: bytes, offsets: Sequence[int], timestamps_ms: Sequence[int], start: int, end: int
) -> Joined:
    # After compaction some offsets are missing, so the records are found by a search.
    wanted = slice(bisect_left(offsets, start), bisect_left(offsets, end))
    return Joined(body, offsets, timestamps_ms, wanted, end)


def check_count(record_count: int, body: Buffer) -> None:
    """Refuse an impossible count before lists of that length are built."""
    if record_count > len(body):
        raise InvalidBatch(
            f"the batch header says {record_count} records, but the body has {len(body)} bytes"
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
        page = Page(offset)
        try:
            at = _fill(page, data, at, end)
        except QuorumlogError:
            yield page
            raise
        offset = page.next_offset
        yield page


def _fill(page: Page, data: bytes, at: int, end: int) -> int:
    """Add the batches from byte ``at`` on until the page is full. Returns the next byte."""
    heads, bodies, counts = page.heads, page.bodies, page.counts
    base_offsets, timestamps_ms = page.base_offsets, page.timestamps_ms
    unpack, view, size_bytes = _FIELDS.unpack, memoryview(data), len(data)
    offset, room = page.start, PAGE_RECORDS
    try:
        while at < size_bytes and offset < end and room > 0:
            batch_at, body_at = at, at + HEADER_SIZE
            head = data[at:body_at]
            if body_at > size_bytes:
                _checked_batch(head, offset)  # raises the error
            magic, body_crc, length, count, base_offset, timestamp_ms, shape = unpack(head)
            at = body_at + length
            body = data[body_at:at] if length <= MAX_COPIED_BYTES else view[body_at:at]
            is_usual = (
                (shape == _PLAIN or shape & ~_CODEC_BITS == _PLAIN)
                and base_offset == offset
                and magic == MAGIC
                and 0 < count <= MAX_RECORDS_PER_BATCH
                and at <= size_bytes
                and crc32c(head) == INTACT_CRC
                and crc32c(body) == body_crc
            )
            if not is_usual and not _has_records(
                _checked_batch(view[batch_at:], offset), offset, end
            ):
                offset = max(offset, base_offset + count)
                continue
            if shape != _PLAIN:
                page.is_plain = False
            heads.append(head)
            bodies.append(body)
            counts.append(count)
            base_offsets.append(base_offset)
            timestamps_ms.append(timestamp_ms)
            offset = base_offset + count
            room -= count
    finally:
        page.next_offset = min(offset, end)
        page.start = page.offset_of(0)
    return at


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
