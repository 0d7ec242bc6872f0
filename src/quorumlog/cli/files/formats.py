"""Chooses the reader for a file of ``quorumlog produce``.

:func:`format_of` decides from the options, the name and the *head* of the file, which is its
first bytes. :func:`read` then starts the reader of that format. ``lines`` makes a record of each
line. ``csv``, ``jsonl`` and ``parquet`` have *rows*, whose fields become a JSON object.
``json`` has whole records, as ``consume --output json`` prints them.
"""

import re
from collections.abc import Iterator
from importlib.util import find_spec
from typing import Final

from quorumlog.cli.files.csv.reader import read_csv
from quorumlog.cli.files.json_lines import read_json_records, read_json_rows
from quorumlog.cli.files.lines import read_lines
from quorumlog.cli.files.rows import Block, Notify, ReadOptions
from quorumlog.cli.files.source import Source
from quorumlog.cli.files.text import UTF_16_ADVICE, head_text, is_binary
from quorumlog.errors import ConfigError, InvalidArgument

_SUFFIXES: Final = {
    ".csv": "csv",
    ".tsv": "csv",
    ".json": "jsonl",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
}
_PARQUET: Final = re.compile(rb"PAR1[\x00-\x08\x15-\x1f]")
"""The magic number, and a byte of Thrift with which no line of text would continue."""
_RECORD: Final = re.compile(
    r'\{"topic": ?"[^"]*", ?"partition": ?\d+, ?"offset": ?\d+, ?"timestamp_ms"'
)
"""The start of a line of ``consume --output json``."""


def is_parquet(source: Source) -> bool:
    return _PARQUET.match(source.head) is not None


def format_of(source: Source, options: ReadOptions, hint: Notify | None) -> str:
    """Return the value of ``--input`` that applies. Raises InvalidArgument for a binary file.

    Scripts rely on ``quorumlog produce`` to append the lines of plain text, whatever the file is
    called. So text is read as rows only if an option asks for rows, or if it is
    compressed. Otherwise ``hint`` tells the user how to import it.
    """
    if options.format is not None:
        return options.format
    if is_parquet(source):
        return "parquet"
    text = head_text(source, options.encoding)
    if is_binary(text.encode(errors="replace")):
        raise InvalidArgument(
            "the input is binary, or needs --encoding: pass its format with --input, or --input "
            f"lines to split its bytes at each newline; if it is UTF-16, also {UTF_16_ADVICE}"
        )
    # A separator of keys applies only to lines, so with one the input is never taken for rows.
    if options.key_sep is not None:
        return "lines"
    text = text.lstrip(" \t\r\n")
    # The format that the first line or the name of the file suggests, if any.
    evident = "json" if _RECORD.match(text) else _SUFFIXES.get(source.suffix)
    has_options = options != ReadOptions()
    if evident and (has_options or source.compression):
        return evident
    if has_options and text[:1] in "{[":
        return "jsonl"
    if has_options and options == ReadOptions(encoding=options.encoding):
        raise InvalidArgument(
            "--encoding does not tell whether the first line is a record or a header: "
            "also pass --input lines or --input csv"
        )
    if has_options:
        return "csv"
    if evident and hint:
        hint(f"each line is appended as it is: to import the file, pass --input {evident}")
    return "lines"


def read(source: Source, format: str, options: ReadOptions, notify: Notify) -> Iterator[Block]:
    """Return the records of ``source`` from its start. CSV and Parquet need a stored source: a
    file, or a pipe that ``Source.store`` has copied to one."""
    if format == "lines":
        return read_lines(source, options)
    if format == "json":
        return read_json_records(source, options)
    if format == "jsonl":
        return read_json_rows(source, options, notify)
    if format == "csv":
        return read_csv(source, options, notify)
    require_parquet()
    # Imported here, because pyarrow is optional.
    from quorumlog.cli.files.parquet.reader import read_parquet

    return read_parquet(source, options, notify)


def require_parquet() -> None:
    """Raise ConfigError unless pyarrow is installed."""
    if find_spec("pyarrow") is None:
        raise ConfigError("Parquet needs pyarrow: run `pip install 'quorumlog[arrow]'`")
