"""Decodes encoded records (``api/_pb/record.proto``) into Arrow arrays.

A record is a sequence of fields, each of which may be missing. A field is a tag of one byte, a
varint, and as many bytes of content as the varint says. The event time has no content: its varint
is the time. The content of a header consists of fields again, with the tags of a key and a value.

    0A 01 6B   12 02 68 69   1A 06 0A 01 61 12 01 31   48 0E
    key "k"    value "hi"    |     name "a" value "1"  event time 7 ms
                             header of 6 bytes

No Python code runs for a single record, which makes this several times faster than
``log/format/record_columns.py`` for records with headers:

1. ``_find_fields`` reads the first field of all records at once with numpy, then the second one,
   and so on. It only notes where the fields are.
2. ``_contents`` lets Arrow copy the contents of all keys, or of all values, into one array.
3. ``_headers`` repeats both steps for the contents of the headers.

These steps raise ``Unusual`` for all that they do not handle: unknown fields, a field or the name
of a header that a record has twice, and damage. Then protobuf checks each record and encodes it in
the usual way, and the steps run again.

Positions in Arrow's arrays have 32 bits, so the records of one call must have less than 2 GiB.

``frames.py`` calls :func:`decode` for each chunk of a read. ``Messages`` is one buffer with the
start and the end of each encoded record (``record_bounds.py``).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from quorumlog.arrow.record_bounds import Bytes, Messages, Numbers, read_varints
from quorumlog.log.format.messages import KEY_TAG, TIME_TAG, VALUE_TAG, parse_record
from quorumlog.log.format.record_cut import Unusual

HEADERS: Final = pa.map_(pa.string(), pa.binary())

_HEADER_TAG: Final = 0x1A
_MAX_VARINT_BYTES: Final = 10
"""Enough for 64 bits."""


class RecordArrays(NamedTuple):
    """The columns of decoded records, with one row for each record."""

    event_times_ms: Numbers
    keys: pa.Array
    headers: pa.Array
    values: pa.Array


class _Fields(NamedTuple):
    """Where the fields with one tag are, in the order of their positions. Each array has one item
    for each field.

    Attributes:
        rows: the number of the message that has the field.
        varints: the varint after the tag, which is the length of the content, or a time.
        starts: the position after that varint, where the content begins.
    """

    rows: Numbers
    varints: Numbers
    starts: Numbers


def decode(records: Messages, append_times_ms: Numbers) -> RecordArrays:
    """Decode ``records``. A record without an event time gets its item of ``append_times_ms``.

    Raises:
        InvalidBatch: a record is damaged.
    """
    try:
        return _decode_usual(records, append_times_ms)
    except Unusual:
        usual = [
            _encode_as_usual(records.data[start:end].tobytes())
            for start, end in zip(records.starts, records.ends, strict=True)
        ]
        return _decode_usual(Messages.of(usual), append_times_ms)


def array_of(numbers: NDArray[np.generic], kind: pa.DataType) -> pa.Array:
    """Return an array that shares the memory of ``numbers``. ``pyarrow.array`` would import
    pandas."""
    return pa.Array.from_buffers(kind, len(numbers), [None, pa.py_buffer(numbers)])


def _encode_as_usual(record: bytes) -> bytes:
    """Encode a record again, so that ``_decode_usual`` accepts it. Of the headers with one name,
    the last value remains, as for a consumer."""
    message = parse_record(record)
    message.DiscardUnknownFields()
    headers = {each.key: each.value for each in message.headers}
    del message.headers[:]
    for name, value in headers.items():
        message.headers.add(key=name, value=value)
    return message.SerializeToString()


def _decode_usual(records: Messages, append_times_ms: Numbers) -> RecordArrays:
    data, count = records.data, len(records.starts)
    fields = _find_fields(records, (KEY_TAG, VALUE_TAG, _HEADER_TAG, TIME_TAG))
    times = fields[TIME_TAG]
    event_times_ms = append_times_ms.copy()
    event_times_ms[times.rows] = _from_zigzag(times.varints)
    return RecordArrays(
        event_times_ms=event_times_ms,
        keys=_contents(data, fields[KEY_TAG], count, missing_is_null=True),
        headers=_headers(data, fields[_HEADER_TAG], count),
        values=_contents(data, fields[VALUE_TAG], count, missing_is_null=True),
    )


def _from_zigzag(varints: Numbers) -> Numbers:
    """Protobuf stores the signed numbers 0, -1, 1, -2, ... as 0, 1, 2, 3, ..."""
    # The shift is unsigned, because the highest bit belongs to the number. The sign is the lowest.
    halves = (varints.view(np.uint64) >> np.uint64(1)).view(np.int64)
    is_negative = varints & 1
    return halves ^ -is_negative  # -1 has all bits set, and so inverts the half


def _find_fields(messages: Messages, tags: Sequence[int]) -> dict[int, _Fields]:
    """Return the fields of ``messages`` for each of ``tags``.

    Raises:
        Unusual: a field has another tag, exceeds its message, or is repeated and is no header.
    """
    data = messages.data
    found: dict[int, list[_Fields]] = {tag: [] for tag in tags}
    # The messages that have another field, and the position of that field in each.
    rows = np.flatnonzero(messages.starts < messages.ends)
    positions = messages.starts[rows]
    while len(rows):
        row_tags, message_ends = data[positions], messages.ends[rows]
        varints, starts = read_varints(data, positions + 1, _MAX_VARINT_BYTES)
        lengths = np.where(row_tags == TIME_TAG, 0, varints)
        # A varint of 64 bits can be negative here, and adding it to its start could overflow.
        if ((lengths < 0) | (lengths > message_ends - starts)).any():
            raise Unusual
        for tag, fields in _by_tag(row_tags, _Fields(rows, varints, starts)).items():
            if tag not in found:
                raise Unusual
            found[tag].append(fields)
        positions = starts + lengths
        has_more = positions < message_ends
        rows, positions = rows[has_more], positions[has_more]
    return {tag: _joined(parts, may_repeat=tag == _HEADER_TAG) for tag, parts in found.items()}


def _by_tag(tags: Bytes, fields: _Fields) -> dict[int, _Fields]:
    """Separate ``fields``, of which each has its item of ``tags``."""
    if tags.min() == tags.max():  # usually, all records have the same fields
        return {int(tags[0]): fields}
    separated = {}
    for tag in np.flatnonzero(np.bincount(tags)).tolist():
        has_tag = tags == tag
        separated[tag] = _Fields(
            fields.rows[has_tag], fields.varints[has_tag], fields.starts[has_tag]
        )
    return separated


def _joined(parts: Sequence[_Fields], *, may_repeat: bool) -> _Fields:
    """Join the fields with one tag that the rounds of ``_find_fields`` have found.

    Raises:
        Unusual: a message has the field twice, although it may not repeat.
    """
    if not parts:
        nothing = np.empty(0, np.int64)
        return _Fields(nothing, nothing, nothing)
    if len(parts) == 1:  # one round finds at most one field of each message, in their order
        return parts[0]
    starts = np.concatenate([part.starts for part in parts])
    order = starts.argsort(kind="stable")
    rows = np.concatenate([part.rows for part in parts])[order]
    varints = np.concatenate([part.varints for part in parts])[order]
    if not may_repeat and _has_duplicates(rows):
        raise Unusual
    return _Fields(rows, varints, starts[order])


def _has_duplicates(sorted_numbers: Numbers) -> bool:
    return bool((sorted_numbers[1:] == sorted_numbers[:-1]).any())


def _contents(data: Bytes, fields: _Fields, count: int, *, missing_is_null: bool) -> pa.Array:
    """Copy the contents of ``fields`` into a binary array of ``count`` rows. A row without the
    field is null or empty.

    A binary array has no gaps between its items, but ``data`` has other bytes between the contents.
    So this first views ``data`` as an array of pieces, in which the gaps are items too. Then Arrow
    takes the piece of each row:

        data     ||  gap  | content 0 |  gap  | content 1 |
        piece    0    1         2         3         4           piece 0 is empty
    """
    if missing_is_null and not len(fields.rows):
        return pa.nulls(count, pa.binary())
    piece_count = 1 + 2 * len(fields.rows)
    bounds = np.zeros(piece_count + 1, np.int32)  # piece i is data[bounds[i]:bounds[i + 1]]
    bounds[2::2] = fields.starts
    bounds[3::2] = fields.starts + fields.varints
    pieces = pa.Array.from_buffers(
        pa.binary(), piece_count, [None, pa.py_buffer(bounds), pa.py_buffer(data)]
    )

    piece_of_row = np.zeros(count, np.int32)
    piece_of_row[fields.rows] = np.arange(2, piece_count, 2)
    validity = None  # one bit for each row, which is 0 for null. None: no row is null.
    if missing_is_null:
        validity = pa.py_buffer(np.packbits(piece_of_row > 0, bitorder="little"))
    indexes = pa.Array.from_buffers(pa.int32(), count, [validity, pa.py_buffer(piece_of_row)])
    return pieces.take(indexes)


def _headers(data: Bytes, headers: _Fields, count: int) -> pa.Array:
    """Return a map for each of ``count`` records.

    An array of maps consists of the entries of all rows, and of bounds: row ``i`` has the entries
    ``[bounds[i], bounds[i + 1])``.
    """
    bounds = np.zeros(count + 1, np.int32)
    if len(headers.rows):
        names, values = _names_and_values(data, headers)
        header_counts = np.bincount(headers.rows, minlength=count)
        if header_counts.max() > 1 and _repeats_a_name(headers.rows, names):
            raise Unusual  # DuckDB refuses a map that has a name twice
        bounds[1:] = header_counts.cumsum()
        entries = pa.StructArray.from_arrays(
            [names, values], fields=[HEADERS.key_field, HEADERS.item_field]
        )
    else:
        entries = pa.nulls(0, HEADERS).values
    return pa.Array.from_buffers(HEADERS, count, [None, pa.py_buffer(bounds)], children=[entries])


def _names_and_values(data: Bytes, headers: _Fields) -> tuple[pa.Array, pa.Array]:
    """Decode each header as a message of its own. Protobuf omits an empty name or value."""
    messages = Messages(data, headers.starts, headers.starts + headers.varints)
    fields = _find_fields(messages, (KEY_TAG, VALUE_TAG))
    names = _contents(data, fields[KEY_TAG], len(headers.rows), missing_is_null=False)
    values = _contents(data, fields[VALUE_TAG], len(headers.rows), missing_is_null=False)
    try:
        return names.cast(pa.string()), values
    except pa.ArrowInvalid:  # a name is not UTF-8
        raise Unusual from None


def _repeats_a_name(rows: Numbers, names: pa.Array) -> bool:
    """Whether two headers have both the same row and the same name."""
    # Equal names get the same code of 32 bits, so a row and a name fit into one number.
    _validity, code_buffer = names.dictionary_encode().indices.buffers()
    codes = np.frombuffer(code_buffer, np.int32, len(names))
    return _has_duplicates(np.sort((rows << 32) | codes))
