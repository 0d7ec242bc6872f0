"""The Kafka port: accepts connections, with TLS if the node has it.

A node with ``--kafka`` creates one :class:`Listener`. That runs a ``Session`` for each connection,
which reads the requests. This module knows only sockets and TLS, and logs why connections were
ended.
"""

import asyncio
import socket
import ssl
import struct
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.errors import QuorumlogError
from quorumlog.server.access.callers import credentials_of_http
from quorumlog.server.kafka.call import KafkaNode
from quorumlog.server.kafka.cluster import CannotVouch
from quorumlog.server.kafka.session import ADMISSION_S, Session
from quorumlog.server.kafka.stream import READ_BYTES, MeteredReads, Stream

STOP_S: Final = 3.0
"""When the node stops, its connections have this time to send the responses that they owe."""

_RETRY_S: Final = 0.5
"""After an error of ``accept``, usually because the process has no free file descriptor."""
_LOG_INTERVAL_S: Final = 10.0
_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte that a client of TLS sends."""
_LINGER_FOR_NO_TIME: Final = struct.pack("ii", 1, 0)
"""With this value of ``SO_LINGER``, closing a socket resets the connection."""

_log = get_logger(__name__)


class Listener:
    """The server of the Kafka port. It serves from its creation until :meth:`close`.

    Clients beyond ``max_connections`` wait in the queue of the listening socket.
    """

    def __init__(
        self,
        node: KafkaNode,
        listening: socket.socket,
        max_connections: int,
        context: ssl.SSLContext | None,
        uses_tokens: bool,
        accepts_clear_text: bool = False,
    ) -> None:
        """The caller closes ``listening`` afterwards. With ``uses_tokens``, certificates of clients
        are neither needed nor give a principal. With ``accepts_clear_text``, TLS is optional."""
        self._node = node
        self._listening = listening
        self._free = asyncio.Semaphore(max_connections)
        self._context = context
        self._uses_tokens = uses_tokens
        self._accepts_clear_text = accepts_clear_text
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._warnings = RateLimit(_LOG_INTERVAL_S)
        self._accepting, self._serving = Tasks(), Tasks()
        self._sessions: dict[Session, asyncio.Future[None]] = {}
        """Each with a future that is done when its connection is closed."""
        listening.setblocking(False)
        self._accepting.start(self._accept(), "kafka-accept")

    async def close(self) -> None:
        # First, so that the task of each connection has begun, and closes its socket.
        await self._accepting.close()
        for session in self._sessions:
            session.stop()
        if self._sessions:
            await asyncio.wait(self._sessions.values(), timeout=STOP_S)
        await self._serving.close()
        await self._node.groups.close()

    async def _accept(self) -> None:
        while True:
            if self._free.locked():
                self._warn("", "all connections are in use: raise the limit of open files")
            await self._free.acquire()
            try:
                accepted, remote = await self._loop.sock_accept(self._listening)
            except OSError:
                self._free.release()
                await asyncio.sleep(_RETRY_S)
            else:
                self._serving.start(self._serve(accepted, *remote[:2]), "kafka-connection")

    async def _serve(self, accepted: socket.socket, origin: str, port: int) -> None:
        stream = Stream(self._node.request_memory.unread)
        try:
            await self._run_session(accepted, stream, origin, port)
        except* (QuorumlogError, ssl.SSLError) as errors:
            self._warn(origin, error_text(errors.exceptions[0]))
        except* (OSError, EOFError):
            pass  # the client has gone, or has been silent for too long
        except* Exception as errors:  # a bug of a handler must not affect the node
            _log.error("kafka_request_failed", exc_info=errors.exceptions[0])
        finally:
            stream.close()
            self._free.release()

    async def _run_session(
        self, accepted: socket.socket, stream: Stream, origin: str, port: int
    ) -> None:
        """Set up one connection, with TLS if it applies, and serve its requests until it ends."""
        unread = self._node.request_memory.unread
        try:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            context = self._context
            if context and self._accepts_clear_text and not await self._begins_tls(accepted):
                context = None
            # With TLS, uvloop returns another protocol than this one.
            transport, _ = await self._loop.connect_accepted_socket(
                lambda: stream if context else MeteredReads(stream, unread, self._buffer),
                accepted,
                ssl=context,
                ssl_handshake_timeout=ADMISSION_S if context else None,
            )
        except BaseException:
            accepted.close()
            raise
        certificate = None if self._uses_tokens else transport.get_extra_info("peercert")
        requires_tls = bool(context) and not self._accepts_clear_text
        # Where TLS is required, a client without a certificate gets in only by a token, and tokens
        # are checked only while permissions are on.
        needs_permissions = requires_tls and not (certificate or self._uses_tokens)
        credentials = credentials_of_http("", certificate, origin)
        session = Session(self._node, credentials, stream, needs_permissions, port)
        self._sessions[session] = self._loop.create_future()
        if self._accepting.was_closed:  # during the handshake of TLS
            session.stop()
        try:
            await session.run()
        except Exception as error:
            # With CannotVouch, this node may know less about the cluster than others. It ends the
            # connection, so that the client asks another node. A reset may discard responses that
            # the client has not read.
            if isinstance(error, CannotVouch) and not stream.has_written:
                _reset_at_close(transport)
            await stream.shut_down()
            raise
        else:
            await stream.shut_down()
        finally:
            self._sessions.pop(session).set_result(None)
            # The transport may send the last response only at the end of this turn.
            self._loop.call_soon(transport.abort)

    async def _begins_tls(self, accepted: socket.socket) -> bool:
        """Whether the client's first byte is that of TLS. No request is so large that its size
        begins with that byte."""
        readable = asyncio.Event()
        self._loop.add_reader(accepted.fileno(), readable.set)
        try:
            async with asyncio.timeout(ADMISSION_S):
                await readable.wait()
        finally:
            self._loop.remove_reader(accepted.fileno())
        return accepted.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE

    def _warn(self, origin: str, cause: str) -> None:
        if self._warnings.allows(self._loop.time()):
            _log.warning(
                "kafka_connection_refused",
                address=origin,
                error=cause,
                not_logged=self._warnings.take_suppressed(),
            )


def _reset_at_close(transport: asyncio.BaseTransport) -> None:
    """Make the close of a connection a reset. After an orderly end of its first connection, KafkaJS
    would ask the same node again."""
    connection = transport.get_extra_info("socket")
    if connection is not None:
        with suppress(OSError):  # the client has closed it already
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_FOR_NO_TIME)
