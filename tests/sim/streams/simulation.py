"""Runs the streams of nodes and clients from one seed, without Raft above them.

1. Nodes and clients send numbered messages while the faults of the seed occur.
2. The faults end. Within ``LIVENESS_S``, all streams must carry messages on TCP again.
3. The nodes stop sending. All messages of their present streams must arrive.
4. All close. No socket, task or ticket may be left.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final
from unittest.mock import patch

from quorumlog._shared.net import framed_stream
from quorumlog._shared.net.tcp_streams import connection
from quorumlog.api.peers import link as peer_link
from quorumlog.api.peers.frames import HEAD_SIZE
from sim.campaign import SeedFailed
from sim.history import Violation
from sim.isolation import captured_logs, garbage_collector_disabled
from sim.loop import SimLoop, SimTask
from sim.network import LinkQuality, SimNetwork
from sim.process import PROCESS, Process, State
from sim.streams.hosts import Hosts
from sim.streams.ledger import LARGEST_BYTES, Ledger
from sim.streams.programs import Client, Node, World
from sim.streams.route import KEEPALIVE_S, Medium
from sim.streams.scenario import ROOMY, Scenario
from sim.streams.sockets import READ_BYTES, SimSocket
from sim.swarm import rng_for
from sim.trace import Trace

LIVENESS_S: Final = 120.0
"""After three failed attempts to connect, the next pause takes about a minute."""

_QUEUE_BYTES: Final = 4000
_FRAME_BYTES: Final = 500
_UNREAD_BYTES: Final = 1000
_LIMITS: Final = (
    (peer_link, "MAX_QUEUE_BYTES", _QUEUE_BYTES),
    (peer_link, "MAX_FRAME_BYTES", _FRAME_BYTES),
    (connection, "MAX_UNREAD_BYTES", _UNREAD_BYTES),
    (framed_stream, "_COPIED_BYTES", 100),
)
"""The limits of the product, made so small that short messages reach them."""

_MESSAGE_BYTES: Final = _FRAME_BYTES + LARGEST_BYTES + 2 * HEAD_SIZE
"""No message on a connection is longer, with its prefix."""

_POLL_S: Final = 0.05

Program = Node | Client


@dataclass(frozen=True, slots=True)
class Result:
    digest: str
    virtual_s: float
    figures: dict[str, int]

    def counts(self) -> dict[str, int]:
        return self.figures


def run(seed: int, echo: Callable[[str], None] | None = None) -> Result:
    """Run one seed. ``echo`` is called with every line of the trace. Raises SeedFailed."""
    return Streams(Scenario.drawn(seed), echo).run()


class _Loop(SimLoop):
    """Knows the process of each task."""

    def __init__(self) -> None:
        super().__init__()
        self.owners: dict[SimTask, Process | None] = {}

    def create_task(
        self,
        coro: Coroutine[Any, Any, Any],
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> SimTask:
        task = super().create_task(coro, name=name, context=context)
        self.owners[task] = PROCESS.get() if context is None else context.get(PROCESS)
        return task


class Streams:
    def __init__(self, scenario: Scenario, echo: Callable[[str], None] | None = None) -> None:
        self._scenario = scenario
        self._loop = _Loop()
        self._trace = trace = Trace(self._loop.time, echo)
        self._rng = rng_for(scenario.seed, "faults")
        rng = rng_for(scenario.seed, "network")
        self._network = SimNetwork(self._loop, rng, trace, scenario.link)
        self._medium = Medium(self._network, rng, scenario.lags_s, scenario.buffers_bytes)
        rng = rng_for(scenario.seed, "programs")
        self._world = World(scenario, Hosts(self._medium), Ledger(rng, trace), rng, scenario.burst)
        self._programs: dict[str, Program] = {}
        self._figures = Counter[str]()

    def run(self) -> Result:
        with ExitStack() as stack:
            stack.enter_context(captured_logs(self._trace))
            stack.enter_context(garbage_collector_disabled())
            stack.enter_context(self._world.hosts.installed())
            for limit in _LIMITS:
                stack.enter_context(patch.object(*limit))
            stack.callback(self._loop.dispose)
            try:
                self._loop.run_until_complete(self._phases())
            except Exception as error:
                raise SeedFailed(
                    f"{type(error).__name__}: {error}\n{self._scenario}\n{self._trace.tail()}\n"
                    f"Reproduce it: make streams SEEDS=1 START={self._scenario.seed}"
                ) from error
        self._figures["messages"] = self._world.ledger.arrived.total()
        return Result(self._trace.digest, self._loop.time(), dict(self._figures))

    async def _phases(self) -> None:
        scenario, world, rng = self._scenario, self._world, self._rng
        for name in (*scenario.nodes, *scenario.clients):
            self._start(name)
        while self._loop.time() < scenario.duration_s:
            await self._sleep(rng.expovariate(1 / 0.4))
            if scenario.faults:
                await self._inject(rng.choice(scenario.faults))
        self._trace.add("the faults end")
        self._network.heal()
        self._network.quality = LinkQuality()
        world.pace_s, world.burst = 0.5, 1
        for program in self._programs.values():
            self._loop.resume(program.process)
        nodes = [each for each in self._programs.values() if isinstance(each, Node)]
        for client in (each for each in self._programs.values() if isinstance(each, Client)):
            await self._until_served(client)
        await self._until("streams on TCP", lambda: all(node.is_in_touch() for node in nodes))
        world.is_talking = False
        await self._until("the last messages", lambda: all(node.has_sent_all() for node in nodes))
        for name in rng.sample(list(self._programs), len(self._programs)):
            await self._close(self._programs[name])
        self._check()

    async def _until_served(self, client: Client) -> None:
        client.responses = client.responses_on_tcp = 0
        has_room = self._scenario.max_connections == ROOMY
        await self._until(
            f"responses to {client.process.name}",
            lambda: (client.responses_on_tcp if has_room else client.responses) > 5,
        )

    # -- faults --------------------------------------------------------------------------------

    def _start(self, name: str) -> None:
        kind = Node if name in self._scenario.nodes else Client
        program = self._programs[name] = kind(self._world, name)
        self._loop.call_soon(program.start, context=program.process.context())

    async def _inject(self, fault: str) -> None:
        rng, loop = self._rng, self._loop
        name, other = rng.sample(list(self._programs), 2)
        program = self._programs[name]
        duration_s = rng.choice((0.05, 0.05, 0.5, 2.0, 6.0, KEEPALIVE_S + 1))
        self._trace.add(f"fault {fault}: {name}")
        self._figures["faults"] += 1
        if fault == "stall":
            self._network.cut(name, other)
            loop.call_outside(duration_s, self._network.heal)
        elif fault == "sever" and self._medium.ends:
            rng.choice(list(self._medium.ends)).sever()
        elif fault == "pause":
            program.process.pause()
            loop.call_outside(duration_s, loop.resume, program.process)
        elif fault == "kill":
            program.process.kill()
            self._start(name)
        elif fault == "restart" and program.process.state is State.RUNNING:
            await self._close(program)
            self._start(name)
        elif fault == "disconnect" and isinstance(program, Node):
            loop.call_soon(
                lambda: rng.choice(program.links).disconnect(), context=program.process.context()
            )

    # -- checks --------------------------------------------------------------------------------

    async def _close(self, program: Program) -> None:
        process = program.process
        closing = self._loop.spawn(process, program.close(), "close")
        await asyncio.wait([closing], timeout=1e-5)  # less than any delay of the network
        left: list[object] = [*map(str, self._world.hosts.ends_of(process))]
        left += [
            task
            for task, owner in self._loop.owners.items()
            if owner is process and not task.done()
        ]
        if isinstance(program, Node):
            left += [*program.server.listener._offers, *program.server.listener._connections]
            self._figures["dropped"] += sum(link.dropped for link in program.links)
        if left:
            raise Violation(f"after its close, {process.name} has {left}")
        process.kill()

    async def _until(self, what: str, condition: Callable[[], bool]) -> None:
        limit_s = self._loop.time() + LIVENESS_S
        while not condition():
            if self._loop.time() > limit_s:
                raise Violation(f"{what}: not within {LIVENESS_S:g} s after the faults")
            await self._sleep(_POLL_S)

    async def _sleep(self, duration_s: float) -> None:
        for _ in range(1 + int(duration_s / _POLL_S)):
            await asyncio.sleep(min(duration_s, _POLL_S))
            self._check()

    def _check(self) -> None:
        if self._world.ledger.violation is not None:
            raise self._world.ledger.violation
        for end in self._medium.ends:
            if isinstance(end, SimSocket) and end.protocol is not None:
                _within(f"{end}: unsent", end.get_write_buffer_size(), _MESSAGE_BYTES)
                unread_bytes = sum(map(len, end.protocol._unread))
                _within(f"{end}: unread", unread_bytes, _UNREAD_BYTES + READ_BYTES + _MESSAGE_BYTES)
        for name, node in self._programs.items():
            if not isinstance(node, Node) or not node.process.alive:
                continue
            for link in node.links:
                queued_bytes = sum(len(payload) for _, payload in link._queue)
                _within(f"{name}: queued", queued_bytes, _QUEUE_BYTES if link.connected else 0)
            for dialling in node.server.peers._dials.values():
                if dialling.done():
                    raise Violation(f"{name} no longer connects: {dialling!r}")


def _within(what: str, size_bytes: int, limit_bytes: int) -> None:
    if size_bytes > limit_bytes:
        raise Violation(f"{what} bytes are {size_bytes}, and their limit is {limit_bytes}")
