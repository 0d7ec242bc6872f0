"""An event loop with a thread of its own, from its start to its end."""

import asyncio
import concurrent.futures
import contextlib
import os
import threading
import time
from collections.abc import Coroutine
from typing import Any, Final

from quorumlog.runtime.affinity import is_subinterpreter

CLOSE_TIMEOUT_S: Final = 5.0
"""Time limit for the last coroutine of :meth:`LoopThread.end`."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, of uvloop if it is installed: streams are a third faster with it."""
    if is_subinterpreter():
        return asyncio.new_event_loop()  # uvloop would call back into the main interpreter
    with contextlib.suppress(ImportError, OSError):
        for standard in range(3):
            os.fstat(standard)  # libuv aborts the process if it gets one of these descriptors
        import uvloop

        loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
        return loop
    return asyncio.new_event_loop()


class LoopThread:
    """Starts at once. The thread is a daemon, so it does not keep a program from ending."""

    def __init__(self, *, shares_clock: bool) -> None:
        """With ``shares_clock``, the time of the loop is ``time.monotonic``, which other threads
        can read. That of uvloop stands still between its turns, and may have another origin."""
        self.loop = new_event_loop()
        if shares_clock:
            self.loop.time = time.monotonic  # type: ignore[method-assign]
        self.thread = threading.Thread(target=self._run, name="quorumlog-client", daemon=True)
        self.thread.start()

    def end(self, last: Coroutine[Any, Any, None]) -> None:
        """Run ``last``, cancel all other coroutines and end the thread, each with a time limit.

        An error of ``last`` is raised after the thread has ended.
        """
        ending = asyncio.run_coroutine_threadsafe(_end(last, CLOSE_TIMEOUT_S), self.loop)
        try:
            concurrent.futures.wait([ending], 2 * CLOSE_TIMEOUT_S)
        finally:
            self._stop()
        self.thread.join(CLOSE_TIMEOUT_S)
        with contextlib.suppress(TimeoutError):
            ending.result(0)

    def end_later(self, last: Coroutine[Any, Any, None]) -> None:
        """As :meth:`end`, without waiting and without a limit for ``last``. The garbage collector
        may call this in any thread."""
        ending = asyncio.run_coroutine_threadsafe(_end(last, None), self.loop)
        ending.add_done_callback(self._stop_after)

    def _stop_after(self, ending: "concurrent.futures.Future[None]") -> None:
        if (error := ending.exception()) is not None:
            message = "a client that was dropped without `close` has failed to close"
            self.loop.call_exception_handler({"message": message, "exception": error})
        self._stop()

    def _stop(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)

    def _run(self) -> None:
        self.loop.run_forever()
        self.loop.close()


async def _end(last: Coroutine[Any, Any, None], timeout_s: float | None) -> None:
    try:
        async with asyncio.timeout(timeout_s):
            await last
    finally:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        if others:
            await asyncio.wait(others, timeout=CLOSE_TIMEOUT_S / 2)
        await asyncio.get_running_loop().shutdown_asyncgens()
