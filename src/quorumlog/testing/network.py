"""The network between the nodes of a test cluster: a process that can hold back their messages.

Each node reaches the other nodes through ports of its own, so this process knows the sender and the
receiver of everything that it forwards. Where a direction is cut, packets are lost, and connections
are silent. What was sent on a connection meanwhile arrives when the cut is healed, as with TCP.
"""

import asyncio
import socket
from collections.abc import Sequence
from itertools import permutations
from typing import cast

from quorumlog._base.runtime.tasks import start_task
from quorumlog.discovery.sockets import bind_pair, bound_address
from quorumlog.discovery.wire.messages import Address
from quorumlog.server.node.main import loop_factory
from quorumlog.testing.messages import Routes, receive_request
from quorumlog.testing.ports import HOST, text_of

Direction = tuple[int, int]
"""The numbers of the sender and of the receiver."""


def run_network(requests: socket.socket, *addresses: Sequence[Address]) -> int:
    """Connect the nodes until ``requests`` ends. ``addresses`` are those of their gRPC endpoints,
    of their gossip, and of their stream ports.

    The response to the first request has the :class:`Routes` of each node. Each later one contains
    all directions that are cut from now on.
    """
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_serve(requests, *addresses))
    return 0


async def _serve(
    requests: socket.socket,
    grpc: Sequence[Address],
    gossip: Sequence[Address],
    streams: Sequence[Address],
) -> None:
    network = Network()
    routes = [Routes() for _ in grpc]
    for sender, receiver in permutations(range(len(grpc)), 2):
        direction = sender, receiver
        packets, stream = bind_pair(HOST, 0)
        await network.forward_packets(packets, direction, gossip[receiver])
        await network.forward_connections(stream, direction, gossip[receiver])
        routes[sender].gossip[gossip[receiver]] = bound_address(stream)
        for address in (grpc[receiver], streams[receiver]):
            stream = socket.create_server((HOST, 0))
            await network.forward_connections(stream, direction, address)
            routes[sender].grpc[text_of(address)] = text_of(bound_address(stream))
    ended = asyncio.Event()

    def receive() -> None:
        request = receive_request(requests)
        if request is None:
            ended.set()
            return
        (cuts,) = request.content
        network.set_cuts(cuts)
        request.respond(routes)

    asyncio.get_running_loop().add_reader(requests, receive)
    await ended.wait()


class Network:
    """The proxies through which the nodes of a test cluster reach each other. ``cuts`` has the
    directions in which nothing passes."""

    def __init__(self) -> None:
        self.cuts: frozenset[Direction] = frozenset()
        self.ends: set[_End] = set()
        """The ends of all connections."""

    def set_cuts(self, cuts: frozenset[Direction]) -> None:
        self.cuts = cuts
        for end in list(self.ends):
            end.update()

    async def forward_packets(
        self, bound: socket.socket, direction: Direction, receiver: Address
    ) -> None:
        await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: _Packets(self, direction, receiver), sock=bound
        )

    async def forward_connections(
        self, listening: socket.socket, direction: Direction, receiver: Address
    ) -> None:
        await asyncio.get_running_loop().create_server(
            lambda: _AcceptedEnd(self, direction, receiver), sock=listening
        )


class _Packets(asyncio.DatagramProtocol):
    """The proxy for gossip's packets in one direction. It drops them while that direction is
    cut."""

    def __init__(self, network: Network, direction: Direction, receiver: Address) -> None:
        self._network = network
        self._direction = direction
        self._receiver = receiver

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, addr: Address) -> None:
        if self._direction not in self._network.cuts:
            self._transport.sendto(data, self._receiver)


class _End(asyncio.Protocol):
    """One of the two ends of a connection. It forwards to the other one what it receives, and holds
    back what it cannot forward by not reading it."""

    transport: asyncio.Transport

    def __init__(self, network: Network, direction: Direction, other: "_End | None" = None) -> None:
        """``direction`` is that of the data that this end receives."""
        self._network = network
        self._direction = direction
        self.other = other
        self._is_reading = True
        self._is_writable = True
        self._is_lost = False
        self._early: list[bytes] = []
        """Data that arrived before there was an other end."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._network.ends.add(self)
        # The transport begins to read after this call, and only then can it be stopped.
        asyncio.get_running_loop().call_soon(self.update)

    def data_received(self, data: bytes) -> None:
        if self.other is None:
            self._early.append(data)
        elif not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        self._is_writable = False
        self._update_other()

    def resume_writing(self) -> None:
        self._is_writable = True
        self._update_other()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self.update()

    def _update_other(self) -> None:
        if self.other is not None:
            self.other.update()

    def update(self) -> None:
        """Read, or stop reading, or close the other end, as the present state demands."""
        is_cut = self._direction in self._network.cuts
        if self._is_lost:
            # The receiver does not learn of this while the direction is cut.
            if not is_cut:
                self._network.ends.discard(self)
                if self.other is not None:
                    self.other.transport.close()
            return
        reads = not is_cut and self.other is not None and self.other._is_writable
        if reads != self._is_reading and not self.transport.is_closing():
            self._is_reading = reads
            if reads:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()


class _AcceptedEnd(_End):
    """The end at the node that has opened the connection."""

    def __init__(self, network: Network, direction: Direction, receiver: Address) -> None:
        super().__init__(network, direction)
        self._receiver = receiver
        self._connecting: asyncio.Task[None] | None = None

    def update(self) -> None:
        # A new connection needs both directions.
        both = {self._direction, self._direction[::-1]}
        if self._connecting is None and not self._network.cuts & both:
            self._connecting = start_task(self._connect())
        super().update()

    async def _connect(self) -> None:
        other = _End(self._network, self._direction[::-1], self)
        try:
            await asyncio.get_running_loop().create_connection(lambda: other, *self._receiver)
        except OSError:
            self.transport.abort()
            return
        self.other = other
        other.transport.writelines(self._early)
        self.update()
