"""Accepts connections, but never more than the limit."""

import asyncio
import socket
import ssl
from collections import Counter
from contextlib import suppress
from http import HTTPStatus
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import Tasks, Wakeup
from quorumlog._shared.net.http_server.bursts import Bursts
from quorumlog._shared.net.http_server.capacity import NewMemory, evict_slowest
from quorumlog._shared.net.http_server.connection import Connection, Services
from quorumlog._shared.net.http_server.messages import (
    Handler,
    HttpLimits,
    Refusal,
    Request,
    Response,
    text_response,
)

STOP_S: Final = 2.0
"""When the server closes, the requests in progress have this time for their responses."""

_ACCEPTS: Final = 32
"""At a time. With one, a busy event loop would accept callers more slowly than it serves them."""
_RETRY_S: Final = 0.5
"""After an error of ``accept``, usually because the process has no free file descriptor."""
_LOG_INTERVAL_S: Final = 60.0

_log = get_logger(__name__)


class HttpServer:
    """Serves from its creation until :meth:`close`. It has no timer while it has no connection.

    Callers beyond the limit wait in the queue of the listening socket, where they cost the process
    nothing.

    Attributes:
        ssl_context: for new connections. None: clear text.
        responses: their number, by status code.
    """

    def __init__(
        self,
        listening: socket.socket,
        handler: Handler,
        limits: HttpLimits,
        new_memory: NewMemory,
        ssl_context: ssl.SSLContext | None = None,
    ) -> None:
        """The caller closes ``listening`` after the server."""
        self.ssl_context = ssl_context
        self.responses: Counter[int] = Counter()
        self._is_crowded = False
        self._services = Services(
            self._respond, limits, new_memory, self._responded, lambda: self._is_crowded, Bursts()
        )
        self._listening = listening
        self._handler = handler
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._connections: set[Connection] = set()
        self._changed = Wakeup()
        self._failures = RateLimit(_LOG_INTERVAL_S)
        self._accepting, self._serving = Tasks(), Tasks()
        listening.setblocking(False)
        self._accepting.start(self._accept(), "http-accept")

    @property
    def connections(self) -> int:
        return len(self._connections)

    async def close(self) -> None:
        """End all connections, after the responses that they owe. Can be called again."""
        # First, so that the task of each connection has begun, and closes its socket.
        await self._accepting.close()
        # A caller without a response cannot tell whether its write was carried out.
        busy = {connection for connection in self._connections if connection.stop()}
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                while any(connection.stop() for connection in busy & self._connections):
                    await self._changed.wait()
        await self._serving.close()

    async def _accept(self) -> None:
        while True:
            await self._caller_arrived()
            while len(self._connections) >= self._limits.connections:
                self._is_crowded = True
                await self._make_room()
            self._is_crowded = False
            try:
                self._accept_some()
            except (BlockingIOError, ConnectionError):
                continue  # no further caller waits, or it has given up
            except OSError:
                await asyncio.sleep(_RETRY_S)

    def _accept_some(self) -> None:
        for _ in range(min(_ACCEPTS, self._limits.connections - len(self._connections))):
            accepted, remote = self._listening.accept()
            connection = Connection(accepted, remote[:2], self._services)
            self._connections.add(connection)
            self._serving.start(self._serve(connection), "http-connection")

    async def _caller_arrived(self) -> None:
        readable = Wakeup()
        descriptor = self._listening.fileno()
        self._loop.add_reader(descriptor, readable.notify)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(descriptor)

    async def _make_room(self) -> None:
        """Evict connections that have waited long enough. Then wait for a change."""
        remaining_s = evict_slowest(self._connections, self._limits.evict_after_s, _ACCEPTS)
        with suppress(TimeoutError):
            # A handler may begin to wait for its caller at any time.
            async with asyncio.timeout(remaining_s or self._limits.evict_after_s):
                await self._changed.wait()

    async def _serve(self, connection: Connection) -> None:
        try:
            await connection.run(self.ssl_context)
        finally:
            self._connections.remove(connection)
            self._changed.notify()

    async def _respond(self, request: Request) -> Response:
        try:
            return await self._handler(request)
        except (Refusal, OSError):
            raise  # those of the connection
        except Exception as error:  # a bug of a handler must not affect the node
            if self._failures.allows(self._loop.time()):
                _log.error("http_request_failed", exc_info=error)
            return text_response(HTTPStatus.INTERNAL_SERVER_ERROR, "see the log of the node")

    def _responded(self, status: HTTPStatus) -> None:
        self.responses[status.value] += 1
        self._changed.notify()
