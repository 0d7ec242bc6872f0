"""Splits a CSV file into cells, and finds the rows that do not fit its layout.

Each line after the header becomes a part of a row or of a bad row. The exception is a line of
white space in a file with several columns, which has no value that could be lost.
"""

import csv
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from quorumlog._base.text import BYTE_ORDER_MARK, has_bad_bytes
from quorumlog.cli.files.csv.layout import (
    HEADER_ADVICE,
    QUOTE_ADVICE,
    Layout,
    is_unclosed_quote,
    lines_of,
)
from quorumlog.cli.files.rows import BadRow, Notify, too_large
from quorumlog.cli.files.source import READ_BYTES, Source
from quorumlog.cli.files.text import is_cut_off, not_text
from quorumlog.errors import InvalidArgument

_BLOCK_ROWS: Final = 500
"""Larger blocks are slower, because they do not fit into the cache of the processor."""
_ROWS_AFTER_STRAY_QUOTE: Final = 3
"""If at least this many lines after an open quote look like rows, the quote is a mistake, and not
the start of a cell that is still being written."""


@dataclass(slots=True)
class CellBlock:
    """Consecutive rows of a file.

    Attributes:
        numbers: the line where each row begins.
        rows: the cells of each row, one for each name of the layout.
        texts: each row as the file has it.
    """

    numbers: list[int] = field(default_factory=list)
    rows: list[list[str]] = field(default_factory=list)
    texts: list[str] = field(default_factory=list)
    bad_rows: list[BadRow] = field(default_factory=list)

    def add(self, number: int, row: list[str], text: str) -> None:
        self.numbers.append(number)
        self.rows.append(row)
        self.texts.append(text)

    def columns(self) -> list[Sequence[str]]:
        """Return the cells by column. Without rows, there are no columns."""
        return list(zip(*self.rows, strict=True))


class Cells:
    """One pass through the rows of a CSV file."""

    def __init__(
        self, source: Source, layout: Layout, keeps_empty_rows: bool, notify: Notify
    ) -> None:
        self._layout = layout
        self._width = len(layout.names)
        self._keeps_empty_rows = keeps_empty_rows
        self._notify = notify
        self._lines = islice(lines_of(source, layout.encoding), layout.skipped_lines, None)
        self._row_lines: list[str] = []
        """The lines of the row that is being read."""
        self._returned_lines: deque[str] = deque()
        """The lines that a stray quote had drawn into its row. They are read again."""
        self._last_returned_line = 0
        self._has_fitting_row = False
        self._has_noted_empty_row = False
        self._has_noted_joined_lines = False

    def blocks(self) -> Iterator[CellBlock]:
        """Yield all rows. Raises InvalidArgument if the start of the next row cannot be found."""
        block, characters = CellBlock(), 0
        number = self._layout.skipped_lines + 1
        reader = self._layout.dialect.split(self._next_lines())
        while True:
            try:
                row = next(reader, None)
            except csv.Error as error:
                block.bad_rows.append(self._badly_quoted_row(number, error))
                # Only a new iterator begins with the lines that were returned just now.
                reader = self._layout.dialect.split(self._next_lines())
                text = block.bad_rows[-1].text
            else:
                if row is None:
                    break
                text = "".join(self._row_lines)
                self._add(block, number, row, text)
            number += len(self._row_lines)
            self._row_lines.clear()
            characters += len(text)
            if characters >= READ_BYTES or len(block.rows) >= _BLOCK_ROWS:
                yield block
                block, characters = CellBlock(), 0
        if block.rows or block.bad_rows:
            yield block

    def _next_lines(self) -> Iterator[str]:
        """Yield the lines that are not read yet, and collect those of the present row."""
        row_lines = self._row_lines
        while self._returned_lines:
            row_lines.append(self._returned_lines.popleft())
            yield row_lines[-1]
        for line in self._lines:
            # Files that were joined have a byte order mark before some rows.
            row_lines.append(line if row_lines else line.removeprefix(BYTE_ORDER_MARK))
            yield row_lines[-1]

    def _add(self, block: CellBlock, number: int, row: list[str], text: str) -> None:
        """Add the row to ``block``, as a row or as a bad row."""
        layout = self._layout
        # Most rows are ordinary, and need no closer look.
        is_ordinary = len(row) == self._width and row != layout.header and text.isascii()
        is_half_written = 1 < len(row) < layout.named_width and is_cut_off(text)
        if not "".join(row).strip() and not is_half_written:
            if not self._takes_empty_row(number, row):
                return
        elif not is_ordinary:
            reason = self._fault_of(number, row, text)
            if reason is not None:
                block.bad_rows.append(BadRow(number, reason, text, is_cut_off(text)))
                return
        if len(row) != self._width:
            # Only cells without content or without a name are missing or surplus here.
            row = (row + [""] * self._width)[: self._width]
        if len(self._row_lines) > 1:
            self._note_joined_lines(number)
        self._has_fitting_row = True
        block.add(number, row, text)

    def _takes_empty_row(self, number: int, row: list[str]) -> bool:
        """Whether a row without content is a row of nulls. If the file has one column, an empty
        line is one: DuckDB and Polars write a null like that."""
        if len(row) <= 1 and self._width > 1:
            return False
        if not self._has_noted_empty_row:
            self._has_noted_empty_row = True
            outcome = "become records of nulls" if self._keeps_empty_rows else "are skipped"
            self._notify(f"line {number} has only empty cells: such rows {outcome}")
        return self._keeps_empty_rows

    def _fault_of(self, number: int, row: list[str], text: str) -> str | None:
        """Return why the row is bad, if it is."""
        layout = self._layout
        if has_bad_bytes(text):
            return str(not_text(f"line {number}", layout.encoding))
        # In one column, the name may well be a value too.
        if row == layout.header and layout.named_width > 1:
            return f"line {number} repeats the header: delete this line"
        has_surplus_content = "".join(row[self._width :]).strip()
        if len(row) >= layout.named_width and not has_surplus_content:
            return None
        advice = "correct the line"
        if not self._has_fitting_row:
            advice += f", or pass --separator, or {HEADER_ADVICE}"
        return (
            f"line {number} has {len(row)} and line {layout.first_line} has {self._width} fields, "
            f"separated by {layout.dialect.separator!r}: {advice}"
        )

    def _badly_quoted_row(self, number: int, error: csv.Error) -> BadRow:
        """Return the row with a misplaced or unclosed quote, or with a cell that fits no record.

        A stray quote draws the following lines into its row. If those look like rows, they are
        read again, so that one mistake spoils one row.
        """
        lines = self._row_lines
        last_line = number + len(lines) - 1
        is_open = is_unclosed_quote(error)
        least_rows = _ROWS_AFTER_STRAY_QUOTE if is_open else 1
        # No line is returned twice, which could take quadratic time.
        if number > self._last_returned_line and self._count_rows(lines[1:]) >= least_rows:
            self._returned_lines.extend(lines[1:])
            self._last_returned_line = last_line
            del lines[1:]
            last_line, is_open = number, False
        place = f"line {number}" if last_line == number else f"line {number} (to {last_line})"
        reason = f"{place} is not CSV ({error}): {QUOTE_ADVICE}"
        text = "".join(lines)
        limit = csv.field_size_limit()
        if len(text) > limit:
            quote = self._layout.dialect.quote
            if quote and text.count(quote) % 2:
                # The reader has given up inside a quoted cell, so it cannot find the next row.
                raise InvalidArgument(
                    f"{place} has a cell of over {limit} bytes: shorten it, or {QUOTE_ADVICE}"
                )
            reason = str(too_large(place, limit, limit, "more than "))
        return BadRow(number, reason, text, is_open or is_cut_off(text))

    def _count_rows(self, lines: list[str]) -> int:
        """Return how many of ``lines`` have as many separators as a row."""
        widths = map(self._layout.dialect.width_without_quoting, lines)
        return sum(width == self._width for width in widths)

    def _note_joined_lines(self, number: int) -> None:
        """Two stray quotes make one valid row of all lines between them."""
        lines = self._row_lines
        if not self._has_noted_joined_lines and self._count_rows(lines) == len(lines):
            self._has_noted_joined_lines = True
            self._notify(
                f"lines {number} to {number + len(lines) - 1} are one row with a quoted cell "
                "(--quote '' makes a row of each line)"
            )
