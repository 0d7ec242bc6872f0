"""Runs a projection in a thread, or in the foreground.

The runner reads the events of the store, and passes them to the *projection loop*
(:mod:`.projection_loop`), which does all work in the database. When that raises ``Reopen``, the
runner subscribes again from the position that the database has.
"""

from contextlib import suppress
from threading import Thread, current_thread
from types import TracebackType

from quorumlog._base.scalars import thread_timeout
from quorumlog.errors import Closed, OffsetOutOfRange
from quorumlog.eventstore.store import EventStore
from quorumlog.eventstore.subscription import Subscription
from quorumlog.projections.projection_loop import OUTAGE_ERRORS, Reopen
from quorumlog.projections.runner_base import Applied, RunnerBase, stopped
from quorumlog.projections.session import Session


class ProjectionRunner(RunnerBase[EventStore]):
    """Applies the events of an :class:`EventStore` to a read model, and keeps it up to date.

    The changes of the read model and the position of the next event are committed together. So
    after a crash, the runner continues without a gap or a duplicate.

    As a context manager, and after :meth:`start`, it runs in a thread. :meth:`run` and
    :meth:`catch_up` run in the calling thread. Any thread may call the other methods.

    If the active runner is killed, another takes over within 1 s with SQLite, and usually within
    11 s with PostgreSQL or MySQL. A runner that freezes inside a transaction is replaced after
    ``timeout_s``. In MySQL, that needs the same user for all runners, and MySQL 8.0 or MariaDB
    10.6. With SQLite, a frozen runner keeps its lock.

    With PostgreSQL or MySQL, an event that takes longer than ``timeout_s`` (30 s) is retried on a
    new connection, with twice the time. A runner can interrupt psycopg, psycopg2, pg8000 and
    PyMySQL. For other drivers, and for connecting, set the driver's own timeouts.

    A runner runs once. To continue later, create a new one.
    """

    _subscription: Subscription | None = None
    _thread: Thread | None = None

    def start(self) -> None:
        """Run in a thread. Returns when the database is open.

        Raises:
            ProjectionLocked: another runner works on this version, and ``wait_for_lock`` is False.
            ProjectionReplaced: a later version of the projection has taken over.
            ForeignReadModel: the read model does not belong to the event store.
            Exception: the error of a driver, or of a function that creates tables.
        """
        self._begin()
        self._thread = Thread(target=self._run_in_thread, name="quorumlog-projection", daemon=True)
        self._thread.start()
        try:
            self._projection_loop.opened.result()
        except BaseException:
            self.stop()
            raise

    def run(self) -> None:
        """Run in this thread until :meth:`stop` is called or the store is closed.

        Raises the errors of :meth:`start`, and ProjectionFailed if the last attempt to apply an
        event failed and ``set_aside`` is False.
        """
        self._begin()
        self._run(follow=True)

    def catch_up(self) -> None:
        """Apply the events that the store has, in this thread, and end. For jobs and tests.

        By default, this first waits until no other runner works on the version. Raises the errors
        of :meth:`run`, and that of the database if it has failed for 5 minutes without progress.
        """
        self._begin(is_job=True)
        self._run(follow=False)

    def stop(self) -> None:
        """End the runner after its present transaction. Can be called again, also by a handler.

        After :meth:`start`, this waits for the runner's thread. It does not wait for :meth:`run`
        or :meth:`catch_up`, which return when the runner has ended.
        """
        self._projection_loop.wakeup.stop()
        if self._subscription is not None:
            self._subscription.stop()
        if self._thread not in (None, current_thread()):
            self._thread.join()

    def wait_for(self, events: Applied, *, timeout_s: float | None = None) -> None:
        """Wait until the read model contains ``events``, or they were set aside.

        Args:
            events: the result of an append, an event, or the position of one.

        Raises:
            TimedOut: this took longer than ``timeout_s``.
            ProjectionFailed, ProjectionReplaced: the runner has ended for this reason.
            Closed: the runner was stopped, or is not started.
        """
        future = self._when_applied(events)
        with suppress(TimeoutError):
            future.result(thread_timeout(timeout_s))
        self._end_wait(future, events, timeout_s)

    async def wait_for_async(self, events: Applied, *, timeout_s: float | None = None) -> None:
        """As :meth:`wait_for`, for tasks."""
        await self._wait_in_task(events, timeout_s)

    # -- the thread of the runner --------------------------------------------------------------

    def _run_in_thread(self) -> None:
        try:
            self._run(follow=True)
        except BaseException as error:
            self._report(error)

    def _run(self, *, follow: bool) -> None:
        reason: Exception = stopped()
        try:
            self._project(follow)
        except Exception as error:
            reason = error
            raise
        finally:
            self._projection_loop.close(reason)

    def _subscribe(self, session: Session) -> Subscription:
        self._subscription = self._store.subscribe(session.position or "earliest")
        return self._subscription

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __enter__(self) -> "ProjectionRunner":
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    def _project(self, follow: bool) -> None:
        """Apply events, with a new session after each ``Reopen``."""
        projection_loop = self._projection_loop
        while (session := projection_loop.open()) is not None:
            try:
                with projection_loop.reading(), suppress(Reopen):
                    self._check_origin(session)
                    projection_loop.start(session)
                    self._apply_events(session, follow)
                    return
            except OUTAGE_ERRORS as error:
                projection_loop.wait_for_store(error, reopens=True)

    def _check_origin(self, session: Session) -> None:
        """Raise ForeignReadModel if the store does not have the newest event of the read model."""
        if session.event_id is None:
            return
        position = session.position - 1
        try:
            event = next(self._store.read_all(position), None)
        except OffsetOutOfRange as error:
            if position < error.start:
                # Retention has deleted it.
                return
            event = None
        else:
            if event is None or event.position > position:
                # This raises HistoryLost if the event is lost, and not just compacted.
                with suppress(OffsetOutOfRange):
                    next(self._store.read_all(session.position), None)
            if event is None and position < self._end():
                # Compaction has removed it, and all later ones.
                return
        session.check_origin(event)

    def _apply_events(self, session: Session, follow: bool) -> None:
        """Return when the runner is stopped or the store is closed. Without ``follow``, also when
        all events are applied."""
        projection_loop = self._projection_loop
        with self._subscribe(session) as subscription:
            with suppress(Closed):  # which ends the subscription too
                # The newest event is read in any case, because its position is the one to store.
                newest = self._store._newest_position(subscription.position)
                subscription._need_only(self._conditions(), newest)
            while not projection_loop.wakeup.is_stopped:
                try:
                    items = subscription.next_batch(projection_loop.poll_s)
                except TimeoutError:
                    projection_loop.passed(session, subscription.position)
                    projection_loop.check_version(session)
                    continue
                except OUTAGE_ERRORS as error:
                    # With the same subscription, because in a thread `stop` interrupts only that.
                    projection_loop.wait_for_store(error)
                    projection_loop.check_version(session)
                    continue
                if not items:
                    return
                if projection_loop.needs_end():
                    projection_loop.set_end(self._end())
                is_caught_up = projection_loop.apply(session, items)
                projection_loop.passed(session, subscription.position)
                if is_caught_up and self._takes_over(session) and not follow:
                    return

    def _takes_over(self, session: Session) -> bool:
        """Replace an earlier version. False: that has applied more events of the store."""
        ahead = self._projection_loop.take_over(session)
        if ahead is not None and not self.progress.position < ahead <= self._end():
            # Its last events were removed by compaction, or are not in this store.
            ahead = self._projection_loop.take_over(session, always=True)
        return ahead is None

    def _end(self) -> int:
        with self._store.subscribe("latest") as subscription:
            return subscription.position
