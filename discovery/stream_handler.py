"""Push/pulls and pings over TCP, both outgoing and incoming."""

import asyncio
import socket
from collections.abc import Callable, Coroutine

from quorumlog._base.runtime.logger import get_logger
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.core.gossip_core import GossipCore
from quorumlog.discovery.rejections import Rejections
from quorumlog.discovery.streams import (
    close_writer,
    open_stream,
    ping,
    push_pull,
    read_message,
    write_message,
)
from quorumlog.discovery.wire.codec import encode_message, encode_push_pull
from quorumlog.discovery.wire.envelope import Envelope
from quorumlog.discovery.wire.messages import Address, Ping, PushPull
from quorumlog.errors import InvariantViolation, ProtocolError

_log = get_logger(__name__)


class StreamHandler:
    """Handles the TCP streams of one member.

    ``spawn`` starts a task that the owner ends. ``changed`` is called after each input to the core.
    An error in a stream ends only this stream.
    """

    def __init__(
        self,
        core: GossipCore,
        envelope: Envelope,
        *,
        config: GossipConfig,
        rejections: Rejections,
        spawn: Callable[[Coroutine[object, object, None]], asyncio.Task[None]],
        changed: Callable[[], None],
    ) -> None:
        self._core = core
        self._envelope = envelope
        self._config = config
        self._rejections = rejections
        self._spawn = spawn
        self._changed = changed
        self._loop = asyncio.get_running_loop()
        self._open_streams = 0
        self._decode_lock = asyncio.Lock()

    def accept(self, connection: socket.socket, peer: Address) -> None:
        """Answer an incoming stream. If there are ``max_streams`` already, close it."""
        if self._open_streams >= self._config.max_streams:
            connection.close()
            return

        def done(_: object) -> None:
            self._open_streams -= 1
            connection.close()

        self._open_streams += 1
        self._spawn(self._serve(connection, peer)).add_done_callback(done)

    def start_push_pull(self, address: Address) -> None:
        self._spawn(self._push_pull_and_log(address))

    def start_ping(self, address: Address, message: Ping, timeout_s: float) -> None:
        self._spawn(self._ping(address, message, timeout_s))

    async def join(self, address: Address) -> None:
        """Push/pull with a seed. Raises ``OSError`` or ``ProtocolError``."""
        await self._push_pull(address, join=True)

    async def _serve(self, connection: socket.socket, peer: Address) -> None:
        try:
            reader, writer = await open_stream(connection)
            try:
                await self._answer_stream(reader, writer)
            finally:
                await close_writer(writer)
        except InvariantViolation:
            raise
        except Exception as error:
            self._rejections.count(peer, error, self._loop.time())

    async def _answer_stream(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Merge a received state before answering, so that the answer contains refutations."""
        async with asyncio.timeout(self._config.stream_timeout_s):
            decoder = self._envelope.message_decoder(dialled=False)
            answer = self._answer(await read_message(reader, decoder, self._decode_lock))
            if answer is not None:
                await write_message(writer, self._envelope.wrap_message(answer, dialled=False))

    def _answer(self, message: object) -> bytes | None:
        if isinstance(message, PushPull):
            self._core.receive_push_pull(message, self._loop.time())
            self._changed()
            return encode_push_pull(self._core.local_state(join=False))
        if isinstance(message, Ping):
            ack = self._core.answer_ping(message)
            return None if ack is None else encode_message(ack)
        return None

    async def _push_pull_and_log(self, address: Address) -> None:
        try:
            await self._push_pull(address, join=False)
        except (OSError, ProtocolError) as error:
            _log.debug("exchange_failed", address=address, error=str(error))

    async def _push_pull(self, address: Address, *, join: bool) -> None:
        state = self._core.local_state(join=join)
        timeout_s = self._config.stream_timeout_s
        answer = await push_pull(address, state, timeout_s, self._envelope, self._decode_lock)
        self._core.receive_push_pull(answer, self._loop.time())
        self._changed()

    async def _ping(self, address: Address, message: Ping, timeout_s: float) -> None:
        try:
            ack = await ping(address, message, timeout_s, self._envelope, self._decode_lock)
        except (OSError, ProtocolError) as error:
            _log.debug("stream_ping_failed", address=address, error=str(error))
            return
        self._core.receive_stream_ack(ack, self._loop.time())
        self._changed()
