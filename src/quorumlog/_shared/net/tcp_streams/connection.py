"""A TCP connection that carries messages, with flow control in both directions."""

import asyncio
import contextlib
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, cast

from quorumlog._base.runtime.intake import LARGE_BYTES, Intake, Permit
from quorumlog._base.runtime.tasks import Wakeup
from quorumlog._shared.net.silence import SilenceWatch
from quorumlog._shared.net.tcp_streams.framing import PREFIX_BYTES, MessageDecoder, length_prefix
from quorumlog._shared.net.tls.session import TlsSession, begins_tls
from quorumlog.errors import ProtocolError

MAX_UNREAD_BYTES: Final = 1024 * 1024
"""The connection stops reading while more than this waits for :meth:`TcpConnection.receive`."""

_MESSAGE_COST_BYTES: Final = 64
"""The memory of a waiting message, in addition to its length."""

_MESSAGES_PER_TURN: Final = 64
"""``receive`` lets other tasks run after it has returned this number of messages without waiting.
"""

_COPIED_BYTES: Final = 16 * 1024
"""Up to this size, copying a message behind its prefix costs less than writing two buffers."""

_ENCRYPTED_BYTES: Final = 64 * 1024
"""A message is encrypted and written in pieces of this size. They stay in the cache, and the other
side decrypts the first while this side encrypts the next."""

Handler = Callable[[bytes], bool | None]
"""Takes a message, and returns True if the next one has to wait."""


class TcpConnection(asyncio.Protocol):
    """One side of a connection to the stream port. One task can send while another one receives."""

    def __init__(self, max_message_bytes: int, accepts_tls: ssl.SSLContext | None = None) -> None:
        """With ``accepts_tls``, the connection turns TLS on if the other side begins with it."""
        self._accepts_tls = accepts_tls
        self.decoder = MessageDecoder(max_message_bytes)
        self.intake: Intake | None = None
        """With it, a large message is read only when the receiver waits, and has got a permit."""
        self._permit: Permit | None = None
        self._is_permitted = False
        """Whether the permit is for the incomplete message, and not for an earlier one."""
        self.is_closed = False
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the socket is closed."""
        self._error: Exception | None = None
        self._handler: Handler | None = None
        """Set while :meth:`deliver` waits, and no message is unread."""
        self._is_paused = False
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._is_reading = True
        self._received_in_a_row = 0
        self._is_writable = True
        self._readable = Wakeup()
        self._writable = Wakeup()
        self._tls: TlsSession | None = None
        self._silence: SilenceWatch | None = None

    @property
    def uses_tls(self) -> bool:
        return self._tls is not None

    def start_tls(self, session: TlsSession) -> None:
        """Encrypt everything from now on. :meth:`send` waits for the handshake.

        Raises:
            ProtocolError: clear text has arrived that could be mistaken for encrypted messages.
        """
        if self._unread or not self.decoder.is_empty:
            raise ProtocolError("the other side has sent clear text instead of waiting for TLS")
        self._tls = session
        self._decrypt(session, b"")

    async def send(self, message: bytes) -> None:
        """Send ``message`` when the kernel has taken the one before. On a closed connection this
        does nothing, because the receiving task learns of the end."""
        while not self.send_now(message):
            await self._writable.wait()

    async def drain(self) -> None:
        """Wait until the kernel has taken the messages, or the connection has ended."""
        while not (self._is_writable or self._transport.is_closing()):
            await self._writable.wait()

    def send_now(self, message: bytes) -> bool:
        """As :meth:`send`, but returns False instead of waiting."""
        # A transport that has failed calls connection_lost only in the next turn.
        if self._transport.is_closing():
            return True
        if not self._is_writable:
            return False
        if self._tls is not None:
            if not self._tls.is_established:
                return False
            self._write_encrypted(self._tls, message)
        elif len(message) <= _COPIED_BYTES:
            self._transport.write(length_prefix(len(message)) + message)
        else:
            self._transport.writelines((length_prefix(len(message)), message))
            # This calls pause_writing if necessary. writelines does not in Python 3.12.0 to 3.12.8
            # and 3.13.0 to 3.13.1 (CVE-2024-12254), so the buffer would grow without a limit.
            self._transport.set_write_buffer_limits(0)
        return True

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
                if self._error is not None:
                    raise self._error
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

    def close(self) -> None:
        """End the connection. Messages that the kernel has not taken yet are lost."""
        if not self.is_closed:
            self._end()
            self._transport.abort()

    def _take(self) -> bytes:
        message = self._unread.popleft()
        self._unread_bytes -= len(message) + _MESSAGE_COST_BYTES
        if not self._is_reading:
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
        if may_read != self._is_reading and not self.is_closed:
            self._is_reading = may_read
            if may_read:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _write_encrypted(self, session: TlsSession, message: bytes) -> None:
        first_bytes = _ENCRYPTED_BYTES - PREFIX_BYTES
        self._transport.write(session.encrypt(length_prefix(len(message)) + message[:first_bytes]))
        for at in range(first_bytes, len(message), _ENCRYPTED_BYTES):
            if self._transport.is_closing():
                return
            self._transport.write(session.encrypt(memoryview(message)[at : at + _ENCRYPTED_BYTES]))

    def _decrypt(self, session: TlsSession, data: bytes) -> list[bytes]:
        was_established = session.is_established
        try:
            records = session.receive(data)
        except ssl.SSLError as error:
            raise ProtocolError(f"TLS has failed: {error}") from error
        finally:
            # The next step of the handshake, or the reason of a failure.
            if (output := session.take_output()) and not self._transport.is_closing():
                self._transport.write(output)
        if not was_established:
            self._writable.notify()
        return records

    def _end(self) -> None:
        self.is_closed = True
        self._return_permit()
        self._writable.notify()
        self._readable.notify()

    # -- called by the transport ---------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        # Also makes uvloop write at once. It would wait for the end of the turn, and so for a flush
        # that runs in the event loop.
        self._transport.set_write_buffer_limits(0)
        connected = transport.get_extra_info("socket")
        if connected is not None:
            with contextlib.suppress(OSError):  # the connection may have ended already
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # gRPC's pings would not notice a firewall that has forgotten only this connection.
            self._silence = SilenceWatch(connected, self.close)

    def data_received(self, data: bytes) -> None:
        if self._accepts_tls is not None:
            # Only the first byte counts. In clear text it is the length of a ticket, which differs.
            context, self._accepts_tls = self._accepts_tls, None
            if begins_tls(data):
                self.start_tls(TlsSession(context))
        try:
            if self._tls is None:
                messages = self.decoder.feed(data)
            else:
                records = self._decrypt(self._tls, data)
                messages = [each for record in records for each in self.decoder.feed(record)]
            if messages:
                self._is_permitted = False
            if self._handler is not None:
                for count, message in enumerate(messages, 1):
                    if self._handler(message):
                        self._handler, self._is_paused = None, True
                        self._readable.notify()
                        del messages[:count]
                        break
                else:
                    if self._permit is None and not self._lacks_permit():
                        return
                    messages = []
        except Exception as error:  # the receiving task raises it
            self._error = error
            self.close()
            return
        for message in messages:
            self._unread.append(message)
            self._unread_bytes += len(message) + _MESSAGE_COST_BYTES
        self._control_flow()
        has_used_permit = self._permit is not None and not self._is_permitted
        if messages or has_used_permit or self._lacks_permit():
            self._readable.notify()

    def eof_received(self) -> None:
        self.close()

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        self._writable.notify()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._silence is not None:
            self._silence.stop()
        self._end()
        self.lost.set_result(None)
