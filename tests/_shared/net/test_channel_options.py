"""The options of channels and servers have their effect. gRPC ignores those that it does not know.

``test_channels.py`` has the options for proxies and for pauses between attempts.
"""

import asyncio
import json
import socket
from contextlib import asynccontextmanager, closing
from queue import SimpleQueue

import grpc
import pytest

from examples.local_cluster import free_address
from quorumlog._shared.net.channels import (
    CLIENT_OPTIONS,
    MAX_PENDING_CALLS,
    PEER_OPTIONS,
    PROBE_OPTIONS,
    SERVER_OPTIONS,
    open_channel,
)
from quorumlog.types import MAX_MESSAGE_BYTES
from support.faults.proxy import FaultProxy
from support.grpc_servers import stop_server

NOTICED_WITHIN_S = 25
"""15 s, and a margin for a busy machine. Without the options, gRPC takes more than a minute."""


class Server:
    """Responds with the address of the caller, or with as many bytes as it asks for."""

    def __init__(self) -> None:
        self.address = ""
        self.refusals = 0
        self.has_ended = asyncio.Event()

    async def call(self, request, context):
        if request == b"refuse":
            self.refusals += 1
            await context.abort(grpc.StatusCode.UNAVAILABLE, "refused")
        return bytes(int(request)) if request.isdigit() else context.peer().encode()

    async def hold(self, request, context):
        try:
            await context.write(b"held")
            await asyncio.Event().wait()
        finally:
            self.has_ended.set()


@asynccontextmanager
async def serving(options=SERVER_OPTIONS):
    served, server = Server(), grpc.aio.server(options=options)
    handlers = {
        "Call": grpc.unary_unary_rpc_method_handler(served.call),
        "Hold": grpc.unary_stream_rpc_method_handler(served.hold),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t.T", handlers)])
    served.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        yield served
    finally:
        await stop_server(server)


async def call(channel, request=b""):
    return await channel.unary_unary("/t.T/Call")(request, timeout=60)


@asynccontextmanager
async def held_call(options, server_options=SERVER_OPTIONS):
    async with (
        serving(server_options) as server,
        FaultProxy(free_address(), server.address) as proxy,
        open_channel(proxy.listen, options) as channel,
    ):
        held = channel.unary_stream("/t.T/Hold")(b"", wait_for_ready=True)
        assert await held.read() == b"held"
        yield server, proxy, held


async def both_sides_end_a_silent_connection(options):
    async with held_call(options) as (server, proxy, held):
        proxy.stall(inbound=True, outbound=True)
        async with asyncio.timeout(NOTICED_WITHIN_S):
            assert await held.code() is grpc.StatusCode.UNAVAILABLE
            await server.has_ended.wait()


async def a_client_that_only_receives_keeps_sending_pings():
    without_pings = [each for each in SERVER_OPTIONS if each[0] != "grpc.keepalive_time_ms"]
    async with held_call(CLIENT_OPTIONS, without_pings) as (_, proxy, held):
        await asyncio.sleep(22)  # also more pings than a server tolerates by default
        assert not held.done()
        proxy.stall(inbound=True, outbound=True)
        await asyncio.wait_for(held.code(), NOTICED_WITHIN_S)


async def a_connection_survives_a_pause():
    async with held_call(CLIENT_OPTIONS) as (server, proxy, held):
        await asyncio.sleep(4)  # until shortly before a ping
        proxy.stall(inbound=True, outbound=True)
        await asyncio.sleep(7)
        proxy.heal()
        await asyncio.sleep(15)
        assert not held.done()
        assert not server.has_ended.is_set()


async def an_idle_channel_ends_a_silent_connection():
    async with (
        serving() as server,
        FaultProxy(free_address(), server.address) as proxy,
        open_channel(proxy.listen, CLIENT_OPTIONS) as channel,
    ):
        await channel.channel_ready()
        proxy.stall(inbound=True, outbound=True)
        changed = channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
        await asyncio.wait_for(changed, NOTICED_WITHIN_S)


async def a_server_ends_a_connection_without_a_handshake():
    async with serving() as server:
        reader, writer = await asyncio.open_connection(*server.address.split(":"))
        with closing(writer):
            await asyncio.wait_for(reader.read(), NOTICED_WITHIN_S)


async def an_attempt_to_connect_ends_before_the_default_of_20_s():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with open_channel(f"127.0.0.1:{silent.getsockname()[1]}") as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
                await asyncio.wait_for(call(channel), 8)


@pytest.mark.slow
async def test_silent_connections_end_and_paused_ones_do_not():
    """One test, because its parts only wait for the timers of gRPC."""
    async with asyncio.TaskGroup() as parts:
        for part in (
            *map(both_sides_end_a_silent_connection, (CLIENT_OPTIONS, PEER_OPTIONS)),
            a_client_that_only_receives_keeps_sending_pings(),
            a_connection_survives_a_pause(),
            an_idle_channel_ends_a_silent_connection(),
            a_server_ends_a_connection_without_a_handshake(),
            an_attempt_to_connect_ends_before_the_default_of_20_s(),
        ):
            parts.create_task(part)


async def test_messages_can_have_the_limit_and_no_more():
    async with serving() as server, open_channel(server.address) as channel:
        assert await call(channel, bytes(MAX_MESSAGE_BYTES))
        assert len(await call(channel, b"%d" % MAX_MESSAGE_BYTES)) == MAX_MESSAGE_BYTES
        for request in (bytes(MAX_MESSAGE_BYTES + 1), b"%d" % (MAX_MESSAGE_BYTES + 1)):
            with pytest.raises(grpc.aio.AioRpcError, match=r"Sent message larger than max"):
                await call(channel, request)


@pytest.mark.parametrize("options", [CLIENT_OPTIONS, PROBE_OPTIONS], ids=["client", "probe"])
async def test_two_channels_do_not_share_a_connection(options):
    async with (
        serving() as server,
        open_channel(server.address, options) as one,
        open_channel(server.address, options) as other,
    ):
        assert await call(one) != await call(other)


@pytest.mark.long
async def test_a_busy_server_ends_the_calls_beyond_its_limit():
    surplus = 200

    def flood(address):
        """Return the statuses of the first calls that end."""
        ended = SimpleQueue()
        # The project's channels are for asyncio, and this runs in a thread.
        with grpc.insecure_channel(address, PEER_OPTIONS) as channel:  # noqa: TID251
            method = channel.unary_unary("/t.T/Call")
            # The server may have asked gRPC for a few calls before it was blocked.
            for _ in range(MAX_PENDING_CALLS + 2 * surplus):
                method.future(b"", timeout=30).add_done_callback(ended.put)
            return {ended.get().code() for _ in range(surplus)}

    async with serving() as server:
        # This blocks the event loop, which therefore accepts no call.
        assert flood(server.address) == {grpc.StatusCode.CANCELLED}


async def test_a_second_server_cannot_share_the_port():
    async with serving() as server:
        with socket.socket() as second:
            second.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            with pytest.raises(OSError, match="in use"):
                second.bind(("127.0.0.1", int(server.address.split(":")[1])))


async def test_grpc_repeats_no_call_of_a_client_even_with_a_policy_for_that():
    policy = {
        "maxAttempts": 2,
        "initialBackoff": "0.001s",
        "maxBackoff": "0.001s",
        "backoffMultiplier": 1,
        "retryableStatusCodes": ["UNAVAILABLE"],
    }
    config = json.dumps({"methodConfig": [{"name": [{}], "retryPolicy": policy}]})
    options = (*CLIENT_OPTIONS, ("grpc.service_config", config))
    async with serving() as server, open_channel(server.address, options) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="refused"):
            await call(channel, b"refuse")
        assert server.refusals == 1
