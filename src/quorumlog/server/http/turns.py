"""Lets requests wait while the node is overloaded (docs/design/overload.md)."""

import asyncio
from contextlib import ExitStack
from typing import Final

from quorumlog._base.runtime.admission import AdmissionControl, Ticket
from quorumlog._shared.net.http_server.messages import Exchange, Request
from quorumlog.errors import Overloaded

ROOM_WAIT_S: Final = 0.5
"""A request beyond the limit has a connection that a probe may need, so it does not wait long. An
immediate refusal would let callers that retry at once take the node's time."""
_ITEMS: Final = 8
"""With these, a request weighs as much as two calls: the node is its server, and a client."""


class Turns:
    """The requests in progress. They leave some of the ``connections`` to probes and scrapes."""

    def __init__(self, admission: AdmissionControl, connections: int) -> None:
        self._admission = admission
        self._limit = connections * 7 // 8
        self._room = asyncio.Semaphore(self._limit)

    async def begin(self, request: Request, stack: ExitStack) -> None:
        """Wait until a request may begin. It ends with ``stack``. Raises Overloaded."""
        is_full = self._room.locked()
        try:
            async with asyncio.timeout(ROOM_WAIT_S if is_full else None):
                await self._room.acquire()
        except TimeoutError:
            raise Overloaded(
                f"this node allows {self._limit} HTTP requests at a time: try again, or use "
                "another node"
            ) from None
        stack.callback(self._room.release)
        if is_full or request.has_queued:
            _check_caller(request.exchange)
        # The server counts the body, and the calls that the handler makes take places themselves.
        ticket = Ticket(0, _ITEMS, needs_place=False)
        if not self._admission.try_begin(ticket):
            await self._admission.wait(ticket)
            _check_caller(request.exchange)


def _check_caller(exchange: Exchange) -> None:
    """Only after a wait, because some callers close their side and still read the response."""
    if exchange.has_caller_ended():
        raise Overloaded("the caller has closed its connection while the request waited: try again")
