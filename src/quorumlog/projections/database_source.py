"""Turns the argument ``database`` of a runner into a database.

The argument can be the path of an SQLite file, a function or an engine that connects, or an open
connection or session. They differ in who closes the connection, and in whether the runner can
connect again after a failure. Drivers are recognised by their modules, so none is imported.
"""

import inspect
import os
import sqlite3
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.callables import is_async
from quorumlog._base.runtime.system import absolute_path, refuse_connection_string
from quorumlog.errors import ConfigError
from quorumlog.projections.databases import (
    ConnectionDatabase,
    Database,
    Dialect,
    SqliteDatabase,
    is_of,
    refuse_autocommit,
    refuse_uncommitted_work,
    unsupported,
)

_DIALECTS: Final[Mapping[str, Dialect]] = {
    "sqlite3": "sqlite",
    "psycopg": "postgresql",
    "psycopg2": "postgresql",
    "pg8000": "postgresql",
    "pymysql": "mysql",
    "MySQLdb": "mysql",
    "mysql": "mysql",
    "mariadb": "mysql",
}
"""The dialects of the packages that implement PEP 249."""


class DatabaseSource(NamedTuple):
    """How a projection gets its database.

    Attributes:
        can_reopen: whether ``open`` connects again after the connection was lost.
    """

    open: Callable[[], Database]
    can_reopen: bool


def database_source(database: Any) -> DatabaseSource:
    """The source for the argument ``database`` of a runner, which describes it.

    Raises:
        ConfigError: it is none of the supported objects, or it has uncommitted changes.
    """
    if isinstance(database, str | os.PathLike):
        refuse_connection_string(
            "database",
            database,
            "a function such as `lambda: psycopg.connect(...)`, or a SQLAlchemy engine",
        )
        path = ":memory:" if database == ":memory:" else absolute_path("database", database)
        return DatabaseSource(lambda: _open_sqlite(path), True)
    _refuse_async(database)
    if _connects(database):
        connect = database if callable(database) else database.connect
        return DatabaseSource(lambda: _opened(connect), True)
    wrapped = _wrapped(database, closes=False)
    refuse_uncommitted_work(wrapped)
    # After a rollback, the connections and sessions of SQLAlchemy connect again by themselves.
    return DatabaseSource(lambda: wrapped, is_of(database, "sqlalchemy"))


def _connects(database: object) -> bool:
    """Whether ``database`` is a function or an engine."""
    # Connections of sqlite3 can be called, too.
    if callable(database):
        return not hasattr(database, "cursor")
    return is_of(database, "sqlalchemy") and hasattr(database, "connect")


def _refuse_async(database: object) -> None:
    if (
        is_async(database)
        or is_async(getattr(database, "commit", None))
        or inspect.isawaitable(database)
        or is_of(database, "sqlalchemy.ext.asyncio", "asyncpg", "aiomysql", "aiosqlite")
    ):
        if inspect.iscoroutine(database):
            database.close()  # otherwise Python warns that it was never awaited
        raise ConfigError(
            f"database must not be for asyncio, as this {type(database).__name__} is, because "
            "handlers are plain functions that run in a thread: pass an engine of `create_engine`, "
            "or a function that connects with a driver such as psycopg or PyMySQL"
        )


def _open_sqlite(path: str) -> Database:
    # Without isolation_level, only this package begins transactions. So it notices a handler that
    # commits.
    connection = sqlite3.connect(path, isolation_level=None)
    try:
        connection.execute("PRAGMA journal_mode=WAL")
        # A power cut can undo the last transactions, but both the state and the position. Then the
        # events are applied again.
        connection.execute("PRAGMA synchronous=NORMAL")
        connection.execute("PRAGMA fullfsync=ON")  # for macOS
    except BaseException:
        connection.close()
        raise
    return SqliteDatabase(connection, closes=True)


def _opened(connect: Callable[[], Any]) -> Database:
    """Call the program's function, and wrap its result, which may itself be a path or an engine."""
    connection = connect()
    _refuse_async(connection)
    if isinstance(connection, str | os.PathLike) or _connects(connection):
        return database_source(connection).open()
    try:
        return _wrapped(connection, closes=True)
    except BaseException:
        if hasattr(connection, "close"):
            connection.close()
        raise


def _wrapped(database: Any, *, closes: bool) -> Database:
    """The database of a connection or session. ``closes``: whether its ``close`` closes that."""
    if isinstance(database, sqlite3.Connection):
        refuse_autocommit(database)
        return SqliteDatabase(database, closes)
    if is_of(database, "sqlalchemy"):
        from quorumlog.projections.sqlalchemy_database import wrapped

        return wrapped(database, closes)
    for kind in type(database).__mro__:
        dialect = _DIALECTS.get(kind.__module__.partition(".")[0])
        if dialect is not None and hasattr(database, "cursor"):
            refuse_autocommit(database)
            return ConnectionDatabase(database, dialect, _placeholder_of(kind.__module__), closes)
    raise unsupported(database)


def _placeholder_of(module: str) -> str:
    """The placeholder for a value in the driver that contains ``module``."""
    while module:
        style = getattr(sys.modules.get(module), "paramstyle", None)
        if style is not None:
            return "?" if style == "qmark" else "%s"
        module = module.rpartition(".")[0]
    return "%s"
