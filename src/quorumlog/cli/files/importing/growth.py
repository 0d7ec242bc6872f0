"""Keeps the last line of a file that is cut off, or still being written, out of the topic.

The bytes alone cannot always show it: ``7,12`` without a newline is the end of a finished CSV file,
or the first half of ``7,1234``. A last line without a newline is *closed* if it shows that it is
complete: it is a JSON object or array, or it is CSV and ends with a quoted cell. Such a line is
imported. For any other one:

1. ``--last-line`` decides.
2. Otherwise it *waits* for the next import, if a program has the file open for writing, and the
   command stores its progress.
3. Otherwise it is *in doubt*, and the command refuses to append it.

The command creates a :class:`LastLine` before it reads the file, and passes all that it reads
through ``without_half_row``.
"""

import json
import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from quorumlog._base.text import BYTE_ORDER_MARK
from quorumlog.cli.files.rows import BadRow, Block, Notify, ReadOptions
from quorumlog.cli.files.source import READ_BYTES, Source
from quorumlog.errors import InvalidArgument
from quorumlog.types import MAX_CONFIGURED_RECORD_BYTES

_NO_CONTENT: Final = BYTE_ORDER_MARK + "\x1a"
"""A byte order mark, and the Ctrl-Z with which ``copy`` ends a file."""


class LastLine:
    """The end of a stored, uncompressed text file, as it is now. What is written later is not read.

    Attributes:
        is_whole: whether the last line that is read has its end.
        is_waiting: whether a line after that one is left for the next import.
        is_in_doubt: whether the last record may be half of a line.
    """

    def __init__(
        self,
        source: Source,
        format: str,
        options: ReadOptions,
        choice: str | None,
        notify: Notify,
        *,
        resumes: bool,
    ) -> None:
        """``choice`` is the value of ``--last-line``."""
        self._source = source
        self._notify = notify
        self._size_bytes = source.status().st_size
        self._encoding = options.encoding or "utf-8"
        self._line_ends = self._encoded_line_ends()
        # A line end has at most four bytes, in UTF-32.
        self.is_whole = source.bytes_before(self._size_bytes, 4).endswith(self._line_ends)
        self.is_waiting = self.is_in_doubt = False
        self._has_writer = not self.is_whole and _has_writer(source.path)
        self._may_wait = choice == "skip" or (choice is None and resumes and self._has_writer)
        if self._size_bytes:  # the files in /proc have content, but no size
            source.end_at(self._size_bytes)
        # In the other formats, half a line is a bad row.
        if self.is_whole or choice == "import" or format not in ("csv", "lines"):
            return
        start = self._start_of_last_line()
        if self._is_closed(start, format, options):
            return
        if self._may_wait:
            source.end_at(start)
            self.is_whole = self.is_waiting = True
            notify(
                "the last line has no end yet, so it waits for the next import: if it is complete, "
                "add a newline or pass --last-line import"
            )
        else:
            self.is_in_doubt = True

    def without_half_row(self, blocks: Iterator[Block]) -> Iterator[Block]:
        """Yield ``blocks`` without the bad row in which the file ends, if that may wait."""
        for block in blocks:
            last = block.bad_rows[-1] if block.bad_rows else None
            if last is None or not last.is_cut_off:
                yield block
                continue
            self.is_in_doubt = False  # the line gives no record
            bad_rows = list(block.bad_rows[:-1])
            if not self._is_half_written(last):
                bad_rows.append(last)
            elif self._may_wait:
                self.is_whole = self.is_waiting = True
                self._notify(
                    f"line {last.number} has no end yet, so it waits for the next import; if the "
                    f"file is complete: {last.reason}"
                )
            else:
                cause = "the file ends within this line: if it is growing, pass --last-line skip"
                bad_rows.append(last._replace(reason=f"{last.reason}; {cause}"))
            yield block._replace(bad_rows=bad_rows)

    def _is_half_written(self, row: BadRow) -> bool:
        # Several lines are more likely a quote that was never closed, and many rows after it.
        return self._has_writer or "\n" not in row.text

    def _is_closed(self, start: int, format: str, options: ReadOptions) -> bool:
        """Whether the last line, which begins at ``start``, is complete or has no content."""
        size_bytes = self._size_bytes - start
        if size_bytes > MAX_CONFIGURED_RECORD_BYTES:
            return False
        data = self._source.bytes_before(self._size_bytes, size_bytes)
        line = self._text_of(data).strip(_NO_CONTENT)
        if format == "csv":
            return not line.strip() or _ends_with_quoted_cell(line, options)
        if options.key_sep is not None:
            line = line.partition(options.key_sep)[2] or line
        return not line or _is_json_container(line)

    def _text_of(self, data: bytes) -> str:
        """Decode bytes from the middle of the file."""
        # UTF-16 and UTF-32 take their byte order from the first bytes, which are no text.
        start = self._source.head[: len("".encode(self._encoding))]
        if start.decode(self._encoding, "replace"):
            start = b""
        return (start + data).decode(self._encoding, "replace")

    def _encoded_line_ends(self) -> tuple[bytes, ...]:
        """Return LF and CR in the byte order of the file."""
        ends = []
        for end in "\n\r":
            data = end.encode(self._encoding).removeprefix("".encode(self._encoding))
            ends.append(data if self._text_of(data) == end else data[::-1])
        return tuple(ends)

    def _start_of_last_line(self) -> int:
        end = self._size_bytes
        while end:
            data = self._source.bytes_before(end, READ_BYTES)
            end -= len(data)
            for line_end in self._line_ends:
                if line_end in data:
                    return end + data.rindex(line_end) + len(line_end)
        return 0


def may_be_cut_off(label: str = "") -> InvalidArgument:
    """Return the error for a last line that is in doubt. ``label`` names the file."""
    return InvalidArgument(
        f"{label}the last line has no newline, so the file may be cut off or still be written: if "
        "it is complete, add a newline or pass --last-line import; to append only the other lines, "
        "pass --last-line skip"
    )


def _ends_with_quoted_cell(line: str, options: ReadOptions) -> bool:
    if options.quote == "":
        return False
    quote, separators = re.escape(options.quote or '"'), re.escape(options.separator or ",;\t|")
    cell = f"(?:^|[{separators}]){quote}(?:[^{quote}]|{quote}{quote})*+{quote}$"
    return re.search(cell, line) is not None


def _is_json_container(line: str) -> bool:
    try:
        return isinstance(json.loads(line), dict | list)
    except (ValueError, RecursionError):
        return False


def _has_writer(path: str | None) -> bool:
    """Whether a process has the file with this real path open for writing only.

    A process that reads too does not count: Python opens its temporary files like that, and keeps
    them open when they are complete. Only Linux shows open files, and only those of the same user.
    """
    for link in _open_files():
        with suppress(OSError):  # the process may have closed the file meanwhile
            if os.readlink(link) != path:
                continue
            # The permissions of the link are the mode in which the file is open.
            if os.lstat(link).st_mode & (stat.S_IRUSR | stat.S_IWUSR) == stat.S_IWUSR:
                return True
    return False


def _open_files() -> Iterator[str]:
    for process in filter(str.isdigit, _names_in("/proc")):
        for descriptor in _names_in(f"/proc/{process}/fd"):
            yield f"/proc/{process}/fd/{descriptor}"


def _names_in(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:
        return []
