"""Starts and closes a node, safely even if the caller repeats or cancels these calls."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from quorumlog._base.runtime.affinity import Affinity
from quorumlog._base.runtime.cancellation import finish
from quorumlog._base.runtime.tasks import shielded, start_task
from quorumlog.errors import Closed


class Lifecycle:
    """Implements ``start`` and ``close``, which can be called in any order, repeatedly,
    concurrently, and cancelled.

    A start that fails or is cancelled releases everything, and can be repeated. After ``close``,
    there is no further start.
    """

    def __init__(
        self,
        subject: str,
        *,
        acquire: Callable[[AsyncExitStack], Awaitable[None]],
        begin: Callable[[], list[asyncio.Task[None]]],
        hand_over: Callable[[], Awaitable[None]],
        closed: Callable[[], None],
        linger: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """
        Args:
            subject: the subject of errors, for example "this node".
            acquire: acquires the resources, and pushes the release of each to the stack. It can be
                cancelled.
            begin: called after that, when the start can no longer be cancelled. Returns the
                background tasks.
            hand_over: called by ``close`` after it has cancelled the background tasks, and before
                it releases the resources.
            closed: called by ``close`` at the end.
            linger: called by ``close`` first, while the background tasks still run.
        """
        self._subject = subject
        self._acquire = acquire
        self._begin = begin
        self._hand_over = hand_over
        self._closed = closed
        self._linger = linger
        self._tasks: list[asyncio.Task[None]] = []
        self._affinity = Affinity(subject)
        self._stack = AsyncExitStack()
        self._lock = asyncio.Lock()
        self._acquiring: asyncio.Task[None] | None = None
        self._ending: asyncio.Task[None] | None = None
        self.is_running = False
        self.stopped = asyncio.Event()
        """Set before a start, after a failed start, and from the first call of ``close`` on."""
        self.stopped.set()

    def check(self) -> None:
        """Raise Closed unless this is running or starting, and WrongContext in another event
        loop."""
        if self._ending is not None:
            raise Closed(f"{self._subject} is closed: create a new one to start again")
        if self.stopped.is_set():
            raise Closed(f"{self._subject} is not started: call start(), or use `async with`")
        self._affinity.check_loop(asyncio.get_running_loop())

    async def start(self) -> None:
        """Start, and return when this is running. Does nothing if it is running already.

        Raises Closed after ``close``, WrongContext in another event loop than that of the first
        start, and what ``acquire`` raises.
        """
        self._affinity.check_loop(asyncio.get_running_loop())
        async with self._lock:
            if self._ending is None:
                if self.is_running:
                    return
                self.stopped.clear()
            self.check()
            acquiring = self._acquiring = start_task(self._run_acquire())
            try:
                await asyncio.wait([acquiring])
                self.check()
                acquiring.result()
                self._tasks = self._begin()
            except BaseException:
                self.stopped.set()
                acquiring.cancel()
                await finish(self._release(acquiring))
                raise
            finally:
                self._acquiring = None
            self.is_running = True

    async def _run_acquire(self) -> None:
        await self._acquire(self._stack)

    async def _release(self, acquiring: "asyncio.Task[None]") -> None:
        await asyncio.wait([acquiring])
        if not acquiring.cancelled():
            acquiring.exception()  # retrieved: start() raises it, unless the caller was cancelled
        await self._stack.aclose()

    async def close(self) -> None:
        """Close, and return when all resources are released. A running ``start`` raises Closed.

        If this call is cancelled, closing continues, and the next call waits for it. Raises
        WrongContext in another event loop.
        """
        if self.is_running:
            self._affinity.check_loop(asyncio.get_running_loop())
        if self._ending is None:
            self._ending = start_task(self._close())
            self.stopped.set()
        await shielded(self._ending)

    async def _close(self) -> None:
        if self._acquiring is not None:
            self._acquiring.cancel()
        async with self._lock:
            if self.is_running:
                self.is_running = False
                await self._stop()

    async def _stop(self) -> None:
        if self._linger is not None:
            await self._linger()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        try:
            await self._hand_over()
        finally:
            await self._stack.aclose()
        self._closed()
