"""Prints the output of commands: tables, JSON and errors."""

import io
import json
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from quorumlog.client.reports.documents import error_document


def take_any_text() -> None:
    """Let stdout print escapes for characters that its encoding does not have, as stderr does."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


def print_bytes(data: bytes) -> None:
    """Write all of ``data`` to stdout, and flush it."""
    out = sys.stdout.buffer
    rest = memoryview(data)
    while rest:
        # With PYTHONUNBUFFERED, a signal ends a write early.
        rest = rest[out.write(rest) :]
    out.flush()


def print_json(value: object) -> None:
    """Print a JSON document on one line of stdout."""
    text = json.dumps(value, ensure_ascii=False)
    try:
        text.encode(sys.stdout.encoding or "utf-8")
    except UnicodeEncodeError:
        text = json.dumps(value)
    print(text)


def print_error(message: str, reason: str, details: Mapping[str, Any], as_json: bool) -> None:
    """Print an error on one line of stderr, even if ``message`` has several."""
    line = " ".join(message.split())
    line = json.dumps(error_document(reason, line, details)) if as_json else f"quorumlog: {line}"
    print(line, file=sys.stderr)


def print_note(message: str, as_json: bool) -> None:
    """Print a remark on one line of stderr. On a terminal, it replaces the line of progress."""
    line = json.dumps({"note": message}) if as_json else f"quorumlog: note: {message}"
    print(("\r\033[K" if sys.stderr.isatty() else "") + line, file=sys.stderr)


def print_table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table, with lines and colours on a terminal, otherwise in plain columns."""
    cells = [["-" if cell is None else _printable(str(cell)) for cell in row] for row in rows]
    if sys.stdout.isatty():
        from rich.console import Console
        from rich.table import Table
        from rich.text import Text

        table = Table(*headers)
        for row in cells:
            # Without markup, because names can contain any text.
            table.add_row(*(Text(cell) for cell in row))
        Console().print(table)
        return
    widths = [max(map(len, column)) for column in zip(headers, *cells, strict=True)]
    for row in [list(headers), *cells]:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        print(line.rstrip())


def _printable(text: str) -> str:
    """Return ``text`` with escapes for control characters."""
    return text if text.isprintable() else text.encode("unicode_escape").decode("ascii")


def escaped(data: str | bytes, keep: str = "") -> str:
    """Return ``data`` as text that is safe on a terminal: with escapes for bytes that are not
    UTF-8, and for control characters except those in ``keep``."""
    text = data if isinstance(data, str) else data.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(character if character in keep else _printable(character) for character in text)


def local_time(time_ms: int) -> str:
    """Format ``time_ms``, in milliseconds since 1970, as local time with seconds."""
    return datetime.fromtimestamp(time_ms / 1000, UTC).astimezone().isoformat(" ", "seconds")


def plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def byte_size(count: int) -> str:
    """Format ``count`` bytes with a unit, in powers of 1024."""
    size = float(count)
    unit = "B"
    for larger in ("KiB", "MiB", "GiB", "TiB"):
        if size < 1024:
            break
        size, unit = size / 1024, larger
    return f"{size:.0f} {unit}" if unit == "B" or size >= 100 else f"{size:.1f} {unit}"
