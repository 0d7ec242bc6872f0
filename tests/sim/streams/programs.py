"""The nodes and clients of the simulation. They send numbered messages through the real code."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import grpc
from google.protobuf.wrappers_pb2 import BytesValue

from quorumlog._base.runtime.tasks import Tasks
from quorumlog.api.peers.link import PeerLink
from quorumlog.api.serving.grpc_handlers import abort
from quorumlog.client.grpc_transport import GrpcConnection
from quorumlog.errors import NotLeader, QuorumlogError, Unavailable
from quorumlog.types import NodeId, RaftGroupId
from sim.process import Process
from sim.streams.calls import SimContext
from sim.streams.hosts import Hosts
from sim.streams.ledger import Ledger
from sim.streams.scenario import Scenario
from sim.streams.sockets import SimSocket
from support.grpc_servers import duplex_handler

_GROUP: Final = RaftGroupId(1)


@dataclass(slots=True)
class World:
    scenario: Scenario
    hosts: Hosts
    ledger: Ledger
    rng: random.Random
    burst: int
    pace_s: float = 0.05
    """The mean pause between the bursts of a sender."""
    is_talking: bool = True
    refused: set[int] = field(default_factory=set)
    """The streams of requests whose handlers have ended with NotLeader."""

    async def pause_sometimes(self, chance: float, mean_s: float) -> None:
        draw = self.rng.random()
        if draw < chance:
            await asyncio.sleep(self.rng.expovariate(1 / mean_s))
        elif draw < 2 * chance:
            await asyncio.sleep(0)


class Node:
    """Sends messages to the other nodes, and responds to each request of a client."""

    def __init__(self, world: World, name: str) -> None:
        self.process = Process(name)
        self.server = server = world.hosts.add_server(self.process, world.scenario.max_connections)
        self._world = world
        self._others = [NodeId(each) for each in world.scenario.nodes if each != name]
        self._streams: dict[object, int] = {}
        self._tasks = Tasks()
        handler = duplex_handler(
            self._respond, BytesValue.FromString, BytesValue.SerializeToString, server.listener
        )
        server.handlers.append(grpc.method_handlers_generic_handler("sim", {"Echo": handler}))
        server.peers.on_message(self._on_message)

    @property
    def links(self) -> list[PeerLink]:
        return list(self.server.peers._links.values())

    def start(self) -> None:
        self.server.peers.set_peers(self._others)
        self._tasks.start(self._talk(), "talk")

    async def close(self) -> None:
        """Close the parts in the order of a real node."""
        hosts = self._world.hosts
        await self._tasks.close()
        await self.server.peers.close()
        del hosts.servers[self.process.name]
        calls = [end for end in hosts.ends_of(self.process) if isinstance(end, SimContext)]
        for call in calls:
            call.on_reset()
        await asyncio.gather(*(call.task for call in calls if call.task), return_exceptions=True)
        await self.server.listener.close()

    def is_in_touch(self) -> bool:
        """Whether it has a stream on TCP to each node, on which messages have arrived."""
        delivering = {
            end.other.process.name
            for end in self._world.hosts.ends_of(self.process)
            if isinstance(end, SimSocket) and end.protocol and end.protocol._handler
        }
        return all(
            link.peer in delivering and self._world.ledger.arrived[self._stream_of(link)]
            for link in self.links
        )

    def has_sent_all(self) -> bool:
        return all(self._world.ledger.is_complete(self._stream_of(link)) for link in self.links)

    def _stream_of(self, link: PeerLink) -> int:
        if link._stream not in self._streams:
            self._streams[link._stream] = self._world.ledger.new_stream()
        return self._streams[link._stream]

    async def _talk(self) -> None:
        world = self._world
        while world.is_talking:
            peer = world.rng.choice(self._others)
            for _ in range(world.rng.randint(1, world.burst)):
                self._send(peer)
                await world.pause_sometimes(0.1, 0.001)
            await asyncio.sleep(world.rng.expovariate(1 / world.pace_s))

    def _send(self, peer: NodeId) -> None:
        link, ledger = self.server.peers._links[peer], self._world.ledger
        if not link.connected:
            return
        stream, dropped = self._stream_of(link), link.dropped
        message = ledger.next_message(stream)
        if self._world.rng.random() < 0.5:
            self.server.peers.send(peer, _GROUP, message)
        else:
            self.server.peers.send_frame(peer, [(_GROUP, message)])
        if link.dropped > dropped:  # the queue is full
            ledger.sent[stream].pop()

    def _on_message(self, sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        self._world.ledger.receive(bytes(payload))
        if self._world.rng.random() < 0.2:
            self._send(sender)

    async def _respond(self, requests: Any, context: Any) -> AsyncIterator[BytesValue]:
        world = self._world
        async for request in requests:
            stream = world.ledger.receive(request.value)
            await world.pause_sometimes(0.05, 0.1)
            if world.rng.random() < 0.01:
                world.refused.add(stream)
                await abort(context, NotLeader())
            yield BytesValue(value=world.ledger.next_message(stream + 1))
            if world.rng.random() < 0.01:
                return


class Client:
    """Opens one stream after the other to a node, and checks how each ends."""

    def __init__(self, world: World, name: str) -> None:
        self.process = Process(name)
        self.responses = 0
        self.responses_on_tcp = 0
        self._world = world
        self._tasks = Tasks()
        world.hosts.add(self.process)

    def start(self) -> None:
        world = self._world
        self._connection = GrpcConnection(f"{world.rng.choice(world.scenario.nodes)}:7400")
        self._tasks.start(self._keep_calling(), "calls")

    async def close(self) -> None:
        await self._tasks.close()
        await self._connection.close()

    async def _keep_calling(self) -> None:
        world = self._world
        while True:
            stream = self._connection.stream("/sim/Echo", BytesValue)
            requests, _ = world.ledger.new_stream(), world.ledger.new_stream()
            sending = self._tasks.start(self._send(stream, requests), "requests")
            await self._receive(stream, requests)
            stream.cancel()
            sending.cancel()
            await asyncio.sleep(world.pace_s)

    async def _send(self, stream: Any, requests: int) -> None:
        world = self._world
        with suppress(Unavailable):
            while True:
                await stream.send(BytesValue(value=world.ledger.next_message(requests)))
                await world.pause_sometimes(0.3, world.pace_s)

    async def _receive(self, stream: Any, requests: int) -> None:
        world, ledger = self._world, self._world.ledger
        try:
            while (response := await stream.receive()) is not None:
                if ledger.receive(response.value) != requests + 1:
                    ledger.fail("a response has arrived on the stream of another call")
                self.responses += 1
                self.responses_on_tcp += stream.messages._receiving is not None
                await world.pause_sometimes(0.05, 0.1)
                if world.rng.random() < 0.005:
                    return
        except QuorumlogError as error:
            allowed: set[type] = {Unavailable}
            if requests in world.refused:
                allowed = {NotLeader} if world.scenario.is_calm else {NotLeader, Unavailable}
            if type(error) not in allowed:
                ledger.fail(f"stream {requests} has ended with {error!r}")
        else:
            if requests in world.refused or not ledger.is_complete(requests + 1):
                ledger.fail(f"stream {requests} has ended without an error, but incomplete")
