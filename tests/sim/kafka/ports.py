"""The Kafka port of a simulated node: real sessions on the connections of :mod:`sim.rpc`."""

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from quorumlog._base.ports import Member, MemberState
from quorumlog.api.serving.duplex import Receive, Send
from quorumlog.client.client import AsyncClient
from quorumlog.errors import NotFound, Overloaded, StorageError, Unavailable
from quorumlog.server.access.callers import Caller, Credentials
from quorumlog.server.kafka.call import KafkaNode
from quorumlog.server.kafka.cluster import Cluster
from quorumlog.server.kafka.session import Session
from quorumlog.server.kafka.stream import Stream
from quorumlog.server.status.gossip_view import KAFKA_TAG, GossipView
from sim.history import Violation
from sim.loop import SimLoop
from sim.membership import RosterMembership
from sim.node import SimNode
from sim.process import Process
from sim.rpc import ClientGone
from support.kafka_wire import MemoryTransport

METHOD: Final = "/Kafka"


Misses = Callable[[str, str], bool]
"""Returns whether the gossip of a node reports a member as failed."""


class _WithPorts(RosterMembership):
    """The members have a Kafka port. Some may have failed, as far as this node can tell."""

    def __init__(self, node: SimNode, misses: Misses) -> None:
        super().__init__(node.world.roster, node.process)
        self._node_id = node.node_id
        self._misses = misses

    def members(self) -> list[Member]:
        return [self._as_seen(each) for each in super().members()]

    def _as_seen(self, member: Member) -> Member:
        has_failed = self._misses(self._node_id, member.name)
        return replace(
            member,
            tags={**member.tags, KAFKA_TAG: member.tags["rpc"]},
            state=MemberState.FAILED if has_failed else member.state,
        )


class Sessions:
    """A method whose streams are connections of Kafka's clients to ``node``."""

    is_stream = True

    def __init__(self, loop: SimLoop, process: Process, node: KafkaNode) -> None:
        self._loop = loop
        self._process = process
        self._node = node

    async def stream(self, receive: Receive, send: Send, caller: Caller) -> None:
        """As with TCP, the requests that have arrived continue after the connection has ended."""
        responses: asyncio.Queue[bytes | None] = asyncio.Queue()
        stream = MemoryTransport(responses.put_nowait).stream
        session = Session(self._node, Credentials(), stream)
        serving = self._loop.spawn(self._process, _serve(session), "kafka")
        serving.add_done_callback(lambda _: responses.put_nowait(None))
        ends = [
            self._loop.spawn(self._process, _read(receive, stream), "kafka requests"),
            self._loop.spawn(self._process, _write(responses, send, stream), "kafka responses"),
        ]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)


class KafkaPort(Sessions):
    """Serves in the present process of a node, as one more method at its address."""

    def __init__(
        self, node: SimNode, rng: random.Random, misses: Misses = lambda node, member: False
    ) -> None:
        world, process, services = node.world, node.process, node.services

        def own_client(_: Credentials, timeout_s: float) -> AsyncClient:
            return world.fabric.new_client([node.address], process, rng, timeout_s, node.clock)

        gossip = GossipView(_WithPorts(node, misses), lambda: world.cluster_id)
        kafka = KafkaNode(
            node.broker,
            services.gate,
            services.limits,
            Cluster(node.broker, gossip),
            own_client,
            services.requests,
            tenants=services.tenants,
            transactions=services.transactions,
        )
        # The simulated producers have no partitioner: each key goes to any partition.
        kafka.key_placement.applies_to = lambda topic: False
        super().__init__(world.loop, process, kafka)
        services.methods[METHOD] = self


async def _read(receive: Receive, stream: Stream) -> None:
    with suppress(ClientGone):
        while (data := await receive()) is not None:
            stream.data_received(data)
    stream.eof_received()


async def _write(responses: "asyncio.Queue[bytes | None]", send: Send, stream: Stream) -> None:
    try:
        while (data := await responses.get()) is not None:
            await send(data)
    except ClientGone:
        stream.connection_lost(ConnectionResetError())


async def _serve(session: Session) -> None:
    """Other errors end the run, because the clients send only valid requests."""
    try:
        await session.run()
    except* Overloaded as errors:
        # With acks=0, the records that are on their way would be lost.
        raise Violation("a node ends a connection because of its load") from errors
    except* (ConnectionResetError, Unavailable, NotFound, StorageError):
        # A node ends the connection if it lacks metadata, or refuses a batch with acks=0. Then the
        # client asks another one.
        pass
