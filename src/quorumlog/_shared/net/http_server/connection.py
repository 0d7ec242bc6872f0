"""Serves the requests of one connection, one after the other.

The library h11 parses and writes HTTP/1.1, and does no IO. This module feeds it, and puts a limit
of time and size on each step:

1. Receive the *head* of a request: its first line and its headers.
2. Call the handler. That reads the body through this object, if it wants one.
3. Send the response.
4. If the request was read wholly, go on with the next one. Otherwise close the connection.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import quote_from_bytes

import h11

from quorumlog._base.runtime.scheduler import CLIENT, Work, defer_if_long
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net.http_server.bursts import Bursts
from quorumlog._shared.net.http_server.capacity import NewMemory
from quorumlog._shared.net.http_server.heads import parse_head
from quorumlog._shared.net.http_server.messages import (
    Handler,
    HttpLimits,
    Refusal,
    Request,
    Response,
    text_response,
)
from quorumlog._shared.net.silence import SilenceWatch

_PART_BYTES: Final = 64 * 1024
_LINGER_S: Final = 1.0
_ASCII: Final = bytes(range(128))

_HEADERS: Final = {
    "Cache-Control": "no-store",
    # A browser must not run users' data, or let another site embed it.
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class Services(NamedTuple):
    """What the connections of one server share."""

    handler: Handler
    limits: HttpLimits
    new_memory: NewMemory
    on_response: Callable[[HTTPStatus], None]
    is_crowded: Callable[[], bool]
    """Whether callers wait for a connection."""
    bursts: Bursts


class _Protocol(asyncio.StreamReaderProtocol):
    """A stream protocol that calls ``on_end`` as soon as the caller closes, even if
    nothing reads."""

    def __init__(self, reader: asyncio.StreamReader, on_end: Callable[[], None]) -> None:
        super().__init__(reader)
        self._on_end = on_end

    def eof_received(self) -> bool | None:
        self._on_end()
        return super().eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        self._on_end()
        super().connection_lost(error)


class Connection:
    """One connection of a caller. It is also the ``Exchange`` of its present request.

    Attributes:
        waiting_since_s: since when it waits for its caller to send or to receive, by the clock of
            the event loop. None: it waits for the node.
        is_idle: it has sent a response, and nothing of the next request has arrived.
    """

    def __init__(
        self, accepted: socket.socket, remote: tuple[str, int], services: Services
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.waiting_since_s: float | None = self._loop.time()
        self._socket = accepted
        self._local_host = accepted.getsockname()[0]
        self._remote_host, self._remote_port = remote
        self.is_idle = False
        self._services = services
        self._limits = services.limits
        self._yields_at_s = self._loop.time() + self._limits.yield_after_s
        self._reader = asyncio.StreamReader(self._limits.head_bytes)
        self._unparsed = b""
        self._has_ended = False
        self._is_stopping = False
        self._owes_response = False
        self._handling: asyncio.Timeout | None = None
        """A time limit around the running handler, which is set only to cancel it when the caller
        leaves."""
        self._begin_request()

    def _begin_request(self) -> None:
        self._parser = h11.Connection(h11.SERVER, self._limits.head_bytes)
        self._method = b""
        self._body_bytes: int | None = 0
        """None: the body has chunks."""
        self._ends_with_caller = False

    async def run(self, context: ssl.SSLContext | None) -> None:
        """Serve until the connection ends or exceeds a limit. Closes the socket in any case."""
        CLIENT.set(f"http:{self._remote_host}:{self._remote_port}")
        self._memory = self._services.new_memory(self.evict)
        protocol = _Protocol(self._reader, self._caller_ended)
        try:
            transport, _ = await self._loop.connect_accepted_socket(
                lambda: protocol,
                self._socket,
                ssl=context,
                ssl_handshake_timeout=self._limits.transfer_s if context else None,
            )
        except OSError:
            self._socket.close()
            return
        self._writer = asyncio.StreamWriter(transport, protocol, self._reader, self._loop)
        closed = start_task(self._closed())
        silence = SilenceWatch(self._socket, transport.abort)
        try:
            # OSError includes TimeoutError and the errors of TLS.
            with suppress(OSError):
                await self._serve()
                transport.close()
                await asyncio.wait([closed], timeout=self._limits.transfer_s)
        finally:
            silence.stop()
            self._memory.keep(0)
            if not closed.done():
                transport.abort()
            await closed

    async def _closed(self) -> None:
        with suppress(OSError):
            await self._writer.wait_closed()

    def stop(self) -> bool:
        """Start no further request. Returns whether a response is owed, for which the server should
        wait. A long poll or a stream changes nothing, and can be cut off."""
        self._is_stopping = True
        return self._owes_response and not self._ends_with_caller

    def evict(self) -> None:
        """End the connection, whatever it waits for. :meth:`run` returns soon."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    # -- for the handler -----------------------------------------------------------------------

    async def read_body(self, limit_bytes: int | None = None) -> bytes:
        limit_bytes = limit_bytes or self._limits.body_bytes
        too_large = Refusal(
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            f"the body must have at most {limit_bytes} bytes: send it in several requests",
        )
        if (self._body_bytes or 0) > limit_bytes:
            raise too_large
        await self.reserve(limit_bytes if self._body_bytes is None else self._body_bytes)
        if self._parser.they_are_waiting_for_100_continue:
            await self._write([h11.InformationalResponse(status_code=100, headers=[])])
        body = bytearray()
        async with self._receiving():
            while (event := self._parser.next_event()) is h11.NEED_DATA or type(event) is h11.Data:
                # A fast caller, or one with tiny chunks, would hold up other tasks.
                await self._defer(Work.REQUEST)
                if not isinstance(event, h11.Data):
                    self._parser.receive_data(await self._reader.read(_PART_BYTES))
                elif len(body) + len(event.data) > limit_bytes:
                    raise too_large
                else:
                    body += event.data
        self._memory.keep(len(body))
        return bytes(body)

    async def reserve(self, size_bytes: int) -> None:
        is_request, wait_s = self._body_bytes != 0, self._limits.memory_wait_s
        if not await self._memory.reserve(size_bytes, wait_s, is_request=is_request):
            raise Refusal(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "other callers take the memory that this node has for them: try again, or use "
                "another node",
            )

    def has_caller_ended(self) -> bool:
        return self._has_ended

    def end_with_caller(self) -> None:
        self._ends_with_caller = True
        if self._has_ended:
            self._caller_ended()

    async def begin_stream(self, response: Response) -> None:
        self.end_with_caller()
        await self._write([self._head(response, ("Connection", "close"))], response.body)

    async def send(self, data: bytes) -> None:
        await self._write([], data)

    def _caller_ended(self) -> None:
        self._has_ended = True
        if self._ends_with_caller and self._handling is not None and not self._handling.expired():
            self._handling.reschedule(self._loop.time())

    # -- requests ------------------------------------------------------------------------------

    async def _serve(self) -> None:
        while True:
            try:
                request = await self._receive()
                if request is None or self._is_stopping:
                    return
                self._owes_response = True
                response = await self._handle(request)
            except Refusal as refusal:
                response = text_response(refusal.status, str(refusal))
                response = response._replace(headers=refusal.headers)
            self._memory.keep(len(response.body))
            await self._spread()
            # Busy connections are never evicted, and would keep all other callers out.
            if self._services.is_crowded() and self._loop.time() >= self._yields_at_s:
                self._is_stopping = True
            await self._send(response)
            if self._is_stopping or self._parser.their_state not in (h11.DONE, h11.MUST_CLOSE):
                return await self._linger()
            if self._parser.our_state is not h11.DONE:
                return
            self._owes_response, self.is_idle = False, True
            self._unparsed = self._parser.trailing_data[0]
            self._begin_request()
            del request, response  # they may be large, and the connection idle for long

    async def _handle(self, request: Request) -> Response:
        self.waiting_since_s = None
        try:
            async with asyncio.timeout(None) as self._handling:
                return await self._services.handler(request)
        finally:
            self._handling = None

    async def _receive(self) -> Request | None:
        """Return the next request without its body, or None if the caller has closed the
        connection."""
        if not self._unparsed:
            async with asyncio.timeout(self._limits.idle_s):
                self._unparsed = await self._reader.read(self._limits.head_bytes)
            if not self._unparsed:
                return None
        self.is_idle = False
        has_queued = await self._spread()
        async with self._receiving():
            head = await self._next_head()
        if not isinstance(head, h11.Request):
            return None
        self._method = head.method
        self._body_bytes = None  # after a refusal of the head, the connection ends
        is_secure = self._writer.get_extra_info("sslcontext") is not None
        path, query, headers = parse_head(head, is_secure)
        if "transfer-encoding" not in headers:
            self._body_bytes = int(headers.get("content-length", 0))
        certificate = self._writer.get_extra_info("peercert") or None
        return Request(
            method=head.method.decode(),
            path=path,
            query=query,
            headers=headers,
            certificate=certificate,
            local_host=self._local_host,
            remote_host=self._remote_host,
            exchange=self,
            remote_port=self._remote_port,
            has_queued=has_queued,
        )

    async def _next_head(self) -> object:
        """Feed the parser until it has a head or the end of the connection, and return that event.
        Raises Refusal if the head is too large."""
        room_bytes = self._limits.head_bytes
        is_first_line = True
        has_begun = False
        while True:
            # Pipelined requests are already in memory, and must not hold up other tasks.
            await self._defer(Work.REQUEST)
            data, self._unparsed = self._unparsed[:room_bytes], self._unparsed[room_bytes:]
            room_bytes -= len(data)
            is_end = not data
            if not has_begun:
                data = data.lstrip(b"\r\n")  # some callers send a line end after a body
                has_begun = bool(data)
            if is_first_line:
                # curl sends a query as it was typed, but the parser accepts only ASCII.
                line, newline, rest = data.partition(b"\n")
                data = quote_from_bytes(line, _ASCII).encode() + newline + rest
                is_first_line = not newline
            if data or is_end:
                self._parser.receive_data(data)
            if (event := self._parser.next_event()) is not h11.NEED_DATA:
                if self._unparsed:
                    self._parser.receive_data(self._unparsed)
                    self._unparsed = b""
                return event
            if room_bytes == 0:
                limit = f"must have at most {self._limits.head_bytes} bytes"
                if is_first_line:
                    raise Refusal(HTTPStatus.REQUEST_URI_TOO_LONG, f"the target {limit}")
                raise Refusal(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, f"the headers {limit}")
            self._unparsed = await self._reader.read(room_bytes)

    async def _spread(self) -> bool:
        """As :meth:`Bursts.spread`. The wait for the caller begins after it."""
        self.waiting_since_s = None
        has_queued = await self._services.bursts.spread()
        self.waiting_since_s = self._loop.time()
        return has_queued

    async def _defer(self, work: Work) -> None:
        """As ``defer_if_long``. The node's own delay is no reason for an eviction."""
        since_s, self.waiting_since_s = self.waiting_since_s, None
        try:
            await defer_if_long(work)
        finally:
            self.waiting_since_s = since_s

    @asynccontextmanager
    async def _waiting_for_caller(self, unsent_bytes: int = 0) -> AsyncIterator[None]:
        """Limit the time of a block that depends on the caller, and allow an eviction meanwhile."""
        before_s = self.waiting_since_s
        self.waiting_since_s = before_s or self._loop.time()
        try:
            async with asyncio.timeout(self._limits.transfer_s):
                with self._memory.transfer(unsent_bytes):
                    yield
        finally:
            self.waiting_since_s = before_s

    @asynccontextmanager
    async def _receiving(self) -> AsyncIterator[None]:
        try:
            async with self._waiting_for_caller():
                yield
        except TimeoutError:
            limit = f"a request must arrive within {self._limits.transfer_s:g} s"
            raise Refusal(HTTPStatus.REQUEST_TIMEOUT, limit) from None
        except h11.RemoteProtocolError as error:
            # Without the text of the error, because it quotes the request.
            status = HTTPStatus(error.error_status_hint)
            if status is HTTPStatus.NOT_IMPLEMENTED:  # RFC 9112, 6.3: an encoding but no chunks
                status = HTTPStatus.BAD_REQUEST
            raise Refusal(status, status.phrase) from None

    # -- responses -----------------------------------------------------------------------------

    async def _send(self, response: Response) -> None:
        """Send a response, or end the stream that the handler has begun."""
        events: list[h11.Event] = []
        if self._parser.our_state is not h11.SEND_BODY:
            # The parser has to see the end of an empty body, or the connection could not be kept.
            if self._parser.their_state is h11.SEND_BODY and self._body_bytes == 0:
                self._parser.next_event()
            more = [("Content-Length", str(len(response.body)))]
            if self._is_stopping or self._parser.their_state is not h11.DONE:
                more.append(("Connection", "close"))
            events.append(self._head(response, *more))
        await self._write(events, b"" if self._method == b"HEAD" else response.body, is_last=True)
        self._memory.keep(0)

    def _head(self, response: Response, *more: tuple[str, str]) -> h11.Response:
        status = response.status
        self._services.on_response(status)
        headers = {"Date": formatdate(usegmt=True), "Content-Type": response.content_type}
        headers.update((*_HEADERS.items(), *response.headers, *more))
        if status is HTTPStatus.NOT_MODIFIED:  # they would describe the caller's copy
            del headers["Content-Type"], headers["Content-Length"]
        return h11.Response(
            status_code=status.value, headers=[*headers.items()], reason=status.phrase
        )

    async def _write(
        self, events: list[h11.Event], data: bytes = b"", *, is_last: bool = False
    ) -> None:
        """Send ``events`` and then ``data``. That goes in parts, because each is copied."""
        async with self._waiting_for_caller(len(data)):
            for at in range(0, len(data) or 1, _PART_BYTES):
                if at:
                    await self._defer(Work.READ)
                if data:  # an empty chunk would end a stream
                    events.append(h11.Data(data[at : at + _PART_BYTES]))
                if is_last and at + _PART_BYTES >= len(data):
                    events.append(h11.EndOfMessage())
                if self._writer.is_closing():
                    raise ConnectionResetError("the caller has closed the connection")
                self._writer.write(b"".join(self._parser.send(event) or b"" for event in events))
                events = []
                await self._writer.drain()

    async def _linger(self) -> None:
        """Drop the rest of a request that was not read. Closing a socket with unread data would
        reset the connection, and the caller might not get the response."""
        if self._writer.can_write_eof() and not self._writer.is_closing():
            self._writer.write_eof()
        async with asyncio.timeout(_LINGER_S):
            while await self._reader.read(_PART_BYTES):
                await defer_if_long(Work.REQUEST)
