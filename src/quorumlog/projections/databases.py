"""The databases of read models: SQLite, and the program's own connections and sessions.

A projection stores its position in the same transactions in which its handlers write, so each event
takes effect once. :class:`Database` is what it needs for that, whatever the driver. The connection
may be one that the program has used before. So this module also finds out whether it has
uncommitted changes, which a projection must neither commit nor roll back.
"""

import os
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from typing import Any, Literal, Protocol

from quorumlog._base.runtime.sql_drivers import DriverSocket, mysql_may_have_changes
from quorumlog.errors import ConfigError

Dialect = Literal["sqlite", "postgresql", "mysql"]

Guard = Callable[[], AbstractContextManager[None]]
"""Surrounds one transaction, and limits its time. It is called for each one, because with a session
of SQLAlchemy the next transaction can have another connection."""


class Database(Protocol):
    """Where a projection stores its position: in the database of its read model.

    One thread at a time uses it. The implementations are the two classes below, and
    ``SqlAlchemyDatabase`` for engines and sessions (``sqlalchemy_database.py``).

    Attributes:
        handle: what the handlers of events get, such as a connection or a session. It writes in the
            same transactions.
    """

    @property
    def dialect(self) -> Dialect: ...
    @property
    def handle(self) -> Any: ...

    @property
    def is_in_transaction(self) -> bool:
        """False if a handler has ended the transaction. True if the driver cannot tell."""
        ...

    @property
    def was_disconnected(self) -> bool:
        """Whether the transaction has lost its connection, although ``rollback`` will succeed.
        The error of a handler then does not count as a failure of its event."""
        ...

    def socket(self) -> DriverSocket | None:
        """The socket of the next transaction, which the caller releases. None: there is no server.
        The watchdog shuts it down if the database does not answer (``watchdog.py``)."""
        ...

    def has_uncommitted_work(self) -> bool | None:
        """Whether the present transaction has changes. None: the server does not tell."""
        ...

    def begin(self) -> None: ...

    def execute(self, sql: str, *values: object) -> Sequence[Sequence[Any]]:
        """Execute one statement, and return its rows. ``?`` in ``sql`` is a value. Without
        ``values``, the database gets ``sql`` as it is."""
        ...

    def change(self, sql: str, *values: object) -> int:
        """As :meth:`execute`, but return the number of changed rows."""
        ...

    def commit(self) -> None: ...
    def rollback(self) -> None: ...
    def close(self) -> None: ...


@contextmanager
def transaction(database: Database) -> Iterator[None]:
    """A transaction that can write."""
    with rolling_back(database):
        database.begin()
        yield
        database.commit()


@contextmanager
def rolling_back(database: Database) -> Iterator[None]:
    """Roll back after an exception, and raise that exception even if the rollback fails."""
    try:
        yield
    except BaseException:
        with suppress(Exception):
            database.rollback()
        raise


def refuse_uncommitted_work(database: Database) -> None:
    """Call this before the first statement on a connection that the program may have used.

    Projections commit and roll back, which would also decide about the changes of the program. A
    transaction without changes is ended. If the server does not tell, the program has to end it:
    a rollback could lose its changes, and a commit could store half of its work.

    Raises:
        ConfigError: the transaction has changes, or may have some. It stays as it is.
    """
    if database.has_uncommitted_work() is not False:
        raise ConfigError(
            "the connection has an open transaction, which the projection would end: commit it "
            "first, or roll it back"
        )
    database.rollback()


def server_has_uncommitted_work(database: Database) -> bool | None:
    """Ask PostgreSQL or MySQL. None: the server does not tell."""
    try:
        if database.dialect == "mysql":
            return None if mysql_may_have_changes(database.execute) else False
        # A transaction gets its id when it first changes or locks a row.
        [(transaction_id,)] = database.execute("SELECT txid_current_if_assigned()")
    except Exception:
        # The transaction has failed, or the connection is lost, so nothing can be committed.
        return False
    return transaction_id is not None


def sqlite_has_uncommitted_work(connection: sqlite3.Connection) -> bool:
    """Whether the transaction has begun to write, to the main database or to an attached one."""
    if not connection.in_transaction:
        return False
    cursor = connection.cursor()
    cursor.row_factory = None
    schemas = cursor.execute("PRAGMA database_list").fetchall()
    # The `text_factory` of the program may give bytes.
    return any(_sqlite_is_writing(connection, os.fsdecode(name)) for _, name, _ in schemas)


class _BackupStopped(Exception):
    """Ends a backup of SQLite after its first step, which had the result ``status``."""

    def __init__(self, status: int) -> None:
        self.status = status


def _sqlite_is_writing(connection: sqlite3.Connection, schema: str) -> bool:
    """``sqlite3`` does not show this. But SQLite answers "busy" to the backup of a database that
    the same connection is writing, so this tries to copy one page into memory."""

    def stop(status: int, _remaining_pages: int, _total_pages: int) -> None:
        raise _BackupStopped(status)

    quoted = schema.replace('"', '""')
    try:
        # After this read, no lock of another connection can be the reason for "busy".
        connection.execute(f'PRAGMA "{quoted}".schema_version').close()
        with closing(sqlite3.connect(":memory:")) as copy:
            connection.backup(copy, pages=1, progress=stop, name=schema)
    except _BackupStopped as stopped:
        return stopped.status == sqlite3.SQLITE_BUSY
    except sqlite3.OperationalError as error:
        # If another connection has locked the database, this one is not writing it.
        if not error.sqlite_errorname.startswith("SQLITE_BUSY"):
            raise
    return False


def has_table(database: Database, name: str) -> bool:
    """Whether the table exists and can be read. This ends the transaction."""
    try:
        database.execute(f"SELECT 1 FROM {name} WHERE 1 = 0")
    except Exception:
        with suppress(Exception):
            database.rollback()
        return False
    database.rollback()
    return True


class ConnectionDatabase:
    """The :class:`Database` on a connection of a driver that implements PEP 249."""

    was_disconnected = False

    def __init__(self, connection: Any, dialect: Dialect, placeholder: str, closes: bool) -> None:
        """``closes``: whether ``close`` closes the connection."""
        self.handle = connection
        self.dialect: Dialect = dialect
        self._placeholder = placeholder
        self._closes = closes

    @property
    def is_in_transaction(self) -> bool:
        return True

    def socket(self) -> DriverSocket | None:
        return DriverSocket(self.handle)

    def has_uncommitted_work(self) -> bool | None:
        return server_has_uncommitted_work(self)

    def begin(self) -> None:
        """The driver begins a transaction with the first statement."""

    def execute(self, sql: str, *values: object) -> Sequence[Sequence[Any]]:
        rows, _ = self._run(sql, values)
        return rows

    def change(self, sql: str, *values: object) -> int:
        _, changed_count = self._run(sql, values)
        return changed_count

    def _run(self, sql: str, values: Sequence[object]) -> tuple[Sequence[Sequence[Any]], int]:
        with closing(self.handle.cursor()) as cursor:
            if values:
                cursor.execute(sql.replace("?", self._placeholder), values)
            else:
                # Even with an empty tuple, drivers would read % as a placeholder.
                cursor.execute(sql)
            rows = cursor.fetchall() if cursor.description else ()
            count = cursor.rowcount
        # Programs can let their connections return rows as dicts.
        return [tuple(row.values()) if isinstance(row, Mapping) else row for row in rows], count

    def commit(self) -> None:
        self.handle.commit()

    def rollback(self) -> None:
        self.handle.rollback()

    def close(self) -> None:
        if self._closes:
            self.handle.close()


class SqliteDatabase(ConnectionDatabase):
    """The :class:`Database` on a connection of ``sqlite3``."""

    handle: sqlite3.Connection

    def __init__(self, connection: sqlite3.Connection, closes: bool) -> None:
        super().__init__(connection, "sqlite", "?", closes)

    @property
    def is_in_transaction(self) -> bool:
        return self.handle.in_transaction

    def has_uncommitted_work(self) -> bool:
        return sqlite_has_uncommitted_work(self.handle)

    def begin(self) -> None:
        begin_immediate(self.handle)

    def socket(self) -> None:
        return None

    def _run(self, sql: str, values: Sequence[object]) -> tuple[Sequence[Sequence[Any]], int]:
        cursor = self.handle.cursor()
        cursor.row_factory = None
        return cursor.execute(sql, values).fetchall(), cursor.rowcount


def begin_immediate(connection: sqlite3.Connection) -> None:
    """Begin a transaction that has the write lock of SQLite from its start. A transaction that
    reads first can fail when it writes later."""
    if connection.in_transaction:
        # With autocommit=False, which Python 3.12 added, there always is one.
        connection.execute("ROLLBACK")
    connection.execute("BEGIN IMMEDIATE")


def is_of(value: object, *packages: str) -> bool:
    """Whether ``value`` has a class of one of ``packages``, which need not be installed."""
    prefixes = tuple(f"{package}." for package in packages)
    return any(f"{kind.__module__}.".startswith(prefixes) for kind in type(value).__mro__)


def refuse_autocommit(connection: Any) -> None:
    """Raise ConfigError if a connection of a driver commits each statement."""
    get = getattr(connection, "get_autocommit", None)
    is_on = get() if get is not None else getattr(connection, "autocommit", False)
    if is_on is True:
        raise ConfigError(
            "the connection commits after each statement, so the position of the projection could "
            "differ from its state: turn autocommit off"
        )


def unsupported(database: object) -> ConfigError:
    return ConfigError(
        "database must be the path of an SQLite file, a connection to SQLite, PostgreSQL or "
        "MySQL, a SQLAlchemy engine or session, or a function that returns one of them, not "
        f"{type(database).__name__}"
    )
