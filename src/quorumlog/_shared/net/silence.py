"""Ends TCP connections whose other side has become silent.

A machine that loses its power or its network closes no connection. Without this, the other side
would keep the connection for many minutes.

The HTTP server and the TCP streams of ``net/tcp_streams`` create a :class:`SilenceWatch` for each
connection.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

_KEEPALIVE: Final = (
    ("TCP_KEEPIDLE", 5),
    ("TCP_KEEPALIVE", 5),  # the name of TCP_KEEPIDLE on macOS
    ("TCP_KEEPINTVL", 2),
    ("TCP_KEEPCNT", 3),
)
"""The kernel probes a connection after 5 idle seconds, and ends it after 3 probes, 2 s apart."""

_SILENT_MS: Final = 11_000
"""The same time as the keepalive takes: 5 s + 3 * 2 s."""
_INTERVAL_S: Final = 2.0

_TCP_INFO: Final = struct.Struct("3xB20xI24xII")
"""Four fields of Linux's ``tcp_info``: the unanswered probes, the unacknowledged segments, and the
ms since the last data and since the last acknowledgment arrived."""


class SilenceWatch:
    """Notices within 15 s that the machine at the other end does not respond.

    The keepalive of the kernel ends an idle connection, but not one with data on its way. On Linux,
    this class watches those. ``TCP_USER_TIMEOUT`` would also end the connection of a busy process,
    whose kernel responds that its buffer is full.
    """

    def __init__(self, connected: Any, abort: Callable[[], None]) -> None:
        """``connected`` is a socket. Call :meth:`stop` when it is closed. ``abort`` is called if
        the other side is silent, and has to end the connection."""
        self._socket = connected
        self._abort = abort
        self._timer: asyncio.TimerHandle | None = None
        # The connection may have ended already, and not every system has every option.
        with suppress(OSError):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _KEEPALIVE:
                if hasattr(socket, name):
                    connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        self._check()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        if sys.platform != "linux" or not hasattr(socket, "TCP_INFO"):
            return
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            probes, unacknowledged, *silent_ms = _TCP_INFO.unpack(info)
        except (OSError, struct.error):
            return
        # Probes of a full buffer become rare, so the response to the last one may be on its way.
        if (unacknowledged or probes > 1) and min(silent_ms) >= _SILENT_MS:
            self._abort()
        else:
            self._timer = asyncio.get_running_loop().call_later(_INTERVAL_S, self._check)
