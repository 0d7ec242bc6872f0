"""Frees connections and memory that slow callers hold.

The server has a limited number of connections and of bytes. A caller that sends or reads slowly
could keep them for long. So when either runs out, the server *evicts* the connection that has
waited longest for its caller. A connection whose handler is working is never evicted.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from http import HTTPStatus
from typing import Protocol

from quorumlog.net.http_server.messages import HttpLimits, Refusal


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


class Memory:
    """The bytes that the connections of one server hold."""

    def __init__(self, limits: HttpLimits) -> None:
        self.used_bytes = 0
        self._limits = limits
        self._held: dict[Holder, int] = {}
        self._freed = asyncio.Event()

    def set(self, holder: Holder, size_bytes: int) -> None:
        """Count memory that is taken already, also beyond the limit."""
        before = self._held.pop(holder, 0)
        if size_bytes:
            self._held[holder] = size_bytes
        self.used_bytes += size_bytes - before
        if size_bytes < before:
            self._freed.set()

    def add(self, holder: Holder, size_bytes: int) -> None:
        self.set(holder, self._held.get(holder, 0) + size_bytes)

    async def reserve(self, holder: Holder, size_bytes: int) -> None:
        """As :meth:`set`, but wait for room. Raises Refusal."""
        limits = self._limits
        now = asyncio.get_running_loop().time
        more_bytes = size_bytes - self._held.get(holder, 0)
        deadline_s = now() + 2 * limits.stall_s
        while more_bytes > 0 and self.used_bytes + more_bytes > limits.memory_bytes:
            if now() >= deadline_s:
                raise Refusal(
                    HTTPStatus.SERVICE_UNAVAILABLE,
                    f"other HTTP requests take the {limits.memory_bytes} bytes that this node has "
                    "for them: try again, or use another node",
                )
            self._freed.clear()
            # An evicted connection frees its memory when its task ends, which sets the event.
            wait_s = evict_slowest(self._held, limits.stall_s) or limits.stall_s
            with suppress(TimeoutError):
                async with asyncio.timeout_at(min(now() + wait_s, deadline_s)):
                    await self._freed.wait()
        self.set(holder, size_bytes)
