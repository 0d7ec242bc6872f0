"""Reads JSON lines: any objects as rows, or the records that ``consume --output json`` prints.

These are two formats of ``quorumlog produce --input``:

- ``jsonl``: each line is any object, and becomes the value of a record. Options name the
  fields that give its key and its event time.
- ``json``: each line describes a whole record, such as ``{"key": "a", "value": "b"}``.
"""

import base64
import json
import re
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.json_fields import Number
from quorumlog._base.scalars import known_ms
from quorumlog._base.text import BYTE_ORDER_MARK, has_bad_bytes
from quorumlog.cli.files.fields import EventTimes, key_of, text_at
from quorumlog.cli.files.repeated_hours import TimeCell
from quorumlog.cli.files.rows import BadRow, Block, Notify, ReadOptions, shown
from quorumlog.cli.files.source import Source
from quorumlog.cli.files.text import head_text, is_cut_off, not_text, text_lines
from quorumlog.cli.files.times import RepeatedTime
from quorumlog.errors import InvalidArgument
from quorumlog.types import RecordData

_BASE64: Final = "_base64"
"""``consume`` adds this to the name of a member whose bytes are not text."""
_RECORD_MEMBERS: Final = frozenset(
    {"topic", "partition", "offset", "timestamp_ms", "event_time_ms"}
    | {name + form for name in ("key", "value", "headers") for form in ("", _BASE64)}
)
_STRING_OR_CONSTANT: Final = re.compile(r'(?P<string>"(?:[^"\\]|\\.)*+")|NaN|-?Infinity')
_SPACE: Final = " \t\r\n" + BYTE_ORDER_MARK
"""Files that were joined have a byte order mark in the middle."""
_ONE_A_LINE: Final = "each line must be one JSON object"
_AS_LINES: Final = "correct it, or pass only --input lines to store each line as it is"


class _Parsed(NamedTuple):
    """The record of a line, and the partition that the line gives it."""

    record: RecordData
    partition: int | None = None


def read_json_rows(source: Source, options: ReadOptions, notify: Notify) -> Iterator[Block]:
    """Yield a record for each line. Its value is the text of the line, so no number changes."""
    return _blocks(source, options, _RowParser(source, options, notify).parse)


def read_json_records(source: Source, options: ReadOptions) -> Iterator[Block]:
    """Yield the records that ``consume`` has printed. Only the value is required."""
    return _blocks(source, options, lambda line, _: _printed_record(line, options.repartition))


def _blocks(
    source: Source, options: ReadOptions, parse: Callable[[str, int], _Parsed]
) -> Iterator[Block]:
    """Yield a record for each line that is not empty, or a bad row if ``parse`` raises."""
    if head_text(source, options.encoding).lstrip(_SPACE).startswith("["):
        # Before the line is read, because an array of all rows may exceed the limit of a line.
        raise InvalidArgument(f"line 1: {_ONE_A_LINE}, as `jq -c '.[]'` prints them for an array")
    first = 1
    for lines in text_lines(source, options.encoding):
        yield _block(lines, first, options.encoding, parse)
        first += len(lines)


def _block(
    lines: list[str], first: int, encoding: str | None, parse: Callable[[str, int], _Parsed]
) -> Block:
    """``lines`` have their line ends, and the first one has the number ``first``."""
    numbers: list[int] = []
    parsed: list[_Parsed] = []
    bad_rows: list[BadRow] = []
    for number, line in enumerate(lines, first):
        text = line.strip(_SPACE)
        if not text:
            continue
        if has_bad_bytes(text):
            reason = str(not_text(f"line {number}", encoding))
            bad_rows.append(BadRow(number, reason, line, is_cut_off(line)))
            continue
        try:
            parsed.append(parse(text, number))
            numbers.append(number)
        except (InvalidArgument, ValueError, RecursionError) as error:
            bad_rows.append(BadRow(number, _reason(number, error), line, is_cut_off(line)))
    partitions = [entry.partition for entry in parsed]
    return Block(
        numbers,
        [entry.record for entry in parsed],
        partitions if any(entry is not None for entry in partitions) else None,
        bad_rows=bad_rows,
        text_of=lambda position: lines[numbers[position] - first],
    )


def _reason(number: int, error: Exception) -> str:
    """Return what the user is told about line ``number``, whose parser has raised ``error``."""
    if isinstance(error, json.JSONDecodeError):
        return (
            f"line {number} is not JSON ({error.msg}: column {error.colno}): {_ONE_A_LINE}, so "
            "correct it, or join objects of several lines with `jq -c .`"
        )
    if isinstance(error, RecursionError):
        return f"line {number} is nested too deeply: {_AS_LINES}"
    if isinstance(error, UnicodeError):
        return f"line {number} has text that is not valid Unicode: correct it"
    return f"line {number}: {error}"


def _object(value: object) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise InvalidArgument(f"{_ONE_A_LINE}: {_AS_LINES}")
    return value


class _RowParser:
    """Makes records of the lines of one file, which may be any objects."""

    def __init__(self, source: Source, options: ReadOptions, notify: Notify) -> None:
        self._source = source
        self._options = options
        self._notify = notify
        self._event_times = EventTimes(options, self._time_cells, notify)
        # The NaN and Infinity of the present line. Python writes them, although JSON has none.
        self._constants: list[str] = []
        # Numbers stay text, because Python limits their digits. `append` returns None, so a
        # constant is decoded as null.
        self._decoder = json.JSONDecoder(
            parse_float=Number, parse_int=str, parse_constant=self._constants.append
        )

    def parse(self, line: str, number: int) -> _Parsed:
        self._constants.clear()
        row = _object(self._decoder.decode(line))
        key = time_ms = None
        if self._options.key_field is not None:
            key = key_of(text_at(row, self._options.key_field, "the object"))
        if self._options.time_field is not None:
            time_text = text_at(row, self._options.time_field, "the object")
            try:
                time_ms = self._event_times.time_ms(time_text, number)
            except RepeatedTime as error:
                if not self._source.is_pipe:
                    raise
                advice = "or pass a file, because the order of a pipe is not examined"
                raise InvalidArgument(f"{error}, {advice}") from None
        if self._constants:
            for constant in dict.fromkeys(self._constants):
                self._notify(f"JSON has no {constant}, so it becomes null")
            # Strings are matched too, so that these words stay as they are inside them.
            line = _STRING_OR_CONSTANT.sub(lambda found: found["string"] or "null", line)
        return _Parsed(RecordData(line.encode(), key, timestamp=time_ms))

    def _time_cells(self) -> Iterator[TimeCell]:
        """Yield the times of all lines, in a second pass over the file.

        When the clocks go back, a local time occurs twice, and only the order of the rows shows
        which is meant. ``EventTimes`` calls this in the middle of the first pass. A pipe cannot
        be read twice, so it yields nothing.
        """
        if self._source.is_pipe:
            return
        options = self._options
        decode = json.JSONDecoder(parse_float=Number, parse_int=Number).decode
        with self._source.extra_pass():
            lines = text_lines(self._source, options.encoding)
            for number, line in enumerate(chain.from_iterable(lines), 1):
                try:
                    row = decode(line.strip(_SPACE))
                    time = text_at(row, options.time_field, "the object")
                    key = options.key_field and text_at(row, options.key_field, "the object")
                except (InvalidArgument, ValueError, RecursionError):
                    continue  # the other pass reports it
                if isinstance(time, str):
                    yield TimeCell(number, time, key)


def _printed_record(line: str, repartition: bool) -> _Parsed:
    """Return the record that ``consume`` has printed as ``line``."""
    members = _object(json.loads(line))
    has_value = "value" in members or "value" + _BASE64 in members
    if not (has_value and members.keys() <= _RECORD_MEMBERS):
        raise InvalidArgument(
            "this is not a record as `consume --output json` prints it: pass --input jsonl to "
            "store each line as a value"
        )
    # The copy gets a new time of the append, so the old one serves as its event time.
    time_ms = _integer(members, "event_time_ms")
    if time_ms is None:
        time_ms = _integer(members, "timestamp_ms")
    if time_ms is not None and "offset" in members:  # it was stored, and is not a new one
        time_ms = known_ms(time_ms)
    value, key = _optional_bytes(members, "value"), _optional_bytes(members, "key")
    record = RecordData(value, key, _headers(members), timestamp=time_ms)
    return _Parsed(record, None if repartition else _integer(members, "partition"))


def _integer(members: dict[str, Any], name: str) -> int | None:
    value = members.get(name)
    if value is not None and type(value) is not int:
        raise InvalidArgument(f"{name!r} must be an integer, not {shown(json.dumps(value))}")
    return value


def _optional_bytes(members: dict[str, Any], name: str) -> bytes | None:
    """Return the member ``name`` or its form in Base64. None if both are absent or null."""
    given = [form for form in (name, name + _BASE64) if members.get(form) is not None]
    if len(given) > 1:
        raise InvalidArgument(f"a record must have {name!r} or {name + _BASE64!r}, not both")
    return _bytes(given[0], members[given[0]]) if given else None


def _headers(members: dict[str, Any]) -> dict[str, bytes]:
    """Return the headers of a printed record.

    In ``headers``, the name of a binary one ends in ``_base64``. If the name of a header itself
    ends like that, ``consume`` prints all of them once more in ``headers_base64``, with true names.
    """
    readable = _optional_object(members, "headers")
    exact = _optional_object(members, "headers" + _BASE64)
    if exact:
        for name in readable:
            if name not in exact and name.removesuffix(_BASE64) not in exact:
                raise InvalidArgument(
                    f"'headers_base64' must have all headers: add {shown(name)} to it"
                )
        return {name: _bytes(name + _BASE64, text) for name, text in exact.items()}
    headers = {}
    for printed_name, text in readable.items():
        name = printed_name.removesuffix(_BASE64)
        if name in headers:
            raise InvalidArgument(f"the header {shown(name)} occurs twice: remove one")
        headers[name] = _bytes(printed_name, text)
    return headers


def _optional_object(members: dict[str, Any], name: str) -> dict[str, Any]:
    value = members.get(name) or {}
    if not isinstance(value, dict):
        raise InvalidArgument(f"{name!r} must be an object")
    return value


def _bytes(name: str, text: object) -> bytes:
    """Return the bytes of the member ``name``, whose ending tells whether ``text`` is Base64."""
    if not isinstance(text, str):
        raise InvalidArgument(f"{shown(name)} must be a string, not {shown(json.dumps(text))}")
    if not name.endswith(_BASE64):
        return text.encode()
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise InvalidArgument(f"{shown(name)} must be Base64, not {shown(text)}") from None
