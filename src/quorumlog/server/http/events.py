"""Sends server-sent events: a response without an end, for following a topic or watching a table.

Each event is a few lines and an empty one. A line that begins with a colon is a comment::

    id: CURSOR
    data: {"offset": 7, ...}

A browser that reconnects sends the last id in the header ``Last-Event-ID``, and continues there.
"""

from contextlib import ExitStack
from http import HTTPStatus
from typing import Final

from quorumlog._shared.net.http_server.messages import Exchange, Response
from quorumlog.server.http.limits import Quota
from quorumlog.server.http.read_rate import ReadRate
from quorumlog.server.http.responses import encode

EVENT_STREAM: Final = "text/event-stream"
HEARTBEAT_S: Final = 10.0
"""Proxies close idle connections, and a dead caller is noticed only by sending."""

_FLUSH_BYTES: Final = 64 * 1024


class Events:
    """The stream of one request, which may never be opened."""

    def __init__(self, exchange: Exchange, quota: Quota, stack: ExitStack, rate: ReadRate) -> None:
        self.is_open = False
        self._exchange = exchange
        self._quota = quota
        self._stack = stack
        self._rate = rate
        self._pending = bytearray()

    async def open(self, id: str) -> None:
        """With the first ``id``, a caller that reconnects before any event misses nothing."""
        self._stack.enter_context(self._quota.take())
        self.is_open = True
        first = f": open\nid: {id}\n\n".encode()
        # nginx would buffer the events.
        headers = (("X-Accel-Buffering", "no"),)
        await self._exchange.begin_stream(Response(HTTPStatus.OK, first, EVENT_STREAM, headers))

    async def add(self, id: str, document: object) -> None:
        await self.add_encoded(id, encode(document))

    async def add_encoded(self, id: str, data: bytes) -> None:
        self._pending += b"id: %s\ndata: %s\n\n" % (id.encode(), data)
        if len(self._pending) >= _FLUSH_BYTES:
            await self.flush()

    async def flush(self) -> None:
        if self._pending:
            await self._rate.pace_events(len(self._pending))
            await self._exchange.send(self._take())

    async def heartbeat(self, id: str) -> None:
        """``id`` may have moved past changes that were removed or are not wanted."""
        await self._exchange.send(f": alive\nid: {id}\n\n".encode())

    def ending_with(self, error: Response) -> Response:
        """Return ``error`` as the last event, after those that are pending. The status is already
        sent."""
        return error._replace(body=b"%sevent: error\ndata: %s\n" % (self._take(), error.body))

    def _take(self) -> bytes:
        pending, self._pending = self._pending, bytearray()
        return bytes(pending)
