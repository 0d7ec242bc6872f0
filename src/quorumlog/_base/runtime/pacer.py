"""Lets other tasks run while a program iterates over items that are in memory already.

An ``await`` whose result is ready does not suspend its task. So a loop over a backlog would keep
timers, signal handlers and all other tasks waiting. docs/design/client.md has the reasons why this
is not left to ``scheduler.py``.
"""

import asyncio
from math import inf
from typing import Final

from quorumlog._base.runtime.calling_thread import is_in_loop

INTERVAL_S: Final = 0.005
MAX_UNCHECKED: Final = 64
_QUICK_S: Final = 0.001
"""If two checks follow each other within this time, more items pass before the next one."""


class Pacer:
    """The pauses of one iterator.

    Call :meth:`pace` before an item is taken, so that a cancellation loses none. A call costs as
    much as a record, so iterators over single records count down first::

        pacer.unchecked -= 1
        if pacer.unchecked < 0:
            await pacer.pace()

    Attributes:
        unchecked: the items that may pass before the next call. 0 while the program is slow.
    """

    __slots__ = ("_checked_s", "_due_s", "_stride", "unchecked")

    def __init__(self) -> None:
        self.unchecked = self._stride = 0
        self._checked_s = -inf
        self._due_s = inf

    async def pace(self) -> None:
        """Give the event loop an iteration, if the last pause was ``INTERVAL_S`` ago."""
        if not is_in_loop():  # a synchronous client reads in the calling thread
            self.unchecked = MAX_UNCHECKED
            return
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        is_quick = now_s - self._checked_s < _QUICK_S
        self.unchecked = self._stride = min(2 * self._stride + 1, MAX_UNCHECKED) if is_quick else 0
        if now_s >= (due_s := self._due_s):
            try:
                await asyncio.sleep(0)
            finally:
                # Also after a cancellation, or calls with a timeout of 0 would never get an item.
                if self._due_s == due_s:  # otherwise another task has begun the next interval
                    self._due_s = inf
            now_s = loop.time()
        self._checked_s = now_s
        self._due_s = min(self._due_s, now_s + INTERVAL_S)
