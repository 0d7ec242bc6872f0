"""Kafka requests, encoded once. A client writes them to its connection without a limit."""

import asyncio
import time
from collections import deque
from contextlib import AsyncExitStack
from struct import pack
from typing import Final, cast
from uuid import uuid4

from fastcrc.crc32 import iscsi as crc32c

from bench.overload.cluster import READ, VALUE, WRITTEN, Node
from bench.overload.load import Call, Failed, Kind


class _Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self._transport: asyncio.Transport
        self._unanswered: deque[asyncio.Future[bytes]] = deque()
        self._unread = bytearray()

    def call(self, frame: bytes) -> "asyncio.Future[bytes]":
        """The result is the body of the response."""
        if self._transport.is_closing():
            raise Failed("connection closed")
        self._transport.write(frame)
        self._unanswered.append(asyncio.get_running_loop().create_future())
        return self._unanswered[-1]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        unread = self._unread
        unread += data
        while len(unread) >= (end := 4 + int.from_bytes(unread[:4])):
            response = self._unanswered.popleft()
            if not response.done():
                response.set_result(bytes(unread[8:end]))
            del unread[:end]

    def connection_lost(self, exc: Exception | None) -> None:
        for response in self._unanswered:
            if not response.done():
                response.set_exception(Failed("connection closed"))


def _string(text: str) -> bytes:
    return pack(">h", len(text)) + text.encode()


def _frame(key: int, version: int, body: bytes) -> bytes:
    request = pack(">hhi", key, version, 0) + _string("bench") + body
    return pack(">i", len(request)) + request


def _partition_of(topic: str) -> bytes:
    """The start of a list with one topic and its partition 0, in requests and responses."""
    return pack(">i", 1) + _string(topic) + pack(">ii", 1, 0)


def _varint(number: int) -> bytes:
    """For 64 to 8,191."""
    return bytes([number << 1 & 0x7F | 0x80, number >> 6])


def _produce() -> bytes:
    record = b"\0\0\0\x01" + _varint(len(VALUE)) + VALUE + b"\0"  # no key and no headers
    now_ms = time.time_ns() // 1_000_000
    checked = pack(">hiqqqhii", 0, 0, now_ms, now_ms, -1, -1, -1, 1) + _varint(len(record)) + record
    batch = pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked
    options = pack(">hhi", -1, -1, 30_000)  # no transaction, acks=all, the timeout
    return _frame(0, 3, options + _partition_of(WRITTEN) + pack(">i", len(batch)) + batch)


def _fetch() -> bytes:
    options = pack(">iiiib", -1, 500, 1, 2**20, 0)
    return _frame(1, 4, options + _partition_of(READ) + pack(">qi", 0, 2**20))


def _commit(group: str) -> bytes:
    no_member = pack(">i", -1) + _string("")
    offset = pack(">q", 1) + _string("")
    return _frame(8, 5, _string(group) + no_member + _partition_of(READ) + offset)


def _metadata() -> bytes:
    return _frame(3, 0, pack(">i", 1) + _string(READ))


async def _connect(stack: AsyncExitStack, address: str) -> _Connection:
    host, _, port = address.rpartition(":")
    loop = asyncio.get_running_loop()
    transport, connection = await loop.create_connection(_Connection, host, int(port))
    stack.callback(transport.abort)
    return connection


async def _coordinator(nodes: list[Node], group: str) -> str:
    async with AsyncExitStack() as stack, asyncio.timeout(30):
        connection = await _connect(stack, nodes[0].kafka)
        await connection.call(_commit(group))  # creates the group
        while True:
            response = await connection.call(_frame(10, 0, _string(group)))
            for node in nodes:
                if node.kafka.endswith(f":{int.from_bytes(response[-4:])}"):
                    return node.kafka
            await asyncio.sleep(0.1)


def _call_of(connection: _Connection, frame: bytes, before_code: bytes) -> Call:
    """``before_code`` precedes the error code of the partition in a response."""

    async def call(_: int) -> None:
        response = await connection.call(frame)
        at = response.index(before_code) + len(before_code)
        if code := int.from_bytes(response[at : at + 2], signed=True):
            raise Failed(f"Kafka error {code}")

    return call


async def _committer(stack: AsyncExitStack, nodes: list[Node], _: int) -> Call:
    group = uuid4().hex
    connection = await _connect(stack, await _coordinator(nodes, group))
    return _call_of(connection, _commit(group), _partition_of(READ))


def _kind(name: str, frame: bytes, before_code: bytes, has_curve: bool = False) -> Kind:
    async def connect(stack: AsyncExitStack, nodes: list[Node], _: int) -> Call:
        return _call_of(await _connect(stack, nodes[0].kafka), frame, before_code)

    return Kind("kafka", name, connect, has_curve)


KINDS: Final = (
    _kind("produce", _produce(), _partition_of(WRITTEN), has_curve=True),
    _kind("fetch", _fetch(), _partition_of(READ)),
    Kind("kafka", "commit", _committer),
    _kind("metadata", _metadata(), _string(READ) + pack(">i", 1)),
)
