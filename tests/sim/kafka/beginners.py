"""Clients that meet a node or a topic in its first moments."""

import asyncio
import random
from typing import TYPE_CHECKING, Any, Final

from quorumlog.server.kafka.wire.codes import Code
from sim.history import Violation
from sim.kafka.clients import Client, Retry
from sim.node import SimNode
from sim.process import Process

if TYPE_CHECKING:
    from sim.kafka.workload import KafkaClients

_FIRST_BACKOFF_S: Final = 0.002
_LONGEST_BACKOFF_S: Final = 0.5

_NOT_READY: Final = (Code.LEADER_NOT_AVAILABLE, Code.UNKNOWN_TOPIC_OR_PARTITION)
_TOO_FEW_NODES: Final = (Code.INVALID_REPLICATION_FACTOR, Code.INVALID_REQUEST)


class EarlyClient(Client):
    """Starts together with a process of a node, and asks it for Metadata until it answers."""

    def __init__(
        self, world: "KafkaClients", process: Process, rng: random.Random, node: SimNode
    ) -> None:
        super().__init__(world, process, rng)
        self._address = node.address
        self._server = node.process
        self._backoff_s = _FIRST_BACKOFF_S
        self._has_answer = False

    @property
    def is_done(self) -> bool:
        return self._has_answer or not self._server.alive or self.world.is_over

    def backoff_s(self) -> float:
        self._backoff_s = min(2 * self._backoff_s, _LONGEST_BACKOFF_S)
        return self._backoff_s

    async def step(self) -> None:
        self.world.counts["metadata requests to a starting node"] += 1
        self.start_at(self._address)
        await self.refresh()
        self._has_answer = True


class KafkaGoWriter(Client):
    """Lets Metadata create two topics: one during the faults, and one after them.

    kafka-go's writer takes a topic without an error for ready. If the partition has no leader in
    that answer, the write fails for good.
    """

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self._topics = [f"{process.name}.early", f"{process.name}.late"]
        self._start_s = world.loop.time() + rng.uniform(0, world.swarm.fault_duration_s)

    @property
    def is_done(self) -> bool:
        return not self._topics

    def waits_for(self) -> str | None:
        return f"topic {self._topics[0]}" if self._topics else None

    def backoff_s(self) -> float:
        return self.rng.choice((0.005, 0.1))

    async def step(self) -> None:
        is_late = len(self._topics) == 1
        if self.world.loop.time() < self._start_s or (is_late and not self.world.is_calm):
            await asyncio.sleep(0.2)
            return
        topic, addresses = await self.describe(self._topics[0], create=True)
        # After a drain, the cluster may have fewer active nodes than the topic needs replicas.
        expected = _NOT_READY + _TOO_FEW_NODES if self.world.swarm.moves else _NOT_READY
        if self.code_of(f"creation of {topic.name}", topic, expected):
            raise Retry
        for each in topic.partitions:
            if each.leader_id not in addresses and not self._has_had_a_leader(topic.name, each):
                raise Violation(f"kafka-go fails to write to a topic without a leader: {topic}")
        self.world.counts["topics created by Metadata"] += 1
        self._topics.pop(0)

    def _has_had_a_leader(self, topic: str, partition: Any) -> bool:
        """A partition can also lose its leader in Kafka."""
        group = self.world.machines.metadata.partition(topic, partition.partition_index).group
        history = self.world.histories.get(group)
        return history is not None and bool(history.leaders)
