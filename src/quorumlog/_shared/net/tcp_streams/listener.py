"""The stream port of a node: accepts the connections for the offers that it has made.

The handler of a gRPC stream sends its caller an *offer*: this port, and a random *ticket*. The
caller connects and shows the ticket, and the listener attaches the connection to that stream.
"""

import asyncio
import contextlib
import errno
import secrets
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from quorumlog._base.runtime.intake import Intake
from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.net.addresses import listening_socket, parse_address
from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog._shared.net.tcp_streams.handshake import ACCEPTED, HANDSHAKE_S, TOKEN_BYTES, Offer
from quorumlog._shared.net.tcp_streams.switching import SwitchingStream
from quorumlog._shared.net.tls.certificates import NodeCertificates
from quorumlog._shared.net.tls.session import TlsSession, begins_tls
from quorumlog.errors import AddressInUse, ProtocolError
from quorumlog.types import MAX_MESSAGE_BYTES

MAX_HANDSHAKES: Final = 64
"""Further connections that have not shown a ticket are closed. Their callers try again later."""


@dataclass(frozen=True, slots=True)
class _Offered:
    """A stream that waits for its connection, and what is known of its caller."""

    stream: SwitchingStream
    is_node: bool
    needs_tls: bool


class StreamListener:
    """The server of the stream port. Until :meth:`start`, it makes no offers, and all messages stay
    on gRPC."""

    def __init__(
        self,
        max_connections: int = 0,
        certificates: NodeCertificates | None = None,
        intake: Intake | None = None,
    ) -> None:
        """``max_connections``: beyond this number, only other nodes get a connection. ``intake``
        limits the messages of clients. Those wait for Raft, so Raft must not wait for them."""
        self._intake = intake
        self.port = 0
        self._max_connections = max_connections
        self._context = None
        if certificates is not None:
            mode = ssl.CERT_REQUIRED if certificates.asks_clients else ssl.CERT_NONE
            self._context = certificates.server_context(mode)
        self._greeting = secrets.token_bytes(TOKEN_BYTES)
        self._offers: dict[bytes, _Offered] = {}
        self._connections: dict[TcpConnection, None] = {}  # in order, for simulations
        self._handshakes = 0
        self._server: asyncio.AbstractServer | None = None
        self._tasks = Tasks()

    async def start(self, listen: str, advertised: str, port: int | None) -> None:
        """Listen on the host of the gRPC endpoint. Raises AddressInUse.

        Args:
            listen, advertised: the ``HOST:PORT`` of that endpoint, here and as others reach it.
            port: 0: do not listen. None: a free port, unless the gRPC port is mapped or behind a
                proxy. Then others could not reach this one.
        """
        host, grpc_port = parse_address("listen", listen)
        is_mapped = grpc_port not in (0, parse_address("advertise", advertised)[1])
        if port == 0 or (port is None and is_mapped):
            return
        try:
            listening = listening_socket(host, port or 0)
        except OSError as error:
            is_taken = error.errno == errno.EADDRINUSE
            raise AddressInUse(
                f"the stream port {port} of {host} cannot be listened on: "
                f"{'another process listens there' if is_taken else error}: choose another "
                "stream_port"
            ) from error
        try:
            self._server = await asyncio.get_running_loop().create_server(
                self.accept, sock=listening
            )
        except BaseException:
            listening.close()
            raise
        self.port = listening.getsockname()[1]

    async def close(self) -> None:
        """Close the port and all its connections. Can be called again."""
        self.port = 0
        if self._server is not None:
            self._server.close()
        await self._tasks.close()
        for connection in self._connections:
            connection.close()
        if self._connections:
            await asyncio.wait([connection.lost for connection in self._connections])

    @contextlib.contextmanager
    def offering(
        self, stream: SwitchingStream, *, is_node: bool = False, needs_tls: bool = False
    ) -> Iterator[str]:
        """Return an encoded offer for ``stream`` that is valid in the block; "" without a port.

        ``needs_tls``: the call uses TLS, so its connection must as well.
        """
        ticket = secrets.token_bytes(TOKEN_BYTES)
        self._offers[ticket] = _Offered(stream, is_node, needs_tls)
        try:
            yield Offer(self.port, self._greeting, ticket).encode() if self.port else ""
        finally:
            del self._offers[ticket]

    def accept(self) -> TcpConnection:
        """Return the protocol of a new connection."""
        return _Accepted(self._made, self._context)

    def _made(self, connection: TcpConnection) -> None:
        if self._handshakes >= MAX_HANDSHAKES or not self.port:
            connection.close()
            return
        self._handshakes += 1
        self._connections[connection] = None
        connection.lost.add_done_callback(lambda _: self._connections.pop(connection))
        self._tasks.start(self._shake_hands(connection), "stream-handshake")

    async def _shake_hands(self, connection: TcpConnection) -> None:
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                await connection.send(self._greeting)
                ticket = await connection.receive()
        except (TimeoutError, ProtocolError):
            ticket = None
        finally:
            self._handshakes -= 1
        offered = self._offers.get(ticket or b"")
        if offered and offered.needs_tls and not connection.uses_tls:
            offered = None
        has_room = len(self._connections) - self._handshakes <= self._max_connections
        if offered and (has_room or offered.is_node) and offered.stream.attach(connection):
            connection.decoder.max_message_bytes = MAX_MESSAGE_BYTES
            connection.intake = None if offered.is_node else self._intake
            await connection.send(ACCEPTED)
        else:
            connection.close()


class _Accepted(TcpConnection):
    """A connection to the stream port. With ``context``, it uses TLS if the caller begins so."""

    def __init__(
        self, on_made: Callable[[TcpConnection], None], context: ssl.SSLContext | None
    ) -> None:
        super().__init__(TOKEN_BYTES)
        self._on_made = on_made
        self._context = context

    def first_bytes_received(self, data: bytes) -> None:
        # Only the first byte counts. In clear text it is the length of a ticket, which differs.
        if self._context is not None and begins_tls(data):
            self.start_tls(TlsSession(self._context))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._on_made(self)
