"""For coroutines that begin in the thread of their caller, outside of the event loop.

``BackgroundLoop.run_direct`` runs a coroutine in the calling thread until it awaits
:func:`enter_loop`, and the rest of it in the event loop. Until then, two rules
apply to its code:

- It uses no object of asyncio, because the event loop runs in another thread.
- It changes shared state only with single assignments, because the event loop reads that state
  meanwhile, and because a signal handler may raise an exception in any call.
"""

import threading
import time
import types
from asyncio import AbstractEventLoop, _get_running_loop
from collections.abc import Callable, Generator
from typing import Final

SIGNAL_CHECK_S: Final = 0.5
"""A calling thread waits in steps of this length. A signal that arrives just before a wait, or in
another thread, does not interrupt it, and its handler runs only when the main thread does."""


class _ThisThread(threading.local):
    is_loop_thread = False
    held_up_loop: AbstractEventLoop | None = None


_this_thread: Final = _ThisThread()


class Interruption(BaseException):
    """A wrapper for an error that a signal handler has raised. It carries that error to the caller,
    past the code that would take it for the outcome of a request."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class Latch:
    """As ``threading.Event``, but safe for a thread that a signal handler may interrupt.

    The exception of a handler can leave the inner lock of an ``Event`` or a ``Future`` held, and
    the thread that sets it would then block forever. :meth:`set` never blocks.
    """

    __slots__ = ("_lock", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        """Call this only once."""
        self.is_set = True
        self._lock.release()

    def wait(self, timeout_s: float) -> bool:
        """Return whether the latch was set in time."""
        if not self.is_set and self._lock.acquire(timeout=timeout_s):
            self._lock.release()  # for the next thread that waits
        return self.is_set


def is_in_loop() -> bool:
    """Whether this code runs in an event loop."""
    return _get_running_loop() is not None  # asyncio exports it, and it raises no exception


def mark_loop_thread() -> None:
    _this_thread.is_loop_thread = True


def is_loop_thread() -> bool:
    """Whether this code runs in a ``LoopThread``, and not in a thread of the program."""
    return _this_thread.is_loop_thread


def hold_up(loop: AbstractEventLoop | None) -> None:
    """Until a call with None, this thread may have a lock for which ``loop`` waits.

    The garbage collector can run the program's finalizers meanwhile. They must not wait for that
    loop, so their calls are refused, as in the loop's own thread.
    """
    _this_thread.held_up_loop = loop


def holds_up(loop: AbstractEventLoop) -> bool:
    return _this_thread.held_up_loop is loop


@types.coroutine
def enter_loop() -> Generator[None, None, None]:
    """Continue in the event loop. There, this returns without letting other tasks run."""
    if not is_in_loop():
        yield


def call_soon_if_open(
    loop: AbstractEventLoop, function: Callable[..., object], *arguments: object
) -> None:
    """As ``loop.call_soon_threadsafe``, but does nothing if the loop is closed."""
    try:
        loop.call_soon_threadsafe(function, *arguments)
    except RuntimeError:
        if not loop.is_closed():
            raise  # such as RecursionError, or the error of a signal handler


def client_time_s() -> float:
    """Return the time for state that a calling thread shares with the event loop.

    Both threads of a synchronous client read the system's clock: uvloop's is not thread-safe, and
    may have another origin. An asyncio client reads its loop's clock, which tests simulate.
    """
    loop = _get_running_loop()
    return time.monotonic() if loop is None or _this_thread.is_loop_thread else loop.time()
