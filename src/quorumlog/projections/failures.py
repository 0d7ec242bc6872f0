"""Tells the failures of a database from the errors that an event causes.

The classes of PEP 249 do not: ``OperationalError`` is also a missing column in SQLite, and a
violated ``CHECK`` in MySQL. So this uses the codes of the databases, without importing a driver.

A *runner* applies the events of a store to a projection in that database, and needs the difference.
After a failure of the database, it connects again and repeats the events, which uses up none of
their attempts. An error that an event causes counts as an attempt.
"""

import re
import sqlite3
from collections.abc import Iterator
from typing import Final

from quorumlog._base.runtime.logger import text_of
from quorumlog._base.runtime.sql_drivers import mysql_error_number, sqlstate
from quorumlog.projections.databases import is_of

_SQLITE: Final = frozenset(
    {
        *(sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL),
        *(sqlite3.SQLITE_FULL, sqlite3.SQLITE_NOMEM, sqlite3.SQLITE_NOLFS),
        *(sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_CANTOPEN),
        *(sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB),
        *(sqlite3.SQLITE_INTERRUPT, sqlite3.SQLITE_ABORT, sqlite3.SQLITE_SCHEMA),
    }
)
_SQLITE_TEXT: Final = re.compile("is locked|is full|disk I/O error|readonly database")
"""For errors that a wrapper of ``sqlite3`` has created again, without their code."""

_POSTGRESQL: Final = (
    *("08", "28", "3D000"),  # connections, logins
    *("25006", "42501"),  # read-only, privileges
    *("40000", "40001", "40003", "40P01", "55006", "55P03", "72000"),  # other transactions
    *("57", "25P03", "25P04"),  # shutdowns, cancelled statements, timeouts
    *("53", "58", "F0", "XX001", "XX002"),  # disks, memory, corrupt files
    *("26000", "42P05"),  # prepared statements behind a pool
)
"""The beginnings of SQLSTATEs. Not XX000: extensions such as PostGIS use it for invalid values."""

_MYSQL: Final = frozenset(
    {
        *(1040, 1045, 1047, 1049, 1053, 1129, 1135, 1152, 1203, 1226, 1927, 4031),  # connections
        *range(1154, 1162),  # the network, as the server sees it
        *(2002, 2003, 2005, 2006, 2013, 2055),  # and as the client does
        *(1036, 1044, 1142, 1143, 1223, 1290, 1792, 1836, 1874),  # read-only, privileges
        *(1020, 1205, 1213, 1412, 1614, 1615, 1637, 3058, 3572),  # other transactions
        *(1180, 1181, 1297, 3100, 3101),  # commits that the engine or a cluster refuses
        *(1317, 1969, 3024),  # cancelled statements, timeouts
        *(3, 5, 1021, 1037, 1041, 1114, 1197, 1206, 1598, 3675),  # full disks, memory
        *(1004, 1016, 1024, 1026, 1030, 1034, 1194, 1195, 1712, 1877),  # unreadable files
    }
)


def failure_code(error: BaseException, outer: BaseException | None = None) -> str | None:
    """The code of the failure of a database that led to ``error``. None: there is none.

    Args:
        outer: an exception that the program was handling already. It is no cause of ``error``.
    """
    return next(filter(None, map(_code, _chain(error, outer))), None)


def _chain(error: BaseException, outer: BaseException | None) -> Iterator[BaseException]:
    """``error``, and all errors that it wraps or that were handled when it was raised."""
    seen = {id(outer)}
    waiting = [error]
    while waiting:
        current = waiting.pop()
        if id(current) not in seen:
            seen.add(id(current))
            yield current
            linked = [
                current.__context__,
                current.__cause__,
                *current.args,
                *vars(current).values(),
            ]
            if isinstance(current, BaseExceptionGroup):
                linked += current.exceptions
            waiting += [other for other in linked if isinstance(other, BaseException)]


def _code(error: BaseException) -> str | None:
    """The code of ``error`` itself, if it is a failure of the database; otherwise None."""
    kind = type(error).__name__
    if isinstance(error, sqlite3.Error):
        code = getattr(error, "sqlite_errorcode", None)
        if code is None:
            return kind if _SQLITE_TEXT.search(text_of(error)) else None
        primary_code = code & 0xFF  # the higher bits only give details
        return error.sqlite_errorname if primary_code in _SQLITE else None
    if is_of(error, "psycopg", "psycopg2", "pg8000"):
        if state := sqlstate(error):
            return state if state.startswith(_POSTGRESQL) else None
        # Drivers have no codes for their own errors. These concern the connection, except one.
        text = text_of(error)
        is_lost = kind in ("OperationalError", "ConnectionTimeout") or text == "network error"
        return kind if is_lost and "number of parameters" not in text else None
    if is_of(error, "pymysql", "MySQLdb", "mysql", "mariadb"):
        number = mysql_error_number(error)
        return str(number) if isinstance(number, int) and number in _MYSQL else None
    if is_of(error, "sqlalchemy"):
        is_lost = getattr(error, "connection_invalidated", False)
        return kind if is_lost or kind in ("TimeoutError", "DisconnectionError") else None
    return None
