"""Lets one implementation of aggregates serve the event stores for threads and for asyncio.

That implementation consists of coroutines, and makes each call that can wait through a
``ThreadCalls`` or a ``TaskCalls``::

    receipt = await calls.result(store._append(records, expected))

For asyncio, ``_append`` returns a coroutine, which ``result`` awaits. For threads, ``_append``
blocks and returns the receipt, which ``result`` only passes on. So the coroutines never suspend in
a thread, and :func:`finish` can run them without an event loop.

Each event store has one ``ThreadCalls`` or ``TaskCalls``.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Hashable, Iterable
from contextlib import suppress
from typing import Any, Final, TypeVar, cast
from weakref import WeakValueDictionary

from quorumlog._base.runtime.affinity import forks
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import InvariantViolation

T = TypeVar("T")

_TURN_S: Final = 30.0
"""A command waits this long for the earlier ones on its stream, and then competes with them."""


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise InvariantViolation("a synchronous call has waited for an event loop")


class ThreadCalls:
    """The ways in which aggregates wait, for an ``EventStore``. Each one blocks the thread."""

    def __init__(self) -> None:
        self._turns: WeakValueDictionary[object, threading.RLock] = WeakValueDictionary()
        """The lock of each stream. It disappears when no command holds it or waits for it."""

    async def result(self, returned: Coroutine[Any, Any, T] | T) -> T:
        """The result of a call of the store."""
        return cast(T, returned)

    async def blocking(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function that blocks, such as one that reads the keys of subjects."""
        return function(*arguments)

    async def sleep(self, delay_s: float) -> None:
        await self.blocking(time.sleep, delay_s)

    def first_in_turn(self, names: Iterable[T]) -> T | None:
        """The first of ``names`` on which commands are taking turns."""
        return next((name for name in names if (name, forks()) in self._turns), None)

    def in_turn(self, stream: Hashable, run: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a command after the earlier ones of this store on its stream, or item of a query.

        This only saves conflicts. The expected version keeps a command correct without the lock.
        """
        # The thread that holds a lock does not exist after a fork.
        lock = self._turns.setdefault((stream, forks()), threading.RLock())
        try:
            lock.acquire(timeout=_TURN_S)
            return finish(run())
        finally:
            # A signal handler can raise just after `acquire`, so only the lock knows if it is held.
            try:
                lock.release()
            except RuntimeError as error:
                reraise_interruption(error)


class TaskCalls:
    """The methods of :class:`ThreadCalls` for an ``AsyncEventStore``. None blocks the loop."""

    def __init__(self) -> None:
        self._turns: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    async def result(self, returned: Coroutine[Any, Any, T] | T) -> T:
        return await cast("Coroutine[Any, Any, T]", returned)

    async def blocking(self, function: Callable[..., T], *arguments: object) -> T:
        # Imported here, because synchronous programs do not need it.
        from quorumlog._base.runtime.threads import to_thread

        return await to_thread(function, *arguments)

    async def sleep(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)

    def first_in_turn(self, names: Iterable[T]) -> T | None:
        return next((name for name in names if name in self._turns), None)

    async def in_turn(self, stream: Hashable, run: Callable[[], Coroutine[Any, Any, T]]) -> T:
        lock = self._turns.get(stream)
        is_held = False
        try:
            if lock is None:
                # No other command has this lock or waits for it, so no timer is needed.
                lock = self._turns[stream] = asyncio.Lock()
                is_held = await lock.acquire()
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_TURN_S):
                        is_held = await lock.acquire()
            return await run()
        finally:
            if lock is not None and is_held:
                lock.release()
