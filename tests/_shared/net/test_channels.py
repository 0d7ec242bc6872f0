"""Channels to nodes: proxies in the environment, high latency, and host names with changing
addresses."""

import asyncio
import contextlib
import os
import random
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import grpc.aio
import pytest

from examples.local_cluster import free_address
from quorumlog._shared.net.channels import (
    CLIENT_OPTIONS,
    PEER_OPTIONS,
    NodeChannel,
    Options,
    listen_at,
    open_blocking_channel,
)
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.types import NodeId, RaftGroupId
from support.faults.proxy import FaultProxy
from support.grpc_servers import stop_server
from support.waiting import until

ONE_WAY_S = 0.15
REACHED_WITHIN_S = 5.0


async def echo(request: bytes, context: object) -> bytes:
    return request


async def echo_server(port: int = 0) -> tuple[grpc.aio.Server, int]:
    server = grpc.aio.server()
    handlers = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.T", handlers),))
    port = server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    return server, port


@contextlib.asynccontextmanager
async def distance_to(port: int) -> AsyncIterator[str]:
    """Return the address of a proxy that delays data by ``ONE_WAY_S`` in each direction."""
    async with FaultProxy(free_address(), f"127.0.0.1:{port}") as proxy:
        proxy.inbound.delay_s = proxy.outbound.delay_s = ONE_WAY_S
        yield proxy.listen


@pytest.mark.parametrize("options", [CLIENT_OPTIONS, PEER_OPTIONS])
async def test_a_node_300_ms_away_is_reached(options: Options) -> None:
    server, port = await echo_server()
    async with distance_to(port) as proxy:
        channel = NodeChannel(proxy, options)
        call = channel.current().unary_unary("/t.T/Echo")
        assert await call(b"far", timeout=REACHED_WITHIN_S) == b"far"
        await channel.close()
    await stop_server(server)


async def test_peers_300_ms_apart_have_a_stream() -> None:
    async with contextlib.AsyncExitStack() as stack:
        addresses: dict[str, str] = {}
        peers = []
        for node in ("a", "b"):
            server = grpc.aio.server()
            port = server.add_insecure_port("127.0.0.1:0")
            addresses[node] = await stack.enter_async_context(distance_to(port))
            peer = GrpcPeers(
                node_id=NodeId(node),
                process_id=node,
                address=addresses[node],
                resolve=addresses.get,
                rng=random.Random(1),
            )
            peer.cluster_id = "cluster"
            server.add_generic_rpc_handlers((peer.rpc_handler(),))
            await server.start()
            stack.push_async_callback(stop_server, server)
            stack.push_async_callback(peer.close)
            peers.append(peer)
        heard: asyncio.Queue[bytes] = asyncio.Queue()
        peers[1].on_message(lambda sender, group, payload: heard.put_nowait(bytes(payload)))
        for peer in peers:
            peer.set_peers([NodeId("a"), NodeId("b")])
        async with asyncio.timeout(REACHED_WITHIN_S):
            await until(lambda: peers[0].connected(NodeId("b")))
            peers[0].send(NodeId("b"), RaftGroupId(1), b"far")
            assert await heard.get() == b"far"


@pytest.mark.slow
async def test_a_restarted_node_is_reached_within_a_second() -> None:
    """In real time, because gRPC times the pauses between its attempts with a clock of its own."""
    server, port = await echo_server()
    channel = NodeChannel(f"127.0.0.1:{port}", CLIENT_OPTIONS)

    async def answers() -> bool:
        try:
            await channel.current().unary_unary("/t.T/Echo")(b"", timeout=1.0)
        except grpc.aio.AioRpcError:
            await asyncio.sleep(0.01)
            return False
        return True

    assert await answers()
    await stop_server(server)
    gone_s = time.monotonic()
    while time.monotonic() < gone_s + 4:  # the pauses between attempts increase meanwhile
        assert not await answers()
    server, _ = await echo_server(port)
    back_s = time.monotonic()
    while not await answers():
        pass
    # With a margin for a busy machine.
    assert time.monotonic() - back_s < 1.5
    await channel.close()
    await stop_server(server)


async def test_a_proxy_in_the_environment_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    called = asyncio.Event()
    proxy = await asyncio.start_server(lambda reader, writer: called.set(), "127.0.0.1", 0)
    url = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    for name in ("no_proxy", "no_grpc_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, url)
    server, port = await echo_server()
    for options in (CLIENT_OPTIONS, PEER_OPTIONS):
        channel = NodeChannel(f"127.0.0.1:{port}", options)
        answer = await channel.current().unary_unary("/t.T/Echo")(b"direct", timeout=5.0)
        assert answer == b"direct"
        await channel.close()

    def ask() -> bytes:
        with open_blocking_channel(f"127.0.0.1:{port}") as channel:
            answer: bytes = channel.unary_unary("/t.T/Echo")(b"direct", timeout=5.0)
            return answer

    assert await asyncio.to_thread(ask) == b"direct"
    assert not called.is_set()
    proxy.close()
    await stop_server(server)


_NAMESPACE = """
ip link set lo up && mount --bind "$1" /etc/hosts && mount --bind "$2" /etc/resolv.conf || exit 77
exec "$3" "$4" "$1"
"""


@pytest.mark.slow
def test_a_changed_address_of_a_host_name_is_found_immediately(tmp_path: Path) -> None:
    """Even if the name did not exist for a while, or another node has its old address."""
    hosts, nameservers = tmp_path / "hosts", tmp_path / "resolv.conf"
    hosts.touch()
    nameservers.write_text("nameserver 127.0.0.1\n")  # no node responds
    script = Path(__file__).parents[2] / "support" / "moving_host.py"
    try:
        done = subprocess.run(
            [
                *("unshare", "--net", "--mount", "sh", "-c", _NAMESPACE, "sh"),
                *(str(hosts), str(nameservers), sys.executable, str(script)),
            ],
            capture_output=True,
            text=True,
            env=os.environ | {"GRPC_VERBOSITY": "NONE"},
        )
    except FileNotFoundError:
        pytest.skip("there is no unshare command")
    if "unshare" in done.stderr or done.returncode == 77:
        pytest.skip(f"there can be no namespaces here: {done.stderr.strip()}")
    assert done.returncode == 0, done.stderr
    for took_s in map(float, done.stdout.split()):
        assert took_s < REACHED_WITHIN_S


async def test_a_server_that_has_never_started_frees_its_port():
    endpoint = listen_at("127.0.0.1:0", "listen")
    await endpoint.stop(1)
    await listen_at(f"127.0.0.1:{endpoint.port}", "listen").stop(1)
