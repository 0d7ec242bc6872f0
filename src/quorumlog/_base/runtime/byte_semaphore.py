"""A semaphore that counts bytes, for the tasks of one event loop."""

import asyncio
from collections import deque


class ByteSemaphore:
    """Limits the bytes that are held at a time to ``limit_bytes``.

    Tasks get their bytes in the order in which they asked. A request for more than the limit is
    granted when nothing else is held.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        self.held_bytes = 0

    @property
    def waiting(self) -> int:
        """Number of tasks that wait in ``acquire``."""
        return len(self._waiters)

    async def acquire(self, size_bytes: int) -> None:
        """Wait until ``size_bytes`` are free, and take them; ``release`` gives them back.

        A task that is cancelled here holds nothing. Raises the error that ``fail_waiters`` was
        called with.
        """
        if not self._waiters and self._fits(size_bytes):
            self.held_bytes += size_bytes
            return
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiter = size_bytes, granted
        self._waiters.append(waiter)
        try:
            await granted
        except asyncio.CancelledError:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
                # Smaller requests after this one may fit now.
                self.release(0)
            elif not granted.cancelled() and granted.exception() is None:
                # The bytes were granted just before the cancellation.
                self.release(size_bytes)
            raise

    def release(self, size_bytes: int) -> None:
        """Give back ``size_bytes``, and grant the waiting requests that fit now."""
        self.held_bytes -= size_bytes
        while self._waiters and self._fits(self._waiters[0][0]):
            granted_bytes, granted = self._waiters.popleft()
            if not granted.done():
                self.held_bytes += granted_bytes
                granted.set_result(None)

    def fail_waiters(self, error: Exception) -> None:
        """Raise ``error`` in every task that waits."""
        while self._waiters:
            _, granted = self._waiters.popleft()
            if not granted.done():
                granted.set_exception(error)

    def _fits(self, size_bytes: int) -> bool:
        return not self.held_bytes or self.held_bytes + size_bytes <= self._limit_bytes
