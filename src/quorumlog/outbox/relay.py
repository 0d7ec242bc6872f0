"""``AsyncRelay``: does the work of an outbox under a lock, and starts again after each error.

A relay appends the rows of an SQL table, the outbox, to their topics. :mod:`.work` has the
steps that make this happen exactly once. The outbox has a random identity in the database, which
names its table in the cluster. That table also has the lock, so that only one relay works.
"""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, Self

import sqlalchemy as sql
from sqlalchemy.exc import SQLAlchemyError

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog._base.scalars import argument
from quorumlog.client.client import AsyncClient
from quorumlog.coordination import arguments
from quorumlog.coordination.locking import DEFAULT_TTL_S
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    InvariantViolation,
    LockLost,
    QuorumlogError,
    WrongContext,
)
from quorumlog.outbox.database import Database, describe
from quorumlog.outbox.django_engine import DjangoConnection, engine_of
from quorumlog.outbox.outbox import Outbox
from quorumlog.outbox.rows import Rows
from quorumlog.outbox.work import RelayRun
from quorumlog.protocol.names import OUTBOX_TABLE
from quorumlog.protocol.table_limits import MIN_LEASE_TTL_MS

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

_log = get_logger(__name__)

DEFAULT_POLL_S: Final = 0.1
DEFAULT_DATABASE_TIMEOUT_S: Final = 10.0

_MAX_DATABASE_TIMEOUT_S: Final = 86_400
_LOCK: Final = "relay"
_RETRY_S: Final = 1.0
_RELEASE_S: Final = 1.0
"""A relay does not wait longer for the release of its lock, which then expires."""


class AsyncRelay:
    """Appends the rows of an outbox to their topics, and deletes them. Any number of relays can
    work on one outbox.

    ``async with`` runs it in the background until the block ends.

    Before PgBouncer 1.21, turn prepared statements off in the engine's ``connect_args``. With
    psycopg, set ``prepare_threshold`` to None. With asyncpg, set ``statement_cache_size`` and
    ``prepared_statement_cache_size`` to 0, and ``prepared_statement_name_func`` to
    ``lambda: f"s{uuid4().hex}"``.

    A relay opens one connection outside the engine's pool. It does not wait for open transactions:
    it appends a locked row and deletes it later, and pauses only when 900 such rows are locked.

    Args:
        engine: an ``AsyncEngine``, or an ``Engine``, which the relay uses in a thread. Or a
            connection of Django, with whose settings the relay opens its own.
        poll_s: how long the relay waits after it has found no rows.
        ttl_s: another relay takes over this long after the working one has died.
        database_timeout_s: the time limit of each call to the database. After it, the relay
            releases its lock, and continues with a new connection.
    """

    def __init__(
        self,
        outbox: Outbox,
        engine: "sql.Engine | AsyncEngine | DjangoConnection",
        client: AsyncClient,
        *,
        poll_s: float = DEFAULT_POLL_S,
        ttl_s: float = DEFAULT_TTL_S,
        database_timeout_s: float = DEFAULT_DATABASE_TIMEOUT_S,
    ) -> None:
        if not isinstance(client, AsyncClient):
            raise InvalidArgument(
                f"client must be an AsyncClient, not {type(client).__name__}: for a Client, use "
                "`Relay`"
            )
        if not checks.seconds("poll_s", poll_s) > 0:
            raise InvalidArgument(f"poll_s must be greater than 0, not {poll_s}")
        arguments.ttl_ms(ttl_s, MIN_LEASE_TTL_MS)
        limit_s = checks.seconds("database_timeout_s", database_timeout_s)
        if not 0 < limit_s <= _MAX_DATABASE_TIMEOUT_S:
            raise InvalidArgument(
                f"database_timeout_s must be greater than 0 and at most {_MAX_DATABASE_TIMEOUT_S}, "
                f"not {database_timeout_s}"
            )
        self._engine: sql.Engine | AsyncEngine = engine_of(engine)
        if not isinstance(getattr(engine, "sync_engine", self._engine), sql.Engine):
            raise InvalidArgument(
                "engine must be an Engine, an AsyncEngine or a Django connection, not "
                f"{type(engine).__name__}: use `sqlalchemy.create_engine`"
            )
        self._name = outbox.table.fullname
        self._outbox = outbox
        self._database_timeout_s = limit_s
        self._client = client
        self._poll_s: float = argument(poll_s)
        self._ttl_s = ttl_s
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise WrongContext("this relay is already running: create another one")
        self._task = start_task(self.run(), name=f"relay of {self._name}")
        self._task.add_done_callback(self._report_end)
        return self

    async def __aexit__(self, *error: object) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    def _report_end(self, task: "asyncio.Task[None]") -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _log.error("outbox_relay_failed", outbox=self._name, error=describe(error))

    async def run(self) -> None:
        """Relay rows until this is cancelled, or wait while another relay does so.

        After an error of the database or the cluster, it logs a warning and tries again.

        Raises:
            Closed: the client was closed.
        """
        database = Database(self._engine, self._database_timeout_s)
        while True:
            try:
                async with self._work(database) as work:
                    await self._work_under_lock(work)
            except (Closed, InvariantViolation):
                raise
            except (QuorumlogError, SQLAlchemyError, OSError) as error:
                _log.warning("outbox_relay_interrupted", outbox=self._name, error=describe(error))
                await asyncio.sleep(_RETRY_S)

    async def _work_under_lock(self, work: RelayRun) -> None:
        holder = f"{socket.gethostname()}, process {os.getpid()}"
        held = await work.table.lock(_LOCK, ttl_s=self._ttl_s, value=holder).acquire()
        try:
            _log.info("outbox_relay_started", outbox=self._name, table=work.table.name)
            while work.is_current:
                if not held.is_valid:
                    raise LockLost(held.id)
                if not await work.step():
                    await asyncio.sleep(self._poll_s)
        finally:
            # Also after an error, because another relay may reach the database.
            if (releasing := held._abandon()) is not None:
                await asyncio.wait([releasing], timeout=_RELEASE_S)

    async def drain(self) -> int:
        """Relay the rows that are committed now, unless they fail, and return how many this call
        has appended. It does not wait for other relays.

        Raises:
            QuorumlogError, SQLAlchemyError: the cluster or the database has failed. The call can be
                repeated.
        """
        database = Database(self._engine, self._database_timeout_s)
        appended = 0
        while True:
            async with self._work(database) as work:
                appended += await work.drain()
            if work.is_current:
                return appended

    @asynccontextmanager
    async def _work(self, database: Database) -> AsyncIterator[RelayRun]:
        """Read the outbox's identity, open its table in the cluster, and yield the work on both."""
        rows = Rows(self._outbox, database)
        try:
            identity = await rows.identity()
        finally:
            await database.close()  # the wait for the lock can be long
        table = self._client.table(f"{OUTBOX_TABLE}{identity}")
        # Created here, so that an error of the table is not taken for that of a row.
        await table._port.open()
        work = RelayRun(self._name, rows, identity, table)
        try:
            yield work
        finally:
            try:
                await database.close()
            finally:
                await work.close()
