"""The threads in which a queue consumer calls plain functions."""

import asyncio
import atexit
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from queue import SimpleQueue
from typing import Any

from quorumlog.runtime import affinity
from quorumlog.runtime.logger import get_logger

_log = get_logger(__name__)

_Result = tuple[object, BaseException | None]
"""With the error as a value, because the futures of asyncio cannot pass on StopIteration."""


class HandlerThreads:
    """Unlike a ``ThreadPoolExecutor``, this starts no thread in the event loop. A start waits for
    the GIL several times, and 40 of them can block the loop for longer than a lease lasts. Each
    thread starts the next one instead."""

    def __init__(self, limit: int) -> None:
        self._unstarted = limit
        self._calls: SimpleQueue[tuple[Future[_Result], Callable[[], object]] | None] = (
            SimpleQueue()
        )
        self._idle = 0
        self._counting = threading.Lock()
        self._threads: set[threading.Thread] = set()
        self._start()
        atexit.register(self._finish)

    async def call(
        self, context: Context, function: Callable[[Any], object], job: object
    ) -> object:
        """Return ``function(job)``. If this is cancelled, the function is not begun any more."""
        called: Future[_Result] = Future()
        self._calls.put((called, lambda: context.run(function, job)))
        result, error = await asyncio.wrap_future(called)
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        """Let the threads end after their present calls, without waiting for them."""
        self._calls.put(None)

    def _finish(self) -> None:
        """A program waits for its running handlers at its exit. Threads that are no daemons would
        also make it wait for ever for idle ones, if a daemon has called ``work``."""
        self.close()
        while running := [each for each in self._threads.copy() if each.is_alive()]:
            running[0].join()

    def _start(self) -> None:
        with self._counting:
            if self._idle or not self._unstarted:
                return
            self._idle += 1
            self._unstarted -= 1
        thread = threading.Thread(target=self._serve, name="quorumlog-handler", daemon=True)
        self._threads.add(thread)
        thread.start()

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            self._run(*call)
            del call  # the job may be large
        self._calls.put(None)
        self._threads.discard(threading.current_thread())
        if not self._threads:
            atexit.unregister(self._finish)

    def _run(self, called: Future[_Result], function: Callable[[], object]) -> None:
        if not called.set_running_or_notify_cancel():
            return
        with self._counting:
            self._idle -= 1
        if self._unstarted and not self._idle:
            try:
                self._start()
            except RuntimeError as error:  # the system's limit of threads
                _log.warning("worker_thread_not_started", error=str(error))
        result: _Result
        forks_before = affinity.forks()
        try:
            result = function(), None
        except BaseException as error:
            result = None, error
        if affinity.forks() != forks_before:
            affinity.exit_child(result[1])
        with self._counting:
            self._idle += 1
        called.set_result(result)
