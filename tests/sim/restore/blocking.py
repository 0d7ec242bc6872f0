"""Runs a blocking function during which virtual time passes."""

import asyncio
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

from sim.disk import SimulatedCrash

T = TypeVar("T")


class BlockingCall(Generic[T]):
    """A call in a thread of its own. The thread and the event loop never run at the same time, and
    only :meth:`sleep` switches between them. So the run stays deterministic."""

    def __init__(self) -> None:
        self._thread_may_run = threading.Semaphore(0)
        self._loop_may_run = threading.Semaphore(0)
        self._sleep_s: float | None = None
        self._is_abandoned = False
        self._result: T
        self._error: BaseException | None = None

    async def run(self, function: Callable[[], T]) -> T:
        """Return the result of ``function``, or raise its error. Can be called only once."""
        thread = threading.Thread(target=self._call, args=(function,), daemon=True)
        thread.start()
        try:
            self._loop_may_run.acquire()
            while self._sleep_s is not None:
                await asyncio.sleep(self._sleep_s)
                self._thread_may_run.release()
                self._loop_may_run.acquire()
        finally:
            self._is_abandoned = True
            self._thread_may_run.release()
            thread.join()
        if self._error is not None:
            raise self._error
        return self._result

    def sleep(self, duration_s: float) -> None:
        """In the thread: let the simulation go on. Raises SimulatedCrash if the run has ended."""
        if not self._is_abandoned:
            self._sleep_s = duration_s
            self._loop_may_run.release()
            self._thread_may_run.acquire()
        if self._is_abandoned:
            raise SimulatedCrash("the run has ended")

    def _call(self, function: Callable[[], T]) -> None:
        try:
            self._result = function()
        except BaseException as error:
            self._error = error
        self._sleep_s = None
        self._loop_may_run.release()
