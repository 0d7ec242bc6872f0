"""Decides which partition gets the first turn of a consumer that continues an earlier one.

Without it, the partition that is asked first, or whose leader is nearest, would come first in each
run. A program that takes a few records and ends would never get to the others.

A consumer that starts offers partitions that probably have records. A consumer without a group
ranks them at random, and a member of a group prefers the partition that has waited longest. Before
the consumer takes a page from any reader, it asks :meth:`HeadStart.admits`.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any, Final

from quorumlog.client.consuming.reader import PartitionReader

HEAD_START_S: Final = 0.2
"""The other partitions wait at most this long for the first page of the chosen one."""


class HeadStart:
    """A short time in which the consumer takes only the page of one chosen reader.

    It ends when the consumer takes its first page, and does not begin again.
    """

    def __init__(self, on_timeout: Callable[[], None]) -> None:
        """``on_timeout`` wakes the consumer, so that it looks at the other readers again."""
        self.is_over = False
        self._on_timeout = on_timeout
        self._chosen: PartitionReader[Any] | None = None
        self._rank = inf
        self._timer: asyncio.TimerHandle | None = None

    def offer(self, reader: PartitionReader[Any], rank: float) -> None:
        """Propose ``reader`` for the first turn. The reader with the lowest rank is chosen."""
        if rank < self._rank and not self.is_over:
            self._stop_waiting()
            self._chosen, self._rank = reader, rank
            reader.account.has_head_start = True
            self._timer = asyncio.get_running_loop().call_later(HEAD_START_S, self._time_out)

    def admits(self, reader: PartitionReader[Any]) -> bool:
        """Whether the consumer may take the page of ``reader``. If so, it has to, because this
        call has ended the head start."""
        chosen = self._chosen
        if chosen is not None and chosen is not reader:
            is_coming = self._timer is not None and not chosen.ended and chosen.error is None
            if chosen.pages or is_coming:
                return False
        self.end()
        return True

    def end(self) -> None:
        """End the head start. Also call this when a reader is replaced or stopped."""
        self._stop_waiting()
        self._chosen = None
        self.is_over = True

    def _time_out(self) -> None:
        self._timer = None
        self._on_timeout()

    def _stop_waiting(self) -> None:
        if self._chosen is not None:
            self._chosen.account.has_head_start = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
