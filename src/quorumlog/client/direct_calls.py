"""Unary calls that a synchronous client makes from the calling thread, without a task.

``LocalConnector`` tries such a *direct call* first, in one of two ways:

- A node in this process gets the encoded request in its event loop (``HandedCall`` in
  ``local_transport.py``), so it never runs where a signal handler could interrupt it.
- A node in another process gets it through a socket that only direct calls use
  (:class:`DirectSocket`). The exception of a signal handler can break nothing but that connection,
  which is then replaced.
"""

import asyncio
import select
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import BuiltinFunctionType
from typing import Final

from quorumlog._base.runtime.tasks import start_task
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog._shared.net import local_calls as calls
from quorumlog.errors import OutcomeUnknown, ProtocolError, QuorumlogError, Unavailable

Outcome = bytes | QuorumlogError | None
"""The response or the error of a call. None: the node has not got the request, so the event loop
can safely send it."""

_WAKE_S: Final = 0.5
"""The node is woken after each such time without a response. Time limits count these periods, so
they leave out the time for which this program was suspended."""

_READ_BYTES: Final = 65_536
_NO_SIGPIPE: Final = getattr(socket, "MSG_NOSIGNAL", 0)


class DirectSocket:
    """The connection for direct calls, which the event loop opens after a call has found none.
    One calling thread at a time uses :meth:`call`. The other methods run in the event loop.

    Args:
        dial: returns a non-blocking socket on which the node has said that it is ready.
        wake: resumes the node if it is suspended.
        describe_node: returns the name of the node for messages.
    """

    def __init__(
        self,
        dial: Callable[[], Awaitable[socket.socket]],
        wake: Callable[[], None],
        describe_node: Callable[[], str],
    ) -> None:
        self._dial = dial
        self._wake = wake
        self._describe_node = describe_node
        self._connection: _Connection | None = None
        self._dialing: asyncio.Task[None] | None = None

    def call(self, number: int, payload: bytes, timeout_s: float) -> Outcome:
        connection = self._connection
        if connection is None or not connection.is_idle:
            return None
        request = calls.frame(calls.UNARY, number, payload)
        try:
            return connection.exchange(number, request, _Patience(timeout_s, self._wake))
        except _OutOfTime:
            return OutcomeUnknown(f"{self._describe_node()} has not responded")
        finally:
            if not connection.is_idle:
                connection.shut_down(socket.SHUT_RDWR)  # so that the node cancels the call

    def prepare(self) -> None:
        """Begin to open a connection for later calls."""
        # The `poll` of gevent works only in the thread that has created it, and eventlet has none.
        if not isinstance(getattr(select, "poll", None), BuiltinFunctionType):
            return
        if self._dialing is None or self._dialing.done():
            self._dialing = start_task(self._connect(), name="connection for direct calls")

    async def leave(self) -> None:
        """Return when the node has noticed the end of the connection."""
        if self._dialing is not None:
            await asyncio.wait([self._dialing])
        if self._connection is not None:
            await self._connection.leave()

    def abort(self) -> None:
        """End the connection now. A thread that waits for a response gets an error."""
        if self._dialing is not None:
            self._dialing.cancel()
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.shut_down(socket.SHUT_RDWR)

    async def _connect(self) -> None:
        # Without this connection, calls use that of the event loop, which also reports the cause.
        with suppress(QuorumlogError, OSError):
            self._connection = _Connection(await self._dial())


class _OutOfTime(Exception):
    """The end of a call's time. It is no ``TimeoutError``, which a signal handler may raise too."""


class _Patience:
    """The time that is left for one call."""

    __slots__ = ("_left_s", "_wake")

    def __init__(self, timeout_s: float, wake: Callable[[], None]) -> None:
        self._left_s = timeout_s
        self._wake = wake

    def wait(self, events: "select.poll") -> None:
        """Return when one of ``events`` has occurred. Raises _OutOfTime."""
        while not events.poll(1000 * min(self._left_s, _WAKE_S)):
            self._left_s -= _WAKE_S
            self._wake()
            if self._left_s <= 0:
                raise _OutOfTime


class _Connection:
    """A socket that carries one call after the other."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self.is_idle = True
        """False during a call, and for ever after one that has not read its whole response."""
        self._decoder = calls.FrameDecoder()
        self._readable = select.poll()
        self._readable.register(connected, select.POLLIN)
        self._writable = select.poll()
        self._writable.register(connected, select.POLLOUT)

    def __del__(self) -> None:
        # Not earlier: a thread may still wait for the descriptor, and its number would be reused.
        self._socket.close()

    def exchange(self, number: int, request: bytes, patience: _Patience) -> Outcome:
        """As :meth:`DirectSocket.call`. Raises _OutOfTime."""
        self.is_idle = False
        if not self._send(request, patience):
            return None
        try:
            outcome = self._receive(number, patience)
        except (ConnectionResetError, ProtocolError):
            outcome = None
        if outcome is None:
            return Unavailable("the connection to the store has ended")
        self.is_idle = True
        return outcome

    def _send(self, request: bytes, patience: _Patience) -> bool:
        """Return False if the connection has ended before the last byte."""
        rest: bytes | memoryview = request
        while True:
            try:
                sent_bytes = self._socket.send(rest, _NO_SIGPIPE)
            except BlockingIOError:
                sent_bytes = 0
            except ConnectionError:
                return False
            if sent_bytes == len(rest):
                return True
            rest = memoryview(rest)[sent_bytes:]
            patience.wait(self._writable)

    def _receive(self, number: int, patience: _Patience) -> Outcome:
        """Return None if the connection ends before the response."""
        while True:
            patience.wait(self._readable)
            data = self._socket.recv(_READ_BYTES)
            if not data:
                return None
            for kind, call, payload in self._decoder.feed(data):
                if call == number:
                    return calls.decode_error(payload) if kind == calls.ERROR else payload

    async def leave(self) -> None:
        """Tell the node that no call follows, and wait until it has closed its side."""
        self.shut_down(socket.SHUT_WR)
        if self.is_idle:  # otherwise a thread may be reading
            with suppress(OSError):
                await asyncio.get_running_loop().sock_recv(self._socket, 1)

    def shut_down(self, how: int) -> None:
        try:
            self._socket.shutdown(how)
        except OSError as error:  # the node has gone
            reraise_interruption(error)
