"""Runs in a network namespace of its own, and fails unless silent TCP connections end in time.

The argument is the time limit in seconds.
"""

import asyncio
import socket
import subprocess
import sys
from functools import partial
from http import HTTPStatus

from quorumlog._shared.net.http_server.messages import HttpLimits, Response
from quorumlog._shared.net.http_server.server import HttpServer
from quorumlog._shared.net.tcp_streams.connection import TcpConnection
from quorumlog.server.broker.response_memory import ResponseMemory
from quorumlog.server.node.ports.http_memory import HttpMemory


def set_loopback(state: str) -> None:
    subprocess.run(["ip", "link", "set", "lo", state], check=True)


async def main(limit_s: float) -> None:
    set_loopback("up")
    loop, has_begun, has_ended = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

    async def stream(request):
        await request.exchange.begin_stream(Response(HTTPStatus.OK, b"first"))
        has_begun.set()
        try:
            while True:
                await asyncio.sleep(1)
                await request.exchange.send(b"next")
        finally:
            has_ended.set()

    streams, http = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    (_, idle), (_, sending) = [
        await loop.create_connection(lambda: TcpConnection(1), *streams.getsockname())
        for _ in range(2)
    ]
    server = HttpServer(http, stream, HttpLimits(), partial(HttpMemory, ResponseMemory()))
    with socket.create_connection(http.getsockname()) as caller:
        caller.sendall(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")
        await has_begun.wait()
        set_loopback("down")
        await sending.send(b"lost")
        async with asyncio.timeout(limit_s):
            await asyncio.gather(idle.lost, sending.lost, has_ended.wait())
    await server.close()


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1])))
