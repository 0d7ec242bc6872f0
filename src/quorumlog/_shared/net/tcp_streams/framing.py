"""Messages in a stream of bytes: each has its length before it, as a little-endian u32."""

import struct
from typing import Final

from quorumlog.errors import ProtocolError

_LENGTH: Final = struct.Struct("<I")
PREFIX_BYTES: Final = _LENGTH.size

length_prefix: Final = _LENGTH.pack


class MessageDecoder:
    """Splits bytes that arrive in any pieces. It keeps at most one incomplete message."""

    def __init__(self, max_message_bytes: int) -> None:
        self.max_message_bytes = max_message_bytes
        self._incomplete = bytearray()
        """The beginning of a message, with its prefix."""
        self._needed_bytes = 0

    @property
    def is_empty(self) -> bool:
        """Whether no part of a message has arrived."""
        return not self._incomplete

    @property
    def arriving_bytes(self) -> int:
        """The whole size of the incomplete message, as far as it is known."""
        return self._needed_bytes if self._incomplete else 0

    def feed(self, data: bytes) -> list[bytes]:
        """Return the messages that ``data`` completes.

        Raises:
            ProtocolError: a message is too long. The rest of the stream cannot be decoded.
        """
        source: bytes | memoryview = data
        if self._incomplete:
            self._incomplete += data
            if len(self._incomplete) < self._needed_bytes:
                return []
            source, self._incomplete = memoryview(self._incomplete), bytearray()
        messages = []
        at, end = 0, len(source)
        while at < end:
            size_bytes = PREFIX_BYTES
            if end - at >= PREFIX_BYTES:
                (length,) = _LENGTH.unpack_from(source, at)
                if length > self.max_message_bytes:
                    raise ProtocolError(
                        f"a message must have at most {self.max_message_bytes} bytes, not {length}"
                    )
                size_bytes += length
            if end - at < size_bytes:
                self._incomplete += memoryview(source)[at:]
                self._needed_bytes = size_bytes
                break
            messages.append(bytes(source[at + PREFIX_BYTES : at + size_bytes]))
            at += size_bytes
        return messages
