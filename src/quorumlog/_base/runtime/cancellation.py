"""Completes work even if its caller is cancelled."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from quorumlog._base.runtime.tasks import as_future

T = TypeVar("T")


async def finish(work: Awaitable[T], then: Callable[[T], object] = lambda result: None) -> T:
    """Wait for the end of ``work``, even if this call is cancelled, and pass its result to
    ``then``.

    A cancellation is raised after that, instead of an error of ``work`` or ``then``. Use this for
    work that cannot be cancelled, such as a thread that acquires a lock.
    """
    running = as_future(work)
    cancelled: asyncio.CancelledError | None = None
    while not running.done():
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError as error:
            cancelled = error
    try:
        result = running.result()
        then(result)
    except Exception as error:
        if cancelled is not None:
            raise cancelled from error
        raise
    if cancelled is not None:
        raise cancelled
    return result
