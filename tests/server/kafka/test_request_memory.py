"""The requests that wait in the connections of a node stay within its memory."""

import asyncio
import socket
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import pytest

from quorumlog._base.runtime.budgets import MIN_TOTAL_BYTES, Account, Budgets
from quorumlog._base.runtime.intake import PERMIT_S
from quorumlog.errors import DiskFull, NotLeader, Overloaded
from quorumlog.server.access.callers import Credentials
from quorumlog.server.kafka.request_memory import HEAD_BYTES, read_head
from quorumlog.server.kafka.requests.produce import ROOM_WAIT_S
from quorumlog.server.kafka.session import Session
from quorumlog.server.kafka.stream import READ_BYTES, MeteredReads, Stream
from quorumlog.server.kafka.wire.codes import Code
from support.brokers import Brokers
from support.full_nodes import without_room
from support.kafka_wire import (
    MemoryTransport,
    Wire,
    batch_of,
    frame_of,
    produce_request,
    schema,
    session_of,
)
from support.virtual_time import simulated
from support.waiting import until

BUDGET = MIN_TOTAL_BYTES // 16
LARGE = produce_request("t", batch_of(bytes(900_000)))


class Port(Brokers):
    """One node with the topics ``t`` and ``other``, whose connections share its Kafka port."""

    budgets = Budgets(MIN_TOTAL_BYTES)

    def __init__(self):
        super().__init__("a")

    def connect(self, sent=b""):
        """A connection whose client sends ``sent`` as far as the node reads it."""
        responses = asyncio.StreamReader()
        transport = MemoryTransport(responses.feed_data)
        wire = Wire(transport.stream.data_received, responses)
        wire.session, wire.failure = Session(self.node, Credentials(), transport.stream), None
        rest = memoryview(sent)

        def send():
            nonlocal rest
            transport.is_paused = False
            while rest and not transport.is_paused:
                wire.write(bytes(rest[:16_384]))
                rest = rest[16_384:]

        async def serve():
            try:
                await wire.session.run()
            except Exception as error:
                wire.failure = error
            responses.feed_eof()

        transport.resume_reading = lambda: asyncio.get_running_loop().call_soon(send)
        transport.resume_reading()
        self.serving.append(asyncio.create_task(serve()))
        return wire

    @property
    def replica(self):
        return self.nodes["a"].host.replicas[self.group("t")]


@asynccontextmanager
async def port():
    async with Port() as port, session_of(port) as first:
        await port.create("t")
        await port.create("other")
        port.node, port.serving = first.node, []
        try:
            yield port
        finally:
            for task in port.serving:
                task.cancel()
            await asyncio.wait(port.serving)
        memory = port.node.request_memory
        assert (memory.used_bytes, memory.waiting) == (0, 0)


@asynccontextmanager
async def full_disk(port):
    port.replica.persister.full = DiskFull("no space")
    yield
    port.replica.persister.full = None


@asynccontextmanager
async def new_leader(port):
    def refuse(*_, **__):
        raise NotLeader

    port.replica.propose = refuse
    yield
    del port.replica.propose


@asynccontextmanager
async def quota(port):
    async def set_rate(bytes_s):
        limits = [{"name": "write_bytes_s", "value": bytes_s}]
        await port.propose(set_quota={"subject": "prefix:t", "limits": limits})

    await set_rate(100_000)
    yield
    await set_rate(1 << 30)


def overload(port):
    return without_room(port.broker.admission)


@contextmanager
def traced():
    tracemalloc.start()
    try:
        yield lambda: tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


async def code_of(wire, request=LARGE):
    return (await wire.receive(request)).responses[0].partition_responses[0].error_code


@pytest.mark.long
@pytest.mark.parametrize("obstacle", [full_disk, new_leader, overload, quota])
@pytest.mark.parametrize("size_bytes", [250_000, 900_000])
@simulated
async def test_waiting_batches_stay_within_the_budget_and_are_stored_later(obstacle, size_bytes):
    sent, count = frame_of(produce_request("t", batch_of(bytes(size_bytes)))), 40
    async with port() as node:
        async with obstacle(node):
            with traced() as used_bytes:
                wires = [node.connect(sent) for _ in range(count)]
                await asyncio.sleep(5 * PERMIT_S)
                # These streams have no account, so each keeps its whole buffer.
                assert used_bytes() < BUDGET * 3 // 4 + count * 200_000
        assert [await code_of(wire) for wire in wires] == [Code.NONE] * count
        assert node.end("t") == count


@simulated
async def test_waiting_batches_delay_neither_other_topics_nor_other_requests():
    pb = schema("metadata", 1)
    names = tuple(pb.MetadataRequestTopic(name=f"{number:0200}") for number in range(200))
    async with port() as node, full_disk(node):
        for _ in range(20):
            node.connect(frame_of(LARGE))
        await asyncio.sleep(PERMIT_S * 2)
        assert node.node.request_memory.waiting
        wire = node.connect()
        async with asyncio.timeout(1):
            for offset in range(3):
                assert (await wire.produce("other", batch_of(bytes(900_000)))).base_offset == offset
            assert len((await wire.call(pb.MetadataRequest(topics=names))).topics) == len(names)
            assert (await wire.fetch("other", 0))[0].records


@pytest.mark.long
@simulated
async def test_producers_that_have_waited_for_memory_learn_the_cause_in_time():
    async with port() as node, full_disk(node):
        wires = [node.connect(frame_of(LARGE)) for _ in range(15)]
        async with asyncio.timeout(ROOM_WAIT_S + 2):
            assert {await code_of(wire) for wire in wires} == {Code.KAFKA_STORAGE_ERROR}


@pytest.mark.long
@simulated
async def test_only_batches_without_acks_wait_for_longer_than_their_clients():
    unanswered = frame_of(produce_request("t", batch_of(bytes(900_000)), acks=0))
    async with port() as node:
        async with full_disk(node):
            for _ in range(10):
                node.connect(unanswered)
            await asyncio.sleep(1)
            wire = node.connect(frame_of(LARGE))
            assert await wire.reader.read() == b""
            assert isinstance(wire.failure, Overloaded)
        await until(lambda: node.end("t") == 10)


@simulated
async def test_senders_that_stall_keep_no_memory_until_their_requests_are_complete():
    sent = frame_of(LARGE)
    async with port() as node, full_disk(node):
        wires = [node.connect(sent[:-1]) for _ in range(8)]
        await asyncio.sleep(10 * PERMIT_S)
        assert node.node.request_memory.used_bytes == 0
        wires[0].write(sent[-1:])
        await until(lambda: node.node.request_memory.used_bytes > len(sent))


@simulated
async def test_a_connection_that_has_to_close_stops_waiting_for_memory():
    async with port() as node, full_disk(node):
        *_, last = [node.connect(frame_of(LARGE)) for _ in range(10)]
        await asyncio.sleep(1)
        waiting = node.node.request_memory.waiting
        last.session.stop()
        assert await asyncio.wait_for(last.reader.read(), 1) == b""
        assert node.node.request_memory.waiting == waiting - 1


@pytest.mark.parametrize("acks", [0, -1])
def test_the_head_of_a_request_names_its_first_topic(acks):
    request = produce_request("t", batch_of(bytes(HEAD_BYTES)), acks=acks)
    head = frame_of(request)[4:][:HEAD_BYTES]
    assert (read_head(head), read_head(head[:9])) == (("t", acks != 0), ("", False))


@pytest.mark.both_loops
async def test_connections_read_little_ahead_when_all_together_have_much_unread():
    loop, unread, streams = asyncio.get_running_loop(), Account(READ_BYTES), []
    buffer, sent = memoryview(bytearray(READ_BYTES)), bytes(range(251)) * 2000
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        for _ in range(20):
            own, other = socket.socketpair()
            stack.enter_context(other).setblocking(False)
            streams.append(Stream(unread))
            transport, _ = await loop.connect_accepted_socket(
                lambda: MeteredReads(streams[-1], unread, buffer), own
            )
            stack.callback(transport.abort)
            group.create_task(loop.sock_sendall(other, sent))
            await until(lambda t=transport: not t.is_reading())
        assert sum(each.unread_bytes for each in streams) < 2 * READ_BYTES + 20 * 20_000
        for stream in streams:
            await stream.fill(len(sent))
            assert stream.take(3) + stream.peek(300_000) == sent[:300_003]
            assert stream.take(len(sent) - 3) == sent[3:]
        assert unread.used_bytes == 0
