"""The threads in which ``work`` calls handlers that are plain functions.

The event loop that renews the consumer's lease must never wait for a handler, so it passes each job
to these threads.
"""

import asyncio
import atexit
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from typing import Any

from quorumlog._base.runtime import affinity
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.unpatched import SimpleQueue
from quorumlog._shared.handlers.activity import note_function

_log = get_logger(__name__)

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
