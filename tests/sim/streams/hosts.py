"""Connects the real transport of nodes and clients to simulated calls and sockets.

The host in an address is the name of its process.
"""

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, Final, Self
from unittest.mock import patch

import grpc

from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.types import NodeId
from sim.process import PROCESS, Process
from sim.streams.calls import SimCall, SimContext
from sim.streams.route import End, Medium
from sim.streams.sockets import SimSocket

_STREAM_PORT: Final = 7401
_SYN_AGAIN_S: Final = 1.0


class Server:
    """The transport of one process of a node."""

    def __init__(self, process: Process, rng: random.Random, max_connections: int) -> None:
        self.process = process
        self.listener = StreamListener(max_connections)
        self.listener.port = _STREAM_PORT
        self.peers = GrpcPeers(
            node_id=NodeId(process.name),
            process_id=f"{rng.getrandbits(64):x}",
            address=f"{process.name}:7400",
            resolve=lambda node: f"{node}:7400",
            rng=rng,
            listener=self.listener,
        )
        self.peers.cluster_id = "cluster"
        self.handlers = [self.peers.rpc_handler()]


class Hosts:
    def __init__(self, medium: Medium) -> None:
        self.medium = medium
        self.servers: dict[str, Server] = {}

    @contextmanager
    def installed(self) -> Iterator[None]:
        """In the block, the product opens its channels and connections here."""
        with (
            patch.object(grpc.aio, "insecure_channel", lambda to, options: _Channel(self, to)),
            patch.object(self.medium.network.loop, "create_connection", self._connect),
            # These channels have no threads that a close would have to wait for, in real time.
            patch("quorumlog.client.grpc_transport._COMPLETION_S", 0.0),
        ):
            yield

    def add_server(self, process: Process, max_connections: int = 0) -> Server:
        self.add(process)
        server = self.servers[process.name] = Server(process, self.medium.rng, max_connections)
        return server

    def add(self, process: Process) -> None:
        """Break the connections of ``process`` when it dies."""

        def on_death() -> None:
            for end in self.ends_of(process):
                del self.medium.ends[end]
                end.sever()

        process.on_death(on_death)

    def ends_of(self, process: Process) -> list[End]:
        return [end for end in self.medium.ends if end.process is process]

    def call(self, address: str, method: str, metadata: Any) -> SimCall:
        host = address.rpartition(":")[0]
        server = self.servers.get(host)
        is_up = server is not None and server.process.alive
        context = SimContext(self.medium, server.process if server and is_up else Process(host))
        call = SimCall(self.medium, _present_process()).joined(context)
        if server and is_up:
            details: Any = SimpleNamespace(method=method)
            found = (each.service(details) for each in server.handlers)
            call.start(next(filter(None, found)), metadata)
        else:
            context.on_reset()
        return call

    async def _connect(self, make: Callable[[], Any], host: str, port: int) -> tuple[Any, Any]:
        medium, network, process = self.medium, self.medium.network, _present_process()
        while network.is_cut(process.name, host) or network.is_cut(host, process.name):
            await asyncio.sleep(_SYN_AGAIN_S)
        await asyncio.sleep(2 * network.delay_s(medium.rng))
        if medium.breaks(1):
            await asyncio.Event().wait()  # a firewall drops the packets
        server = self.servers.get(host)
        if (
            not (server and server.process.alive)
            or server.listener.port != port
            or medium.breaks(3)
        ):
            raise ConnectionRefusedError(f"{host}:{port}")
        accepted = SimSocket(medium, server.process)
        socket = SimSocket(medium, process).joined(accepted)
        network.trace.add(f"{socket} opens")
        network.loop.call_soon(
            lambda: accepted.open(server.listener.accept()), context=server.process.context()
        )
        socket.open(make())
        return socket, socket.protocol


class _Channel:
    def __init__(self, hosts: Hosts, address: str) -> None:
        self._hosts = hosts
        self._address = address
        self._calls: list[SimCall] = []

    def stream_stream(self, method: str) -> Callable[..., SimCall]:
        def start(metadata: Any = ()) -> SimCall:
            self._calls.append(self._hosts.call(self._address, method, metadata))
            return self._calls[-1]

        return start

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    async def close(self) -> None:
        for call in self._calls:
            call.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *unused: object) -> None:
        await self.close()


def _present_process() -> Process:
    process = PROCESS.get()
    assert process is not None
    return process
