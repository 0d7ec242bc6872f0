"""The twin of ``plain/runs.py``."""

from array import array

from quorumlog.log.format import batch

include "buffers.pxi"

cdef enum:
    HEADER_SIZE = 80

cdef enum Kind:
    OTHER
    RECORDS
    GAP

cdef int64_t LARGEST = 1 << 62  # no sum of a number below it and a count overflows

cdef uint64_t MAGIC = batch.MAGIC
cdef int64_t INTACT_CRC = batch.INTACT_CRC
cdef int64_t MAX_BODY_BYTES = batch.MAX_BODY_BYTES
cdef int64_t MAX_RECORDS_PER_BATCH = batch.MAX_RECORDS_PER_BATCH
cdef int RECORDS_KIND = batch.Kind.RECORDS
cdef int GAP_KIND = batch.Kind.GAP
cdef int SPARSE = batch.SPARSE
cdef int ENCRYPTED = batch.ENCRYPTED
cdef int TRANSACTIONAL = batch.TRANSACTIONAL


cdef struct Batch:
    Reader head
    Reader body
    int64_t body_crc
    int64_t count
    int64_t index
    int64_t index_count
    int64_t base_offset
    uint64_t timestamp_ms
    int codec
    int flags


def take(data, at, offset, end, max_records):
    try:
        return take_run(Source(data), exact(at), exact(offset), bound(end), bound(max_records))
    except Unusual:
        pass
    from quorumlog.log.format.loops.plain import runs

    return runs.take(data, at, offset, end, max_records)


def join(data, positions, lengths):
    try:
        return join_bodies(Source(data), positions, lengths)
    except Unusual:
        pass
    from quorumlog.log.format.loops.plain import runs

    return runs.join(data, positions, lengths)


def skip(data, at, limit, indexes, offsets, is_encrypted, check_bodies):
    try:
        return skip_run(
            Source(data),
            exact(at),
            bound(limit),
            exact(indexes.start),
            bound(indexes.stop),
            exact(offsets.start),
            bound(offsets.stop),
            ENCRYPTED if is_encrypted else 0,
            check_bodies,
        )
    except Unusual:
        pass
    from quorumlog.log.format.loops.plain import runs

    return runs.skip(data, at, limit, indexes, offsets, is_encrypted, check_bodies)


cdef tuple take_run(Source source, int64_t at, int64_t offset, int64_t end, int64_t max_records):
    cdef Reader rest = between(source, at, LARGEST)
    cdef Batch found
    cdef Kind kind
    cdef bint is_plain = True
    cdef int64_t first_at = at
    cdef Writer rows = Writer()
    while offset < end and max_records > 0:
        kind = take_batch(&rest, SPARSE | TRANSACTIONAL, &found)
        if kind == OTHER or found.base_offset != offset or crc32c_of(found.body) != found.body_crc:
            break
        if kind == RECORDS:
            if found.flags & SPARSE and (offset + found.count > end or not has_more(found.body)):
                break
            if found.codec or found.flags:
                is_plain = False
            put_native(rows, found.body.at - first_at, 8)
            put_native(rows, size_of(found.body), 8)
            put_native(rows, offset, 8)
            put_native(rows, found.count, 8)
            put_native(rows, found.timestamp_ms, 8)
            max_records -= found.count
        at = rest.at
        offset += found.count
    return at, offset, is_plain, array("Q", rows.result())


cdef bytes join_bodies(Source source, positions, lengths):
    cdef Reader rest, body
    cdef Writer joined = Writer()
    joined.reserve(size_of(source.reader()))
    for at, length in zip(positions, lengths, strict=True):
        rest = between(source, exact(at), LARGEST)
        take_part(&rest, exact(length), &body)
        joined.put(body)
    return joined.result()


cdef tuple skip_run(
    Source source,
    int64_t at,
    int64_t limit,
    int64_t index,
    int64_t end_index,
    int64_t offset,
    int64_t end_offset,
    int plain_flags,
    bint check_bodies,
):
    cdef Reader rest = between(source, at, limit)
    cdef Batch found
    cdef Kind kind
    cdef bint is_plain = True
    cdef list gaps = []
    while index < end_index:
        kind = take_batch(&rest, SPARSE | TRANSACTIONAL | plain_flags, &found)
        if kind == OTHER or found.index != index or found.base_offset + found.count >= end_offset:
            break
        if kind == GAP:
            gaps.append((at, rest.at))
        elif check_bodies and crc32c_of(found.body) != found.body_crc:
            break
        if found.count and (kind == GAP or found.codec or found.flags != plain_flags):
            is_plain = False
        at, offset = rest.at, found.base_offset + found.count
        index += found.index_count
    return at, index, offset, is_plain, gaps


cdef inline Kind take_batch(Reader* rest, int allowed_flags, Batch* found) except *:
    """Check the header of the next batch. After OTHER, neither argument has a meaning."""
    if size_of(rest[0]) < HEADER_SIZE:
        return OTHER
    take_part(rest, HEADER_SIZE, &found.head)
    cdef Reader head = found.head
    if little_endian_at(head, 0, 4) != MAGIC or crc32c_of(head) != INTACT_CRC:
        return OTHER
    cdef int64_t length = little_endian_at(head, 8, 4)
    if length > size_of(rest[0]) or length > MAX_BODY_BYTES:
        return OTHER
    take_part(rest, length, &found.body)
    found.body_crc = little_endian_at(head, 4, 4)
    found.count = little_endian_at(head, 12, 4)
    found.index = position_at(head, 16)
    found.base_offset = position_at(head, 32)
    found.timestamp_ms = little_endian_at(head, 40, 8)
    cdef int kind = little_endian_at(head, 68, 1)
    found.codec = little_endian_at(head, 69, 1)
    found.flags = little_endian_at(head, 70, 2)
    found.index_count = little_endian_at(head, 72, 4)
    if kind == RECORDS_KIND and found.index_count == 1 and not found.flags & ~allowed_flags:
        return RECORDS if 0 < found.count <= MAX_RECORDS_PER_BATCH else OTHER
    if kind == GAP_KIND and found.index_count and not (length or found.codec or found.flags):
        return GAP
    return OTHER


cdef inline int64_t position_at(Reader head, int at) except -1:
    """An index or an offset. With its count, it stays below every `bound` that was lowered."""
    cdef uint64_t number = little_endian_at(head, at, 8)
    if number >= <uint64_t> LARGEST // 2:
        raise Unusual
    return number


cdef inline Reader between(Source source, int64_t start, int64_t stop) except *:
    cdef Reader whole = source.reader(), rest, skipped
    take_part(&whole, min(stop, size_of(whole)), &rest)
    take_part(&rest, start, &skipped)
    return rest


cdef inline int64_t exact(number) except -1:
    cdef int64_t value
    try:
        value = number
    except OverflowError:
        raise Unusual from None
    if not 0 <= value < LARGEST // 2:
        raise Unusual
    return value


cdef inline int64_t bound(number) except -1:
    """A limit. Callers pass huge numbers for none."""
    if number < 0:
        raise Unusual
    return number if number < LARGEST else LARGEST
