"""Permits for large messages, at the stream port and the Kafka port."""

import asyncio
import random
import socket
from contextlib import ExitStack

import pytest

from quorumlog._base.runtime import intake as intake_module
from quorumlog._base.runtime.intake import LARGE_BYTES, PERMIT_S, Intake
from quorumlog._shared.net.framed_stream import length_prefix
from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog.types import MAX_MESSAGE_BYTES
from support.brokers import Brokers
from support.kafka_wire import batch_of, produce_request, session_of
from support.virtual_time import simulated
from support.waiting import until


@simulated
async def test_a_sender_that_stalls_delays_large_requests_for_a_moment_and_small_ones_not():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        await brokers.create("t")
        now_s = asyncio.get_running_loop().time
        await wire.node.intake.permit(1 << 30)
        lapse_s = now_s() + PERMIT_S
        await wire.call(produce_request("t", batch_of(b"small")))
        assert now_s() < lapse_s
        await wire.call(produce_request("t", batch_of(bytes(LARGE_BYTES))))
        assert now_s() >= lapse_s
        assert (brokers.end("t"), wire.node.intake._memory.held_bytes) == (2, 0)


async def receive_all(connection, way, received):
    def handler(message):
        received.append(message)
        return way == "pausing"

    if way == "receive":
        while (message := await connection.receive()) is not None:
            handler(message)
    while await connection.deliver(handler):
        await asyncio.sleep(0)


@pytest.mark.both_loops
@pytest.mark.parametrize("way", ["receive", "deliver", "pausing"])
async def test_connections_read_large_messages_only_with_a_permit(way, monkeypatch):
    monkeypatch.setattr(intake_module, "PERMIT_S", 3600.0)
    loop, intake, rng = asyncio.get_running_loop(), Intake(1), random.Random(1)
    sizes = [5, 4 * LARGE_BYTES, *rng.choices([0, 9000, LARGE_BYTES, 700_000], k=20), 900_000]
    messages = [rng.randbytes(size) for size in sizes]
    sent = b"".join(length_prefix(len(each)) + each for each in messages)
    permit, received = await intake.permit(1), {}
    async with asyncio.TaskGroup() as group:
        with ExitStack() as stack:
            for _ in range(4):
                own, other = socket.socketpair()
                stack.enter_context(other).setblocking(False)
                _, connection = await loop.connect_accepted_socket(
                    lambda: TcpConnection(MAX_MESSAGE_BYTES), own
                )
                stack.callback(connection.close)
                connection.intake, received[connection] = intake, []
                group.create_task(loop.sock_sendall(other, sent))
                group.create_task(receive_all(connection, way, received[connection]))
            await until(lambda: intake.waiting == 4)
            assert not any(each.transport.is_reading() for each in received)
            assert list(received.values()) == [messages[:1]] * 4
            permit.close()
            await until(lambda: list(received.values()) == [messages] * 4)
            await until(lambda: intake._memory.held_bytes == 0)
