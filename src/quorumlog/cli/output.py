"""Prints the output of commands: tables, JSON and errors."""

import codecs
import errno
import io
import json
import os
import re
import stat
import sys
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from quorumlog._base.quoting import escaped
from quorumlog.client.reports.documents import error_document

_MAX_PADDED_WIDTH: Final = 100
"""A longer cell does not widen its column, or one long name would be paid for in every row."""

_FIRST_PIPE_CHECK_S: Final = 0.00005
_PIPE_CHECK_S: Final = 0.02
"""No call waits for a pipe to become empty, so it is checked at growing intervals."""

_LINE_BREAK: Final = re.compile(r"[\t\r\n]\s*")

_BYTES_OR_ESCAPES: Final = "quorumlog.bytes_or_escapes"
_SAFE_HANDLERS: Final[Mapping[str | None, str]] = {
    "strict": "backslashreplace",
    "surrogatepass": "backslashreplace",
    "surrogateescape": _BYTES_OR_ESCAPES,  # Python's choice in the C locale
}
"""For each error handler of a stream that can raise, one that cannot."""


def take_any_text() -> None:
    """Let stdout and stderr print escapes for characters that their encoding does not have."""
    codecs.register_error(_BYTES_OR_ESCAPES, _bytes_or_escapes)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.errors in _SAFE_HANDLERS:
            stream.reconfigure(errors=_SAFE_HANDLERS[stream.errors])


def _bytes_or_escapes(error: UnicodeError) -> tuple[bytes, int]:
    """Replace characters as ``surrogateescape`` does, or else with escapes. So a path from the
    arguments is printed with the bytes that it had."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    replacements = (
        each.encode(
            "ascii", "surrogateescape" if "\udc80" <= each <= "\udcff" else "backslashreplace"
        )
        for each in error.object[error.start : error.end]
    )
    return b"".join(replacements), error.end


def print_bytes(data: bytes) -> None:
    """Write all of ``data`` to stdout, and flush it."""
    out = sys.stdout.buffer
    rest = memoryview(data)
    while rest:
        # With PYTHONUNBUFFERED, a signal ends a write early.
        rest = rest[out.write(rest) :]
    out.flush()


def hand_over(data: bytes) -> None:
    """Write ``data`` to stdout, and return when the reader of a pipe has taken all of it.

    A reader such as ``head`` takes all that a pipe has, and drops what it does not need. So the
    last line is written only when the pipe is empty: a reader that comes back for it has used the
    earlier ones.

    Raises:
        BrokenPipeError: the reader has exited before that.
    """
    if sys.platform == "win32" or not stat.S_ISFIFO(_stdout_mode()):
        print_bytes(data)
        return
    last_at = data.rfind(b"\n", 0, -1) + 1 if data.endswith(b"\n") else len(data) - 1
    for part in (data[:last_at], data[last_at:]):
        print_bytes(part)
        _wait_until_read(sys.stdout.fileno())


def sync_stdout() -> None:
    """Make the output durable if it is a file, so that no commit outlives its records."""
    if stat.S_ISREG(_stdout_mode()):
        os.fsync(sys.stdout.fileno())


def _stdout_mode() -> int:
    try:
        return os.fstat(sys.stdout.fileno()).st_mode
    except io.UnsupportedOperation:  # a program that runs the command has replaced the stream
        return 0


def _wait_until_read(pipe: int) -> None:
    """Only Linux tells the writer how much a pipe holds. Other systems report an empty one."""
    import fcntl  # not at the top: Windows has no such modules
    import select
    import termios

    closing = select.poll()
    closing.register(pipe, select.POLLERR)
    delay_s = _FIRST_PIPE_CHECK_S
    while True:
        is_closed = bool(closing.poll(0))  # first, because a reader may take the rest and exit
        if not any(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))):
            return
        if is_closed:
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
        time.sleep(delay_s)
        delay_s = min(2 * delay_s, _PIPE_CHECK_S)


def print_line(text: str) -> None:
    """Print a line that contains names or messages from the cluster. They cannot begin another
    line, or control the terminal."""
    print(escaped(text))


def print_json(value: object) -> None:
    """Print a JSON document on one line of stdout. JSON must be UTF-8, so with another encoding of
    stdout, all characters beyond ASCII are escaped."""
    is_utf_8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"
    print(escaped_json(json.dumps(value, ensure_ascii=not is_utf_8)))


def escaped_json(text: str) -> str:
    """Return the same JSON with escapes for the control and invisible characters that JSON allows
    in its strings. ``text`` may have a document on each line."""
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each == "\n" else json.dumps(each)[1:-1] for each in text
    )


def print_error(message: str, reason: str, details: Mapping[str, Any], as_json: bool) -> None:
    """Print an error on one line of stderr, even if ``message`` has several."""
    # Other spaces stay, because they may be part of a name in a suggested command.
    line = " ".join(filter(None, (part.strip(" ") for part in _LINE_BREAK.split(message))))
    line = json.dumps(error_document(reason, line, details)) if as_json else f"quorumlog: {line}"
    print(escaped(line), file=sys.stderr)


def print_note(message: str, as_json: bool) -> None:
    """Print a remark on one line of stderr. On a terminal, it replaces the line of progress."""
    line = json.dumps({"note": message}) if as_json else f"quorumlog: note: {message}"
    print(("\r\033[K" if sys.stderr.isatty() else "") + escaped(line), file=sys.stderr)


def print_table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table, with lines and colours on a terminal, otherwise in plain columns."""
    headers = [escaped(header) for header in headers]
    cells = [["-" if cell is None else escaped(str(cell)) for cell in row] for row in rows]
    if sys.stdout.isatty():
        from rich.console import Console
        from rich.table import Column, Table
        from rich.text import Text

        # Without markup, because names can contain any text.
        table = Table(*(Column(Text(header)) for header in headers))
        for row in cells:
            table.add_row(*(Text(cell) for cell in row))
        Console().print(table)
        return
    widths = [
        max((len(cell) for cell in column if len(cell) <= _MAX_PADDED_WIDTH), default=0)
        for column in zip(headers, *cells, strict=True)
    ]
    for row in [headers, *cells]:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        print(line.rstrip())


def local_time(time_ms: int) -> str:
    """Format ``time_ms``, in milliseconds since 1970, as local time with seconds."""
    return datetime.fromtimestamp(time_ms / 1000, UTC).astimezone().isoformat(" ", "seconds")


def time_ago(time_ms: int | None) -> str:
    """Format how long ago ``time_ms`` was, as one word. 0 means never, and None unknown."""
    if not time_ms:
        return "?" if time_ms is None else "never"
    age_s = max(int(datetime.now(UTC).timestamp() - time_ms / 1000), 0)
    for unit, unit_s in (("d", 86_400), ("h", 3600), ("m", 60)):
        if age_s >= 2 * unit_s:
            return f"{age_s // unit_s}{unit}"
    return f"{age_s}s"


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
