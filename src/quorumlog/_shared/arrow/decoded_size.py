"""Estimates the memory of JSON values as columns, before they are parsed.

The size of the text says little about it. Every field of the schema takes room in every row, also
where it is missing. With 90 kinds of event, a record of 80 bytes becomes a row of several KiB. The
same holds for each item of an array of objects.

Only this room is estimated. The rest, such as the content of strings, is at most a small multiple
of the text, which the caller has limited already.

``json_columns.py`` uses the estimate to parse values in pieces of limited memory. ``values`` is
always an array with the JSON text of each record.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from quorumlog._shared.arrow.json_arrays import is_any_list

_SLOT_BYTES: Final = 8
"""The least that a field takes in a row. While it is parsed, even a boolean has an index."""
_SPARSE_RATIO: Final = 24
"""From about this ratio of rows to text, pyarrow takes longer to fill in the missing fields than
Python takes to learn the types of those that are present."""
_NARROW_ITEM_BYTES: Final = 32
"""Items up to this size are a small multiple of their text, and need not be counted."""
_WIDE_ITEM: Final = r"\{|[\[,]\s*null"
"""The start of an item that may take far more room than its text: an object, or a null."""


class DecodedSize:
    """The estimate for one schema."""

    def __init__(self, schema: pa.Schema) -> None:
        row = pa.struct(schema)
        self._row_bytes = _width_bytes(row)
        self._item_bytes = max(map(_width_bytes, _item_types(row)), default=0)
        self._item_pattern = _WIDE_ITEM
        if any(types.is_map(each) for each in _all_types(row)):
            # The entries of a map are items too, and their values follow a colon.
            self._item_pattern += r"|:\s*null"

    def is_sparse(self, values: pa.Array) -> bool:
        """Whether the rows are far larger than the text, because most fields are missing.

        While the caller infers a schema, it then checks the values in Python, not with pyarrow."""
        return bool(len(values) * self._row_bytes > _SPARSE_RATIO * values.total_values_length)

    def row_counts(self, values: pa.Array, limit_bytes: int) -> list[int]:
        """Divide the values into runs of at most ``limit_bytes``, and return their lengths. A row
        that is larger by itself is a run of its own."""
        sizes = np.full(len(values), self._row_bytes, np.int64)
        if self._item_bytes > _NARROW_ITEM_BYTES:
            matches = pc.count_substring_regex(values, self._item_pattern).fill_null(0)
            # One match is the brace that opens the value itself.
            item_counts = np.maximum(matches.to_numpy().astype(np.int64) - 1, 0)
            sizes += item_counts * self._item_bytes
        totals = sizes.cumsum()
        counts, start = [], 0
        while start < len(values):
            before_bytes = totals[start] - sizes[start]
            end = int(np.searchsorted(totals, before_bytes + limit_bytes, "right"))
            counts.append(max(end - start, 1))
            start += counts[-1]
        return counts


def _stored(kind: pa.DataType) -> pa.DataType:
    return kind.storage_type if isinstance(kind, pa.BaseExtensionType) else kind


def _width_bytes(kind: pa.DataType) -> int:
    """The room that a value of this type takes even if it is null."""
    kind = _stored(kind)
    if types.is_struct(kind):
        return _SLOT_BYTES + sum(_width_bytes(field.type) for field in kind)
    if types.is_fixed_size_list(kind):
        return int(_SLOT_BYTES + kind.list_size * _width_bytes(kind.value_type))
    if types.is_decimal(kind) or types.is_fixed_size_binary(kind):
        return int(max(kind.byte_width, _SLOT_BYTES))
    return _SLOT_BYTES


def _all_types(kind: pa.DataType) -> Iterator[pa.DataType]:
    """This type, and those within it at any depth."""
    kind = _stored(kind)
    yield kind
    for number in range(kind.num_fields):
        yield from _all_types(kind.field(number).type)


def _item_types(row: pa.DataType) -> Iterator[pa.DataType]:
    """The types of which one row may have any number of values."""
    for kind in _all_types(row):
        if is_any_list(kind) or types.is_map(kind):
            yield kind.field(0).type
