"""Runs an event loop in a background thread, for callers without asyncio.

Each method of a blocking client passes a coroutine of its asyncio twin to a
:class:`BackgroundLoop`, and waits for the result. A *handle* is an object that the client has
returned, such as a producer or a table.

A change of thread takes longer than some calls do. So a *direct* call begins in the calling thread,
and moves to the event loop only if it needs that (``calling_thread.py``). Until then, its coroutine
must use no object of asyncio. The clients of ``file:`` and ``memory:`` make direct calls. Their
node stays in its own thread or process, because a signal handler can interrupt the caller anywhere.
"""

import asyncio
import atexit
import contextlib
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextvars import Context, copy_context
from typing import Any, Final, Generic, Self, TypeVar
from weakref import WeakKeyDictionary, WeakMethod, WeakSet, finalize, ref

from quorumlog._base.runtime.affinity import Affinity, notice_fork, watch_forks_of_uwsgi
from quorumlog._base.runtime.calling_thread import (
    SIGNAL_CHECK_S,
    Interruption,
    Latch,
    call_soon_if_open,
    is_in_loop,
)
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.cpython import is_subinterpreter
from quorumlog._base.runtime.loop_tasks import LoopTasks
from quorumlog._base.runtime.loop_thread import LoopPool, LoopThread
from quorumlog.errors import Closed, QuorumlogError, WrongContext

T = TypeVar("T")
_Close = Callable[[], Coroutine[Any, Any, None]]

_ITEMS: Final = 256
"""How many items an iteration fetches with one change of thread."""

_inherited: Final[list[object]] = []
"""Event loops and other objects of a parent process. Their finalizers must not run in a child."""


class Handle:
    """An object of a blocking client that a forked process can use, if the client works there."""

    def _reopen(self, fresh: Self) -> None:
        """Take the state of ``fresh``, which the child has created with the same arguments."""
        vars(self).update(vars(fresh))


H = TypeVar("H", bound=Handle)


class BackgroundLoop:
    """An event loop that runs coroutines for any number of threads.

    Its thread starts with the first coroutine. So a client that was created but not used before a
    fork works in the child processes.

    A client and all of its handles refer to this object, and what runs in the event loop does not.
    So it is garbage exactly when the program cannot use the client any more.

    Args:
        on_drop: returns the last coroutine, if this object becomes garbage without ``close``.
        reopens_handles: whether :meth:`take_over` may be called with this object after a fork.
        has_direct_calls: without it, :meth:`run_direct` is the same as :meth:`run`.
        borrow: returns a thread to use instead of a new one: that of a node in this process.
        pool: has event loops for a new thread to reuse.
    """

    def __init__(
        self,
        on_drop: Callable[[], Coroutine[Any, Any, None]] | None = None,
        *,
        reopens_handles: bool = False,
        has_direct_calls: bool = False,
        borrow: Callable[[], LoopThread] | None = None,
        pool: LoopPool | None = None,
    ) -> None:
        self._borrow = borrow
        self._pool = pool
        self._affinity = Affinity("this client")
        self._running: LoopTasks | None = None
        self._ending: LoopTasks | None = None
        """The tasks during ``close``, and after a ``close`` that was interrupted."""
        self._on_drop = on_drop
        self._finalizer: finalize[..., BackgroundLoop] | None = None
        # Reentrant, because a signal handler may use it in the thread that holds it.
        self._lock = threading.RLock()
        self._closed = False
        self._reopens_handles = reopens_handles
        self._handles: WeakKeyDictionary[Handle, Callable[[], Handle]] = WeakKeyDictionary()
        self._has_direct_calls = has_direct_calls
        self._direct_calls: dict[object, None] = {}
        """The coroutines of the threads that are in :meth:`run_direct`."""
        self._abandoned: set[_Call[Any]] = set()
        """Calls that were interrupted, until their cancellation is complete."""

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

        The client of a directory calls this in the child, from its hook for forks. The order of the
        handles is that of their creation, so a table is reopened before its locks.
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
        return self._run(coroutine, None)

    def run_direct(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """As :meth:`run`, but in this thread for as long as ``coroutine`` needs no event loop. It
        must follow the rules of :mod:`quorumlog._base.runtime.calling_thread`.

        Concurrent calls run in the event loop, where they can share requests.
        """
        # After an interruption, the next call must know what the cancelled one has left in doubt.
        if not self._has_direct_calls or self._running is None or self._abandoned or is_in_loop():
            return self.run(coroutine)
        # The entries show whether this call is alone. A lock could stay held for ever: a signal
        # handler can run in any function call, and so raise between `acquire` and the `try`.
        self._direct_calls[coroutine] = None
        try:
            if len(self._direct_calls) > 1:
                return self.run(coroutine)
            return self._run(coroutine, copy_context())
        except Interruption as interruption:
            # The error of a signal handler was wrapped, so that the coroutine would not take it for
            # the outcome of its request.
            raise interruption.error from interruption.error.__cause__
        finally:
            del self._direct_calls[coroutine]

    def _run(self, coroutine: Coroutine[Any, Any, T], context: Context | None) -> T:
        """Run ``coroutine``, and wait for its result.

        With a ``context``, the call is direct: the coroutine begins in this thread, and keeps that
        context when it continues in the event loop.
        """
        loop = None  # set as soon as the event loop may know of the call
        try:
            self._affinity.check_process()
            if context is not None:
                # The coroutine either ends here, or stops at `await enter_loop()`. The task that is
                # created for it below then continues it from that point.
                try:
                    context.run(coroutine.send, None)
                except StopIteration as end:
                    result: T = end.value
                    return result
            call = _Call(coroutine, context)
            with self._lock:
                running = self._running_tasks()
                loop = running.thread.loop
                loop.call_soon_threadsafe(call.start, running)
                # A signal handler has just closed the client, and an idle loop runs no call.
                if self._closed and not call.has_started:
                    raise Closed("this client is closed")
            call.wait()
        except BaseException:
            if loop is None:
                _discard(coroutine, context)
            else:
                self._abandoned.add(call)
                call_soon_if_open(loop, call.cancel, self._abandoned.discard)
            raise
        if call.task.cancelled():
            raise Closed("this client is closed")
        return call.task.result()

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        """Call ``function`` in the event loop. Raises as :meth:`run`."""

        async def called() -> T:
            return function(*arguments)

        return self.run(called())

    @complete_read
    def iterate(self, source: AsyncGenerator[T, None], *, direct: bool = False) -> Iterator[T]:
        """Iterate over ``source``, which must not wait for items that do not exist yet. Raises as
        :meth:`run`. With ``direct``, this uses :meth:`run_direct`."""
        run = self.run_direct if direct else self.run
        # The event loop closes a source that is dropped. A ``finally`` here must not wait for that:
        # the garbage collector may run it in the thread of the event loop.
        has_more = True
        while has_more:
            items, error = run(_next_items(source))
            has_more = len(items) == _ITEMS
            yield from items
            if error is not None:
                raise error

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start ``coroutine`` without waiting for it. Raises Closed, WrongContext."""
        try:
            self._affinity.check_process()
            call = _Call(coroutine, None)
            with self._lock:
                running = self._running_tasks()
                running.thread.loop.call_soon_threadsafe(call.start, running)
        except Closed:
            coroutine.close()
            raise

    def keep_until_done(self, task: "asyncio.Task[Any]") -> None:
        """In the event loop: do not count as dropped while ``task`` runs."""
        task.add_done_callback(lambda _: self)  # the callback is a reference to this object

    def on_drop(self, handle: object, close: _Close) -> "finalize[..., object]":
        """Run the method ``close`` in the event loop when ``handle`` becomes garbage. Detach the
        result when the program closes the handle."""
        finalizer = finalize(handle, _close_dropped_handle, ref(self), WeakMethod(close))
        finalizer.atexit = False
        return finalizer

    def _running_tasks(self) -> LoopTasks:
        if self._running is None and not self._closed:
            self._start_thread()
        running = self._running
        if running is None:
            raise Closed("this client is closed")
        if running.thread.is_current:
            raise WrongContext(
                "a synchronous client cannot be used from its own callbacks: use it in another "
                "thread"
            )
        if self._closed:  # by a signal handler, just now
            raise Closed("this client is closed")
        return running

    def _start_thread(self) -> None:
        watch_forks_of_uwsgi()
        if self._borrow is None:
            running = LoopTasks(LoopThread(pool=self._pool), owns_thread=True)
        else:
            running = LoopTasks(self._borrow(), owns_thread=False)
        if self._running is not None or self._closed:
            # A signal handler has used or closed the client in the meantime.
            running.end_later(asyncio.sleep(0))
            return
        self._running = running
        _started.add(self)
        if self._on_drop is not None:
            self._finalizer = finalize(self, _end_dropped, running, self._on_drop, self._affinity)
            self._finalizer.atexit = False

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
            running = self._ending = self._running or self._ending
            self._running = None
            self._closed = True
            if self._finalizer is not None:
                self._finalizer.detach()
        if running is None:
            last.close()
        else:
            running.end(last)
            self._ending = None


def _end_dropped(
    running: LoopTasks, last: Callable[[], Coroutine[Any, Any, None]], affinity: Affinity
) -> None:
    """Close a client that has become garbage without ``close``. In the child of a fork, keep its
    parts instead, because they belong to the parent."""
    notice_fork()
    if affinity.was_forked:
        _inherited.extend((running, last))
    else:
        running.end_later(last())


def _close_dropped_handle(owner: "ref[BackgroundLoop]", method: "WeakMethod[_Close]") -> None:
    """The garbage collector calls this in any thread, so it takes no lock."""
    background, close = owner(), method()
    if background is None or close is None:
        return
    notice_fork()
    running = background._running
    if running is not None and not background.runs_in_parent:
        running.start_soon(close)


class _Call(Generic[T]):
    """A coroutine for which a thread waits. This costs half as much as a ``concurrent.futures``
    future that is chained to a task."""

    __slots__ = ("_context", "_coroutine", "_ended", "task")

    task: "asyncio.Task[T]"

    def __init__(self, coroutine: Coroutine[Any, Any, T], context: Context | None) -> None:
        self._coroutine = coroutine
        self._context = context
        self._ended = Latch()

    @property
    def has_started(self) -> bool:
        return hasattr(self, "task")

    def start(self, running: LoopTasks) -> None:
        self.task = running.create(self._coroutine, self._context)
        self.task.add_done_callback(self._end)

    def wait(self) -> None:
        while not self._ended.wait(SIGNAL_CHECK_S):
            pass

    def cancel(self, on_end: Callable[[Self], None]) -> None:
        if self.has_started:
            self.task.cancel()
            self.task.add_done_callback(lambda _: on_end(self))
        else:  # the thread was interrupted before it had scheduled the start
            _discard(self._coroutine, self._context)
            on_end(self)

    def _end(self, task: "asyncio.Task[T]") -> None:
        if not task.cancelled():
            task.exception()  # the thread may be gone, and asyncio would log an unread error
        self._ended.set()


def _discard(coroutine: Coroutine[Any, Any, Any], context: Context | None) -> None:
    """End a coroutine that no task has run. If it has begun, ``context`` is where it did."""
    if context is None:
        coroutine.close()
    else:
        context.run(coroutine.close)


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


_started: Final[WeakSet[BackgroundLoop]] = WeakSet()


def close_in_subinterpreter() -> None:
    """Close all clients if this is a subinterpreter, at its end. Python aborts the process if a
    subinterpreter ends while it has threads."""
    if not _started or not is_subinterpreter():
        return
    for background in list(_started):
        if background._on_drop is not None:
            with contextlib.suppress(QuorumlogError):
                background.close(background._on_drop())


atexit.register(close_in_subinterpreter)
