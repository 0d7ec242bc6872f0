"""Makes the disks of one, some or all nodes slow, so that each flush takes 0.3 to 3 s.

This happens once during the other faults, and once after they have ended. Then every group must
keep its leader and make progress.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Final

from quorumlog.client.client import AsyncClient
from quorumlog.client.producing.producer import AsyncProducer
from quorumlog.errors import OutcomeUnknown, TopicExists
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.machines import Machines
from sim.process import Process
from sim.rpc import RpcFabric
from sim.trace import Trace
from sim.workload import TOPIC

SHORTEST_S: Final = 0.3
LONGEST_S: Final = 3.0

SETTLING_S: Final = 20.0
"""In this time, leaders with slow disks may transfer their leadership to nodes with fast ones."""

LASTING_S: Final = 30.0
MOST_CHANGES: Final = 1
"""The number of leader changes per group that are allowed after that. The leadership may return to
the preferred replica."""

WRITE_EVERY_S: Final = 0.5
FEWEST_WRITES: Final = 3
"""The number of records that each partition must accept in both times. They are sent one after the
other, and each needs at most two flushes."""


class SlowDisks:
    def __init__(
        self,
        loop: SimLoop,
        fabric: RpcFabric,
        machines: Machines,
        history: Callable[[int], GroupHistory],
        *,
        partitions: int,
        rng: random.Random,
        trace: Trace,
    ) -> None:
        """``history`` returns the history of a partition of the topic."""
        self._loop = loop
        self._fabric = fabric
        self._machines = machines
        self._history = history
        self._partitions = partitions
        self._rng = rng
        self._trace = trace
        self._is_over = False

    def start(self, within_s: float) -> None:
        """Make some disks slow at a random time, until :meth:`heal` is called."""
        self._loop.call_outside(self._rng.uniform(0, within_s), self._begin)

    def heal(self) -> None:
        """Make all disks fast again."""
        self._is_over = True
        for node in self._machines.nodes.values():
            node.flush_s = None

    def _begin(self) -> None:
        if not self._is_over:
            self._slow_down()

    def _slow_down(self) -> None:
        nodes = self._machines.members
        longest_s = self._rng.choice((0.5, 1.0, LONGEST_S))
        chosen = self._rng.sample(nodes, self._rng.choice((1, len(nodes) // 2, len(nodes))))
        for node in chosen:
            node.flush_s = lambda: self._rng.uniform(SHORTEST_S, longest_s)
        names = [node.node_id for node in chosen]
        self._trace.add(f"the disks of {names} take up to {longest_s} s for a flush")

    async def check_progress(self, histories: dict[int, GroupHistory]) -> None:
        """Make disks slow without other faults. Raise Violation if leaders change, or if partitions
        accept too few records."""
        self._slow_down()
        process = Process("patient")
        written = [0] * self._partitions
        writing = self._loop.spawn(process, self._write(process, written), "write")
        await asyncio.sleep(SETTLING_S)
        before = {group: len(history.leaders) for group, history in histories.items()}
        await asyncio.sleep(LASTING_S)
        after = {group: len(histories[group].leaders) for group in before}
        process.kill()
        if writing.done():
            await writing
        self.heal()
        if any(after[group] > elected + MOST_CHANGES for group, elected in before.items()):
            raise Violation(f"with slow disks, the groups had {before} leaders, then {after}")
        if min(written) < FEWEST_WRITES:
            raise Violation(f"with slow disks, the partitions accepted only {written} records")

    async def _write(self, process: Process, written: list[int]) -> None:
        async with (
            AsyncClient(
                *self._machines.servers,
                connector=self._fabric.client(process),
                connect_timeout_s=600.0,
                rng=self._rng,
            ) as client,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(self._create(client))
            producer = client.producer(TOPIC, batch_bytes=1, delivery_timeout_s=600.0)
            for partition in range(self._partitions):
                tasks.create_task(self._fill(producer, partition, written))

    async def _create(self, client: AsyncClient) -> None:
        while True:
            try:
                await client.create_topic("made-on-slow-disks", replicas=3)
            except OutcomeUnknown as error:
                self._trace.add(f"unknown whether the topic was created: {error}")
            except TopicExists:
                return
            else:
                return

    async def _fill(self, producer: AsyncProducer, partition: int, written: list[int]) -> None:
        while True:
            value = f"patient-{partition}/{written[partition]}".encode()
            metadata = await producer.send(value, partition=partition)
            self._history(partition).acknowledged(metadata.offset, value)
            written[partition] += 1
            await asyncio.sleep(WRITE_EVERY_S)
