"""A clock for time limits on servers."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

CHECK_S: Final = 0.5


class LoopClock:
    """Measures time, without periods in which the event loop was blocked.

    While the program blocks its event loop, or is suspended, responses are not read, so this time
    must not count against the servers. The clock detects it by a timer that fires late. ``with
    clock:`` starts the timer, which stops when it fires outside all blocks. So calls that follow
    each other share it. The clock belongs to one event loop.
    """

    def __init__(self) -> None:
        self._users = 0
        self._blocked_s = 0.0
        self._due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._now_s: Callable[[], float] = time.monotonic

    def __enter__(self) -> "LoopClock":
        self._users += 1
        if self._timer is None:
            self._set_timer()
        return self

    def __exit__(self, *error: object) -> None:
        self._users -= 1

    def time(self) -> float:
        """Return the seconds since an arbitrary moment. Call this only inside ``with clock:``."""
        return min(self._now_s(), self._due_s) - self._blocked_s

    def stop_if_unused(self) -> None:
        """Cancel the timer, so that it does not outlast a closed client."""
        if self._timer is not None and not self._users:
            self._timer.cancel()
            self._timer = None

    def _set_timer(self) -> None:
        loop = asyncio.get_running_loop()
        self._now_s = loop.time
        self._due_s = loop.time() + CHECK_S
        self._timer = loop.call_at(self._due_s, self._check)

    def _check(self) -> None:
        self._blocked_s += max(0.0, self._now_s() - self._due_s)
        self._timer = None
        if self._users:
            self._set_timer()
