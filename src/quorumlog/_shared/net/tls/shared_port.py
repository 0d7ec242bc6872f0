"""A port that accepts both TLS and clear text, while a cluster changes from one to the other.

A port of gRPC serves only one of them. So gRPC listens on two ports of loopback, and this port
copies the bytes of each connection to the right one. TLS still ends in gRPC.
"""

import asyncio
import contextlib
import socket
from typing import Final

from quorumlog._base.runtime.tasks import Tasks, gather
from quorumlog._shared.net.tls.session import begins_tls

INNER_HOST: Final = "127.0.0.1"

MAX_SILENT: Final = 256
"""Beyond this number of connections that have sent nothing yet, the oldest one is closed."""

_FIRST_BYTE_S: Final = 5.0
_CHUNK_BYTES: Final = 256 * 1024
_LAST_BYTES_S: Final = 0.5


class SharedPort:
    """A relay that passes each connection to gRPC's port for TLS or for clear text, by its first
    byte."""

    def __init__(self, listening: socket.socket, *, tls_port: int, clear_port: int) -> None:
        self._listening = listening
        self._ports = {True: tls_port, False: clear_port}
        """The inner ports, by whether they use TLS."""
        self._server: asyncio.AbstractServer | None = None
        self._silent: dict[asyncio.StreamWriter, None] = {}
        self._relays: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._tasks = Tasks()

    async def start(self) -> None:
        self._server = await asyncio.start_server(
            self._accept, sock=self._listening, limit=_CHUNK_BYTES
        )

    def stop_accepting(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            server.close()
        self._listening.close()

    async def close(self) -> None:
        """End all connections. Call this after gRPC has stopped, whose last bytes are passed on."""
        self.stop_accepting()
        if self._relays:
            await asyncio.wait(self._relays, timeout=_LAST_BYTES_S)
        for writer in self._relays.values():
            writer.transport.abort()
        await self._tasks.close()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            writer.transport.abort()
            return
        if len(self._silent) >= MAX_SILENT:
            oldest = next(iter(self._silent))
            del self._silent[oldest]
            oldest.transport.abort()
        self._silent[writer] = None
        relay = self._tasks.start(self._relay(reader, writer), "shared-port")
        self._relays[relay] = writer
        relay.add_done_callback(self._relays.pop)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            try:
                first = await asyncio.wait_for(reader.read(1), _FIRST_BYTE_S)
            finally:
                self._silent.pop(writer, None)
            if not first:
                return
            inner_reader, inner_writer = await asyncio.open_connection(
                INNER_HOST, self._ports[begins_tls(first)], limit=_CHUNK_BYTES
            )
            with contextlib.closing(inner_writer):
                inner_writer.write(first)
                await gather(_copy(reader, inner_writer), _copy(inner_reader, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy until one of the connections ends. Closing ``writer`` ends the other direction."""
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while (data := await reader.read(_CHUNK_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()
