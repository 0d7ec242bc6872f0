"""Frees the connections that slow callers hold, and says how a connection borrows memory.

The server has a limited number of connections. A caller that sends or reads slowly could keep one
for long. So when they run out, the server *evicts* the connection that has waited longest for its
caller. A connection whose handler is working is never evicted.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Protocol


class Holder(Protocol):
    """A connection, as far as eviction needs to know it.

    ``waiting_since_s`` is when it began to wait for its caller, or None if it does not wait.
    """

    waiting_since_s: float | None

    def evict(self) -> None: ...


def evict_slowest(holders: Iterable[Holder], after_s: float) -> float | None:
    """Evict the holder that has waited longest for its caller, if that is at least ``after_s``.
    Otherwise return the time until then, or None if no holder waits."""
    waiting = {
        holder: since_s for holder in holders if (since_s := holder.waiting_since_s) is not None
    }
    if not waiting:
        return None
    oldest = min(waiting, key=waiting.__getitem__)
    remaining_s = waiting[oldest] + after_s - asyncio.get_running_loop().time()
    if remaining_s > 0:
        return remaining_s
    oldest.evict()
    return None


class Memory(Protocol):
    """The bytes that one connection holds. Each size replaces the one before."""

    async def reserve(self, size_bytes: int, timeout_s: float, *, is_request: bool) -> bool:
        """Wait for room, and return whether there is some. ``is_request``: it is for a write."""

    def keep(self, size_bytes: int) -> None:
        """Count memory that is taken already, also beyond the limit."""

    def transfer(self, size_bytes: int) -> AbstractContextManager[None]:
        """For a block that waits for the caller, with this much unsent."""


NewMemory = Callable[[Callable[[], None]], Memory]
"""Takes the function that closes the connection, for the case that its caller stalls."""
