"""Stops the routine timers of a node while it has nothing to do (docs/design/embedded.md).

A program may keep hundreds of directories open, whose nodes would each repeat their checks many
times a second. So the parts of a node wait with :meth:`Idleness.routine_sleep` in place of
``asyncio.sleep``. ``local/node/idle.py`` decides when a node is idle, and the next write ends that.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

_RESUME_S: Final = 0.1
"""Overdue timers fire this long after the idleness ends, so that they do not delay the work that
has ended it."""


class Idleness:
    """Whether one node is idle. Only a node without a network ever is.

    A *routine* timer only repeats a check whose result cannot change while nothing is written. It
    does not fire while the node is idle. The *owner*, ``local/node/idle.py``, calls :meth:`begin`,
    and must call :meth:`end` when something is due by the time alone.
    """

    def __init__(self) -> None:
        self.is_idle = False
        self.has_worked = False
        """Whether there was work since the owner last set this to False. :meth:`end` sets it."""
        self._deadlines: dict[asyncio.Timeout, float] = {}
        """The routine timers that tasks wait for, each with the time at which it is due."""
        self._at_end: list[Callable[[], object]] = []

    def begin(self) -> None:
        """Suspend all routine timers."""
        self.is_idle = True
        for timeout in self._deadlines:
            if not timeout.expired():
                timeout.reschedule(None)

    def end(self) -> None:
        """The node has work. Call this also while it is not idle."""
        self.has_worked = True
        if not self.is_idle:
            return
        self.is_idle = False
        earliest_s = asyncio.get_running_loop().time() + _RESUME_S
        for timeout, deadline_s in self._deadlines.items():
            if not timeout.expired():
                timeout.reschedule(max(deadline_s, earliest_s))
        calls, self._at_end = self._at_end, []
        for call in calls:
            call()

    def call_at_end(self, call: Callable[[], object]) -> None:
        """Call ``call`` once, when the present idleness ends."""
        self._at_end.append(call)

    @asynccontextmanager
    async def routine_timeout(self, delay_s: float | None) -> AsyncIterator[None]:
        """Like ``asyncio.timeout``, with a routine timer."""
        async with asyncio.timeout(None if self.is_idle else delay_s) as timeout:
            if delay_s is not None:
                self._deadlines[timeout] = asyncio.get_running_loop().time() + delay_s
            try:
                yield
            finally:
                self._deadlines.pop(timeout, None)

    async def routine_sleep(self, delay_s: float) -> None:
        """Like ``asyncio.sleep``, with a routine timer."""
        with suppress(TimeoutError):
            async with self.routine_timeout(delay_s):
                await asyncio.get_running_loop().create_future()
