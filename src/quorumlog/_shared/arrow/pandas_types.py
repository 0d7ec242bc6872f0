"""Keeps pandas from rounding the integers of JSON fields.

For pandas, pyarrow turns integers into float64 as soon as one of them is null, which changes those
beyond 2**53. It does not if the metadata of the schema names another dtype for the column. Polars
and DuckDB ignore that metadata, and are exact without it.

- A column of 64-bit integers gets the nullable dtype ``Int64`` or ``UInt64``.
- No dtype can be named for the integers within a struct, a list or a map. If pandas may round
  one, the column gets a sentence in place of a dtype. The conversion then fails with that
  sentence, unless the program follows it and chooses the dtypes of Arrow.

A *leaf* is the place of 64-bit integers within a nested column. A *large* integer is one beyond
2**53. ``fields`` is always a record batch with only the columns of the JSON fields.
"""

import json
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from quorumlog._shared.arrow.floats import MAX_EXACT_INTEGER
from quorumlog._shared.arrow.json_arrays import is_any_list
from quorumlog._shared.arrow.json_columns import MisfitRow
from quorumlog._shared.arrow.json_values import ITEMS, Path, misfit_of_field

_DTYPES: Final = {"int64": "Int64", "uint64": "UInt64"}
_REFUSAL: Final = (
    "pandas would round large integers in a nested field: call "
    "to_pandas(types_mapper=pandas.ArrowDtype) on the Arrow table or "
    "read_parquet(dtype_backend='pyarrow')"
)
"""Without a comma, at which numpy would split it into several dtypes."""


class _Leaf(NamedTuple):
    path: Path
    integers: pa.Array
    has_nulls: bool

    def has_large(self) -> bool:
        ends = pc.min_max(self.integers).as_py().values()
        return any(abs(each or 0) > MAX_EXACT_INTEGER for each in ends)


class PandasTypes:
    """The dtypes for the columns of one read."""

    def __init__(
        self, schema: pa.Schema, sample: Iterable[pa.RecordBatch], *, is_whole: bool
    ) -> None:
        """``sample`` has the first fields of the read, or all of them if ``is_whole``. It is read
        only if ``schema`` has a leaf."""
        self._schema = schema
        nested = [field.name for field in schema if _has_leaves(field)]
        large: set[Path] = set()
        with_nulls: set[Path] = set()
        for fields in sample if nested else ():
            for leaf in _leaves_of(fields, nested):
                if leaf.has_large():
                    large.add(leaf.path)
                if leaf.has_nulls:
                    with_nulls.add(leaf.path)
        # A null after the sample would round the large integers in it too.
        self._refused = {path[0] for path in (large & with_nulls if is_whole else large)}
        self._watched = [] if is_whole else [name for name in nested if name not in self._refused]
        self._metadata: dict[str, str] | None = None

    def check(self, fields: pa.RecordBatch, first_row: int) -> None:
        """Raise MisfitRow for a large integer that the sample has not announced."""
        if not self._large_path(fields):
            return
        row = bisect_left(
            range(len(fields)), True, key=lambda row: bool(self._large_path(fields[: row + 1]))
        )
        problem = "has an integer beyond 2**53, unlike the first records, and pandas would round it"
        path = self._large_path(fields[row : row + 1])
        raise MisfitRow(first_row + row, misfit_of_field(path, problem))

    def described(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return ``rows``, whose last columns are the fields, with the metadata for pandas."""
        if self._metadata is None:
            names = rows.schema.names[rows.num_columns - len(self._schema) :]
            self._metadata = self._metadata_for(names)
        return rows.replace_schema_metadata(self._metadata) if self._metadata else rows

    def _large_path(self, fields: pa.RecordBatch) -> Path:
        """The path of a watched leaf that has a large integer. Empty if there is none."""
        leaves = _leaves_of(fields, self._watched)
        return next((leaf.path for leaf in leaves if leaf.has_large()), ())

    def _metadata_for(self, column_names: list[str]) -> dict[str, str]:
        columns = []
        for name, field in zip(column_names, self._schema, strict=True):
            is_refused = field.name in self._refused
            if is_refused or str(field.type) in _DTYPES:
                columns.append(
                    {
                        "name": name,
                        "field_name": name,
                        "pandas_type": "object" if is_refused else str(field.type),
                        "numpy_type": _REFUSAL if is_refused else _DTYPES[str(field.type)],
                        "metadata": None,
                    }
                )
        about_frame = {"index_columns": [], "column_indexes": [], "columns": columns}
        return {"pandas": json.dumps(about_frame)} if columns else {}


def _has_leaves(field: pa.Field) -> bool:
    return any(len(leaf.path) > 1 for leaf in _leaves(pa.nulls(0, field.type), (field.name,)))


def _leaves_of(fields: pa.RecordBatch, names: Iterable[str]) -> Iterator[_Leaf]:
    for name in names:
        yield from _leaves(fields[name], (name,))


def _leaves(array: pa.Array, path: Path, has_nulls: bool = False) -> Iterator[_Leaf]:
    """``has_nulls``: a null list of a fixed size is above the array, and has null items."""
    kind = array.type
    if types.is_int64(kind) or types.is_uint64(kind):
        yield _Leaf(path, array, has_nulls or array.null_count > 0)
    elif types.is_struct(kind):
        for field, child in zip(kind, array.flatten(), strict=True):
            yield from _leaves(child, (*path, field.name), has_nulls)
    elif types.is_map(kind):
        entries = pa.list_(pa.struct([kind.key_field, kind.item_field]))
        yield from _leaves(array.view(entries), path, has_nulls)
    elif is_any_list(kind):
        yield from _leaves(array.flatten(), (*path, ITEMS), has_nulls)
    elif types.is_fixed_size_list(kind):
        yield from _leaves(array.flatten(), (*path, ITEMS), has_nulls or array.null_count > 0)
    elif types.is_dictionary(kind):
        yield from _leaves(array.dictionary_decode(), path, has_nulls)
    elif isinstance(kind, pa.BaseExtensionType):
        yield from _leaves(array.storage, path, has_nulls)
