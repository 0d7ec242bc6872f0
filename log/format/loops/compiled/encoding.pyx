"""The twin of ``plain/encoding.py``."""

from datetime import datetime

from quorumlog.log.format import messages
from quorumlog._base.scalars import event_time_in_ms
from quorumlog.types import MAX_RECORD_BYTES, NO_HEADERS, RecordData

from libc.stdint cimport uint32_t

include "buffers.pxi"
include "fields.pxi"

cdef Py_ssize_t MAX_TIME_BYTES = messages.MAX_TIME_BYTES
cdef uint32_t MURMUR_SEED = 0x9747B28CU
cdef uint32_t MURMUR_FACTOR = 0x5BD1E995U

# What sends a call to the twin: also a str with surrogates, and a limit beyond 64 bits.
cdef tuple RARE = (Unusual, UnicodeEncodeError, OverflowError)


def encode_fields(value, key, headers, limit_bytes=MAX_RECORD_BYTES, timestamp=None):
    cdef Writer body = Writer.__new__(Writer)
    try:
        put_record(body, value, key, headers, number_of(limit_bytes), timestamp)
        return body.result()
    except RARE:
        pass
    return twin().encode_fields(value, key, headers, limit_bytes, timestamp)


def encode_body(records, limit_bytes=MAX_RECORD_BYTES):
    cdef Writer body = Writer.__new__(Writer)
    try:
        for record in list_of(records):
            put_item(body, record, number_of(limit_bytes))
        return body.result()
    except RARE:
        pass
    return twin().encode_body(records, limit_bytes)


def encode_bodies(records, limit_bytes, body_bytes, body_records):
    try:
        return bodies_of(
            list_of(records), number_of(limit_bytes), number_of(body_bytes), number_of(body_records)
        )
    except RARE:
        pass
    return twin().encode_bodies(records, limit_bytes, body_bytes, body_records)


def check_body(body, record_count, limit_bytes):
    cdef Source source
    try:
        source = Source(body)
        if count_within(source.reader(), number_of(limit_bytes)) == record_count:
            return
    except (Unusual, OverflowError, BufferError):
        pass
    twin().check_body(body, record_count, limit_bytes)


def murmur2(bytes data not None):
    cdef Reader rest = reader_of(data)
    cdef uint32_t mixed, state = MURMUR_SEED ^ <uint32_t> size_of(rest)
    while size_of(rest) >= 4:
        mixed = take_word(&rest) * MURMUR_FACTOR
        state = state * MURMUR_FACTOR ^ (mixed ^ mixed >> 24) * MURMUR_FACTOR
    if has_more(rest):
        state = (state ^ take_word(&rest)) * MURMUR_FACTOR
    state = (state ^ state >> 13) * MURMUR_FACTOR
    return state ^ state >> 15


cdef twin():
    from quorumlog.log.format.loops.plain import encoding

    return encoding


cdef inline int64_t take_word(Reader* data) except -1:
    """Up to four bytes, the lowest first."""
    cdef int64_t word = 0
    cdef int count
    for count in range(min(size_of(data[0]), 4)):
        word |= <int64_t> take_byte(data) << 8 * count
    return word


cdef Py_ssize_t count_within(Reader body, int64_t limit_bytes) except -1:
    """As `count_records`, for a body with nothing but records within the limit."""
    cdef Reader record
    cdef Fields fields
    cdef Py_ssize_t count = 0
    while has_more(body):
        if take_byte(&body) != RECORD_TAG:
            raise Unusual
        take_sized(&body, &record)
        if size_of(record) > limit_bytes:
            raise Unusual
        find_fields(record, &fields)
        check_headers(fields.headers)
        count += 1
    return count


cdef list bodies_of(list records, int64_t limit_bytes, int64_t body_bytes, int64_t body_records):
    cdef Writer body = Writer.__new__(Writer), field = Writer.__new__(Writer)
    cdef list bodies = []
    cdef Py_ssize_t count = 0
    for record in records:
        field.clear()
        put_item(field, record, limit_bytes)
        if count and (body.size + field.size > body_bytes or count >= body_records):
            bodies.append((body.result(), count))
            body.clear()
            count = 0
        body.put_written(field)
        count += 1
    if count:
        bodies.append((body.result(), count))
    return bodies


cdef inline int put_item(Writer body, item, int64_t limit_bytes) except -1:
    if type(item) is bytes:
        return put_record(body, item, None, None, limit_bytes, None)
    if type(item) is RecordData:
        return put_record(body, item.value, item.key, item.headers, limit_bytes, item.timestamp)
    if type(item) is tuple and len(<tuple> item) == 2:
        return put_record(body, (<tuple> item)[1], (<tuple> item)[0], None, limit_bytes, None)
    raise Unusual


cdef int put_record(Writer body, value, key, headers, int64_t limit_bytes, timestamp) except -1:
    cdef Reader raw_key, raw_value
    cdef Writer tail = None  # the headers and the time
    cdef Py_ssize_t content_bytes = 0, record_bytes = 0
    if key is not None:
        raw_key = content_of(key)
        content_bytes += size_of(raw_key)
        record_bytes += field_size(size_of(raw_key))
    if value is not None:
        if type(value) is not bytes:
            raise Unusual
        raw_value = reader_of(value)
        content_bytes += size_of(raw_value)
        record_bytes += field_size(size_of(raw_value))
    if headers is not None or timestamp is not None:
        tail = Writer.__new__(Writer)
        content_bytes += put_headers(tail, headers) + put_time(tail, timestamp)
        record_bytes += tail.size
    if content_bytes > limit_bytes:
        raise Unusual
    body.reserve(field_size(record_bytes))
    body.put_byte(RECORD_TAG)
    body.put_varint(record_bytes)
    if key is not None:
        put_field(body, KEY_TAG, raw_key)
    if value is not None:
        put_field(body, VALUE_TAG, raw_value)
    if tail is not None:
        body.put_written(tail)
    return 0


cdef inline Py_ssize_t put_headers(Writer record, headers) except -1:
    """Returns what they count for the limit of a record."""
    cdef Reader raw_name, raw
    cdef Py_ssize_t content_bytes = 0
    if type(headers) is not dict:
        if headers is None or headers is NO_HEADERS:
            return 0
        raise Unusual
    for name, content in (<dict> headers).items():
        if type(name) is not str:
            raise Unusual
        raw_name, raw = reader_of_text(name), content_of(content)
        record.put_byte(HEADER_TAG)
        record.put_varint(field_size(size_of(raw_name)) + field_size(size_of(raw)))
        put_field(record, KEY_TAG, raw_name)
        put_field(record, VALUE_TAG, raw)
        content_bytes += size_of(raw_name) + size_of(raw)
    return content_bytes


cdef inline Py_ssize_t put_time(Writer record, timestamp) except -1:
    """Returns what it counts for the limit of a record."""
    if timestamp is None:
        return 0
    if type(timestamp) is not int and not isinstance(timestamp, datetime):
        raise Unusual
    try:
        time_ms = event_time_in_ms(timestamp)
    except (TypeError, AttributeError):
        raise Unusual from None
    record.put_byte(TIME_TAG)
    record.put_varint(zigzag_of(time_ms))
    return MAX_TIME_BYTES


cdef inline Reader content_of(content) except *:
    """Reads a key, or the value of a header."""
    if type(content) is bytes:
        return reader_of(content)
    if type(content) is str:
        return reader_of_text(content)
    raise Unusual


cdef inline list list_of(records):
    """Any other iterable may be used up before the twin is called."""
    if type(records) is not list and type(records) is not tuple:
        raise Unusual
    return list(records)


cdef inline int64_t number_of(number) except? -1:
    if type(number) is not int:
        raise Unusual
    return number
