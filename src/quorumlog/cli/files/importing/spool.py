"""Keeps what the check of an import has read until it is needed, in a temporary file."""

import marshal
import os
import zlib
from collections.abc import Iterator
from typing import IO, Any, NamedTuple


class _Extent(NamedTuple):
    position: int
    size_bytes: int


class Spool:
    """A list on disk, whose items are made of lists, tuples, bytes, strings and numbers.

    Several spools can share one file, so that an import of thousands of files needs only one
    descriptor. Items are compressed, because rows as JSON are many times larger than as Parquet.
    """

    def __init__(self, file: IO[bytes]) -> None:
        """``file`` must have no buffer, or closing it on a full disk would raise another error."""
        self._file = file
        self._extents: list[_Extent] = []

    def append(self, item: Any) -> None:
        data = zlib.compress(marshal.dumps(item), level=1)
        position = self._file.seek(0, os.SEEK_END)
        try:
            written = 0
            while written < len(data):
                written += self._file.write(data[written:])
        except OSError as error:
            raise OSError(
                error.errno,
                f"the checked records cannot be kept in a temporary file ({error.strerror}): set "
                "TMPDIR to a directory with more room",
            ) from error
        self._extents.append(_Extent(position, len(data)))

    def __iter__(self) -> Iterator[Any]:
        for extent in self._extents:
            self._file.seek(extent.position)
            data = zlib.decompress(self._file.read(extent.size_bytes))
            yield marshal.loads(data)  # this process has written it
