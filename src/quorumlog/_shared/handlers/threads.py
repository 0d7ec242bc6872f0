"""The threads of handlers: the pool that calls plain functions, and what a call leaves running.

The event loop that renews the consumer's lease must never wait for a handler, so synchronous ones
run in other threads.

A cancellation does not stop a function in a thread. If the next call of its key began at once, that
function could write after later records. asyncio does not tell which functions a task has left
behind, so ``run_in_executor`` of the event loop is wrapped while ``work`` runs.
"""

import asyncio
import atexit
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, Final

from quorumlog._base.runtime import affinity
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.unpatched import SimpleQueue

_log = get_logger(__name__)

_CHECK_S: Final = 0.01
_WARNING_S: Final = 10.0
_METHOD: Final = "run_in_executor"

_Result = tuple[object, BaseException | None]
"""What a handler has returned, and what it has raised. The error is a value here, because the
futures of asyncio cannot pass on StopIteration."""

_Job = tuple[Callable[[], object], Future[_Result] | None]
"""A function, and the future for its result if a task waits for that."""


class HandlerThreads:
    """A pool of up to ``limit`` threads, which grows while all of them are busy.

    Unlike a ``ThreadPoolExecutor``, it starts no further thread in the event loop. A start waits
    for the GIL several times, and 40 of them can block the loop for longer than a lease lasts.
    Instead, the thread that takes a call starts the next thread, if it was the last idle one.
    If the system refuses a thread, the pool goes on with those that it has, and tries again when
    one of them takes a call.
    """

    def __init__(self, limit: int) -> None:
        self._unstarted = limit
        self._calls: SimpleQueue[_Job | None] = SimpleQueue()
        self._idle = 0
        self._has_warned = False
        self._counting = threading.Lock()
        self._threads: set[threading.Thread] = set()
        self._start()
        atexit.register(self._finish)

    async def call(
        self, context: Context, function: Callable[[Any], object], job: object
    ) -> object:
        """Return ``function(job)``, which a thread calls with the variables of ``context``.

        If this is cancelled, the function is not begun any more. One that has begun runs on.
        """
        called: Future[_Result] = Future()
        note_function(called)
        self._calls.put((lambda: context.run(function, job), called))
        result, error = await asyncio.wrap_future(called)
        if error is not None:
            raise error
        return result

    def submit(self, function: Callable[[], object]) -> None:
        """Let a thread call ``function``, which has to report its own end and errors. Any thread
        may call this."""
        self._calls.put((function, None))

    def close(self) -> None:
        """Let the threads end after their present calls, without waiting for them."""
        self._calls.put(None)

    def abandon(self) -> None:
        """The work has failed, and the handlers have had their grace period. A stuck one must not
        keep the process from exiting, and so from being restarted."""
        atexit.unregister(self._finish)

    def _finish(self) -> None:
        """At the exit of the program, wait for the handlers that still run.

        The threads are daemons. Otherwise the program would also wait for ever for idle ones, if a
        daemon thread has called ``work``.
        """
        self.close()
        while running := [each for each in self._threads.copy() if each.is_alive()]:
            running[0].join()

    def _start(self) -> None:
        """Start a thread, unless one is idle or the limit is reached.

        Raises RuntimeError if the system refuses the thread.
        """
        with self._counting:
            if self._idle or not self._unstarted:
                return
            self._idle += 1
            self._unstarted -= 1
        thread = threading.Thread(target=self._serve, name="quorumlog-handler", daemon=True)
        self._threads.add(thread)
        try:
            thread.start()
        except RuntimeError:
            # Otherwise this thread would count as idle for ever, and no further one would start.
            self._threads.discard(thread)
            with self._counting:
                self._idle -= 1
                self._unstarted += 1
            raise

    def _warn_once(self, error: RuntimeError) -> None:
        """Log only the first refused thread, because each further job may try the start again."""
        with self._counting:
            if self._has_warned:
                return
            self._has_warned = True
        _log.warning("worker_thread_not_started", error=str(error))

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            self._run(*call)
            del call  # the job may be large
        self._calls.put(None)  # the sign to end, for the next thread
        self._threads.discard(threading.current_thread())
        if not self._threads:
            atexit.unregister(self._finish)

    def _run(self, function: Callable[[], object], called: Future[_Result] | None) -> None:
        if called is not None and not called.set_running_or_notify_cancel():
            return
        with self._counting:
            self._idle -= 1
        if self._unstarted and not self._idle:
            try:
                self._start()
            except RuntimeError as error:  # the system's limit of threads
                self._warn_once(error)
        result: _Result
        forks_before = affinity.forks()
        try:
            result = function(), None
        except BaseException as error:
            result = None, error
        if affinity.forks() != forks_before:
            # The handler has forked, and this is the child. It must not serve further calls.
            _, raised = result
            affinity.exit_child(raised)
        with self._counting:
            self._idle += 1
        if called is not None:
            called.set_result(result)


class Activity:
    """A handler, and the functions that it has passed to threads.

    Attributes:
        is_open: the handler is being awaited. Tasks that it leaves behind add nothing later.
    """

    __slots__ = ("_ends", "is_open")

    def __init__(self) -> None:
        self.is_open = False
        self._ends: set[Future[Any]] = set()

    @property
    def is_running(self) -> bool:
        return self.is_open or bool(self._ends)

    def add(self, end: Future[Any]) -> None:
        self._ends.add(end)
        end.add_done_callback(self._ends.discard)

    async def wait(self, gives_up: Callable[[], object] = lambda: False) -> None:
        """It polls, because a thread may outlive the event loop in which its call has begun."""
        now_s = asyncio.get_running_loop().time
        warn_at_s = now_s() + _WARNING_S
        while self.is_running and not gives_up():
            await asyncio.sleep(_CHECK_S)
            if now_s() >= warn_at_s:
                _log.warning("handler_thread_still_runs")
                warn_at_s = now_s() + _WARNING_S


current_activity: Final[ContextVar[Activity | None]] = ContextVar(
    "quorumlog_activity", default=None
)


def note_function(end: Future[Any]) -> None:
    """Count a function in a thread as a part of the calling handler."""
    activity = current_activity.get()
    if activity is not None and activity.is_open:
        activity.add(end)


class WatchedExecutors:
    """Stands in for ``run_in_executor`` of one event loop, while any ``work`` needs that."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._original = loop.run_in_executor
        self._user_count = 0

    @staticmethod
    def of_running_loop() -> "WatchedExecutors":
        loop = asyncio.get_running_loop()
        present = getattr(loop, _METHOD)
        return present if isinstance(present, WatchedExecutors) else WatchedExecutors(loop)

    def __enter__(self) -> None:
        self._user_count += 1
        if hasattr(self._loop, "__dict__"):
            setattr(self._loop, _METHOD, self)

    def __exit__(self, *error: object) -> None:
        self._user_count -= 1
        if not self._user_count and getattr(self._loop, _METHOD) is self:
            setattr(self._loop, _METHOD, self._original)

    def __call__(
        self, executor: Executor | None, func: Callable[..., Any], *args: Any
    ) -> "asyncio.Future[Any]":
        activity = current_activity.get()
        if activity is None or not activity.is_open:
            return self._original(executor, func, *args)
        if executor is not None:
            activity.add(end := executor.submit(func, *args))
            return asyncio.wrap_future(end, loop=self._loop)
        end = Future()  # only the event loop knows its default executor
        awaited = self._original(None, _run, end, partial(func, *args))
        activity.add(end)
        awaited.add_done_callback(lambda _: end.cancel())
        return awaited


def _run(end: Future[Any], function: Callable[[], Any]) -> Any:
    if not end.set_running_or_notify_cancel():
        return None
    try:
        return function()
    finally:
        end.set_result(None)
