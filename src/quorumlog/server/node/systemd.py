"""Reports the state of a node to systemd, in the protocol of sd_notify(3).

``quorumlog serve`` runs a :class:`SupervisedNode`. If the node has several workers, their
supervisor calls :func:`report_to_systemd` itself. The health check ``startup`` passes when the node
has opened the partitions on its disk, which does not depend on other nodes.
"""

import asyncio
import os
import socket
from collections.abc import Callable, Mapping
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from quorumlog.server.node.ports.server import Health

_INTERVAL_S: Final = 0.25
"""How often the state is checked. It is sent only if it has changed, or the watchdog is due."""

_OPENING: Final = "STATUS=opening partitions"
_WAITING: Final = "READY=1\nSTATUS=waiting for a majority of the cluster"
_SERVING: Final = "READY=1\nSTATUS=serving"
_STOPPING: Final = "STOPPING=1\nSTATUS=stopping"

_log = get_logger(__name__)


class SupervisedNode(Node):
    """A node that reports to the socket in ``NOTIFY_SOCKET``, if ``environ`` has that variable.

    ``READY=1`` follows the health check ``startup``, and not ``readiness``: a start that waited for
    a majority would time out on the first machine of a cluster. ``WATCHDOG=1`` shows that the event
    loop runs.
    """

    _has_own_process = True

    def __init__(self, config: NodeConfig, environ: Mapping[str, str]) -> None:
        super().__init__(config)
        self._environ = environ

    def _begin(self) -> list[asyncio.Task[None]]:
        # close() cancels this task before it transfers the leaderships.
        reporting = report_to_systemd(self._environ, self._health)
        return [*super()._begin(), start_task(reporting)]


async def report_to_systemd(environ: Mapping[str, str], health: Callable[[], Health]) -> None:
    """Report until this is cancelled, and then that the node stops."""
    address = environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    notifier = Notifier(address)
    loop = asyncio.get_running_loop()
    # A quarter, so that a lost message or a late turn of the event loop kills no node.
    ping_interval_s = watchdog_s(environ) / 4
    reported = ""
    ping_due_s = loop.time()
    try:
        while True:
            state = _state_of(health())
            if state != reported and notifier.send(state):
                reported = state
            if ping_interval_s and loop.time() >= ping_due_s and notifier.send("WATCHDOG=1"):
                ping_due_s = loop.time() + ping_interval_s
            await asyncio.sleep(_INTERVAL_S)
    finally:
        notifier.send(_STOPPING)
        notifier.close()


def _state_of(health: Health) -> str:
    if not health.startup:
        return _OPENING
    return _SERVING if health.readiness else _WAITING


class Notifier:
    """The sender of messages to systemd's socket. ``address`` is a path, or names an abstract
    socket if it begins with ``@``."""

    def __init__(self, address: str) -> None:
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        # Opened once, so that a node without free descriptors still reaches the watchdog.
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        self._is_failing = False

    def send(self, message: str) -> bool:
        """Return whether the message was sent. Never blocks, and logs the first of a series of
        failures."""
        try:
            self._socket.sendto(message.encode(), self._address)
        except OSError as error:
            if not self._is_failing:
                _log.warning("systemd_not_notified", error=str(error), hint="check NOTIFY_SOCKET")
            self._is_failing = True
        else:
            self._is_failing = False
        return not self._is_failing

    def close(self) -> None:
        self._socket.close()


def watchdog_s(environ: Mapping[str, str]) -> float:
    """Return the timeout of the watchdog, or 0 if this process has none."""
    own = str(os.getpid())
    timeout_us = environ.get("WATCHDOG_USEC", "")
    # A child inherits the variables, so systemd names the process that they are meant for.
    is_watched = timeout_us.isdecimal() and environ.get("WATCHDOG_PID", own) == own
    return int(timeout_us) / 1e6 if is_watched else 0
