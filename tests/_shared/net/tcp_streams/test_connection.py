"""A connection whose other end is a plain socket of the test."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator

import pytest

from quorumlog._shared.net.framed_stream import MessageDecoder, length_prefix
from quorumlog._shared.net.tcp_streams.connection import MAX_UNREAD_BYTES, TcpConnection
from quorumlog.errors import ProtocolError
from support.waiting import until

pytestmark = pytest.mark.both_loops

LIMIT_BYTES = 100_000
Ends = tuple[TcpConnection, socket.socket]


@pytest.fixture
async def ends() -> AsyncIterator[Ends]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: TcpConnection(LIMIT_BYTES), *listening.getsockname()
        )
        other, _ = listening.accept()
    with other:
        other.setblocking(False)
        yield connection, other
    connection.close()
    await connection.lost


def framed(*messages: bytes) -> bytes:
    return b"".join(length_prefix(len(each)) + each for each in messages)


async def test_complete_messages_are_received_before_the_end(ends: Ends) -> None:
    connection, other = ends
    other.sendall(framed(b"", b"one", b"incomplete")[:-1])
    other.close()
    await connection.lost
    assert [await connection.receive() for _ in range(4)] == [b"", b"one", None, None]


async def test_a_message_that_is_too_long_ends_the_connection_at_its_prefix(ends: Ends) -> None:
    connection, other = ends
    other.sendall(length_prefix(LIMIT_BYTES + 1))
    with pytest.raises(ProtocolError, match="at most 100000 bytes"):
        await connection.receive()
    await connection.lost


async def test_an_error_of_the_handler_ends_the_connection(ends: Ends) -> None:
    connection, other = ends
    seen = []

    def handler(message: bytes) -> None:
        seen.append(message)
        raise KeyError(message)

    other.sendall(framed(b"one", b"two"))
    with pytest.raises(KeyError):
        await connection.deliver(handler)
    assert seen == [b"one"]


async def test_messages_wait_in_order_while_the_handler_pauses(ends: Ends) -> None:
    connection, other = ends
    seen = []

    def handler(message: bytes) -> bool:
        seen.append(message)
        return message == b"pause"

    other.sendall(framed(b"one", b"pause", b"two", b"pause", b"three"))
    assert await connection.deliver(handler)
    other.sendall(framed(b"four"))
    other.close()
    await connection.lost
    assert seen == [b"one", b"pause"]
    assert await connection.deliver(handler)
    assert seen[2:] == [b"two", b"pause"]
    assert not await connection.deliver(handler)
    assert seen[4:] == [b"three", b"four"]


@pytest.mark.parametrize("size_bytes", [10, LIMIT_BYTES])
@pytest.mark.parametrize("was_read", [False, True])
async def test_sending_after_a_reset_raises_no_error_and_logs_nothing(
    ends: Ends, size_bytes: int, was_read: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The transport fails, in a write or in a read, one turn before it reports this. Meanwhile the
    message of another node can make Raft send."""
    connection, other = ends
    loop = asyncio.get_running_loop()
    errors = asyncio.Queue[Exception | None]()

    def send() -> None:
        loop.remove_reader(receiver)
        try:
            for _ in range(10):
                connection.write(bytes(size_bytes))
        except Exception as error:
            errors.put_nowait(error)
        errors.put_nowait(None)

    sender, receiver = socket.socketpair()
    with sender, receiver:
        loop.add_reader(receiver, send)
        await asyncio.sleep(0.001)  # the event loop begins to poll both sockets
        other.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        other.close()
        if was_read:
            sender.send(b"x")
        else:
            send()
        assert await errors.get() is None
    assert await connection.receive() is None
    assert not caplog.records


@pytest.mark.parametrize("size_bytes", [10_000, LIMIT_BYTES])
async def test_a_sender_waits_for_a_receiver_that_does_not_read(
    ends: Ends, size_bytes: int
) -> None:
    connection, other = ends
    sent = 0
    while connection.is_writable:
        connection.write(bytes(size_bytes))
        sent += 1
        assert sent * size_bytes < 100_000_000
    last = asyncio.ensure_future(connection.send(b"last"))
    decoder, messages = MessageDecoder(LIMIT_BYTES), list[bytes]()
    while len(messages) <= sent:
        messages += decoder.feed(await asyncio.get_running_loop().sock_recv(other, 1 << 20))
    await last
    assert messages == [bytes(size_bytes)] * sent + [b"last"]


async def test_a_connection_stops_reading_until_its_messages_are_taken(ends: Ends) -> None:
    connection, other = ends
    messages = [bytes([number]) * LIMIT_BYTES for number in range(60)]
    sending = asyncio.ensure_future(
        asyncio.get_running_loop().sock_sendall(other, framed(*messages))
    )
    await until(lambda: not connection.transport.is_reading())
    assert connection._unread_bytes < 2 * MAX_UNREAD_BYTES
    assert [await connection.receive() for _ in messages] == messages
    await sending
