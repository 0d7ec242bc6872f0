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
    ``is_idle`` says that it is between two requests.
    """

    waiting_since_s: float | None
    is_idle: bool

    def evict(self) -> None: ...


def evict_slowest(holders: Iterable[Holder], after_s: float, count: int) -> float | None:
    """Evict the holder that has waited longest for its caller, if that is at least ``after_s``.
    Otherwise return the time until then, or None if no holder waits.

    The idle ones among the ``count`` slowest go too, if they have waited as long. With room for
    only one new caller at a time, their writes would share no flush."""
    waiting = {
        holder: since_s for holder in holders if (since_s := holder.waiting_since_s) is not None
    }
    if not waiting:
        return None
    oldest, *others = sorted(waiting, key=waiting.__getitem__)[:count]
    due_s = asyncio.get_running_loop().time() - after_s
    if waiting[oldest] > due_s:
        return waiting[oldest] - due_s
    oldest.evict()
    for holder in others:
        if holder.is_idle and waiting[holder] <= due_s:
            holder.evict()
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
