"""HTTP requests, encoded once. A client has a pool of connections, and retries nothing."""

import asyncio
import re
from contextlib import AsyncExitStack
from http import HTTPStatus
from typing import Final

from bench.overload.cluster import READ, TABLE, VALUE, WRITTEN, Node
from bench.overload.load import Call, Failed, Kind
from quorumlog import Overloaded

_ALL_CONNECTIONS: Final = 1000
_MAX_POOL: Final = 250
_TIMEOUT_S: Final = 30.0
_LENGTH: Final = re.compile(rb"content-length: (\d+)")


class _Pool:
    def __init__(self, address: str, size: int, request: bytes) -> None:
        self._host, _, self._port = address.rpartition(":")
        self._request = request
        self._room = asyncio.Semaphore(size)
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def call(self, _: int) -> None:
        async with self._room, asyncio.timeout(_TIMEOUT_S):
            reader, writer = await self._connection()
            is_reusable = False
            try:
                writer.write(self._request)
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                await reader.readexactly(int(_LENGTH.findall(head)[0]))
                is_reusable = b"connection: close" not in head
            except (EOFError, ConnectionError):
                raise Failed("connection closed") from None
            finally:
                if is_reusable:
                    self._idle.append((reader, writer))
                else:
                    writer.close()
        status = int(head.split(maxsplit=2)[1])
        if status >= HTTPStatus.BAD_REQUEST:
            raise Overloaded(str(status)) if b"retry-after" in head else Failed(f"HTTP {status}")

    def close(self) -> None:
        for _, writer in self._idle:
            writer.close()

    async def _connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        while self._idle:
            reader, writer = self._idle.pop()
            if not (reader.at_eof() or writer.is_closing()):
                return reader, writer
            writer.close()
        return await asyncio.open_connection(self._host, int(self._port))


def _kind(name: str, line: str, body: bytes = b"", has_curve: bool = False) -> Kind:
    async def connect(stack: AsyncExitStack, nodes: list[Node], clients: int) -> Call:
        address = nodes[0].http
        head = f"{line} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n"
        size = max(1, min(_MAX_POOL, _ALL_CONNECTIONS // clients))
        pool = _Pool(address, size, head.encode() + body)
        stack.callback(pool.close)
        return pool.call

    return Kind("http", name, connect, has_curve)


KINDS: Final = (
    _kind("append", f"POST /v1/topics/{WRITTEN}/records", VALUE, has_curve=True),
    _kind("read", f"GET /v1/topics/{READ}/records?from=0"),
    _kind("put", f"PUT /v1/tables/{TABLE}/keys/key-0", VALUE),
)
