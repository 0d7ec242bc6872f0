"""The end of a connection, from the moment at which the node decides on it.

A producer repeats each batch that has no response. So a connection that has to close starts no
further request, but first sends the responses to those that it has started. A request that only
waits, for records, for a quota or for the members of a group, stops waiting.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from quorumlog.errors import Unavailable


class Closing:
    """Whether one connection has to close, and why.

    Attributes:
        has_begun: no further request starts.
        cause: the first error, for the log. None: the node stops, or the client has left.
    """

    def __init__(self, on_begin: Callable[[], None]) -> None:
        self.has_begun = False
        self.cause: Exception | None = None
        self._on_begin = on_begin
        self._wait: asyncio.Timeout | None = None

    def begin(self, cause: Exception | None = None) -> None:
        """Any task or callback may call this. Only the first call has an effect."""
        if self.has_begun:
            return
        self.has_begun, self.cause = True, cause
        self._on_begin()
        if self._wait is not None:
            self._wait.reschedule(asyncio.get_running_loop().time())

    @asynccontextmanager
    async def interrupts(self) -> AsyncIterator[None]:
        """Cancel the block when the connection has to close, and raise Unavailable."""
        wait = asyncio.timeout(0 if self.has_begun else None)
        try:
            async with wait as self._wait:
                yield
        except TimeoutError:
            if not wait.expired():
                raise
            raise Unavailable("the node closes this connection: connect again") from None
        finally:
            self._wait = None
