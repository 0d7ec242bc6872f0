"""One side of a TLS connection, as bytes in and bytes out.

The stream port uses this instead of asyncio's TLS transport, which has buffers and flow control of
its own, and cannot begin after the first bytes have been read.
"""

import ssl
from typing import Any, Final

_HANDSHAKE_RECORD: Final = b"\x16"
_RECORD_BYTES: Final = 16 * 1024


def begins_tls(data: bytes) -> bool:
    """Whether ``data``, the first bytes from the side that has connected, are those of TLS."""
    return data.startswith(_HANDSHAKE_RECORD)


class TlsSession:
    """The TLS state of one side. After each :meth:`receive`, send the result of :meth:`take_output`
    to the other side."""

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        """A client passes the ``server_name`` to verify, and begins with ``receive(b"")``."""
        self.is_established = False
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming, self._outgoing, server_name is None, server_name
        )

    def receive(self, data: bytes) -> list[bytes]:
        """Return the clear text of the records that ``data`` completes. Raises ``ssl.SSLError``."""
        self._incoming.write(data)
        records = []
        try:
            if not self.is_established:
                self._tls.do_handshake()
                self.is_established = True
            # OpenSSL takes one record at a time. Reading until it raises would cost half as much
            # again for a small message.
            while self._incoming.pending:
                record = self._tls.read(_RECORD_BYTES)
                if not record:
                    raise ssl.SSLZeroReturnError("the other side has ended the connection")
                records.append(record)
        except ssl.SSLWantReadError:
            pass
        return records

    def encrypt(self, data: bytes | memoryview) -> bytes:
        """Return the bytes to send for ``data``. The session must be established."""
        self._tls.write(data)
        return self._outgoing.read()

    def take_output(self) -> bytes:
        return self._outgoing.read()

    def peer_certificate(self) -> dict[str, Any]:
        """The verified certificate of the other side, as ``ssl.SSLSocket.getpeercert`` has it."""
        return self._tls.getpeercert() or {}
