"""Applies events to a read model, and stores the position in the same transactions.

Many events share a transaction. If a handler fails, the transaction is rolled back as a whole, and
the caller applies the events before that one again. So nothing of a failed handler remains, and no
event needs a savepoint, which would cost two round trips to a database server.

Each such transaction has these steps:

1. Write the row of the runner's lock (:mod:`.running_lock`), which fails if the lock is lost.
2. Lock the row of the version, and check that it has the expected position.
3. Call the handlers.
4. Store the new position, and commit.

Each *version* of the projection has its own tables and position. Readers use views, which show the
*live* version, until a later one *takes over*. The runner (``projection_loop.py``) creates a
session for each connection to the database. The *watchdog* ends a connection whose database does
not answer.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.logger import text_of
from quorumlog._base.runtime.sql_drivers import sqlstate
from quorumlog.errors import ConfigError, ForeignReadModel, ProjectionReplaced
from quorumlog.eventstore.models import Event
from quorumlog.projections.databases import Database, refuse_uncommitted_work, rolling_back
from quorumlog.projections.failures import failure_code
from quorumlog.projections.projection import Projection, check_result
from quorumlog.projections.running_lock import RunningLock, create_lock_table
from quorumlog.projections.stored_state import (
    Status,
    StoredState,
    StoredVersion,
    create_tables,
)
from quorumlog.projections.watchdog import Watchdog


class Failure(NamedTuple):
    """Why a transaction was rolled back, although the database works.

    Attributes:
        preceding: the number of events before the one whose handler failed. If the commit failed,
            that event is not known, and this is half of the events, rounded down. The runner
            then applies only these. If there are none, the first event has failed an attempt.
    """

    preceding: int
    error: Exception


class PositionMoved(Exception):
    """The stored position is not that of the session, for example because the version was
    dropped. The runner then opens a new session."""


class Session:
    """One version of a projection in an open database. One thread at a time uses it.

    All methods raise the errors of the driver if the database itself fails. Those that write
    raise LockLost if another runner has taken the lock.

    Attributes:
        position: all events before it were applied or set aside.
        event_id: the id of the event before ``position``. None: it is not known.
    """

    def __init__(
        self,
        database: Database,
        projection: Projection,
        owner: str,
        watchdog: Watchdog,
        clock: Clock,
    ) -> None:
        """``owner`` identifies the runner, so that it keeps its lock when it connects again."""
        self.position = 0
        self.event_id: str | None = None
        self.status: Status = "creating"
        self._database = database
        self._projection: Final = projection
        self._state = StoredState(database, projection.name)
        self._lock = RunningLock(database, projection.name, projection.version, owner, clock)
        self._watchdog = watchdog
        self._has_tables = False
        self.blocks_writers: Final = database.dialect == "sqlite"
        """Whether no other program can write to the database during a transaction."""

    def try_lock(self) -> bool:
        """Become the only session of this version, and create its tables if necessary.

        False: there is another one. Then this updates ``position``.

        Raises:
            ProjectionReplaced: a later version has taken over.
        """
        database = self._database
        if not self._has_tables:
            # Not `_watched`, which would roll the changes of the program back.
            with self._watchdog.watching(database.socket()):
                refuse_uncommitted_work(database)
            create_tables(database, self._watched)
            create_lock_table(database, self._watched)
            self._has_tables = True
        with self._watched():
            self._adopt(self._state.version(self._projection.version))
            is_locked = self._lock.acquire(self._watchdog.timeout_s)
            database.commit()
        if is_locked:
            with self._watched():
                self._begin_changing_tables()
                row = self._state.open_version(self._projection)
                self._commit_changed_tables()
                self._adopt(row)
        return is_locked

    def check_origin(self, event: Event | None) -> None:
        """Check that the read model was built from the events of this store.

        Args:
            event: the first event of the store that is not before ``position - 1``.

        Raises:
            ForeignReadModel: it is not the newest event of the read model.
        """
        position = self.position - 1
        # Compaction may have removed the event. Then another one is first.
        if event is None or (event.position == position and str(event.id) != self.event_id):
            raise ForeignReadModel(self._projection.name, position)

    def apply(self, events: Sequence[Event]) -> Failure | None:
        """Apply ``events`` in one transaction, or none of them.

        After an error of the driver, only the stored position shows whether they are applied.

        Raises:
            ProjectionReplaced: a later version has taken over.
            ConfigError: a handler has not run, or has ended the transaction.
            PositionMoved
        """
        watchdog = self._watchdog
        call = self._projection._call
        # An exception that the program is handling already must not count as a handler's cause.
        outer = sys.exception()
        handle = self._database.handle
        with self._watched():
            self._begin()
            for event in events:
                watchdog.has_progress = True
                try:
                    result = call(event, handle)
                except Exception as error:
                    return self._failure(events.index(event), error, outer)
                if result is not None:
                    check_result(event, result)
            try:
                is_committed = self._advance(events[-1])
            except Exception as error:
                return self._failure(len(events) // 2, error, outer)
            if not is_committed:
                raise ConfigError(
                    f"a handler of the projection {self._projection.name!r} has committed or "
                    "rolled back, or has ignored an error that ended the transaction, so the "
                    "database may have events that are applied again: leave that to the runner, "
                    "and do not use `executescript`, which commits"
                )
        return None

    def _failure(self, preceding: int, error: Exception, outer: BaseException | None) -> Failure:
        """Roll back. Raise ``error`` unless an event is its cause."""
        if failure_code(error, outer) is not None or self._database.was_disconnected:
            raise error
        # This raises an error if the connection is lost, whatever the handler has made of that.
        self._database.rollback()
        return Failure(preceding, error)

    def set_aside(self, event: Event, error: BaseException, attempts: int) -> None:
        """Store that the handler of ``event`` failed, and continue after it."""
        with self._watched():
            self._begin()
            self._state.set_aside(self._projection.version, event, error, attempts)
            self._advance(event)

    def take_over(self, *, keep_tables: bool, always: bool) -> int | None:
        """Let readers see this version.

        Args:
            keep_tables: whether to keep the tables of earlier versions.
            always: whether to take over although the live version has applied more events.

        Returns:
            None if this version is live now. Otherwise the position of the live version, which is
            ahead, and nothing has changed.

        Raises:
            ConfigError: the database refuses to change a view.
        """
        projection, outer = self._projection, sys.exception()
        with self._watched():
            self._begin_changing_tables()
            self._check_row(self._state.version(projection.version, lock=True))
            try:
                ahead = self._state.take_over(projection, keep_tables=keep_tables, always=always)
            except Exception as error:
                # 42501 is a lack of privileges, as for the view of another owner. Unlike other
                # failures of the database, it does not pass.
                if failure_code(error, outer) is not None and sqlstate(error) != "42501":
                    raise
                self._database.rollback()
                raise ConfigError(
                    f"version {projection.version} of the projection {projection.name!r} cannot "
                    "replace the views of the earlier one. Change or drop what depends on them, "
                    f"and start the runner again. The database says: {text_of(error)}"
                ) from error
            self._commit_changed_tables()
        if ahead is None:
            self.status = "live"
        return ahead

    def check_version(self) -> None:
        """Check that other transactions have neither dropped nor replaced this version, and keep
        the lock.

        Raises:
            ProjectionReplaced: a later version has taken over.
            PositionMoved: it was dropped.
        """
        with self._watched():
            if self._lock.is_due:
                self._lock.hold(self._watchdog.timeout_s)
            self._check_row(self._state.version(self._projection.version))
            self._database.commit()

    def is_connected(self) -> bool:
        try:
            with self._watched():
                self._database.execute("SELECT 1")
                self._database.rollback()
        except Exception:
            return False
        return True

    def end_lease(self) -> None:
        """Let the next runner begin at once."""
        if self._lock.is_leased:
            with self._watched():
                self._lock.end_lease(self._watchdog.timeout_s)
                self._database.commit()

    def close(self) -> None:
        try:
            self._lock.close()
        finally:
            self._database.close()

    @contextmanager
    def _watched(self) -> Iterator[None]:
        """Limit the time of the next transaction, and roll it back after an exception."""
        with self._watchdog.watching(self._database.socket()), rolling_back(self._database):
            yield

    def _begin(self) -> None:
        """Begin a transaction with steps 1 and 2."""
        self._database.begin()
        self._lock.hold(self._watchdog.timeout_s)
        self._check_row(self._state.version(self._projection.version, lock=True))

    def _begin_changing_tables(self) -> None:
        # MySQL commits at each change of a table. After that, only the lease keeps others out.
        self._database.begin()
        self._lock.hold(self._watchdog.timeout_s, extra_s=self._watchdog.timeout_s)

    def _commit_changed_tables(self) -> None:
        self._lock.hold(self._watchdog.timeout_s)
        self._database.commit()

    def _adopt(self, row: StoredVersion | None) -> None:
        """Continue from the stored state of the version, if it has one."""
        if row is not None:
            self._check_status(row)
            self.position, self.event_id, self.status = row.position, row.event_id, row.status

    def _check_row(self, row: StoredVersion | None) -> None:
        if row is None or row.position != self.position:
            raise PositionMoved
        self._check_status(row)

    def _advance(self, last: Event) -> bool:
        """Store the position after ``last``, and commit.

        False: a handler has ended the transaction, and this changes nothing.
        """
        position = last.position + 1
        event_id = str(last.id)
        if not self._database.is_in_transaction:
            return False
        # Not every driver can tell. The lock's condition is false after a rollback in any case.
        if not self._state.advance(
            self._projection.version, position, event_id, self._lock.condition
        ):
            return False
        if self._lock.is_due:
            self._lock.hold(self._watchdog.timeout_s)
        self._database.commit()
        self.position, self.event_id = position, event_id
        return True

    def _check_status(self, row: StoredVersion) -> None:
        if row.status == "replaced":
            live = [each.version for each in self._state.versions() if each.status == "live"]
            raise ProjectionReplaced(self._projection.name, row.version, max(live, default=0))
