"""The file of ``--store-rejects``: bad rows as the input has them, to be corrected and imported.

A *bad row* is a row of the input of ``quorumlog produce`` that cannot become a record. The command
writes these rows here before it appends the first record (``cli/records/set_aside.py``).
"""

import os
from collections.abc import Callable, Iterable, Iterator

from quorumlog.cli.files.rows import BadRow
from quorumlog.errors import InvalidArgument


def bytes_of(row: BadRow) -> bytes:
    """Return the row with a line end, in UTF-8 except for bytes that were not text."""
    text = row.text if row.text.endswith(("\n", "\r")) else row.text + "\n"
    try:
        return text.encode(errors="surrogateescape")
    except UnicodeEncodeError:
        return text.encode(errors="backslashreplace")


class RejectsFile:
    """The file at ``path``. It is only appended to, because the user may have corrected rows in it.

    Attributes:
        exists: the file existed and was not empty when this object was created.
    """

    def __init__(self, path: str, header: str) -> None:
        """``header`` is the text before the first row, such as the names of CSV columns, or empty.
        Raises InvalidArgument if the file exists and begins with another header."""
        self._path = path
        self._header = header.encode()
        self.exists = os.path.exists(path) and os.path.getsize(path) > 0
        if self.exists:
            with open(path, "rb") as file:
                start = file.read(len(self._header))
            if start.rstrip(b"\r\n") != self._header.rstrip(b"\r\n"):
                raise InvalidArgument(
                    f"{path} exists and has other columns: pass another name to --store-rejects"
                )

    def add(self, rows: Callable[[], Iterator[BadRow]]) -> None:
        """Append ``rows()``, durably. Each call of ``rows`` must yield the same rows again, so that
        they need not be in memory together.

        A command that was killed after this step, and before it stored any progress, has left the
        same rows at the end of the file. They are not written twice.
        """
        size_bytes = sum(len(bytes_of(row)) for row in rows())
        if self.exists and self._ends_with(map(bytes_of, rows()), size_bytes):
            return
        lacks_newline = self.exists and not self._ends_with([b"\n"], 1)
        with open(self._path, "ab") as file:
            if not self.exists:
                file.write(self._header)
            if lacks_newline:
                file.write(b"\n")
            file.writelines(map(bytes_of, rows()))
            file.flush()
            if os.path.isfile(self._path):  # not /dev/null
                os.fsync(file.fileno())

    def _ends_with(self, pieces: Iterable[bytes], size_bytes: int) -> bool:
        if os.path.getsize(self._path) < size_bytes:
            return False
        with open(self._path, "rb") as file:
            file.seek(-size_bytes, os.SEEK_END)
            return all(file.read(len(piece)) == piece for piece in pieces)
