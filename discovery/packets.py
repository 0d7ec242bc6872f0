"""Sends and receives packets over one UDP socket, with any event loop."""

import asyncio
import socket
from collections.abc import Callable
from typing import Final, cast

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog.discovery.sockets import HostConverter, from_socket, routes
from quorumlog.discovery.wire.messages import Address

_log = get_logger(__name__)

_LOG_INTERVAL_S: Final = 10.0


class PacketProtocol(asyncio.DatagramProtocol):
    """Packets over one bound UDP socket.

    ``lost`` is called with the reason if anything but ``close`` has closed the socket.
    """

    def __init__(
        self,
        bound: socket.socket,
        *,
        receive: Callable[[bytes, Address], None],
        lost: Callable[[Exception], None],
    ) -> None:
        self._receive = receive
        self._lost = lost
        self._hosts = HostConverter(bound)
        self._transport: asyncio.DatagramTransport | None = None
        self._loop = asyncio.get_running_loop()
        self._limit = RateLimit(_LOG_INTERVAL_S)
        # False while 64 KiB wait to be sent. Packets are dropped then, and gossip repeats what
        # matters.
        self._writable = True
        self._closing = False
        self._closed = asyncio.Event()
        self.unsent = 0
        """Packets that could not be sent to their address."""

    def send(self, data: bytes, address: Address) -> None:
        """Send a packet, or drop it. Never raises an exception, whatever ``address`` is."""
        if self._transport is None or not self._writable:
            return
        address = routes.get(address, address)
        host, port = self._hosts.to_socket(address[0]), address[1]
        # asyncio's own transport closes if the port is invalid.
        if host is None or not 0 < port < 65_536:
            self._count_unsent(address, "this node's socket cannot send to this kind of address")
            return
        try:
            self._transport.sendto(data, (host, port))
        except Exception as error:  # event loops raise different ones
            self._count_unsent(address, str(error))

    async def close(self) -> None:
        """Idempotent."""
        self._closing = True
        if self._transport is not None:
            self._transport.close()
            await self._closed.wait()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._writable = False
        self._closed.set()
        if not self._closing:
            self._lost(exc or OSError("the UDP socket of gossip was closed"))

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._receive(data, (from_socket(addr[0]), addr[1]))

    def error_received(self, exc: Exception) -> None:
        self._count_unsent(None, str(exc))

    def _count_unsent(self, address: Address | None, reason: str) -> None:
        """Count an unsent packet. A probe will detect that its destination is unreachable."""
        self.unsent += 1
        if self._limit.allows(self._loop.time()):
            _log.debug(
                "packet_undeliverable",
                address=address,
                error=reason,
                not_logged=self._limit.take_suppressed(),
            )
