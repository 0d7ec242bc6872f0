"""The stream port: where it listens, and which connections it keeps."""

import asyncio
import socket
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest

from quorumlog._shared.net.framed_stream import length_prefix
from quorumlog._shared.net.tcp_streams import handshake
from quorumlog._shared.net.tcp_streams import listener as listener_module
from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog._shared.net.tcp_streams.handshake import TOKEN_BYTES, Offer
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tcp_streams.switching import SwitchingStream
from quorumlog.errors import AddressInUse, ProtocolError
from support.waiting import until

pytestmark = pytest.mark.both_loops

HOST = "127.0.0.1"


def offer_of(listener: StreamListener, stack: ExitStack, *, is_node: bool = False) -> Offer:
    """Return an offer that is valid until ``stack`` closes."""
    call = asyncio.Queue[bytes]()
    stream = stack.enter_context(closing(SwitchingStream(call.get, call.put, is_caller=False)))
    offer = Offer.decode(stack.enter_context(listener.offering(stream, is_node=is_node)))
    assert offer is not None
    return offer


async def connect(offer: Offer, stack: ExitStack, host: str = HOST) -> TcpConnection:
    return stack.enter_context(closing(await handshake.connect(host, offer.port, offer)))


async def bytes_until_closed(listener: StreamListener, sent: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(HOST, listener.port)
    received = b""
    with closing(writer), suppress(ConnectionError):
        writer.write(sent)
        while data := await reader.read(100):
            received += data
    return received


def has_ipv6() -> bool:
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="loopback has no IPv6 address")


@pytest.mark.parametrize(
    ("listen", "host"),
    [
        ("localhost:0", "localhost"),
        ("0.0.0.0:0", HOST),
        pytest.param("[::1]:0", "::1", marks=needs_ipv6),
        pytest.param("[::]:0", HOST, marks=needs_ipv6),
    ],
)
async def test_the_port_is_on_the_host_of_the_grpc_endpoint(listen: str, host: str) -> None:
    listener = StreamListener(1)
    await listener.start(listen, "a:7400", None)
    with ExitStack() as stack:
        assert not (await connect(offer_of(listener, stack), stack, host)).is_closed
    await listener.close()


@pytest.mark.parametrize(("advertised", "port"), [("a:7400", 0), ("a:17400", None)])
async def test_there_is_no_port_if_it_is_disabled_or_the_grpc_port_is_mapped(
    advertised: str, port: int | None
) -> None:
    listener = StreamListener(1)
    await listener.start(f"{HOST}:7400", advertised, port)
    call = asyncio.Queue[bytes]()
    with listener.offering(SwitchingStream(call.get, call.put, is_caller=False)) as offer:
        assert (listener.port, offer) == (0, "")


async def test_a_port_that_is_taken_is_an_error(listener: StreamListener) -> None:
    with pytest.raises(AddressInUse, match=f"{listener.port} .* another process .* stream_port"):
        await StreamListener().start(f"{HOST}:7400", f"{HOST}:7400", listener.port)


async def test_a_wrong_or_expired_ticket_is_refused(listener: StreamListener) -> None:
    with ExitStack() as stack:
        offer = offer_of(listener, stack)
        with pytest.raises(ProtocolError, match="accepts no further"):
            await connect(replace(offer, ticket=bytes(TOKEN_BYTES)), stack)
    with pytest.raises(ProtocolError, match="accepts no further"):
        await connect(offer, stack)


@pytest.mark.parametrize("sent", [length_prefix(TOKEN_BYTES + 1), length_prefix(0), b"GET / HTTP"])
async def test_a_connection_that_sends_no_ticket_is_closed_at_once(
    listener: StreamListener, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(listener_module, "HANDSHAKE_S", 1e6)
    assert handshake.ACCEPTED not in await bytes_until_closed(listener, sent)
    await until(lambda: not listener._connections)


@pytest.mark.parametrize("sent", [b"", length_prefix(TOKEN_BYTES) + b"half"])
async def test_a_silent_connection_is_closed(
    listener: StreamListener, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(listener_module, "HANDSHAKE_S", 0.01)
    assert handshake.ACCEPTED not in await bytes_until_closed(listener, sent)


async def test_the_number_of_handshakes_is_limited(
    listener: StreamListener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener_module, "MAX_HANDSHAKES", 1)
    reader, writer = await asyncio.open_connection(HOST, listener.port)
    with closing(writer):
        assert await reader.read(1)
        assert await bytes_until_closed(listener, b"") == b""
    await until(lambda: not listener._connections)
    with ExitStack() as stack:
        await connect(offer_of(listener, stack), stack)


async def test_beyond_the_limit_only_nodes_get_a_connection(listener: StreamListener) -> None:
    with ExitStack() as stack:
        for _ in range(2):
            await connect(offer_of(listener, stack), stack)
        with pytest.raises(ProtocolError, match="accepts no further"):
            await connect(offer_of(listener, stack), stack)
        await connect(offer_of(listener, stack, is_node=True), stack)
    await until(lambda: not listener._connections)
    with ExitStack() as stack:
        await connect(offer_of(listener, stack), stack)


async def test_closing_ends_all_connections_and_frees_the_port(listener: StreamListener) -> None:
    port = listener.port
    reader, writer = await asyncio.open_connection(HOST, port)
    with ExitStack() as stack, closing(writer):
        connection = await connect(offer_of(listener, stack), stack)
        await listener.close()
        assert await connection.receive() is None
        assert len(await reader.read()) == len(length_prefix(0)) + TOKEN_BYTES
    await listener.start(f"{HOST}:7400", f"{HOST}:7400", port)
    assert listener.port == port
