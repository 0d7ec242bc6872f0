"""Runs an event loop in a background thread, for callers without asyncio."""

import asyncio
import concurrent.futures
import contextlib
import os
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from typing import Any, Final, Generic, Self, TypeVar
from weakref import WeakKeyDictionary

from quorumlog.errors import Closed, WrongContext
from quorumlog.runtime.affinity import Affinity

T = TypeVar("T")

CLOSE_TIMEOUT_S: Final = 5.0
"""Time limit for the last coroutine of :meth:`BackgroundLoop.close`."""

_ITEMS: Final = 256

_inherited: Final[list[object]] = []
"""Event loops and other objects of a parent process. Their finalizers must not run in a child."""


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new event loop, of uvloop if it is installed: streams are a third faster with it."""
    with contextlib.suppress(ImportError, OSError):
        for standard in range(3):
            os.fstat(standard)  # libuv aborts the process if it gets one of these descriptors
        import uvloop

        loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
        return loop
    return asyncio.new_event_loop()


class Handle:
    """An object of a blocking client that a forked process can use, if the client works there."""

    def _reopen(self, fresh: Self) -> None:
        """Take the state of ``fresh``, which the child has created with the same arguments."""
        vars(self).update(vars(fresh))


H = TypeVar("H", bound=Handle)


class BackgroundLoop:
    """Runs coroutines for any number of threads.

    Its own thread is a daemon, so it does not keep a program from ending. The thread starts with
    the first coroutine. So a client that was created but not used before a fork works in the child
    processes.
    """

    def __init__(self, *, reopens_handles: bool = False) -> None:
        self._affinity = Affinity("this client")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        # Reentrant, because a signal handler may use it in the thread that holds it.
        self._lock = threading.RLock()
        self._closed = False
        self._reopens_handles = reopens_handles
        self._handles: WeakKeyDictionary[Handle, Callable[[], Handle]] = WeakKeyDictionary()

    @property
    def runs_in_parent(self) -> bool:
        """Whether the loop was in use when this process was forked."""
        return self._affinity.was_forked and not self._closed

    def register(self, handle: H, make: Callable[[], H]) -> H:
        """Return ``handle``. ``make`` repeats the call that has created it."""
        if self._reopens_handles:
            self._handles[handle] = make
        return handle

    def take_over(self, previous: "BackgroundLoop", state: object) -> None:
        """Reopen the handles of a loop of the parent process, and keep its ``state`` forever.

        The order is that of their creation, so a table is reopened before its locks.
        """
        _inherited.extend((previous, state))
        for handle, make in list(previous._handles.items()):
            _inherited.append(vars(handle).copy())
            self.register(handle, make)._reopen(make())

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run ``coroutine`` and return its result. If Ctrl-C interrupts the call, the coroutine is
        cancelled.

        Raises:
            Closed: the loop was closed before the end of the coroutine.
            WrongContext: the loop does not run in this process, or this is its own thread.
        """
        call = _Call(coroutine)
        try:
            self._affinity.check_process()
            with self._lock:
                loop = self._running_loop()
                loop.call_soon_threadsafe(call.start, loop)
        except (Closed, RuntimeError):
            coroutine.close()
            raise
        try:
            call.wait()
        except BaseException:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(call.cancel)
            raise
        if call.task.cancelled():
            raise Closed("this client is closed")
        return call.task.result()

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        """Call ``function`` in the event loop. Raises as :meth:`run`."""

        async def called() -> T:
            return function(*arguments)

        return self.run(called())

    def iterate(self, source: AsyncGenerator[T, None]) -> Iterator[T]:
        """Iterate over ``source``, which must not wait for items that do not exist yet. Raises as
        :meth:`run`."""
        # The event loop closes a source that is dropped. A ``finally`` here must not wait for that:
        # the garbage collector may run it in the thread of the event loop.
        has_more = True
        while has_more:
            items, error = self.run(_next_items(source))
            has_more = len(items) == _ITEMS
            yield from items
            if error is not None:
                raise error

    def start(self, coroutine: Coroutine[Any, Any, T]) -> "concurrent.futures.Future[T]":
        """Start ``coroutine`` without waiting for it. Raises Closed, WrongContext."""
        try:
            self._affinity.check_process()
            with self._lock:
                return asyncio.run_coroutine_threadsafe(coroutine, self._running_loop())
        except (Closed, RuntimeError):
            coroutine.close()
            raise

    def _running_loop(self) -> asyncio.AbstractEventLoop:
        if self._closed:
            raise Closed("this client is closed")
        if self._loop is None:
            self._loop = new_event_loop()
            self._thread = threading.Thread(
                target=self._loop.run_forever, name="quorumlog-client", daemon=True
            )
            self._thread.start()
        elif threading.current_thread() is self._thread:
            raise WrongContext(
                "a synchronous client cannot be used from its own callbacks: use it in another "
                "thread"
            )
        return self._loop

    def close(self, last: Coroutine[Any, Any, None]) -> None:
        """Run ``last``, cancel all other coroutines and end the thread, each with a time limit. Can
        be called again.

        Does nothing if the thread does not run, as after a fork or while the interpreter shuts
        down. An error of ``last`` is raised after the thread has ended.
        """
        try:
            self._affinity.check_process()
        except WrongContext:
            last.close()
            return
        with self._lock:
            loop, thread, self._loop, self._thread = self._loop, self._thread, None, None
            self._closed = True
        if loop is None or thread is None:
            last.close()
            return
        ending = asyncio.run_coroutine_threadsafe(_end(last), loop)
        concurrent.futures.wait([ending], 2 * CLOSE_TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(CLOSE_TIMEOUT_S)
        if not thread.is_alive():
            loop.close()
        with contextlib.suppress(TimeoutError):
            ending.result(0)


class _Call(Generic[T]):
    """A coroutine for which a thread waits. This costs half as much as a ``concurrent.futures``
    future that is chained to a task."""

    __slots__ = ("_coroutine", "_running", "task")

    task: "asyncio.Task[T]"

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self._running = threading.Lock()
        """Held until the task has ended."""
        self._running.acquire()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        self.task = loop.create_task(self._coroutine)
        self.task.add_done_callback(self._end)

    def wait(self) -> None:
        self._running.acquire()

    def cancel(self) -> None:
        self.task.cancel()

    def _end(self, task: "asyncio.Task[T]") -> None:
        if not task.cancelled():
            task.exception()  # the thread may be gone, and asyncio would log an unread error
        self._running.release()


async def _next_items(source: AsyncGenerator[T, None]) -> tuple[list[T], Exception | None]:
    """Some items of ``source``, because each call costs a change of the thread, and the error that
    has followed them."""
    items: list[T] = []
    while len(items) < _ITEMS:
        try:
            items.append(await anext(source))
        except StopAsyncIteration:
            break
        except Exception as error:
            return items, error
    return items, None


async def _end(last: Coroutine[Any, Any, None]) -> None:
    try:
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await last
    finally:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.wait(others, timeout=CLOSE_TIMEOUT_S / 2) if others else None
        await asyncio.get_running_loop().shutdown_asyncgens()
