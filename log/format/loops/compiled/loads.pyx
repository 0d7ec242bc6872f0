"""The twin of ``plain/loads.py``."""

from types import MappingProxyType

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.batch import INTACT_CRC
from quorumlog.log.format.indexed import WHOLE_BATCH
from quorumlog.types import NO_HEADERS, RECORD_ID, VersionedRecord, with_event_time

include "buffers.pxi"
include "fields.pxi"

cdef enum:
    ID_BYTES = 16

cdef bytes ID_HEAD = b"\x1a\x20\x0a\x0c" + RECORD_ID.encode() + b"\x12\x10"


cdef tuple place_in(Reader row):
    return little_endian_at(row, 0, 8), little_endian_at(row, 8, 4)


def places_in(list rows not None, ends, max_size_bytes, room_bytes, read_bytes):
    cdef dict places = {}
    cdef bytes row
    for row in rows:
        position, size = place = place_in(reader_of(row))
        if room_bytes <= 0 or size > max_size_bytes or position + size not in ends:
            break
        if place not in places:
            places[place] = None
            room_bytes -= size + read_bytes
    return list(places), room_bytes


def add_verified(
    dict found not None,
    list offsets not None,
    list rows not None,
    Py_ssize_t first,
    dict stored not None,
    uint64_t seed,
):
    cdef Py_ssize_t number
    cdef Reader fields
    cdef bytes row
    for number in range(first, len(rows)):
        offset, row = offsets[number], rows[number]
        fields = reader_of(row)
        data = stored.get(place_in(fields))
        timestamp_ms = little_endian_at(fields, 12, 8)
        version = <int64_t> little_endian_at(fields, 20, 8)
        if data is None or version == WHOLE_BATCH:
            return number
        if crc32c(row, crc32c(data, <uint32_t> (seed + <uint64_t> offset))) != INTACT_CRC:
            return number
        found[offset] = data, offset, timestamp_ms, version
    return len(rows)


def decoded(encoded, offset, timestamp_ms, version):
    if type(encoded) is bytes:
        try:
            return decode(encoded, offset, timestamp_ms, version)
        except Unusual:
            pass
    from quorumlog.log.format.loops.plain import loads

    return loads.decoded(encoded, offset, timestamp_ms, version)


cdef object decode(bytes encoded, offset, timestamp_ms, version):
    cdef Fields fields
    cdef Header header
    cdef dict headers = {}
    find_fields(reader_of(encoded), &fields)
    while take_header(&fields.headers, &header):
        headers[text_of(header.name)] = bytes_of(header.value)
    if len(headers) < fields.header_count:
        raise Unusual
    value = bytes_of(fields.value) if fields.has_value else None
    key = bytes_of(fields.key) if fields.has_key else None
    read_only = MappingProxyType(headers) if headers else NO_HEADERS
    record = new_tuple(VersionedRecord, (offset, value, key, read_only, timestamp_ms, version))
    return with_event_time(record, fields.time_ms) if fields.has_time else record


def cut_events(records, kinds, event):
    cdef list found = []
    cdef bytes message
    cdef Reader rest, key, value
    for record in records:
        message = record[0]
        rest = reader_of(message)
        try:
            take_short_field(&rest, KEY_TAG, &key)
            take_short_field(&rest, VALUE_TAG, &value)
            skip_id(&rest)
        except Unusual:
            found.append(record)
            continue
        kind = kinds[bytes_of(rest)]
        if kind is None:
            found.append(record)
        else:
            found.append(event(record, kind, bytes_of(key), bytes_of(value)))
    return found


cdef inline int take_short_field(Reader* rest, int tag, Reader* content) except -1:
    if take_byte(rest) != tag:
        raise Unusual
    return take_part(rest, take_varint(rest, 2), content)


cdef inline int skip_id(Reader* rest) except -1:
    cdef Reader part, id_head = reader_of(ID_HEAD)
    take_part(rest, size_of(id_head), &part)
    if not are_equal(part, id_head):
        raise Unusual
    return take_part(rest, ID_BYTES, &part)
