"""What the runners for threads and for asyncio have in common."""

import asyncio
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Generic, TypeVar

from quorumlog._base.runtime.affinity import Affinity
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.system import SystemClock
from quorumlog._base.scalars import argument
from quorumlog.errors import Closed, TimedOut
from quorumlog.eventstore.models import AppendedEvents, Event
from quorumlog.projections.database_source import database_source
from quorumlog.projections.progress import Progress, end_of
from quorumlog.projections.projection import Projection
from quorumlog.projections.projection_loop import Options, ProjectionLoop

Store = TypeVar("Store")
Applied = AppendedEvents | Event | int
"""What a caller waits for: the result of an append, an event, or its position."""

_log = get_logger(__name__)


def stopped() -> Closed:
    """Return the error for the callers that wait for a runner which has ended normally."""
    return Closed("this projection runner was stopped: create a new one")


class RunnerBase(Generic[Store]):
    """The arguments, the progress and the waiting of a runner, without its thread or task."""

    def __init__(
        self,
        projection: Projection,
        store: Store,
        database: Any,
        *,
        attempts: int = 5,
        set_aside: bool = False,
        keep_replaced: bool = False,
        wait_for_lock: bool = True,
        timeout_s: float | None = None,
    ) -> None:
        """Prepare to apply the events of ``store`` to a read model. Start the runner as a context
        manager or with ``start``, or call ``run`` or ``catch_up``.

        Args:
            database: the database of the read model: the path of an SQLite file, a connection to
                SQLite, PostgreSQL or MySQL (PEP 249), an engine or session of SQLAlchemy, or a
                function that returns one of them. Nothing else may use a connection or session
                meanwhile. If the connection is lost, the runner connects again, unless it only has
                a connection of a driver.
            attempts: how often to call a handler that raises an exception. The delay between two
                calls grows from 0.1 to 30 seconds. A failure of the database is no attempt.
            set_aside: what to do after the last attempt. False: the runner ends, and ``wait_for``
                raises ProjectionFailed. True: the runner stores the event in the table
                ``quorumlog_failed_events``, and continues with the next one. See
                :class:`quorumlog.projections.ReadModel`.
            keep_replaced: whether to keep the tables of the earlier version when this one has
                replaced it.
            wait_for_lock: what to do while another runner, in this process or another, works on the
                same version. True: wait until that one has ended. False: raise ProjectionLocked.
            timeout_s: how long one event, or the creation of the tables, may take with PostgreSQL
                or MySQL. Then the runner takes the connection for lost, and tries again with twice
                the time. None: 30 s, or 10 minutes if it only has a connection of a driver, with
                which it cannot try again.

        Raises:
            ConfigError: an argument cannot be used.
        """
        options = Options(attempts, set_aside, keep_replaced, wait_for_lock, timeout_s)
        source = database_source(database)
        self._store = store
        self._conditions = projection._conditions
        self._projection_loop = ProjectionLoop(projection, source, options, SystemClock())
        self._has_started = False
        self._affinity = Affinity("this projection runner")

    @property
    def progress(self) -> Progress:
        """How far the projection is, and its last error. Any thread may read it."""
        return self._projection_loop.progress

    def _begin(self, *, is_job: bool = False) -> None:
        self._affinity.check_process()
        if self._has_started:
            raise Closed("this projection runner was started before: create a new one")
        self._has_started = True
        self._projection_loop.is_job = is_job

    def _when_applied(self, events: Applied) -> Future[None]:
        self._affinity.check_process()
        if not self._has_started:
            raise Closed("this projection runner is not started: call `start`, or use `with`")
        return self._projection_loop.wait_for(end_of(events))

    async def _wait_in_task(self, events: Applied, timeout_s: float | None) -> None:
        future = self._when_applied(events)
        if not future.done():
            with suppress(TimeoutError):
                async with asyncio.timeout(argument(timeout_s)):
                    await asyncio.wrap_future(future)
        self._end_wait(future, events, timeout_s)

    def _end_wait(self, future: Future[None], events: Applied, timeout_s: float | None) -> None:
        """Raise TimedOut if ``future`` has no outcome. Otherwise raise its error, if any, which can
        be a ``TimeoutError`` of the database."""
        if future.cancel():
            raise self._timeout(events, timeout_s)
        future.result()

    def _timeout(self, events: Applied, timeout_s: float | None) -> TimedOut:
        progress = self.progress
        return TimedOut(
            f"the read model does not contain position {end_of(events) - 1} after {timeout_s} s: "
            f"the next one is {progress.position}, the runner is {progress.state}, and its last "
            f"error is {progress.error!r}"
        )

    def _report(self, error: BaseException) -> None:
        """Log an error that ended a runner in the background, unless ``start`` raises it."""
        if self._projection_loop.opened.exception() is None and not isinstance(error, Closed):
            _log.error("projection_ended", error=error_text(error), exc_info=error)
