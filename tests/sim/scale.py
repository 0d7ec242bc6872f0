"""A large cluster in virtual time: ``make scale NODES=30 PARTITIONS=20000``.

Every node is whole, with its replicas and the default settings. Virtual time ignores how long code
runs, so the processor time of each node is measured as well. Its longest callback is the time for
which a real node would send no heartbeat.
"""

import argparse
import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from quorumlog.client.client import AsyncClient
from quorumlog.log.config import LogConfig
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.server.broker.limits import Limits
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.types import METADATA_GROUP, NodeId
from sim.executor import ExecutorSpeed
from sim.faults import QUIET_LINK
from sim.history import Violation
from sim.isolation import captured_logs, garbage_collector_disabled
from sim.loop import SimLoop
from sim.machines import Machines, address_of
from sim.membership import Roster, member
from sim.network import SimNetwork
from sim.node import NodeSettings, SimNode, World
from sim.process import PROCESS, Process
from sim.rpc import RpcFabric
from sim.trace import Trace

PARTITIONS_PER_TOPIC = 100
IDLE_S = 10.0
STEP_LIMIT_S = 120.0

_SETTINGS = NodeSettings(
    replication=ReplicationConfig(reserve_bytes=0),
    # A simulated disk keeps preallocated space in memory.
    log=LogConfig(segment_bytes=8 * 1024),
    limits=Limits(),
    retention=RetentionConfig(),
    balance=BalanceConfig(),
    executor=ExecutorSpeed(),
    scrubs=False,
    max_drift=0.0,
    max_skew_ms=0,
)


class MeteredLoop(SimLoop):
    """Adds up the processor time of each process, and keeps its longest callback."""

    def __init__(self) -> None:
        super().__init__(max_turns=1 << 40, max_turns_at_once=1 << 20)
        self.used_s: Counter[str] = Counter()
        self.longest_s: Counter[str] = Counter()

    def call_soon(self, callback, *args, context=None):
        return super().call_soon(self._metered, callback, args, context=context)

    def call_at(self, when, callback, *args, context=None):
        return super().call_at(when, self._metered, callback, args, context=context)

    def _metered(self, callback, args) -> None:
        began_s = time.thread_time()
        callback(*args)
        took_s = time.thread_time() - began_s
        if (process := PROCESS.get()) is not None:
            self.used_s[process.name] += took_s
            if took_s > self.longest_s[process.name]:
                self.longest_s[process.name] = took_s


@dataclass(frozen=True)
class Step:
    """What one step has cost. The processor times are those of the node with the highest one."""

    name: str
    virtual_s: float
    messages: int
    used_s: float
    longest_s: float

    def __str__(self) -> str:
        return (
            f"| {self.name} | {self.virtual_s:.1f} s | {self.messages:,} | {self.used_s:.2f} s "
            f"| {self.longest_s * 1000:.0f} ms |"
        )


class LargeCluster:
    def __init__(self, nodes: int, partitions: int, on_step: Callable[[Step], None]) -> None:
        self._size, self._partitions, self._on_step = nodes, partitions, on_step
        self._loop = loop = MeteredLoop()
        trace = Trace(loop.time)
        self._network = SimNetwork(loop, random.Random(0), trace, QUIET_LINK)
        self._fabric = RpcFabric(self._network)
        voters = tuple(NodeId(f"n{number}") for number in (1, 2, 3))
        members = [member(name, address_of(name)) for name in voters]
        roster = Roster(loop, random.Random(1), members, reports_failures=True)
        world = World(loop, trace, self._network, self._fabric, _SETTINGS, roster, Members(voters))
        self._machines = Machines(world, seed=0)

    def run(self) -> int:
        """Return the size of the metadata's snapshot. Raises Violation or SimulationError."""
        process = Process("operator")
        with captured_logs(None), garbage_collector_disabled():
            try:
                self._loop.run_until_complete(self._loop.spawn(process, self._run(process), "run"))
            finally:
                self._loop.dispose()
        return len(self._machines.metadata.snapshot())

    async def _run(self, process: Process) -> None:
        machines = self._machines
        async with self._step(f"{self._size} nodes form a cluster"):
            for node in machines.nodes.values():
                node.start()
            while len(machines.nodes) < self._size:
                machines.join()
            await self._until(self._agree)
        connector = self._fabric.client(process)
        async with AsyncClient(*machines.servers, connector=connector) as client:
            await self._create(client)
            await self._look(client)
            await self._fail(client)
        async with self._step("A new node gets the metadata"):
            machines.join()
            await self._until(self._agree)
        if len({node.metadata.snapshot() for node in self._up()}) != 1:
            raise Violation("nodes have different metadata at the same index")

    async def _create(self, client: AsyncClient) -> None:
        async with self._step(f"{self._partitions:,} partitions are created and have leaders"):
            for first in range(0, self._partitions, PARTITIONS_PER_TOPIC):
                count = min(PARTITIONS_PER_TOPIC, self._partitions - first)
                await client.create_topic(f"t{first}", count, replicas=3)
            await self._until(self._all_led)
        held = [len(node.metadata.groups_of(node.node_id)) for node in self._up()]
        if sum(held) != 3 * self._partitions or max(held) > 1.05 * min(held) + 1:
            raise Violation(f"the replicas are not spread evenly: {held}")
        await asyncio.sleep(IDLE_S)
        async with self._step("Idle"):
            await asyncio.sleep(IDLE_S)

    async def _look(self, client: AsyncClient) -> None:
        async with self._step("`cluster status`"):
            status = await client.cluster_status()
        if len(status.nodes) != self._size or status.partitions_under_replicated != 0:
            raise Violation(f"the status of a healthy cluster is {status}")
        async with self._step("`topic list`"):
            topics = await client.list_topics()
        if sum(bool(each.leader) for topic in topics for each in topic.partitions) != (
            self._partitions
        ):
            raise Violation("the list of topics lacks partitions or their leaders")
        async with self._step("`cluster can-stop`"):
            answer = await client.can_stop("n1")
        if not answer.can_stop:
            raise Violation(f"a node of a healthy cluster cannot stop: {answer}")

    async def _fail(self, client: AsyncClient) -> None:
        victim = next(node for node in self._up() if node.host.replicas[METADATA_GROUP].serving)
        async with self._step("The metadata's leader is killed, and all partitions have leaders"):
            victim.crash(power=True)
            await self._until(self._all_led)
        async with self._step("A topic is created without it"):
            await client.create_topic("later", 1, replicas=3)
            async with client.producer("later") as producer:
                await producer.send(b"record")
        self._partitions += 1
        async with self._step("It starts again, and opens its replicas"):
            victim.start()
            await self._until(lambda: self._agree() and victim.synced)

    def _up(self) -> list[SimNode]:
        return [node for node in self._machines.nodes.values() if node.up]

    def _agree(self) -> bool:
        """Whether all nodes are registered, and have applied the same metadata."""
        nodes = self._machines.nodes.values()
        return len({node.metadata.applied_index for node in nodes}) == 1 and all(
            node.ready and len(node.metadata.nodes()) == len(nodes) for node in nodes
        )

    def _all_led(self) -> bool:
        led = {
            group
            for node in self._up()
            for group, replica in node.host.replicas.items()
            if replica.serving
        }
        return len(led) == self._partitions + 1

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await asyncio.sleep(0.1)

    @asynccontextmanager
    async def _step(self, name: str) -> AsyncIterator[None]:
        loop = self._loop
        began_s, sent = loop.time(), self._network.sent
        loop.end_s = began_s + STEP_LIMIT_S
        loop.used_s.clear()
        loop.longest_s.clear()
        yield
        used_s, longest_s = (
            max(each[node] for node in self._machines.nodes)
            for each in (loop.used_s, loop.longest_s)
        )
        messages = self._network.sent - sent
        self._on_step(Step(name, loop.time() - began_s, messages, used_s, longest_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=30)
    parser.add_argument("--partitions", type=int, default=20_000)
    options = parser.parse_args()
    print("| step | virtual time | messages | CPU time of the busiest node | longest callback |")
    print("|---|---|---|---|---|")
    cluster = LargeCluster(options.nodes, options.partitions, lambda step: print(step, flush=True))
    print(f"\nThe metadata has {cluster.run():,} bytes.")


if __name__ == "__main__":
    main()
