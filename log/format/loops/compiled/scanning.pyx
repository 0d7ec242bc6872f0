"""The twin of ``plain/scanning.py``."""

from quorumlog.log.format.column_buffers import MISSING, ColumnBuffers, Contents

include "buffers.pxi"
include "fields.pxi"

cdef enum:
    # Of a record in plain.proto.
    PARTITION_TAG = 0x20
    OFFSET_TAG = 0x28
    TIMESTAMP_TAG = 0x30
    MAX_COMPARED_HEADERS = 64  # each name of a record is compared with each other one


cdef object twin():
    from quorumlog.log.format.loops.plain import scanning

    return scanning


# -- compaction ------------------------------------------------------------------------------------

def keyed(bytes body not None, deltas):
    try:
        if count_records(reader_of(body)) == count_leading_records(reader_of(body)) == len(deltas):
            return iterate_keyed(body, deltas)
    except Unusual:
        pass
    return twin().keyed(body, deltas)


cdef Py_ssize_t count_leading_records(Reader body) except -1:
    cdef Reader record
    cdef Py_ssize_t count = 0
    while has_more(body) and take_byte(&body) == RECORD_TAG:
        take_sized(&body, &record)
        count += 1
    return count


def iterate_keyed(bytes body not None, deltas):
    cdef Reader rest = reader_of(body)
    cdef Reader before, record, field
    cdef Fields fields
    for delta in deltas:
        before = rest
        if not take_record(&rest, &record):
            return
        take_part(&before, size_of(before) - size_of(rest), &field)
        find_fields(record, &fields)
        key = bytes_of(fields.key) if fields.has_key else None
        yield delta, key, not fields.has_value, bytes_of(field)


# -- slices ----------------------------------------------------------------------------------------

def divided(bytes body not None, count, wanted, max_records, max_bytes):
    cdef Reader rest = reader_of(body)
    cdef Reader record
    cdef Py_ssize_t found = 0
    try:
        while take_record(&rest, &record):
            found += 1
        if found == count and wanted.step == 1:
            stop = min(wanted.stop, found)
            return iterate_parts(body, wanted.start, stop, max_records, max_bytes)
    except Unusual:
        pass
    return twin().divided(body, count, wanted, max_records, max_bytes)


def iterate_parts(
    bytes body not None,
    Py_ssize_t start,
    Py_ssize_t stop,
    Py_ssize_t max_records,
    Py_ssize_t max_bytes,
):
    cdef Reader rest = reader_of(body)
    cdef Reader record
    cdef Writer part = Writer()
    cdef Py_ssize_t number, first = start, size_bytes = 0
    if start < 0 or max_records < 1:
        raise ValueError(f"cannot divide from record {start} into parts of {max_records}")
    for number in range(stop):
        if not take_record(&rest, &record):
            return
        if number < start:
            continue
        if number > first and (
            (number - start) % max_records == 0 or size_bytes + size_of(record) > max_bytes
        ):
            yield slice(first, number), part.result()
            part.clear()
            first, size_bytes = number, 0
        put_field(part, RECORD_TAG, record)
        size_bytes += size_of(record)
    if first < stop:
        yield slice(first, stop), part.result()


# -- plain gRPC ------------------------------------------------------------------------------------

def placed(bytes body not None, partition, offsets, timestamps_ms):
    try:
        return place_records(body, partition, offsets, timestamps_ms)
    except (Unusual, OverflowError):
        pass
    return twin().placed(body, partition, offsets, timestamps_ms)


cdef bytes place_records(bytes body, unsigned int partition, offsets, timestamps_ms):
    """Writes the same bytes as protobuf: fields in the order of their numbers, and no defaults."""
    cdef Reader rest = reader_of(body)
    cdef Reader record
    cdef Fields fields
    cdef Writer result = Writer(), content = Writer()
    cdef uint64_t offset, timestamp_ms
    if len(offsets) != len(timestamps_ms):
        raise Unusual
    result.reserve(size_of(rest))
    for offset, timestamp_ms in zip(offsets, timestamps_ms):
        if not take_record(&rest, &record):
            raise Unusual
        find_fields(record, &fields)
        content.clear()
        if fields.has_key:
            put_field(content, KEY_TAG, fields.key)
        if fields.has_value:
            put_field(content, VALUE_TAG, fields.value)
        check_distinct_names(fields)
        put_map_entries(content, fields.headers)
        put_unless_zero(content, PARTITION_TAG, partition)
        put_unless_zero(content, OFFSET_TAG, offset)
        put_unless_zero(content, TIMESTAMP_TAG, timestamp_ms)
        if fields.has_time:
            content.put_byte(TIME_TAG)
            content.put_varint(zigzag_of(fields.time_ms))
        result.put_byte(RECORD_TAG)
        result.put_varint(content.size)
        result.put_written(content)
    if take_record(&rest, &record):
        raise Unusual
    return result.result()


cdef inline int check_distinct_names(Fields fields) except -1:
    cdef Header header, other
    cdef Reader later
    if fields.header_count < 2:
        return 0
    if fields.header_count > MAX_COMPARED_HEADERS:
        raise Unusual
    while take_header(&fields.headers, &header):
        later = fields.headers
        while take_header(&later, &other):
            if are_equal(header.name, other.name):
                raise Unusual
    return 0


cdef inline int put_map_entries(Writer writer, Reader headers) except -1:
    cdef Header header
    while take_header(&headers, &header):
        check_text(header.name)
        writer.put_byte(HEADER_TAG)
        writer.put_varint(size_unless_empty(header.name) + size_unless_empty(header.value))
        if has_more(header.name):
            put_field(writer, KEY_TAG, header.name)
        if has_more(header.value):
            put_field(writer, VALUE_TAG, header.value)
    return 0


cdef inline Py_ssize_t size_unless_empty(Reader content) noexcept:
    """Of a field with this content."""
    return field_size(size_of(content)) if has_more(content) else 0


cdef inline int put_unless_zero(Writer writer, uint8_t tag, uint64_t number) except -1:
    if number:
        writer.put_byte(tag)
        writer.put_varint(number)
    return 0


# -- Arrow -----------------------------------------------------------------------------------------

def columns(bodies, counts):
    cdef ColumnsWriter writer = ColumnsWriter()
    try:
        if len(bodies) != len(counts):
            raise Unusual
        for body, count in zip(bodies, counts):
            if writer.add_body(Source(body)) != count:
                raise Unusual
        return writer.result()
    except Unusual:
        pass
    return twin().columns(bodies, counts)


@cython.final
@cython.internal
cdef class ContentsWriter:
    cdef Writer joined, sizes
    cdef int64_t missing

    def __cinit__(self):
        self.joined, self.sizes, self.missing = Writer(), Writer(), MISSING

    cdef inline int add(self, Reader content, bint is_present) except -1:
        if not is_present:
            return put_native(self.sizes, self.missing, 8)
        put_native(self.sizes, size_of(content), 8)
        return self.joined.put(content)

    cdef object result(self):
        return Contents(self.joined.result(), self.sizes.result())


@cython.final
@cython.internal
cdef class ColumnsWriter:
    cdef ContentsWriter keys, values, header_names, header_values
    cdef Writer header_counts, has_times, times_ms

    def __cinit__(self):
        self.keys, self.values = ContentsWriter(), ContentsWriter()
        self.header_names, self.header_values = ContentsWriter(), ContentsWriter()
        self.header_counts, self.has_times, self.times_ms = Writer(), Writer(), Writer()

    cdef Py_ssize_t add_body(self, Source body) except -1:
        """Returns the number of its records."""
        cdef Reader rest = body.reader()
        cdef Reader record
        cdef Fields fields
        cdef Py_ssize_t count = 0
        while take_record(&rest, &record):
            find_fields(record, &fields)
            self.keys.add(fields.key, fields.has_key)
            self.values.add(fields.value, fields.has_value)
            check_distinct_names(fields)
            put_native(self.header_counts, fields.header_count, 8)
            self.add_headers(fields.headers)
            self.has_times.put_byte(fields.has_time)
            if fields.has_time:
                put_native(self.times_ms, fields.time_ms, 8)
            count += 1
        return count

    cdef inline int add_headers(self, Reader headers) except -1:
        cdef Header header
        while take_header(&headers, &header):
            check_text(header.name)
            self.header_names.add(header.name, True)
            self.header_values.add(header.value, True)
        return 0

    cdef object result(self):
        return ColumnBuffers(
            keys=self.keys.result(),
            values=self.values.result(),
            header_counts=self.header_counts.result(),
            header_names=self.header_names.result(),
            header_values=self.header_values.result(),
            has_times=self.has_times.result(),
            times_ms=self.times_ms.result(),
        )
