"""Runs a projection in a task. The database is used in a thread.

This is :mod:`.runner` for asyncio. The task reads the events of the store, and passes them to the
*projection loop* (:mod:`.projection_loop`), which applies them. Its methods block, so they run in
one thread, which also owns the connection.

``tools/blocking.py`` translates the methods that read the store into those of :mod:`.runner`.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import ParamSpec, TypeVar

from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.system import ThreadExecutor
from quorumlog._base.runtime.tasks import as_future, shielded, start_task
from quorumlog.errors import Closed, OffsetOutOfRange
from quorumlog.eventstore.aio import AsyncEventStore
from quorumlog.eventstore.subscription import AsyncSubscription
from quorumlog.projections.projection_loop import OUTAGE_ERRORS, Reopen
from quorumlog.projections.runner_base import Applied, RunnerBase, stopped
from quorumlog.projections.session import Session

P = ParamSpec("P")
T = TypeVar("T")


class AsyncProjectionRunner(RunnerBase[AsyncEventStore]):
    """As :class:`ProjectionRunner`, for the events of an :class:`AsyncEventStore`.

    Handlers are plain functions. They and the database work in a thread, so they do not block the
    event loop.
    """

    _task: asyncio.Task[None] | None = None
    _thread: ThreadExecutor
    _is_stopping = False
    _is_projecting = False
    """Whether the task is where it takes a cancellation by ``stop`` for a normal end."""

    async def start(self) -> None:
        """Run in a task. Returns when the database is open.

        Raises the errors of :meth:`ProjectionRunner.start`.
        """
        self._begin()
        self._start_task().add_done_callback(self._ended)
        try:
            await shielded(asyncio.wrap_future(self._projection_loop.opened))
        except BaseException:
            await self.stop()
            raise

    async def run(self) -> None:
        """Run until :meth:`stop` is called, the store is closed or this call is cancelled.

        Raises the errors of :meth:`ProjectionRunner.run`.
        """
        self._begin()
        await self._start_task()

    async def catch_up(self) -> None:
        """Apply the events that the store has, and end. For jobs and tests.

        Raises the errors of :meth:`ProjectionRunner.catch_up`.
        """
        self._begin(is_job=True)
        await self._run(follow=False)

    async def stop(self) -> None:
        """End the runner after its present transaction. Can be called again.

        This waits for the end, except during :meth:`catch_up`, which returns then.
        """
        self._is_stopping = True
        self._projection_loop.wakeup.stop()
        if self._task is not None:
            if self._is_projecting:
                self._task.cancel()
            await asyncio.wait([self._task])

    async def wait_for(self, events: Applied, *, timeout_s: float | None = None) -> None:
        """As :meth:`ProjectionRunner.wait_for`. Tasks of any event loop may call this."""
        await self._wait_in_task(events, timeout_s)

    async def __aenter__(self) -> "AsyncProjectionRunner":
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.stop()

    # -- the task of the runner ----------------------------------------------------------------

    def _start_task(self) -> asyncio.Task[None]:
        self._task = start_task(self._run(follow=True), name="quorumlog-projection")
        self._task.add_done_callback(self._close_unopened)
        return self._task

    def _close_unopened(self, _: asyncio.Task[None]) -> None:
        """End the waits for a task that was cancelled before its first step."""
        if not self._projection_loop.opened.done():
            self._projection_loop.close(stopped())

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._report(error)

    async def _run(self, *, follow: bool) -> None:
        self._thread = ThreadExecutor(1)
        reason: Exception = stopped()
        try:
            self._is_projecting = True
            await self._project(follow)
        except asyncio.CancelledError:
            if not self._is_stopping:
                raise
        except Exception as error:
            reason = error
            raise
        finally:
            self._is_projecting = False
            try:
                await finish(self._thread.run(partial(self._projection_loop.close, reason)))
            finally:
                self._thread.close()

    async def _to_thread(
        self, function: Callable[P, T], *arguments: P.args, **named: P.kwargs
    ) -> T:
        """Call ``function`` in the thread of the database. If this is cancelled, wait for the
        present transaction."""
        running = as_future(self._thread.run(partial(function, *arguments, **named)))
        try:
            return await shielded(running)
        except asyncio.CancelledError:
            self._projection_loop.wakeup.stop()
            with suppress(Exception):
                await finish(running)
            raise

    def _subscribe(self, session: Session) -> AsyncSubscription:
        return self._store.subscribe(session.position or "earliest")

    async def _project(self, follow: bool) -> None:
        """Apply events, with a new session after each ``Reopen``."""
        projection_loop = self._projection_loop
        while (session := await self._to_thread(projection_loop.open)) is not None:
            try:
                with projection_loop.reading(), suppress(Reopen):
                    await self._check_origin(session)
                    projection_loop.start(session)
                    await self._apply_events(session, follow)
                    return
            except OUTAGE_ERRORS as error:
                await self._to_thread(projection_loop.wait_for_store, error, reopens=True)

    async def _check_origin(self, session: Session) -> None:
        """Raise ForeignReadModel if the store does not have the newest event of the read model."""
        if session.event_id is None:
            return
        position = session.position - 1
        try:
            event = await anext(self._store.read_all(position), None)
        except OffsetOutOfRange as error:
            if position < error.start:
                # Retention has deleted it.
                return
            event = None
        else:
            if event is None or event.position > position:
                # This raises HistoryLost if the event is lost, and not just compacted.
                with suppress(OffsetOutOfRange):
                    await anext(self._store.read_all(session.position), None)
            if event is None and position < await self._end():
                # Compaction has removed it, and all later ones.
                return
        session.check_origin(event)

    async def _apply_events(self, session: Session, follow: bool) -> None:
        """Return when the runner is stopped or the store is closed. Without ``follow``, also when
        all events are applied."""
        projection_loop = self._projection_loop
        async with self._subscribe(session) as subscription:
            with suppress(Closed):  # which ends the subscription too
                # The newest event is read in any case, because its position is the one to store.
                newest = await self._store._newest_position(subscription.position)
                await subscription._need_only(self._conditions(), newest)
            while not projection_loop.wakeup.is_stopped:
                try:
                    items = await subscription.next_batch(projection_loop.poll_s)
                except TimeoutError:
                    projection_loop.passed(session, subscription.position)
                    await self._to_thread(projection_loop.check_version, session)
                    continue
                except OUTAGE_ERRORS as error:
                    # With the same subscription, because in a thread `stop` interrupts only that.
                    await self._to_thread(projection_loop.wait_for_store, error)
                    await self._to_thread(projection_loop.check_version, session)
                    continue
                if not items:
                    return
                if projection_loop.needs_end():
                    projection_loop.set_end(await self._end())
                is_caught_up = await self._to_thread(projection_loop.apply, session, items)
                projection_loop.passed(session, subscription.position)
                if is_caught_up and await self._takes_over(session) and not follow:
                    return

    async def _takes_over(self, session: Session) -> bool:
        """Replace an earlier version. False: that has applied more events of the store."""
        ahead = await self._to_thread(self._projection_loop.take_over, session)
        if ahead is not None and not self.progress.position < ahead <= await self._end():
            # Its last events were removed by compaction, or are not in this store.
            ahead = await self._to_thread(self._projection_loop.take_over, session, always=True)
        return ahead is None

    async def _end(self) -> int:
        async with self._store.subscribe("latest") as subscription:
            return subscription.position
