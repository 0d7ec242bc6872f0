"""An event loop with a thread of its own, from its start to its end.

A blocking client runs its asyncio twin in such a thread (``background_loop.py``), and the nodes of
*exclusive* directories, which run inside the program's process, share one. A blocking client of
such a node has a :class:`BorrowedThread`.

The end is the hard part, because it must not hang a program.
:meth:`LoopThread.end` takes three steps, each with a time limit:

1. Run the owner's *last* coroutine, which closes the client.
2. Cancel all other tasks.
3. Stop the loop, and wait for the thread.
"""

import asyncio
import concurrent.futures
import contextlib
import os
import selectors
import sys
import threading
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any, Final, Protocol
from weakref import WeakSet

from quorumlog.runtime.affinity import is_subinterpreter
from quorumlog.runtime.log_relay import guard_handlers, relaying
from quorumlog.runtime.program_end import at_program_end
from quorumlog.runtime.unpatched import original
from quorumlog.signal_handlers import reraise_interruption

CLOSE_TIMEOUT_S: Final = 5.0
"""Time limit for the last coroutine of :meth:`LoopThread.end`."""

_PAUSE_S: Final = 5.0
"""How long :func:`_pause_loops` lets each thread sleep. That is longer than the end of an
interpreter takes to begin."""
_PAUSE_TIMEOUT_S: Final = 1.0
"""How long the end of the program waits for all threads to begin that sleep."""

_running_loops: Final[dict[asyncio.AbstractEventLoop, int]] = {}
"""The loops of all these threads, each with the id of its process. The child of a fork inherits the
entries, but not the threads."""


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
    """An event loop that runs in a new thread, from the creation of this object on. The thread is a
    daemon, so it does not keep a program from ending."""

    _ending: "_Ending | None" = None
    _is_ending = False

    def __init__(
        self, *, shares_clock: bool, name: str = "quorumlog-client", pool: LoopPool | None = None
    ) -> None:
        """With ``shares_clock``, the time of the loop is ``time.monotonic``, which other threads
        can read. That of uvloop stands still between its turns, and may have another origin.

        With a ``pool``, the loop comes from there, and returns there after a clean end.
        """
        self._pool = pool
        self._has_ended_cleanly = False
        self._generators: WeakSet[AsyncGenerator[Any, Any]] = WeakSet()
        idle_loop = pool.take() if pool else None
        guard_handlers()
        with relaying():  # asyncio logs here, and a handler would start the client again
            self.loop = idle_loop or new_event_loop()
        if shares_clock:
            self.loop.time = time.monotonic  # type: ignore[method-assign]
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.thread.start()

    def adopt(self, work: "asyncio.Task[Any]") -> None:
        """Note ``work`` as something that :meth:`end` cancels. Only :class:`BorrowedThread` needs
        that: the end of a whole thread cancels all its tasks."""

    def start_soon(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start ``work`` as a task, unless the end has begun by then. Any thread may call this."""

        def start() -> None:
            if not self._is_ending:
                self.adopt(self.loop.create_task(work()))

        self._call_soon(start)

    def end(self, last: Coroutine[Any, Any, None]) -> None:
        """Run ``last``, cancel all other coroutines and end the thread, each with a time limit.

        An error of ``last`` is raised after the thread has ended. If a signal handler interrupts
        this, the work continues, and another call waits for it instead of running its own ``last``.
        """
        new = _Ending(last)
        ending = self._ending = self._ending or new
        if ending is not new:
            last.close()
        if not ending.is_done:
            self._call_soon(self._begin_end, ending)
        if threading.current_thread() is self.thread:
            return  # in a callback or a finalizer: waiting would stop the loop
        if not ending.wait(2 * CLOSE_TIMEOUT_S):
            self._stop()
        self._join()
        error, ending.error = ending.error, None
        if error is not None:
            raise error

    def _begin_end(self, ending: "_Ending") -> None:
        if ending.task is None:
            ending.task = self.loop.create_task(self._end(ending.last, CLOSE_TIMEOUT_S))
            ending.task.add_done_callback(ending.finish)
            ending.task.add_done_callback(lambda _: self._stop())

    def _call_soon(self, function: Callable[..., object], *arguments: object) -> None:
        try:
            self.loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            if not self.loop.is_closed():
                raise

    def end_later(self, last: Coroutine[Any, Any, None]) -> None:
        """As :meth:`end`, without waiting and without a limit for ``last``. The garbage collector
        may call this in any thread."""
        if self._ending is not None:
            last.close()
            return
        ending = asyncio.run_coroutine_threadsafe(self._end(last, None), self.loop)
        ending.add_done_callback(self._stop_after)

    def _stop_after(self, ending: "concurrent.futures.Future[None]") -> None:
        if (error := ending.exception()) is not None:
            message = "a client that was dropped without `close` has failed to close"
            self.loop.call_exception_handler({"message": message, "exception": error})
        self._stop()

    def _stop(self) -> None:
        self._call_soon(self._stop_own_loop)

    def _stop_own_loop(self) -> None:
        if threading.current_thread() is self.thread:  # a late call may reach the next owner
            self.loop.stop()

    def _join(self) -> None:
        self.thread.join(CLOSE_TIMEOUT_S)

    @relaying()
    def _run(self) -> None:
        _running_loops[self.loop] = os.getpid()
        while not self._run_until_stopped():
            pass  # a callback has left the loop, which must continue
        del _running_loops[self.loop]
        if self._pool and self._has_ended_cleanly and not asyncio.all_tasks(self.loop):
            self._pool.put(self.loop)
        else:
            self.loop.close()

    def _run_until_stopped(self) -> bool:
        """Return False if a callback of the program has left the loop, as ``sys.exit`` does. That
        cannot end the program from this thread, and all calls would wait for ever without it."""
        if self._pool:
            # In a callback, because `run_forever` sets the loop's own hooks first.
            self.loop.call_soon(sys.set_asyncgen_hooks, self._generators.add)
        try:
            self.loop.run_forever()
        except (SystemExit, KeyboardInterrupt) as error:
            message = f"a callback has tried to end the program in the thread {self.thread.name}"
            self.loop.call_exception_handler({"message": message, "exception": error})
            return False
        return True

    async def _end(self, last: Coroutine[Any, Any, None], timeout_s: float | None) -> None:
        self._is_ending = True
        try:
            async with asyncio.timeout(timeout_s):
                await last
        finally:
            await self._cancel_others()
        self._has_ended_cleanly = True

    async def _cancel_others(self) -> None:
        await _cancel(asyncio.all_tasks() - {asyncio.current_task()})
        if self._pool:
            await self._close_generators()
        else:
            await self.loop.shutdown_asyncgens()

    async def _close_generators(self) -> None:
        """As ``shutdown_asyncgens``, after which a loop would warn of each new generator."""
        closing = [generator.aclose() for generator in self._generators]
        for error in await asyncio.gather(*closing, return_exceptions=True):
            if isinstance(error, Exception):
                message = "an asynchronous generator has failed to close"
                self.loop.call_exception_handler({"message": message, "exception": error})


class BorrowedThread(LoopThread):
    """The use that one client makes of the thread of ``owner``. Its end cancels only the work that
    it has adopted, and leaves the thread running."""

    def __init__(self, owner: LoopThread) -> None:
        self.loop, self.thread = owner.loop, owner.thread
        self._tasks: WeakSet[asyncio.Task[Any]] = WeakSet()

    def adopt(self, work: "asyncio.Task[Any]") -> None:
        self._tasks.add(work)

    def _stop(self) -> None:
        pass

    def _join(self) -> None:
        pass

    async def _cancel_others(self) -> None:
        await _cancel(set(self._tasks))


class _Ending:
    """The progress of :meth:`LoopThread.end`. This is no ``concurrent.futures.Future``, whose lock
    can stay held when a signal handler raises."""

    def __init__(self, last: Coroutine[Any, Any, None]) -> None:
        self.last = last
        self.task: asyncio.Task[None] | None = None
        self.error: BaseException | None = None
        self.is_done = False
        self._running = threading.Lock()
        self._running.acquire()

    def finish(self, task: "asyncio.Task[None]") -> None:
        if not (task.cancelled() or isinstance(task.exception(), TimeoutError)):
            self.error = task.exception()
        self.is_done = True
        self._running.release()

    def wait(self, timeout_s: float) -> bool:
        if not self.is_done and self._running.acquire(timeout=timeout_s):
            self._running.release()
        return self.is_done


async def _cancel(tasks: "set[asyncio.Task[Any]]") -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks, timeout=CLOSE_TIMEOUT_S / 2)


def _pause_loops() -> None:
    """Let each thread sleep in Python while the interpreter ends. In uvloop, a timer or a socket
    that wakes it just after that would crash the process."""
    paused = threading.Semaphore(0)

    def pause() -> None:
        paused.release()
        time.sleep(_PAUSE_S)

    asked = 0
    for loop, process_id in list(_running_loops.items()):
        if process_id == os.getpid():
            with contextlib.suppress(RuntimeError):  # it has just been closed
                loop.call_soon_threadsafe(pause)
                asked += 1
    deadline_s = time.monotonic() + _PAUSE_TIMEOUT_S
    for _ in range(asked):
        paused.acquire(timeout=max(deadline_s - time.monotonic(), 0))


at_program_end(_pause_loops, is_last=True)
