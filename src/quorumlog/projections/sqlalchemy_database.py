"""Read models in a database that the program uses through SQLAlchemy.

The handlers of a projection write SQL tables. The projection stores its position in the same
transactions in which its handlers write. So it has to run its own statements on the program's
connection or session. This adapter gives those the interface ``Database`` of :mod:`.databases`,
which describes the methods. It is imported only if the program passes an object of SQLAlchemy.
"""

import sqlite3
from collections.abc import Sequence
from typing import Any, cast

from sqlalchemy import Connection, CursorResult, text
from sqlalchemy.orm import Session

from quorumlog._base.runtime.sql_drivers import DriverSocket
from quorumlog.errors import ConfigError
from quorumlog.projections.databases import (
    Database,
    Dialect,
    begin_immediate,
    refuse_autocommit,
    server_has_uncommitted_work,
    sqlite_has_uncommitted_work,
    unsupported,
)


class SqlAlchemyDatabase:
    """The ``Database`` on a connection or session of SQLAlchemy. Handlers get that ``handle``."""

    def __init__(self, handle: Connection | Session, closes: bool) -> None:
        """``closes``: whether ``close`` closes the handle."""
        self.handle = handle
        self._closes = closes
        self._used: Connection | None = None
        """The connection of the present transaction."""
        was_in_transaction = handle.in_transaction()
        name = self._connection.dialect.name
        if name not in ("sqlite", "postgresql", "mysql", "mariadb"):
            raise ConfigError(f"a projection needs SQLite, PostgreSQL or MySQL, not {name}")
        self.dialect = cast("Dialect", "mysql" if name == "mariadb" else name)
        refuse_autocommit(self._driver)
        if not was_in_transaction:
            self.rollback()  # a session has begun one to get its connection

    @property
    def _connection(self) -> Connection:
        if isinstance(self.handle, Session):
            return self.handle.connection()
        if self.handle.closed:
            raise ConfigError("the connection is closed: keep it open, or pass its engine")
        return self.handle

    @property
    def _driver(self) -> object:
        """The connection of the driver."""
        return self._connection.connection.driver_connection

    @property
    def is_in_transaction(self) -> bool:
        """False if a handler has ended the transaction. This is detected only for SQLite."""
        driver = self._driver
        return driver.in_transaction if isinstance(driver, sqlite3.Connection) else True

    @property
    def was_disconnected(self) -> bool:
        return self._used is not None and self._used.invalidated

    def socket(self) -> DriverSocket | None:
        """Return the socket to the server, which another thread shuts down to interrupt a statement
        that hangs. None: SQLite has no server."""
        if self.dialect == "sqlite":
            return None
        connection = self._connection
        # At the end of each transaction, a session closes this and returns it to the pool.
        return DriverSocket(self._driver, is_in_pool=lambda: connection.closed)

    def has_uncommitted_work(self) -> bool | None:
        """Whether the present transaction has changes. None: the server does not tell."""
        handle = self.handle
        if not handle.in_transaction():
            return False
        if isinstance(handle, Session) and (handle.new or handle.dirty or handle.deleted):
            return True  # the database has not seen these changes yet
        if self.dialect == "sqlite":
            return sqlite_has_uncommitted_work(cast("sqlite3.Connection", self._driver))
        return server_has_uncommitted_work(self)

    def begin(self) -> None:
        """SQLAlchemy begins a transaction by itself. For SQLite, this takes the write lock now."""
        self._used = self._connection
        driver = self._driver
        if isinstance(driver, sqlite3.Connection):
            begin_immediate(driver)

    def execute(self, sql: str, *values: object) -> Sequence[Sequence[Any]]:
        result = self._run(sql, values)
        return result.all() if result.returns_rows else ()

    def change(self, sql: str, *values: object) -> int:
        with self._run(sql, values) as result:
            return result.rowcount

    def _run(self, sql: str, values: Sequence[object]) -> CursorResult[Any]:
        """Run a statement that has a ``?`` for each of ``values``."""
        if not values:
            # `text` would read :NAME as a placeholder, and the driver %.
            return self._connection.exec_driver_sql(sql, execution_options={"no_parameters": True})
        # SQLAlchemy has only named placeholders, so `a = ? AND b = ?` gets `:v0` and `:v1`.
        first, *parts = sql.split("?")
        names = [f"v{number}" for number in range(len(values))]
        named = "".join(f":{name}{part}" for name, part in zip(names, parts, strict=True))
        return self._connection.execute(text(first + named), dict(zip(names, values, strict=True)))

    def commit(self) -> None:
        self.handle.commit()

    def rollback(self) -> None:
        self.handle.rollback()

    def close(self) -> None:
        if self._closes:
            self.handle.close()


def wrapped(database: object, closes: bool) -> Database:
    """The ``Database`` for a connection or a session. Raises ConfigError for any other object."""
    if not isinstance(database, Connection | Session):
        raise unsupported(database)
    return SqlAlchemyDatabase(database, closes)
