"""Calls an ``async def`` handler, also if a decorator has made it a plain function.

A record is finished when its handler has returned. If it or a wrapper only returned a coroutine, a
task or a future, that would be before its work is done. So this awaits these too.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from contextvars import copy_context
from typing import Any, Final, cast

from quorumlog._base.runtime import callables
from quorumlog._base.runtime.logger import text_of
from quorumlog._shared.handlers.activity import note_function
from quorumlog._shared.handlers.options import MAX_CONCURRENCY
from quorumlog._shared.handlers.threads import HandlerThreads

_NO_LOOP: Final = ("no running event loop", "no current event loop")
"""The messages of asyncio, which has no class for this error."""


@contextmanager
def awaiting(handler: Callable[[Any], object]) -> Iterator[Callable[[Any], Awaitable[object]]]:
    """Yield a function that returns when ``handler`` has run to its end."""

    async def call(job: object) -> object:
        result = await cast("Awaitable[object]", handler(job))
        return None if result is None else await finished(result)

    if callables.is_async(handler):
        yield call
    else:
        with closing(HandlerThreads(MAX_CONCURRENCY)) as threads:
            yield _Decorated(handler, threads).call


async def finished(result: object) -> object:
    """Wait for the work that a handler has returned. Other awaitables are only values here."""
    while True:
        if isinstance(result, Future):  # the work runs in a thread
            note_function(result)
            result = await asyncio.wrap_future(result)
        elif inspect.iscoroutine(result) or asyncio.isfuture(result):
            result = await result
        else:
            return result


class _Decorated:
    """A handler whose plain wrapper hides an ``async def`` function.

    The wrapper either returns an awaitable, or runs the coroutine itself, as with ``asyncio.run``.
    Only a call tells which. So calls are made in a thread, where the second kind works, until the
    handler has returned an awaitable. From then on they are made in the event loop.
    """

    def __init__(self, handler: Callable[[Any], object], threads: HandlerThreads) -> None:
        self._handler = handler
        self._threads = threads
        self._is_for_loop = False

    async def call(self, job: object) -> object:
        result = self._handler(job) if self._is_for_loop else await self._call_in_thread(job)
        if inspect.isawaitable(result) and not isinstance(result, Future):
            self._is_for_loop = True
            result = await result
        return await finished(result)

    async def _call_in_thread(self, job: object) -> object:
        context = copy_context()
        try:
            result = await self._threads.call(context, self._handler, job)
        except RuntimeError as error:
            if not any(each in text_of(error) for each in _NO_LOOP):
                raise
            # The wrapper needs an event loop, for example to create a task. So call it again here.
            return self._handler(job)
        for variable, value in context.items():
            variable.set(value)  # the decorator may have set it for the coroutine
        return result
