"""Parses many JSON values at once with pyarrow, where that is known to be exact.

The result is the same as that of ``json_arrays``, or there is none: on any error or doubt, the
caller converts the values in Python, which also finds the value that does not fit.

pyarrow's parser changes some values without an error. So it gets a wider type (:func:`parsed_as`),
and its result is checked and then cast to the wanted type.

The caller is :mod:`.json_columns`. A *value* is the value of one record: a JSON object, as bytes.
*Exact* means that no value is changed, and for floats :mod:`.floats` defines that. A number is
*doubtful* if its text has ``_LONG_NUMBER_BYTES`` bytes or more, because the parser may round it.
"""

import re
from collections.abc import Iterator
from functools import cached_property
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json
from numpy.typing import NDArray
from pyarrow import types

from quorumlog._shared.arrow.floats import MAX_EXACT_INTEGER, SAFE_DIGITS, float64_holds, to_float
from quorumlog._shared.arrow.json_scalars import is_text
from quorumlog._shared.arrow.record_arrays import array_of

_MAX_DECIMAL_DIGITS: Final = 38
_MAX_EXACT_IN_FLOAT32: Final = 2.0**24
_WHOLE_YEARS_OF_NANOSECONDS: Final = range(1678, 2262)

_BLOCK_BYTES: Final = 64 * 1024
"""Text is searched in blocks that stay in the cache of the processor."""
_LOWER_CASE_BIT: Final = 0x20
_LONG_NUMBER_BYTES: Final = SAFE_DIGITS + 2
"""A shorter number with a point or an exponent has at most ``SAFE_DIGITS`` digits."""
_NUMBER: Final = r"^-?\d+(\.\d+)?([eE][+-]?\d+)?$"
_TINY_EXPONENT: Final = re.compile(rb"-(?<=\d[eE]-)(?:[2-9]\d\d|\d{4,})[\s,\]}]")
"""The end of a number that may be so close to zero that float64 has fewer digits, or none."""


def parsed_as(kind: pa.DataType) -> pa.DataType | None:
    """The type that pyarrow's parser gets in place of ``kind``. None: only Python converts it."""
    if types.is_struct(kind):
        children = {field.name: parsed_as(field.type) for field in kind}
        is_plain = all(field.nullable for field in kind) and len(children) == kind.num_fields
        has_all = all(each is not None for each in children.values())
        return pa.struct(children) if is_plain and has_all else None
    if types.is_list(kind) or types.is_large_list(kind):
        item = parsed_as(kind.value_type)
        return pa.list_(item) if item is not None and kind.value_field.nullable else None
    if types.is_integer(kind) or types.is_boolean(kind):
        return kind
    if types.is_float32(kind) or types.is_float64(kind):
        return pa.float64()
    if types.is_decimal128(kind) and 0 <= kind.scale <= _MAX_DECIMAL_DIGITS:
        # The parser may overflow when it adds the zeros of the scale. In 256 bits they have room.
        return pa.decimal256(kind.precision, kind.scale)
    # The parser ignores the zone of a time, but the cast from a string checks it.
    is_moment = types.is_timestamp(kind) or types.is_date(kind)
    is_category = types.is_dictionary(kind) and kind.value_type == pa.string()
    return pa.string() if is_text(kind) or is_moment or is_category else None


class QuickParser:
    """Parses values into the columns of one schema. Any thread may use it."""

    def __init__(self, schema: pa.Schema, given: pa.Schema, *, selects: bool) -> None:
        """``given`` is the part of ``schema`` that the user has named. With ``selects``, fields
        that ``schema`` lacks are left out."""
        self._schema = schema
        self._given = frozenset(given.names)
        self._selects = selects
        self._row_type = parsed_as(pa.struct(schema))

    def parse(self, values: pa.Array) -> pa.RecordBatch | None:
        """One row for each value, or None if Python has to look at the values."""
        if self._row_type is None:
            return None
        try:
            lines = _lines(values)
            if lines is None:
                return None
            table = self._read(lines)
            if table.num_rows != len(values) or not self._is_exact(table, _NumberTexts(lines)):
                return None
            if table.schema != self._schema:
                table = table.cast(self._schema)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
            # No error is lost: the caller converts the same values in Python, and names a bad one.
            return None
        (batch,) = table.to_batches()
        return batch

    def _read(self, lines: pa.Buffer) -> pa.Table:
        table = pyarrow.json.read_json(
            pa.BufferReader(lines),
            # One block, because pyarrow would also cut blocks at line breaks within a value.
            pyarrow.json.ReadOptions(use_threads=False, block_size=len(lines) + 1),
            pyarrow.json.ParseOptions(
                explicit_schema=pa.schema(self._row_type),
                unexpected_field_behavior="ignore" if self._selects else "error",
            ),
        )
        table.validate(full=True)  # the parser checks neither UTF-8 nor the range of decimals
        return table

    def _is_exact(self, table: pa.Table, texts: "_NumberTexts") -> bool:
        for field, column in zip(self._schema, table.columns, strict=True):
            for parsed, kind in _leaves(column, field.type):
                if types.is_floating(kind):
                    if not _are_exact_floats(parsed, kind, texts, field.name in self._given):
                        return False
                elif types.is_timestamp(kind) and kind.unit == "ns" and _may_overflow(parsed):
                    return False
        return True


def _lines(values: pa.Array) -> pa.Buffer | None:
    """The values with a line break after each. None unless each begins and ends with a brace.

    A line break between two such braces is valid only between two documents. So each value gives at
    least one row, and the right number of rows proves that each has given exactly one.
    """
    if values.null_count:
        values = values.fill_null(b"{}")
    if not _has_braces(values):
        values = pc.ascii_trim(values.view(pa.string()), " \t\r\n").view(pa.binary())
        if not _has_braces(values):
            return None
    # This replaces the last byte of each value. The data buffer of the result is then the text.
    lines = pc.binary_replace_slice(values, -1, 2**31 - 1, b"}\n")
    _, _, content = lines.buffers()
    content = content[: lines.total_values_length]
    # The parser takes a zero byte for the end of its input.
    return content if np.frombuffer(content, np.uint8).min() else None


def _has_braces(values: pa.Array) -> bool:
    return bool(pc.all(pc.and_(pc.starts_with(values, "{"), pc.ends_with(values, "}"))).as_py())


def _leaves(
    column: pa.ChunkedArray, kind: pa.DataType
) -> Iterator[tuple[pa.ChunkedArray, pa.DataType]]:
    """The parsed scalars within a column, each with the part of ``kind`` that they are to get.
    Those that are all null are left out."""
    if column.null_count == len(column):
        return
    if types.is_struct(kind):
        for child, field in zip(column.flatten(), kind, strict=True):
            yield from _leaves(child, field.type)
    elif types.is_list(kind) or types.is_large_list(kind):
        yield from _leaves(pc.list_flatten(column), kind.value_type)
    else:
        yield column, kind


def _may_overflow(times: pa.ChunkedArray) -> bool:
    """Whether a time is near the ends of 64 bits of nanoseconds, or beyond them. The result then
    does not depend on whether this release of pyarrow checks the range."""
    years = pc.min_max(pc.utf8_slice_codeunits(times, 0, 4).cast(pa.int32())).as_py()
    return any(year not in _WHOLE_YEARS_OF_NANOSECONDS for year in years.values())


def _are_exact_floats(
    floats: pa.ChunkedArray, kind: pa.DataType, texts: "_NumberTexts", is_given: bool
) -> bool:
    """Whether the parsed ``floats`` can become ``kind`` without changing a number. With
    ``is_given``, the user has named the type, and the more lenient rule of ``to_float`` applies."""
    # So large a float may have been an integer with more digits, or have overflowed.
    if pc.max(pc.abs(floats)).as_py() >= MAX_EXACT_INTEGER or texts.has_tiny_exponent:
        return False
    if types.is_float32(kind) and not _fit_float32(floats):
        return False
    doubtful = texts.doubtful_among(floats)
    if is_given:
        return all(to_float(text, kind.bit_width) is not None for text in doubtful)
    return all(map(float64_holds, doubtful))


def _fit_float32(floats: pa.ChunkedArray) -> bool:
    """Whether each float64 equals a float32, or the shortest digits of one."""
    narrow = floats.cast(pa.float32())
    is_equal = pc.equal(narrow.cast(pa.float64()), floats)
    prints_equal = pc.equal(narrow.cast(pa.string()).cast(pa.float64()), floats)
    # A larger one may have been written as an integer, which only an equal float holds.
    is_small = pc.less(pc.abs(floats), _MAX_EXACT_IN_FLOAT32)
    return bool(pc.all(pc.or_(is_equal, pc.and_(prints_equal, is_small))).as_py())


class _NumberTexts:
    """Finds the numbers in JSON text that the parser may have rounded.

    The parser does not keep their digits, so they are searched in the text, without regard to its
    structure. Digits in strings and in other fields are found too. That can only cause a needless
    conversion in Python.
    """

    def __init__(self, lines: pa.Buffer) -> None:
        self._lines = lines
        self._bytes = np.frombuffer(lines, np.uint8)

    @cached_property
    def has_tiny_exponent(self) -> bool:
        # numpy rules this out much faster than the regular expression.
        before_minus = self._bytes[np.flatnonzero(self._bytes == ord("-")) - 1]
        return bool(_is_letter_e(before_minus).any() and _TINY_EXPONENT.search(self._lines))

    def doubtful_among(self, floats: pa.ChunkedArray) -> list[str]:
        """The doubtful numbers that parse to one of these floats."""
        if not self._doubtful:
            return []
        is_among = pc.is_in(self._doubtful.cast(pa.float64()), floats)
        return list(self._doubtful.filter(is_among).to_pylist())

    @cached_property
    def _doubtful(self) -> pa.Array:
        """The long numbers, except those that are the shortest digits of a float64, which is how
        most programs write floats."""
        numbers = self._long_runs()
        try:
            floats = numbers.cast(pa.float64())
        except pa.ArrowInvalid:  # some runs are parts of strings, such as of a UUID
            numbers = numbers.filter(pc.match_substring_regex(numbers, _NUMBER))
            floats = numbers.cast(pa.float64())
        return numbers.filter(pc.not_equal(numbers, floats.cast(pa.string())))

    def _long_runs(self) -> pa.Array:
        """Each run of at least ``_LONG_NUMBER_BYTES`` bytes that may be part of a number."""
        # A block reaches far enough into the next one to see a long run that begins in it.
        span_bytes = _BLOCK_BYTES + _LONG_NUMBER_BYTES
        edges = np.concatenate(
            [
                start + _edges_of_long_runs(self._bytes[start : start + span_bytes])
                for start in range(0, len(self._bytes), _BLOCK_BYTES)
            ]
        ).astype(np.int32)
        if not len(edges):
            return pa.nulls(0, pa.string())
        # The text begins and ends with braces, so the edges are in pairs: one start, one end.
        edges[1::2] += _LONG_NUMBER_BYTES - 1
        buffers = [None, pa.py_buffer(edges), self._lines]
        runs_and_gaps = pa.Array.from_buffers(pa.string(), len(edges) - 1, buffers)
        return runs_and_gaps.take(array_of(np.arange(0, len(edges), 2, dtype=np.int64), pa.int64()))


def _is_letter_e(text: NDArray[np.uint8]) -> NDArray[np.bool_]:
    is_letter: NDArray[np.bool_] = (text | _LOWER_CASE_BIT) == ord("e")
    return is_letter


def _edges_of_long_runs(text: NDArray[np.uint8]) -> NDArray[np.intp]:
    """The positions at which it changes whether the next ``_LONG_NUMBER_BYTES`` bytes may all be
    part of a number: the start of a long run, and a position shortly before its end."""
    # The range has the minus, the point and the digits. Its slash is never beside a number.
    marks = (text >= ord("-")) & (text <= ord("9")) | (text == ord("+")) | _is_letter_e(text)
    # Keep only the marks that begin `length` marks in a row. Each step at most doubles that.
    length = 1
    while length < _LONG_NUMBER_BYTES:
        step = min(length, _LONG_NUMBER_BYTES - length)
        marks = marks[:-step] & marks[step:]
        length += step
    return np.flatnonzero(marks[:-1] != marks[1:]) + 1
