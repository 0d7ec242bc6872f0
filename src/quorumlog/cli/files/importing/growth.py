"""Keeps the half-written last line of a growing file out of an import, until it has its end.

The bytes alone cannot always show it: ``7,12`` without a newline is the end of a finished CSV file,
or the first half of ``7,1234``. So a last line without its end waits in these cases:

1. It is a bad row, such as half of a JSON object.
2. It is CSV or plain text, and a program has the file open for writing.
3. It is CSV or plain text, and the file ended with a newline at its last import.

A file that no program has open, and that has not changed for an hour, is finished. Its last line is
then a row like any other.

An *import* is ``quorumlog produce`` with a file, and a repeated one continues after the imported
rows. The command creates a :class:`LastLine` before it reads the file. For CSV and plain text it
calls ``wait_if_growing``, and it passes all that it reads through ``without_half_row``. A *bad row*
is one that cannot become a record.
"""

import os
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from quorumlog.cli.files.rows import BadRow, Block, Notify
from quorumlog.cli.files.source import READ_BYTES, Source

FINISHED_AFTER_S: Final = 3600


class LastLine:
    """The end of an uncompressed text file, as it is now. What is written later is not read.

    Attributes:
        is_whole: whether the last line that is imported has its end.
        is_waiting: whether a line after that one is left for the next import.
    """

    def __init__(self, source: Source, encoding: str, notify: Notify) -> None:
        self._source = source
        self._notify = notify
        status = source.status()
        self._size_bytes = status.st_size
        self._line_ends = tuple(_encoded(end, encoding) for end in "\n\r")
        # A line end has at most four bytes, in UTF-32.
        self.is_whole = source.bytes_before(self._size_bytes, 4).endswith(self._line_ends)
        self.is_waiting = False
        self._has_writer = not self.is_whole and _has_writer(source.path)
        self._may_grow = self._has_writer or time.time() - status.st_mtime < FINISHED_AFTER_S
        if self._size_bytes:  # the files in /proc have content, but no size
            source.end_at(self._size_bytes)

    def wait_if_growing(self, was_whole: bool) -> None:
        """Cases 2 and 3. ``was_whole``: the file ended with a newline at its last import."""
        if self.is_whole or not (self._has_writer or (was_whole and self._may_grow)):
            return
        self._source.end_at(self._start_of_last_line())
        self.is_whole = self.is_waiting = True
        self._notify(
            "the last line has no end yet, so it waits for the next import: if it is complete, "
            "add a newline and run the command again"
        )

    def without_half_row(self, blocks: Iterator[Block]) -> Iterator[Block]:
        """Case 1: yield ``blocks`` without the bad row in which the file ends."""
        for block in blocks:
            last = block.bad_rows[-1] if block.bad_rows else None
            if last is None or not self._is_half_written(last):
                yield block
            else:
                self.is_whole = self.is_waiting = True
                self._notify(
                    f"line {last.number} has no end yet, so it waits for the next import; if the "
                    f"file is complete: {last.reason}"
                )
                yield block._replace(bad_rows=block.bad_rows[:-1])

    def _is_half_written(self, row: BadRow) -> bool:
        if not (row.is_cut_off and self._may_grow):
            return False
        # Several lines are more likely a quote that was never closed, and many rows after it.
        return self._has_writer or "\n" not in row.text

    def _start_of_last_line(self) -> int:
        end = self._size_bytes
        while end:
            data = self._source.bytes_before(end, READ_BYTES)
            end -= len(data)
            for line_end in self._line_ends:
                if line_end in data:
                    return end + data.rindex(line_end) + len(line_end)
        return 0


def _encoded(character: str, encoding: str) -> bytes:
    """Return ``character`` without the byte order mark that some encodings begin with."""
    return character.encode(encoding).removeprefix("".encode(encoding))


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
