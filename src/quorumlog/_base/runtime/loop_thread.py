"""An event loop that runs in a daemon thread.

A synchronous client runs its asyncio twin in such a thread (``background_loop.py``), and the nodes
inside the program's process share one. ``loop_tasks.py`` decides when the thread stops.
"""

import asyncio
import os
import selectors
import sys
import threading
import time
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final, Protocol
from weakref import WeakSet

from quorumlog._base.runtime.calling_thread import (
    Latch,
    call_soon_if_open,
    holds_up,
    mark_loop_thread,
)
from quorumlog._base.runtime.cpython import is_subinterpreter
from quorumlog._base.runtime.program_end import at_program_end
from quorumlog._base.runtime.tasks import gather
from quorumlog._base.runtime.unpatched import original
from quorumlog._base.signal_handlers import reraise_interruption

_PAUSE_S: Final = 5.0
"""How long :func:`_pause_threads` lets each thread sleep. That is longer than the end of an
interpreter takes to begin."""
_PAUSE_TIMEOUT_S: Final = 1.0
"""How long the end of the program waits for all threads to begin that sleep."""

_running: Final[dict["LoopThread", int]] = {}
"""Each thread with the id of its process. The child of a fork inherits only the entries."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, of uvloop if it is installed: streams are a third faster with it."""
    if is_subinterpreter():
        return _standard_loop()  # uvloop would call back into the main interpreter
    try:
        for standard in range(3):
            os.fstat(standard)  # libuv aborts the process if it gets one of these descriptors
        import uvloop

        loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
        return loop
    # RuntimeError: uvloop cannot be imported once the main thread has ended.
    except (ImportError, OSError, RuntimeError) as error:
        reraise_interruption(error)
    return _standard_loop()


def _standard_loop() -> asyncio.AbstractEventLoop:
    selector = original(selectors, "DefaultSelector")
    if selector is selectors.DefaultSelector:
        return asyncio.new_event_loop()
    return asyncio.SelectorEventLoop(selector())


class LoopPool(Protocol):
    """Keeps event loops that do not run and have no tasks, for later threads."""

    def take(self) -> asyncio.AbstractEventLoop | None: ...

    def put(self, loop: asyncio.AbstractEventLoop) -> None: ...


class LoopThread:
    """The thread starts at once. With a ``pool``, it takes an idle loop from there."""

    def __init__(self, name: str = "quorumlog-client", pool: LoopPool | None = None) -> None:
        self._pool = pool
        self._is_stopped = False
        self._is_reusable = False
        self._generators: WeakSet[AsyncGenerator[Any, Any]] = WeakSet()
        idle_loop = pool.take() if pool else None
        self.loop = idle_loop or new_event_loop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def is_current(self) -> bool:
        """Whether the caller is this thread, or holds it up. It must not wait for the loop then."""
        return threading.current_thread() is self._thread or holds_up(self.loop)

    def call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        """Call ``function`` in the loop, unless that is closed. Any thread may call this."""
        call_soon_if_open(self.loop, function, *arguments)

    def stop(self, *, is_reusable: bool) -> None:
        """Let the thread end. A reusable loop returns to the pool, and any other is closed."""

        def stop_loop() -> None:
            if not self._is_stopped:  # otherwise the loop may have its next owner by now
                self._is_stopped = True
                self._is_reusable = is_reusable
                self.loop.stop()

        self.call_soon(stop_loop)

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    def report(self, message: str, error: BaseException) -> None:
        """Log an error that no caller can receive."""
        self.loop.call_exception_handler({"message": message, "exception": error})

    async def close_generators(self) -> None:
        """As ``loop.shutdown_asyncgens``, after which the loop could not be reused."""
        closes = [generator.aclose() for generator in self._generators]
        for error in await gather(*closes, return_exceptions=True):
            if isinstance(error, Exception):
                self.report("an asynchronous generator has failed to close", error)

    def _run(self) -> None:
        mark_loop_thread()
        _running[self] = os.getpid()
        while not self._is_stopped:
            # In a callback, because `run_forever` sets this thread's hooks first.
            self.loop.call_soon(sys.set_asyncgen_hooks, self._generators.add)
            try:
                self.loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                # That cannot work from here, and all calls would wait forever without the loop.
                name = self._thread.name
                self.report(f"a callback has tried to end the program in the thread {name}", error)
        del _running[self]
        if self._pool and self._is_reusable and not asyncio.all_tasks(self.loop):
            self._pool.put(self.loop)
        else:
            self.loop.close()


def _pause_threads() -> None:
    """Let each thread sleep in Python while the interpreter ends. In uvloop, a timer or a socket
    that wakes it just after that would crash the process.

    Stopping the threads instead would fail the calls of the program's daemon threads, or leave
    pending tasks to the garbage collector. Both print errors.
    """

    def pause(paused: Latch) -> None:
        paused.set()
        time.sleep(_PAUSE_S)

    latches = {thread: Latch() for thread, pid in _running.copy().items() if pid == os.getpid()}
    for thread, paused in latches.items():
        thread.call_soon(pause, paused)
    deadline_s = time.monotonic() + _PAUSE_TIMEOUT_S
    for paused in latches.values():
        paused.wait(max(deadline_s - time.monotonic(), 0))


at_program_end(_pause_threads, is_last=True)
