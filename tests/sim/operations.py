"""A cluster that balances itself over three racks, and a topic that is deleted and brought back."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumlog.client.client import AsyncClient
from quorumlog.errors import NotFound, QuorumlogError
from sim.history import Violation
from sim.loop import SimLoop
from sim.machines import Machines
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace

OPERATION_SEEDS: Final = range(10_000_000, 11_000_000)
"""All of these seeds have this workload."""
_FIRST_SEED: Final = 100_000_000
"""From here on, this share of the seeds has it. Earlier seeds keep their meaning."""
_SHARE: Final = 0.05

KEPT_TOPIC: Final = "kept"
_CLIENT: Final = "undeleter"
_TIMEOUT_S: Final = 60.0
_BALANCED_S: Final = 120.0


def has_operations(seed: int) -> bool:
    is_drawn = seed >= _FIRST_SEED and rng_for(seed, "has operations").random() < _SHARE
    return is_drawn or seed in OPERATION_SEEDS


def with_operations(drawn: Swarm) -> Swarm:
    """Faults are rarer than in other seeds, because balancing waits until all nodes are up."""
    return replace(
        drawn,
        balances=True,
        moves=True,
        churns=drawn.churns or rng_for(drawn.seed, "operations").random() < 0.5,
        nodes=5,
        partitions=4,
        recreates_topic=False,
        fault_duration_s=max(drawn.fault_duration_s, 8.0),
        fault_interval_s=max(drawn.fault_interval_s, 0.4),
    )


def rack_of(node: str) -> str:
    return f"rack-{int(node.removeprefix('n')) % 3}"


class Operations:
    def __init__(
        self, swarm: Swarm, loop: SimLoop, fabric: RpcFabric, machines: Machines, trace: Trace
    ) -> None:
        self.names = [_CLIENT] if swarm.balances else []
        self.topics: dict[str, dict[str, Any]] = (
            {KEPT_TOPIC: {"partitions": 2}} if self.names else {}
        )
        self.undeleted = 0
        self._loop = loop
        self._machines = machines
        self._trace = trace
        self._rng = rng_for(swarm.seed, "undeleter")
        self._client = partial(fabric.new_client, machines.servers)
        self._is_over = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        if self.names:
            process = Process(_CLIENT)
            self._task = self._loop.spawn(process, self._work(process), "operations")

    async def stop(self) -> None:
        """Wait until the topic is back. Raises Violation if it lacks an acknowledged record."""
        self._is_over = True
        if self._task is not None:
            await self._task

    async def _work(self, process: Process) -> None:
        acknowledged: list[bytes] = []
        async with self._client(process, self._rng, _TIMEOUT_S) as client:
            await client.alter_cluster(balance=True, keep_deleted_s=3600)
            await self._pile_up(client)
            while not self._is_over:
                async with client.producer(KEPT_TOPIC, delivery_timeout_s=_TIMEOUT_S) as producer:
                    for _ in range(3):
                        value = b"kept/%d" % len(acknowledged)
                        await producer.send(value, partition=len(acknowledged) % 2)
                        acknowledged.append(value)
                await asyncio.sleep(self._rng.uniform(0, 2))
                await client.delete_topic(KEPT_TOPIC)
                await asyncio.sleep(self._rng.choice((0, 0.1, 1.0)))
                if not await self._undelete(client):
                    return
                await asyncio.sleep(self._rng.uniform(0, 2))
            async with client.consumer(KEPT_TOPIC, follow=False) as consumer:
                found = [record.value async for record in consumer]
        if sorted(found) != sorted(acknowledged):
            raise Violation(f"the topic that was brought back has {found}, not {acknowledged}")

    async def _pile_up(self, client: AsyncClient) -> None:
        """Put all replicas on three nodes in two racks."""
        for topic in await client.list_topics():
            for each in topic.partitions:
                with suppress(QuorumlogError):
                    await client.assign_replicas(
                        topic.name, each.partition, ["n1", "n4", "n2"], pin=False
                    )

    async def _undelete(self, client: AsyncClient) -> bool:
        """Returns False if too many of its nodes were removed meanwhile."""
        while True:
            try:
                await client.undelete_topic(KEPT_TOPIC)
            except QuorumlogError as error:
                self._trace.add(f"not brought back: {error}")
                if "has no majority" in str(error):
                    return False
                if not isinstance(error, NotFound):
                    await asyncio.sleep(0.2)
                    continue
            self.undeleted += 1
            return True

    async def wait_until_balanced(self) -> None:
        if not self.names:
            return
        self._loop.end_s += _BALANCED_S
        while not self._is_balanced():
            await asyncio.sleep(0.1)

    async def stop_balancing(self) -> None:
        """Wait until nothing moves any more, for a check that leaders stay."""
        if self.names:
            process = Process(_CLIENT)
            await self._loop.spawn(process, self._turn_off(process), "operations")

    async def _turn_off(self, process: Process) -> None:
        async with self._client(process, self._rng, _TIMEOUT_S) as client:
            await client.alter_cluster(balance=False)
        while self._machines.metadata.settings.balance or any(
            each.pending_replicas
            for topic in self._machines.metadata.topics()
            for each in topic.partitions
        ):
            await asyncio.sleep(0.1)

    def _is_balanced(self) -> bool:
        """Whether nothing moves, racks are used, and the nodes of a rack have equal numbers."""
        metadata = self._machines.metadata
        nodes = [node.id for node in metadata.nodes()]
        partitions = [each for topic in metadata.topics() for each in topic.partitions]
        racks = len(set(map(rack_of, nodes)))
        if any(
            each.pending_replicas
            or len(set(map(rack_of, each.replicas))) < min(racks, len(each.replicas))
            for each in partitions
        ):
            return False
        counts = Counter(node for each in partitions for node in each.replicas)
        return all(
            counts[one] - counts[other] < 2
            for one in nodes
            for other in nodes
            if rack_of(one) == rack_of(other)
        )
