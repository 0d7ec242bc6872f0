"""Builds Arrow arrays of any type from parsed JSON values, in Python.

This is the exact and slow conversion, and it defines which values a type takes. It works column by
column: the values of a nested type are sorted into those of its children, down to scalars.
``json_columns.py`` uses it for values that the parser of pyarrow cannot read.

For example, the rows ``[1, 2]``, ``null`` and ``[3]`` of a list become the child ``1, 2, 3``,
the *offsets* ``0, 2, 2, 3`` at which the rows begin and end in that child, and a bitmap in which
the second row is null. ``kind`` is always the type of Arrow, and ``path`` the names that lead to
a field.

A value that its type cannot hold raises ``Unfit``, which only says what the value is.
:meth:`ArrayBuilder.build` turns that into a ``Misfit``, which also names the field.
"""

from collections.abc import Callable, Iterable
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from pyarrow import types

from quorumlog._shared.arrow.json_scalars import (
    Unfit,
    converter_of,
    is_bytes,
    is_text,
    is_uuid,
    require,
)
from quorumlog._shared.arrow.json_values import ITEMS, Path, misfit_of_field, misfit_of_value, parse


class Cells(NamedTuple):
    """The values for one array of ``length`` rows.

    ``present`` has the values that are not null, by row and in order. So the work in Python follows
    the size of the JSON, and not the number of fields that are missing.
    """

    length: int
    present: dict[int, Any]

    @classmethod
    def of(cls, values: list[Any]) -> "Cells":
        return cls(
            len(values), {row: value for row, value in enumerate(values) if value is not None}
        )


def is_any_list(kind: pa.DataType) -> bool:
    """Whether this is a list whose rows may differ in length."""
    is_view = types.is_list_view(kind) or types.is_large_list_view(kind)
    return bool(types.is_list(kind) or types.is_large_list(kind) or is_view)


class ArrayBuilder:
    """The converter of cells to arrays, with the options of one read."""

    def __init__(self, *, selects: bool, reads_base64: bool) -> None:
        """
        Args:
            selects: leave out the fields of an object that its struct lacks. Otherwise they are an
                error.
            reads_base64: a binary type decodes strings. Otherwise it holds their UTF-8.
        """
        self._selects = selects
        self._reads_base64 = reads_base64

    def build(self, cells: Cells, kind: pa.DataType, path: Path = ()) -> pa.Array:
        """Return an array of the type ``kind``, with null in each row that has no value.

        ``path`` has the names that lead to these cells, for errors. ``ITEMS`` in it is the step
        into a list or a map.

        Raises:
            Misfit: the type cannot hold a value.
            TypeError: JSON has no spelling for the type.
        """
        try:
            return self._build(cells, kind, path)
        except Unfit as unfit:
            problem = f"does not fit the type {kind}: it is {unfit}"
            raise misfit_of_field(path, problem) from None
        except UnicodeError:
            raise misfit_of_value("it has half of a surrogate pair") from None
        except RecursionError:
            raise misfit_of_value("its JSON is nested too deeply") from None

    def _build(self, cells: Cells, kind: pa.DataType, path: Path) -> pa.Array:
        if types.is_struct(kind):
            return self._struct(cells, kind, path)
        if is_any_list(kind):
            return self._list(cells, kind, path)
        if types.is_fixed_size_list(kind):
            return self._fixed_size_list(cells, kind, path)
        if types.is_map(kind):
            return self._map(cells, kind, path)
        if types.is_dictionary(kind):
            return _dictionary(self.build(cells, kind.value_type, path), kind)
        if isinstance(kind, pa.BaseExtensionType) and not is_uuid(kind):
            return pa.ExtensionArray.from_storage(kind, self.build(cells, kind.storage_type, path))
        convert = converter_of(kind, reads_base64=self._reads_base64, is_nested=len(path) > 1)
        return _scalars(cells, kind, convert)

    def _struct(self, cells: Cells, kind: pa.DataType, path: Path) -> pa.Array:
        by_name = {field.name: Cells(cells.length, {}) for field in kind}
        if len(by_name) < kind.num_fields:
            raise TypeError("it has a name twice")
        for row, document in cells.present.items():
            require(document, dict)
            for name, value in document.items():
                if name not in by_name:
                    if not self._selects:
                        raise misfit_of_field((*path, name), "is not in the type of its object")
                elif value is not None:
                    by_name[name].present[row] = value
        children = [
            self._child(by_name[field.name], field, (*path, field.name), len(cells.present))
            for field in kind
        ]
        return _nested(cells, kind, children)

    def _list(self, cells: Cells, kind: pa.DataType, path: Path) -> pa.Array:
        offsets = _offsets(cells, list)
        items = Cells.of([item for values in cells.present.values() for item in values])
        child = self._child(items, kind.value_field, (*path, ITEMS), items.length)
        if not (types.is_large_list(kind) or types.is_large_list_view(kind)):
            offsets = offsets.astype(np.int32)
        if types.is_list(kind) or types.is_large_list(kind):
            return _nested(cells, kind, [child], [offsets])
        # A list view stores the start and the length of each row.
        return _nested(cells, kind, [child], [offsets[:-1], np.diff(offsets)])

    def _fixed_size_list(self, cells: Cells, kind: pa.DataType, path: Path) -> pa.Array:
        size = kind.list_size
        items = Cells(cells.length * size, {})  # a null list has its items too
        for row, values in cells.present.items():
            require(values, list)
            if len(values) != size:
                raise Unfit(f"an array of {len(values)} items")
            for place, item in enumerate(values, row * size):
                if item is not None:
                    items.present[place] = item
        child = self._child(items, kind.value_field, (*path, ITEMS), len(cells.present) * size)
        return _nested(cells, kind, [child])

    def _map(self, cells: Cells, kind: pa.DataType, path: Path) -> pa.Array:
        offsets = _offsets(cells, dict).astype(np.int32)
        objects = cells.present.values()
        keys = Cells.of([_key(name, kind.key_type) for document in objects for name in document])
        items = Cells.of([item for document in objects for item in document.values()])
        children = [
            self._child(keys, kind.key_field, path, keys.length),
            self._child(items, kind.item_field, (*path, ITEMS), items.length),
        ]
        entries = pa.StructArray.from_arrays(children, fields=[kind.key_field, kind.item_field])
        if kind.keys_sorted:
            _check_sorted(children[0], offsets)
        return _nested(cells, kind, [entries], [offsets])

    def _child(self, cells: Cells, field: pa.Field, path: Path, expected: int) -> pa.Array:
        """``expected`` is the number of cells whose parent is not null."""
        if not field.nullable and len(cells.present) < expected:
            raise misfit_of_field(path, "is null or missing, and its type is not nullable")
        return self.build(cells, field.type, path)


def _scalars(cells: Cells, kind: pa.DataType, convert: Callable[[Any], Any]) -> pa.Array:
    if not cells.present:
        return pa.nulls(cells.length, kind)
    items = [None] * cells.length
    for row, value in cells.present.items():
        items[row] = convert(value)
    if is_uuid(kind):
        return pa.ExtensionArray.from_storage(kind, pa.array(items, kind.storage_type))
    return pa.array(items, kind)


def _dictionary(values: pa.Array, kind: pa.DataType) -> pa.Array:
    encoded = values.dictionary_encode()
    try:
        indices = encoded.indices.cast(kind.index_type)
    except pa.ArrowInvalid:
        raise Unfit("one of more distinct values than the indices can count") from None
    return pa.DictionaryArray.from_arrays(indices, encoded.dictionary, ordered=kind.ordered)


def _key(name: str, kind: pa.DataType) -> Any:
    """The JSON value of a map's key. JSON has only strings as names, so ``quorumlog produce``
    writes the other keys of a Parquet file as their JSON text."""
    if types.is_dictionary(kind):
        kind = kind.value_type
    is_moment = types.is_temporal(kind) and not types.is_duration(kind)
    if is_text(kind) or is_bytes(kind) or is_uuid(kind) or is_moment:
        return name
    try:
        return parse(name)
    except ValueError:
        raise Unfit(f"an object with a name that is no {kind}") from None


def _check_sorted(keys: pa.Array, offsets: Any) -> None:
    for start, end in pairwise(offsets.tolist()):
        own = keys[start:end]
        if not own.equals(own.sort()):
            raise Unfit("an object whose names are not sorted")


def _offsets(cells: Cells, container: type) -> Any:
    """Where the items of each row begin, and where those of the last row end."""
    lengths = np.zeros(cells.length + 1, np.int64)
    for row, value in cells.present.items():
        require(value, container)
        lengths[row + 1] = len(value)
    return lengths.cumsum()


def _nested(
    cells: Cells, kind: pa.DataType, children: list[pa.Array], positions: Iterable[Any] = ()
) -> pa.Array:
    """``positions`` are the numpy arrays that the layout of ``kind`` has after its null bitmap."""
    is_valid = np.zeros(cells.length, bool)
    is_valid[list(cells.present)] = True
    bitmap = np.packbits(is_valid, bitorder="little")
    buffers = [pa.py_buffer(array) for array in (bitmap, *positions)]
    return pa.Array.from_buffers(kind, cells.length, buffers, children=children)
