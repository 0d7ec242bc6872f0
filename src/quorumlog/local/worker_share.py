"""Lets a node wait for its own functions in a worker that other nodes use too."""

import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from quorumlog.errors import Closed
from quorumlog.runtime.system import ThreadWorker

T = TypeVar("T")


class WorkerShare:
    """The use that one node makes of a worker which serves many nodes."""

    def __init__(self, worker: ThreadWorker) -> None:
        self._worker = worker
        self._changed = threading.Condition()
        self._running = 0
        self._is_closed = False

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        return self._worker.run(partial(self._perform, function))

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
