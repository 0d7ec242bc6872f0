"""Readers on every port that are slow, or that take nothing. Each has its own connection.

A kind of reader is a generator. It yields 0 when it has asked for records, and then the size of
each response that it takes. Most use the wire directly, as a client whose process is frozen would
leave it: a running client library keeps reading into its own buffers.
"""

import asyncio
import socket
import struct
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from quorumlog import AsyncClient, QuorumlogError
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog._shared.net.tcp_streams.handshake import METADATA_KEY, Offer, connect
from quorumlog._shared.net.tcp_streams.switching import SWITCH
from quorumlog.protocol._pb import plain_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb

HISTORY: Final = "history"
"""A topic that is written before the node starts."""
IMPORTED: Final = "imported"
STORE: Final = "store"
PARTITIONS: Final = 10
"""Of both topics, and the members of each group."""
SLOW_BYTES_S: Final = 32 * 1024

_HEARTBEAT_S: Final = 3.0
_RECONNECT_S: Final = 1.0
_SOCKET_BYTES: Final = 64 * 1024
_OPTIONS: Final = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
    # A larger window would move the responses into this process.
    ("grpc.http2.bdp_probe", 0),
)

Sizes = AsyncGenerator[int]


@dataclass(frozen=True)
class Target:
    """The ports of the node, and the records in each partition of ``HISTORY`` and in ``STORE``."""

    grpc: str
    http: str
    kafka: str
    records: int

    def offset_of(self, number: int) -> int:
        """Scattered over the first half, so that readers share no response."""
        return number * 7919 % (self.records // 2)


@asynccontextmanager
async def open_call(target: Target, method: str, *metadata: tuple[str, str]) -> AsyncIterator[Any]:
    async with grpc.aio.insecure_channel(target.grpc, _OPTIONS) as channel:  # noqa: TID251 (its window)
        # gRPC cancels calls if too many wait to be accepted, so each reader waits for a response.
        await channel.unary_unary("/grpc.health.v1.Health/Check")(b"")
        yield channel.stream_stream(f"/quorumlog.v1.{method}")(metadata=metadata)


async def _stream(target: Target, method: str, request: Message) -> Sizes:
    async with open_call(target, method) as call:
        await call.write(request.SerializeToString())
        await call.done_writing()
        yield 0
        async for response in call:
            yield len(response)


async def _python(target: Target, number: int) -> Sizes:
    async with (
        AsyncClient(target.grpc) as client,
        client.consumer(
            HISTORY,
            partitions=[number % PARTITIONS],
            start=target.offset_of(number),
            prefetch_bytes=2**20,
        ) as consumer,
    ):
        yield 0
        while True:
            records = await consumer.getmany(max_records=64)
            yield sum(len(record.value or b"") for record in records)


def _consume(target: Target, number: int) -> Sizes:
    start = {"offset": target.offset_of(number)}
    request = pb.ConsumeRequest(topic=HISTORY, partition=number % PARTITIONS, start=start)
    return _stream(target, "Log/Consume", request)


@asynccontextmanager
async def on_stream_port(target: Target, method: str) -> AsyncIterator[TcpConnection]:
    async with open_call(target, method, (METADATA_KEY, "1")) as call:
        offer = Offer.decode((await call.initial_metadata()).get(METADATA_KEY, ""))
        if offer is None:
            raise ConnectionError("the node offers no stream port")
        host, _ = parse_address("listen", target.grpc)
        with closing(await connect(host, offer.port, offer, None)) as connection:
            await call.write(SWITCH)
            yield connection


async def _stream_port(target: Target, number: int) -> Sizes:
    async with on_stream_port(target, "Log/Tail") as connection:
        for partition in range(PARTITIONS):
            consume = pb.ConsumeRequest(
                topic=IMPORTED, partition=partition, start={"offset": 0}, follow=True
            )
            await connection.send(pb.TailRequest(id=partition, consume=consume).SerializeToString())
        yield 0
        while (response := await connection.receive()) is not None:
            yield len(response)


def _read(target: Target, number: int) -> Sizes:
    offsets = dict.fromkeys(range(PARTITIONS), target.offset_of(number))
    request = plain_pb2.ReadRequest(topic=HISTORY, next_offsets=offsets)
    return _stream(target, "Records/Read", request)


def _follow(target: Target, number: int) -> Sizes:
    request = plain_pb2.ReadRequest(topic=IMPORTED, latest=True, follow=True)
    return _stream(target, "Records/Read", request)


def replay_events(target: Target, number: int) -> Sizes:
    request = plain_pb2.ReadEventsRequest(topic=STORE, position=target.offset_of(number))
    return _stream(target, "EventService/ReadEvents", request)


def _subscribe(target: Target, number: int) -> Sizes:
    request = plain_pb2.ReadEventsRequest(topic=STORE, latest=True, follow=True)
    return _stream(target, "EventService/ReadEvents", request)


async def _member(target: Target, number: int, *, is_idle: bool = False) -> Sizes:
    """It sends heartbeats even while it takes nothing, and so stays in its group."""
    group = f"{'idle' if is_idle else 'busy'}-{number // PARTITIONS}"
    join = plain_pb2.JoinGroupRequest(join={"topic": HISTORY, "group": group, "latest": is_idle})
    heartbeat = plain_pb2.JoinGroupRequest()

    async def beat() -> None:
        with suppress(grpc.RpcError, asyncio.InvalidStateError):
            while True:
                await asyncio.sleep(_HEARTBEAT_S)
                await call.write(heartbeat.SerializeToString())

    async with open_call(target, "GroupService/JoinGroup") as call:
        await call.write(join.SerializeToString())
        await call.read()  # confirms the membership
        beating = asyncio.create_task(beat())
        try:
            yield 0
            while (encoded := await call.read()) is not grpc.aio.EOF:
                yield len(encoded)
                response = plain_pb2.JoinGroupResponse.FromString(encoded)
                if response.records:
                    heartbeat.ack_through = response.first_id + len(response.records) - 1
        finally:
            beating.cancel()


async def _over_tcp(address: str, request: bytes) -> Sizes:
    loop = asyncio.get_running_loop()
    with socket.socket() as connection:
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BYTES)
        await loop.sock_connect(connection, parse_address("address", address))
        await loop.sock_sendall(connection, request)
        yield 0
        while received := await loop.sock_recv(connection, _SOCKET_BYTES):
            yield len(received)


def _http(target: Target, number: int) -> Sizes:
    query = f"partition={number % PARTITIONS}&from={target.offset_of(number)}"
    request = f"GET /v1/topics/{HISTORY}/follow?{query} HTTP/1.1\r\nHost: localhost\r\n\r\n"
    return _over_tcp(target.http, request.encode())


def _kafka(target: Target, number: int) -> Sizes:
    """Fetch requests of version 4, with the default sizes of Kafka's consumer."""
    request = struct.pack(">hhih", 1, 4, number, -1)
    request += struct.pack(">iiiib", -1, 500, 1, 50 * 2**20, 0)
    request += struct.pack(f">ih{len(HISTORY)}si", 1, len(HISTORY), HISTORY.encode(), PARTITIONS)
    for partition in range(PARTITIONS):
        request += struct.pack(">iqi", partition, target.offset_of(number), 2**20)
    # Several, because the kernel takes the first responses.
    return _over_tcp(target.kafka, (len(request).to_bytes(4) + request) * 16)


Kind = Callable[[Target, int], Sizes]

KINDS: Final[dict[str, Kind]] = {
    "members": _member,
    "subscribe": _subscribe,
    "follow": _follow,
    "stream-port": _stream_port,
    "python": _python,
    "consume": _consume,
    "read": _read,
    "events": replay_events,
    "http": _http,
    "kafka": _kafka,
}
IDLE_MEMBER: Final[Kind] = partial(_member, is_idle=True)


class Reader:
    """One reader of the crowd. If the node ends its call, a slow one begins again.

    Attributes:
        has_asked: set after its first request, or its first failure.
        ends: why each of its calls has ended.
    """

    def __init__(self, kind: Kind, target: Target, number: int, *, is_stalled: bool) -> None:
        self.has_asked = asyncio.Event()
        self.taken_bytes = 0
        self.ends: list[str] = []
        self._open = partial(kind, target, number)
        self._is_stalled = is_stalled

    async def run(self) -> None:
        while True:
            try:
                await self._take()
                self.ends.append("closed")
            except grpc.aio.AioRpcError as error:
                self.ends.append(error.code().name)
            except (QuorumlogError, OSError, asyncio.InvalidStateError) as error:
                self.ends.append(type(error).__name__)
            self.has_asked.set()
            await asyncio.sleep(_RECONNECT_S)

    async def _take(self) -> None:
        async with aclosing(self._open()) as sizes:
            async for size_bytes in sizes:
                self.has_asked.set()
                self.taken_bytes += size_bytes
                if self._is_stalled:
                    await asyncio.Event().wait()
                await asyncio.sleep(size_bytes / SLOW_BYTES_S)
