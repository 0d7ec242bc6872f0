"""Reads batches from an open segment file.

``Lookup`` has found the file and a :class:`Range`, which begins with an entry of the sparse index:
a batch at or before the wanted one. The functions here do the rest:

1. They walk from header to header up to the wanted batch.
2. They read as many bytes as the caller wants with one call, and cut whole batches out of them.
3. They let the file remember where the next batch begins, so that a sequential read needs no walk.

:func:`read_batches` checks the bodies, and returns batches of all kinds. :func:`read_records`
serves a consumer: it returns the stored bytes of the batches with records, and can leave the check
of the bodies to it. Both end before a batch that is corrupt or cannot be read, and raise only if
that is the first one. A ``byte_position`` counts in the file, and ``at`` in the bytes that were
read.
"""

import errno
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog.errors import Corrupt, InvariantViolation, ProtocolError
from quorumlog.log.format.batch import (
    ENCRYPTED,
    HEADER_SIZE,
    Batch,
    BatchHeader,
    decode_header,
)
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.scan import (
    Span,
    check_headers,
    check_stored_body,
    header_at,
    read_ahead,
    skip_unchecked,
    walk_headers,
)
from quorumlog.log.segments.segment_files import OpenSegment
from quorumlog.log.segments.sparse_index import Entry
from quorumlog.types import Buffer, Index, Offset

_WALK_BYTES: Final = 16 * 1024

_MAX_PICKED_BYTES: Final = 256 * 1024
"""A read by offsets takes no further batch at this size."""

_NO_MAX_RECORDS: Final = 2**64
_NO_END: Final = 2**64

_MAX_ENCRYPTED_BYTES: Final = 512 * 1024
"""The most that is read of an encrypted segment at a time, except for larger batches. Decryption
needs three times the memory. Above 2 MiB, the C library returns this memory to the kernel and
requests it again for each read."""


class Fetched(NamedTuple):
    """Complete RECORDS batches as they are stored, and the offset after them.

    The first batch may begin before the requested offset. Bodies may be unchecked:
    ``iterate_batches`` compares them with the checksum of the producer. This is a tuple, because
    each fetch creates one.

    ``is_plain`` promises that they cover each offset up to ``next_offset``, and have no codec and
    no flag. Then the node can send them without looking at any batch again.
    """

    data: Buffer
    next_offset: Offset
    is_plain: bool = False


@dataclass(slots=True)
class Range:
    """The range to read: from the batch that covers ``first_index`` to that of ``last_index``.

    Both are written, and in the same segment. ``entry`` is a batch of this segment at or before the
    first one. ``end`` is the byte position after the last batch of the segment, or 0 while it
    grows.
    """

    entry: Entry
    first_index: int
    last_index: int
    end: int


def read_headers(opened: OpenSegment, where: Range) -> Iterator[tuple[int, BatchHeader]]:
    """Byte positions and headers of the batches in ``where``.

    Raises:
        Corrupt: a header is damaged.
    """
    byte_position, index = _start_of(opened, where)
    yield from walk_headers(
        opened.file, opened.path, byte_position, index, where.last_index, _WALK_BYTES
    )


def find_offset(opened: OpenSegment, where: Range, offset: int) -> Entry:
    """The byte position of the batch in ``where`` that contains ``offset``.

    Raises:
        Corrupt: a header before it is damaged.
    """
    byte_position, header, _ = _walk_to(opened, where.entry, where.last_index, offset)
    return Entry(header.index, byte_position, header.base_offset, 0, 0)


def read_batches_at(
    opened: OpenSegment, entry: Entry, last_index: int, offsets: Sequence[int]
) -> dict[int, Batch]:
    """The batch of the first of ``offsets``, and usually those of the others, by these offsets. One
    walk from ``entry`` through ``last_index`` finds them all.

    Raises:
        Corrupt: the first one is damaged, or cannot be found because a header before it is.
    """
    found: dict[int, Batch] = {}
    # Corruption is reported below, by the call that needs the batch first.
    try:
        found.update(_pick(opened, entry, last_index, sorted(offsets)))
    except (Corrupt, ProtocolError):
        pass
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    if offsets[0] not in found:
        found[offsets[0]] = batch_of(opened, *_walk_to(opened, entry, last_index, offsets[0]))
    return found


def _pick(
    opened: OpenSegment, entry: Entry, last_index: int, offsets: Sequence[int]
) -> Iterator[tuple[int, Batch]]:
    """The first of the ascending ``offsets``, each with its batch. Raises Corrupt, ProtocolError.

    Only these batches are checked. A read by key passes dozens of small ones for each record, and
    checking their headers would take most of its time.
    """
    begin, data = entry.byte_position, b""
    at = next_offset = picked_bytes = 0
    for offset in offsets:
        if offset >= next_offset:
            if picked_bytes >= _MAX_PICKED_BYTES:
                return
            at = skip_unchecked(data, at, offset)
            while at + HEADER_SIZE > len(data):
                begin += at
                data = read_ahead(opened.file, begin, _WALK_BYTES)
                if len(data) < HEADER_SIZE:
                    return
                at = skip_unchecked(data, 0, offset)
            header = decode_header(data, at)
            next_offset = header.base_offset + header.record_count
            has_offset = header.base_offset <= offset < next_offset
            if not (has_offset and entry.index <= header.index <= last_index):
                return
            size_bytes = HEADER_SIZE + header.body_length
            batch = batch_of(opened, begin + at, header, data[at : at + size_bytes])
            at += size_bytes
            picked_bytes += size_bytes
        yield offset, batch


def batch_of(opened: OpenSegment, byte_position: int, header: BatchHeader, data: bytes) -> Batch:
    """The checked batch at ``byte_position``, where ``data`` was read. Raises Corrupt."""
    data = _whole(opened, data, byte_position, HEADER_SIZE + header.body_length)
    cipher = opened.cipher
    if cipher is not None:
        return next(_decrypted(cipher, opened.path, byte_position, data, [header]))
    return _checked(opened.path, byte_position, header, memoryview(data), 0)


def _walk_to(
    opened: OpenSegment, entry: Entry, last_index: int, offset: int
) -> tuple[int, BatchHeader, bytes]:
    """Find the batch with ``offset``. Return its byte position, its header, and the bytes that were
    read from there on."""
    byte_position, index = entry.byte_position, entry.index
    data = b""
    while index <= last_index:
        if len(data) < HEADER_SIZE:
            data = read_ahead(opened.file, byte_position, _WALK_BYTES)
        header = header_at(data, 0, opened.path, byte_position, index)
        records_before = offset - header.base_offset
        if records_before < header.record_count:
            return byte_position, header, data
        # Skip all batches that end before it.
        span = _pass_headers(opened, data, byte_position, index, last_index, records_before)
        byte_position, index, data = byte_position + span.end, span.next_index, data[span.end :]
    raise InvariantViolation(f"{opened.path}: no batch of it contains offset {offset}")


def read_batches(opened: OpenSegment, where: Range, max_bytes: int) -> tuple[list[Batch], Range]:
    """Batches from the first one on: at least one, and otherwise at most ``max_bytes``. Also
    returns the rest of ``where``.

    Raises:
        Corrupt: the first batch is damaged, or cannot be found because a header before it is.
    """
    if opened.cipher is not None:
        max_bytes = min(max_bytes, _MAX_ENCRYPTED_BYTES)
    begin, index = _start_of(opened, where)
    data = _first_read(opened, where, begin, max_bytes)
    while True:
        try:
            return _batches_in(opened, where, data, begin, index, max_bytes)
        except Corrupt as error:
            max_bytes = _bytes_before(error, begin)


def _bytes_before(error: Corrupt, begin: int) -> int:
    """The size of the batches from byte ``begin`` up to the corrupt one. Raises if it is 0."""
    if error.position <= begin:
        raise error
    return error.position - begin


def _batches_in(
    opened: OpenSegment, where: Range, data: bytes, begin: int, index: int, max_bytes: int
) -> tuple[list[Batch], Range]:
    """As :func:`read_batches`, from ``data``. Raises Corrupt for any damaged batch."""
    cipher = opened.cipher
    headers = _headers_in(data, opened.path, begin, index, where.last_index, max_bytes)
    last = headers[-1]
    end = sum(header.size_bytes for header in headers)
    data = _whole(opened, data, begin, end)
    behind = Entry(last.next_index, begin + end, last.next_offset, 0, 0)
    opened.remember(behind)
    rest = Range(behind, last.next_index, where.last_index, where.end)
    if cipher is not None:
        return list(_decrypted(cipher, opened.path, begin, data, headers)), rest
    view = memoryview(data)
    batches = []
    at = 0
    for header in headers:
        batches.append(_checked(opened.path, begin, header, view, at))
        at += HEADER_SIZE + header.body_length
    return batches, rest


def _checked(
    path: str, byte_position: int, header: BatchHeader, data: memoryview, at: int
) -> Batch:
    """The batch at ``at`` of ``data``, which was read at ``byte_position`` of a segment without
    encryption. Raises Corrupt."""
    body_at = at + HEADER_SIZE
    body = data[body_at : body_at + header.body_length]
    if header.flags & ENCRYPTED:
        raise Corrupt(path, byte_position + at, "a plain batch", "an encrypted one")
    check_stored_body(header, body, path, byte_position + at)
    return Batch(header, data[at:body_at], body)


def read_records(
    opened: OpenSegment,
    where: Range,
    max_bytes: int,
    end_offset: int,
    max_records: int | None,
    *,
    check_bodies: bool = False,
) -> tuple[Fetched, Entry]:
    """The RECORDS batches of ``where`` with a base offset before ``end_offset``, and the place of
    the next batch.

    Reads at least one batch. If it has no records, ``data`` is empty. Decryption checks the bodies
    even without ``check_bodies``.

    Raises:
        Corrupt: the first batch is damaged, or cannot be found because a header before it is.
    """
    cipher = opened.cipher
    if cipher is not None:
        max_bytes = min(max_bytes, _MAX_ENCRYPTED_BYTES)
    begin, index = _start_of(opened, where)
    data = _first_read(opened, where, begin, max_bytes)
    check_bodies = check_bodies and cipher is None
    while True:
        try:
            span = check_headers(
                data,
                opened.path,
                begin,
                index,
                where.last_index,
                min(max_bytes, len(data)),
                end_offset,
                _NO_MAX_RECORDS if max_records is None else max_records,
                is_encrypted=cipher is not None,
                check_bodies=check_bodies,
            )
            if span.end > len(data):
                data = _whole(opened, data, begin, span.end)
                if check_bodies and not span.others:
                    _checked(opened.path, begin, decode_header(data), memoryview(data), 0)
            fetched = _records_in(opened, data, begin, span)
            break
        except Corrupt as error:
            max_bytes = _bytes_before(error, begin)
    behind = Entry(span.next_index, begin + span.end, span.next_offset, 0, 0)
    opened.remember(behind)
    return fetched, behind


def _records_in(opened: OpenSegment, data: bytes, begin: int, span: Span) -> Fetched:
    """The RECORDS batches of ``span``, decrypted. ``data`` was read at byte ``begin``."""
    cipher, end = opened.cipher, span.end
    next_offset = Offset(span.next_offset)
    if cipher is not None:
        plain = cipher.decrypt_records(data, end, opened.path, begin)
        return Fetched(plain, next_offset, span.is_plain)
    return Fetched(_without(data, end, span.others), next_offset, span.is_plain)


def _decrypted(
    cipher: SegmentCipher,
    path: str,
    byte_position: int,
    data: bytes,
    headers: Iterable[BatchHeader],
) -> Iterator[Batch]:
    """Decrypt the batches in ``data``, which was read at ``byte_position`` of the segment. Raises
    Corrupt."""
    view = memoryview(data)
    at = 0
    for header in headers:
        body_at, next_at = at + HEADER_SIZE, at + header.size_bytes
        stored = Batch(header, view[at:body_at], view[body_at:next_at])
        yield cipher.decrypt(stored, path, byte_position + at)
        at = next_at


def _first_read(opened: OpenSegment, where: Range, begin: int, max_bytes: int) -> bytes:
    """Read ``max_bytes`` from ``begin``, and the size of a header more. Producers fill bodies up to
    the limit that readers have for whole batches, which would otherwise all be read twice."""
    size_bytes = max(max_bytes, 0) + HEADER_SIZE
    if where.end:
        size_bytes = min(size_bytes, where.end - begin)
    return read_ahead(opened.file, begin, size_bytes)


def _whole(opened: OpenSegment, data: bytes, begin: int, size_bytes: int) -> bytes:
    """Return ``data`` if it has ``size_bytes``. Otherwise its first batch is larger than the first
    read was, and is read again."""
    if size_bytes <= len(data):
        return data
    data = opened.file.read_at(begin, size_bytes)
    if size_bytes > len(data):
        expected = f"a batch of {size_bytes} bytes"
        raise Corrupt(opened.path, begin, expected, f"{len(data)} to the end")
    return data


def _without(data: bytes, end: int, others: Sequence[tuple[int, int]]) -> Buffer:
    """``data`` up to ``end`` without the ranges in ``others``."""
    view = memoryview(data)
    if not others:
        return view[:end]
    runs = []
    at = 0
    for other_at, other_end in others:
        runs.append(view[at:other_at])
        at = other_end
    runs.append(view[at:end])
    return b"".join(runs)


def _start_of(opened: OpenSegment, where: Range) -> tuple[int, Index]:
    """Byte position and index of the batch that covers ``where.first_index``."""
    first_index = where.first_index
    entry = where.entry
    if first_index == entry.index:
        return entry.byte_position, Index(first_index)
    hint = opened.by_index.get(first_index)
    if hint is not None:
        return hint.byte_position, Index(first_index)
    byte_position, index = entry.byte_position, entry.index
    while index < first_index:
        data = read_ahead(opened.file, byte_position, _WALK_BYTES)
        span = _pass_headers(opened, data, byte_position, index, first_index - 1, _NO_MAX_RECORDS)
        if span.next_index > first_index:
            # A gap covers it.
            walk = walk_headers(
                opened.file, opened.path, byte_position, index, first_index, _WALK_BYTES
            )
            *_, (gap_position, gap) = walk
            return gap_position, gap.index
        byte_position, index = byte_position + span.end, span.next_index
    return byte_position, Index(index)


def _pass_headers(
    opened: OpenSegment,
    data: bytes,
    byte_position: int,
    index: int,
    last_index: int,
    max_records: int,
) -> Span:
    """The batches in ``data``, which was read at ``byte_position`` of the file, up to
    ``last_index``."""
    return check_headers(
        data,
        opened.path,
        byte_position,
        index,
        last_index,
        len(data),
        _NO_END,
        max_records,
        is_encrypted=opened.header.key is not None,
    )


def _headers_in(
    data: bytes, path: str, byte_position: int, index: int, last_index: int, max_bytes: int
) -> list[BatchHeader]:
    """The headers of the batches in ``data`` that end before ``max_bytes``.

    The first batch is included even if ``data`` does not contain its whole body, later ones only if
    complete.
    """
    headers: list[BatchHeader] = []
    at = 0
    limit = min(max_bytes, len(data))
    while index <= last_index:
        if headers and at + HEADER_SIZE > limit:
            break
        header = header_at(data, at, path, byte_position + at, index)
        at += header.size_bytes
        if headers and at > limit:
            break
        headers.append(header)
        index = header.next_index
    return headers
