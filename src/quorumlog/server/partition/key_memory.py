"""Limits the keys that all leaders of a node keep until their key indexes have them."""

import asyncio
from typing import Final, Protocol

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS

SMALL_BYTES: Final = 32 * 1024
"""A partition may always keep this much, so that small writes pass beside an import."""

_HURRY_INTERVAL_S: Final = 0.05
_STUCK_S: Final = 2.0
"""Keys that stay the same for this long probably wait for a commit that does not come."""


class Holder(Protocol):
    def advance(self) -> None:
        """Let the index follow the log, and drop the keys that need not stay in memory."""


class KeyMemory:
    """The budget of one node. Used in its event loop."""

    def __init__(self, limit_bytes: int = DEFAULT_BUDGETS.recent_key_bytes) -> None:
        self.used_bytes = 0
        self.is_half_full = False
        """Until then, every append is admitted."""
        self._limit_bytes = limit_bytes
        self._crowded_bytes = limit_bytes * 3 // 4
        self._last_bytes = limit_bytes - self._crowded_bytes
        self._holders: dict[Holder, int] = {}
        self._unchanged: dict[Holder, float] = {}
        """Since when :meth:`hurry` has seen each holder with its present bytes."""
        self._stuck_bytes = 0
        self._hurry_s = 0.0
        """The earliest time of the next :meth:`hurry`."""

    def count(self, holder: Holder, held_bytes: int) -> bool:
        """Note all that ``holder`` keeps now. Returns whether that is less than before."""
        added_bytes = held_bytes - self._holders.get(holder, 0)
        if added_bytes and self._unchanged:
            self._unchanged.pop(holder, None)
        self.used_bytes += added_bytes
        self.is_half_full = 2 * self.used_bytes > self._limit_bytes
        if held_bytes:
            self._holders[holder] = held_bytes
        else:
            self._holders.pop(holder, None)
        return added_bytes < 0

    def admits(self, holder: Holder, added_bytes: int) -> bool:
        """Whether ``holder`` may add a batch, which can exceed the limit. Busy partitions leave a
        quarter to the others, and stuck ones cannot take it."""
        if self.used_bytes < self._crowded_bytes:
            return True
        held_bytes = self._holders.get(holder, 0)
        if held_bytes > SMALL_BYTES:
            return False
        has_room = self.used_bytes < max(self._crowded_bytes, self._stuck_bytes) + self._last_bytes
        return has_room or held_bytes + added_bytes <= SMALL_BYTES

    def can_spare(self, holder: Holder, size_bytes: int) -> bool:
        """Whether ``holder`` may keep ``size_bytes`` in all for long, without delaying others."""
        others_bytes = self.used_bytes - self._holders.get(holder, 0)
        return size_bytes <= SMALL_BYTES or others_bytes + size_bytes < self._crowded_bytes

    def hurry(self) -> None:
        """Make the indexes follow at once, which they otherwise do each second."""
        now_s = asyncio.get_running_loop().time()
        if now_s < self._hurry_s:
            return
        self._hurry_s = now_s + _HURRY_INTERVAL_S
        for holder in list(self._holders):
            holder.advance()
        self._unchanged = {each: self._unchanged.get(each, now_s) for each in self._holders}
        self._stuck_bytes = sum(
            self._holders[holder]
            for holder, since_s in self._unchanged.items()
            if now_s >= since_s + _STUCK_S
        )
