"""Duplex streams of the client to a small gRPC server with a stream port."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import replace
from typing import Any

import grpc
import pytest
from structlog.testing import capture_logs

from quorumlog._shared.net import channels
from quorumlog._shared.net.framed_stream import length_prefix
from quorumlog._shared.net.tcp_streams import switching
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog.api.serving.grpc_handlers import abort
from quorumlog.client.grpc_transport import SWITCH_AFTER_RESPONSES, GrpcConnection
from quorumlog.errors import NotLeader, QuorumlogError, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import had_no_effect
from quorumlog.testing.ports import reserve_port, text_of
from quorumlog.types import MAX_MESSAGE_BYTES
from support.grpc_servers import duplex_handler
from support.waiting import until

pytestmark = pytest.mark.both_loops


class Echo:
    """A server, and a client of it. The topic of a request says what the server does."""

    def __init__(self, listener: StreamListener) -> None:
        self.listener = listener
        self.handlers = 0
        self.is_waiting = asyncio.Event()
        self.server = grpc.aio.server()
        handler = duplex_handler(self._serve, pb.ProduceRequest.FromString, bytes, listener)
        generic = grpc.method_handlers_generic_handler("test", {"Echo": handler})
        self.server.add_generic_rpc_handlers((generic,))
        self.client = GrpcConnection(f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}")

    async def _serve(self, requests: Any, context: Any) -> AsyncIterator[bytes]:
        self.handlers += 1
        try:
            async for request in requests:
                if request.topic == "refuse":
                    await abort(context, NotLeader(leader="other:7400"))
                if request.topic == "wait":
                    self.is_waiting.set()
                    await asyncio.Event().wait()
                response = pb.ProduceResponse(request_id=request.request_id).SerializeToString()
                yield b"\xff\xff" if request.topic == "garbage" else response
        finally:
            self.handlers -= 1

    async def stream(self) -> Any:
        """Return a stream that has begun to connect to the stream port."""
        stream = self.client.stream("/test/Echo", pb.ProduceResponse)
        for _ in range(SWITCH_AFTER_RESPONSES):
            await ask(stream)
        return stream

    async def switched(self) -> Any:
        stream = await self.stream()
        await switch(stream)
        return stream

    async def left_nothing(self) -> None:
        listener = self.listener
        await until(lambda: not (self.handlers or listener._connections or listener._offers))


async def ask(stream: Any, topic: str = "") -> None:
    await stream.send(pb.ProduceRequest(request_id=7, topic=topic))
    assert (await stream.receive()).request_id == 7


async def switch(stream: Any) -> None:
    async with asyncio.timeout(10):
        while not stream.messages.uses_tcp:
            await ask(stream)


@pytest.fixture
async def echo(listener: StreamListener) -> AsyncIterator[Echo]:
    echo = Echo(listener)
    await echo.server.start()
    yield echo
    await echo.client.close()
    await echo.left_nothing()
    await echo.server.stop(None)


async def test_requests_in_flight_keep_their_order_across_the_switch(echo: Echo) -> None:
    stream = await echo.stream()

    async def send() -> None:
        number = on_tcp = 0
        while on_tcp < 100:
            number += 1
            on_tcp += stream.messages.uses_tcp
            await stream.send(pb.ProduceRequest(request_id=number, topic="t" * (number % 3 << 15)))
        await stream.send(pb.ProduceRequest(request_id=0))

    sending, numbers = asyncio.create_task(send()), []
    while number := (await stream.receive()).request_id:
        numbers.append(number)
    await sending
    assert numbers == list(range(1, max(len(numbers), 100) + 1))


async def test_a_typed_status_after_the_switch_reaches_the_client(echo: Echo) -> None:
    stream = await echo.switched()
    with pytest.raises(NotLeader) as caught:
        await ask(stream, "refuse")
    assert caught.value.leader == "other:7400"
    with pytest.raises(NotLeader):
        await stream.receive()
    with pytest.raises(Unavailable):
        await stream.send(pb.ProduceRequest())


async def test_a_request_that_is_too_long_ends_the_stream(echo: Echo) -> None:
    stream = await echo.switched()
    with pytest.raises(QuorumlogError, match="gRPC status"):
        await ask(stream, "t" * MAX_MESSAGE_BYTES)
    await echo.left_nothing()


@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_lost_connection_is_unavailable(
    echo: Echo, monkeypatch: pytest.MonkeyPatch, is_busy: bool
) -> None:
    """An idle handler ends the call without an error, and a busy one does not end it."""
    stream = await echo.switched()
    if is_busy:
        monkeypatch.setattr(switching, "_STATUS_S", 0.01)
        await stream.send(pb.ProduceRequest(topic="wait"))
        await echo.is_waiting.wait()
    (connection,) = echo.listener._connections
    connection.close()
    with pytest.raises(Unavailable) as caught:
        await stream.receive()
    assert not had_no_effect(caught.value)
    stream.cancel()


@pytest.mark.parametrize("damage", ["response", "prefix"])
async def test_a_damaged_response_does_not_look_like_a_refusal(echo: Echo, damage: str) -> None:
    stream = await echo.switched()
    if damage == "prefix":
        (connection,) = echo.listener._connections
        connection.transport.write(length_prefix(MAX_MESSAGE_BYTES + 1))
    with pytest.raises(QuorumlogError) as caught:
        await ask(stream, "garbage" if damage == "response" else "wait")
    assert not had_no_effect(caught.value)


@pytest.mark.parametrize("how", ["cancel", "close"])
async def test_ending_a_stream_ends_its_pending_receive_and_its_handler(
    echo: Echo, how: str
) -> None:
    stream = await echo.switched()
    pending = asyncio.create_task(ask(stream, "wait"))
    await echo.is_waiting.wait()
    if how == "cancel":
        stream.cancel()
    else:
        await echo.client.close()
        assert stream.messages._connection.lost.done()
    with pytest.raises(Unavailable):
        await pending
    await echo.left_nothing()


async def test_a_connection_that_ends_before_the_switch_is_opened_again(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(switching, "_FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(switching, "_LONGEST_PAUSE_S", 0.01)
    stream = await echo.stream()
    await until(lambda: stream.messages._connection)
    first = stream.messages._connection
    (connection,) = echo.listener._connections
    connection.close()
    await first.lost
    await switch(stream)


async def test_a_connection_ends_with_the_tasks_of_its_event_loop(echo: Echo) -> None:
    """``asyncio.run`` cancels them if a program does not close its client."""
    stream = await echo.stream()
    await until(lambda: stream.messages._connection)
    await stream.messages._tasks.close()
    assert stream.messages._connection.is_closed


async def stays_on_grpc(echo: Echo) -> str:
    """Check that a stream works after an attempt to connect has failed. Returns the reason."""
    with capture_logs() as logs:
        stream = await echo.stream()
        await until(lambda: logs)
    await ask(stream)
    assert not stream.messages.uses_tcp
    assert logs[0]["event"] == "stream_port_unreachable"
    return str(logs[0]["error"])


async def test_a_stream_stays_on_grpc_beyond_the_limit_of_connections(echo: Echo) -> None:
    streams = [await echo.switched() for _ in range(2)]
    assert "accepts no further connection" in await stays_on_grpc(echo)
    await ask(streams[0])


async def test_the_port_is_not_blamed_if_the_call_ends_after_the_handshake_has_failed(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that ends a call refuses its ticket, and the refusal can arrive first."""
    refused, connect = asyncio.Event(), switching.connect

    async def connect_too_late(host: str, port: int, offer: Any, certificates: Any) -> Any:
        try:
            return await connect(host, port, replace(offer, ticket=b"withdrawn"), certificates)
        finally:
            refused.set()

    monkeypatch.setattr(switching, "connect", connect_too_late)
    monkeypatch.setattr(switching, "_FIRST_PAUSE_S", 60.0)
    with capture_logs() as logs:
        stream = await echo.stream()
        await refused.wait()
        with pytest.raises(NotLeader):
            await ask(stream, "refuse")
    assert "stream_port_unreachable" not in [each["event"] for each in logs]


async def test_a_stream_stays_on_grpc_if_the_port_is_unreachable(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    with reserve_port() as closed:
        route = text_of(closed.getsockname())
        monkeypatch.setitem(channels.routes, f"127.0.0.1:{echo.listener.port}", route)
        assert "Errno" in await stays_on_grpc(echo)


@pytest.mark.parametrize("banner", [b"", b"SSH-2.0-mock\r\n", length_prefix(16) + bytes(16)])
async def test_another_program_at_the_port_receives_no_byte(
    echo: Echo, monkeypatch: pytest.MonkeyPatch, banner: bytes
) -> None:
    received = asyncio.Queue[bytes]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(banner)
            received.put_nowait(await reader.read())

    if not banner:
        monkeypatch.setattr("quorumlog._shared.net.tcp_streams.handshake.HANDSHAKE_S", 0.05)
    with closing(await asyncio.start_server(serve, "127.0.0.1", 0)) as mock:
        route = text_of(mock.sockets[0].getsockname())
        monkeypatch.setitem(channels.routes, f"127.0.0.1:{echo.listener.port}", route)
        await stays_on_grpc(echo)
        assert await received.get() == b""
