"""The store of a key index in a SQLite file, as releases 0.2 to 0.6 have it.

It serves only while the index is converted (``conversion.py``), and is kept current meanwhile.
So its format must not change: those releases continue with it after a downgrade.

The file is written in WAL mode, and SQLite syncs it only at its checkpoints. After a power failure
it contains the transactions up to some point, and the rest comes from the log again.

==========  =====================================================================================
table       one row for each
==========  =====================================================================================
entries     record with a key: the key, its version, and its ``place``
record_ids  record with an id: the id and its offset
covered     store: the last batch of the log whose records are in it
deleted     entry that was deleted, while its record may still have to be erased in object storage
holes       range of offsets in which any record may have been deleted
==========  =====================================================================================

SQLite does not detect damaged values. So ``place`` is one number with a check value of 16 bits:

    bits 17 and up   the offset, so that places are ordered as offsets are
    bit 16           whether the record is a tombstone
    bits 0 to 15     the low half of the CRC-32C of key, version and the bits above
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from itertools import chain
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog.errors import DiskFull, StorageError
from quorumlog.log.key_index.store import (
    ALL_OFFSETS,
    NOTHING_COVERED,
    Changes,
    Covered,
    DamagedIndex,
    Entry,
    Found,
    Removals,
)
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.types import Index, Offset

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

FORMAT: Final = 1
"""An index of another format is rebuilt."""

_CACHE_KIB: Final = 8192

_NO_VERSION: Final = (1 << 63) - 1
"""Higher than any version. It is the largest integer of SQLite."""

_CHECK_BITS: Final = 16
_CHECK_MASK: Final = (1 << _CHECK_BITS) - 1
_OFFSET_SHIFT: Final = _CHECK_BITS + 1
"""``offset << _OFFSET_SHIFT`` is the lowest ``place`` of a record at that offset."""

_PRIMARY_CODE_MASK: Final = 0xFF
"""The low byte of an extended result code of SQLite is its primary result code."""

_ROWS_PER_STATEMENT: Final = (256, 16, 1)
"""Few sizes, so that the statements stay compiled. Older releases of SQLite allow 999 values."""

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

_NO_SPACE: Final = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)

_SCHEMA: Final = f"""
CREATE TABLE entries (
    key BLOB NOT NULL, version INTEGER NOT NULL, place INTEGER NOT NULL, PRIMARY KEY (key, version)
) WITHOUT ROWID;
CREATE TABLE record_ids (id BLOB PRIMARY KEY, offset INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE covered (last_index INTEGER NOT NULL, identity BLOB NOT NULL);
PRAGMA user_version = {FORMAT};
"""

_TABLES_OF_DELETIONS: Final = (
    "CREATE TABLE deleted (offset INTEGER PRIMARY KEY, last_index INTEGER NOT NULL)",
    "CREATE TABLE holes "
    "(start INTEGER NOT NULL, stop INTEGER NOT NULL, last_index INTEGER NOT NULL)",
)
"""They exist from the first write with ``Changes.tracks_deleted`` on. ``last_index`` is the last
batch of the write that added the row."""

_TRACKS_DELETED: Final = "SELECT 1 FROM sqlite_master WHERE name = 'deleted'"


class SqliteKeyStore:
    """A :class:`~quorumlog.log.key_index.store.KeyStore` in a SQLite file. That class documents the
    methods.

    One connection writes, and another one reads. So reads do not wait for a long transaction.
    """

    def __init__(self, path: str, before_use_of_path: Callable[[], None] = lambda: None) -> None:
        """Open the store in the file ``path``. It is created if it is missing or damaged, or has
        another format.

        Args:
            before_use_of_path: called before the file is opened or deleted. It may raise OSError.

        Raises:
            DamagedIndex, StorageError: it cannot be opened or created.
        """
        self._path = path
        self._before_use_of_path = before_use_of_path
        self._read_lock = Lock()
        self._write_lock = Lock()
        """A caller that needs both locks takes this one first."""
        self._connections: list[sqlite3.Connection] = []
        """Empty while the file is closed. The next call opens it again."""
        self._is_closed = False
        try:
            self._ensure_open()
        except DamagedIndex:
            self.clear()

    def _ensure_open(self) -> None:
        """Open the file, unless it is open. It may be disconnected, or ``clear`` has failed."""
        with self._write_lock, self._read_lock:
            if not self._connections:
                self._open()

    def _open(self) -> None:
        """The caller has both locks."""
        if self._is_closed:
            raise StorageError(f"the key index {self._path} is closed")
        try:
            self._connect(is_alone=False)
        except DiskFull:
            # A single connection needs no file for shared memory.
            self._connect(is_alone=True)

    def _connect(self, *, is_alone: bool) -> None:
        """Open the file, and create its tables if it is new. With ``is_alone``, one connection both
        reads and writes."""
        try:
            with self._errors():
                self._before_use_of_path()
                self._writer = self._new_connection("EXCLUSIVE" if is_alone else "NORMAL")
                self._reader = self._writer if is_alone else self._new_connection("NORMAL")
                stored_format = self._writer.execute("PRAGMA user_version").fetchone()[0]
                if stored_format not in (0, FORMAT):
                    raise sqlite3.DatabaseError(f"the format is {stored_format}, not {FORMAT}")
                if not stored_format:
                    self._writer.executescript(f"BEGIN; {_SCHEMA}; COMMIT")
        except BaseException:
            self._disconnect()
            raise

    def _new_connection(self, locking_mode: str) -> sqlite3.Connection:
        connection = sqlite3.connect(self._path, check_same_thread=False, isolation_level=None)
        self._connections.append(connection)
        connection.executescript(
            f"PRAGMA locking_mode = {locking_mode};"
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA fullfsync = ON;"
            f"PRAGMA cache_size = -{_CACHE_KIB}; PRAGMA temp_store = MEMORY"
        )
        return connection

    def _disconnect(self) -> None:
        while self._connections:
            with suppress(sqlite3.Error):
                self._connections.pop().close()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            if isinstance(error, OSError) and is_interruption(error):
                raise
            raise self._translated(error) from error

    def _translated(self, error: sqlite3.Error | OSError) -> DamagedIndex | StorageError:
        """The error to raise. After DamagedIndex the caller deletes the file and builds it again,
        so that is only for errors that concern its contents."""
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
        if code in _NO_SPACE:
            return DiskFull(f"the key index {self._path} cannot be written: the disk is full")
        # A read error counts as damage: a bad disk block stays so until the file is written again.
        is_intact = (
            code & _PRIMARY_CODE_MASK in _OF_THE_SURROUNDINGS and code != sqlite3.SQLITE_IOERR_READ
        )
        if is_intact or isinstance(error, OSError) or self._is_closed:
            return StorageError(f"the key index {self._path} cannot be used: {error}")
        return DamagedIndex(f"{self._path}: {error}")

    def _rows(self, query: str, *parameters: Any) -> list[Any]:
        """Run a query, and return all its rows. Opens the file if it is closed."""
        if not may_block():
            raise WouldBlock  # SQLite cannot tell whether it will need the disk
        # Not ``_errors``, which takes a quarter of the time of a query.
        try:
            while True:
                with self._read_lock:
                    if self._connections:
                        return self._reader.execute(query, parameters).fetchall()
                self._ensure_open()
        except sqlite3.Error as error:
            raise self._translated(error) from error

    def open(self, keys: "KeyRing | None") -> None:
        """The file is open already, and is not encrypted."""

    def is_crowded(self) -> bool:
        return False

    def needs_maintenance(self, now_s: float) -> bool:
        return False

    def maintain(self, now_s: float) -> None:
        """Each change is complete when it returns."""

    def flush(self) -> None:
        """Nothing is held back."""

    def covered(self) -> Covered:
        rows = self._rows("SELECT last_index, identity FROM covered")
        if not rows:
            return NOTHING_COVERED
        last_index, identity = rows[0]
        return Covered(Index(last_index), identity)

    def start_offset(self) -> int:
        return 0

    def end_offset(self) -> int:
        return 0  # only a pass through the whole file could tell

    def newest(self, key: bytes, start_offset: int) -> Entry | None:
        rows = self._rows(
            "SELECT version, place FROM entries WHERE key = ? AND place >= ? "
            "ORDER BY version DESC LIMIT 1",
            key,
            start_offset << _OFFSET_SHIFT,
        )
        return self._decoded(key, rows)[0] if rows else None

    def entries(
        self, key: bytes, start_offset: int, version: int, limit: int, *, reverse: bool
    ) -> list[Entry]:
        bound, order = ("<=", "DESC") if reverse else (">=", "ASC")
        rows = self._rows(
            f"SELECT version, place FROM entries WHERE key = ? AND version {bound} ? "
            f"AND place >= ? ORDER BY version {order} LIMIT ?",
            key,
            min(version, _NO_VERSION),
            start_offset << _OFFSET_SHIFT,
            limit,
        )
        return self._decoded(key, rows)

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        is_first = after is None or after < prefix
        # One search for each key, because a key can have a million versions.
        rows = self._rows(
            "WITH RECURSIVE found(key) AS ("
            f"  SELECT min(key) FROM entries WHERE key {'>=' if is_first else '>'} ?"
            "  UNION ALL"
            "  SELECT (SELECT min(key) FROM entries WHERE key > found.key) FROM found"
            "  WHERE found.key IS NOT NULL"
            ") SELECT key FROM found LIMIT ?",
            prefix if is_first else after,
            limit,
        )
        return [key for (key,) in rows if key is not None and key.startswith(prefix)]

    def offset_of(self, record_id: bytes) -> Offset | None:
        rows = self._rows("SELECT offset FROM record_ids WHERE id = ?", record_id)
        return Offset(rows[0][0]) if rows else None

    def with_label(self, label: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        return Found(offsets, None)

    def with_prefix(self, prefix: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        return Found(offsets, None)

    def with_key(self, key: bytes, offsets: range, limit: int, *, reverse: bool) -> Found:
        return Found(offsets, None)

    def count_label(self, label: bytes, start_offset: int) -> int:
        return len(ALL_OFFSETS)

    def count_key(self, key: bytes, start_offset: int) -> int:
        return len(ALL_OFFSETS)

    def unchecked(self) -> range:
        return range(0)

    def note_checked(self, through_index: int) -> None:
        """It has no labels at all."""

    def write(self, changes: Changes, covered: Covered) -> None:
        rows = [
            (key, entry.version, _place_of(key, entry.version, entry.offset, entry.is_tombstone))
            for key, entry in changes.entries
        ]
        newest = {key: entry.version for key, entry in changes.entries}
        with self._transaction() as writer:
            _for_rows(writer, "INSERT OR REPLACE INTO entries {}", rows)
            # When all records of a key were deleted, its versions begin again. Then older entries
            # with higher versions must go. SQLite calls the columns of VALUES column1 and column2.
            _for_rows(
                writer,
                "DELETE FROM entries WHERE (key, version) IN (SELECT key, version FROM ({}) "
                "CROSS JOIN entries ON key = column1 AND version > column2)",
                list(newest.items()),
            )
            # Before the deletion below, because it reads the entries that are deleted.
            if changes.tracks_deleted or changes.first_versions or changes.holes:
                _track_deleted(writer, changes, covered.last_index)
            if changes.first_versions:
                writer.executemany(
                    "DELETE FROM entries WHERE key = ? AND version < ?",
                    changes.first_versions.items(),
                )
            _for_rows(writer, "INSERT OR REPLACE INTO record_ids {}", changes.record_ids)
            writer.execute("DELETE FROM covered")
            writer.execute("INSERT INTO covered VALUES (?, ?)", covered)

    def forget_compacted(self, removals: Removals) -> None:
        ends = [
            (key, (offset + 1) << _OFFSET_SHIFT) for key, offset in removals.last_offsets.items()
        ]
        with self._transaction() as writer:
            # The limit of the version ends the search, because a key can have a million versions.
            writer.executemany(
                "DELETE FROM entries WHERE key = ?1 AND version < coalesce(("
                "  SELECT version FROM entries WHERE key = ?1 AND place >= ?2"
                "  ORDER BY version LIMIT 1"
                f"), {_NO_VERSION})",
                ends,
            )
            writer.executemany(
                "DELETE FROM record_ids WHERE id = ? AND offset = ?", removals.record_ids
            )

    def forget_before(self, start_offset: int) -> None:
        with self._transaction() as writer:
            writer.execute("DELETE FROM entries WHERE place < ?", (start_offset << _OFFSET_SHIFT,))
            writer.execute("DELETE FROM record_ids WHERE offset < ?", (start_offset,))

    def may_have_deleted(self, offsets: range) -> bool:
        # Without the table ``deleted``, the store cannot tell, so the answer is True.
        return not self._rows(_TRACKS_DELETED) or bool(
            self._rows(
                "SELECT 1 FROM deleted WHERE offset >= ?1 AND offset < ?2 UNION ALL "
                "SELECT 1 FROM holes WHERE stop > ?1 AND start < ?2 LIMIT 1",
                offsets.start,
                offsets.stop,
            )
        )

    def forget_deleted(self, before_index: int, *, with_holes: bool) -> None:
        if not self._rows(_TRACKS_DELETED):
            return
        with self._transaction() as writer:
            writer.execute("DELETE FROM deleted WHERE last_index < ?", (before_index,))
            if with_holes:
                writer.execute("DELETE FROM holes WHERE last_index < ?", (before_index,))

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """The writing connection in a transaction, which is committed unless the block raises."""
        with self._errors(), self._write_lock:
            if not self._connections:
                with self._read_lock:
                    self._open()
            writer = self._writer
            # A query must not see a transaction before its commit.
            with self._read_lock if writer is self._reader else nullcontext():
                writer.execute("BEGIN IMMEDIATE")
                try:
                    yield writer
                    writer.execute("COMMIT")
                except BaseException:
                    with suppress(sqlite3.Error):
                        writer.execute("ROLLBACK")
                    raise

    def clear(self) -> None:
        with self._write_lock, self._read_lock:
            self._disconnect()
            with self._errors():
                self._before_use_of_path()
                for suffix in ("", "-wal", "-shm"):
                    Path(self._path + suffix).unlink(missing_ok=True)
        self._ensure_open()

    @contextmanager
    def disconnected(self) -> Iterator[None]:
        """Close the file, and let all other calls wait. The first one after that opens it. This is
        for a fork, because a child process must not inherit a connection."""
        with self._write_lock, self._read_lock:
            self._disconnect()
            yield

    def disconnect_if_unused(self, then: Callable[[], None]) -> None:
        """Close the file until the next call, and call ``then``. Does nothing during a call.
        ``local/in_process/exclusive_files.py`` uses this to free file descriptors."""
        with ExitStack() as locks:
            for lock in (self._write_lock, self._read_lock):
                if not lock.acquire(blocking=False):
                    return
                locks.callback(lock.release)
            self._disconnect()
            then()

    def close(self) -> None:
        with self._write_lock, self._read_lock:
            self._is_closed = True
            self._disconnect()

    def _decoded(self, key: bytes, rows: Sequence[tuple[int, int]]) -> list[Entry]:
        """Decode rows of ``entries``. Raises DamagedIndex if a check value is wrong."""
        entries = []
        for version, place in rows:
            offset = place >> _OFFSET_SHIFT
            is_tombstone = place >> _CHECK_BITS & 1 == 1
            if _place_of(key, version, offset, is_tombstone) != place:
                raise DamagedIndex(f"{self._path}: the entry of a key has a wrong check value")
            # Takes half the time of the constructor.
            entries.append(tuple.__new__(Entry, (version, offset, is_tombstone)))
        return entries


def _track_deleted(writer: sqlite3.Connection, changes: Changes, last_index: Index) -> None:
    """Keep the offsets of the entries that ``changes`` is about to delete, if the store does so."""
    if not writer.execute(_TRACKS_DELETED).fetchall():
        if not changes.tracks_deleted:
            return
        for statement in _TABLES_OF_DELETIONS:
            writer.execute(statement)
        # Earlier batches may have deleted any record.
        writer.execute(
            "INSERT INTO holes SELECT ?, ?, last_index FROM covered",
            (ALL_OFFSETS.start, ALL_OFFSETS.stop),
        )
    writer.executemany(
        "INSERT OR REPLACE INTO deleted "
        f"SELECT place >> {_OFFSET_SHIFT}, ? FROM entries WHERE key = ? AND version < ?",
        [(last_index, key, version) for key, version in changes.first_versions.items()],
    )
    writer.executemany(
        "INSERT INTO holes VALUES (?, ?, ?)",
        [(hole.start, hole.stop, last_index) for hole in changes.holes],
    )


def _for_rows(
    writer: sqlite3.Connection, statement: str, rows: Sequence[tuple[object, ...]]
) -> None:
    """Execute ``statement`` with a VALUES clause in place of ``{}``, for all ``rows`` in their
    order. ``executemany`` would compete with other threads for the GIL after each row."""
    begin = 0
    for count in _ROWS_PER_STATEMENT:
        while len(rows) - begin >= count:
            row = f"({', '.join('?' * len(rows[0]))})"
            writer.execute(
                statement.format(f"VALUES {', '.join([row] * count)}"),
                tuple(chain.from_iterable(rows[begin : begin + count])),
            )
            begin += count


def _place_of(key: bytes, version: int, offset: int, is_tombstone: bool) -> int:
    """The column ``place`` of an entry, as the docstring of this module lays it out."""
    high = offset << 1 | is_tombstone
    check = crc32c(b"%d %d " % (version, high) + key)
    return (high << _CHECK_BITS) | (check & _CHECK_MASK)
