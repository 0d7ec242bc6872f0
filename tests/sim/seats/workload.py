"""Runs one group with members of Kafka's new protocol, and classic or native ones beside them.

During the faults, the instances of the application go through ``swarm.protocols``, each at its own
time, and are paused and killed. After the faults:

1. Each partition must get one owner, and all records must be committed.
2. The group gets another coordinator, which must move no partition.
3. The programs stop without leaving. With pipelines, each record must have exactly one copy.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from quorumlog.client.groups import joining
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.names import GROUP_TABLE, SHARED_GROUPS
from quorumlog.server.kafka.groups import limits
from sim.history import GroupHistory, Violation
from sim.kafka import seeds as kafka_seeds
from sim.kafka.workload import KafkaClients
from sim.process import Process
from sim.seats import seeds
from sim.seats.ledger import PARTITIONS, SeatLedger
from sim.swarm import rng_for
from sim.transactions.ledger import Transaction
from sim.transactions.workload import TransactionalClients
from support.faults.group_programs import COPIERS, COPIES, COPY_PARTITIONS, INPUTS, READERS
from support.history.groups import value_at

_FEEDER: Final = "feeder"
_DEPLOYMENTS: Final = 6
_SESSION_S: Final = 3
_HEARTBEAT_MS: Final = 300
_QUIET_S: Final = 4.2
"""Longer than any session, so that no member that has gone is left."""
_POLL_S: Final = 0.1


class SeatedClients(TransactionalClients):
    """The clients of ``swarm.kafka``, if ``swarm.protocols`` is set. ``TOPIC`` has the output of
    the pipelines."""

    PARTITIONS = range(2)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._is_exact = seeds.PIPELINE in self.swarm.kafka
        name = COPIERS if self._is_exact else READERS
        ending = "/$ü *" if self.swarm.kafka_groups == kafka_seeds.SHARED else ""
        self.group = SeatLedger(name + ending, self._history_of_table, self.counts)
        self._groups = {name: self.group}
        self.assignor = rng_for(self.swarm.seed, "assignor").choice((None, "uniform", "range"))
        self.copies: dict[Transaction, dict[int, range]] = {}
        """The inputs of each transaction of a pipeline."""
        self._started_s = 0.0

    @property
    def topics(self) -> dict[str, dict[str, Any]]:
        topics = super().topics | {INPUTS: {"partitions": len(PARTITIONS)}}
        if self._is_exact and seeds.NATIVE_MEMBER in self.swarm.kafka:
            topics[COPIES] = {"partitions": COPY_PARTITIONS}
        return topics

    @contextmanager
    def seeded_modules(self) -> Iterator[None]:
        """Let sessions end within a run. Native members store their host and their process id."""
        host, process = SimpleNamespace(gethostname=str), SimpleNamespace(getpid=int)
        with (
            super().seeded_modules(),
            patch.multiple(limits, SESSION_MS=_SESSION_S * 1000, HEARTBEAT_MS=_HEARTBEAT_MS),
            patch.multiple(joining, socket=host, os=process),
        ):
            yield

    def _history(self, topic: str, partition: int) -> GroupHistory:
        group = self.machines.metadata.partition(topic, partition).group
        return self.histories.get(group) or GroupHistory(group)

    def end_of(self, partition: int) -> int:
        return self._history(INPUTS, partition).end_offset

    # -- processes -----------------------------------------------------------------------------

    def start(self) -> None:
        self._started_s = self.loop.time()
        super().start()
        process = Process(_FEEDER)
        self._tasks[_FEEDER] = self.loop.spawn(process, self._feed(process), "kafka")

    async def _feed(self, process: Process) -> None:
        rng, ends = rng_for(self.swarm.seed, _FEEDER), Counter[int]()
        async with self.fabric.new_client(self.machines.servers, process, rng, 600.0) as client:
            producer = client.producer(INPUTS, delivery_timeout_s=600.0)
            while not self.is_calm:
                at = rng.choice(PARTITIONS)
                for _ in range(rng.randint(1, 3)):
                    await producer.submit(value_at(at, ends[at]), partition=at)
                    ends[at] += 1
                await asyncio.sleep(rng.uniform(0, 0.4))
            await producer.close()

    def protocol_of(self, name: str) -> str:
        """Each change takes one part of the faults, in which an instance may also go back."""
        protocols = self.swarm.protocols
        if self.is_calm:
            return protocols[-1]
        elapsed = (self.loop.time() - self._started_s) / self.swarm.fault_duration_s
        concern = f"deployment of {name} at {int(elapsed * _DEPLOYMENTS)}"
        delay = rng_for(self.swarm.seed, concern).uniform(-0.7, 0.7)
        return protocols[min(max(int(elapsed * len(protocols) - delay), 0), len(protocols) - 1)]

    async def linger(self, process: Process, rng: random.Random) -> None:
        """No process gets a successor while it runs. Most of the time, a member is left alone."""
        if rng.random() < 0.3:
            await KafkaClients.linger(self, process, rng)

    # -- after the faults ----------------------------------------------------------------------

    async def finish(self) -> None:
        await self._tasks[_FEEDER]
        await super().finish()

    async def _before_last_reading(self) -> None:
        moves = await self._quiet_moves()
        await self._change_coordinator()
        await asyncio.sleep(_SESSION_S + 1)
        self.group.catch_up()
        if self.group.moves != moves or self._waiting():
            raise Violation(f"another coordinator moves partitions: {self._waiting()}")
        await super()._before_last_reading()
        await self._settle("in delivering the copies")
        if self._is_exact:
            self._check_copies()

    async def _quiet_moves(self) -> int:
        """Wait until no partition moves any more, and return the number of moves."""
        for _ in range(5):
            await self._settle("before a change of the coordinator")
            moves = self.group.moves
            await asyncio.sleep(_QUIET_S)
            self.group.catch_up()
            if self.group.moves == moves:
                return moves
        raise Violation("the partitions keep moving")

    async def _change_coordinator(self) -> None:
        is_shared = self.group.was_shared and not self.group.has_moved
        table = SHARED_GROUPS if is_shared else GROUP_TABLE + self.group.name
        history, rng = self._history(table, 0), rng_for(self.swarm.seed, "next coordinator")
        term = max(history.leaders)
        while max(history.leaders) == term:
            node = self.machines.nodes[history.leaders[term]]
            replica = node.host.replicas[history.group]
            target = rng.choice(sorted(set(replica.core.members.voters) - {node.node_id}))
            with suppress(QuorumlogError):
                node.process.context().run(replica.transfer_leadership, target)
            await asyncio.sleep(10 * _POLL_S)
        self.counts["changes of the coordinator"] += 1

    def _waiting(self) -> list[str]:
        waiting = super()._waiting()
        if self.must_stop:
            is_missing = self._is_exact and self._copied().total() < self._inputs().total()
            return [*waiting, f"{self._inputs() - self._copied()}"] if is_missing else waiting
        group = self.group
        group.catch_up()
        for at in PARTITIONS:
            if len(readers := group.readers_of(at)) != 1:
                waiting.append(f"partition {at} has the owners {readers}")
            if group.offsets[at] != self.end_of(at):
                waiting.append(f"partition {at} is at {group.offsets[at]} of {self.end_of(at)}")
        return waiting

    def _inputs(self) -> Counter[bytes]:
        return Counter(value_at(at, each) for at in PARTITIONS for each in range(self.end_of(at)))

    def _copied(self) -> Counter[bytes]:
        self.ledger.log_of(0)
        copied = Counter(
            value_at(at, offset)
            for transaction, inputs in self.copies.items()
            for at, offsets in inputs.items()
            for offset in offsets
            if transaction.is_committed
        )
        for at in range(COPY_PARTITIONS) if COPIES in self.topics else ():
            copied.update(self._history(COPIES, at).records)
        return copied

    def _check_copies(self) -> None:
        inputs, copied = self._inputs(), self._copied()
        self.counts["records copied once"] += copied.total()
        if copied != inputs:
            raise Violation(f"not exactly once: {copied - inputs}, but not {inputs - copied}")
