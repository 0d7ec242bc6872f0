"""A time limit that is set for each request, and hardly ever reached."""

import asyncio
import math
from collections.abc import Callable


class Alarm:
    """Calls a function at the time that was set last.

    Starting and cancelling a timer for each request would cost more than most requests. So the
    timer keeps running when the alarm is cleared or set to a later time. It then finds nothing to
    do, or starts again for the rest.
    """

    def __init__(self, ring: Callable[[], None]) -> None:
        self._ring = ring
        self._due_s = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf

    def set(self, due_s: float) -> None:
        """Ring at ``due_s`` by the clock of the event loop, and not at any time set before."""
        self._due_s = due_s
        if due_s < self._timer_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_s = due_s
            self._timer = asyncio.get_running_loop().call_at(due_s, self._timer_ended)

    def clear(self) -> None:
        self._due_s = math.inf

    def close(self) -> None:
        """Clear the alarm, and stop its timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._due_s = self._timer_s = math.inf

    def _timer_ended(self) -> None:
        # Not by the clock, which may not have reached the time of the timer yet.
        is_due = self._due_s <= self._timer_s
        self._timer, self._timer_s = None, math.inf
        if is_due:
            self.clear()
            self._ring()
        else:
            self.set(self._due_s)
