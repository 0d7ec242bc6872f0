"""Reads the batches of a segment file in order."""

import errno
import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from quorumlog._base.ports import File, Readable
from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format.batch import (
    ENCRYPTED,
    HEADER_SIZE,
    MAGIC,
    BatchHeader,
    Fields,
    Kind,
    check_body,
    decode_fields,
    decode_header,
    header_of,
)
from quorumlog.log.format.loops import runs
from quorumlog.types import Buffer

_EXTENT: Final = struct.Struct("<I4xII16xQ")
"""Of a batch header: magic, body_length, record_count and base_offset."""

_NO_END: Final = 2**64

_BIG_BATCH_BYTES: Final = 16 * 1024
_SCAN_BYTES: Final = 1024 * 1024
_ZERO_PAGE: Final = bytes(4096)
_SECTOR_BYTES: Final = 512


def read_ahead(file: File, byte_position: int, size_bytes: int) -> bytes:
    """As ``File.read_at``, for a caller that needs only the header at ``byte_position``. The result
    ends before a sector that cannot be read. Raises OSError if that has a part of the header."""
    try:
        return file.read_at(byte_position, size_bytes)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    # In order, because a disk may take seconds for each read that fails.
    data = bytearray()
    while len(data) < size_bytes:
        at = byte_position + len(data)
        try:
            sector = file.read_at(at, _SECTOR_BYTES - at % _SECTOR_BYTES)
        except OSError as error:
            if error.errno != errno.EIO or len(data) < HEADER_SIZE:
                raise
            break
        if not sector:
            break
        data += sector
    return bytes(data[:size_bytes])


def walk_headers(
    file: File, path: str, byte_position: int, index: int, last_index: int, chunk_bytes: int
) -> Iterator[tuple[int, BatchHeader]]:
    """Byte positions and headers of the batches ``index`` to ``last_index``. The first is at
    ``byte_position``.

    The last one may be a gap that extends beyond ``last_index``. Reads about ``chunk_bytes`` at a
    time, and less if batches are large, because bodies are skipped.

    Raises:
        Corrupt: a header is damaged, or has another index.
    """
    chunk = b""
    chunk_byte_position = byte_position
    size_bytes = 0
    while index <= last_index:
        at = byte_position - chunk_byte_position
        if at + HEADER_SIZE > len(chunk):
            chunk = read_ahead(
                file, byte_position, HEADER_SIZE if size_bytes > _BIG_BATCH_BYTES else chunk_bytes
            )
            chunk_byte_position = byte_position
            at = 0
        header = header_at(chunk, at, path, byte_position, index)
        yield byte_position, header
        size_bytes = header.size_bytes
        byte_position += size_bytes
        index = header.next_index


def sample_headers(
    file: File,
    path: str,
    byte_position: int,
    index: int,
    last_index: int,
    last_term: int,
    interval_bytes: int,
) -> Iterator[tuple[int, BatchHeader]]:
    """The subset of the batches of :func:`walk_headers` that a sparse index needs.

    These are the first batch, the first one of each term, and one about every ``interval_bytes``.
    ``last_term`` is the term of batch ``last_index``. All headers are checked, but most of them
    without creating an object. With small batches, this takes a tenth of the time.
    """
    due = byte_position
    while index <= last_index:
        chunk = file.read_at(byte_position, interval_bytes)
        header = header_at(chunk, 0, path, byte_position, index)
        yield byte_position, header
        if byte_position >= due:
            due = byte_position + interval_bytes
        limit = min(due - byte_position, len(chunk))
        span = check_headers(
            chunk,
            path,
            byte_position,
            index,
            last_index,
            limit,
            _NO_END,
            _NO_END,
            is_encrypted=True,
        )
        behind = byte_position + span.end
        term = last_term
        if span.next_index <= last_index:
            head = file.read_at(behind, HEADER_SIZE)
            term = header_at(head, 0, path, behind, span.next_index).term
        if term != header.term:
            yield from walk_headers(
                file, path, byte_position, index, span.next_index - 1, interval_bytes
            )
        byte_position, index = behind, span.next_index


class Span(NamedTuple):
    """Consecutive batches in a buffer, with checked headers.

    This is a tuple, because each fetch creates one.
    """

    end: int
    """The end of the last batch in the buffer. If there is only one, it may be after the end of the
    buffer."""
    next_index: int
    next_offset: int
    others: Sequence[tuple[int, int]]
    """Beginning and end of the batches that are not of kind RECORDS."""
    is_plain: bool
    """No batch is a GAP, or has a codec or another flag than ENCRYPTED."""


def check_headers(
    data: bytes,
    path: str,
    byte_position: int,
    index: int,
    last_index: int,
    limit: int,
    end_offset: int,
    max_records: int,
    *,
    is_encrypted: bool,
    check_bodies: bool = False,
) -> Span:
    """The batches from ``index`` on in ``data``, which was read at ``byte_position`` of the file.

    Returns batches up to ``last_index`` that end before ``limit`` of ``data``, begin before
    ``end_offset``, and have at most ``max_records`` in total. But always at least one. This and
    the read itself are the cost of a fetch, so runs take most batches (``loops/plain/runs.py``).
    This function decides about the first one, the last one, and those that no run takes.

    With ``check_bodies``, it also checks the bodies of RECORDS batches, except for a first one that
    ends after ``data``.

    Raises:
        Corrupt: a batch is damaged, has another index, or is encrypted without ``is_encrypted``.
    """
    plain_flags = ENCRYPTED if is_encrypted else 0
    others: list[tuple[int, int]] = []
    is_plain = True
    at = next_offset = full_offset = 0
    # Data after the end may be truncated and overwritten at this moment, so it is not read.
    while not at or (index <= last_index and at + HEADER_SIZE <= limit):
        header = header_at(data, at, path, byte_position + at, index)
        if header.flags & ENCRYPTED and not is_encrypted:
            raise Corrupt(path, byte_position + at, "a plain batch", "an encrypted one")
        next_at, behind = at + header.size_bytes, header.base_offset + header.record_count
        if not at:
            full_offset = header.base_offset + max_records
        elif next_at > limit or header.base_offset >= end_offset or behind > full_offset:
            break
        if header.kind is not Kind.RECORDS:
            others.append((at, next_at))
        elif check_bodies and next_at <= len(data):
            body = memoryview(data)[at + HEADER_SIZE : next_at]
            check_stored_body(header, body, path, byte_position + at)
        if header.record_count and (header.kind or header.codec or header.flags != plain_flags):
            is_plain = False
        at, index, next_offset = next_at, index + header.index_count, behind
        if next_offset >= end_offset:
            break
        # A batch without offsets is probably followed by more of its kind, which no run takes.
        if header.record_count and at < limit:
            indexes = range(index, last_index + 1)
            offsets = range(next_offset, min(end_offset, full_offset))
            at, index, next_offset, is_run_plain, gaps = runs.skip(
                data, at, limit, indexes, offsets, is_encrypted, check_bodies
            )
            is_plain = is_plain and is_run_plain
            others += gaps
    return Span(at, index, next_offset, others, is_plain)


def skip_unchecked(data: bytes, at: int, offset: int) -> int:
    """Return where the batch with ``offset`` seems to begin in ``data``, from the batch ``at`` on.
    If ``data`` lacks its header, this is the first batch whose header is not complete.

    The skipped headers are not checked, so the caller must check the one at the result.
    """
    unpack, last_at = _EXTENT.unpack_from, len(data) - HEADER_SIZE
    while at <= last_at:
        magic, length, record_count, base_offset = unpack(data, at)
        if offset < base_offset + record_count or magic != MAGIC:
            break
        at += HEADER_SIZE + length
    return at


def header_at(chunk: bytes, at: int, path: str, byte_position: int, index: int) -> BatchHeader:
    """The header of batch ``index``, which is at ``byte_position`` of the file and at ``at`` of
    ``chunk``.

    Raises:
        Corrupt: the header is damaged, or has another index.
    """
    return header_of(fields_at(chunk, at, path, byte_position, index))


def check_stored_body(header: BatchHeader, body: Buffer, path: str, byte_position: int) -> None:
    """Raise Corrupt unless ``body`` fits ``header``, which is at ``byte_position`` of the file."""
    try:
        check_body(header, body)
    except ProtocolError as error:
        raise Corrupt(path, byte_position, f"batch {header.index}", str(error)) from error


def fields_at(chunk: bytes, at: int, path: str, byte_position: int, index: int) -> Fields:
    """As :func:`header_at`, without creating a BatchHeader."""
    try:
        fields = decode_fields(chunk, at)
    except ProtocolError as error:
        raise Corrupt(path, byte_position, f"the header of batch {index}", str(error)) from error
    found = fields[4]
    if found != index:
        raise Corrupt(path, byte_position, f"batch {index}", f"batch {found}")
    return fields


class Scan:
    """Reads and checks all batches of a segment from ``byte_position`` on.

    Iterate over it to get the byte position and header of each valid batch. Afterwards,
    ``byte_position`` is the end of the last one, and ``damage`` tells what is wrong there. It is
    None at the end of the file.
    """

    def __init__(self, file: File, byte_position: int, before: BatchHeader) -> None:
        """The first batch has to continue ``before``."""
        self._file = file
        self._before = before
        self.byte_position = byte_position
        self.damage: str | None = None

    def __iter__(self) -> Iterator[tuple[int, BatchHeader]]:
        chunk = memoryview(b"")
        chunk_byte_position = self.byte_position
        while True:
            at = self.byte_position - chunk_byte_position
            if at + HEADER_SIZE > len(chunk):
                chunk = memoryview(self._file.read_at(self.byte_position, _SCAN_BYTES))
                chunk_byte_position = self.byte_position
                at = 0
            if not chunk:
                return
            try:
                header = decode_header(chunk, at)
                if at + header.size_bytes > len(chunk):
                    size_bytes = max(_SCAN_BYTES, header.size_bytes)
                    chunk = memoryview(self._file.read_at(self.byte_position, size_bytes))
                    chunk_byte_position = self.byte_position
                    at = 0
                check_body(header, chunk[at + HEADER_SIZE : at + header.size_bytes])
                self._check_order(header)
            except ProtocolError as error:
                self.damage = str(error)
                return
            yield self.byte_position, header
            self._before = header
            self.byte_position += header.size_bytes

    def _check_order(self, header: BatchHeader) -> None:
        before = self._before
        if header.index != before.next_index:
            raise ProtocolError(
                f"batch {header.index} is in the place of batch {before.next_index}"
            )
        if header.base_offset != before.next_offset:
            raise ProtocolError(f"base offset is {header.base_offset}, not {before.next_offset}")
        if header.term < before.term:
            raise ProtocolError(f"term {header.term} comes after term {before.term}")
        if header.timestamp_ms < before.timestamp_ms:
            raise ProtocolError("the timestamp is earlier than the previous batch's")


def end_of_data(file: Readable, byte_position: int) -> int:
    """The byte position after the last byte from ``byte_position`` on that is not zero."""
    end = byte_position
    while chunk := file.read_at(byte_position, _SCAN_BYTES):
        used = _size_without_zeros(chunk)
        if used:
            end = byte_position + used
        byte_position += len(chunk)
    return end


def _size_without_zeros(chunk: bytes) -> int:
    """The length of ``chunk`` without the zeros at its end."""
    # Page by page, because ``rstrip`` compares single bytes, and most preallocated data is zeros.
    for begin in reversed(range(0, len(chunk), len(_ZERO_PAGE))):
        page = chunk[begin : begin + len(_ZERO_PAGE)]
        if not _ZERO_PAGE.startswith(page):
            return begin + len(page.rstrip(b"\0"))
    return 0


def count_intact_headers(file: File, byte_position: int, end: int) -> int:
    """The number of valid batch headers between ``byte_position`` and ``end``, at any byte
    position."""
    count = 0
    while byte_position < end:
        chunk = file.read_at(byte_position, min(_SCAN_BYTES, end - byte_position))
        at = chunk.find(b"QLB\x01")
        while at >= 0 and at + HEADER_SIZE <= len(chunk):
            try:
                decode_header(chunk, at)
                count += 1
            except ProtocolError:
                pass
            at = chunk.find(b"QLB\x01", at + 1)
        if len(chunk) < _SCAN_BYTES:
            break
        byte_position += len(chunk) - HEADER_SIZE + 1
    return count
