"""Where the encryption keys of subjects are kept: an interface, and a SQLite file that has it.

Each subject has one key, and deleting it erases that data in all events and backups. So the keys
are kept apart from the log. The file remembers the ids of deleted keys. That lets ``subjects.py``
tell an erased event from a wrong key file. Release 0.2 did not record deletions, and the functions
at the end deal with its files.

To *forget* a subject is to delete its key. An event names the id of its key. If no key has that id,
the id is either recorded as forgotten, and the event is erased, or the key is *lost*.
"""

import os
import sqlite3
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from threading import Lock
from typing import Final, NamedTuple, Protocol

from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.system import PathArgument, real_path, refuse_connection_string
from quorumlog._base.signal_handlers import close_safely
from quorumlog.errors import StorageError
from quorumlog.log.segments.disk_errors import is_interruption

KEY_ID_BYTES: Final = 8
_SECRET_BYTES: Final = 32

_ID_MARK: Final = b"QK\x03"
"""Begins the ids of keys whose deletion is always recorded. Those of release 0.2 are all random."""

_FORMAT: Final = 2
"""Format 1 only has the table ``subject_keys``."""

_SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS subject_keys ("
    "  subject TEXT PRIMARY KEY, id BLOB NOT NULL, secret BLOB NOT NULL"
    ") WITHOUT ROWID",
    "CREATE TABLE subject_keys_forgotten (id BLOB PRIMARY KEY) WITHOUT ROWID",
    # A trigger also records what programs of release 0.2 delete.
    "CREATE TRIGGER subject_keys_deleted AFTER DELETE ON subject_keys BEGIN"
    "  INSERT OR IGNORE INTO subject_keys_forgotten VALUES (old.id);"
    "END",
    # Not ``user_version``, because the file may also have tables of the program.
    "CREATE TABLE subject_keys_format (format INTEGER NOT NULL, was_used INTEGER NOT NULL)",
)

_SUBJECTS_PER_QUERY: Final = 500

_CHANGE_COUNTER: Final = slice(24, 28)
"""The number of transactions in the header of a SQLite file."""

_opening = Lock()
"""Closing a descriptor releases all locks that SQLite has on the file in this process. So the file
is only opened directly before it has a connection in use."""


def _renew_lock() -> None:
    global _opening
    _opening = Lock()


at_fork(after_in_child=_renew_lock)


class SubjectKey(NamedTuple):
    """The encryption key of a subject. You need this class only to implement ``SubjectKeys``, whose
    ``create`` and ``find`` return it. A subject that was forgotten can get a new one later, with
    another id.

    Attributes:
        id: ``KEY_ID_BYTES`` bytes that tell this key from all others. They are stored with each
            event. ``SqliteSubjectKeys`` makes them of a fixed mark of 3 bytes and 5 random bytes.
            In keys of release 0.2, all bytes are random.
        secret: 32 random bytes.
    """

    id: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"SubjectKey({self.id.hex()})"


class SubjectKeys(Protocol):
    """A store with one key for each subject. Implement it to keep the keys in your own database, as
    when several machines need them. Otherwise use ``SqliteSubjectKeys``. Any thread may call it.
    All methods block.

    Backups of an event store must not contain the keys. Otherwise a subject that was forgotten can
    be read in them.

    A store should also have the method :meth:`SqliteSubjectKeys.forgotten`. Without it, every key
    that is not found counts as forgotten. Without :meth:`SqliteSubjectKeys.forgotten_count`, each
    command of an aggregate looks up all subjects of its stream.
    """

    def find(self, subjects: Collection[str]) -> Mapping[str, SubjectKey]:
        """The keys of ``subjects``, without those that have none."""
        ...

    def create(self, subjects: Collection[str]) -> Mapping[str, SubjectKey]:
        """The keys of ``subjects``. Create missing ones, and return when they are durable."""
        ...

    def forget(self, subject: str) -> bool:
        """Delete the key of ``subject`` durably. Return whether there was one."""
        ...

    def close(self) -> None: ...


class SqliteSubjectKeys:
    """A store for the keys of subjects in a SQLite file. Several processes can use it. Pass it as
    ``subject_keys`` to an event store, so that ``forget`` can erase personal data.

    ``forgotten_count`` tells aggregates whether any process has deleted a key.

    Deleted keys are overwritten in the file. Copies of its blocks are not: those in the deleted
    journal of SQLite, and those that an SSD or a file system with snapshots keeps. So keep the file
    on an encrypted volume. Of a deleted key, only the id remains.

    Args:
        path: the file. If it does not exist, it is created with mode 0600. None: keep the keys
            in memory.

    Raises:
        ConfigError: ``path`` is a URL or a connection string.
        StorageError: the file cannot be used.
    """

    def __init__(self, path: PathArgument | None) -> None:
        self._path = ":memory:" if path is None else key_file_path(path)
        self._lock = Lock()
        with _opening, self._errors(), ExitStack() as on_error:
            if path is not None:
                with suppress(FileExistsError):
                    os.close(os.open(self._path, os.O_CREAT | os.O_EXCL, 0o600))
            self._connection = sqlite3.connect(self._path, check_same_thread=False)
            on_error.callback(self._connection.close)
            self._connection.executescript(
                "PRAGMA secure_delete = ON; PRAGMA synchronous = EXTRA; PRAGMA fullfsync = ON"
            )
            self._was_used = self._prepare()
            """Whether release 0.2 has had keys in the file. It did not record their deletion."""
            on_error.pop_all()

    def __repr__(self) -> str:
        return f"SqliteSubjectKeys({self._path!r})"

    def _prepare(self) -> bool:
        """Bring the file to the present format, unless it is read-only. Return ``_was_used``."""
        connection = self._connection
        if not self._has_table("subject_keys_format"):
            was_used = self._has_table("subject_keys") and self._has_had_keys()
            try:
                with connection:
                    connection.execute("BEGIN IMMEDIATE")
                    # Another process may have been faster.
                    if not self._has_table("subject_keys_format"):
                        for statement in _SCHEMA:
                            connection.execute(statement)
                        connection.execute(
                            "INSERT INTO subject_keys_format VALUES (?, ?)", (_FORMAT, was_used)
                        )
            except sqlite3.Error as error:
                # The lowest byte of an extended result code is the primary code.
                is_read_only = error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_READONLY
                if is_read_only and self._has_table("subject_keys"):
                    return was_used
                raise
        # A later format may have more columns.
        version, was_used = connection.execute("SELECT * FROM subject_keys_format").fetchone()[:2]
        if version != _FORMAT:
            raise StorageError(
                f"the subject keys in {self._path} have format {version}, and this release reads "
                f"formats 1 and {_FORMAT}: upgrade quorumlog"
            )
        return bool(was_used)

    def _has_table(self, name: str) -> bool:
        query = "SELECT 1 FROM sqlite_master WHERE name = ?"
        return bool(self._connection.execute(query, (name,)).fetchall())

    def _has_had_keys(self) -> bool:
        """Whether a file of release 0.2 has keys, or has had some.

        That release also created a file for a wrong path. Such a file has had only one transaction.
        """
        if self._connection.execute("SELECT 1 FROM subject_keys LIMIT 1").fetchall():
            return True
        with open(self._path, "rb") as file:
            return int.from_bytes(file.read(_CHANGE_COUNTER.stop)[_CHANGE_COUNTER]) > 1

    def find(self, subjects: Collection[str]) -> Mapping[str, SubjectKey]:
        names = list(subjects)
        found = {}
        with self._errors():
            for start in range(0, len(names), _SUBJECTS_PER_QUERY):
                some = names[start : start + _SUBJECTS_PER_QUERY]
                marks = ",".join("?" * len(some))
                query = f"SELECT subject, id, secret FROM subject_keys WHERE subject IN ({marks})"
                for subject, key_id, secret in self._connection.execute(query, some).fetchall():
                    found[subject] = SubjectKey(key_id, secret)
        return found

    def create(self, subjects: Collection[str]) -> Mapping[str, SubjectKey]:
        found = self.find(subjects)
        missing = [subject for subject in subjects if subject not in found]
        if not missing:
            return found
        with self._errors(), self._connection:
            self._connection.executemany(
                # Another process may have created the key in the meantime.
                "INSERT OR IGNORE INTO subject_keys VALUES (?, ?, ?)",
                [(subject, _new_id(), os.urandom(_SECRET_BYTES)) for subject in missing],
            )
        return {**found, **self.find(missing)}

    def forget(self, subject: str) -> bool:
        with self._errors(), self._connection:
            # A key that was put back is recorded already, but `forgotten_count` has to increase.
            self._connection.execute(
                "INSERT INTO subject_keys_forgotten SELECT randomblob(16) "
                "FROM subject_keys JOIN subject_keys_forgotten USING (id) WHERE subject = ?",
                (subject,),
            )
            deleted = self._connection.execute(
                "DELETE FROM subject_keys WHERE subject = ?", (subject,)
            )
            return deleted.rowcount > 0

    def forgotten(self, ids: Collection[bytes]) -> Collection[bytes]:
        """Those of ``ids`` that belong to keys which ``forget`` has deleted."""
        query = "SELECT 1 FROM subject_keys_forgotten WHERE id = ?"
        with self._errors():
            if not self._has_table("subject_keys_forgotten"):
                return set()
            return {each for each in ids if self._connection.execute(query, (each,)).fetchall()}

    def forgotten_count(self) -> int | None:
        """A number that increases whenever any process deletes a key. None: it is not known."""
        query = "SELECT count(*) FROM subject_keys_forgotten"
        with self._errors():
            if not self._has_table("subject_keys_forgotten"):
                return None
            [(count,)] = self._connection.execute(query).fetchall()
            return int(count)

    def close(self) -> None:
        close_safely(self._close)

    def _close(self) -> None:
        with self._lock:
            self._connection.close()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Hold the lock, and raise StorageError for errors of SQLite."""
        with self._lock:
            try:
                yield
            except (sqlite3.Error, OSError) as error:
                if isinstance(error, OSError) and is_interruption(error):
                    raise
                raise StorageError(
                    f"the subject keys in {self._path} cannot be used: {error}"
                ) from error


def key_file_path(path: PathArgument) -> str:
    """The real path for the argument ``subject_keys``. Raises ConfigError."""
    refuse_connection_string("subject_keys", path, "a path, or your own class for SubjectKeys")
    return real_path("subject_keys", path)


def is_key_file(path: str) -> bool:
    """Whether the file with this absolute path has subject keys. Locks and changes nothing."""
    from pathlib import Path

    # Only SQLite may open it, see `_opening`.
    try:
        with closing(
            sqlite3.connect(f"{Path(path).as_uri()}?mode=ro&immutable=1", uri=True)
        ) as file:
            file.execute("SELECT subject, id, secret FROM subject_keys LIMIT 0")
    except sqlite3.Error:
        return False
    return True


def _new_id() -> bytes:
    return _ID_MARK + os.urandom(KEY_ID_BYTES - len(_ID_MARK))


def may_have_forgotten(keys: SubjectKeys, key_id: bytes) -> bool:
    """Whether release 0.2 may have deleted this key from ``keys``, which left no trace."""
    is_old_file = isinstance(keys, SqliteSubjectKeys) and keys._was_used
    return is_old_file and not key_id.startswith(_ID_MARK)


def has_old_keys(keys: SubjectKeys) -> bool:
    """Whether ``keys`` still has a key that release 0.2 created."""
    if not isinstance(keys, SqliteSubjectKeys):
        return False
    query = "SELECT 1 FROM subject_keys WHERE substr(id, 1, ?) != ? LIMIT 1"
    with keys._errors():
        return bool(keys._connection.execute(query, (len(_ID_MARK), _ID_MARK)).fetchall())


def record_as_forgotten(keys: SqliteSubjectKeys, ids: Collection[bytes]) -> None:
    """Record the ``ids`` of lost keys as deleted, so that their events count as erased."""
    with keys._errors(), keys._connection:
        keys._connection.executemany(
            "INSERT OR IGNORE INTO subject_keys_forgotten VALUES (?)", [(each,) for each in ids]
        )
