"""Reads the key index of releases 0.2 to 0.6, a SQLite file, while its successor is built.

The log has all that is in this file, with one exception. A record that was appended without a
version has got one from the index, which counted the records of its key. If the first of those are
deleted by now, counting again gives lower versions than programs have seen. So the build looks
these versions up here, and then removes the file. Nothing writes to it.

The table ``covered`` has the last batch whose records are in the file. The table ``entries`` has a
row for each record with a key: ``key``, ``version`` and ``place``. The bits of ``place`` are:

    17 and up   the offset
    16          whether the record is a tombstone
    0 to 15     the low half of the CRC-32C of key, version and the bits above
"""

import os
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import StorageError
from quorumlog.log.key_index.store import NOTHING_COVERED, Covered
from quorumlog.types import Index

_log = get_logger(__name__)

_CHECK_BITS: Final = 16
_CHECK_MASK: Final = (1 << _CHECK_BITS) - 1
_OFFSET_SHIFT: Final = _CHECK_BITS + 1

_PRIMARY_CODE_MASK: Final = 0xFF
_OF_THE_SURROUNDINGS: Final = frozenset(
    {
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_LOCKED,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_PROTOCOL,
        sqlite3.SQLITE_READONLY,
    }
)
"""The primary result codes that say nothing about the contents of the file."""


class SqliteIndex:
    """The file at ``path``, for one thread at a time. A corrupt file knows nothing. If the file
    cannot be read for another reason, a query raises StorageError."""

    def __init__(self, path: str, remove: Callable[[], None]) -> None:
        self._remove = remove
        self._path = path
        self._connection: sqlite3.Connection | None = None
        self._is_corrupt = False

    def covered(self) -> Covered:
        row = self._first_row("SELECT last_index, identity FROM covered")
        return NOTHING_COVERED if row is None else Covered(Index(row[0]), row[1])

    def version_at(self, key: bytes, offset: int, counted: int) -> int:
        """The version of the record of ``key`` at ``offset``. It is at least ``counted``, which is
        also the result for a record that the file lacks."""
        row = self._first_row(
            "SELECT version, place FROM entries WHERE key = ? AND version >= ? AND place >= ? "
            "ORDER BY version LIMIT 1",
            key,
            counted,
            offset << _OFFSET_SHIFT,
        )
        if row is None:
            return counted
        version: int = row[0]
        place: int = row[1]
        check = crc32c(b"%d %d " % (version, place >> _CHECK_BITS) + key)
        if check & _CHECK_MASK != place & _CHECK_MASK:
            self._note_corruption("the entry of a key has a wrong check value")
            return counted
        return version if place >> _OFFSET_SHIFT == offset else counted

    def disconnect(self) -> None:
        """Close the file until the next query, so that it needs no descriptors, and the child of a
        fork inherits no connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def remove(self) -> None:
        """Delete the file. Raises OSError."""
        self._remove()

    def _first_row(self, query: str, *parameters: bytes | int) -> Any:
        if self._is_corrupt:
            return None
        try:
            self._connection = self._connection or self._connect()
            return self._connection.execute(query, parameters).fetchone()
        except sqlite3.Error as error:
            code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
            # A read error counts as corruption: a bad disk block would stop the build for good.
            is_bad_block = code == sqlite3.SQLITE_IOERR_READ
            if code & _PRIMARY_CODE_MASK in _OF_THE_SURROUNDINGS and not is_bad_block:
                raise StorageError(f"the key index {self._path} cannot be used: {error}") from error
            self._note_corruption(str(error))
            return None

    def _connect(self) -> sqlite3.Connection:
        # After a crash, the newest rows are in the write-ahead log, which `immutable` would ignore.
        # Otherwise `mode=ro` would create one.
        option = "mode=ro" if os.path.exists(f"{self._path}-wal") else "mode=ro&immutable=1"
        uri = f"{Path(self._path).absolute().as_uri()}?{option}"
        return sqlite3.connect(uri, uri=True, check_same_thread=False)

    def _note_corruption(self, cause: str) -> None:
        self._is_corrupt = True
        _log.warning("key_index_discarded", error=f"{self._path}: {cause}")
