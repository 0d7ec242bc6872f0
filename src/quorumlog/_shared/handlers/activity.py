"""What still runs of a call that has failed or was cut off.

A cancellation does not stop a function in a thread. If the next call of its key began at once, that
function could write after later records. asyncio does not tell which functions a task has left
behind, so ``run_in_executor`` of the event loop is wrapped while ``work`` runs.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from quorumlog._base.runtime.logger import get_logger

_log = get_logger(__name__)

_CHECK_S: Final = 0.01
_WARNING_S: Final = 10.0
_METHOD: Final = "run_in_executor"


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
