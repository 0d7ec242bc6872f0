"""Reads the rows of a Parquet file as records with a JSON object each. Needs pyarrow.

``batches.py`` reads the file in bounded pieces, and ``cells.py`` writes their values as
JSON. This module adds the columns that are not stored as columns, takes the keys and the times, and
tells the bad rows from the others.

The *added* columns are the index of pandas and those in the path of the file, as in
``year=2024/``. Rows are numbered from 1.
"""

import base64
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final

import pyarrow as pa

from quorumlog._base.runtime.json_fields import Number
from quorumlog._base.text import has_bad_bytes
from quorumlog.cli.files.fields import EventTimes, first_step, key_of, not_scalar, text_at
from quorumlog.cli.files.parquet.batches import Batch, ParquetFile
from quorumlog.cli.files.parquet.cells import Column, columns_of
from quorumlog.cli.files.repeated_hours import TimeCell
from quorumlog.cli.files.rows import (
    BadRow,
    Block,
    Notify,
    ReadOptions,
    check_fields,
    json_objects,
    shown,
    too_large,
)
from quorumlog.cli.files.source import Source, is_failure_of_the_machine
from quorumlog.errors import InvalidArgument
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES, RecordData

_MAX_ROW_BYTES: Final = 16 * MAX_CONFIGURED_RECORD_BYTES
"""A larger row is not converted, because it cannot fit a record: a decimal has 32 bytes in memory,
and at least two in JSON."""
_UNNAMED_INDEX: Final = "__index_level_{}__"
"""What pandas calls the column for an index that has no name of its own."""

_decode_cell: Final = json.JSONDecoder(parse_float=Number, parse_int=str).raw_decode

_AddedColumn = Callable[[range], list[str]]
"""Takes the numbers of rows, and returns their cells."""


def read_parquet(source: Source, options: ReadOptions, notify: Notify) -> Iterator[Block]:
    """Yield a record or a bad row for each row. Raises InvalidArgument if the file is damaged."""
    stream = source.seekable()
    rows_read = 0
    try:
        file = ParquetFile(stream)
        converter = _Converter(file, options, cache(notify))
        for batch in file.batches():
            source.check_unchanged()
            block = converter.block(batch)
            rows_read += len(batch.numbers)
            source.fraction = rows_read / max(file.row_count, 1)
            yield block
    except InvalidArgument:
        raise
    except (pa.ArrowException, OSError, ValueError) as error:
        if is_failure_of_the_machine(error):
            raise
        place = f" after row {rows_read}" if rows_read else ""
        raise InvalidArgument(
            f"the file cannot be read as Parquet{place} ({str(error).strip()}): if it is damaged "
            "or incomplete, copy or write it again"
        ) from error


@dataclass(frozen=True, slots=True)
class _Field:
    """Where the key or the time is.

    Attributes:
        column: the name of the column.
        rest: the name of the field inside the column. None if it is the column itself.
        is_base64: whether the field has bytes.
    """

    column: str
    rest: str | None
    is_base64: bool

    def text_in(self, cells: Mapping[str, list[str]], position: int) -> str | None:
        """Return the field of one row. ``cells`` has those of a batch, by column."""
        value, _ = _decode_cell(cells[self.column][position])
        if self.rest is None and isinstance(value, str):
            return value  # the usual case, quickly
        return text_at(value, self.rest, f"the column {self.column!r}")


class _Converter:
    """Turns the batches of one file into blocks, in order.

    Raises InvalidArgument at once if the file does not have the fields that ``options`` name.
    """

    def __init__(self, file: ParquetFile, options: ReadOptions, notify: Notify) -> None:
        # With empty options, this checks only for repeated names. `_field` checks the options,
        # which may name nested fields.
        check_fields(file.schema.names, ReadOptions(), "the file")
        self._notify = notify
        self._columns = columns_of(file, notify)
        self._added = _range_index(file, notify)
        for name, value in options.path_columns.items():
            if name not in self._columns and name not in self._added:
                self._added[name] = _constant(value)
        self._key = self._field(options.key_field)
        self._time = self._field(options.time_field)
        self._event_times = EventTimes(options, lambda: self._time_cells(file), notify)

    def block(self, batch: Batch) -> Block:
        # A large batch has only one row.
        if len(batch.numbers) == 1 and batch.size_bytes() > _MAX_ROW_BYTES:
            number = batch.numbers.start
            error = too_large(
                f"row {number}", batch.size_bytes(), MAX_CONFIGURED_RECORD_BYTES, "about "
            )
            reason = f"{error} (the row is too large to be copied to a file of bad rows)"
            # Not JSON, so the import of the bad rows fails until the user has replaced this line.
            text = f"row {number} of the Parquet file is too large to be copied here"
            return Block([], [], unit="row", bad_rows=[BadRow(number, reason, text)])
        cells = self._cells(batch, [*self._columns, *self._added])
        numbers, records, bad_rows = [], [], []
        for position, row in enumerate(json_objects(list(cells), list(cells.values()))):
            number = batch.numbers[position]
            try:
                records.append(self._record(row, cells, position, number))
                numbers.append(number)
            except _BadCell as error:
                bad_rows.append(BadRow(number, f"row {number}, {error}", row))
        if bad_rows and self._key is not None and self._key.is_base64:
            self._notify(
                "a bad row is set aside with its key in Base64, which an import of JSON lines "
                "takes as text: write the corrected rows as Parquet to get the same keys"
            )
        return Block(numbers, records, unit="row", bad_rows=bad_rows)

    def _cells(self, batch: Batch, names: list[str]) -> dict[str, list[str]]:
        """Return the cells of the columns ``names`` as JSON."""
        cells = {}
        for name in names:
            if name in self._added:
                cells[name] = self._added[name](batch.numbers)
            else:
                cells[name] = self._columns[name].cells(batch.columns[name])
        return cells

    def _time_cells(self, file: ParquetFile) -> Iterator[TimeCell]:
        """Yield the times of all rows, in the middle of the pass that converts them.

        ``EventTimes`` asks for this second pass only if a local time is in the hour that repeats
        when the clocks go back. The order of the rows then shows which occurrence is meant.
        """
        if self._time is None:
            return
        names = [field.column for field in (self._time, self._key) if field is not None]
        for batch in file.batches():
            cells = self._cells(batch, names)
            for position, number in enumerate(batch.numbers):
                try:
                    time = self._time.text_in(cells, position)
                    key = None if self._key is None else self._key.text_in(cells, position)
                except InvalidArgument:
                    continue  # the other pass reports it
                if time is not None:
                    yield TimeCell(number, time, key)

    def _record(
        self, row: str, cells: Mapping[str, list[str]], position: int, number: int
    ) -> RecordData:
        """``row`` is the JSON object of the cells at ``position``."""
        try:
            value = row.encode()
        except UnicodeEncodeError:
            column = next(name for name in cells if has_bad_bytes(cells[name][position]))
            problem = "the text is not valid UTF-8: correct it, or write the column as binary"
            raise _BadCell(column, problem) from None
        key = time_ms = None
        if self._key is not None:
            try:
                key = key_of(self._key.text_in(cells, position))
            except InvalidArgument as error:
                raise _BadCell(self._key.column, str(error)) from None
            if key is not None and self._key.is_base64:
                key = base64.b64decode(key)
        if self._time is not None:
            try:
                time_ms = self._event_times.time_ms(self._time.text_in(cells, position), number)
            except InvalidArgument as error:
                raise _BadCell(self._time.column, str(error)) from None
        return RecordData(value, key, timestamp=time_ms)

    def _field(self, wanted: str | None) -> _Field | None:
        """Follow ``wanted`` through the types, so that a wrong name is one error, not one a row."""
        if wanted is None:
            return None
        step = first_step(wanted, [*self._columns, *self._added], "the file")
        if step.name in self._added:
            return _Field(step.name, step.rest, is_base64=False)
        leaf = _leaf_at(self._columns[step.name], step.rest, f"the column {step.name!r}")
        return _Field(step.name, step.rest, leaf.is_base64)


class _BadCell(Exception):
    """A cell keeps its row from becoming a record."""

    def __init__(self, column: str, problem: str) -> None:
        super().__init__(f"column {shown(column)}: {problem}")


def _leaf_at(column: Column, wanted: str | None, place: str) -> Column:
    """Return the field ``wanted`` of ``column``, or ``column`` itself for None.

    Raises InvalidArgument if no row can have a single value there.
    """
    if wanted is None:
        if column.is_nested:
            raise not_scalar(place)
        return column
    if column.map_value is None:
        members = column.members or {}
        step = first_step(wanted, members, place)
        return _leaf_at(members[step.name], step.rest, f"the field {step.name!r}")
    if not column.map_value.is_nested:
        return column.map_value
    # The name begins with a key of the map, which may have dots. Try the longest key first.
    parts = wanted.split(".")
    for key_parts in reversed(range(1, len(parts))):
        try:
            return _leaf_at(column.map_value, ".".join(parts[key_parts:]), place)
        except InvalidArgument:
            continue
    raise not_scalar(f"each value of {place}")


def _range_index(file: ParquetFile, notify: Notify) -> dict[str, _AddedColumn]:
    """Return the column for the index of pandas, if the file has that only in its metadata.

    pandas stores evenly spaced integers, such as consecutive ids, as their start, stop and step.
    Any other index is an ordinary column. The default index, which has no name and counts the rows
    from 0, is no data and gets no column.
    """
    try:
        (index,) = json.loads(file.pandas_metadata or "{}")["index_columns"]
        given_name, values = index["name"], range(index["start"], index["stop"], index["step"])
        count = len(values)
    except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
        return {}  # pandas has not written the file, or the index consists of columns
    if given_name is None and values.start == 0 and values.step == 1:
        return {}
    if count != file.row_count:
        # A program has changed the rows and kept the metadata, or has written several frames. So
        # the file does not have the index, and pandas reads it without one too.
        notify(
            f"the pandas index in the metadata ({values}) does not fit the file, so it is "
            "skipped: to keep it, write the file with index=True (pandas) or preserve_index=True "
            "(pyarrow)"
        )
        return {}
    # pandas also falls back on these names if a column has the name of the index.
    names = [] if given_name is None else [str(given_name)]
    names += map(_UNNAMED_INDEX.format, range(len(file.schema) + 1))
    taken = set(file.schema.names)
    name = next(each for each in names if each not in taken)
    return {name: lambda numbers: [str(values[number - 1]) for number in numbers]}


def _constant(value: str | int | None) -> _AddedColumn:
    cell = json.dumps(value, ensure_ascii=False)
    return lambda numbers: [cell] * len(numbers)
