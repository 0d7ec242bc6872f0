"""Reads the rows of a CSV file as records with JSON objects.

1. ``layout.py`` finds the separator, the quoting and the header.
2. A first pass surveys the cells, and ``column_types.py`` chooses one type for each column.
3. A second pass converts the cells, and reports the bad rows.

Both passes work on a block of rows at a time, column by column. Most cells repeat, and those take
no step in Python: the first pass skips them with a set, and the second one looks them up.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from quorumlog.cli.files.csv.cells import CellBlock, Cells
from quorumlog.cli.files.csv.column_types import ColumnType, Survey, choose_types, place_of_cell
from quorumlog.cli.files.csv.layout import Layout, doubtful_header, layout_of
from quorumlog.cli.files.repeated_hours import RepeatedHours, TimeCell
from quorumlog.cli.files.rows import BadRow, Block, Excerpt, Notify, ReadOptions, json_objects
from quorumlog.cli.files.source import Source
from quorumlog.cli.files.text import is_cut_off
from quorumlog.cli.files.times import RepeatedTime
from quorumlog.errors import InvalidArgument
from quorumlog.types import RecordData

_CACHE_BYTES: Final = 16 * 1024 * 1024
"""For the recent cells of all columns, and what they became."""
_ENTRY_BYTES: Final = 150
"""What a cell takes in a cache, apart from its text."""


def read_csv(source: Source, options: ReadOptions, notify: Notify) -> Iterator[Block]:
    """Yield the records of ``source``. It must be *stored*: it can be read more than once."""
    layout = layout_of(source, options, notify)
    if layout is None:
        return
    options = layout.respelled(options)
    file = CsvFile(source, layout, options)
    survey = FileSurvey(file)
    for _ in survey.read(notify):
        yield Block((), ())  # lets the caller show the progress, or stop
    types = survey.types(options, notify)
    converter = Converter(file, types, notify)
    excerpt = _excerpt_of(layout, survey.columns, types)
    for cells in file.cells().blocks():
        yield converter.convert(cells)._replace(excerpt=excerpt)


def say_nothing(note: str) -> None:
    """The ``Notify`` of a pass whose notes the user has already."""


@dataclass(frozen=True, slots=True)
class CsvFile:
    """A file whose layout is known."""

    source: Source
    layout: Layout
    options: ReadOptions

    def cells(self, notify: Notify = say_nothing) -> Cells:
        """Begin a pass through the rows."""
        # An empty row has no time. Spreadsheets write many, so they must not count as bad rows.
        keeps_empty_rows = self.options.time_field is None
        return Cells(self.source, self.layout, keeps_empty_rows, notify)

    def position_of(self, name: str | None) -> int | None:
        """Return the position of the column that an option names, or None without the option."""
        return None if name is None else self.layout.names.index(name)


class FileSurvey:
    """The first pass.

    Attributes:
        columns: what the cells of each column look like, once ``read`` has ended.
    """

    def __init__(self, file: CsvFile) -> None:
        self._file = file
        self.columns = [Survey.of(name, file.options) for name in file.layout.names]

    def read(self, notify: Notify) -> Iterator[None]:
        """Survey all rows. Yields after each block."""
        recent: list[set[str]] = [set() for _ in self.columns]
        recent_bytes = 0
        for block in self._file.cells(notify).blocks():
            if recent_bytes > _CACHE_BYTES:
                recent, recent_bytes = [set() for _ in self.columns], 0
            for position, cells in enumerate(block.columns()):
                known = recent[position]
                if known.issuperset(cells):
                    continue
                # In the order of the file, so that a message names the first cell of a kind.
                new = [cell for cell in dict.fromkeys(cells) if cell not in known]
                self.columns[position].observe(new, cells, block.numbers)
                known.update(new)
                recent_bytes += _ENTRY_BYTES * len(new) + sum(map(len, new))
            yield

    def types(
        self, options: ReadOptions, notify: Notify, end_line: int | None = None
    ) -> list[ColumnType]:
        """Return the types of the columns that become fields.

        With ``end_line``, return those of a file that ends before this line.
        """
        layout = self._file.layout
        columns = self.columns
        if end_line is not None:
            columns = [column.before(end_line) for column in columns]

        # Columns after the last name are fields only as far as they have content.
        wanted = {options.key_field, options.time_field, *options.types}
        width = layout.named_width
        for position, column in enumerate(columns[width:], width):
            has_content = bool(column.shapes or column.nulls)
            if has_content and options.header_line is None:
                raise doubtful_header(layout, position)
            if has_content or column.name in wanted:
                width = position + 1
        if width < len(columns):
            notify(
                f"the columns after number {width} have no name and no content: they are skipped"
            )
        return choose_types(columns[:width], layout.dialect.separator, options, notify)


class _Cache(dict[str, Any]):
    """The results of ``convert`` for recent cells. It forgets all of them when it is full."""

    def __init__(self, convert: Callable[[str], Any], limit_bytes: int) -> None:
        self._convert = convert
        self._limit_bytes = limit_bytes
        self._size_bytes = 0

    def convert_all(self, cells: Sequence[str]) -> list[Any]:
        if self._size_bytes > self._limit_bytes:
            self.clear()
            self._size_bytes = 0
        return list(map(self.__getitem__, cells))

    def __missing__(self, cell: str) -> Any:
        result = self[cell] = self._convert(cell)
        self._size_bytes += _ENTRY_BYTES + 2 * len(cell)
        return result


class _Part(NamedTuple):
    """A part of each record: a field, the key or the event time.

    Attributes:
        position: of the column that it comes from.
        convert: a method of the type of that column.
    """

    position: int
    convert: Callable[..., Any]
    cache: _Cache


class Converter:
    """The second pass: turns blocks of cells into blocks of records."""

    def __init__(self, file: CsvFile, types: Sequence[ColumnType], notify: Notify) -> None:
        self._file = file
        self._names = [column.name for column in types]
        # There is one cache for each field, one for the key, and one for the event time.
        cache_bytes = _CACHE_BYTES // (len(types) + 2)

        def part(position: int, convert: Callable[..., Any]) -> _Part:
            return _Part(position, convert, _Cache(convert, cache_bytes))

        self._fields = [part(position, column.json) for position, column in enumerate(types)]
        key = file.position_of(file.options.key_field)
        self._key = None if key is None else part(key, types[key].key)
        time = file.position_of(file.options.time_field)
        self._time = None if time is None else part(time, types[time].time_ms)
        self._repeated_hours = [
            RepeatedHours(file.options, column.time_format, partial(self._times, position), notify)
            for position, column in enumerate(types)
        ]

    def convert(self, block: CellBlock) -> Block:
        if not block.rows:
            return Block((), (), bad_rows=block.bad_rows)
        columns = block.columns()
        reasons: dict[int, str] = {}  # why a row is bad, by its line

        def values_of(part: _Part | None) -> list[Any]:
            if part is None:
                return [None] * len(block.rows)
            try:
                return part.cache.convert_all(columns[part.position])
            except InvalidArgument:
                return self._convert_singly(part, columns[part.position], block.numbers, reasons)

        objects = json_objects(self._names, [values_of(part) for part in self._fields])
        keys, times_ms = values_of(self._key), values_of(self._time)
        records = [
            RecordData(value.encode(), key, timestamp=time_ms)
            for value, key, time_ms in zip(objects, keys, times_ms, strict=True)
        ]
        if not reasons:
            texts = block.texts
            return Block(block.numbers, records, bad_rows=block.bad_rows, text_of=texts.__getitem__)

        numbers, good_records, texts, bad_rows = [], [], [], list(block.bad_rows)
        for number, record, text in zip(block.numbers, records, block.texts, strict=True):
            if number in reasons:
                bad_rows.append(BadRow(number, reasons[number], text, is_cut_off(text)))
            else:
                numbers.append(number)
                good_records.append(record)
                texts.append(text)
        return Block(numbers, good_records, bad_rows=sorted(bad_rows), text_of=texts.__getitem__)

    def _convert_singly(
        self, part: _Part, cells: Sequence[str], numbers: Sequence[int], reasons: dict[int, str]
    ) -> list[Any]:
        """Convert cells among which is a bad or a *repeated* time: a local time that occurs twice,
        because the clocks go back. The neighbouring rows decide which one is meant, so the cache
        cannot be used. A bad time gives None, and an entry in ``reasons``."""
        values = []
        for number, cell in zip(numbers, cells, strict=True):
            try:
                values.append(self._convert_cell(part, number, cell))
            except InvalidArgument as error:
                place = place_of_cell(number, self._names[part.position])
                reasons.setdefault(number, f"{place}: {error}")
                values.append(None)
        return values

    def _convert_cell(self, part: _Part, number: int, cell: str) -> Any:
        try:
            return part.convert(cell)
        except RepeatedTime as error:
            return part.convert(cell, self._repeated_hours[part.position].fold_of(number, error))

    def _times(self, position: int) -> Iterator[TimeCell]:
        """Yield all cells of a column, for ``RepeatedHours``. This reads the whole file once more,
        in the middle of the second pass."""
        with self._file.source.extra_pass():
            for block in self._file.cells().blocks():
                for number, row in zip(block.numbers, block.rows, strict=True):
                    key = None if self._key is None else row[self._key.position]
                    yield TimeCell(number, row[position], key)


def _excerpt_of(layout: Layout, surveys: Sequence[Survey], types: Sequence[ColumnType]) -> Excerpt:
    """Return the header and the options with which a few rows are read as in the whole file. The
    command needs them for the file of bad rows, which the user corrects and then imports."""
    settings = [
        ("--separator", layout.dialect.separator.replace("\t", "tab")),
        ("--quote", layout.dialect.quote),
        ("--header-line", "1" if layout.header else "0"),
    ]
    marks = {column.decimal_mark for column in types if column.has_fractions}
    if len(marks) == 1:
        settings.append(("--decimal", marks.pop()))
    time_formats = {column.time_format for column in types if column.time_format}
    if len(time_formats) == 1:
        settings.append(("--time-format", time_formats.pop()))
    nulls: set[str] = set()
    kept_as_text: set[str] = set()
    for survey, column in zip(surveys, types, strict=False):
        if column.kind in ("text", "time") and survey.shapes:
            settings.append(("--type", f"{column.name}={column.kind}"))
        nulls |= survey.nulls.keys() & column.nulls
        kept_as_text |= survey.nulls.keys() - column.nulls
    # --null applies to all columns. Without it, a column with --type text keeps all spellings.
    if nulls.isdisjoint(kept_as_text):
        settings += [("--null", null) for null in sorted(nulls)]
    arguments = [argument for setting in settings for argument in setting]
    return Excerpt(layout.header_text, arguments)
