"""The twin of ``plain/decoding.py``."""

from types import MappingProxyType

from quorumlog.types import NO_HEADERS, timed_class

include "buffers.pxi"
include "fields.pxi"

cdef enum:
    KNOWN_NAMES = 8


def parse(bytes data not None, count):
    try:
        if count_records(reader_of(data)) == count:
            return ParsedBody(data, count)
    except Unusual:
        pass
    from quorumlog.log.format.loops.plain import decoding

    return decoding.parse(data, count)


cdef int add_earlier_values(dict found, Reader encoded) except -1:
    """As `headers_by_name`, which `Records` must not call, because it is Python code."""
    cdef Header header
    cdef dict values_of = {}
    while take_header(&encoded, &header):
        values_of.setdefault(text_of(header.name), []).append(bytes_of(header.value))
    for name, values in values_of.items():
        for number, value in enumerate(values[:-1], 1):
            numbered = f"{name}#{number}"
            while numbered in found:
                numbered += "#"
            found[numbered] = value
    return 0


@cython.final
cdef class ParsedBody:
    cdef bytes data
    cdef Py_ssize_t count

    def __cinit__(self, bytes data not None, Py_ssize_t count):
        self.data = data
        self.count = count

    def values(self, slice wanted not None):
        cdef Walk walk = Walk(self, wanted)
        cdef Fields fields
        cdef list values = []
        while walk.take(&fields):
            values.append(bytes_of(fields.value) if fields.has_value else None)
        return values

    def headers(self, slice wanted not None):
        cdef Walk walk = Walk(self, wanted)
        cdef Fields fields
        cdef list headers = []
        while walk.take(&fields):
            headers.append(walk.headers_of(fields.headers))
        return headers

    def fields(self, slice wanted not None):
        cdef Walk walk = Walk(self, wanted)
        cdef Fields fields
        cdef list values = [], keys = [], headers = [], times = []
        cdef bint has_times = False
        while walk.take(&fields):
            values.append(bytes_of(fields.value) if fields.has_value else None)
            keys.append(bytes_of(fields.key) if fields.has_key else None)
            headers.append(walk.headers_of(fields.headers))
            times.append(<object> fields.time_ms if fields.has_time else None)
            has_times |= fields.has_time
        return values, keys, headers, times if has_times else []

    def records(self, slice wanted not None, offsets, timestamps_ms, form):
        return Records(Walk(self, wanted), offsets, timestamps_ms, form)


@cython.final
@cython.internal
cdef class Walk:
    """Goes through some records of a body."""

    cdef bytes data
    cdef Reader rest
    cdef Py_ssize_t remaining
    # The names of the first headers of the previous record, which the next usually has too.
    cdef list encoded_names
    cdef list names

    def __cinit__(self, ParsedBody body not None, slice wanted not None):
        cdef Py_ssize_t start, stop, _number
        cdef Reader skipped
        start, stop, _ = wanted.indices(body.count)
        self.data = body.data
        self.rest = reader_of(self.data)
        self.remaining = max(stop - start, 0)
        self.encoded_names = [b""] * KNOWN_NAMES
        self.names = [""] * KNOWN_NAMES
        for _number in range(start):
            take_record(&self.rest, &skipped)

    cdef inline int take(self, Fields* fields) except -1:
        cdef Reader record
        if not self.remaining or not take_record(&self.rest, &record):
            return False
        self.remaining -= 1
        find_fields(record, fields)
        return True

    cdef inline object headers_of(self, Reader encoded):
        cdef Header header
        cdef Py_ssize_t number = 0
        if not has_more(encoded):
            return NO_HEADERS
        cdef dict headers = {}
        cdef Reader rest = encoded
        while take_header(&rest, &header):
            headers[self.name_of(header.name, number)] = bytes_of(header.value)
            number += 1
        if len(headers) < number:
            add_earlier_values(headers, encoded)
        return headers

    cdef inline str name_of(self, Reader encoded, Py_ssize_t number):
        if number >= KNOWN_NAMES:
            return text_of(encoded)
        cdef bytes known = self.encoded_names[number]
        if not are_equal(encoded, reader_of(known)):
            self.encoded_names[number], self.names[number] = bytes_of(encoded), text_of(encoded)
        return self.names[number]


@cython.final
@cython.internal
cdef class Records:
    """Creates each record when it is asked for. It runs no Python code meanwhile."""

    cdef Walk walk
    cdef object offsets
    cdef object timestamps_ms
    cdef type kind
    cdef type timed_kind
    cdef tuple suffix
    cdef bint has_read_only_headers

    def __cinit__(self, Walk walk not None, offsets, timestamps_ms, form):
        self.walk = walk
        self.offsets = iter(offsets)
        self.timestamps_ms = iter(timestamps_ms)
        self.kind, self.suffix, self.has_read_only_headers = form
        self.timed_kind = timed_class(self.kind)

    def __iter__(self):
        return self

    def __length_hint__(self):
        return self.walk.remaining

    def __next__(self):
        cdef Fields fields
        cdef tuple items
        if not self.walk.take(&fields):
            raise StopIteration
        # Before any object is created: a garbage collection may let another thread continue.
        offset, timestamp_ms = next(self.offsets), next(self.timestamps_ms)
        value = bytes_of(fields.value) if fields.has_value else None
        key = bytes_of(fields.key) if fields.has_key else None
        headers = self.walk.headers_of(fields.headers)
        if self.has_read_only_headers and fields.header_count:
            headers = MappingProxyType(headers)
        if len(self.suffix) == 2:
            items = offset, value, key, headers, timestamp_ms, self.suffix[0], self.suffix[1]
        else:
            items = (offset, value, key, headers, timestamp_ms) + self.suffix
        if not fields.has_time:
            return new_tuple(self.kind, items)
        record = new_tuple(self.timed_kind, items)
        record.event_time_ms = fields.time_ms
        return record
