"""Closes single connections of a gRPC server.

gRPC keeps an unsent message until the client takes it. A status queues behind the message, and the
asyncio server can neither reset a stream nor close a connection. So this module finds the socket
among the descriptors of the process, and shuts it down. To gRPC, the client has then left.
"""

import asyncio
import ipaddress
import os
import socket
from collections.abc import Collection
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

from quorumlog._base.runtime.tasks import Tasks

_DESCRIPTORS_PER_STEP: Final = 256
_KIND: Final = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
"""With this flag, a default timeout does not make Python change the mode of the descriptor."""

_Peers = dict[int, set[str]]
"""Hosts by port."""


class AcceptedSockets:
    """The connections to some listening ports of this process."""

    def __init__(self, ports: Collection[int]) -> None:
        self._ports = ports
        self._due: _Peers = {}
        self._tasks = Tasks()

    def shut_down(self, peer: str) -> None:
        """Close a connection soon. ``peer`` is as in gRPC: ``ipv6:%5B::1%5D:5000``."""
        if not self._due:
            self._tasks.start(self._search(), "close-connections")
        host, _, port = unquote(peer.partition(":")[2]).rpartition(":")
        self._due.setdefault(int(port), set()).add(_plain(host.strip("[]")))

    async def _search(self) -> None:
        peers, self._due = self._due, {}
        for number, name in enumerate(os.listdir("/dev/fd"), 1):
            with suppress(OSError):  # it is no connected socket
                self._shut_down_if_among(int(name), peers)
            if number % _DESCRIPTORS_PER_STEP == 0:
                await asyncio.sleep(0)

    def _shut_down_if_among(self, descriptor: int, peers: _Peers) -> None:
        # Not a duplicate: closing that of a file would release the locks of the process on it.
        borrowed = socket.socket(-1, _KIND, 0, descriptor)
        try:
            if not self._is_among(borrowed, peers):
                return
        finally:
            borrowed.detach()
        # A thread of gRPC may have closed the descriptor meanwhile, and another one reused it.
        with socket.socket(-1, _KIND, 0, os.dup(descriptor)) as own:
            if self._is_among(own, peers):
                own.shutdown(socket.SHUT_RDWR)

    def _is_among(self, connection: socket.socket, peers: _Peers) -> bool:
        if connection.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) != socket.SOCK_STREAM:
            return False
        match connection.getpeername():
            case (str(host), int(port), *_) if port in peers:
                return _plain(host) in peers[port] and connection.getsockname()[1] in self._ports
        return False


def _plain(host: str) -> str:
    """gRPC accepts IPv4 on IPv6 sockets, which report a mapped address."""
    address = ipaddress.ip_address(host.partition("%")[0])
    return str(getattr(address, "ipv4_mapped", None) or address)
