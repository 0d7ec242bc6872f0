# Finds and writes the fields of records in a plain body, which `log/format/records.py` describes.
# Include buffers.pxi first. What these functions accept, protobuf accepts and reads alike.

cdef enum:
    RECORD_TAG = 0x0A
    VERSIONS_TAG = 0x1A
    KEY_TAG = 0x0A
    VALUE_TAG = 0x12
    HEADER_TAG = 0x1A
    TIME_TAG = 0x48
    IS_NULL_TAG = 0x18


cdef struct Fields:
    # `key`, `value` and `time_ms` are valid only if the record has them.
    bint has_key
    bint has_value
    bint has_time
    Reader key
    Reader value
    int64_t time_ms
    Py_ssize_t header_count
    Reader headers  # for `take_header`


cdef struct Header:
    Reader name  # not yet checked to be UTF-8
    Reader value
    bint is_null


cdef inline int take_record(Reader* body, Reader* record) except -1:
    """Let `record` read the next record. Returns False at the end of the body."""
    cdef int tag
    while has_more(body[0]):
        tag = take_byte(body)
        take_sized(body, record)
        if tag == RECORD_TAG:
            return True
        if tag != VERSIONS_TAG:
            raise Unusual
        while has_more(record[0]):
            take_varint(record, MAX_VARINT_BYTES)
    return False


cdef inline int find_fields(Reader record, Fields* fields) except -1:
    """If a field occurs twice, the last one counts. The content of headers is not checked."""
    cdef Reader header
    cdef int tag
    fields.has_key = fields.has_value = fields.has_time = False
    fields.key = fields.value = fields.headers = Reader(record.data, record.at, record.at)
    fields.time_ms = fields.header_count = 0
    while has_more(record):
        tag = take_byte(&record)
        if tag == VALUE_TAG:
            fields.has_value = True
            take_sized(&record, &fields.value)
        elif tag == KEY_TAG:
            fields.has_key = True
            take_sized(&record, &fields.key)
        elif tag == HEADER_TAG:
            if not fields.header_count:
                fields.headers.at = record.at - 1
            elif fields.headers.end != record.at - 1:
                raise Unusual  # another field is between two headers
            take_sized(&record, &header)
            fields.headers.end = record.at
            fields.header_count += 1
        elif tag == TIME_TAG:
            fields.has_time = True
            fields.time_ms = signed_of(take_varint(&record, MAX_VARINT_BYTES))
        else:
            raise Unusual
    return 0


cdef inline int take_header(Reader* headers, Header* header) except -1:
    """Read the next of `Fields.headers`. Returns False at their end."""
    cdef Reader content
    cdef int tag
    if not has_more(headers[0]):
        return False
    take_byte(headers)
    take_sized(headers, &content)
    header.name = header.value = Reader(content.data, content.at, content.at)
    header.is_null = False
    while has_more(content):
        tag = take_byte(&content)
        if tag == KEY_TAG and not has_more(header.name):
            take_sized(&content, &header.name)
        elif tag == VALUE_TAG:
            take_sized(&content, &header.value)
        elif tag == IS_NULL_TAG:
            header.is_null = take_varint(&content, 1) != 0
        else:
            raise Unusual
    return True


cdef inline int check_headers(Reader headers) except -1:
    cdef Header header
    while take_header(&headers, &header):
        check_text(header.name)
    return 0


cdef inline Py_ssize_t count_records(Reader body) except -1:
    """Check all of a body, so that no later step finds anything unusual."""
    cdef Reader record
    cdef Fields fields
    cdef Py_ssize_t count = 0
    while take_record(&body, &record):
        find_fields(record, &fields)
        check_headers(fields.headers)
        count += 1
    return count


cdef inline Py_ssize_t field_size(Py_ssize_t content_bytes) noexcept:
    return 1 + varint_size(content_bytes) + content_bytes


cdef inline int put_field(Writer writer, uint8_t tag, Reader content) except -1:
    writer.put_byte(tag)
    writer.put_varint(size_of(content))
    return writer.put(content)
