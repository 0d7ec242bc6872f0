"""Writes records as CSV, with a column for the value or one for each of its fields.

Text is always quoted, and numbers and booleans never are. So an empty cell is null, and ``""`` is
empty text. Numbers keep the digits that they were written with.

``quorumlog consume`` uses :class:`CsvOutput`, or with ``--fields`` :class:`CsvFieldsOutput`.
"""

import base64
import json
import re
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import IO, TYPE_CHECKING, Any, Final

from quorumlog._base.runtime.json_fields import Number, column_names, json_text, object_of
from quorumlog._base.scalars import MAX_TIME_MS, MIN_TIME_MS, datetime_of
from quorumlog._base.text import BYTE_ORDER_MARK, NotText, text_of
from quorumlog.cli.files.export.output import Output, Write, note_renamed, unfit_value
from quorumlog.cli.files.rows import Notify
from quorumlog.types import given_time_ms

if TYPE_CHECKING:
    from quorumlog.client.consuming.record_pages import PagePart
    from quorumlog.client.models import ConsumedRecord

MAX_COLUMNS: Final = 16_384
"""The limit of spreadsheets."""

_INCOMPLETE: Final = b'"quorumlog: the export has failed, so this file is incomplete \xff\r\n'
"""The last line of a failed export. CSV has no footer, so any whole rows look like a whole file.
Programs refuse this line, because its quote is never closed. DuckDB would conclude that the file
has no quotes at all, so the line also has a byte that is not UTF-8."""

_RECORD_COLUMNS: Final = ("partition", "offset", "append_time", "event_time", "key", "headers")
_FIXED_COLUMNS: Final = (*_RECORD_COLUMNS, "tombstone")
_ROW_HEAD: Final = struct.Struct("<II")
"""Precedes a row in the spool: its size, and the number of its fields."""
_PIECE_BYTES: Final = 256 * 1024
_BINARY_PREFIX: Final = b"base64:"
_NEGATIVE_NUMBER: Final = re.compile(r"-\d+(\.\d+)?([eE][-+]?\d+)?", re.ASCII)
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_FORMULA_START: Final = re.compile(
    # A spreadsheet that expects another separator ignores our quotes, and begins a cell after it.
    r"(?:^|(?<=[;\t\r\n]))"
    # It skips spaces and quotes before the sign, and also accepts the signs of full width.
    r'(?=(?:[^\S\t\r\n]|")*+[-=+@\uff0d\uff1d\uff0b\uff20])'
)
"""Matches the empty place before text that a spreadsheet would run as a formula. Any producer
can write such text, so an apostrophe is put there."""
_MILLISECONDS: Final = [f".{number:03}Z" for number in range(1000)]
_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=object_of, parse_float=Number, parse_int=Number
)
_JSON_IS_EXACT: Final = "--output json keeps it"


class Cells:
    """Turns values into cells, and says so whenever a cell differs from its value."""

    def __init__(self, escapes: bool, notify: Notify) -> None:
        """``escapes``: change the text that a spreadsheet would run or cut off."""
        self._escapes = escapes
        self._notify = notify

    def header(self, names: Iterable[str]) -> bytes:
        """Return the first line. Excel reads UTF-8 only after a byte order mark."""
        cells = [name if name.isidentifier() else self._of_text(name) for name in names]
        return f"{BYTE_ORDER_MARK}{','.join(cells)}\r\n".encode()

    def of_record(self, record: "ConsumedRecord") -> str:
        """Return the cells of ``_RECORD_COLUMNS``, with commas between them."""
        offset, _, key, headers, timestamp_ms, _, partition = record
        texts = {name: self._as_text(data) for name, data in headers.items()} if headers else None
        append_time = self._of_time(timestamp_ms)
        time_ms = given_time_ms(record)
        event_time = append_time if time_ms is None else self._of_time(time_ms)
        key_cell = self.of_bytes(key)
        return f"{partition},{offset},{append_time},{event_time},{key_cell},{self.of_json(texts)}"

    def of_bytes(self, data: bytes | None) -> str:
        return "" if data is None else self._of_text(self._as_text(data))

    def of_json(self, value: Any) -> str:
        """``value`` is a result of ``_DECODER``. Arrays and objects become their JSON text."""
        if value is None:
            return ""
        if isinstance(value, (Number, bool)):
            return json_text(value)
        return self._of_text(value if isinstance(value, str) else json_text(value))

    def _of_time(self, time_ms: int) -> str:
        if not MIN_TIME_MS <= time_ms <= MAX_TIME_MS:
            self._notify(f"a time is moved into the years 1 to 9999: {_JSON_IS_EXACT}")
            time_ms = min(max(time_ms, MIN_TIME_MS), MAX_TIME_MS)
        return _iso_second(time_ms // 1000) + _MILLISECONDS[time_ms % 1000]

    def _as_text(self, data: bytes) -> str:
        """Text that begins with the prefix is encoded too, so the prefix is never ambiguous."""
        try:
            if b"\0" not in data and not data.startswith(_BINARY_PREFIX):
                return data.decode()
        except UnicodeDecodeError:
            pass
        self._notify("binary keys, headers and values are written as 'base64:' and their Base64")
        return (_BINARY_PREFIX + base64.b64encode(data)).decode()

    def _of_text(self, text: str) -> str:
        if text.isalnum():  # the usual case, which needs none of the searches below
            return f'"{text}"'
        if not text.isascii() and _SURROGATE.search(text):
            self._notify(
                "UTF-8 cannot hold half of a surrogate pair, so it is written like \\ud800: "
                + _JSON_IS_EXACT
            )
            text = text.encode(errors="backslashreplace").decode()
        if self._escapes:
            text = self._escaped(text)
        return '"' + text.replace('"', '""') + '"'

    def _escaped(self, text: str) -> str:
        if "\0" in text:
            self._notify("the character NUL is written as \\0: pass --no-escape to keep it")
            text = text.replace("\0", "\\0")
        # A search tries the pattern at each character, and takes longer than the rest of a row.
        has_separator = ";" in text or "\t" in text or "\r" in text or "\n" in text
        if not (has_separator or _FORMULA_START.match(text)) or _NEGATIVE_NUMBER.fullmatch(text):
            return text
        text, formula_count = _FORMULA_START.subn("'", text)
        if formula_count:
            self._notify(
                "an apostrophe precedes text that a spreadsheet would run as a formula: pass "
                "--no-escape if a program reads the file"
            )
        return text


class CsvOutput(Output):
    """Writes each record at once, with its whole value in the last column."""

    def __init__(self, write: Write, escapes: bool, notify: Notify) -> None:
        self._write = write
        self._cells = Cells(escapes, notify)
        write(self._cells.header([*_RECORD_COLUMNS, "value"]))

    def add_page(self, part: "PagePart") -> None:
        for records in part.record_runs():
            self.add(records)

    def add(self, records: "Iterable[ConsumedRecord]") -> None:
        cells = self._cells
        rows = [
            f"{cells.of_record(record)},{cells.of_bytes(record.value)}\r\n" for record in records
        ]
        self._write("".join(rows).encode())

    def failure_mark(self) -> bytes:
        return _INCOMPLETE


class CsvFieldsOutput(Output):
    """Writes a column for each field of the values, in the order of their first appearance.

    The last record can add a name to the header, so all rows wait in the file ``spool``. There a
    row has the fields that were known at its time. :meth:`rest` adds empty cells for later ones.
    """

    def __init__(self, spool: IO[bytes], escapes: bool, notify: Notify) -> None:
        self._spool = spool
        self._cells = Cells(escapes, notify)
        self._notify = notify
        self._positions: dict[str, int] = {}
        """The position of each field among the fields."""
        self._has_begun = False

    def add_page(self, part: "PagePart") -> None:
        for records in part.record_runs():
            for record in records:
                tombstone = "true" if record.value is None else "false"
                cells = [self._cells.of_record(record), tombstone, *self._field_cells(record)]
                row = ",".join(cells).encode()
                self._spool.write(_ROW_HEAD.pack(len(row), len(self._positions)) + row)

    def rest(self) -> Iterator[bytes]:
        """Yield the whole file in pieces, after the last record: the header, then the rows of
        the spool."""
        names = column_names(_FIXED_COLUMNS, self._positions)
        note_renamed(self._positions, names, self._notify)
        piece = bytearray(self._cells.header(names))
        self._has_begun = True
        self._spool.seek(0)
        while head := self._spool.read(_ROW_HEAD.size):
            size_bytes, field_count = _ROW_HEAD.unpack(head)
            later_cells = b"," * (len(self._positions) - field_count)
            piece += self._spool.read(size_bytes) + later_cells + b"\r\n"
            if len(piece) >= _PIECE_BYTES:
                yield bytes(piece)
                piece.clear()
        yield bytes(piece)

    def failure_mark(self) -> bytes:
        return _INCOMPLETE if self._has_begun else b""

    def _field_cells(self, record: "ConsumedRecord") -> list[str]:
        """Add the new fields of ``record``, and return a cell for each field that is known."""
        try:
            fields = _fields_of(record.value)
            for name in fields:
                self._positions.setdefault(name, len(self._positions))
            if len(_FIXED_COLUMNS) + len(self._positions) > MAX_COLUMNS:
                raise ValueError(f"its fields make more than {MAX_COLUMNS} columns")
            cells = [""] * len(self._positions)
            for name, value in fields.items():
                cells[self._positions[name]] = self._cells.of_json(value)
        except (ValueError, RecursionError) as error:
            problem = f"{error}. Leave out --fields"
            raise unfit_value(record.partition, record.offset, problem) from None
        return cells


def _fields_of(value: bytes | None) -> dict[str, Any]:
    """A tombstone has no fields. Raises ValueError and RecursionError."""
    if value is None:
        return {}
    try:
        fields = _DECODER.decode(text_of(value))
    except (json.JSONDecodeError, NotText):
        fields = None
    if not isinstance(fields, dict):
        raise ValueError("it is not a JSON object")
    return fields


@lru_cache(maxsize=1024)  # consecutive records often have the same second
def _iso_second(time_s: int) -> str:
    return datetime_of(time_s * 1000).isoformat(timespec="seconds").removesuffix("+00:00")
