"""The twin of ``plain/to_kafka.py``. It pauses where its twin does."""

from libc.stdint cimport INT32_MAX, INT64_MAX, uint32_t

from quorumlog.log.format.kafka.compression import is_portable_body

include "buffers.pxi"
include "fields.pxi"
include "kafka.pxi"

cdef enum:
    # Of a stored batch (`log/format/batch.py`).
    HEADER_SIZE = 80
    CODEC_KAFKA = 16
    CODEC_BOUNDED = 32
    TRANSACTIONAL = 4
    # Of Kafka's batch (`log/format/kafka/`).
    PREFIX_BYTES = 21
    PREFIX_REST_BYTES = 9
    MAGIC = 2
    LOG_APPEND_TIME = 0x08
    MIN_COMPRESSED_BYTES = FIELDS_BYTES + 4
    METHOD_MASK = 7
    GZIP = 1
    LZ4 = 3
    ZSTD = 4
    GZIP_TEXTS = 0x18
    LZ4_FIRST_BLOCK_AT = FIELDS_BYTES + 7

cdef uint64_t LZ4_USUAL_OPENING = 0x60184D2204  # the magic, and the flags without optional fields
cdef int64_t MAX_SMALL_BYTES = costs.MAX_SMALL_BYTES, MAX_RUN_BYTES = costs.MAX_RUN_BYTES


cdef struct Summary:
    # Of the records that were written so far.
    int64_t append_ms
    int64_t count
    int attributes
    int64_t base_ms
    int64_t largest_ms


cdef struct Stored:
    uint32_t crc
    uint32_t count
    uint64_t term
    uint64_t offset
    uint64_t append_ms
    int codec
    Reader body


def encode(body, deltas, skipped, append_ms, work):
    cdef Source source = Source(body)
    cdef Reader rest = source.reader(), record
    cdef Writer records = Writer()
    cdef Summary summary
    cdef uint32_t delta, first
    cdef int64_t done, cost
    try:
        summary, first, done = empty_summary(append_ms), skipped, work.done
        records.reserve(size_of(rest) + size_of(rest) // 16)
        for delta in deltas:
            take_next(&rest, &record)
            cost = RECORD + size_of(record)
            if delta >= first:
                cost = put_record(records, record, delta - first, &summary)
            if ends_slice(&done, cost):
                yield
        check_end(rest)
        work.done = done
        return (
            records.result(), summary.count, summary.attributes, summary.base_ms, summary.largest_ms
        )
    except (Unusual, OverflowError):
        records = None
    return (yield from twin().encode(body, deltas, skipped, append_ms, work))


def run(data, at, max_bytes, takes_zstd, work):
    cdef Source source = Source(data)
    cdef Reader rest = source.reader(), record
    cdef Writer batches = Writer(), records = Writer(), body = Writer()
    cdef Stored stored
    cdef Summary summary
    cdef int64_t done, room_bytes, end, next_offset = 0
    try:
        end, room_bytes, done = at, max_bytes, work.done
        take_part(&rest, end, &record)
        while batches.size + PREFIX_BYTES + FIELDS_BYTES <= room_bytes:
            if batches.size > MAX_RUN_BYTES or not take_small(&rest, &stored):
                break
            if not stored.codec:
                records.clear()
                summary = empty_summary(stored.append_ms)
                while summary.count < stored.count:
                    take_next(&stored.body, &record)
                    if ends_slice(&done, put_record(records, record, summary.count, &summary)):
                        yield
                check_end(stored.body)
                put_body(body, records, &summary)
                stored.body = body.reader()
                stored.crc = crc32c_of(stored.body)
            elif not is_readable(stored.body, stored.codec, takes_zstd):
                break
            if batches.size + PREFIX_BYTES + size_of(stored.body) > room_bytes:
                break
            put_batch(batches, &stored)
            end, next_offset = rest.at, stored.offset + stored.count
            if ends_slice(&done, RECORD + size_of(stored.body)):
                yield
        work.done = done
        return batches.result(), end, next_offset
    except (Unusual, OverflowError):
        batches = None
    return (yield from twin().run(data, at, max_bytes, takes_zstd, work))


cdef object twin():
    from quorumlog.log.format.loops.plain import to_kafka

    return to_kafka


# -- records ---------------------------------------------------------------------------------------

cdef inline Summary empty_summary(uint64_t append_ms) except *:
    if append_ms > <uint64_t> MAX_TIME_MS:
        raise Unusual
    return Summary(append_ms, 0, LOG_APPEND_TIME, append_ms, MIN_TIME_MS)


cdef inline int take_next(Reader* body, Reader* record) except -1:
    if take_byte(body) != RECORD_TAG:
        raise Unusual
    return take_sized(body, record)


cdef inline int check_end(Reader body) except -1:
    cdef Reader record
    if take_record(&body, &record):
        raise Unusual
    return 0


cdef inline Py_ssize_t content_size(Reader content) noexcept:
    return varint_size(2 * size_of(content)) + size_of(content)


cdef inline int put_content(Writer records, Reader content, bint is_present) except -1:
    records.put_varint(zigzag_of(size_of(content) if is_present else -1))
    return records.put(content)


cdef int64_t put_record(Writer records, Reader record, int64_t delta, Summary* summary) except -1:
    """Returns its cost."""
    cdef Fields fields
    cdef Header header
    find_fields(record, &fields)
    cdef int64_t time_ms = fields.time_ms if fields.has_time else summary.append_ms
    if fields.header_count > MAX_USUAL_HEADERS or not MIN_TIME_MS <= time_ms <= MAX_TIME_MS:
        raise Unusual
    if fields.has_time:
        summary.attributes = 0
    if not summary.count:
        summary.base_ms = time_ms
    summary.largest_ms = max(summary.largest_ms, time_ms)
    summary.count += 1

    cdef uint64_t time_delta = zigzag_of(time_ms - summary.base_ms)
    cdef Py_ssize_t size = 1 + varint_size(time_delta) + varint_size(2 * delta)
    size += content_size(fields.key) + content_size(fields.value)
    size += varint_size(2 * fields.header_count)
    cdef Reader headers = fields.headers
    while take_header(&headers, &header):
        check_text(header.name)
        size += content_size(header.name) + content_size(header.value)

    records.put_varint(2 * size)
    records.put_byte(0)
    records.put_varint(time_delta)
    records.put_varint(2 * delta)
    put_content(records, fields.key, fields.has_key)
    put_content(records, fields.value, fields.has_value)
    records.put_varint(2 * fields.header_count)
    while take_header(&fields.headers, &header):
        put_content(records, header.name, True)
        put_content(records, header.value, has_more(header.value) or not header.is_null)
    return RECORD + size_of(record) + fields.header_count * HEADER


# -- batches ---------------------------------------------------------------------------------------

cdef int take_small(Reader* data, Stored* stored) except -1:
    """Returns False unless the next batch is small and intact, and has all its records."""
    cdef Reader head
    if size_of(data[0]) < HEADER_SIZE:
        return False
    take_part(data, HEADER_SIZE, &head)
    cdef int64_t length = little_endian_at(head, 8, 4)
    stored.crc, stored.count = little_endian_at(head, 4, 4), little_endian_at(head, 12, 4)
    stored.term, stored.offset = little_endian_at(head, 24, 8), little_endian_at(head, 32, 8)
    stored.append_ms, stored.codec = little_endian_at(head, 40, 8), little_endian_at(head, 69, 1)
    cdef int kind = little_endian_at(head, 68, 1), flags = little_endian_at(head, 70, 1)
    if kind or flags & ~TRANSACTIONAL or not stored.count:
        return False
    if length > min(MAX_SMALL_BYTES, size_of(data[0])):
        return False
    if stored.term > <uint64_t> INT32_MAX or stored.offset > <uint64_t> INT64_MAX // 2:
        raise Unusual
    take_part(data, length, &stored.body)
    return crc32c_of(stored.body) == stored.crc


cdef int is_readable(Reader body, int codec, bint takes_zstd) except -1:
    cdef int method = codec & METHOD_MASK
    if codec & ~CODEC_BOUNDED == CODEC_KAFKA:
        return True
    if not codec & CODEC_KAFKA or size_of(body) < MIN_COMPRESSED_BYTES:
        return False
    if method == GZIP or method == LZ4:
        return has_usual_compression(body) or is_portable_body(bytes_of(body))
    return takes_zstd or method != ZSTD


cdef int has_usual_compression(Reader body) except -1:
    """Whether it has gzip without texts, or an lz4 frame of one block."""
    cdef int method = little_endian_at(body, 1, 1) & METHOD_MASK
    if method == GZIP:
        return not little_endian_at(body, FIELDS_BYTES + 3, 1) & GZIP_TEXTS
    # The size of the block precedes it, and a size of 0 ends the frame.
    cdef int64_t block_bytes = size_of(body) - LZ4_FIRST_BLOCK_AT - 8
    return (
        method == LZ4
        and block_bytes > 1
        and little_endian_at(body, FIELDS_BYTES, 5) == LZ4_USUAL_OPENING
        and little_endian_at(body, LZ4_FIRST_BLOCK_AT, 4) & INT32_MAX == <uint64_t> block_bytes
        and not little_endian_at(body, size_of(body) - 4, 4)
    )


cdef int put_body(Writer body, Writer records, Summary* summary) except -1:
    body.clear()
    body.put_big_endian(summary.attributes, 2)
    body.put_big_endian(summary.count - 1, 4)
    body.put_big_endian(summary.base_ms, 8)
    body.put_big_endian(summary.largest_ms, 8)
    # The id, the epoch and the sequence of no producer.
    body.put_big_endian(-1, 8)
    body.put_big_endian(-1, 2)
    body.put_big_endian(-1, 4)
    body.put_big_endian(summary.count, 4)
    return body.put_written(records)


cdef int put_batch(Writer batches, Stored* stored) except -1:
    batches.put_big_endian(stored.offset, 8)
    batches.put_big_endian(PREFIX_REST_BYTES + size_of(stored.body), 4)
    batches.put_big_endian(stored.term, 4)
    batches.put_byte(MAGIC)
    batches.put_big_endian(stored.crc, 4)
    return batches.put(stored.body)
