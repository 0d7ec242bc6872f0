"""The framed stream of one call. It reads only as fast as the task of that call takes messages."""

import asyncio
import contextlib
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from quorumlog._base.runtime.intake import LARGE_BYTES, Intake, Permit
from quorumlog._base.runtime.tasks import Wakeup
from quorumlog._shared.net.framed_stream import FramedStream, MessageDecoder
from quorumlog._shared.net.silence import SilenceWatch

MAX_UNREAD_BYTES: Final = 1024 * 1024
"""The connection stops reading while more than this waits for :meth:`TcpConnection.receive`."""

_MESSAGE_COST_BYTES: Final = 64
"""The memory of a waiting message, in addition to its length."""

_MESSAGES_PER_TURN: Final = 64
"""``receive`` lets other tasks run after it has returned this number of messages without waiting.
"""

Handler = Callable[[bytes], bool | None]
"""Takes a message, and returns True if the next one has to wait."""


class TcpConnection(FramedStream):
    """One side of a connection to the stream port. One task can send while another one receives."""

    def __init__(self, max_message_bytes: int) -> None:
        # Without a buffer, uvloop also writes at once. It would wait for the end of the turn, and
        # so for a flush that runs in the event loop.
        super().__init__(MessageDecoder(max_message_bytes), buffered_bytes=0)
        self.intake: Intake | None = None
        """With it, a large message is read only when the receiver waits, and has got a permit."""
        self._permit: Permit | None = None
        self._is_permitted = False
        """Whether the permit is for the incomplete message, and not for an earlier one."""
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the socket is closed."""
        self._handler: Handler | None = None
        """Set while :meth:`deliver` waits, and no message is unread."""
        self._is_paused = False
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._received_in_a_row = 0
        self._readable = Wakeup()
        self._silence: SilenceWatch | None = None

    async def send(self, message: bytes) -> None:
        """Write ``message`` when the kernel has taken the one before."""
        while not self.is_writable:
            await self.drain()
        self.write(message)

    async def receive(self) -> bytes | None:
        """Return the next message, or None if the connection has ended.

        Raises:
            ProtocolError: the other side has sent a message that is too long, or TLS has failed.
        """
        self._received_in_a_row += 1
        if self._received_in_a_row > _MESSAGES_PER_TURN:
            self._received_in_a_row = 0
            # Not deferred: the messages may be those of Raft, or small writes.
            await asyncio.sleep(0)
        while not self._unread:
            if self.is_closed:
                if self.failure is not None:
                    raise self.failure
                return None
            self._received_in_a_row = 0
            await self._next_arrival()
        return self._take()

    async def deliver(self, handler: Handler) -> bool:
        """Call ``handler`` with each message as it arrives. This saves the turn of the event loop
        that :meth:`receive` takes.

        Returns False when the connection has ended, and True when ``handler`` has returned True.
        Further messages then wait for the next call. Raises as :meth:`receive`, and what
        ``handler`` raises.
        """
        self._is_paused = False
        while not self._is_paused:
            if self._unread or self.is_closed:
                message = await self.receive()
                if message is None:
                    return False
                self._is_paused = bool(handler(message))
                continue
            self._received_in_a_row = 0
            self._handler = handler
            try:
                await self._next_arrival()
            finally:
                self._handler = None
        return True

    def messages_received(self, messages: list[bytes]) -> None:
        if messages:
            self._is_permitted = False
        try:
            if self._handler is not None:
                for count, message in enumerate(messages, 1):
                    if self._handler(message):
                        self._handler, self._is_paused = None, True
                        self._readable.notify()
                        del messages[:count]
                        break
                else:
                    if self.intake is None or (self._permit is None and not self._lacks_permit()):
                        return
                    messages = []
        except Exception as error:  # the receiving task raises it
            self.failure = error
            self.close()
            return
        for message in messages:
            self._unread.append(message)
            self._unread_bytes += len(message) + _MESSAGE_COST_BYTES
        self._control_flow()
        has_used_permit = self._permit is not None and not self._is_permitted
        if messages or has_used_permit or self._lacks_permit():
            self._readable.notify()

    def _take(self) -> bytes:
        message = self._unread.popleft()
        self._unread_bytes -= len(message) + _MESSAGE_COST_BYTES
        if not self.is_reading:
            self._control_flow()
        return message

    def _next_arrival(self) -> Awaitable[None]:
        """The receiver has passed on all earlier messages when it waits here."""
        if self.intake is not None and not self._is_permitted:
            self._return_permit()
            if self._lacks_permit():
                return self._get_permit(self.intake)
        return self._readable.wait()

    async def _get_permit(self, intake: Intake) -> None:
        self._permit = await intake.permit(self.decoder.arriving_bytes)
        self._is_permitted = True
        if self.is_closed:
            self._return_permit()
        self._control_flow()

    def _lacks_permit(self) -> bool:
        if self.intake is None or self._is_permitted:
            return False
        return self.decoder.arriving_bytes > LARGE_BYTES

    def _return_permit(self) -> None:
        if self._permit is not None:
            self._permit.close()
            self._permit = None

    def _control_flow(self) -> None:
        max_bytes = MAX_UNREAD_BYTES if self.intake is None else LARGE_BYTES
        may_read = self._unread_bytes <= max_bytes and not self._lacks_permit()
        if may_read != self.is_reading:
            self.set_reading(may_read)

    def _has_unread_input(self) -> bool:
        return bool(self._unread) or super()._has_unread_input()

    def _end(self) -> None:
        super()._end()
        self._return_permit()
        self._readable.notify()

    # -- called by the transport ---------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        connected = transport.get_extra_info("socket")
        if connected is not None:
            with contextlib.suppress(OSError):  # the connection may have ended already
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # gRPC's pings would not notice a firewall that has forgotten only this connection.
            self._silence = SilenceWatch(connected, self.close)

    def eof_received(self) -> None:
        self.close()

    def connection_lost(self, error: Exception | None) -> None:
        if self._silence is not None:
            self._silence.stop()
        super().connection_lost(error)
        self.lost.set_result(None)
