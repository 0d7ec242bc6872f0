"""Lets the nodes of a simulated cluster exchange their messages through the real transport."""

import asyncio
import random
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Final

from quorumlog.types import NodeId
from sim.loop import SimLoop
from sim.machine_faults import FIRST_SEED
from sim.network import Frame, LinkQuality, SimNetwork, SimTransport
from sim.process import Process
from sim.streams.hosts import Hosts, Server
from sim.streams.route import Medium
from sim.swarm import Swarm, rng_for
from sim.trace import Trace

STREAM_SEEDS: Final = range(7_000_000, 8_000_000)
"""All of these seeds use the real transport."""

_SHARE: Final = 0.05
_PEERS_CHANGE_S: Final = 0.25


def with_real_transport(drawn: Swarm) -> Swarm:
    """Enable the real transport in some seeds. In most of these, connections break."""
    rng = rng_for(drawn.seed, "real transport")
    is_drawn = rng.random() < _SHARE and drawn.seed >= FIRST_SEED
    if drawn.seed not in STREAM_SEEDS and not is_drawn:
        return drawn
    link = replace(drawn.link, stream_break=drawn.link.stream_break or rng.choice((0.0, 0.02)))
    return replace(drawn, real_transport=True, link=link)


class StreamNetwork(SimNetwork):
    """A cut stalls connections instead of dropping messages, and a loss delays them."""

    def __init__(
        self, loop: SimLoop, rng: random.Random, trace: Trace, quality: LinkQuality
    ) -> None:
        super().__init__(loop, rng, trace, quality)
        self._hosts = Hosts(Medium(self, rng, (0.0, 0.0, 0.003), (1024, 16 * 1024, 1 << 20)))

    def installed(self) -> AbstractContextManager[None]:
        return self._hosts.installed()

    def attach(self, node_id: NodeId, process: Process) -> SimTransport:
        transport = super().attach(node_id, process)
        server = self._hosts.add_server(process)
        server.peers.is_removed = lambda node: transport.refuses(node)
        server.peers.on_removed = lambda message: transport.on_refused()
        server.peers.on_frame(lambda sender, frame: self._deliver(sender, node_id, frame))
        self.loop.spawn(process, self._follow_members(server), "peers")
        return transport

    def _transmit(self, source: NodeId, target: NodeId, frame: Frame) -> None:
        self._hosts.servers[source].peers.send_frame(target, frame)

    async def _follow_members(self, server: Server) -> None:
        while True:
            server.peers.set_peers(map(NodeId, self._hosts.servers))
            await asyncio.sleep(_PEERS_CHANGE_S)
