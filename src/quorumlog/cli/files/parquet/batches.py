"""Reads a Parquet file in batches of a bounded size in memory. Needs pyarrow.

The size of a file says little about its rows: with a dictionary or with run lengths, a few bytes
can encode gigabytes. So the reader asks pyarrow for a few rows at a time, looks at their size, and
joins them to batches. Besides a batch, pyarrow holds one page and the dictionary of each column.

``reader.py`` uses this to import a file, and converts the rows to JSON. So the limit of a batch
applies to its estimated size as JSON.
"""

import base64
import io
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import IO, Any, Final

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import types

from quorumlog.errors import InvalidArgument

_BATCH_BYTES: Final = 1024 * 1024
_BATCH_BYTES_PER_LEAF: Final = 8 * 1024
"""A batch of a wide file is larger, because each column of each batch takes time."""
_BATCH_ROWS: Final = 4096
_MAX_READ_ROWS: Final = 64
"""Of one read. If large rows follow small ones without warning, this many are in memory."""
_COLUMN_BUFFER_BYTES: Final = 16 * 1024
_BYTES_PER_VALUE: Final = 4
"""A null or a boolean takes almost no memory in Arrow, but at least this much in JSON."""

_MAGIC: Final = b"PAR1"
_TRAILER_BYTES: Final = 8
"""A file ends with its footer, the length of the footer in four bytes, and the magic."""
_ARROW_SCHEMA: Final = b"ARROW:schema"
_HIDDEN_ARROW_SCHEMA: Final = b"ARROW:hidden"
"""It has the same length, so that it can replace the other key in the bytes of a footer."""


@dataclass(frozen=True, slots=True)
class Values:
    """Consecutive values of a column, or of a field inside it.

    Spark and Hive write times of the type INT96. pyarrow reads them as nanoseconds in 64 bits,
    which silently overflow outside the years 1677 to 2262. So such a column is read twice.
    ``cells.py`` computes the exact time from both readings.

    Attributes:
        array: the values as an array of Arrow.
        coarse: the same values with their INT96 times in milliseconds. None if the column has none.
    """

    array: Any
    coarse: Any = None

    def without_nulls(self) -> "Values":
        if not self.array.null_count:
            return self
        coarse = None if self.coarse is None else self.coarse.drop_null()
        return Values(self.array.drop_null(), coarse)

    def children(self) -> list["Values"]:
        """Return the fields of structs, the items of lists, or the keys and the values of maps."""
        children = _children(self.array)
        if self.coarse is None:
            return [Values(child) for child in children]
        return list(map(Values, children, _children(self.coarse)))

    def lengths(self) -> list[int]:
        """Return the number of items of each list or map."""
        lengths: list[int] = _as_lists(self.array).value_lengths().to_pylist()
        return lengths

    def slice(self, start: int, count: int) -> "Values":
        coarse = None if self.coarse is None else self.coarse.slice(start, count)
        return Values(self.array.slice(start, count), coarse)


@dataclass(frozen=True, slots=True)
class Batch:
    """Consecutive rows of a file.

    Attributes:
        numbers: the numbers of the rows, counted from 1.
        columns: the values of each column, by its name.
    """

    numbers: range
    columns: Mapping[str, Values]

    def size_bytes(self) -> int:
        """Estimate the size of the rows as JSON, which repeats the names in each row."""
        return sum(
            values.array.nbytes + _overhead_bytes(name, values.array)
            for name, values in self.columns.items()
        )

    def bounded(self, limit_bytes: int) -> Iterator["Batch"]:
        """Yield the rows in parts of at most ``limit_bytes``, or of one row."""
        count = len(self.numbers)
        if count == 1 or self.size_bytes() <= limit_bytes:
            yield self
            return
        half = count // 2
        yield from self._slice(0, half).bounded(limit_bytes)
        yield from self._slice(half, count - half).bounded(limit_bytes)

    def _slice(self, start: int, count: int) -> "Batch":
        columns = {name: values.slice(start, count) for name, values in self.columns.items()}
        return Batch(self.numbers[start : start + count], columns)


class ParquetFile:
    """An open file. Its arrays have only the types of Parquet itself.

    pyarrow, pandas and Polars also store the types that the columns had in Arrow. pyarrow would
    restore them, but it then copies the dictionary of a category into each batch, keeps all of it
    for a whole row group, and fails on some types. So that schema is hidden from pyarrow, and only
    tells what the values mean, for example that an integer is a duration.

    Raises the errors of pyarrow if the file is damaged.

    Attributes:
        schema: the types of the arrays.
        leaves: Parquet's description of each field that has no fields itself, in depth-first order.
        writer: the name and version of the program that has written the file.
        pandas_metadata: what pandas has stored about the frame, as JSON.
    """

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._footer = _read_footer(stream)
        self._properties = self._footer.metadata or {}
        self.schema = self._open("ns").schema_arrow
        self.leaves: Sequence[Any] = list(self._footer.schema)
        self._batch_bytes = _BATCH_BYTES + _BATCH_BYTES_PER_LEAF * len(self.leaves)
        self.writer: str = self._footer.created_by or ""
        self.pandas_metadata: bytes | None = self._properties.get(b"pandas")
        # Some writers leave the total of the footer at zero.
        groups = map(self._footer.row_group, range(self._footer.num_row_groups))
        self.row_count: int = sum(group.num_rows for group in groups)

    def original_fields(self) -> dict[str, Any] | None:
        """Return the fields that the writer had in Arrow by name, or None if pyarrow cannot read
        them. A file of another writer has none."""
        if _HIDDEN_ARROW_SCHEMA not in self._properties:
            return {}
        try:
            message = base64.b64decode(self._properties[_HIDDEN_ARROW_SCHEMA])
            return {field.name: field for field in pa.ipc.read_schema(pa.py_buffer(message))}
        except Exception:  # the library of an extension type can raise any error
            return None

    def batches(self) -> Iterator[Batch]:
        """Yield all rows. Raises if a page differs from its checksum, or if rows are missing."""
        first = 1
        # Half of the limit, because most rows are larger as JSON than in Arrow.
        for pieces in _grouped(self._pieces(), self._batch_bytes // 2):
            batch = _joined(pieces, first)
            yield from batch.bounded(self._batch_bytes)
            first = batch.numbers.stop
        if first - 1 != self.row_count:
            raise ValueError(f"its footer counts {self.row_count} rows")

    def _pieces(self) -> Iterator["_Piece"]:
        """Yield the result of each read. They begin with one row, and grow while they are small."""
        file, coarse_file = self._open("ns"), self._open("ms")
        coarse_leaves = self._leaves_of_int96_columns(file)
        coarse_reads = coarse_file.reader.iter_batches(
            1, range(file.num_row_groups), coarse_leaves, use_threads=False
        )
        for rows in file.iter_batches(1, use_threads=False):
            coarse = next(coarse_reads) if coarse_leaves else None
            piece = _Piece(rows, coarse, rows.get_total_buffer_size())
            # How many rows of this size a batch can hold.
            fitting = rows.num_rows * self._batch_bytes // max(piece.size_bytes, 1)
            next_count = max(min(fitting, 2 * rows.num_rows, _MAX_READ_ROWS), 1)
            file.reader.set_batch_size(next_count)
            coarse_file.reader.set_batch_size(next_count)
            yield piece

    def _leaves_of_int96_columns(self, file: Any) -> list[int]:
        """Return the positions of all leaves of the columns that have INT96 times somewhere."""
        column_of_leaf = [path[0] for path in file.reader.column_paths]
        columns = {
            column
            for column, leaf in zip(column_of_leaf, self.leaves, strict=True)
            if leaf.physical_type == "INT96"
        }
        return [position for position, column in enumerate(column_of_leaf) if column in columns]

    def _open(self, int96_unit: str) -> Any:
        return pq.ParquetFile(
            self._stream,
            metadata=self._footer,
            # Without these two, pyarrow loads a whole row group.
            buffer_size=_COLUMN_BUFFER_BYTES,
            pre_buffer=False,
            page_checksum_verification=True,
            arrow_extensions_enabled=False,
            coerce_int96_timestamp_unit=int96_unit,
        )


@dataclass(frozen=True, slots=True)
class _Piece:
    """The result of one read, as record batches of Arrow. ``coarse`` is as in :class:`Values`."""

    rows: Any
    coarse: Any
    size_bytes: int


def _read_footer(stream: IO[bytes]) -> Any:
    """Return the metadata of the file, with the schema of Arrow under another key."""
    size_bytes = stream.seek(0, io.SEEK_END)
    stream.seek(max(size_bytes - _TRAILER_BYTES, 0))
    trailer = stream.read(_TRAILER_BYTES)
    if trailer.endswith(b"PARE"):
        raise InvalidArgument("the Parquet file is encrypted: write a copy without encryption")
    footer_bytes = int.from_bytes(trailer[:4], "little")
    if trailer[4:] != _MAGIC or footer_bytes + _TRAILER_BYTES > size_bytes:
        raise ValueError("it does not end with a footer")
    stream.seek(size_bytes - _TRAILER_BYTES - footer_bytes)
    footer = stream.read(footer_bytes)
    # In the footer, a text follows its length. The properties follow the names of the columns, so
    # the last such text is the key.
    length = bytes([len(_ARROW_SCHEMA)])
    footer = (length + _HIDDEN_ARROW_SCHEMA).join(footer.rsplit(length + _ARROW_SCHEMA, 1))
    reader = pq.ParquetReader()
    reader.open(pa.BufferReader(_MAGIC + footer + trailer))
    return reader.metadata


def _grouped(pieces: Iterator[_Piece], enough_bytes: int) -> Iterator[list[_Piece]]:
    """Collect pieces for a batch, because few rows at a time are slow to convert."""
    group: list[_Piece] = []
    count = size_bytes = 0
    for piece in pieces:
        group.append(piece)
        count += piece.rows.num_rows
        size_bytes += piece.size_bytes
        if count >= _BATCH_ROWS or size_bytes >= enough_bytes:
            yield group
            group, count, size_bytes = [], 0, 0
    if count:
        yield group


def _joined(pieces: list[_Piece], first: int) -> Batch:
    """Return ``pieces`` as one batch, whose first row has the number ``first``."""
    arrays = _arrays_by_name([piece.rows for piece in pieces])
    coarse = _arrays_by_name([piece.coarse for piece in pieces if piece.coarse is not None])
    count = sum(piece.rows.num_rows for piece in pieces)
    columns = {name: Values(array, coarse.get(name)) for name, array in arrays.items()}
    return Batch(range(first, first + count), columns)


def _arrays_by_name(record_batches: list[Any]) -> dict[str, Any]:
    if not record_batches:
        return {}
    joined = record_batches[0] if len(record_batches) == 1 else pa.concat_batches(record_batches)
    return dict(zip(joined.schema.names, joined.columns, strict=True))


def _overhead_bytes(name: str, array: Any) -> int:
    """Return what JSON needs for the field ``name`` beyond the memory of ``array``."""
    own_bytes = len(array) * (len(name) + _BYTES_PER_VALUE)
    if not types.is_nested(array.type):
        return own_bytes
    children = _children(array)
    names = array.type.names if types.is_struct(array.type) else [""] * len(children)
    return own_bytes + sum(map(_overhead_bytes, names, children))


def _children(array: Any) -> list[Any]:
    if types.is_struct(array.type):
        return list(array.flatten())
    items = _as_lists(array).flatten()
    return list(items.flatten()) if types.is_map(array.type) else [items]


def _as_lists(array: Any) -> Any:
    """Return maps as lists of their entries, because pyarrow's functions for lists refuse maps."""
    if not types.is_map(array.type):
        return array
    return array.cast(pa.list_(pa.struct([array.type.key_field, array.type.item_field])))
