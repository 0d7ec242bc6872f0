"""A *framed stream*: messages on a TCP or Unix socket, each after its length (little-endian u32).

:class:`FramedStream` has all that lies between the bytes and the messages: framing, the limit of a
message, TLS, and the flow control of the socket. A subclass says what a message means:

- ``tcp_streams/connection.py`` carries one call, whose task takes the messages at its own pace.
- ``local_calls.py`` carries many calls, and passes each message to its call at once.
"""

import asyncio
import ssl
import struct
from typing import TYPE_CHECKING, Final, cast

from quorumlog.errors import ProtocolError

if TYPE_CHECKING:
    from quorumlog._shared.net.tls.session import TlsSession

_LENGTH: Final = struct.Struct("<I")
PREFIX_BYTES: Final = _LENGTH.size

length_prefix: Final = _LENGTH.pack

_COPIED_BYTES: Final = 16 * 1024
"""Up to this size, copying a message behind its prefix costs less than writing two buffers."""

_ENCRYPTED_BYTES: Final = 64 * 1024
"""A message is encrypted and written in pieces of this size. They stay in the cache, and the other
side decrypts the first while this side encrypts the next."""


class MessageDecoder:
    """Splits bytes that arrive in any pieces. It keeps at most one incomplete message."""

    def __init__(self, max_message_bytes: int, min_message_bytes: int = 0) -> None:
        self.max_message_bytes = max_message_bytes
        self._min_message_bytes = min_message_bytes
        self._incomplete = bytearray()
        """The beginning of a message, with its prefix."""
        self.arriving_bytes = 0
        """The whole size of the incomplete message, as far as it is known."""

    @property
    def is_empty(self) -> bool:
        """Whether no part of a message has arrived."""
        return not self._incomplete

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that ``data`` completes.

        Raises:
            ProtocolError: a message is too long or too short. The rest cannot be decoded.
        """
        source: bytes | memoryview = data
        if self._incomplete:
            self._incomplete += data
            if len(self._incomplete) < self.arriving_bytes:
                return []
            source, self._incomplete = memoryview(self._incomplete), bytearray()
            self.arriving_bytes = 0
        messages = []
        at, end = 0, len(source)
        while at < end:
            size_bytes = PREFIX_BYTES
            if end - at >= PREFIX_BYTES:
                (length,) = _LENGTH.unpack_from(source, at)
                if not self._min_message_bytes <= length <= self.max_message_bytes:
                    raise ProtocolError(
                        f"a message must have at least {self._min_message_bytes} and at most "
                        f"{self.max_message_bytes} bytes, not {length}"
                    )
                size_bytes += length
            if end - at < size_bytes:
                self._incomplete += memoryview(source)[at:]
                self.arriving_bytes = size_bytes
                break
            messages.append(bytes(source[at + PREFIX_BYTES : at + size_bytes]))
            at += size_bytes
        return messages


class FramedStream(asyncio.Protocol):
    """One side of a connection. A subclass implements :meth:`messages_received`.

    Args:
        buffered_bytes: the stream is not writable while the transport has more than this that the
            kernel has not taken.

    Attributes:
        transport: None until the connection is made.
        is_writable: False while the buffer is full, and during the handshake of TLS. It is True
            after the end, so that nothing waits for a connection that has gone.
        failure: why this side has closed the connection, if that was an error.
    """

    def __init__(self, decoder: MessageDecoder, *, buffered_bytes: int) -> None:
        self.decoder = decoder
        self.transport: asyncio.Transport | None = None
        self.is_closed = False
        self.is_reading = True
        self.is_writable = True
        self.failure: Exception | None = None
        self._buffered_bytes = buffered_bytes
        self._is_full = False
        self._became_writable = asyncio.Event()
        self._has_read = False
        self._tls: TlsSession | None = None

    @property
    def uses_tls(self) -> bool:
        return self._tls is not None

    def first_bytes_received(self, data: bytes) -> None:
        """See the first bytes before they are decoded. :meth:`start_tls` here applies to them."""

    def messages_received(self, messages: list[bytes]) -> None:
        """Take the messages that one read has completed, which may be none. ProtocolError closes
        the connection."""
        raise NotImplementedError

    def write(self, body: bytes, header: bytes = b"") -> None:
        """Send ``header`` and ``body`` as one message, without waiting. The caller bounds the
        buffer with :attr:`is_writable` and :meth:`drain`. Without a connection this does nothing,
        because the receiving side learns of the end."""
        transport = self.transport
        # A transport that has failed calls connection_lost only in the next turn.
        if transport is None or transport.is_closing():
            return
        start = length_prefix(len(header) + len(body)) + header
        if self._tls is not None:
            _write_encrypted(transport, self._tls, start, body)
        elif len(body) <= _COPIED_BYTES:
            transport.write(start + body)
        else:
            transport.writelines((start, body))
            # This calls pause_writing if necessary. writelines does not in Python 3.12.0 to 3.12.8
            # and 3.13.0 to 3.13.1 (CVE-2024-12254), so the buffer would grow without a limit.
            transport.set_write_buffer_limits(self._buffered_bytes)

    async def drain(self) -> None:
        """Wait until the stream becomes writable. If several tasks wait, the first may fill the
        buffer again before the others run. They return all the same, so that none starves."""
        if not self.is_writable:
            await self._became_writable.wait()

    def set_reading(self, is_reading: bool) -> None:
        """Pause or resume reading. Unread bytes stay in the kernel, and slow the sender down."""
        self.is_reading = is_reading
        if self.transport is None or self.transport.is_closing():
            return
        if is_reading:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def start_tls(self, session: "TlsSession") -> None:
        """Encrypt everything from now on. The stream is writable again after the handshake.

        Raises:
            ProtocolError: clear text has arrived that could be mistaken for encrypted messages.
        """
        if self._has_unread_input():
            raise ProtocolError("the other side has sent clear text instead of waiting for TLS")
        self._tls = session
        self._decrypt(session, b"")

    def close(self) -> None:
        """End the connection. Messages that the kernel has not taken yet are lost."""
        if self.transport is not None:
            self._end()
            self.transport.abort()

    def _has_unread_input(self) -> bool:
        return not self.decoder.is_empty

    def _end(self) -> None:
        """Wake all that waits for the connection. This may be called more than once."""
        self.is_closed = True
        self._update_writable()

    def _update_writable(self) -> None:
        is_shaking_hands = self._tls is not None and not self._tls.is_established
        self.is_writable = self.is_closed or not (self._is_full or is_shaking_hands)
        if self.is_writable:
            self._became_writable.set()
        else:
            self._became_writable.clear()

    def _decrypt(self, session: "TlsSession", data: bytes) -> list[bytes]:
        was_established = session.is_established
        try:
            records = session.receive(data)
        except ssl.SSLError as error:
            raise ProtocolError(f"TLS has failed: {error}") from error
        finally:
            # The next step of the handshake, or the reason of a failure.
            output = session.take_output()
            if output and self.transport is not None and not self.transport.is_closing():
                self.transport.write(output)
        if not was_established:
            self._update_writable()
        return records

    # -- called by the transport ---------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(self._buffered_bytes)

    def data_received(self, data: bytes) -> None:
        if not self._has_read:
            self._has_read = True
            self.first_bytes_received(data)
        try:
            if self._tls is None:
                messages = self.decoder.feed(data)
            else:
                records = self._decrypt(self._tls, data)
                messages = [each for record in records for each in self.decoder.feed(record)]
            self.messages_received(messages)
        except ProtocolError as error:
            self.failure = error
            self.close()

    def pause_writing(self) -> None:
        self._is_full = True
        self._update_writable()

    def resume_writing(self) -> None:
        self._is_full = False
        self._update_writable()

    def connection_lost(self, error: Exception | None) -> None:
        self._end()


def _write_encrypted(
    transport: asyncio.Transport, session: "TlsSession", start: bytes, body: bytes
) -> None:
    first_bytes = _ENCRYPTED_BYTES - len(start)
    transport.write(session.encrypt(start + body[:first_bytes]))
    for at in range(first_bytes, len(body), _ENCRYPTED_BYTES):
        if transport.is_closing():
            return
        transport.write(session.encrypt(memoryview(body)[at : at + _ENCRYPTED_BYTES]))
