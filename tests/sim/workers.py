"""Machines with several workers, which get more and fewer of them, and crash with all of them.

The other faults hit single workers. ``MetadataChecker`` checks that no two voters share a machine.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from typing import Final

from quorumlog.client.client import AsyncClient
from quorumlog.protocol.workers import number_of
from quorumlog.server.admin.worker_count import WorkerCount
from quorumlog.types import NodeId
from sim.loop import SimLoop
from sim.machines import Machines
from sim.node import SimNode
from sim.process import Process
from sim.reassignment import machine_name
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace

WORKER_SEEDS: Final = range(35_000_000, 36_000_000)
"""All of these seeds have workers."""
_FIRST_SEED: Final = 100_000_000
"""From here on, this share of the seeds has them. Earlier seeds keep their meaning."""
_SHARE: Final = 0.05

_CLIENT: Final = "balancer"
_MOST_WORKERS: Final = 3
_SETTLE_S: Final = 120.0


def has_workers(seed: int) -> bool:
    is_drawn = seed >= _FIRST_SEED and rng_for(seed, "has workers").random() < _SHARE
    return is_drawn or seed in WORKER_SEEDS


def with_workers(drawn: Swarm) -> Swarm:
    return replace(
        drawn,
        has_workers=True,
        moves=True,
        churns=False,
        nodes=rng_for(drawn.seed, "machines").choice((3, 3, 4)),
        partitions=4,
        recreates_topic=False,
        fault_duration_s=max(drawn.fault_duration_s, 6.0),
        fault_interval_s=max(drawn.fault_interval_s, 0.4),
    )


class Workers:
    """Does what the supervisors and their operators do."""

    def __init__(
        self, swarm: Swarm, loop: SimLoop, fabric: RpcFabric, machines: Machines, trace: Trace
    ) -> None:
        self.names = [_CLIENT] if swarm.has_workers else []
        self.crashes = 0
        self._swarm = swarm
        self._loop = loop
        self._fabric = fabric
        self._machines = machines
        self._trace = trace
        self._rng = rng_for(swarm.seed, "workers")
        self._counts = dict.fromkeys(machines.nodes, 2) if self.names else {}
        self._counted: dict[NodeId, Process] = {}
        """The process of each worker 0 that runs ``WorkerCount``."""
        self._is_calm = False
        self._tasks: list[asyncio.Task[None]] = []

    def of_machine(self, node: NodeId) -> list[SimNode]:
        name = machine_name(node)
        return [each for each in self._machines.members if machine_name(each.node_id) == name]

    def join(self) -> None:
        """Start the workers that are missing."""
        for machine, count in self._counts.items():
            present = {number_of(each.node_id) for each in self.of_machine(machine)}
            for number in sorted(set(range(count)) - present):
                self._machines.join(f"{machine}+{number}-")

    def start(self) -> None:
        if self.names:
            self._set_balance(True)
            self._tasks += map(asyncio.create_task, (self._supervise(), self._restart_machines()))

    def calm(self) -> None:
        self._is_calm = True

    async def _supervise(self) -> None:
        while True:
            self.join()
            for machine, count in self._counts.items():
                node = self._machines.nodes[machine]
                if node.ready and node.broker and self._counted.get(machine) is not node.process:
                    self._counted[machine] = node.process
                    work = WorkerCount(node.broker, count, node.clock).run()
                    self._loop.spawn(node.process, work, "worker count")
            await asyncio.sleep(0.1)

    async def _restart_machines(self) -> None:
        """Crash a machine, and start it with any number of workers."""
        rng = self._rng
        while True:
            await asyncio.sleep(rng.uniform(0, self._swarm.fault_duration_s / 3))
            if self._is_calm:
                return
            machine = rng.choice(sorted(self._counts))
            self._counts[machine] = rng.randint(1, _MOST_WORKERS)
            self._trace.add(f"{machine} crashes, and gets {self._counts[machine]} workers")
            self.crashes += 1
            for each in self.of_machine(machine):
                if each.up:
                    each.crash(power=self._swarm.may_cut_power)
            await asyncio.sleep(rng.uniform(0, 1))
            for each in self.of_machine(machine):
                if not each.up:
                    each.start()

    async def wait_for_counts(self) -> None:
        """Wait until each machine has exactly its workers, all of them active."""
        if not self.names:
            return
        self._loop.end_s += _SETTLE_S
        await self._tasks[-1]
        wanted = sorted((it, n) for it, count in self._counts.items() for n in range(count))
        while True:
            nodes, may_lead = self._machines.metadata.nodes(), self._machines.metadata.may_lead
            found = sorted((machine_name(each.id), number_of(each.id)) for each in nodes)
            if found == wanted and all(may_lead(each.id) for each in nodes):
                return
            await asyncio.sleep(0.1)

    async def wait_until_balanced(self) -> None:
        """Wait until the workers of each machine have equal numbers of replicas."""
        if not self.names:
            return
        while not self._is_balanced():
            await asyncio.sleep(0.1)
        await self._set_balance(False)

    def _is_balanced(self) -> bool:
        partitions = [each for it in self._machines.metadata.topics() for each in it.partitions]
        counts = Counter(node for each in partitions for node in each.replicas)
        of_machines = ([counts[it.node_id] for it in self.of_machine(n)] for n in self._counts)
        is_moving = any(each.pending_replicas for each in partitions)
        return not is_moving and all(max(each) - min(each) < 2 for each in of_machines)

    def _set_balance(self, is_on: bool) -> "asyncio.Task[None]":
        process = Process(_CLIENT)

        async def work() -> None:
            client: AsyncClient
            servers = self._machines.servers
            async with self._fabric.new_client(servers, process, self._rng, _SETTLE_S) as client:
                await client.alter_cluster(balance=is_on)

        return self._loop.spawn(process, work(), "balance")
