"""Limits the large messages that a node receives from all its clients at a time.

A connection that has read the length of such a message waits for a *permit* before it reads on.
The message stays in the kernel and in its sender meanwhile.
"""

import asyncio
from typing import Final

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS
from quorumlog._base.runtime.byte_semaphore import ByteSemaphore

LARGE_BYTES: Final = 256 * 1024
"""One read of a socket can return this much, so a smaller message needs no permit."""
PERMIT_S: Final = 0.25
"""A permit lapses after this time, so that a slow sender or its quota delays no other client."""

_COPIES: Final = 2
"""As it has arrived, and decoded."""


class Permit:
    """The memory of one message, until the node has passed it on."""

    def __init__(self, memory: ByteSemaphore, size_bytes: int) -> None:
        self._memory = memory
        self._size_bytes = size_bytes
        self._lapse = asyncio.get_running_loop().call_later(PERMIT_S, self.close)

    def close(self) -> None:
        """Can be called again."""
        self._lapse.cancel()
        size_bytes, self._size_bytes = self._size_bytes, 0
        self._memory.release(size_bytes)


class Intake:
    """Gives permits in the order of the requests. A message above the limit arrives alone."""

    def __init__(self, limit_bytes: int = DEFAULT_BUDGETS.intake_bytes) -> None:
        self._memory = ByteSemaphore(limit_bytes)

    @property
    def waiting(self) -> int:
        return self._memory.waiting

    async def permit(self, size_bytes: int) -> Permit:
        await self._memory.acquire(_COPIES * size_bytes)
        return Permit(self._memory, _COPIES * size_bytes)
