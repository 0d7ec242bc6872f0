"""A duplex stream that begins on gRPC and continues on TCP, with its messages in order.

Each side sends ``SWITCH`` as its last message on gRPC, before its first one on TCP. The receiver
reads TCP only after ``SWITCH``. The caller switches first, when the node has accepted its
connection. The node switches after that, so a handshake that fails halfway changes nothing. There
is no way back: if the connection or the call ends, so does the stream. Messages that are on their
way are lost then, so a stream that has switched never ends for the caller without an error.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Final

from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.tcp_streams.connection import Handler, TcpConnection
from quorumlog._shared.net.tcp_streams.handshake import Offer, connect
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog.errors import ProtocolError, Unavailable
from quorumlog.types import MAX_MESSAGE_BYTES

SWITCH: Final = b"\x00"
"""This is neither a protobuf message nor a frame of the replication stream."""

_STATUS_S: Final = 1.0
"""After the end of the connection, the caller waits this long for the status of the call."""

_FIRST_PAUSE_S: Final = 1.0
_LONGEST_PAUSE_S: Final = 600.0
"""The pauses between attempts to connect."""


class SwitchingStream:
    """One side of a stream, on gRPC or on TCP. One task can send while another one receives. The
    owner must call :meth:`close`.

    ``read`` and ``write`` are those of the gRPC call. ``read`` returns None or raises an error at
    its end, each time that it is called. ``on_switch`` is called when the messages of the other
    side begin to arrive on TCP. :meth:`send` waits until a message above ``buffered_bytes`` has
    left the process.
    """

    def __init__(
        self,
        read: Callable[[], Awaitable[bytes | None]],
        write: Callable[[bytes], Awaitable[None]],
        *,
        is_caller: bool,
        on_switch: Callable[[], None] = lambda: None,
        buffered_bytes: int = MAX_MESSAGE_BYTES,
    ) -> None:
        self._buffered_bytes = buffered_bytes
        self._read = read
        self._write = write
        self._is_caller = is_caller
        self._on_switch = on_switch
        self._connection: TcpConnection | None = None
        self._sending: TcpConnection | None = None
        self._receiving: TcpConnection | None = None
        self._call_ended = asyncio.Event()
        self._is_closed = False
        self._tasks = Tasks()

    @property
    def uses_tcp(self) -> bool:
        """Whether this side sends on TCP."""
        return self._sending is not None

    async def send(self, message: bytes) -> None:
        """Send one message, waiting for flow control. Raises what ``write`` raises."""
        if self._sending is None:
            connection = self._connection if self._is_caller else self._receiving
            if connection is not None and not connection.is_closed:
                self._sending = connection
                await self._write(SWITCH)
        if self._sending is not None and len(message) <= MAX_MESSAGE_BYTES and not self._is_closed:
            await self._sending.send(message)
            if len(message) > self._buffered_bytes:
                await self._sending.drain()
        else:
            # gRPC raises its usual error for a message that is too long, and after the end.
            await self._write(message)

    def send_now(self, message: bytes) -> bool:
        """Send a message if that is possible without waiting. Returns whether it was. Do not call
        this during :meth:`send`."""
        connection = self._sending
        if connection is None or self._is_closed or len(message) > self._buffered_bytes:
            return False
        if not connection.is_writable:
            return False
        connection.write(message)
        return True

    async def receive(self) -> bytes | None:
        """Return the next message, or None at the end of the stream.

        Raises:
            Unavailable: the caller's connection has ended, and the call has no error.
            ProtocolError: the other side has broken the rules above.

        Also raises what ``read`` raises.
        """
        if self._receiving is None:
            message = await self._read()
            if message != SWITCH:
                return message
        message = await (self._receiving or self._begin_receiving()).receive()
        if message is None:
            await self._end()
        return message

    async def deliver(self, handler: Handler) -> bool:
        """Call ``handler`` with each message. Returns as :meth:`TcpConnection.deliver`, and raises
        as :meth:`receive`."""
        while self._receiving is None and (message := await self._read()) != SWITCH:
            if message is None:
                return False
            if handler(message):
                return True
        if await (self._receiving or self._begin_receiving()).deliver(handler):
            return True
        await self._end()
        return False

    def attach(self, connection: TcpConnection) -> bool:
        """Use ``connection`` from the switch on. Returns False if it is too late for that."""
        if self._is_closed or self._sending or self._receiving:
            return False
        if self._connection is not None:
            # It has ended, or the caller has given it up during the handshake.
            self._connection.close()
        self._connection = connection
        return True

    def connect(
        self,
        offered: str,
        route: Callable[[int], str],
        on_failure: Callable[[str, Exception], None],
        certificates: Certificates | None = None,
    ) -> None:
        """On the caller: connect in the background, and again until the stream switches.

        Args:
            offered: the node's encoded offer, or "".
            route: returns the ``HOST:PORT`` at which a port of the node is reached.
            on_failure: called with that address if the first attempt has failed, and the stream
                is still open at the second.
            certificates: those of the call. None: it uses clear text, and so does the connection.
        """
        offer = Offer.decode(offered)
        if offer is not None and not self._is_closed:
            connecting = self._keep_connecting(offer, route, on_failure, certificates)
            self._tasks.start(connecting, "stream-connect")

    def close(self) -> None:
        """End the connection and the background tasks. The owner ends the call."""
        self._is_closed = True
        self._call_ended.set()
        self._tasks.cancel()
        if self._connection is not None:
            self._connection.close()

    async def wait_closed(self) -> None:
        """Close, and wait until nothing is left."""
        self.close()
        await self._tasks.close()
        if self._connection is not None:
            await asyncio.wait([self._connection.lost])

    async def _keep_connecting(
        self,
        offer: Offer,
        route: Callable[[int], str],
        on_failure: Callable[[str, Exception], None],
        certificates: Certificates | None,
    ) -> None:
        pause_s = _FIRST_PAUSE_S
        while True:
            address, failure = route(offer.port), None
            try:
                host, port = parse_address("the stream port", address)
                connection = await connect(host, port, offer, certificates)
            # RuntimeError: asyncio resolves no names once the main thread has ended.
            except (OSError, ProtocolError, RuntimeError) as error:
                failure = error
            else:
                # If a program does not close its client, the end of the event loop cancels this.
                with closing(connection):
                    if not self.attach(connection):
                        return
                    await asyncio.wait([connection.lost])
                if self.uses_tcp:
                    return
            await asyncio.sleep(pause_s)
            # Not before the pause: a node also refuses the connection of a call that it has ended.
            if failure is not None and pause_s == _FIRST_PAUSE_S:
                on_failure(address, failure)
            pause_s = min(4 * pause_s, _LONGEST_PAUSE_S)

    def _begin_receiving(self) -> TcpConnection:
        connection = self._sending if self._is_caller else self._connection
        if connection is None:
            raise ProtocolError("the other side has switched to a connection that does not exist")
        self._receiving = connection
        if not self._is_closed:
            self._tasks.start(self._watch_call(connection), "stream-watch")
            self._on_switch()
        return connection

    async def _watch_call(self, connection: TcpConnection) -> None:
        """End the connection with the call. Nothing follows ``SWITCH`` but the end."""
        try:
            with suppress(Exception):  # the receiving task reads it again
                await self._read()
        finally:
            self._call_ended.set()
            connection.close()

    async def _end(self) -> None:
        """The connection has ended. On the caller, raise the error of the call, or Unavailable."""
        if not self._is_caller:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(_STATUS_S):
                await self._call_ended.wait()
                await self._read()
        raise Unavailable("the connection to the stream port has ended")
