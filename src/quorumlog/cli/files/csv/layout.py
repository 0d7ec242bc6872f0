"""Finds out how a CSV file is written: its separator, its quoting and its header.

The options decide what they name. The first lines decide the rest, except for the quoting of a
file with tabs or bars, which only the whole file shows.

The CSV reader calls :func:`layout_of` before it reads the rows, and ``notify`` tells the user what
was concluded. A *dump* is a file with tabs or bars in which quotes are ordinary characters. A
*declaration* is a line such as ``sep=;``. A *title* is a line of text above the header. The *width*
of a row is its number of cells.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.text import has_bad_bytes
from quorumlog.cli.files.rows import Notify, ReadOptions, check_fields, shown
from quorumlog.cli.files.source import Source
from quorumlog.cli.files.text import is_cut_off, not_text, text_lines
from quorumlog.errors import InvalidArgument
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES

if TYPE_CHECKING:
    from _csv import Reader

QUOTE: Final = '"'
NO_QUOTE: Final = ""
HEADER_ADVICE: Final = "pass the line of the header with --header-line N, or 0 if there is none"
QUOTE_ADVICE: Final = (
    "close each quoted field and write a quote inside it twice, or pass --quote '' if quotes are "
    "ordinary characters in this file"
)

_SEPARATORS: Final = ",;\t|"
_SEPARATORS_OF_DUMPS: Final = "\t|"
"""With these, databases and shell tools do not quote fields, while pandas and Excel do."""
_SAMPLE_LINES: Final = 50
_DECLARATION: Final = re.compile(r'"?sep=([^"\r\n])"?\s*')
"""The line with which a file tells Excel its separator."""
_NUMBER_OR_TIME: Final = re.compile(r"-?\d[\d.,:/ TZ+-]*")


@dataclass(frozen=True, slots=True)
class Dialect:
    """How lines are split into cells.

    Attributes:
        quote: the character around a cell that has separators or line ends, or ``NO_QUOTE``.
        is_spaced: spaces after a separator belong to it, as in ``a, b, c``.
    """

    separator: str
    quote: str
    is_spaced: bool = False

    def split(self, lines: Iterable[str], strict: bool = True) -> "Reader":
        """Return the rows of ``lines``. If ``strict``, a misplaced quote raises ``csv.Error``."""
        return csv.reader(
            lines,
            delimiter=self.separator,
            quotechar=self.quote or None,
            quoting=csv.QUOTE_MINIMAL if self.quote else csv.QUOTE_NONE,
            skipinitialspace=self.is_spaced,
            strict=strict,
        )

    def width_without_quoting(self, line: str) -> int:
        """Return the number of cells that ``line`` has if quotes are ordinary characters."""
        return line.count(self.separator) + 1


@dataclass(frozen=True, slots=True)
class Layout:
    """Where the rows of a file are, and what their columns are called.

    Attributes:
        names: of all columns. A column without a name is called ``column_N``.
        named_width: the number of columns up to the last one with a name. Spreadsheets write
            further, empty ones.
        header: the cells of the header. Empty if the file has none.
        header_text: the header as the file has it.
        first_line: the line of the header, or else of the first row with content.
        skipped_lines: the number of lines before the first row.
    """

    encoding: str | None
    dialect: Dialect
    names: Sequence[str]
    named_width: int
    header: list[str]
    header_text: str
    first_line: int
    skipped_lines: int

    def respelled(self, options: ReadOptions) -> ReadOptions:
        """Return ``options`` with their columns in the upper or lower case of the header."""
        return replace(
            options,
            key_field=options.key_field and self._spelling_of(options.key_field),
            time_field=options.time_field and self._spelling_of(options.time_field),
            types={self._spelling_of(name): kind for name, kind in options.types.items()},
        )

    def _spelling_of(self, wanted: str) -> str:
        alike = [name for name in self.names if name.casefold() == wanted.casefold()]
        return alike[0] if len(alike) == 1 else wanted


def lines_of(source: Source, encoding: str | None) -> Iterator[str]:
    """Begin a pass through the lines. Bytes that are not text spoil only the row that has them."""
    return chain.from_iterable(text_lines(source, encoding))


def layout_of(source: Source, options: ReadOptions, notify: Notify) -> Layout | None:
    """Return None if the file has no content. Raises InvalidArgument if it is ambiguous."""
    csv.field_size_limit(MAX_CONFIGURED_RECORD_BYTES)
    encoding = options.encoding
    lines = lines_of(source, encoding)
    start = _start_of(lines, options, notify)
    if start is None:
        return None
    number, line = start.number, start.line
    sample = [line, *islice(lines, _SAMPLE_LINES)]

    quote = QUOTE if options.quote is None else options.quote
    separator = start.separator or _separator_of(start.empty_rows[:1] + sample, number, quote)
    if separator == quote:
        raise InvalidArgument(f"{quote!r} is the separator of the file: pass another --quote")
    is_spaced = 0 < line.count(separator) == line.count(separator + " ")
    if is_spaced:
        notify(f"line {number} has a space after each separator, so no cell begins with spaces")
    dialect = Dialect(separator, quote, is_spaced)
    may_be_dump = options.quote is None and separator in _SEPARATORS_OF_DUMPS
    # This reads the rest of the file, to find out whether its quotes are quoting.
    if may_be_dump and (options.header_line == 0 or not _header_needs_quoting(sample, dialect)):
        from_first_line = enumerate(chain(sample, lines), number)
        width = dialect.width_without_quoting(line)
        dialect = replace(dialect, quote=_quote_of(from_first_line, width, dialect, notify))

    cells, row_lines = _first_row(sample, number, dialect, encoding)
    if options.header_line == 0:
        names = [_name_by_position(position) for position in range(len(cells))]
        layout = Layout(
            encoding, dialect, names, len(names), [], "", number, start.declaration_line
        )
    else:
        layout = _layout_with_header(cells, row_lines, number, dialect, encoding)
        _check_header(layout, options, notify)
    try:
        check_fields(layout.names, layout.respelled(options), f"the header in line {number}")
    except InvalidArgument as error:
        widths = {dialect.width_without_quoting(each) for each in sample if each.strip()}
        # A title has fewer cells than the rows, or a spreadsheet has added empty ones to it.
        if len(widths) == 1 and layout.named_width == len(layout.names):
            raise
        raise InvalidArgument(f"{error}; if this line is a title, {HEADER_ADVICE}") from None
    return layout


class _Start(NamedTuple):
    """The first ``line`` with content, its ``number``, and what precedes it.

    Attributes:
        separator: the one that the option or a declaration names.
        declaration_line: 0 if the file has no declaration.
        empty_rows: the lines above it that have only separators.
    """

    number: int
    line: str
    separator: str | None
    declaration_line: int
    empty_rows: list[str]


def _start_of(lines: Iterator[str], options: ReadOptions, notify: Notify) -> _Start | None:
    """Read ``lines`` up to the first one with content, but at least up to ``--header-line``."""
    separator = options.separator
    declaration_line = 0
    empty_rows: list[str] = []
    for number, line in enumerate(lines, 1):
        if declared := _DECLARATION.fullmatch(line):
            separator = separator or declared[1]
            declaration_line = number
        elif number < (options.header_line or 0) or not line.strip():
            continue
        elif _is_empty_row(line, separator):
            empty_rows.append(line)
        else:
            if empty_rows and options.header_line != 0:
                notify(f"line {number} is the header, because the rows above it are empty")
            return _Start(number, line, separator, declaration_line, empty_rows)
    if (options.header_line or 0) > 1:
        raise InvalidArgument(f"the file ends before its header: {HEADER_ADVICE}")
    if empty_rows:
        notify("the file has only empty cells, and gives no records")
    return None


def _is_empty_row(line: str, separator: str | None) -> bool:
    """Whether ``line`` has no content. Spreadsheets write an empty row as ``,,,``."""
    return not line.strip(f' \t\r\n"{separator or _SEPARATORS}').strip()


def _separator_of(sample: list[str], number: int, quote: str) -> str:
    """Return the separator that gives most lines as many fields as the first one."""
    scores = {}
    for separator in _SEPARATORS.replace(quote, ""):
        try:
            rows = Dialect(separator, quote).split(sample, strict=False)
            widths = [len(row) for row in rows if row]
        except csv.Error:
            continue
        later_half = widths[len(widths) // 2 :]
        if widths[0] > 1:
            scores[separator] = widths.count(widths[0])
        elif min(later_half) > 1:
            scores[separator] = 0  # the first line may be a title, which is reported later
    best = [separator for separator, score in scores.items() if score == max(scores.values())]
    if len(best) > 1 and scores[best[0]]:
        raise InvalidArgument(
            f"line {number} can be separated by {best[0]!r} or by {best[1]!r}: pass --separator"
        )
    return best[0] if best else ","


def _header_needs_quoting(sample: list[str], dialect: Dialect) -> bool:
    """Whether the header fits the row after it only with quoting, because a name has a separator
    or a line end. Its first line then does not show how many columns the file has."""
    try:
        header, row = islice(filter(None, dialect.split(sample)), 2)
    except (csv.Error, ValueError):
        return False  # a quote is misplaced, or the sample has no second row
    return len(header) == len(row) != dialect.width_without_quoting(sample[0])


class _LinesWithQuotes:
    """Iterates over those of the numbered ``lines`` that can open or close a quoted cell.

    It stops at one that does not have ``width`` cells without quoting. That line has a separator
    or a line end in quotes, which settles the question.

    Attributes:
        numbers: of the lines that it has yielded. The caller clears them after each row.
        last_line: the line that it has yielded last.
        needs_quoting: it has stopped at such a line.
        last_like_a_row: the last line that has ``width`` cells without quoting.
    """

    def __init__(self, lines: Iterator[tuple[int, str]], width: int, dialect: Dialect) -> None:
        self._lines = lines
        self._width = width
        self._dialect = dialect
        self.numbers: list[int] = []
        self.needs_quoting = False
        self.last_like_a_row = 0
        self.last_line = ""

    def __iter__(self) -> Iterator[str]:
        for number, line in self._lines:
            is_in_quotes = bool(self.numbers)
            if QUOTE not in line and not is_in_quotes:
                continue
            if self._dialect.width_without_quoting(line) == self._width:
                self.last_like_a_row = number
                if QUOTE in line:
                    self.numbers.append(number)
                    self.last_line = line
                    yield line
            # A half-written last line has too few cells either way.
            elif QUOTE in line and (is_in_quotes or not is_cut_off(line)):
                self.needs_quoting = True
                return


def _quote_of(
    lines: Iterator[tuple[int, str]], width: int, dialect: Dialect, notify: Notify
) -> str:
    """Return ``NO_QUOTE`` if the numbered ``lines`` are rows of ``width`` cells only without
    quoting. Raises InvalidArgument if they are such rows both ways, but different ones."""
    misfit_line = None  # the first one that is no row with quoting
    joined_lines = None  # the first ones that are one row with quoting
    unquoted_line = None  # the first one that loses quotes
    candidates = _LinesWithQuotes(lines, width, dialect)
    numbers = candidates.numbers
    try:
        for row in dialect.split(candidates):
            if len(row) != width:
                misfit_line = misfit_line or numbers[0]
            elif len(numbers) > 1:
                joined_lines = joined_lines or f"lines {numbers[0]} to {numbers[-1]}"
            elif row != candidates.last_line.rstrip("\r\n").split(dialect.separator):
                unquoted_line = unquoted_line or numbers[0]
            numbers.clear()
    except csv.Error as error:
        # Unless rows follow it, an open quote may begin a cell that is still being written.
        if not is_unclosed_quote(error) or candidates.last_like_a_row > numbers[0]:
            misfit_line = misfit_line or numbers[0]
        numbers.clear()
        for _ in candidates:
            numbers.clear()  # a later line may still show that the file needs its quoting

    if candidates.needs_quoting:
        return QUOTE
    if misfit_line:
        notify(f"line {misfit_line} shows that the file has no quoting, so cells keep their quotes")
        return NO_QUOTE
    if joined_lines:
        raise InvalidArgument(
            f"{joined_lines} can be rows that contain quotes, or one row with a quoted cell: pass "
            "--quote '' for the former, or --quote '\"' for the latter"
        )
    if unquoted_line:
        notify(f"line {unquoted_line}: quotes around a cell are removed (--quote '' keeps them)")
    return QUOTE


def is_unclosed_quote(error: csv.Error) -> bool:
    """Whether the file has ended in a quoted cell. The module has one type for all its errors."""
    return str(error) == "unexpected end of data"


def _first_row(
    sample: list[str], number: int, dialect: Dialect, encoding: str | None
) -> tuple[list[str], list[str]]:
    """Return the cells of the first row, and the lines that it takes."""
    reader = dialect.split(sample)
    try:
        cells = next(reader)
    except csv.Error as error:
        raise InvalidArgument(f"line {number} is not CSV ({error}): {QUOTE_ADVICE}") from None
    if has_bad_bytes("".join(cells)):
        raise not_text(f"line {number}", encoding)
    return cells, sample[: reader.line_num]


def _layout_with_header(
    header: list[str], lines: list[str], number: int, dialect: Dialect, encoding: str | None
) -> Layout:
    given = [cell.strip() for cell in header]
    return Layout(
        encoding,
        dialect,
        names=[name or _name_by_position(position) for position, name in enumerate(given)],
        named_width=max((count for count, name in enumerate(given, 1) if name), default=1),
        header=header,
        header_text="".join(lines),
        first_line=number,
        skipped_lines=number - 1 + len(lines),
    )


def _check_header(layout: Layout, options: ReadOptions, notify: Notify) -> None:
    """Raise InvalidArgument if the header looks like data or a title, unless an option names it."""
    for position, cell in enumerate(layout.header[: layout.named_width]):
        name = cell.strip()
        # pandas and R leave the first column, with their row numbers, without a name.
        is_missing = position > 0 and not name
        if options.header_line is None and (is_missing or _NUMBER_OR_TIME.fullmatch(name)):
            raise doubtful_header(layout, position)
        if name and name != cell:
            notify(f"the column {shown(cell)} is called {shown(name)}")


def doubtful_header(layout: Layout, position: int) -> InvalidArgument:
    """Return the error for a header whose cell at ``position`` is no name."""
    return InvalidArgument(
        f"line {layout.first_line} may not be the header, because field {position + 1} is "
        f"{shown(layout.header[position].strip())}: {HEADER_ADVICE}"
    )


def _name_by_position(position: int) -> str:
    return f"column_{position + 1}"
