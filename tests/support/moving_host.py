"""A server whose host name gets another address, like that of a restarted pod.

test_channels.py runs this in a network namespace and a mount namespace. The argument is the file
that is /etc/hosts there. Prints the times in seconds until the client reached the server at its new
address.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from pathlib import Path

import grpc
import grpc.aio

from quorumlog._shared.net.channels import CLIENT_OPTIONS, RESOLVE_AGAIN_S, NodeChannel

_PORT = 7400
_ABSENT_S = 6.0
"""After this time, the pauses of gRPC between two look-ups of a missing name would exceed the limit
of the test."""
_LIMIT_S = 30.0


async def serve(host: str) -> grpc.aio.Server:
    async def answer(request: bytes, context: object) -> bytes:
        return host.encode()

    server = grpc.aio.server()
    handlers = {"Where": grpc.unary_unary_rpc_method_handler(answer)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.T", handlers),))
    server.add_insecure_port(f"{host}:{_PORT}")
    await server.start()
    return server


async def move(
    set_hosts: Callable[[str], object], absent_s: float, *, is_reused: bool = False
) -> float:
    """Return the seconds between the change of the address and the first response from there."""
    set_hosts("127.0.0.1 node.test\n")
    server = await serve("127.0.0.1")
    channel = NodeChannel(f"node.test:{_PORT}", CLIENT_OPTIONS)

    async def ask() -> bytes:
        try:
            answer: bytes = await channel.current().unary_unary("/t.T/Where")(b"", timeout=2.5)
        except grpc.aio.AioRpcError:
            await asyncio.sleep(0.05)
            return b""
        return answer

    assert await ask() == b"127.0.0.1"
    await server.stop(0)
    if absent_s:
        set_hosts("\n")
        gone_s = time.monotonic()
        while time.monotonic() < gone_s + absent_s:
            await ask()
    servers = [await serve("127.0.0.2")]
    if is_reused:
        # Another pod gets the old address while the channel has no calls.
        servers.append(await serve("127.0.0.1"))
        await asyncio.sleep(RESOLVE_AGAIN_S)
    set_hosts("127.0.0.2 node.test\n")
    moved_s = time.monotonic()
    async with asyncio.timeout(_LIMIT_S):
        while await ask() != b"127.0.0.2":
            pass
    took_s = time.monotonic() - moved_s
    await channel.close()
    for server in servers:
        await server.stop(0)
    return took_s


async def main() -> None:
    set_hosts = Path(sys.argv[1]).write_text
    print(await move(set_hosts, 0.0), await move(set_hosts, _ABSENT_S))
    print(await move(set_hosts, 0.0, is_reused=True))


if __name__ == "__main__":
    asyncio.run(main())
