"""Binds a TCP connection to a gRPC call.

The node makes an offer in the call: ``PORT:GREETING:TICKET``, the last two in hexadecimal. Three
messages on the connection follow: the node sends the greeting, the caller the ticket, and the node
``ACCEPTED``. The node speaks first, so the caller sends nothing to another program that has this
port, for example behind a load balancer.

If the call uses TLS, the caller begins TLS after the greeting, and the node accepts the ticket only
inside TLS. So one port serves both kinds of calls while a cluster changes to TLS.
"""

import asyncio
import re
from dataclasses import dataclass
from typing import Final

from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog.errors import ProtocolError
from quorumlog.types import MAX_MESSAGE_BYTES

METADATA_KEY: Final = "quorumlog-tcp"
"""A client asks for an offer with this key in the metadata of its call. The node makes it with the
same key in its initial metadata. Nodes use their hello instead."""

TOKEN_BYTES: Final = 16
"""The length of a greeting and of a ticket, and the limit of messages during the handshake."""

HANDSHAKE_S: Final = 5.0
ACCEPTED: Final = b"accepted"

_OFFER: Final = re.compile(r"([1-9][0-9]{0,4}):([0-9a-f]{32}):([0-9a-f]{32})")


@dataclass(frozen=True, slots=True)
class Offer:
    """A node's invitation to move one call to its stream port.

    Attributes:
        greeting: random bytes by which the caller recognizes the node at ``port``.
        ticket: random bytes by which the node recognizes the call.
    """

    port: int
    greeting: bytes
    ticket: bytes

    def encode(self) -> str:
        return f"{self.port}:{self.greeting.hex()}:{self.ticket.hex()}"

    @staticmethod
    def decode(text: str) -> "Offer | None":
        """Return None if ``text`` is empty, or not an offer that this release knows."""
        found = _OFFER.fullmatch(text)
        if found is None or int(found[1]) > 65535:
            return None
        return Offer(int(found[1]), bytes.fromhex(found[2]), bytes.fromhex(found[3]))


async def connect(
    host: str, port: int, offer: Offer, certificates: Certificates | None = None
) -> TcpConnection:
    """Open the connection for ``offer``, with TLS if there are ``certificates``.

    Raises:
        OSError, TimeoutError: the port cannot be reached.
        ProtocolError: another program has the port, the node refuses the ticket, or TLS
            has failed.
    """
    async with asyncio.timeout(HANDSHAKE_S):
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: TcpConnection(TOKEN_BYTES), host, port
        )
        try:
            if await connection.receive() != offer.greeting:
                raise ProtocolError("the node does not answer at this port")
            if certificates is not None:
                connection.start_tls(certificates.connect(host))
            await connection.send(offer.ticket)
            if await connection.receive() != ACCEPTED:
                raise ProtocolError("the node accepts no further connection")
        except BaseException:
            connection.close()
            raise
    connection.decoder.max_message_bytes = MAX_MESSAGE_BYTES
    return connection
