"""Finds free ports on loopback."""

import atexit
import random
import socket
import sys
from contextlib import ExitStack, suppress
from typing import Final

_HOST: Final = "127.0.0.1"
_PORTS: Final = range(15_000, 32_000)
"""The kernel never takes one of these for an outgoing connection."""
_ATTEMPTS: Final = 100


def free_address(workers: int = 1) -> str:
    """Return a ``HOST:PORT`` at which no program listens, nor at those of further ``workers``.

    It stays reserved until this process ends. A server on it has to set ``SO_REUSEADDR``.

    Raises:
        OSError: many random ports were all in use.
    """
    for port in random.SystemRandom().sample(_PORTS, _ATTEMPTS):
        with suppress(OSError), ExitStack() as reserved:
            for number in range(workers):
                _reserve(reserved.enter_context(socket.socket()), port + 2 * number)
            atexit.register(reserved.pop_all().close)
            return f"{_HOST}:{port}"
    raise OSError(f"no free port found on {_HOST} in {_ATTEMPTS} attempts")


def _reserve(holder: socket.socket, port: int) -> None:
    # On macOS, a server can bind beside another socket only if their addresses differ.
    holder.bind((_HOST if sys.platform == "linux" else "", port))
    with socket.socket(type=socket.SOCK_DGRAM) as gossip:
        gossip.bind((_HOST, port))
    # Only now: two sockets that both had it when they were bound could share the port.
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
