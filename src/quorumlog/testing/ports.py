"""Reserves ports on loopback, so that a node finds its port free whenever it starts."""

import random
import socket
import sys
from collections.abc import Sequence
from typing import Final

HOST: Final = "127.0.0.1"

_BELOW_EPHEMERAL: Final = range(15_000, 32_000)
"""The kernel never takes one of these for an outgoing connection or for port 0."""

_ATTEMPTS: Final = 100


_RESERVING_HOST: Final = HOST if sys.platform == "linux" else ""
"""On macOS, a server can bind beside another socket only if their addresses differ."""


class _Reservation(socket.socket):
    """A socket that reserves a port. It reports the address of loopback, also on macOS, where it is
    bound to all interfaces."""

    def getsockname(self) -> tuple[str, int]:
        return HOST, super().getsockname()[1]


def reserve_port(ports: Sequence[int] = _BELOW_EPHEMERAL) -> socket.socket:
    """Return a socket that reserves one of ``ports`` until it is closed.

    A server can listen on the port meanwhile, if it sets ``SO_REUSEADDR``. No other call of this
    function, in any process, returns the same port.

    Raises:
        OSError: many random ports were all in use.
    """
    for _ in range(_ATTEMPTS):
        port = random.SystemRandom().choice(ports)
        reserved = _Reservation()
        try:
            reserved.bind((_RESERVING_HOST, port))
            with socket.socket(type=socket.SOCK_DGRAM) as packets:
                packets.bind((HOST, port))
        except OSError:
            reserved.close()
            continue
        # Only now: two sockets that both had it when they were bound could share the port.
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return reserved
    raise OSError(f"no free port found on {HOST} in {_ATTEMPTS} attempts")


def text_of(address: tuple[str, int]) -> str:
    """Return ``HOST:PORT``."""
    return "{}:{}".format(*address)
