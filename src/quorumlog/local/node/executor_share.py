"""Lets a node wait for its own functions in an executor that other nodes use too.

A process may run hundreds of nodes for exclusive directories, which share their threads
(``in_process/node_thread.py``). A node must not release the lock of its directory while a thread
still writes for it. It cannot close the shared executor to be sure of that, so it closes its
*share*.

An *exclusive* directory is served by a node inside the program's own process. That node gets shares
in the place of its executors. ``run`` is called in its event loop, and ``close`` blocks.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from quorumlog._base.runtime.system import ThreadExecutor
from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import Closed

T = TypeVar("T")


class ExecutorShare:
    """The use that one node makes of an executor which serves many nodes."""

    def __init__(self, executor: ThreadExecutor) -> None:
        self._executor = executor
        self._changed = threading.Condition()
        self._running = 0
        self._is_closed = False

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        return self._executor.run(partial(self._perform, function))

    def close(self) -> None:
        """Wait for the functions of this node that have begun. No other one begins after this."""
        with self._changed:
            self._is_closed = True
            self._changed.wait_for(lambda: not self._running)

    def _perform(self, function: Callable[[], T]) -> T:
        with self._changed:
            if self._is_closed:
                raise Closed("this node has stopped")
            self._running += 1
        try:
            return function()
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify_all()


class _Job(NamedTuple):
    """A function that waits for its turn, and the future that its caller awaits."""

    function: Callable[[], object]
    outcome: "asyncio.Future[Any]"


class OrderedShare(ExecutorShare):
    """A share that runs one function after the other, as an executor with one thread does. So the
    node takes at most one thread of the executor, and leaves the others to the other nodes."""

    def __init__(self, executor: ThreadExecutor) -> None:
        super().__init__(executor)
        self._jobs: deque[_Job] = deque()
        """The first job is with the executor. It stays here until it has ended, even if its caller
        was cancelled, so that the next one does not run beside it."""

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        job = _Job(function, outcome)
        if not self._jobs:
            self._start(job)
        self._jobs.append(job)
        return outcome

    def _start(self, job: _Job) -> None:
        running = as_future(super().run(job.function))
        running.add_done_callback(self._end_first)

    def _end_first(self, running: "asyncio.Future[object]") -> None:
        """Pass the outcome of the first job to its caller, and start the next job that is not
        cancelled."""
        outcome = self._jobs.popleft().outcome
        error = running.exception()
        if not outcome.cancelled():
            if error is None:
                outcome.set_result(running.result())
            else:
                outcome.set_exception(error)
        while self._jobs and self._jobs[0].outcome.cancelled():
            self._jobs.popleft()
        if self._jobs:
            self._start(self._jobs[0])
