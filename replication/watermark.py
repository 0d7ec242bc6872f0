"""A number that only increases, and the tasks that wait for it to reach a value."""

import asyncio
from math import ceil

from quorumlog.types import Offset


class _Waiters:
    """The tasks with one deadline."""

    __slots__ = ("futures", "timer")

    def __init__(self, timer: asyncio.TimerHandle) -> None:
        self.timer = timer
        self.futures: dict[asyncio.Future[bool], None] = {}

    def wake(self, *, is_early: bool) -> None:
        self.timer.cancel()
        for future in self.futures:
            if not future.done():
                future.set_result(is_early)


class Watermark:
    """The first offset that is not committed yet."""

    def __init__(self, value: Offset) -> None:
        self.value = value
        self._waiting: dict[int, _Waiters] = {}
        """By their deadline in milliseconds. A commit wakes all consumers of a partition, and they
        wait again together. A timer for each would be the largest part of their cost."""
        self._closed: Exception | None = None

    def advance(self, value: Offset) -> None:
        if value > self.value:
            self.value = value
            if self._waiting:
                self._wake()

    def interrupt(self) -> None:
        """End the present calls of :meth:`wait_above` as if their time were over."""
        for deadline_ms in list(self._waiting):
            self._time_out(deadline_ms)

    def close(self, error: Exception) -> None:
        """Raise ``error`` in all present and future calls of :meth:`wait_above` that have to
        wait."""
        self._closed = error
        self._wake()

    async def wait_above(self, offset: int, timeout_s: float) -> bool:
        """Wait until ``value > offset``. Returns False after ``timeout_s`` or an interrupt."""
        loop = asyncio.get_running_loop()
        deadline_ms = ceil((loop.time() + timeout_s) * 1000)
        has_time = timeout_s > 0
        while self.value <= offset:
            if self._closed is not None:
                raise self._closed
            if not has_time:
                return False
            waiters = self._waiting.get(deadline_ms)
            if waiters is None:
                timer = loop.call_at(deadline_ms / 1000, self._time_out, deadline_ms)
                waiters = self._waiting[deadline_ms] = _Waiters(timer)
            changed = loop.create_future()
            waiters.futures[changed] = None
            try:
                has_time = await changed
            finally:
                del waiters.futures[changed]
                if not waiters.futures and self._waiting.get(deadline_ms) is waiters:
                    self._time_out(deadline_ms)
        return True

    def _time_out(self, deadline_ms: int) -> None:
        self._waiting.pop(deadline_ms).wake(is_early=False)

    def _wake(self) -> None:
        """Let the waiting tasks look at ``value`` again."""
        waiting, self._waiting = self._waiting, {}
        for waiters in waiting.values():
            waiters.wake(is_early=True)
