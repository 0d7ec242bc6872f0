"""Writes the values of Parquet columns as JSON. Needs pyarrow.

A cell is the JSON text of one value. Each value keeps all its digits. Where JSON has no such value
or type, the user gets a note that says what it becomes.

When ``quorumlog produce`` imports a Parquet file, its rows become records with JSON values. The
import calls :func:`columns_of` once, and gets a function for each column that converts many values
at a time. Three descriptions of a field decide what that function does:

- ``kind`` is the type of Arrow in which pyarrow reads the field.
- ``original`` is the type that the field had before it was written, if the file tells it.
- ``leaf`` is Parquet's own description. Only fields without children have one.
"""

import base64
import json
import math
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from itertools import islice
from typing import Any, Final

import pyarrow as pa
from pyarrow import types

from quorumlog.cli.files.parquet.batches import ParquetFile, Values
from quorumlog.cli.files.parquet.times import (
    clock_text,
    date_text,
    int96_ns,
    interval_text,
    period_start,
    timestamp_text,
)
from quorumlog.cli.files.rows import Notify, json_objects, json_string, shown
from quorumlog.cli.files.times import NANOSECONDS
from quorumlog.errors import InvalidArgument

_NULL: Final = "null"
_NAMES_OF_UTC: Final = ("UTC", "Etc/UTC", "+00:00", "Z")
_SELF_EVIDENT_EXTENSIONS: Final = ("arrow.uuid", "arrow.json")

_ToCells = Callable[[Values], list[str]]


@dataclass(frozen=True, slots=True)
class Column:
    """How a column, or a field inside it, becomes JSON.

    Attributes:
        cells: returns the cell of each value. Bytes of a text that are not UTF-8 are escaped with
            ``surrogateescape``, so the row fails when it is encoded.
        members: the fields, if the values are structs.
        map_value: the values of the entries, if the values are maps.
        is_nested: whether the values are structs, maps or lists.
        is_base64: whether the values are bytes, which the cells have in Base64.
    """

    cells: _ToCells
    members: Mapping[str, "Column"] | None = None
    map_value: "Column | None" = None
    is_nested: bool = False
    is_base64: bool = False


def columns_of(file: ParquetFile, notify: Notify) -> dict[str, Column]:
    """Return the columns of ``file`` by name. Notes about types come now, those about values when
    such a value is met. Raises InvalidArgument if the types cannot be read."""
    originals = file.original_fields()
    if originals is None:
        raise InvalidArgument(
            "pyarrow cannot read the types that the columns had in Arrow, so durations would lose "
            "their unit, and integers of 128 bits would become bytes: upgrade pyarrow, or cast "
            "such integers and extension types to text or decimals and write the file again"
        )
    leaves = iter(file.leaves)
    is_by_arrow = file.writer.startswith("parquet-cpp")
    columns = {}
    for field in file.schema:
        builder = _Builder(field.name, leaves, is_by_arrow, notify)
        columns[field.name] = builder.column(field.type, _Original.of(originals.get(field.name)))
    return columns


@dataclass(frozen=True, slots=True)
class _Original:
    """The type that a field had in Arrow, before it was written.

    Attributes:
        kind: the type, or that of the values of a category. Null if the file does not tell it.
        extension: the name of an extension type, such as ``pandas.period``.
        parameters: those of the extension type, usually as JSON.
    """

    kind: Any
    extension: str = ""
    parameters: str = ""

    @staticmethod
    def of(field: Any) -> "_Original":
        if field is None:
            return _Original(pa.null())
        # pyarrow leaves an extension type that it does not know in the metadata of the field.
        metadata = field.metadata or {}
        extension = metadata.get(b"ARROW:extension:name", b"").decode(errors="replace")
        parameters = metadata.get(b"ARROW:extension:metadata", b"").decode(errors="replace")
        kind = field.type
        while types.is_dictionary(kind) or isinstance(kind, pa.BaseExtensionType):
            if types.is_dictionary(kind):
                kind = kind.value_type
            else:
                extension, parameters = kind.extension_name, _parameters_of(kind)
                kind = kind.storage_type
        return _Original(kind, extension, parameters)

    def child(self, position: int) -> "_Original":
        """Return a field of a struct, the item of a list, or the entry of a map."""
        is_known = position < self.kind.num_fields
        return _Original.of(self.kind.field(position) if is_known else None)


class _Builder:
    """Makes the :class:`Column` for one column of a file, with those of the fields inside it.

    Args:
        leaves: the rest of ``ParquetFile.leaves``. The builder takes those of its column. All
            builders share this iterator, so each field without children must take exactly one.
        is_by_arrow: whether pyarrow, or its library in C++, has written the file.
    """

    def __init__(self, name: str, leaves: Iterator[Any], is_by_arrow: bool, notify: Notify) -> None:
        self._place = f"column {shown(name)}"
        self._leaves = leaves
        self._is_by_arrow = is_by_arrow
        self._notify = notify

    def column(self, kind: Any, original: _Original) -> Column:
        """``kind`` is the type of the arrays that the column will get."""
        if original.extension == "pandas.period" and types.is_int64(kind):
            frequency = _frequency_in(original.parameters)
            start_text = period_start(frequency)
            if start_text is not None:
                next(self._leaves)
                self._note(f"has periods of the frequency {frequency}, which become their start")
                return self._times(pa.int64(), start_text)
        if original.extension and original.extension not in _SELF_EVIDENT_EXTENSIONS:
            name = f"{original.extension} {original.parameters:.200}".strip()
            self._note(f"has the type {name}, of which the records keep only the stored values")
        if types.is_struct(kind):
            return self._struct(kind, original)
        if types.is_map(kind):
            return self._map(kind, original.child(0))
        if types.is_nested(kind):
            return self._list(kind, original)
        return self._leaf(kind, original, next(self._leaves))

    def _note(self, text: str) -> None:
        self._notify(f"{self._place} {text}")

    def _note_repeated_name(self) -> None:
        self._note("has an object with a name twice, of which most readers of JSON keep the last")

    def _struct(self, kind: Any, original: _Original) -> Column:
        names = kind.names
        fields = [self.column(field.type, original.child(at)) for at, field in enumerate(kind)]
        if len(set(names)) < len(names):
            self._note_repeated_name()

        def cells(values: Values) -> list[str]:
            children = zip(fields, values.children(), strict=True)
            return list(json_objects(names, [field.cells(child) for field, child in children]))

        members = dict(zip(names, fields, strict=True))
        return Column(_or_null(cells), members=members, is_nested=True)

    def _list(self, kind: Any, original: _Original) -> Column:
        item = self.column(kind.value_type, original.child(0))

        def cells(values: Values) -> list[str]:
            (items,) = values.children()
            # Arrow has the items of all lists in one array. Each list takes its share in turn.
            rest = iter(item.cells(items))
            return [f"[{','.join(islice(rest, length))}]" for length in values.lengths()]

        return Column(_or_null(cells), is_nested=True)

    def _map(self, kind: Any, original_entry: _Original) -> Column:
        key = self.column(kind.key_type, original_entry.child(0))
        value = self.column(kind.item_type, original_entry.child(1))

        def name_of(key_cell: str) -> str:
            if key_cell.startswith('"'):
                return key_cell
            self._note("has maps whose keys are not text, so each key becomes its JSON as text")
            return json_string(key_cell)

        def cells(values: Values) -> list[str]:
            all_keys, all_values = values.children()
            key_cells = key.cells(all_keys)
            name_of_cell = {cell: name_of(cell) for cell in set(key_cells)}
            rest_of_names = map(name_of_cell.__getitem__, key_cells)
            rest_of_values = iter(value.cells(all_values))
            objects = []
            for length in values.lengths():
                names = list(islice(rest_of_names, length))
                if len(set(names)) < length:
                    self._note_repeated_name()
                entries = zip(names, islice(rest_of_values, length), strict=True)
                objects.append("{" + ",".join(map(":".join, entries)) + "}")
            return objects

        return Column(_or_null(cells), map_value=value, is_nested=True)

    def _leaf(self, kind: Any, original: _Original, leaf: Any) -> Column:
        """``leaf`` is Parquet's description of the field."""
        if types.is_temporal(kind):
            return self._temporal(kind, original, leaf)
        if types.is_integer(kind) and types.is_duration(original.kind):
            self._note("has durations, which become seconds")
            unit_s = Decimal(NANOSECONDS[original.kind.unit]) / 10**9
            return Column(_each(kind, lambda count: f"{count * unit_s:f}"))
        if types.is_integer(kind) or types.is_null(kind):
            return Column(_each(kind, str))
        if types.is_boolean(kind):
            return Column(_each(kind, json.dumps))
        if types.is_floating(kind):
            # As text, the 0.1 of a float32 does not become 0.10000000149.
            read_as = pa.string() if types.is_float32(kind) else pa.float64()
            return Column(_each(read_as, self._float_cell))
        if types.is_decimal(kind):
            return Column(_each(pa.string(), lambda text: f"{Decimal(text):f}"))
        if types.is_string(kind):
            return Column(_each(pa.binary(), _text_cell))
        return self._bytes(kind, original, leaf)

    def _bytes(self, kind: Any, original: _Original, leaf: Any) -> Column:
        if leaf.logical_type.type == "UUID" or original.extension == "arrow.uuid":
            return Column(_each(kind, _uuid_cell))
        if leaf.converted_type == "INTERVAL":
            self._note("has intervals, which become text such as P14M3DT0.500S")
            return Column(_each(kind, lambda data: f'"{interval_text(data)}"'))
        self._note("is binary, so it becomes text in Base64")
        return Column(_each(kind, _base64_cell), is_base64=True)

    def _temporal(self, kind: Any, original: _Original, leaf: Any) -> Column:
        if types.is_date(kind):
            return self._times(pa.int32(), date_text)
        unit_ns = NANOSECONDS[kind.unit]
        if types.is_time(kind):
            # Arrow has no zones for times of day, although pyarrow marks them as UTC.
            is_marked_utc = json.loads(leaf.logical_type.to_json()).get("isAdjustedToUTC")
            if is_marked_utc and not types.is_time(original.kind):
                self._note("has times of day in UTC, which are written without a zone")
            counts = pa.int32() if types.is_time32(kind) else pa.int64()
            return Column(_each(counts, lambda count: f'"{clock_text(count * unit_ns)}"'))
        is_original_known = types.is_timestamp(original.kind)
        zone = original.kind.tz if is_original_known else None
        if zone and zone not in _NAMES_OF_UTC:
            self._note(f"has times in the zone {zone}, which become the same instants in UTC")
        suffix = "Z" if kind.tz or zone else ""
        if leaf.physical_type != "INT96":
            return self._times(pa.int64(), lambda count: timestamp_text(count * unit_ns) + suffix)
        if not is_original_known:
            self._note("has times of the type INT96, which has no zone: Spark means UTC")
        return self._int96(original.kind.unit if is_original_known else None, suffix)

    def _times(self, counts: Any, text_of: Callable[[int], str]) -> Column:
        """Return a column of dates or times that are stored as integers of the type ``counts``."""
        return Column(_each(counts, lambda count: self._time_cell(text_of(count))))

    def _int96(self, arrow_unit: str | None, suffix: str) -> Column:
        """Return a column of timestamps in Parquet's old type INT96.

        Its range exceeds 64 bits of nanoseconds. So each value is read twice, in nanoseconds and
        in milliseconds, and ``int96_ns`` combines the two.
        """
        # Without the unit, `int96_ns` cannot recognize each mistake of an old pyarrow.
        is_in_doubt = self._is_by_arrow and arrow_unit is None

        def cell(count_ns: int, count_ms: int) -> str:
            exact_ns = int96_ns(count_ns, count_ms, arrow_unit, self._is_by_arrow)
            if exact_ns is None:
                self._note("has a time that has overflowed the type INT96, so it becomes null")
                return _NULL
            if is_in_doubt and count_ns < 0 and exact_ns == count_ns + 2**64:
                self._note(
                    "has times in the years 2262 to 2554: check them, because pyarrow 21 writes "
                    "some nanoseconds before 1970 in the same way"
                )
            return self._time_cell(timestamp_text(exact_ns) + suffix)

        def cells(values: Values) -> list[str]:
            counts_ns = values.array.cast(pa.int64()).to_pylist()
            counts_ms = values.coarse.cast(pa.int64()).to_pylist()
            return list(map(cell, counts_ns, counts_ms))

        return Column(_or_null(cells))

    def _time_cell(self, text: str) -> str:
        if text.startswith(("+", "-")):
            self._note("has years outside 0 to 9999, which are written with a sign")
        return f'"{text}"'

    def _float_cell(self, number: float | str) -> str:
        value = float(number)
        if math.isfinite(value):
            return repr(value)
        self._notify(f"{self._place}: JSON has no {json.dumps(value)}, so it becomes null")
        return _NULL


def _each(read_as: Any, cell_of: Callable[[Any], str]) -> _ToCells:
    """Return the function that calls ``cell_of`` once for each distinct value, except for null.

    ``read_as`` is a type whose values Python holds exactly. The values are cast to it first.
    """

    def cells(values: Values) -> list[str]:
        encoded = values.array.cast(read_as).dictionary_encode(null_encoding="encode")
        distinct = encoded.dictionary.to_pylist()
        distinct_cells = [_NULL if value is None else cell_of(value) for value in distinct]
        return list(map(distinct_cells.__getitem__, encoded.indices.to_pylist()))

    def cells_unless_all_null(values: Values) -> list[str]:
        count = len(values.array)
        return [_NULL] * count if values.array.null_count == count else cells(values)

    return cells_unless_all_null


def _or_null(cells_of_present: _ToCells) -> _ToCells:
    """Extend a function for values that are not null to all values."""

    def cells(values: Values) -> list[str]:
        present = iter(cells_of_present(values.without_nulls()))
        validity = values.array.is_valid().to_pylist()
        return [next(present) if is_valid else _NULL for is_valid in validity]

    return cells


def _parameters_of(kind: Any) -> str:
    """Return the parameters of an extension type that pyarrow or pandas has registered."""
    if isinstance(kind, pa.ExtensionType):
        return str(kind.__arrow_ext_serialize__().decode(errors="replace"))
    # The types that are built into pyarrow show them only in their text.
    return str(kind).removeprefix(f"extension<{kind.extension_name}").removesuffix(">")


def _frequency_in(parameters: str) -> str:
    """Return the frequency in the parameters of a period of pandas, or "" if they have none."""
    try:
        return str(json.loads(parameters)["freq"])
    except (ValueError, LookupError, TypeError, RecursionError):
        return ""


def _text_cell(data: bytes) -> str:
    return json_string(data.decode(errors="surrogateescape"))


def _base64_cell(data: bytes) -> str:
    return f'"{base64.b64encode(data).decode()}"'


def _uuid_cell(data: bytes) -> str:
    return f'"{uuid.UUID(bytes=data)}"'
