"""The world of the scenario in virtual time. A seed decides everything that happens in it.

The commands are those of the real command line. Each runs in a thread that takes turns with the
event loop, and gets the disk, the clock and the network of the simulation.
"""

import asyncio
import io
import os
import pkgutil
import random
import sys
import threading
import time
import uuid
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from contextvars import ContextVar
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import structlog

from quorumlog._base.ports import Bucket
from quorumlog._base.runtime import logger
from quorumlog._base.runtime.system import SystemClock, SystemDisk, ThreadExecutor
from quorumlog._shared.net.buckets.locations import open_bucket
from quorumlog.backups import lost_nodes
from quorumlog.cli import connect
from quorumlog.cli import main as command_line
from quorumlog.client.client import AsyncClient
from quorumlog.client.groups import joining
from quorumlog.eventstore import event_ids
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.replication import trimmer
from quorumlog.server.node import node, scrub_calls, scrubbing
from quorumlog.server.partition.bucket.storage import TieringConfig
from sim.clock import SimClock
from sim.disk import SimDisk
from sim.executor import ExecutorSpeed, SimExecutor
from sim.loop import SimLoop
from sim.network import LinkQuality, SimNetwork
from sim.restore.blocking import BlockingCall
from sim.rpc import RpcFabric
from sim.swarm import rng_for
from sim.trace import Trace
from year import simulated_kafka
from year.simulated_host import SOCKETS, SimHost, new_gossip_network, present_process
from year.world import Ended

_POLL_S: Final = 0.05
_AWAKE_S: Final = 2.0
"""After each jump of the time, the nodes run for this long."""

_COMMAND: ContextVar[BlockingCall[int]] = ContextVar("command")


class SimulatedWorld:
    """Implements :class:`year.world.World`."""

    day_s = 86_400
    patience_s = 90.0
    can_fill_disks = True

    def __init__(
        self,
        seed: int,
        directory: Path,
        echo: Callable[[str], None] | None,
        *,
        nodes_may_fail: bool = False,
    ) -> None:
        """``echo`` is called with each line that a node logs. Without ``nodes_may_fail``, a node
        that exits with an error ends the run."""
        self.directory = directory
        self.loop = SimLoop(end_s=float("inf"), max_turns=sys.maxsize)
        self.trace = Trace(self.loop.time)
        self._echo = echo
        self._seed = seed
        self._rng = rng_for(seed, "world")
        self._clock = SimClock(self.loop)
        network = SimNetwork(self.loop, rng_for(seed, "network"), self.trace, LinkQuality())
        self._fabric = RpcFabric(network)
        self._gossip = new_gossip_network(self._fabric)
        self._share = SimDisk(rng_for(seed, "share"))
        """The network mount with the buckets."""
        self._skipped_s = 0.0
        self._nodes_may_fail = nodes_may_fail
        self._hosts = 0
        self._own_host = self.new_host("operator")
        self._events: list[dict[str, Any]] = []

    def run_to_end(self, scenario: Coroutine[Any, Any, None]) -> None:
        """Run ``scenario`` on the machine of the operator. Can be called only once."""
        context = self._own_host.new_process("operator").context()
        with self._installed():
            try:
                self.loop.run_until_complete(self.loop.create_task(scenario, context=context))
            finally:
                self.loop.dispose()

    def now_ms(self) -> int:
        return self._clock.wall_ms()

    def awake_s(self) -> float:
        return self.loop.time() - self._skipped_s

    async def pass_days(self, days: float) -> None:
        """All machines are suspended meanwhile, because a year of heartbeats would take weeks."""
        self._skipped_s += days * self.day_s
        self.loop.jump(days * self.day_s)
        await asyncio.sleep(_AWAKE_S)

    def new_host(self, name: str) -> SimHost:
        self._hosts += 1
        rng = rng_for(self._seed, name)
        host = SimHost(name, self._hosts, self.directory, self._fabric, self._gossip, rng)
        host.may_fail = self._nodes_may_fail
        return host

    def new_client(self, servers: Sequence[str], timeout_s: float) -> AsyncClient:
        return self._fabric.new_client(servers, present_process(), self._rng, timeout_s)

    async def run(
        self,
        arguments: Sequence[str],
        host: SimHost | None = None,
        variables: Mapping[str, str] = {},
    ) -> Ended:
        process = (host or self._own_host).new_process("command")
        settings = connect.CliContext(connector=self._fabric.client(process), environment={})
        call, context = BlockingCall[int](), process.context()
        context.run(_COMMAND.set, call)
        with (
            redirect_stdout(io.StringIO()) as stdout,
            redirect_stderr(io.StringIO()) as stderr,
            patch.object(sys, "stdin", io.StringIO()),
            patch.dict(os.environ, variables),
        ):
            code = await call.run(lambda: context.run(command_line.run, arguments, settings))
        process.kill()
        return Ended(code, stdout.getvalue(), stderr.getvalue())

    def new_location(self, name: str) -> str:
        """The real folder stays empty. The commands only check that it exists."""
        (folder := self.directory / name).mkdir()
        self._share.make_directory(str(folder))
        return str(folder)

    def bucket(self, location: str) -> Bucket:
        return self._open_bucket("location", location, None, self._new_executor(1))

    def set_reachable(self, location: str, is_reachable: bool) -> None:
        away = f"{location}.away"
        self._share.rename(*((away, location) if is_reachable else (location, away)))

    async def kafka_send(
        self, servers: Sequence[str], topic: str, partition: int, values: Sequence[bytes]
    ) -> list[int]:
        return await self._kafka(servers, topic, partition).send(values)

    async def kafka_read(
        self, servers: Sequence[str], topic: str, partition: int
    ) -> dict[int, bytes]:
        return await self._kafka(servers, topic, partition).read()

    def new_log_events(self) -> list[dict[str, Any]]:
        events, self._events = self._events, []
        return events

    def _kafka(self, servers: Sequence[str], topic: str, partition: int) -> simulated_kafka.Client:
        return simulated_kafka.Client(
            self._fabric, self._rng, servers, topic, partition, self.patience_s
        )

    # -- what the product gets instead of the operating system ---------------------------------

    @contextmanager
    def _installed(self) -> Iterator[None]:
        _import_product()
        chance = rng_for(self._seed, "system")
        seed, run = random.Random.seed, self._run_for_command

        def seed_from_chance(rng: random.Random, value: Any = None, version: int = 2) -> None:
            seed(rng, chance.getrandbits(64) if value is None else value, version)

        with ExitStack() as stack:
            for target, name, value in (
                (os, "urandom", chance.randbytes),
                (random, "_urandom", chance.randbytes),
                (random.Random, "seed", seed_from_chance),
                (uuid, "uuid4", lambda: uuid.UUID(int=chance.getrandbits(128))),
                (event_ids, "_random", chance),
                (time, "time_ns", lambda: self.now_ms() * 1_000_000),
                (trimmer, "Event", _StopWithoutWaits),
                (scrubbing, "Event", _StopWithoutWaits),
                (scrub_calls, "Event", _StopWithoutWaits),
                (joining, "socket", SimpleNamespace(gethostname=lambda: "host")),
                (joining, "os", SimpleNamespace(getpid=lambda: 1)),
                (lost_nodes, "asyncio", SimpleNamespace(run=run)),
                (node, "PinnedDisk", lambda: present_process().host.disk),
                (lost_nodes, "_accepts", _no_other_program_listens),
                (self.loop, "run_in_executor", self._run_in_executor),
            ):
                stack.enter_context(patch.object(target, name, value))
            for function in (KeyRing.__init__, KeyRing.generate):
                stack.callback(setattr, function, "__defaults__", function.__defaults__)
                function.__defaults__ = (chance.randbytes,)
            stack.callback(logger.PROCESSORS.__setitem__, slice(None), list(logger.PROCESSORS))
            logger.PROCESSORS[:] = [self._note_event]
            stack.enter_context(
                _replaced(
                    *SOCKETS,
                    (SystemClock, lambda: self._clock),
                    (SystemDisk, lambda: present_process().host.disk),
                    (ThreadExecutor, self._new_executor),
                    (TieringConfig, _with_small_parts),
                    (open_bucket, self._open_bucket),
                    (connect.run_async, run),
                )
            )
            yield

    def _new_executor(self, threads: int, **options: Any) -> Any:
        executor = SimExecutor(present_process(), self._rng, ExecutorSpeed())
        return SimpleNamespace(run=executor.run, close=lambda: None, abandon=lambda: None)

    def _run_in_executor(self, executor: object, function: Any, *arguments: object) -> Any:
        return self._new_executor(1).run(lambda: function(*arguments))

    def _open_bucket(self, name: str, location: str, disk: object, *more: Any, **named: Any) -> Any:
        return open_bucket(name, location, self._share, *more, **named)

    def _run_for_command(self, main: Coroutine[Any, Any, Any]) -> Any:
        """In the thread of a command: let the simulation run until ``main`` has ended."""
        task = self.loop.new_task(main)  # an eager task would need the thread of the loop
        while not task.done():
            _COMMAND.get().sleep(_POLL_S)
        return task.result()

    def _note_event(self, target: object, level: str, event: dict[str, Any]) -> None:
        if level != "debug":
            process = present_process()
            event = {**event, "level": level, "process": process.name, "host": process.host.name}
            self._events.append(event)
            if self._echo is not None:
                self._echo(f"{self.loop.time():.3f} {event}")
        raise structlog.DropEvent


def _import_product() -> None:
    """A module that is imported during a run could keep a simulated part for later tests."""
    packages = ("backups", "client", "coordination", "eventstore", "log", "server")
    for name in packages:
        package = import_module(f"quorumlog.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)


async def _no_other_program_listens(address: str) -> bool:
    return False


def _with_small_parts(*arguments: Any, **named: Any) -> TieringConfig:
    """So that small topics have several blocks and pages, and the cache hides no lost object."""
    config = TieringConfig(*arguments, **named)
    return replace(config, cache_bytes=16 * 1024, block_bytes=4096, page_objects=4)


class _StopWithoutWaits(threading.Event):
    """Compaction and scrubbing keep their rates by waiting for this signal. Here they run within
    one moment of virtual time, so no wait would pay off, and each would be longer than the last."""

    def wait(self, timeout: float | None = None) -> bool:
        return self.is_set()


@contextmanager
def _replaced(*pairs: tuple[object, object]) -> Iterator[None]:
    """Replace the first object of each pair by the second, in all modules of the product."""

    def exchange(replacements: dict[int, object]) -> None:
        for name, module in list(sys.modules.items()):
            if name.startswith("quorumlog."):
                for attribute, value in list(vars(module).items()):
                    if id(value) in replacements:
                        setattr(module, attribute, replacements[id(value)])

    exchange({id(real): simulated for real, simulated in pairs})
    try:
        yield
    finally:
        # This also finds the modules that were imported meanwhile.
        exchange({id(simulated): real for real, simulated in pairs})
