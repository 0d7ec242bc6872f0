"""For coroutines that begin in the thread of their caller, outside of the event loop.

``BackgroundLoop.run_direct`` runs a coroutine in the calling thread until it awaits
:func:`enter_loop`, and the rest of it in the event loop. Until then, two rules
apply to its code:

- It uses no object of asyncio, because the event loop runs in another thread.
- It changes shared state only with single assignments, because the event loop reads that state
  meanwhile, and because a signal handler may raise an exception in any call.
"""

import time
import types
from asyncio import _get_running_loop
from collections.abc import Generator


class Interruption(BaseException):
    """A wrapper for an error that a signal handler has raised. It carries that error to the caller,
    past the code that would take it for the outcome of a request."""

    def __init__(self, error: Exception) -> None:
        self.error = error


def is_in_loop() -> bool:
    """Whether this code runs in an event loop."""
    return _get_running_loop() is not None


@types.coroutine
def enter_loop() -> Generator[None, None, None]:
    """Continue in the event loop. There, this returns without letting other tasks run."""
    if _get_running_loop() is None:
        yield


def loop_time_s() -> float:
    """Return the time of the event loop, also in the calling thread."""
    loop = _get_running_loop()
    return time.monotonic() if loop is None else loop.time()
