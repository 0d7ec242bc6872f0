"""The ``timeout_s`` of a handler.

A cancellation does not stop a function that the handler has passed to a thread. If the next attempt
began at once, that function could write after later records of its key. asyncio does not tell which
functions a task has left behind, so ``run_in_executor`` of the event loop is wrapped meanwhile.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.tasks import gather

_log = get_logger(__name__)

Handler = Callable[[Any], Awaitable[object]]

_WARNING_S: Final = 10.0
_METHOD: Final = "run_in_executor"
_Functions = dict["asyncio.Future[Any]", Future[Any]]
"""What a handler awaits of each of its functions in executors, and the end of that function."""
_functions: Final[ContextVar[_Functions | None]] = ContextVar("quorumlog_functions", default=None)


@contextmanager
def limited(handler: Handler, timeout_s: float | None, *, keeps_order: bool) -> Iterator[Handler]:
    """Yield a handler that raises TimeoutError if it is late, even if it catches its cancellation.
    With ``keeps_order``, it does so only when the functions that it was waiting for have ended."""
    if timeout_s is None:
        yield handler
    elif not keeps_order:
        yield partial(_within, timeout_s, handler)
    else:
        with _Executors.of(asyncio.get_running_loop()):
            yield partial(_with_its_functions, partial(_within, timeout_s, handler))


def late_message(timeout_s: float) -> str:
    return f"the handler has not ended within {timeout_s:g} s"


async def _within(timeout_s: float, handler: Handler, argument: object) -> object:
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            result = await handler(argument)
    except TimeoutError as error:
        if timeout.expired():
            error.args = (late_message(timeout_s),)
        raise
    if timeout.expired():
        raise TimeoutError(late_message(timeout_s))
    return result


async def _with_its_functions(handler: Handler, argument: object) -> object:
    functions: _Functions = {}
    token = _functions.set(functions)
    try:
        return await handler(argument)
    except Exception:
        left = [end for awaited, end in functions.copy().items() if awaited.cancelled()]
        running = [asyncio.wrap_future(each) for each in left if not each.cancel()]
        ended = gather(*running, return_exceptions=True)
        while (await asyncio.wait([ended], timeout=_WARNING_S))[1]:
            _log.warning("handler_thread_still_runs")
        raise
    finally:
        if _functions.get() is functions:  # not if the garbage collector closes the handler
            _functions.reset(token)


class _Executors:
    """Stands in for ``run_in_executor`` of one event loop, while any ``work`` needs that."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._original = loop.run_in_executor
        self._user_count = 0

    @staticmethod
    def of(loop: asyncio.AbstractEventLoop) -> "_Executors":
        present = getattr(loop, _METHOD)
        return present if isinstance(present, _Executors) else _Executors(loop)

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
        functions = _functions.get()
        if functions is None:
            return self._original(executor, func, *args)
        if executor is None:  # only the event loop knows its default
            end: Future[Any] = Future()
            awaited = self._original(None, _run, end, partial(func, *args))
        else:
            end = executor.submit(func, *args)
            awaited = asyncio.wrap_future(end, loop=self._loop)
        functions[awaited] = end
        awaited.add_done_callback(lambda _: end.cancel())
        end.add_done_callback(lambda _: functions.pop(awaited))
        return awaited


def _run(end: Future[Any], function: Callable[[], Any]) -> Any:
    if not end.set_running_or_notify_cancel():
        return None
    try:
        return function()
    finally:
        end.set_result(None)
