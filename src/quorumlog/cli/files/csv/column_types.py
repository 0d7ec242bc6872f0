"""Chooses the type of each column of a CSV file, and converts its cells to JSON.

A ``Survey`` notes which shapes the cells of a column have, such as "integer" or "has a decimal
comma". ``choose_types`` then takes for each column a type that damages none of its cells: one zip
code with a leading zero in the last line makes all of them text. A number never becomes a float
on its way, so it keeps all its digits.

``reader.py`` therefore reads a file twice: first for the surveys, and then to convert the cells.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import tzinfo
from typing import Final, Literal, NamedTuple

from quorumlog._base.quoting import shell_word
from quorumlog.cli.files.rows import Notify, ReadOptions, json_string, key_of_number, shown
from quorumlog.cli.files.times import Time, order_shown_by, parse_time
from quorumlog.errors import InvalidArgument

_NULLS: Final = ("NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "NaN", "nan", "\\N")
"""The spellings of a missing value, unless ``--null`` names others."""

_GROUPING: Final = "'\u2019\u00a0\u202f"
"""Apostrophes and fixed spaces. Only numbers have these between groups of three digits."""
_SPACES: Final = " " + _GROUPING
_SIGN: Final = "[-\u2212]?"


def _fraction(mark: str, grouping: str) -> str:
    whole = rf"(?:0|[1-9]\d*|[1-9]\d{{0,2}}(?:[{grouping}{_SPACES}]\d{{3}})+)"
    return rf"[-+\u2212]?{whole}?[{mark}]\d+(?:[eE][-+]?\d{{1,3}})?"


_SHAPES: Final = {
    # 12, 12'000
    "integer": _SIGN + rf"(?:0|[1-9]\d{{0,14}}|[1-9]\d{{0,2}}(?:[{_GROUPING}]\d{{3}}){{1,4}})",
    # An integer of 64 bits that would lose digits as a float.
    "long": _SIGN + r"[1-9]\d{15,18}",
    # 01067, +4930123, or more than 64 bits: digits that are no number.
    "code": r"[-+]?\d+",
    # 1.234 and 1,234: a fraction in one country, and thousands in another.
    "either.": _SIGN + r"[1-9]\d{0,2}\.\d{3}",
    "either,": _SIGN + r"[1-9]\d{0,2},\d{3}",
    # 1,234.5 and 1.234,5: these show the decimal mark.
    "fraction.": _fraction(".", ","),
    "fraction,": _fraction(",", "."),
    # 1.234.567 and 1,234,567
    "grouped.": _SIGN + r"[1-9]\d{0,2}(?:\.\d{3})+",
    "grouped,": _SIGN + r"[1-9]\d{0,2}(?:,\d{3})+",
    # 1e-05
    "power": _SIGN + r"\d[eE][-+]\d{1,3}",
    # 123 456 and 1E5: numbers among fractions, but among integers they may be codes.
    "doubtful": _SIGN + rf"(?:[1-9]\d{{0,2}}(?:[{_SPACES}]\d{{3}})+|\d[eE]\d{{1,3}})",
    "boolean": "true|false|True|False|TRUE|FALSE",
    # The last two stay text. They only lead to a note.
    # 01/02/2013, Feb 1, 2013
    "date": r"(?:\d\d?[-/. ](?:\d\d?|[A-Za-z]{3,9})[-/. ](?:\d\d){1,2}|\d{4}[/.]\d\d?[/.]\d\d?"
    r"|[A-Za-z]{3,9}\.? \d\d?, \d{4})(?:,? \d\d?:.*)?",
    # $12, 12%, (12)
    "amount": r"[-(]?[$€£] ?-?\d[\d.,]*\)?|-?\d[\d.,]*[ \u00a0]?[$€£%-]|\(\d[\d.,]*\)",
}
"""The first that matches applies. All other cells have the shape ``text``."""
_SHAPE_OF_GROUP: Final = ("text", *_SHAPES)
_ANY_SHAPE: Final = re.compile("|".join(f"({each})" for each in _SHAPES.values()), re.ASCII)

_WITHOUT_MARK: Final = frozenset({"integer", "long", "power", "doubtful"})
_NUMBERS: Final = {
    ".": _WITHOUT_MARK | {"either.", "either,", "fraction.", "grouped,"},
    ",": _WITHOUT_MARK | {"either.", "either,", "fraction,", "grouped."},
}
"""The shapes that are numbers, by decimal mark."""
_TO_JSON: Final = {
    ".": str.maketrans("\u2212", "-", ",+" + _SPACES),
    ",": str.maketrans("\u2212,", "-.", ".+" + _SPACES),
}
"""Turns a number into one of JSON, by decimal mark."""


@dataclass(frozen=True, slots=True)
class ColumnType:
    """How the cells of a column become JSON.

    The methods raise InvalidArgument only for times. Their ``fold`` chooses between the two
    occurrences of a time that repeats when clocks go back: 0 is the first, and 1 the second.

    Attributes:
        nulls: the cells that become null.
        has_fractions: integers get ``.0``, so that all records have one type in this field.
    """

    name: str
    kind: Literal["text", "number", "boolean", "time"]
    nulls: frozenset[str]
    decimal_mark: str = "."
    has_fractions: bool = False
    time_format: str | None = None
    time_zone: tzinfo | None = None

    def json(self, text: str, fold: int | None = None) -> str:
        """Return the cell as JSON. Text keeps the white space around it."""
        cell = text.strip()
        if self.kind == "text":
            # A cell of spaces is text, and not an empty cell.
            return "null" if (cell or text) in self.nulls else json_string(text)
        if cell in self.nulls:
            return "null"
        if self.kind == "number":
            return self._number(cell)
        if self.kind == "boolean":
            return cell.lower()
        return f'"{self._time(cell, fold).iso()}"'

    def key(self, text: str, fold: int | None = None) -> bytes | None:
        """Return the cell as the key of a record."""
        value = self.json(text, fold)
        if value == "null":
            return None
        if self.kind == "number":
            return key_of_number(value)
        return (text if self.kind == "text" else value.strip('"')).encode()

    def time_ms(self, text: str, fold: int | None = None) -> int:
        """Return the cell as the event time of a record."""
        if text.strip() in self.nulls:
            raise InvalidArgument("the time is missing: give each row a time")
        cell = self.json(text) if self.kind == "number" else text
        return self._time(cell, fold).since_1970_ms()

    def description(self) -> str:
        """Return what the column has, for a message."""
        if self.kind != "number":
            return "text" if self.kind == "text" else f"{self.kind}s"
        if not self.has_fractions:
            return "integers"
        return f"fractions with the decimal mark {self.decimal_mark!r}"

    def _time(self, cell: str, fold: int | None) -> Time:
        return parse_time(cell, self.time_format, self.time_zone, fold)

    def _number(self, cell: str) -> str:
        number = cell if cell.isdigit() else cell.translate(_TO_JSON[self.decimal_mark])
        if not self.has_fractions:
            return number
        digits = number.lstrip("-")
        if digits.isdigit():
            return number + ".0"
        # JSON does not allow .5
        return number.replace(".", "0.") if digits[0] == "." else number


class Example(NamedTuple):
    """The first cell of its kind in a column."""

    line: int
    cell: str


@dataclass(slots=True)
class Survey:
    """What the cells of a column look like.

    Attributes:
        null_spellings: the cells that may mean a missing value.
        has_times: an option says that the column has times.
        shapes: the first cell of each shape.
        nulls: the first cell with each of the ``null_spellings``.
        counts: about how many different cells have each shape.
        date_order: ``dmy`` or ``mdy``, as the first date shows it that has only one reading.
    """

    name: str
    null_spellings: frozenset[str]
    has_times: bool
    shapes: dict[str, Example] = field(default_factory=dict)
    nulls: dict[str, Example] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    date_order: str | None = None

    @classmethod
    def of(cls, name: str, options: ReadOptions) -> "Survey":
        has_times = options.types.get(name) == "time" or name == options.time_field
        return cls(name, frozenset(options.nulls or _NULLS), has_times)

    def observe(self, texts: Iterable[str], column: Sequence[str], lines: Sequence[int]) -> None:
        """Note the shapes of the new cells in one block of rows.

        Args:
            texts: the cells that the caller has not seen recently, in the order of the file. The
                caller's memory is limited, so a cell may come again, and ``counts`` is not exact.
            column: all cells of this column in the block.
            lines: the line number of each cell of ``column``.
        """
        for text in texts:
            cell = text.strip()
            if not cell:
                continue
            if cell in self.null_spellings:
                examples, kind = self.nulls, cell
            else:
                examples, kind = self.shapes, _shape_of(cell)
                self.counts[kind] += 1
                if self.has_times and self.date_order is None:
                    self.date_order = order_shown_by(cell)
            if kind not in examples:
                examples[kind] = Example(lines[column.index(text)], cell)

    def news_lines(self) -> set[int]:
        """Return the lines with the first cell of a kind. Only they can change a type."""
        return {example.line for example in (*self.shapes.values(), *self.nulls.values())}

    def before(self, line: int) -> "Survey":
        """Return the survey of a file that ends before ``line``.

        ``history.py`` finds in this way the types that a growing file had at an earlier import.
        """
        return replace(
            self,
            shapes={shape: first for shape, first in self.shapes.items() if first.line < line},
            nulls={null: first for null, first in self.nulls.items() if first.line < line},
        )

    def possible_marks(self) -> list[str]:
        """Return the decimal marks with which all cells are numbers."""
        return [mark for mark in ".," if self.shapes.keys() <= _NUMBERS[mark]]

    def first_of(self, *shapes: str) -> str:
        """Return the first cell with one of ``shapes`` and its place, for a message."""
        return self.cite(min(self.shapes[shape] for shape in shapes))

    def cite(self, example: Example) -> str:
        return f"{place_of_cell(example.line, self.name)}: {shown(example.cell)}"


def place_of_cell(line: int, name: str) -> str:
    return f"line {line}, column {shown(name)}"


def choose_types(
    surveys: Sequence[Survey], separator: str, options: ReadOptions, notify: Notify
) -> list[ColumnType]:
    """Return the type of each column. Raises InvalidArgument if a number has two readings."""
    # One column can show the decimal mark for the others.
    file_marks = {
        mark
        for survey in surveys
        for mark in survey.possible_marks()
        if survey.name not in options.types and f"fraction{mark}" in survey.shapes
    }
    types = [_type_of(survey, separator, file_marks, options, notify) for survey in surveys]
    if options.nulls:
        return types

    # NA is also Namibia. Only a column that has no text shows that it means "missing" in this file.
    proven: set[str] = set()
    for survey, column in zip(surveys, types, strict=True):
        if column.kind != "text":
            for null in sorted(survey.nulls.keys() - proven):
                notify(f"{survey.cite(survey.nulls[null])} becomes null")
                proven.add(null)
    for position, survey in enumerate(surveys):
        if types[position].kind == "text":
            nulls = _nulls_in_text(survey, proven, options, notify)
            types[position] = replace(types[position], nulls=nulls)
    return types


def _shape_of(cell: str) -> str:
    found = _ANY_SHAPE.fullmatch(cell)
    shape = _SHAPE_OF_GROUP[found.lastindex or 0] if found else "text"
    if shape == "long" and int(cell.lstrip("-\u2212")) >= 1 << 63:
        return "code"
    return shape


def _type_of(
    survey: Survey, separator: str, file_marks: set[str], options: ReadOptions, notify: Notify
) -> ColumnType:
    text = ColumnType(survey.name, "text", survey.null_spellings | {""})
    if survey.has_times:
        time_format = options.time_format or survey.date_order
        text = replace(text, time_format=time_format, time_zone=options.time_zone)
    if survey.name in options.types:
        return replace(text, kind="time") if options.types[survey.name] == "time" else text

    shapes = survey.shapes.keys()
    if shapes == {"boolean"}:
        return replace(text, kind="boolean")
    mark = _decimal_mark(survey, separator, file_marks, options.decimal)
    if mark is not None:
        has_fractions = bool(shapes & {f"fraction{mark}", f"either{mark}", "power"})
        risky_shape = "long" if has_fractions else "doubtful"
        if risky_shape in shapes:
            notify(f"{survey.first_of(risky_shape)} may be an id, so the column is text")
            return text
        return replace(text, kind="number", decimal_mark=mark, has_fractions=has_fractions)
    if survey.has_times:
        return replace(text, kind="time")
    _explain_text(survey, options.decimal or ".", notify)
    return text


def _decimal_mark(
    survey: Survey, separator: str, file_marks: set[str], given: str | None
) -> str | None:
    """Return the decimal mark of a column, or None if it is no column of numbers.

    Args:
        file_marks: the decimal marks that columns of the file evidently have.
        given: the value of ``--decimal``.
    """
    possible = survey.possible_marks()
    if not survey.shapes or not possible:
        return None
    if given is not None:
        return given if given in possible else None
    marked = survey.shapes.keys() - _WITHOUT_MARK
    if not marked or "fraction." in marked:
        return "."
    # With other separators, "1,2" is as likely to be a list.
    if "fraction," in marked and separator == ";":
        return ","
    # 1.234 follows the other columns. Without any, a comma as the separator implies a point.
    if marked == {"either."} and (file_marks == {"."} or (not file_marks and separator == ",")):
        return "."
    if marked == {"either,"} and file_marks == {","}:
        return ","
    choices = " or ".join(f"--decimal {mark}" for mark in possible)
    raise InvalidArgument(
        f"{survey.first_of(*marked)} is ambiguous: pass the decimal mark with {choices} or keep "
        f"the text with {_type_option(survey, 'text')}"
    )


def _explain_text(survey: Survey, mark: str, notify: Notify) -> None:
    """Say why a column is text, if the user probably expects dates or numbers."""
    if survey.shapes.keys() == {"date"}:
        option = _type_option(survey, "time")
        notify(f"{survey.first_of('date')} stays text ({option} makes it ISO 8601)")
        return
    numbers = _NUMBERS["."] | _NUMBERS[","]
    like_numbers = sum(survey.counts[shape] for shape in {*numbers, "amount"})
    if 2 * like_numbers < survey.counts.total():
        return
    # A leading zero needs no explanation.
    shapes = survey.shapes.keys() - {"code"}
    culprits = shapes - numbers or shapes - _NUMBERS[mark]
    if culprits:
        notify(f"{survey.first_of(*culprits)} is not a number, so the column is text")


def _nulls_in_text(
    survey: Survey, proven: set[str], options: ReadOptions, notify: Notify
) -> frozenset[str]:
    """Return the cells that become null in a column of text, and say what becomes of each."""
    if survey.name in options.types:
        return frozenset({""})
    for null, example in sorted(survey.nulls.items()):
        if null in proven:
            option = _type_option(survey, "text")
            notify(f"{survey.cite(example)} becomes null, as elsewhere ({option} keeps it)")
        else:
            # --null replaces all spellings, so the advice repeats those that the file needs.
            flags = " ".join(f"--null '{each}'" for each in (null, *sorted(proven)))
            notify(f"{survey.cite(example)} stays text ({flags} makes it null)")
    return frozenset({""} | (proven & survey.nulls.keys()))


def _type_option(survey: Survey, kind: str) -> str:
    return "--type " + shell_word(f"{survey.name}={kind}")
