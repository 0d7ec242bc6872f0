"""The keys of subjects: the interface of their stores, and the one in a SQLite file."""

import os
import sqlite3
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from threading import Lock
from typing import Final, NamedTuple, Protocol

from quorumlog.errors import StorageError
from quorumlog.system import PathArgument, absolute_path

KEY_ID_BYTES: Final = 8
_SECRET_BYTES: Final = 32


class SubjectKey(NamedTuple):
    """An encryption key. A subject that was forgotten can get a new one later, with another id.

    Attributes:
        id: ``KEY_ID_BYTES`` random bytes. They are stored with each event.
        secret: 32 random bytes.
    """

    id: bytes
    secret: bytes

    def __repr__(self) -> str:
        return f"SubjectKey({self.id.hex()})"


class SubjectKeys(Protocol):
    """Holds one key for each subject. Any thread may call it. All methods block.

    Backups of an event store must not contain the keys. Otherwise a subject that was forgotten can
    be read in them.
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
    """Keeps the keys in a SQLite file. Several processes can use it.

    Deleted keys are overwritten in the file. Copies of its blocks are not: those in the deleted
    journal of SQLite, and those that an SSD or a file system with snapshots keeps. So keep the file
    on an encrypted volume.
    """

    def __init__(self, path: PathArgument | None) -> None:
        """
        Args:
            path: the file. It is created if it does not exist. None: keep the keys in memory.

        Raises:
            StorageError: the file cannot be used.
        """
        self._path = ":memory:" if path is None else absolute_path("subject_keys", path)
        self._lock = Lock()
        with self._errors(), ExitStack() as on_error:
            self._connection = sqlite3.connect(self._path, check_same_thread=False)
            on_error.callback(self._connection.close)
            self._connection.executescript(
                "PRAGMA secure_delete = ON; PRAGMA synchronous = EXTRA;"
                "CREATE TABLE IF NOT EXISTS subject_keys ("
                "  subject TEXT PRIMARY KEY, id BLOB NOT NULL, secret BLOB NOT NULL"
                ") WITHOUT ROWID"
            )
            on_error.pop_all()

    def find(self, subjects: Collection[str]) -> Mapping[str, SubjectKey]:
        with self._errors():
            found = {
                subject: self._connection.execute(
                    "SELECT id, secret FROM subject_keys WHERE subject = ?", (subject,)
                ).fetchone()
                for subject in subjects
            }
        return {subject: SubjectKey(*row) for subject, row in found.items() if row}

    def create(self, subjects: Collection[str]) -> Mapping[str, SubjectKey]:
        found = self.find(subjects)
        missing = [subject for subject in subjects if subject not in found]
        if not missing:
            return found
        with self._errors(), self._connection:
            self._connection.executemany(
                # Another process may have created the key in the meantime.
                "INSERT OR IGNORE INTO subject_keys VALUES (?, ?, ?)",
                [
                    (subject, os.urandom(KEY_ID_BYTES), os.urandom(_SECRET_BYTES))
                    for subject in missing
                ],
            )
        return {**found, **self.find(missing)}

    def forget(self, subject: str) -> bool:
        with self._errors(), self._connection:
            deleted = self._connection.execute(
                "DELETE FROM subject_keys WHERE subject = ?", (subject,)
            )
            return deleted.rowcount > 0

    def close(self) -> None:
        with self._lock:
            self._connection.close()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        """Hold the lock, and raise StorageError for errors of SQLite."""
        with self._lock:
            try:
                yield
            except sqlite3.Error as error:
                raise StorageError(
                    f"the subject keys in {self._path} cannot be used: {error}"
                ) from error
