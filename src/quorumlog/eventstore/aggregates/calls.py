"""The calls of both event stores as coroutines, so that aggregates have one implementation.

The coroutines for threads block and never suspend. :func:`finish` runs them without an event loop.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from itertools import islice
from typing import Any, Final, TypeVar, cast
from weakref import WeakValueDictionary

from quorumlog.errors import InvariantViolation
from quorumlog.runtime.affinity import forks
from quorumlog.types import VersionedRecord

T = TypeVar("T")

_PAGE_RECORDS: Final = 256

_TURN_S: Final = 30.0
"""A command waits this long for the earlier ones on its stream, and then competes with them."""


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise InvariantViolation("a call for threads has waited for an event loop")


class ThreadCalls:
    def __init__(self) -> None:
        self._turns: WeakValueDictionary[object, threading.RLock] = WeakValueDictionary()

    async def result(self, returned: Coroutine[Any, Any, T] | T) -> T:
        """The result of a call of the store."""
        return cast(T, returned)

    async def page(self, records: Any) -> list[VersionedRecord]:
        """The next records of ``read_key``. Empty at the end."""
        return list(islice(records, _PAGE_RECORDS))

    async def blocking(self, function: Callable[..., T], *arguments: object) -> T:
        return function(*arguments)

    async def sleep(self, delay_s: float) -> None:
        await self.blocking(time.sleep, delay_s)

    def in_turn(self, stream: bytes, run: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a command after the earlier ones on its stream. This only saves conflicts."""
        # The thread that holds a lock does not exist after a fork.
        lock = self._turns.setdefault((stream, forks()), threading.RLock())
        is_held = lock.acquire(timeout=_TURN_S)
        try:
            return finish(run())
        finally:
            if is_held:
                lock.release()


class TaskCalls:
    """The methods of :class:`ThreadCalls`, in an event loop."""

    def __init__(self) -> None:
        self._turns: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    async def result(self, returned: Coroutine[Any, Any, T] | T) -> T:
        return await cast("Coroutine[Any, Any, T]", returned)

    async def page(self, records: Any) -> list[VersionedRecord]:
        page = []
        async for record in records:
            page.append(record)
            if len(page) == _PAGE_RECORDS:
                break
        return page

    async def blocking(self, function: Callable[..., T], *arguments: object) -> T:
        return await asyncio.to_thread(function, *arguments)

    async def sleep(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)

    async def in_turn(self, stream: bytes, run: Callable[[], Coroutine[Any, Any, T]]) -> T:
        lock, is_held = self._turns.get(stream), False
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
