"""The projection loop: keeps a read model up to date, retries what fails, and sizes transactions.

A runner (:mod:`.runner` for threads, :mod:`.aio` for asyncio) reads the events from the store,
and leaves all work in the database to this module. A *session* is one open connection to that
database. The runner calls:

1. :meth:`ProjectionLoop.open`, which connects and waits for the projection's lock.
2. :meth:`ProjectionLoop.start`, and then :meth:`ProjectionLoop.apply` for each batch of events.
3. :meth:`ProjectionLoop.take_over` when a new version has caught up, so that readers see it.

If the database fails in step 2 or 3, the method raises :class:`Reopen`, and the runner begins again
with step 1, from the stored position. If a handler fails, its transaction is rolled back. The
events before the failed one are then applied again, and the failed one is tried alone. If the
store is unavailable, the runner calls :meth:`ProjectionLoop.wait_for_store`, and reads again.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.backoff import delay_after
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.unpatched import Empty, SimpleQueue
from quorumlog._base.scalars import convert_fields
from quorumlog.errors import (
    Closed,
    ConfigError,
    ForeignReadModel,
    HistoryLost,
    InvariantViolation,
    OutcomeUnknown,
    ProjectionError,
    ProjectionFailed,
    ProjectionLocked,
    Unavailable,
)
from quorumlog.eventstore.models import CaughtUp, Event
from quorumlog.projections.database_source import DatabaseSource
from quorumlog.projections.failures import failure_code
from quorumlog.projections.progress import Progress, RunnerState, Waiters
from quorumlog.projections.projection import Projection
from quorumlog.projections.running_lock import LockLost, TransactionRemains, new_owner
from quorumlog.projections.session import PositionMoved, Session
from quorumlog.projections.stored_state import failure_text
from quorumlog.projections.watchdog import MAX_TIMEOUT_S, Watchdog

_log = get_logger(__name__)

OUTAGE_ERRORS: Final = (Unavailable, OutcomeUnknown)
"""How a client reports that the cluster has not served a call within its timeout."""

_TRANSACTION_S: Final = 0.1
"""The number of events in a transaction is adapted to this duration, because other writers of the
database may have to wait for its end."""
_FIRST_EVENTS: Final = 100
_MAX_EVENTS: Final = 10_000
_PAUSE_SHARE: Final = 0.1
"""How long to pause after a long transaction, as a share of its duration. Other writers of an
SQLite file only check from time to time whether it is free."""

_END_S: Final = 1.0
"""How old the known end of the store may be."""

_FIRST_DELAY_S: Final = 0.1
_MAX_DELAY_S: Final = 30.0
_MAX_DATABASE_DELAY_S: Final = 5.0
_FAILURES_AT_START: Final = 7
"""How often a runner that starts tries again. The delays add up to 11 s."""
_FAILURES_OF_JOB: Final = 65
"""How often ``catch_up`` tries again without progress. The delays add up to 5 minutes."""

_TIMEOUT_S: Final = 30.0
_ONLY_CONNECTION_TIMEOUT_S: Final = 600.0
"""A runner that cannot connect again has no second try for a slow handler."""

_POLL_S: Final = 1.0
"""A runner without new events checks this often whether its version was dropped or replaced, and
one that waits for another runner, whether that has ended."""
_POLL_FOR_WAITERS_S: Final = 0.02
"""The same while callers wait for a position, which the other runner advances."""


class Reopen(Exception):
    """The database has to be opened again, and the events read again from its position."""


class Wakeup:
    """A sleep of one thread that any thread and any signal handler can end."""

    def __init__(self) -> None:
        self.is_stopped = False
        self._messages: SimpleQueue[None] = SimpleQueue()

    def stop(self) -> None:
        self.is_stopped = True
        self._messages.put(None)

    def wake(self) -> None:
        self._messages.put(None)

    def sleep(self, seconds: float) -> None:
        if not self.is_stopped:
            with suppress(Empty):
                self._messages.get(timeout=seconds)


@dataclass(frozen=True, slots=True)
class Options:
    """How a runner works. :class:`quorumlog.projections.ProjectionRunner` describes them."""

    attempts: int = 5
    set_aside: bool = False
    keep_replaced: bool = False
    wait_for_lock: bool = True
    timeout_s: float | None = None

    def __post_init__(self) -> None:
        convert_fields(self)
        if type(self.attempts) is not int or self.attempts < 1:
            raise ConfigError(f"attempts must be a number from 1 on, not {self.attempts!r}")
        if self.timeout_s is not None and not (
            isinstance(self.timeout_s, int | float) and 0 < self.timeout_s <= MAX_TIMEOUT_S
        ):
            raise ConfigError(
                f"timeout_s must be more than 0 and at most {MAX_TIMEOUT_S}, not {self.timeout_s!r}"
            )


class ProjectionLoop:
    """The part of a runner that uses the database.

    One thread at a time calls the methods, which block. Any thread may use ``progress`` and
    ``wait_for``.

    Attributes:
        opened: done when the database was opened for the first time, or with the error that
            prevented it.
        poll_s: when there are no new events for this time, the runner calls :meth:`check_version`.
        is_job: whether a caller waits for the end, so that the database may not fail for ever.
    """

    def __init__(
        self,
        projection: Projection,
        source: DatabaseSource,
        options: Options,
        clock: Clock,
    ) -> None:
        self.opened: Future[None] = Future()
        self.waiters = Waiters()
        self.wakeup = Wakeup()
        self.poll_s: Final = _POLL_S
        self.is_job = False
        self._projection = projection
        self._source = source
        self._options = options
        self._clock = clock
        self._owner = new_owner()
        usual_s = _TIMEOUT_S if source.can_reopen else _ONLY_CONNECTION_TIMEOUT_S
        self._watchdog = Watchdog(projection.name, options.timeout_s or usual_s, clock)
        self._session: Session | None = None
        self._state: RunnerState = "starting"
        self._position = 0
        self._passed = 0
        self._error: BaseException | None = None
        self._failures = 0
        """Errors of the database since it last worked."""
        self._tries = 0
        """The same, without the errors at which it was still running a statement of this runner."""
        self._limit = _FIRST_EVENTS
        """The number of events in the next transaction."""
        self._paused_until_s = 0.0
        """The next transaction does not begin earlier. Reading its events is part of the pause."""
        self._begin = clock.monotonic_s(), 0
        """When this runner began to apply events, and at which position."""
        self._end_position = 0
        self._end_read_s = 0.0
        self._is_caught_up = False
        """Whether the history of the store is applied, so that only new events follow."""

    @property
    def progress(self) -> Progress:
        begin_s, begin_position = self._begin
        position = self._position
        elapsed_s = self._clock.monotonic_s() - begin_s
        return Progress(
            state=self._state,
            position=position,
            end_position=max(position, self._end_position),
            positions_per_s=(position - begin_position) / elapsed_s if elapsed_s > 0 else 0.0,
            error=self._error,
        )

    def wait_for(self, position: int) -> Future[None]:
        """A future that is done when all events before ``position`` are applied."""
        future = self.waiters.wait_for(position)
        if self._state == "waiting":
            self.wakeup.wake()
        return future

    # -- opening and closing -------------------------------------------------------------------

    def open(self) -> Session | None:
        """Open the database, and wait until no other runner works on the projection.

        None: the runner was stopped.

        Raises:
            ProjectionLocked: another runner does, and the options say not to wait.
            ProjectionReplaced: a later version has taken over.
            Exception: the database could not be opened the first time. Later, this tries again.
        """
        while not self.wakeup.is_stopped:
            try:
                if self._session is None:
                    self._session = Session(
                        self._source.open(),
                        self._projection,
                        self._owner,
                        self._watchdog,
                        self._clock,
                    )
                is_locked = self._session.try_lock()
            except (ProjectionError, ConfigError, InvariantViolation):
                raise
            except Exception as error:
                if not self.opened.done() and not self._delays_start(error):
                    raise
                self._recover(error)
                continue
            if is_locked:
                return self._session
            self._wait_for_lock(self._session)
        return None

    def _delays_start(self, error: Exception) -> bool:
        """Whether to try again. A wrong address, password or path is reported at once."""
        code = failure_code(error)
        if self._tries >= _FAILURES_AT_START:
            return False
        if self._session is None:
            return code is not None and code.startswith("SQLITE_BUSY")
        return code is not None or isinstance(error, LockLost | TimeoutError)

    def start(self, session: Session) -> None:
        """Begin to apply events."""
        position = session.position
        self._begin = self._clock.monotonic_s(), position
        self._is_caught_up, self._passed = False, 0
        self._state = "live" if session.status == "live" else "building"
        self._log("info", "projection_started", position=position)
        self._advanced(session)
        self._set_opened()

    def _wait_for_lock(self, session: Session) -> None:
        if not self._options.wait_for_lock:
            raise ProjectionLocked(self._projection.name, self._projection.version)
        if self._state != "waiting":
            self._state = "waiting"
            self._log("info", "projection_waiting")
        self._succeeded(session)
        self._set_opened()
        self.wakeup.sleep(_POLL_FOR_WAITERS_S if self.waiters else _POLL_S)

    def _advanced(self, session: Session) -> None:
        self._position = max(session.position, self._passed)
        self.waiters.advance(self._position)

    def passed(self, session: Session, position: int) -> None:
        """The subscription has returned all events before ``position``, and :meth:`apply` got them.
        This is beyond the stored position if compaction has removed the last ones."""
        if not self.wakeup.is_stopped:
            self._passed = position
            self._advanced(session)
            if isinstance(self._error, OUTAGE_ERRORS):
                self._error = None

    def _succeeded(self, session: Session) -> None:
        """A transaction was committed."""
        self._advanced(session)
        self._error, self._failures, self._tries = None, 0, 0

    def _set_opened(self) -> None:
        if not self.opened.done():
            self.opened.set_result(None)

    def _recover(self, error: Exception) -> None:
        """Wait before the database is opened again.

        Raises:
            Exception: ``error``, if the program's own connection is lost, or a job gives up.
        """
        self._failures += 1
        self._tries += not isinstance(error, TransactionRemains)
        self._error = error
        if self.is_job and self._tries > _FAILURES_OF_JOB:
            raise error
        code = failure_code(error)
        self._log("warning", "projection_database_failed", error=error_text(error), code=code)
        session = self._session
        if not self._source.can_reopen and session is not None and not session.is_connected():
            raise error
        self._close_session()
        self.wakeup.sleep(delay_after(self._failures, _FIRST_DELAY_S, _MAX_DATABASE_DELAY_S))

    def wait_for_store(self, error: Exception, *, reopens: bool = False) -> None:
        """Pause after one of the ``OUTAGE_ERRORS``. With ``reopens``, :meth:`open` comes next.

        Raises:
            Exception: ``error``, if the program waits in ``start`` or ``catch_up``.
        """
        if self.is_job or not self.opened.done():
            raise error
        self._error = error
        self._log("warning", "projection_store_unavailable", error=error_text(error))
        if reopens:
            self._close_session()
        self.wakeup.sleep(self.poll_s)

    def close(self, error: BaseException) -> None:
        """End the session. ``error`` is for the callers that wait."""
        is_reported = isinstance(error, ProjectionFailed)  # as the exception of its handler
        if not (is_reported or isinstance(error, Closed)):
            self._error = error
        self._state = "stopped"
        try:
            if self._session is not None:
                # If this fails, the lease ends by itself.
                with suppress(Exception):
                    self._session.end_lease()
        finally:
            self._close_session()
            self._watchdog.close()
            self.waiters.end(error)
            if not self.opened.done():
                self.opened.set_exception(error)

    def _close_session(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            # The connection may be lost.
            with suppress(Exception):
                session.close()

    # -- events --------------------------------------------------------------------------------

    def apply(self, session: Session, items: Sequence[Event | CaughtUp]) -> bool:
        """Apply the events among ``items``, unless the runner is stopped.

        Returns:
            Whether all events that the store had are applied.

        Raises:
            Reopen: the database failed or has another position, or the lock is lost. Some of the
                events may be applied.
            ProjectionFailed: a handler failed too often.
            ProjectionReplaced: a later version has taken over.
        """
        events = [item for item in items if isinstance(item, Event)]
        self._is_caught_up |= len(events) < len(items)
        # The next transaction has `count` events from `begin` on. `attempts` counts the failures of
        # the event at `begin`.
        begin, count, attempts = 0, self._limit, 0
        while begin < len(events) and not self.wakeup.is_stopped:
            pause_s = self._paused_until_s - self._clock.monotonic_s()
            if pause_s > 0:
                self._paused_until_s = 0.0
                self.wakeup.sleep(pause_s)
                continue
            chunk = events[begin : begin + count]
            begin_s = self._clock.monotonic_s()
            try:
                with self._reopening():
                    failure = session.apply(chunk)
            except Reopen:
                # A shorter transaction needs less space and time, and has fewer conflicts.
                self._limit = max(1, len(chunk) // 2)
                raise
            if failure is None:
                elapsed_s = self._clock.monotonic_s() - begin_s
                self._adapt_limit(len(chunk), elapsed_s)
                self._watchdog.applied(elapsed_s)
                self._succeeded(session)
                begin, count, attempts = begin + len(chunk), self._limit, 0
                if session.blocks_writers and elapsed_s > _TRANSACTION_S / 4:
                    self._paused_until_s = begin_s + elapsed_s * (1 + _PAUSE_SHARE)
                continue
            # The rollback does not undo what the handlers have changed in the events' data.
            events[begin : begin + len(chunk)] = [event._unread() for event in chunk]
            if failure.preceding > 0:
                # The events before the failed one were rolled back with it. Apply them alone.
                count = failure.preceding
            elif isinstance(failure.error, OUTAGE_ERRORS) and not self.is_job:
                # The handler has called the cluster, so the event is not at fault.
                self.wait_for_store(failure.error)
                self.check_version(session)
            else:
                count, attempts = 1, attempts + 1
                if self._failed(session, chunk[0], failure.error, attempts):
                    begin, count, attempts = begin + 1, self._limit, 0
        return self._is_caught_up and not self.wakeup.is_stopped

    def check_version(self, session: Session) -> None:
        """Check that the version was neither dropped nor replaced, and keep the lock. Raises as
        :meth:`apply`."""
        with self._reopening():
            session.check_version()

    def _sleep_with_lock(self, session: Session, seconds: float) -> None:
        """Sleep in short steps, and renew the lock between them."""
        while seconds > self.poll_s and not self.wakeup.is_stopped:
            self.wakeup.sleep(self.poll_s)
            self.check_version(session)
            seconds -= self.poll_s
        self.wakeup.sleep(seconds)

    def _failed(self, session: Session, event: Event, error: Exception, attempts: int) -> bool:
        """Handle a failed attempt: wait for the next one, set the event aside, or raise.

        Returns whether to continue with the next event.
        """
        self._error = error
        name = self._projection.name
        at = {"position": event.position, "type": event.type}
        if attempts < self._options.attempts:
            self._log("warning", "event_failed", error=error_text(error), attempts=attempts, **at)
            self._sleep_with_lock(session, delay_after(attempts, _FIRST_DELAY_S, _MAX_DELAY_S))
            return False
        if not self._options.set_aside:
            cause = failure_text(error, event)
            raise ProjectionFailed(name, event.position, event.type, cause) from error
        with self._reopening():
            session.set_aside(event, error, attempts)
        self._log("error", "event_set_aside", error=error_text(error), attempts=attempts, **at)
        self._succeeded(session)
        return True

    def take_over(self, session: Session, *, always: bool = False) -> int | None:
        """Let readers see this version, if they see an earlier one.

        Returns:
            None, or the position of the earlier version if that has applied more events. Then it is
            only replaced with ``always``.
        """
        if session.status != "building":
            return None
        with self._reopening():
            ahead = session.take_over(keep_tables=self._options.keep_replaced, always=always)
        if ahead is None:
            self._state = "live"
            self._succeeded(session)
            self._log("info", "projection_took_over", position=session.position)
        return ahead

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Raise ForeignReadModel if the store reports that applied events are lost."""
        try:
            yield
        except HistoryLost as error:
            raise ForeignReadModel(self._projection.name, error.start) from error

    def needs_end(self) -> bool:
        """Whether to call :meth:`set_end`, for ``progress``."""
        return self._clock.monotonic_s() - self._end_read_s > _END_S

    def set_end(self, position: int) -> None:
        """``position`` is the end of the event store."""
        self._end_position, self._end_read_s = position, self._clock.monotonic_s()

    def _adapt_limit(self, count: int, elapsed_s: float) -> None:
        """Halve the size of transactions after a slow one, and double it after a fast full one."""
        if elapsed_s > _TRANSACTION_S:
            self._limit = max(1, count // 2)
        elif count == self._limit and elapsed_s < _TRANSACTION_S / 2:
            self._limit = min(2 * count, _MAX_EVENTS)

    @contextmanager
    def _reopening(self) -> Iterator[None]:
        """Raise :class:`Reopen` if the database fails or has another position, or if the lock is
        lost."""
        try:
            yield
        except (ProjectionError, ConfigError):
            raise
        except (PositionMoved, LockLost) as error:
            if isinstance(error, LockLost):
                self._log("warning", "projection_lock_lost")
            self._close_session()
            raise Reopen from error
        except Exception as error:
            self._recover(error)
            raise Reopen from error

    def _log(self, level: str, event: str, **values: object) -> None:
        projection = self._projection
        getattr(_log, level)(
            event, projection=projection.name, version=projection.version, **values
        )
