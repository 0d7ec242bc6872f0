"""Calls to a database that end within a time limit, whatever the driver and the server do.

Most drivers wait forever on a silent connection. So a call runs in a thread or a task of its own,
which the relay can leave behind. A relay appends the rows of an SQL table, the outbox, to their
topics (``relay.py``). It may run inside the user's program, and share that program's engine.

A *link* is one connection with that thread or task. When a call exceeds its time, the relay closes
the link: it waits a second, shuts the socket down, and then *abandons* the link, whose call may
still end by itself. The next call gets a new link.
"""

import asyncio
import contextvars
import math
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import sqlalchemy as sql
from sqlalchemy.exc import DBAPIError, OperationalError, SQLAlchemyError
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.util import greenlet_spawn

from quorumlog._base.runtime.logger import error_text, text_of
from quorumlog._base.runtime.sql_drivers import DriverSocket
from quorumlog._base.runtime.tasks import start_task
from quorumlog._base.runtime.unpatched import SimpleQueue
from quorumlog.errors import ConfigError

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")

_CLOSE_S: Final = 1.0
"""The time that a call gets to end by itself, before it is interrupted."""
_CANCEL_S: Final = 0.5
_NAME: Final = "quorumlog-outbox"
_VERB: Final = re.compile(r"^(SELECT|UPDATE|DELETE)\b")
_MAX_ABANDONED: Final = 16
"""The limit of abandoned calls. A thread cannot be interrupted while its driver connects."""


class Database:
    """A relay's access to its database. It runs one call at a time.

    Each statement sees all that was committed before it. Calls use a connection outside the pool of
    the engine. So they do not wait for the transactions of the program that fill this pool, and a
    silent connection takes no place in it.
    """

    def __init__(self, engine: "sql.Engine | AsyncEngine", timeout_s: float) -> None:
        self._is_async = not isinstance(engine, sql.Engine)
        self._engine = engine if isinstance(engine, sql.Engine) else engine.sync_engine
        # Behind PgBouncer, asyncpg works only in transactions, and so do settings. Elsewhere, each
        # statement commits by itself, so that a paused relay holds no lock.
        self.has_transactions = self._engine.dialect.name == "postgresql"
        self._isolation = "READ COMMITTED" if self.has_transactions else "AUTOCOMMIT"
        self._timeout_s = timeout_s
        self._link: _Link | None = None
        self._abandoned: list[asyncio.Future[Any]] = []

    async def run(self, work: Callable[[sql.Connection], T]) -> T:
        """Return the result of ``work``. After an error or a cancellation, call :meth:`close`.

        Raises:
            SQLAlchemyError: also after the time limit. The call may still take effect.
        """
        link = self._link = self._link or self._new_link()
        call = link.start(partial(self._outcome, link.pool, work))
        await asyncio.wait([call], timeout=self._timeout_s)
        if not call.done() or call.cancelled():
            raise failure(TimeoutError(f"the database has not answered in {self._timeout_s:g} s"))
        outcome = call.result()
        if isinstance(outcome, SQLAlchemyError):
            raise outcome
        if isinstance(outcome, Exception):
            # SQLAlchemy does not wrap all errors of drivers, such as those of asyncpg's `connect`.
            raise failure(outcome) from outcome
        return cast(T, outcome)

    async def close(self) -> None:
        """Close the connection, or abandon it after a second. The next call opens another one."""
        link, self._link = self._link, None
        if link is None:
            return
        closed = link.close()
        try:
            await asyncio.wait([closed], timeout=_CLOSE_S)
        finally:
            if not closed.done():
                link.interrupt()
                self._abandoned.append(closed)

    def _new_link(self) -> "_Link":
        self._abandoned = [call for call in self._abandoned if not call.done()]
        if len(self._abandoned) >= _MAX_ABANDONED:
            problem = (
                f"{len(self._abandoned)} calls still wait for the database: give its driver a "
                "connect timeout"
            )
            raise failure(TimeoutError(problem))
        pool = None if _needs_pool_of(self._engine) else self._engine.pool.recreate()
        return _InTasks(pool) if self._is_async else _InThread(pool)

    def _outcome(self, pool: sql.Pool | None, work: Callable[[sql.Connection], T]) -> T | Exception:
        """Run ``work`` in a transaction, in the link's thread or task.

        An error is returned and not raised, because no caller may be waiting for it any more.
        """
        engine = self._engine
        try:
            if pool is None:
                _refuse_shared_transaction(engine.pool)
            elif not getattr(engine.dialect, "server_version_info", None):
                # The first connection initializes the dialect. Only the pool of the engine keeps
                # the program from using it meanwhile.
                with engine.connect() as first:
                    first.invalidate()
            with (
                closing((pool or engine.pool).connect()) as pooled,
                sql.Connection(engine, pooled) as connection,
                connection.execution_options(isolation_level=self._isolation).begin(),
            ):
                if self.has_transactions:
                    self._limit_transaction(connection)
                elif engine.dialect.name == "mysql":
                    sql.event.listen(
                        connection, "before_cursor_execute", self._limited, retval=True
                    )
                return work(connection)
        except Exception as error:
            return error

    def _limit_transaction(self, connection: sql.Connection) -> None:
        """Give this transaction of PostgreSQL time limits on the server.

        Otherwise it would keep the locks of a relay that is gone, and its place in their queue.
        """
        limit_ms = str(math.ceil(self._timeout_s * 1000))
        connection.exec_driver_sql(
            f"SELECT set_config('statement_timeout', '{limit_ms}', true), "
            f"set_config('idle_in_transaction_session_timeout', '{limit_ms}', true)"
        ).close()

    def _limited(
        self, connection: object, cursor: object, statement: str, values: object, *_: object
    ) -> tuple[str, object]:
        """Add a time limit for locks to a statement of MySQL. SQLAlchemy calls this for each.

        With TLS, MySQL lets a closed connection wait for a locked table, until it has no
        connections left. A hint, unlike a setting, cannot remain in a pool. MariaDB ignores it.
        """
        hint = f"/*+ SET_VAR(lock_wait_timeout = {math.ceil(self._timeout_s)}) */"
        return _VERB.sub(rf"\g<0> {hint}", statement), values


def _needs_pool_of(engine: sql.Engine) -> bool:
    """Whether a relay has to take its connections from the pool of the program."""
    if engine.dialect.name != "sqlite":
        return False
    # Another pool of SQLite may lead to another database in memory. But a StaticPool has only the
    # connection of the program, so a relay avoids it if the URL names a file.
    url = engine.url
    names_file = url.database not in (None, "", ":memory:") and "uri" not in url.query
    return not (names_file and isinstance(engine.pool, sql.StaticPool))


def _refuse_shared_transaction(pool: sql.Pool) -> None:
    """Raise if the relay would get a connection of SQLite on which the program has a transaction.
    The relay turns autocommit on, and sqlite3 then commits."""
    if not isinstance(pool, sql.StaticPool):
        return
    # This does not check the connection out, because returning it would roll back.
    driver = pool.connection.driver_connection
    # With autocommit=False, which Python 3.12 added, there always is a transaction.
    if getattr(driver, "in_transaction", False) and getattr(driver, "autocommit", True):
        raise ConfigError(
            "the relay shares the only connection of the engine, which has an open transaction: "
            "commit or roll back first, or keep the database in a file"
        )


class _Link(ABC):
    """A connection, and what runs the calls of its driver.

    Attributes:
        pool: has only this connection. None: the calls use the pool of the engine.
    """

    def __init__(self, pool: sql.Pool | None) -> None:
        self.pool = pool
        self._socket: DriverSocket | None = None
        if pool is not None:
            sql.event.listen(pool, "connect", self._note_connection)
            # With a `creator`, closing can return the connection to a pool of the program.
            sql.event.listen(pool, "close", self._forget_connection)

    @abstractmethod
    def start(self, function: Callable[[], object]) -> "asyncio.Future[Any]":
        """Call ``function``, which raises no errors."""

    @abstractmethod
    def close(self) -> "asyncio.Future[Any]":
        """Close the connection after the present call."""

    def interrupt(self) -> None:
        """Shut the socket down after :meth:`close`, so that the driver returns with an error."""
        if (socket := self._socket) is not None:
            socket.shut_down()

    def _note_connection(self, _: object, entry: ConnectionPoolEntry) -> None:
        self._forget_connection()
        self._socket = DriverSocket(entry.driver_connection)

    def _forget_connection(self, *_: object) -> None:
        if self._socket is not None:
            self._socket.release()

    def _dispose(self) -> None:
        try:
            if self.pool is not None:
                with suppress(Exception):  # the connection is not needed any more
                    self.pool.dispose()
        finally:
            self._forget_connection()


class _InThread(_Link):
    """The link for a driver without asyncio. Its thread is a daemon, and keeps no process alive."""

    def __init__(self, pool: sql.Pool | None) -> None:
        super().__init__(pool)
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        threading.Thread(target=self._work, name=_NAME, daemon=True).start()

    def start(self, function: Callable[[], object]) -> "asyncio.Future[Any]":
        loop, context = asyncio.get_running_loop(), contextvars.copy_context()
        future: asyncio.Future[Any] = loop.create_future()

        def call() -> None:
            result = context.run(function)
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(future.set_result, result)

        self._calls.put(call)
        return future

    def close(self) -> "asyncio.Future[Any]":
        closed = self.start(self._dispose)
        self._calls.put(None)
        return closed

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
            del call  # its result may be large


class _InTasks(_Link):
    """The link for a driver with asyncio. Each call is a task."""

    _call: "asyncio.Task[Any]"
    _closed: "asyncio.Task[None]"

    def start(self, function: Callable[[], object]) -> "asyncio.Future[Any]":
        self._call = start_task(greenlet_spawn(function), name=_NAME)
        return self._call

    def close(self) -> "asyncio.Future[Any]":
        async def dispose() -> None:
            await asyncio.wait([self._call])
            await asyncio.wait([self.start(self._dispose)])

        self._closed = start_task(dispose())
        return self._closed

    def interrupt(self) -> None:
        super().interrupt()
        asyncio.get_running_loop().call_later(_CANCEL_S, self._cancel)

    def _cancel(self) -> None:
        """End a call that still connects. After one cancellation, drivers wait for the server."""
        if not (self._call.done() and self._closed.done()):
            self._call.cancel()
            asyncio.get_running_loop().call_later(_CANCEL_S, self._cancel)


def failure(error: Exception) -> OperationalError:
    """Wrap ``error`` as an error of SQLAlchemy, after which a relay starts again."""
    return OperationalError(None, None, error)


def describe(error: BaseException) -> str:
    """Return the text of an error, without the statement and its parameters."""
    if isinstance(error, DBAPIError) and error.orig is not None:
        # The statements of a relay contain no records, so the driver's text has none either.
        return " ".join(text_of(error.orig).split()) or type(error.orig).__name__
    return error_text(error)
