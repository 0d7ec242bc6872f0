"""One message each way over a TCP stream, within a deadline."""

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from enum import Enum
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.discovery.sockets import routes
from quorumlog.discovery.wire.codec import encode_message, encode_push_pull
from quorumlog.discovery.wire.envelope import Envelope, EnvelopeDecoder
from quorumlog.discovery.wire.messages import Ack, Address, Ping, PushPull, RemoteError
from quorumlog.discovery.wire.messages import StreamMessage as Message
from quorumlog.errors import ProtocolError

_CHUNK_BYTES: Final = 64 * 1024
_CLOSE_TIMEOUT_S: Final = 1.0


class _Incomplete(Enum):
    """Returned when all received data is decoded, and the message is not complete."""

    TOKEN = 0


_INCOMPLETE: Final = _Incomplete.TOKEN


async def push_pull(
    address: Address,
    state: PushPull,
    timeout_s: float,
    envelope: Envelope,
    decode_lock: asyncio.Lock | None = None,
) -> PushPull:
    """Send ``state`` to the member at ``address``, and return the state of that member.

    Raises ``OSError`` if the member cannot be reached in time, including ``TimeoutError``, and
    ``ProtocolError`` for any other answer. For ``decode_lock``, see ``read_message``.
    """
    answer = await _request(address, encode_push_pull(state), timeout_s, envelope, decode_lock)
    if isinstance(answer, PushPull):
        return answer
    reason = answer.text if isinstance(answer, RemoteError) else type(answer).__name__
    raise ProtocolError(f"{address[0]}:{address[1]} answered a push/pull with: {reason}")


async def ping(
    address: Address,
    message: Ping,
    timeout_s: float,
    envelope: Envelope,
    decode_lock: asyncio.Lock | None = None,
) -> Ack:
    """Ping a member over TCP. Raises the same errors as ``push_pull``."""
    answer = await _request(address, encode_message(message), timeout_s, envelope, decode_lock)
    if isinstance(answer, Ack):
        return answer
    raise ProtocolError(f"{address[0]}:{address[1]} answered a ping with {type(answer).__name__}")


async def read_message(
    reader: asyncio.StreamReader, decoder: EnvelopeDecoder, decode_lock: asyncio.Lock | None = None
) -> Message:
    """Read the one message of a stream.

    Raises ``ProtocolError``, or ``OSError`` if the stream ends early. A long message is decoded in
    steps, between which the event loop runs other tasks. Streams with the same ``decode_lock`` make
    only one step in each turn of the loop, all together.
    """
    decode_lock = decode_lock or asyncio.Lock()
    while True:
        with transport_errors():
            data = await reader.read(_CHUNK_BYTES)
        if not data:
            raise ConnectionError("a gossip stream ended within a message")
        steps = decoder.steps(data)
        while True:
            async with decode_lock:
                message = next(steps, _INCOMPLETE)
                if isinstance(message, _Incomplete):
                    break
                if message is not None:
                    return message
                await defer(Work.MAINTENANCE)


async def write_message(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Write ``data``. Raises ``OSError``.

    Returns when most of it is in the buffers of the system.
    """
    with transport_errors():
        writer.write(data)
        await writer.drain()


async def close_writer(writer: asyncio.StreamWriter) -> None:
    """Close the stream after all data is sent. If the peer does not read it, drop the data."""
    try:
        with transport_errors():
            writer.close()
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                await writer.wait_closed()
    except OSError:
        """The stream is closed, or is aborted below."""
    finally:
        writer.transport.abort()


async def open_stream(
    connection: socket.socket,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Wrap a connected socket. If it raises ``OSError``, the socket is closed."""
    try:
        with transport_errors():
            return await asyncio.open_connection(sock=connection)
    except BaseException:
        connection.close()
        raise


@contextlib.contextmanager
def transport_errors() -> Iterator[None]:
    """Turn the errors of different event loops into ``OSError``.

    When the peer resets a connection, its transport closes while it is in use. asyncio's own loop
    then ignores writes or raises ``OSError``, and uvloop raises ``RuntimeError`` or
    ``AttributeError``.
    """
    try:
        yield
    except (RuntimeError, AttributeError, ValueError) as error:
        raise ConnectionResetError(f"the stream is closed: {error}") from error


async def _request(
    address: Address,
    request: bytes,
    timeout_s: float,
    envelope: Envelope,
    decode_lock: asyncio.Lock | None,
) -> Message:
    async with asyncio.timeout(timeout_s):
        with transport_errors():
            reader, writer = await asyncio.open_connection(*routes.get(address, address))
        try:
            await write_message(writer, envelope.wrap_message(request, dialled=True))
            return await read_message(reader, envelope.message_decoder(dialled=True), decode_lock)
        finally:
            await close_writer(writer)
