"""The framed stream under the calls of a Unix socket. ``tcp_streams/`` tests it on TCP."""

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest

from quorumlog._shared.net.framed_stream import length_prefix
from quorumlog._shared.net.local_calls import MESSAGE, Frame, FrameDecoder, Link
from quorumlog.errors import ProtocolError

pytestmark = pytest.mark.both_loops


class Collector(Link):
    def __init__(self) -> None:
        super().__init__()
        self.frames = asyncio.Queue[Frame]()

    def arrived(self, kind: int, call: int, payload: bytes) -> None:
        self.frames.put_nowait((kind, call, payload))

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.ended.set()


Ends = tuple[Collector, socket.socket]


@pytest.fixture
async def ends() -> AsyncIterator[Ends]:
    own, other = socket.socketpair()
    _, link = await asyncio.get_running_loop().create_unix_connection(Collector, sock=own)
    with other:
        other.setblocking(False)
        yield link, other
    link.close()
    await link.ended.wait()


def fill(link: Link, size_bytes: int) -> int:
    """Send until the stream is not writable, and return the number of frames."""
    sent = 0
    while link.is_writable:
        link.send(MESSAGE, sent, bytes(size_bytes))
        sent += 1
        assert sent * size_bytes < 100_000_000
    return sent


async def test_a_frame_has_the_bytes_of_earlier_releases(ends: Ends) -> None:
    link, other = ends
    encoded = bytes.fromhex("0b000000 03 0700000000000000") + b"ab"
    link.send(MESSAGE, 7, b"ab")
    assert await asyncio.get_running_loop().sock_recv(other, 100) == encoded
    other.sendall(encoded)
    assert await link.frames.get() == (MESSAGE, 7, b"ab")


@pytest.mark.parametrize("length", [8, 1 << 31])
async def test_an_impossible_length_closes_the_connection(ends: Ends, length: int) -> None:
    link, other = ends
    other.sendall(length_prefix(length))
    await link.ended.wait()
    assert isinstance(link.failure, ProtocolError)


@pytest.mark.parametrize("size_bytes", [10_000, 100_000])
async def test_a_full_socket_stops_its_writers_until_it_is_read(
    ends: Ends, size_bytes: int
) -> None:
    link, other = ends
    sent = fill(link, size_bytes)
    waiting = asyncio.gather(link.drain(), link.drain())
    decoder, frames = FrameDecoder(), list[Frame]()
    while len(frames) < sent:
        frames += decoder.feed(await asyncio.get_running_loop().sock_recv(other, 1 << 20))
    await waiting
    assert frames == [(MESSAGE, call, bytes(size_bytes)) for call in range(sent)]


async def test_no_writer_waits_for_a_connection_that_has_ended(ends: Ends) -> None:
    link, other = ends
    fill(link, 100_000)
    other.close()
    await link.drain()
    link.send(MESSAGE, 0, bytes(100_000))
    assert (link.is_closed, link.is_writable) == (True, True)
