"""The twin of ``plain/key_index.py``."""

from itertools import chain

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.indexed import (
    ID,
    KEY,
    LABEL_TAGS,
    LIBRARY_KEY,
    LIBRARY_TAGS,
    TAGS,
    Entry,
    KeyedRecord,
    label_of,
    tag_labels,
)
from quorumlog.types import RECORD_ID

include "buffers.pxi"
include "fields.pxi"

cdef enum:
    PAIR_BYTES = 16

cdef bytes NO_LIMITS = bytes(PAIR_BYTES)
cdef bytes ID_NAME = RECORD_ID.encode()
cdef bytes TAGS_NAME = TAGS.encode()
cdef bytes LIBRARY_TAGS_NAME = LIBRARY_TAGS.encode()
cdef tuple LABEL_NAMES = tuple([name.encode() for name in LABEL_TAGS])


cdef object twin():
    from quorumlog.log.format.loops.plain import key_index

    return key_index


# -- new rows --------------------------------------------------------------------------------------

def keyed_records(body):
    cdef Source source = Source(body)
    try:
        return find_keyed(source.reader())
    except Unusual:
        pass
    return twin().keyed_records(body)


cdef tuple find_keyed(Reader body):
    cdef Reader content
    cdef list found = [], versions = []
    cdef dict known_labels = {}
    cdef Py_ssize_t delta = 0
    cdef Fields fields
    cdef int tag
    while has_more(body):
        tag = take_byte(&body)
        take_sized(&body, &content)
        if tag == RECORD_TAG:
            find_fields(content, &fields)
            check_headers(fields.headers)
            if fields.has_key:
                found.append(keyed_record(delta, fields, known_labels))
            delta += 1
        elif tag == VERSIONS_TAG:
            while has_more(content):
                versions.append(take_varint(&content, MAX_VARINT_BYTES))
        else:
            raise Unusual
    return found, tuple(versions)


cdef object keyed_record(Py_ssize_t delta, Fields fields, dict known_labels):
    cdef Header header
    cdef bytes name, record_id = b"", tags = None, library_tags = None
    cdef tuple labels = ()
    while take_header(&fields.headers, &header):
        if are_equal(header.name, reader_of(ID_NAME)):
            record_id = bytes_of(header.value)
        elif are_equal(header.name, reader_of(TAGS_NAME)):
            tags = bytes_of(header.value)
        elif are_equal(header.name, reader_of(LIBRARY_TAGS_NAME)):
            library_tags = bytes_of(header.value)
        for name in LABEL_NAMES:
            if are_equal(header.name, reader_of(name)):
                value = bytes_of(header.value)
                label = known_labels.get((name, value))
                if label is None:
                    label = known_labels[name, value] = label_of(name.decode(), value)
                if label not in labels:
                    labels += (label,)
    key = bytes_of(fields.key)
    if tags is None and library_tags is not None and key == LIBRARY_KEY:
        tags = library_tags
    if tags is not None:
        labels += tag_labels(tags)
    return new_tuple(KeyedRecord, (delta, key, not fields.has_value, record_id, labels))


def add_entries(
    base_offset,
    records,
    versions,
    list entries not None,
    list record_ids not None,
    dict labels not None,
):
    cdef bint has_tombstone = False
    for record, version in zip(records, versions, strict=True):
        delta, key, is_tombstone, record_id, its_labels = record[:]
        offset = base_offset + delta
        entry = untracked(new_tuple(Entry, (version, offset, is_tombstone)))
        entries.append(untracked((key, entry)))
        has_tombstone |= bool(is_tombstone)
        if record_id:
            record_ids.append((record_id, offset))
        for label in its_labels:
            labels.setdefault(label, []).append(offset)
    return has_tombstone


def id_rows(record_ids):
    cdef Writer out = Writer()
    cdef dict rows = {}
    for record_id, offset in record_ids:
        name = take_name(out, ID, record_id)
        put_native(out, offset, 8)
        rows[name] = take_written(out)
    return rows


def add_key_rows(dict rows not None, entries):
    cdef Writer out = Writer()
    cdef dict several = {}
    for key, entry in entries:
        version, offset, is_tombstone = entry[0], entry[1], entry[2]
        name = take_name(out, KEY, key)
        out.put(reader_of(NO_LIMITS))
        put_native(out, version, 8)
        put_native(out, <uint64_t> offset << 1 | <bint> is_tombstone, 8)
        if name in rows:
            several.setdefault(name, [rows[name]]).append(take_written(out))
        else:
            rows[name] = take_written(out)
    return several


cdef bytes take_name(Writer out, bytes kind, bytes text):
    cdef Reader rest = reader_of(text)
    cdef int byte
    out.put(reader_of(kind))
    while has_more(rest):
        byte = take_byte(&rest)
        if byte < 2:
            out.put_byte(1)
            byte += 1
        out.put_byte(byte)
    return take_written(out)


cdef bytes take_written(Writer out):
    written = out.result()
    out.clear()
    return written


# -- histories -------------------------------------------------------------------------------------

cdef inline bint is_short_history(value) except -1:
    return type(value) is bytes and len(value) > 0 and len(value) % PAIR_BYTES == 0


def continued(oldest_first):
    cdef Writer out = Writer()
    cdef Reader history, limits
    cdef uint64_t last_version = 0
    for value in oldest_first:
        if not is_short_history(value) or len(value) == PAIR_BYTES:
            return None
        history = reader_of(value)
        if out.size:
            take_part(&history, PAIR_BYTES, &limits)
            if not are_equal(limits, reader_of(NO_LIMITS)):
                return None
            if native_at(history, 0, 8) <= last_version:
                return None
        out.put(history)
        last_version = native_at(history, size_of(history) - PAIR_BYTES, 8)
    return out.result()


cdef inline uint64_t version_at(Reader history, Py_ssize_t pair) except? 0:
    return native_at(history, pair * PAIR_BYTES, 8)


cdef inline uint64_t place_at(Reader history, Py_ssize_t pair) except? 0:
    return native_at(history, pair * PAIR_BYTES + 8, 8)


cdef Py_ssize_t first_pair(
    Reader history, Py_ssize_t low, uint64_t least, bint by_offset
) except -1:
    """The first one from `low` on with at least this offset or version."""
    cdef Py_ssize_t middle, high = size_of(history) // PAIR_BYTES
    while low < high:
        middle = (low + high) // 2
        if (place_at(history, middle) >> 1 if by_offset else version_at(history, middle)) < least:
            low = middle + 1
        else:
            high = middle
    return low


def entries(newest_first, start_offset, version, limit, reverse):
    if not (0 <= start_offset < 1 << 63 and 0 <= version < 1 << 63 and 0 < limit < 1 << 62):
        return twin().entries(newest_first, start_offset, version, limit, reverse)
    cdef bint is_reverse = reverse
    cdef uint64_t visible_from = start_offset, lowest
    cdef uint64_t start_version = 0 if is_reverse else version
    cdef uint64_t stop_version = version + 1 if is_reverse else 0
    cdef bint has_stop = is_reverse
    cdef Py_ssize_t first, begin, end, count = 0, wanted = limit
    cdef Reader history
    cdef list taken = [], parts = []
    values = iter(newest_first)
    for value in values:
        taken.append(value)
        if not is_short_history(value):
            return twin().entries(chain(taken, values), start_offset, version, limit, reverse)
        history = reader_of(value)
        visible_from = max(visible_from, place_at(history, 0))
        first = first_pair(history, 1, visible_from, by_offset=True)
        end = size_of(history) // PAIR_BYTES
        if first < end:
            lowest = version_at(history, first)
            begin = first_pair(history, first, start_version, by_offset=False)
            if has_stop:
                end = first_pair(history, begin, stop_version, by_offset=False)
            parts.append((value, begin, end))
            count += end - begin
            if lowest <= start_version or (is_reverse and count >= wanted):
                break
            stop_version = min(stop_version, lowest) if has_stop else lowest
            has_stop = True
        if first > 1:
            break
    return entries_in(parts if is_reverse else parts[::-1], wanted, is_reverse)


cdef list entries_in(list parts, Py_ssize_t limit, bint is_reverse):
    cdef Py_ssize_t begin, end, step, pair
    cdef uint64_t version, place
    cdef bytes value
    cdef list found = []
    for value, begin, end in parts:
        for step in range(min(end - begin, limit - len(found))):
            pair = end - 1 - step if is_reverse else begin + step
            version, place = version_at(reader_of(value), pair), place_at(reader_of(value), pair)
            found.append(new_tuple(Entry, (version, place >> 1, place & 1 == 1)))
    return found


# -- blocks ----------------------------------------------------------------------------------------

def encode_block(list names not None, list values not None):
    cdef Writer out = Writer()
    cdef bytes name, value
    cdef uint64_t end = 5
    for name in names:
        end += len(name) + 1
    put_native(out, end, 4)
    out.put_byte(0)
    for name in names:
        out.put(reader_of(name))
        out.put_byte(0)
    end += 4 * len(names) + 4
    put_native(out, end, 4)
    for value in values:
        end += len(value)
        put_native(out, end, 4)
    for value in values:
        out.put(reader_of(value))
    return out.result()


cdef Reader names_in(Reader block) except *:
    """Each is followed by a zero byte."""
    cdef Reader names = part_of(block, 4, native_at(block, 0, 4))
    if take_byte(&names) or not has_more(names):
        raise Unusual
    return names


cdef bytes value_at(Reader block, Py_ssize_t row):
    cdef Py_ssize_t at = native_at(block, 0, 4) + 4 * row
    return bytes_of(part_of(block, native_at(block, at, 4), native_at(block, at + 4, 4)))


def rows_in(bytes block not None):
    cdef Reader rest, name
    cdef list names = [], values = []
    try:
        rest = names_in(reader_of(block))
        while has_more(rest):
            take_terminated(&rest, &name)
            values.append(value_at(reader_of(block), len(names)))
            names.append(bytes_of(name))
        return names, values
    except Unusual:
        pass
    return twin().rows_in(block)


def value_in(bytes block not None, bytes name not None):
    cdef Reader rest, other
    cdef Py_ssize_t row = 0
    try:
        rest = names_in(reader_of(block))
        while has_more(rest):
            take_terminated(&rest, &other)
            if are_equal(other, reader_of(name)):
                return value_at(reader_of(block), row)
            row += 1
        return b""
    except Unusual:
        pass
    return twin().value_in(block, name)


def add_to_filter(words, masks, list names not None):
    cdef Source source = Source(masks)
    cdef uint64_t word_count = len(words), mask_count = len(masks), code, mask
    if not mask_count:
        return twin().add_to_filter(words, masks, names)
    for name in names:
        code = crc32c(name)
        mask = native_at(source.reader(), code % mask_count * 8, 8)
        set_bits(words, code * word_count >> 32, mask)


# -- merges ----------------------------------------------------------------------------------------

def merged(list oldest_first not None, Py_ssize_t max_bytes):
    cdef list names, values, numbers = []
    cdef Py_ssize_t number
    names, values = merge_parts(oldest_first)
    for number in range(len(values)):
        value = values[number]
        if type(value) is not bytes or len(<bytes> value) > max_bytes:
            values[number] = listed(value)
            numbers.append(number)
    return names, values, numbers


cdef tuple merge_parts(list parts):
    cdef Py_ssize_t half = len(parts) // 2
    if not half:
        names, values = parts[0] if parts else ((), ())
        return list(names), list(values)
    older_names, older_values = merge_parts(parts[:half])
    newer_names, newer_values = merge_parts(parts[half:])
    return merge_two(older_names, older_values, newer_names, newer_values)


cdef tuple merge_two(list older_names, list older_values, list newer_names, list newer_values):
    cdef list names = [], values = []
    cdef Py_ssize_t older = 0, newer = 0
    cdef bytes older_name, newer_name
    cdef int order
    while older < len(older_names) and newer < len(newer_names):
        older_name, newer_name = older_names[older], newer_names[newer]
        order = compare(reader_of(older_name), reader_of(newer_name))
        names.append(older_name if order < 0 else newer_name)
        if order:
            values.append(older_values[older] if order < 0 else newer_values[newer])
        else:
            values.append(listed(older_values[older]) + listed(newer_values[newer]))
        older += order <= 0
        newer += order >= 0
    names += older_names[older:] + newer_names[newer:]
    values += older_values[older:] + newer_values[newer:]
    return names, values


cdef inline list listed(value):
    return value if type(value) is list else [value]
