"""The connection of a call with TLS to the stream port."""

import asyncio
import os
from contextlib import ExitStack, closing

import pytest

from quorumlog._shared.net.framed_stream import length_prefix
from quorumlog._shared.net.tcp_streams import handshake
from quorumlog._shared.net.tcp_streams.handshake import Offer
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tcp_streams.switching import SWITCH, SwitchingStream
from quorumlog._shared.net.tls.certificates import Certificates, NodeCertificates
from quorumlog.errors import ProtocolError
from support.certificates import EXPIRED, trusting

pytestmark = pytest.mark.both_loops

HOST = "127.0.0.1"


class Port:
    def __init__(self, listener: StreamListener, stack: ExitStack) -> None:
        self._listener = listener
        self._stack = stack

    def offer(self, *, needs_tls: bool = True) -> tuple[Offer, SwitchingStream]:
        """The stream reads from the connection."""
        call = asyncio.Queue[bytes]()
        call.put_nowait(SWITCH)
        stream = SwitchingStream(call.get, asyncio.Queue().put, is_caller=False)
        self._stack.callback(stream.close)
        offering = self._listener.offering(stream, needs_tls=needs_tls)
        return Offer.decode(self._stack.enter_context(offering)), stream

    async def connect(self, offer: Offer, tls, port: int = 0):
        certificates = tls and Certificates(tls)
        connection = await handshake.connect(HOST, port or offer.port, offer, certificates)
        return self._stack.enter_context(closing(connection))


@pytest.fixture
async def port(ours):
    listener = StreamListener(2, NodeCertificates(ours.node, "prefer"))
    await listener.start(f"{HOST}:0", f"{HOST}:7400", None)
    with ExitStack() as stack:
        yield Port(listener, stack)
    await listener.close()


async def test_neither_ticket_nor_messages_are_sent_in_clear_text(port, ours):
    offer, stream = port.offer()
    seen, has_ended = bytearray(), asyncio.Event()

    async def copy(reader, writer):
        with closing(writer):
            while data := await reader.read(65536):
                seen.extend(data)
                writer.write(data)

    async def relay(reader, writer):
        inner_reader, inner_writer = await asyncio.open_connection(HOST, offer.port)
        copies = copy(reader, inner_writer), copy(inner_reader, writer)
        await asyncio.gather(*copies, return_exceptions=True)
        has_ended.set()

    with closing(await asyncio.start_server(relay, HOST, 0)) as server:
        connection = await port.connect(offer, ours.client, server.sockets[0].getsockname()[1])
        await connection.send(b"the request")
        assert await stream.receive() == b"the request"
        await stream.send(b"the response")
        assert await connection.receive() == b"the response"
        connection.close()
        await has_ended.wait()
    assert offer.greeting in seen
    assert not any(secret in seen for secret in (offer.ticket, b"the request", b"the response"))


async def test_messages_of_any_size_arrive_whole_and_in_order(port, ours):
    offer, stream = port.offer()
    connection = await port.connect(offer, ours.client)
    messages = [os.urandom(size) for size in (0, 1, 16_380, 16_381, 3 << 20, 5, 3 << 20, 70_000)]

    async def send():
        for message in messages:
            await connection.send(message)

    sending = asyncio.create_task(send())
    assert [await stream.receive() for _ in messages] == messages
    await sending


async def test_clear_text_is_accepted_only_for_a_call_in_clear_text(port):
    with pytest.raises(ProtocolError, match="accepts no further connection"):
        await port.connect(port.offer(needs_tls=True)[0], None)
    assert not (await port.connect(port.offer(needs_tls=False)[0], None)).uses_tls


async def test_both_sides_verify_the_certificate_of_the_other(port, ours, foreign):
    for tls, cause in [
        (trusting(ours.client, foreign.client), "CERTIFICATE_VERIFY_FAILED"),
        (trusting(foreign.client, ours.client), "UNKNOWN_CA|no further connection"),
        (ours.issue("old", lifetime=EXPIRED), "CERTIFICATE_EXPIRED|no further connection"),
    ]:
        with pytest.raises(ProtocolError, match=cause):
            await port.connect(port.offer()[0], tls)


@pytest.mark.parametrize("more", [length_prefix(8) + b"accepted", b"\x08"])
async def test_clear_text_after_the_greeting_is_not_taken_for_a_message(port, ours, more):
    offer, _ = port.offer()

    def greet(reader, writer):
        with closing(writer):
            writer.write(length_prefix(len(offer.greeting)) + offer.greeting + more)

    with (
        closing(await asyncio.start_server(greet, HOST, 0)) as server,
        pytest.raises(ProtocolError, match="clear text instead of waiting for TLS"),
    ):
        await port.connect(offer, ours.client, server.sockets[0].getsockname()[1])
