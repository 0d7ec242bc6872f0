"""The lock that lets only one runner work on a version of a projection.

A runner stores its position in the events in the same transactions. Each version of a projection
has its own position and lock. ``session.py`` uses :class:`RunningLock`.

The lock is a row of ``quorumlog_projection_locks``, so it depends on no session, and works through
any pool. Each transaction of the runner first writes to this row, if it still is the owner. So no
other runner can take the lock during a transaction, and one that has lost it changes nothing.

On a server the row is a lease, which ends by the clock of the database. With SQLite all runners are
on one machine, and a lock file shows whether the owner still runs.

Each write to the row also counts up its *turn*. The runner stores its position only if the row
still has that turn, which shows that no handler has rolled the transaction back in between::

    hold()               the row has turn 8, not committed
    a handler            writes rows of the read model, and then calls ROLLBACK: the turn is 7 again
    store the position   requires turn 8 (``condition``), and so changes nothing

A runner that hangs within a transaction keeps the row locked, even after its lease has ended. So
that transaction has to be ended after ``timeout_s`` of silence. PostgreSQL does that itself
(``_END_IF_IDLE``). With MySQL, the waiting runner does it (``_end_silent_transaction``).
"""

import os
import secrets
import socket
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.system import SystemLock, lock_file
from quorumlog.errors import ConfigError
from quorumlog.projections.databases import Database, Guard, has_table, transaction
from quorumlog.projections.failures import failure_code
from quorumlog.projections.postgresql_views import copy_grants

_LEASE_S: Final = 10.0
"""Another runner can take the lock this long after the last transaction of its owner."""
_RENEWALS: Final = 3
"""How often an owner without events renews its lease in that time."""

_TABLE: Final = "quorumlog_projection_locks"
_COLUMNS: Final = (
    "(name VARCHAR(100) NOT NULL, version INTEGER NOT NULL, owner VARCHAR(100) NOT NULL, "
    "expires_at DOUBLE PRECISION NOT NULL, turn BIGINT, session_id BIGINT, "
    "timeout_s DOUBLE PRECISION, PRIMARY KEY (name, version))"
)
"""``expires_at`` is in seconds since 1970. The last three columns describe the last transaction."""
_ROW: Final = "name = ? AND version = ?"

_NOW: Final = {
    "sqlite": "0",
    "postgresql": "extract(epoch FROM clock_timestamp())",
    # UNIX_TIMESTAMP(NOW(6)) repeats an hour at the end of summer time.
    "mysql": "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) / 1e6",
}
_SESSION: Final = {"sqlite": "NULL", "postgresql": "pg_backend_pid()", "mysql": "CONNECTION_ID()"}
_SKIP_LOCKED: Final = {
    "postgresql": "SKIP LOCKED",
    # Earlier releases of MySQL and MariaDB wait for the end of the other transaction.
    "mysql": "/*!80001 SKIP LOCKED */ /*M!100600 SKIP LOCKED */",
}
_IDLE_SETTING: Final = "'idle_in_transaction_session_timeout'"
_END_IF_IDLE: Final = (
    f" RETURNING CASE WHEN extract(epoch FROM CAST(current_setting({_IDLE_SETTING}) AS interval)) "
    "NOT BETWEEN 0.001 AND timeout_s "
    f"THEN set_config({_IDLE_SETTING}, CAST(ceil(1000 * timeout_s) AS text), true) END"
)
"""Lets PostgreSQL end this transaction if the runner falls silent. A stricter setting remains.

It is a clause of the ``UPDATE`` in ``hold``, so it needs no statement of its own. The present
setting is replaced if it is 0, which means no limit, or above ``timeout_s``. The argument ``true``
limits the change to this transaction, so nothing remains in a pooled connection."""


_NO_PRIVILEGE: Final = ("42501", "1142")
"""The codes of PostgreSQL and of MySQL for a statement that the user may not run."""


class _LockRow(NamedTuple):
    """The committed row of a lock. ``is_free``: it has expired, or this runner is its owner."""

    owner: str
    is_free: bool
    expires_at: float


class LockLost(Exception):
    """Another runner has taken the lock. This runner then opens a new session."""


class TransactionRemains(TimeoutError):
    """The database still runs a transaction on a lost connection of this runner. The runner
    tries again, and does not count this as a failed try."""


def new_owner() -> str:
    """The name of a runner in the table, which also shows an operator where it runs."""
    return f"{ascii(socket.gethostname())[1:-1]:.64}:{os.getpid()}:{secrets.token_hex(8)}"


def create_lock_table(database: Database, guard: Guard) -> None:
    """Create the table if necessary, beside ``quorumlog_projections`` and with its privileges.

    Raises:
        ConfigError: the user of the database may not create it.
    """

    def exists() -> bool:
        with guard():
            return has_table(database, _qualified_table(database))

    if exists():
        return
    try:
        with guard(), transaction(database):
            table = _qualified_table(database)
            database.execute(f"CREATE TABLE IF NOT EXISTS {table} {_COLUMNS}")
            if database.dialect == "postgresql":
                copy_grants(database, "quorumlog_projections", table)
    except Exception as error:
        # In PostgreSQL, this fails if another process creates it at the same time.
        if exists():
            return
        if failure_code(error) in _NO_PRIVILEGE:
            raise ConfigError(
                f"the user of the database may not create or read the table {_TABLE}: run `CREATE "
                f"TABLE {_TABLE} {_COLUMNS}`, and grant SELECT, INSERT and UPDATE on it"
            ) from error
        raise


def _qualified_table(database: Database) -> str:
    """With PostgreSQL's ``search_path``, the name alone could mean the table of another tenant."""
    if database.dialect != "postgresql":
        return _TABLE
    [(schema,)] = database.execute(
        "SELECT CAST(CAST(relnamespace AS regnamespace) AS text) FROM pg_class "
        "WHERE oid = CAST('quorumlog_projections' AS regclass)"
    )
    return f"{schema}.{_TABLE}"


class RunningLock:
    """The lock of a version, as one connection sees it. Each method is part of the present
    transaction."""

    def __init__(
        self, database: Database, name: str, version: int, owner: str, clock: Clock
    ) -> None:
        self._database = database
        self._key = name, version
        self._owner = owner
        self._clock = clock
        self._now = _NOW[database.dialect]
        self._file: SystemLock | None = None
        self._turn = 0
        self._renewed_s: float | None = None
        """None: this object does not have the lease."""

    @property
    def is_leased(self) -> bool:
        """Whether this object has a lease, which ends unless it is renewed."""
        return self._renewed_s is not None

    @property
    def is_due(self) -> bool:
        """Whether it is time to call :meth:`hold`."""
        renewed_s = self._renewed_s
        return renewed_s is not None and self._elapsed_s(renewed_s) > _LEASE_S / _RENEWALS

    @property
    def condition(self) -> tuple[str, tuple[object, ...]]:
        """SQL with its values, which is false if the last :meth:`hold` was rolled back."""
        sql = f"EXISTS (SELECT 1 FROM {_TABLE} WHERE {_ROW} AND owner = ? AND turn = ?)"
        return sql, (*self._key, self._owner, self._turn)

    def acquire(self, timeout_s: float) -> bool:
        """Try to become the owner. False: another runner has the lock.

        Raises:
            TransactionRemains
        """
        database = self._database
        is_sqlite = database.dialect == "sqlite"
        if not (self._lock_file() if is_sqlite else self._lock_row()):
            return False
        database.change(
            f"UPDATE {_TABLE} SET owner = ?, turn = 0 WHERE {_ROW}", self._owner, *self._key
        )
        self.hold(timeout_s)
        return True

    def hold(self, timeout_s: float, *, extra_s: float = 0.0) -> None:
        """Keep the lock until the end of the transaction, and renew the lease.

        Args:
            timeout_s: the database may end the transaction if the runner is silent for this time.
            extra_s: how much longer than usual the lease lasts.

        Raises:
            LockLost: another runner has it.
        """
        dialect = self._database.dialect
        self._turn += 1
        now_s = self._clock.monotonic_s()
        count = self._database.change(
            f"UPDATE {_TABLE} SET expires_at = {self._now} + ?, turn = ?, timeout_s = ?, "
            f"session_id = {_SESSION[dialect]} WHERE {_ROW} AND owner = ?"
            + (_END_IF_IDLE if dialect == "postgresql" else ""),
            *(_LEASE_S + extra_s, self._turn, timeout_s, *self._key, self._owner),
        )
        # SQLite has no lease to renew, because the lock file shows that the owner runs.
        self._renewed_s = now_s if count and dialect != "sqlite" else None
        if not count:
            raise LockLost

    def end_lease(self, timeout_s: float) -> None:
        """Let the next runner begin at once. Raises as :meth:`hold`."""
        # The negative time puts the end of the lease into the past.
        self.hold(timeout_s, extra_s=-2 * _LEASE_S)

    def close(self) -> None:
        if self._file is not None:
            self._file.release()

    def _elapsed_s(self, since_s: float) -> float:
        return self._clock.monotonic_s() - since_s

    def _lock_file(self) -> bool:
        """With SQLite: lock a file beside the database. False: another runner has it."""
        database = self._database
        path = next(
            file for _, name, file in database.execute("PRAGMA database_list") if name == "main"
        )
        # Without a path, the database is in memory, and only this connection has it.
        if path:
            name, version = self._key
            try:
                self._file = lock_file(f"{path}-{name}-v{version}.lock")
            except BlockingIOError:
                return False
        database.begin()
        self._insert_row()
        return True

    def _lock_row(self) -> bool:
        """On a server: lock the row if its lease is free. Returns whether that has succeeded.

        The row is read first, so that a waiting runner never holds up the one that works.
        """
        database = self._database
        owner = self._owner
        is_free = f"(owner = ? OR expires_at < {self._now})"
        found = database.execute(
            f"SELECT owner, {is_free}, expires_at FROM {_TABLE} WHERE {_ROW}", owner, *self._key
        )
        row = _LockRow(*found[0]) if found else None
        if row is not None and not row.is_free:
            return False
        if row is None:
            self._insert_row()
        if database.execute(
            f"SELECT 1 FROM {_TABLE} WHERE {_ROW} AND {is_free} "
            f"FOR UPDATE {_SKIP_LOCKED[database.dialect]}",
            *(*self._key, owner),
        ):
            return True
        # The lease seemed free, but another transaction has locked or just renewed the row.
        if row is not None and database.dialect == "mysql":
            self._end_silent_transaction(row.expires_at)
        # The row names this runner, so the other transaction is taken to be its own, on a
        # connection that it has lost.
        if row is not None and row.owner == owner:
            raise TransactionRemains(
                "the database has not ended the transaction of a lost connection"
            )
        return False

    def _insert_row(self) -> None:
        is_mysql = self._database.dialect == "mysql"
        self._database.change(
            f"INSERT INTO {_TABLE} (name, version, owner, expires_at) VALUES (?, ?, '', 0) "
            + ("ON DUPLICATE KEY UPDATE name = name" if is_mysql else "ON CONFLICT DO NOTHING"),
            *self._key,
        )

    def _end_silent_transaction(self, committed_expiry: float) -> None:
        """End the transaction that has locked the row, if its runner has been silent for too long.

        MySQL has no time limit for one transaction. One for the session would remain in a pool.

        Only a change that is not committed names the session of that transaction. A committed one
        names a session that the program may use by now, or that has got the id after a restart.
        """
        database = self._database
        # As a statement, because a session of SQLAlchemy must keep its connection.
        database.execute("ROLLBACK")
        database.execute("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
        for session, expiry in database.execute(
            f"SELECT id, expires_at FROM {_TABLE} JOIN information_schema.processlist "
            f"ON id = session_id WHERE {_ROW} AND command = 'Sleep' AND time > timeout_s",
            *self._key,
        ):
            # Each `hold` writes a new expiry, so another value is a change that is not committed.
            if expiry != committed_expiry:
                # It may have ended meanwhile, or belong to another user.
                with suppress(Exception):
                    database.execute(f"KILL {int(session)}")
