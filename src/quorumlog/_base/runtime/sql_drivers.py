"""What projections and the outbox need of SQL drivers beyond PEP 249, without importing one.

A projection applies events to the tables of a program's database. The outbox sends records that a
program has stored in its database. Both use the driver that the program has chosen.
"""

import os
import socket
import stat
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

_NO_ACTIVE_TRANSACTION: Final = "25P01"
_MYSQL_TRANSACTION_IN_PROGRESS: Final = 1568
_MYSQL_COUNTERS_OF_CHANGES: Final = (
    "SHOW SESSION STATUS WHERE Value <> '0' "
    "AND Variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete')"
)


class DriverSocket:
    """The socket of a driver's connection, if the driver shows it. Any thread may use this.

    Most drivers wait for an answer without a time limit, and nothing interrupts them. But they
    raise an error when another thread shuts down their socket. The watchdog of a projection does
    that when the database does not answer. This object holds a duplicate of the descriptor, so its
    owner must call :meth:`release` or :meth:`shut_down`.
    """

    def __init__(self, connection: Any, is_in_pool: Callable[[], bool] = lambda: False) -> None:
        """``is_in_pool``: whether the connection was returned, so that others may use it."""
        self._is_in_pool = is_in_pool
        self._lock = threading.Lock()
        self._descriptor: int | None = None
        # Each driver has its own error for a closed connection.
        with suppress(Exception):
            descriptor = _descriptor_of(connection)
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                # The driver may close its descriptor, and another file may then get the number.
                self._descriptor = os.dup(descriptor)

    def shut_down(self) -> bool:
        """Interrupt the driver. False: there is no connection to interrupt."""
        with self._lock:
            if self._descriptor is None or self._is_in_pool():
                return False
            descriptor, self._descriptor = self._descriptor, None
            # The other end may have closed the connection already.
            with suppress(OSError), socket.socket(fileno=descriptor) as connection:
                connection.shutdown(socket.SHUT_RDWR)
        return True

    def release(self) -> None:
        """Leave the connection as it is. After this, :meth:`shut_down` does nothing."""
        with self._lock:
            descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)


def _descriptor_of(connection: Any) -> int:
    """Return the descriptor of a connection's socket. Raises some error if it has none."""
    # asyncpg has a transport, and aiomysql a writer.
    if stream := getattr(connection, "_transport", None) or getattr(connection, "_writer", None):
        return int(stream.get_extra_info("socket").fileno())
    # pg8000 and PyMySQL have a socket. psycopg, psycopg2 and mysqlclient have the method.
    owner = getattr(connection, "_usock", None) or getattr(connection, "_sock", connection)
    return int(owner.fileno())


def sqlstate(error: BaseException) -> str | None:
    """The SQLSTATE in an error of a driver for PostgreSQL, also if SQLAlchemy has wrapped it."""
    error = getattr(error, "orig", None) or error
    if error.args and isinstance(error.args[0], dict):  # pg8000
        return error.args[0].get("C")
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def mysql_error_number(error: BaseException) -> object:
    """The number in an error of MySQL or MariaDB, also if SQLAlchemy or Django has wrapped it."""
    error = getattr(error, "orig", None) or error
    # The connectors of MySQL and MariaDB have the attribute. Other drivers pass the number first.
    return getattr(error, "errno", None) or next(iter(error.args), None)


def mysql_may_have_changes(query: Callable[[str], Sequence[object]]) -> bool:
    """Whether a connection to MySQL or MariaDB may have uncommitted changes. It keeps them.

    False is certain. True is not: the servers tell an ordinary user that a transaction is open, and
    that the connection has changed rows at some time, but not whether that was in this transaction.
    ``query`` runs a statement and returns its rows.
    """
    return _mysql_has_transaction(query) and bool(query(_MYSQL_COUNTERS_OF_CHANGES))


def commits_alone(dialect: str, connection: Any, query: Callable[[str], Sequence[object]]) -> bool:
    """Whether a statement would commit at once: autocommit is on, and no transaction is open.

    This is for other databases than SQLite. ``connection`` is the driver's, or None if it is out
    of reach. Unless that has autocommit off, ``query`` asks the server, because drivers do not
    all know of a ``BEGIN``, and some send theirs only with the first statement.
    """
    get = getattr(connection, "get_autocommit", None)
    autocommit = get() if get is not None else getattr(connection, "autocommit", None)
    if autocommit is False:
        return False
    if dialect == "postgresql":
        return not _postgresql_has_transaction(query)
    if dialect in ("mysql", "mariadb"):
        is_on = autocommit is True or bool(query("SELECT 1 FROM DUAL WHERE @@autocommit"))
        return is_on and not _mysql_has_transaction(query)
    return autocommit is True  # PEP 249 has it off, unless a driver says otherwise


def _postgresql_has_transaction(query: Callable[[str], Sequence[object]]) -> bool:
    try:
        query("SAVEPOINT quorumlog_probe")
    except Exception as error:
        # Django raises an error of its own from the driver's.
        if _NO_ACTIVE_TRANSACTION not in (sqlstate(error), sqlstate(error.__cause__ or error)):
            raise
        return False
    query("RELEASE SAVEPOINT quorumlog_probe")
    return True


def _mysql_has_transaction(query: Callable[[str], Sequence[object]]) -> bool:
    try:
        # Not all drivers show an open transaction, but both servers refuse this during one.
        query("SET TRANSACTION READ WRITE")
    except Exception as error:
        if mysql_error_number(error) != _MYSQL_TRANSACTION_IN_PROGRESS:
            raise
        return True
    return False
