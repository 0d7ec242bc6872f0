"""The network between simulated processes, with delays, losses and partitions.

Messages are bytes, and are handled in the process of their receiver. So processes share nothing.
"""

import random
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from quorumlog.replication.clocks import CLOCK_GROUP
from quorumlog.replication.space_monitor import SPACE_GROUP
from quorumlog.types import Buffer, NodeId, RaftGroupId
from sim.loop import SimLoop
from sim.process import Process
from sim.trace import Trace

FIRST_RESERVED_GROUP = RaftGroupId((1 << 64) - 16)
"""Messages other than those of Raft have reserved group numbers from this one on."""

Frame = Sequence[tuple[RaftGroupId, Buffer]]
FrameHandler = Callable[[NodeId, Frame], None]
Tap = Callable[[str, str, RaftGroupId, bytes], None]


@dataclass(frozen=True, slots=True)
class LinkQuality:
    """The properties of all links: delays in one direction, and probabilities per message.

    Without ``reorder``, messages between two processes arrive in order, as with TCP. Raft does not
    need this.
    """

    shortest_s: float = 0.0002
    longest_s: float = 0.002
    slow_chance: float = 0.0
    slow_s: float = 0.3
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: bool = False
    stream_break: float = 0.0
    """The probability, for each message of a client's call, that the connection breaks."""


class SimNetwork:
    def __init__(
        self, loop: SimLoop, rng: random.Random, trace: Trace, quality: LinkQuality
    ) -> None:
        self.loop = loop
        self.rng = rng
        self._clock_rng = random.Random()
        """Used for messages about clocks, so that they do not change the delays of others."""
        self._clock_rng.setstate(rng.getstate())
        self.quality = quality
        self.sent = 0
        self.delivered = 0
        self.trace = trace
        self._cuts: dict[tuple[str, str], None] = {}
        self._last_arrival_s: dict[tuple[str, str], float] = {}
        self._transports: dict[str, SimTransport] = {}
        self._taps: list[Tap] = []

    def installed(self) -> AbstractContextManager[None]:
        """Return the context in which the nodes have to run."""
        return nullcontext()

    # -- links ---------------------------------------------------------------------------------

    def cut(self, source: str, target: str) -> None:
        """Drop all further messages from ``source`` to ``target``."""
        self._cuts[source, target] = None

    def heal(self) -> None:
        self._cuts.clear()

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cuts

    def delay_s(self, rng: random.Random | None = None) -> float:
        """Return the delay of the next message."""
        quality, rng = self.quality, rng or self.rng
        if quality.slow_chance and rng.random() < quality.slow_chance:
            return rng.uniform(quality.longest_s, quality.slow_s)
        return rng.uniform(quality.shortest_s, quality.longest_s)

    def in_order(self, link: tuple[str, str], when_s: float) -> float:
        """Return ``when_s``, or a later time if an earlier message on ``link`` arrives then."""
        when_s = max(when_s, self._last_arrival_s.get(link, 0.0))
        self._last_arrival_s[link] = when_s
        return when_s

    # -- messages between nodes ----------------------------------------------------------------

    def attach(self, node_id: NodeId, process: Process) -> "SimTransport":
        """Return the transport of a new process of a node. It replaces the previous one."""
        transport = SimTransport(self, node_id, process)
        self._transports[node_id] = transport
        return transport

    def tap(self, tap: Tap) -> None:
        """Call ``tap(source, target, group, payload)`` for every message, including lost ones."""
        self._taps.append(tap)

    def send(self, source: NodeId, target: NodeId, messages: Frame) -> None:
        self.sent += len(messages)
        frame = [(group, bytes(payload)) for group, payload in messages]
        for tap in self._taps:
            for group, raw in frame:
                tap(source, target, group, raw)
        self._transmit(source, target, frame)

    def _transmit(self, source: NodeId, target: NodeId, frame: Frame) -> None:
        """Each message may be lost by itself, as in a full queue. The others arrive together."""
        is_clock = frame[0][0] in (CLOCK_GROUP, SPACE_GROUP)
        quality, rng = self.quality, self._clock_rng if is_clock else self.rng
        if self.is_cut(source, target):
            return
        frame = [each for each in frame if not (quality.loss and rng.random() < quality.loss)]
        if not frame:
            return
        copies = 2 if quality.duplicate and rng.random() < quality.duplicate else 1
        for _ in range(copies):
            when_s = self.loop.time() + self.delay_s(rng)
            if not quality.reorder and not is_clock:
                when_s = self.in_order((source, target), when_s)
            self._deliver_at(when_s, source, target, frame)

    def _deliver_at(self, when_s: float, source: NodeId, target: NodeId, frame: Frame) -> None:
        transport = self._transports.get(target)
        if transport is not None and transport.process.alive:
            context = transport.process.context()
            self.loop.call_at(when_s, self._deliver, source, target, frame, context=context)

    def _deliver(self, source: NodeId, target: NodeId, frame: Frame) -> None:
        self.delivered += len(frame)
        for group, raw in frame:
            self.trace.add(f"{target} < {source} group {group} type {raw[0]} bytes {len(raw)}")
        transport = self._transports[target]
        if transport.refuses(source):
            self._refuse(transport, source)
        else:
            transport.handler(source, [(group, memoryview(raw)) for group, raw in frame])

    def _refuse(self, transport: "SimTransport", source: NodeId) -> None:
        """Tell ``source`` that it was refused, if the network allows it."""
        refused = self._transports.get(source)
        if refused is not None and not self.is_cut(transport.node_id, source):
            context = refused.process.context()
            self.loop.call_later(self.delay_s(), refused.on_refused, context=context)


def _refuse_nobody(node: NodeId) -> bool:
    return False


def _ignore(sender: NodeId, frame: Frame) -> None:
    """Drop a frame that arrives before there is a handler."""


class SimTransport:
    """A ``FrameTransport`` that may also reorder and duplicate frames."""

    def __init__(self, network: SimNetwork, node_id: NodeId, process: Process) -> None:
        self.process = process
        self.node_id = node_id
        self.handler: FrameHandler = _ignore
        self.refuses: Callable[[NodeId], bool] = _refuse_nobody
        """Whether messages of a node are refused, because it was removed from the cluster."""
        self.on_refused: Callable[[], None] = lambda: None
        """Called when another node refuses this one."""
        self._network = network

    def send(self, peer: NodeId, group: RaftGroupId, payload: Buffer) -> None:
        self._network.send(self.node_id, peer, [(group, payload)])

    def send_frame(self, peer: NodeId, messages: Frame) -> bool:
        self._network.send(self.node_id, peer, messages)
        return True

    def on_frame(self, handler: FrameHandler) -> None:
        self.handler = handler
