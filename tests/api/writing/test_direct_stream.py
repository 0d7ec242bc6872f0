"""A produce stream on the stream port, where messages pass no task unless they have to wait."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from quorumlog._shared.net.framed_stream import PREFIX_BYTES, length_prefix
from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.types import MAX_MESSAGE_BYTES
from support.handler_calls import settle
from support.requests import produce


class Switched(TcpConnection):
    """Stands for a ``SwitchingStream`` that has moved to this connection."""

    def send_now(self, message):
        if not self.is_writable:
            return False
        self.write(message)
        return True


class Socket(asyncio.Transport):
    """The transport of the node's connection, which collects the ids of the responses."""

    def __init__(self):
        super().__init__()
        self.ids = []
        self.connection = Switched(MAX_MESSAGE_BYTES)
        self.connection.connection_made(self)

    def arrive(self, *messages):
        self.connection.data_received(b"".join(length_prefix(len(it)) + it for it in messages))

    def write(self, data):
        self.ids.append(pb.ProduceResponse.FromString(data[PREFIX_BYTES:]).request_id)

    def is_closing(self):
        return self.connection.is_closed

    def set_write_buffer_limits(self, high):
        pass

    def abort(self):
        pass


@asynccontextmanager
async def serving(cluster):
    socket = Socket()

    async def connect():
        return socket.connection

    method = cluster.nodes["a"].services.methods["/quorumlog.v1.Log/ProduceStream"]
    task = asyncio.create_task(method.stream_on(connect, LOCAL_CALLER))
    await settle()
    try:
        yield socket, task
    finally:
        task.cancel()
        await asyncio.wait([task])


def requests(ids):
    return [produce(b"a", request_id=each).SerializeToString() for each in ids]


async def test_a_request_is_submitted_at_once_and_answered_in_the_turn_after_its_commit(cluster):
    cluster.holds_acks = True
    async with serving(cluster) as (socket, _):
        socket.arrive(*requests([7]))
        assert len(cluster.submitted) == 1
        await settle()
        cluster.acknowledge()
        await asyncio.sleep(0)
        assert socket.ids == [7]


async def test_a_flood_of_requests_lets_other_tasks_run_and_keeps_its_order(cluster):
    async with serving(cluster) as (socket, _):
        for first in range(0, 200, 10):
            socket.arrive(*requests(range(first, first + 10)))
        assert 0 < len(cluster.submitted) <= 64
        await settle()
        assert socket.ids == list(range(200))


async def test_responses_wait_in_order_for_a_full_socket(cluster):
    async with serving(cluster) as (socket, _):
        socket.connection.pause_writing()
        for request in requests(range(3)):
            socket.arrive(request)
            await settle()
        socket.arrive(*requests([3]))
        assert socket.ids == []
        socket.connection.resume_writing()
        await settle()
        assert socket.ids == [0, 1, 2, 3]


async def test_a_malformed_message_ends_the_call_and_nothing_after_it_is_submitted(cluster):
    async with serving(cluster) as (socket, task):
        socket.arrive(b"\xff", *requests([1]))
        with pytest.raises(InvalidArgument):
            await task
        assert cluster.submitted == []
        assert not socket.connection.is_closed, "the status is sent first"


async def test_a_cancelled_call_neither_reads_nor_responds(cluster):
    cluster.holds_acks = True
    async with serving(cluster) as (socket, _):
        socket.arrive(*requests([1]))
    socket.arrive(*requests([2]))
    await settle()
    cluster.acknowledge()
    await settle()
    assert (len(cluster.submitted), socket.ids) == (1, [])
