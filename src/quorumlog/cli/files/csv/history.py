"""Reads a CSV file in the ways in which an earlier import may have read it.

An import stores a hash of its records, and continues only if the file still begins with them. But
the whole file decides the type of a column. So a new row can change the records of old rows: after
``9.5`` has arrived, ``10`` becomes ``10.0``. The old records are found again by reading the file as
if it ended before such a row.

If the hash does not match, ``cli/records/reinterpretation.py`` tries each reading of
:func:`earlier_readings`, and takes the first one that has the hash.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from quorumlog.cli.files.csv.cells import CellBlock
from quorumlog.cli.files.csv.column_types import ColumnType
from quorumlog.cli.files.csv.layout import NO_QUOTE, QUOTE, layout_of
from quorumlog.cli.files.csv.reader import Converter, CsvFile, FileSurvey, say_nothing
from quorumlog.cli.files.rows import Block, ReadOptions, shown
from quorumlog.cli.files.source import Source
from quorumlog.errors import InvalidArgument


class EarlierReading(NamedTuple):
    """The first records of a file as an earlier import may have appended them.

    Attributes:
        change: tells the user how they differ from the records that the file gives now.
    """

    blocks: Iterator[Block]
    change: str


def earlier_readings(
    source: Source, options: ReadOptions, imported: int
) -> Iterator[EarlierReading]:
    """Yield the readings that may have given ``imported`` records. Each takes a pass through the
    file, so use up or drop one before taking the next."""
    layout = layout_of(source, options, say_nothing)
    if layout is None:
        return
    options = layout.respelled(options)
    file = CsvFile(source, layout, options)
    survey = _survey_of(file)
    present = survey.types(options, say_nothing)

    for end_line, types in _earlier_types(survey, options, imported):
        changes = _changes(types, present)
        yield from _with_and_without_empty_rows(file, types, end_line, changes)

    if layout.dialect.quote == NO_QUOTE:
        # Perhaps only a new row has shown that the file has no quoting.
        quoted = replace(file, layout=replace(layout, dialect=replace(layout.dialect, quote=QUOTE)))
        for end_line, types in _earlier_types(_survey_of(quoted), options, imported):
            changes = ["quotes enclosed cells, and are now kept", *_changes(types, present)]
            yield from _with_and_without_empty_rows(quoted, types, end_line, changes)


def _survey_of(file: CsvFile) -> FileSurvey:
    survey = FileSurvey(file)
    for _ in survey.read(say_nothing):
        pass
    return survey


def _earlier_types(
    survey: FileSurvey, options: ReadOptions, imported: int
) -> Iterator[tuple[int | None, list[ColumnType]]]:
    """Yield each choice of types that the file has had, with the line that has ended it. The
    present choice comes first, with None."""
    news_lines = {line for column in survey.columns for line in column.news_lines()}
    # The file had at least as many lines as records were imported.
    end_lines = sorted((line for line in news_lines if line > imported), reverse=True)
    # When a new row is ambiguous, the error advises --type. The earlier command did not have it.
    time_types = {name: kind for name, kind in options.types.items() if kind == "time"}
    candidates: list[tuple[int | None, ReadOptions]] = [(None, options)]
    for end_line in end_lines:
        candidates += [(end_line, options), (end_line, replace(options, types=time_types))]

    seen: list[list[ColumnType]] = []
    for line, earlier_options in candidates:
        try:
            types = survey.types(earlier_options, say_nothing, line)
        except InvalidArgument:
            continue  # an import of this part would have been refused
        if types not in seen:
            seen.append(types)
            yield line, types


def _with_and_without_empty_rows(
    file: CsvFile, types: list[ColumnType], end_line: int | None, changes: list[str]
) -> Iterator[EarlierReading]:
    """Yield a reading with the rows whose cells are all empty, and one without them, as release 0.3
    read a file. The first is left out if there are no ``changes``: it is the present reading."""
    prefix = "in the records that were imported before, "
    if changes:
        blocks = _blocks(file, types, end_line, keeps_empty_rows=True)
        yield EarlierReading(blocks, prefix + "; ".join(changes))
    blocks = _blocks(file, types, end_line, keeps_empty_rows=False)
    yield EarlierReading(blocks, prefix + "; ".join([*changes, "rows of empty cells are missing"]))


def _blocks(
    file: CsvFile, types: list[ColumnType], end_line: int | None, keeps_empty_rows: bool
) -> Iterator[Block]:
    converter = Converter(file, types, say_nothing)
    for block in file.cells().blocks():
        kept = CellBlock()
        for number, row, text in zip(block.numbers, block.rows, block.texts, strict=True):
            if end_line is not None and number >= end_line:
                # From here on, the cells do not fit the types.
                yield converter.convert(kept)
                return
            if keeps_empty_rows or "".join(row).strip():
                kept.add(number, row, text)
        yield converter.convert(kept)


def _changes(earlier: Sequence[ColumnType], present: Sequence[ColumnType]) -> list[str]:
    """Return a clause for each column that is read differently now."""
    changes = []
    for old, new in zip(earlier, present, strict=False):
        name = shown(old.name)
        if old.description() != new.description():
            changes.append(f"column {name} has {old.description()}, and now {new.description()}")
        elif old.nulls != new.nulls:
            spellings = " and ".join(map(shown, sorted(old.nulls ^ new.nulls)))
            outcome = "null" if new.nulls - old.nulls else "text"
            changes.append(f"column {name} differs in {spellings}, which is now {outcome}")
        elif old != new:
            changes.append(f"column {name} has another decimal mark")
    changes += [f"column {shown(new.name)} is missing" for new in present[len(earlier) :]]
    return changes
