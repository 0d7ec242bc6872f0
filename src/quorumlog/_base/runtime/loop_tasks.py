"""The tasks that one client runs in a :class:`LoopThread`, and their end.

The end must not hang a program, so each of its steps has a timeout:

1. Run the *last* coroutine, which closes the client.
2. Cancel the client's other tasks.
3. If the client owns the thread, stop the loop and join the thread.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Final, TypeVar
from weakref import WeakSet

from quorumlog._base.runtime.calling_thread import Latch
from quorumlog._base.runtime.loop_thread import LoopThread
from quorumlog._base.runtime.tasks import start_task

T = TypeVar("T")
_Work = Coroutine[Any, Any, None]

_STEP_TIMEOUT_S: Final = 5.0


class LoopTasks:
    """Without ``owns_thread``, the client shares the thread of a node in this process. Then only
    the tasks of :meth:`create` count as its own."""

    def __init__(self, thread: LoopThread, *, owns_thread: bool) -> None:
        self.thread = thread
        self._owns_thread = owns_thread
        self._tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self._last: _Work | None = None
        self._ending: asyncio.Task[None] | None = None
        self._ended = Latch()
        self._error: BaseException | None = None

    # -- in any thread --------------------------------------------------------------------------

    def start_soon(self, work: Callable[[], _Work]) -> None:
        """Start ``work`` as a task, unless the end has begun by then."""

        def start() -> None:
            if self._ending is None:
                self.create(work())

        self.thread.call_soon(start)

    def end(self, last: _Work) -> None:
        """Take the three steps, and then raise the error of ``last``, if any.

        If a signal handler interrupts this, the steps continue, and another call waits for them
        instead of running its own ``last``.
        """
        self._request_end(last, is_awaited=True)
        if self.thread.is_current:
            return  # in a callback or a finalizer: waiting would block the loop
        has_ended = self._ended.wait(2 * _STEP_TIMEOUT_S)
        if self._owns_thread:
            if not has_ended:
                self.thread.stop(is_reusable=False)
            self.thread.join(_STEP_TIMEOUT_S)
        error, self._error = self._error, None
        if error is not None:
            raise error

    def end_later(self, last: _Work) -> None:
        """As :meth:`end`, but for a finalizer: it does not wait, and logs the error. ``last`` has
        no timeout."""
        self._request_end(last, is_awaited=False)

    def _request_end(self, last: _Work, *, is_awaited: bool) -> None:
        if self._last is None:
            self._last = last
        else:
            last.close()
        # Also in a later call, because the first one may have been interrupted here.
        if self._ending is None:
            self.thread.call_soon(self._begin_end, self._last, is_awaited)

    # -- in the event loop ----------------------------------------------------------------------

    def create(
        self, work: Coroutine[Any, Any, T], context: Context | None = None
    ) -> asyncio.Task[T]:
        task = start_task(work, self.thread.loop, context=context)
        if not self._owns_thread:
            self._tasks.add(task)
        return task

    def _begin_end(self, last: _Work, is_awaited: bool) -> None:
        if self._ending is None:
            self._ending = start_task(self._end(last, is_awaited))

    async def _end(self, last: _Work, is_awaited: bool) -> None:
        is_clean = False
        try:
            async with asyncio.timeout(_STEP_TIMEOUT_S if is_awaited else None):
                await last
            is_clean = True
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            if not is_awaited:
                message = "a client that was dropped without `close` has failed to close"
                self.thread.report(message, error)
            elif not isinstance(error, TimeoutError):
                self._error = error
        finally:
            await self._cancel_others()
            if self._owns_thread:
                await self.thread.close_generators()
                self.thread.stop(is_reusable=is_clean)
            self._ended.set()

    async def _cancel_others(self) -> None:
        tasks = asyncio.all_tasks() if self._owns_thread else set(self._tasks)
        others = [task for task in tasks if task is not self._ending]
        for task in others:
            task.cancel()
        if others:
            await asyncio.wait(others, timeout=_STEP_TIMEOUT_S / 2)
