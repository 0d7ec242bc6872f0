"""The twin of ``plain/from_kafka.py``. It pauses where its twin does."""

from quorumlog.log.format.kafka.layout import ALL_TIMES
from quorumlog.log.format.loops import decoding

include "buffers.pxi"
include "fields.pxi"
include "kafka.pxi"

cdef enum:
    MAX_TIME_DELTA_BYTES = 8
    MAX_TIME_BYTES = 8
    GROWTH_BYTES = 8
    BASE_TIME_AT = 6
    RECORD_COUNT_AT = 36


cdef struct Sent:
    # A usual record of Kafka's. `fields.headers` is for `take_sent_header`.
    Fields fields
    Py_ssize_t size
    Py_ssize_t translated_header_bytes


def check(bytes data not None, fields, max_record_bytes, max_batch_bytes, work):
    cdef Reader rest = reader_of(data)
    cdef Sent sent
    cdef int64_t number, count, base_ms, limit_bytes, done, items = 0
    cdef int64_t smallest_ms = MAX_TIME_MS, largest_ms = 0
    try:
        count, base_ms = fields.record_count, fields.base_time_ms
        limit_bytes, done = max_record_bytes, work.done
        for number in range(count):
            take_sent(&rest, number, base_ms, limit_bytes, &sent)
            smallest_ms = min(smallest_ms, sent.fields.time_ms)
            largest_ms = max(largest_ms, sent.fields.time_ms)
            items += 1 + sent.fields.header_count
            if ends_slice(&done, RECORD + sent.fields.header_count * HEADER):
                yield
        if not items or has_more(rest) or len(data) + GROWTH_BYTES * items > max_batch_bytes:
            raise Unusual
        work.done = done
        return (smallest_ms, largest_ms) if smallest_ms >= 0 else None
    except (Unusual, OverflowError):
        pass
    return (yield from twin().check(data, fields, max_record_bytes, max_batch_bytes, work))


def translate(
    bytes data not None, fields, max_record_bytes, max_batch_bytes, work, times=ALL_TIMES
):
    cdef Reader rest = reader_of(data)
    cdef Writer body = Writer()
    cdef Sent sent
    cdef int64_t number, count, base_ms, limit_bytes, room_bytes, done, start_ms = 0, stop_ms = 0
    try:
        count, base_ms = fields.record_count, fields.base_time_ms
        limit_bytes, room_bytes, done = max_record_bytes, max_batch_bytes, work.done
        if times is not None:
            start_ms, stop_ms = times.start, times.stop
        body.reserve(len(data) + len(data) // 8)
        for number in range(count):
            take_sent(&rest, number, base_ms, limit_bytes, &sent)
            sent.fields.has_time = times is not None and sent.fields.time_ms != NO_TIME
            if sent.fields.has_time and not start_ms <= sent.fields.time_ms < stop_ms:
                raise Unusual
            put_translated(body, &sent)
            if body.size > room_bytes:
                raise Unusual
            if ends_slice(&done, RECORD + 2 * sent.size + sent.fields.header_count * HEADER):
                yield
        if has_more(rest) or not body.size:
            raise Unusual
        work.done = done
        return body.result()
    except (Unusual, OverflowError):
        body = None
    steps = twin().translate(data, fields, max_record_bytes, max_batch_bytes, work, times)
    return (yield from steps)


def parse(bodies, counts):
    """Decodes the translation, so that one loop creates the objects of all records."""
    cdef Writer joined = Writer()
    cdef int64_t total = 0
    try:
        joined.reserve(sum(map(len, bodies)) * 9 // 8)
        for body, count in zip(bodies, counts, strict=True):
            total += put_body(joined, Source(body), count)
    except (Unusual, OverflowError):
        return twin().parse(bodies, counts)
    return decoding.ParsedBody(joined.result(), total)


cdef object twin():
    from quorumlog.log.format.loops.plain import from_kafka

    return from_kafka


cdef int64_t put_body(Writer joined, Source source, int64_t count) except -1:
    cdef Reader rest = source.reader(), head
    cdef Sent sent
    cdef int64_t number
    take_part(&rest, FIELDS_BYTES, &head)
    cdef int64_t base_ms = big_endian_at(head, BASE_TIME_AT, 8)
    if <int> big_endian_at(head, RECORD_COUNT_AT, 4) != count or count < 0:
        raise Unusual
    for number in range(count):
        take_sent(&rest, number, base_ms, MAX_WRITER_BYTES, &sent)
        put_translated(joined, &sent)
    if has_more(rest):
        raise Unusual
    return count


cdef inline int take_content(Reader* reader, Reader* content) except -1:
    """Read a length and that many bytes. Returns False for null, which has no bytes."""
    cdef int64_t size = signed_of(take_varint(reader, MAX_SIZE_BYTES))
    take_part(reader, 0 if size == -1 else size, content)
    return size != -1


cdef inline int take_sent_header(Reader* headers, Header* header) except -1:
    if not take_content(headers, &header.name):
        raise Unusual
    header.is_null = not take_content(headers, &header.value)
    return 0


cdef int take_sent(
    Reader* data, int64_t number, int64_t base_ms, int64_t limit_bytes, Sent* sent
) except -1:
    """Read and check all of the record with this number."""
    cdef Fields* fields = &sent.fields
    cdef Reader record
    cdef Header header
    cdef Py_ssize_t _number
    take_content(data, &record)
    sent.size = size_of(record)
    if sent.size + MAX_TIME_BYTES > limit_bytes or not MIN_TIME_MS <= base_ms <= MAX_TIME_MS:
        raise Unusual
    take_byte(&record)
    fields.has_time = True
    fields.time_ms = base_ms + signed_of(take_varint(&record, MAX_TIME_DELTA_BYTES))
    if not MIN_TIME_MS <= fields.time_ms <= MAX_TIME_MS:
        raise Unusual
    if signed_of(take_varint(&record, MAX_SIZE_BYTES)) != number:
        raise Unusual
    fields.has_key = take_content(&record, &fields.key)
    fields.has_value = take_content(&record, &fields.value)
    fields.header_count = signed_of(take_varint(&record, MAX_SIZE_BYTES))
    if not 0 <= fields.header_count <= MAX_USUAL_HEADERS:
        raise Unusual
    fields.headers = record
    sent.translated_header_bytes = 0
    for _number in range(fields.header_count):
        take_sent_header(&record, &header)
        check_text(header.name)
        sent.translated_header_bytes += field_size(header_size(&header))
    if has_more(record):
        raise Unusual
    return 0


cdef inline Py_ssize_t header_size(Header* header) noexcept:
    cdef Py_ssize_t size = 2 if header.is_null else 0
    if has_more(header.name):
        size += field_size(size_of(header.name))
    if has_more(header.value):
        size += field_size(size_of(header.value))
    return size


cdef inline int put_tagged(Writer body, int tag, uint64_t number) except -1:
    body.put_byte(tag)
    return body.put_varint(number)


cdef int put_translated(Writer body, Sent* sent) except -1:
    cdef Fields* fields = &sent.fields
    cdef Header header
    cdef Py_ssize_t size = sent.translated_header_bytes
    size += field_size(size_of(fields.key)) if fields.has_key else 0
    size += field_size(size_of(fields.value)) if fields.has_value else 0
    size += 1 + varint_size(zigzag_of(fields.time_ms)) if fields.has_time else 0
    put_tagged(body, RECORD_TAG, size)
    if fields.has_key:
        put_field(body, KEY_TAG, fields.key)
    if fields.has_value:
        put_field(body, VALUE_TAG, fields.value)
    while has_more(fields.headers):
        take_sent_header(&fields.headers, &header)
        put_tagged(body, HEADER_TAG, header_size(&header))
        if has_more(header.name):
            put_field(body, KEY_TAG, header.name)
        if has_more(header.value):
            put_field(body, VALUE_TAG, header.value)
        if header.is_null:
            put_tagged(body, IS_NULL_TAG, True)
    if fields.has_time:
        put_tagged(body, TIME_TAG, zigzag_of(fields.time_ms))
    return 0
