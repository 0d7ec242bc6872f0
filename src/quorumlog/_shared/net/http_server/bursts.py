"""Keeps an iteration of the event loop short when many connections have work at once.

Admission control sees a request only after its head is parsed, and one commit can complete the
requests of all connections.
"""

import asyncio
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer

MAX_MESSAGES: Final = 16
"""The heads and responses of one iteration. Further ones are work that can wait."""


class Bursts:
    """Counts the messages of one server."""

    def __init__(self) -> None:
        self._messages = 0

    async def spread(self) -> bool:
        """Call this before a head is parsed, or a response is sent. Returns whether it queued."""
        if not self._messages:
            asyncio.get_running_loop().call_soon(self._end_iteration)
        self._messages += 1
        if self._messages <= MAX_MESSAGES:
            return False
        await defer(Work.REQUEST)
        return True

    def _end_iteration(self) -> None:
        self._messages = 0
