"""The ``timeout_s`` of a handler. What it leaves running in threads is in ``activity.py``."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

Handler = Callable[[Any], Awaitable[object]]


def limited(handler: Handler, timeout_s: float | None) -> Handler:
    """Return a handler that raises TimeoutError if it is late, even if it catches its
    cancellation."""
    return handler if timeout_s is None else partial(_within, timeout_s, handler)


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
