"""A simulated cluster in which partitions lose their majority, and an operator recovers them."""

import asyncio
import random
from collections.abc import Sequence

from quorumlog.client.admin.partition_recovery import Recovery
from quorumlog.client.client import AsyncClient
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.replication.replica import Replica
from quorumlog.types import NodeId, RecordData
from sim.history import Violation
from sim.node import SimNode
from sim.process import Process
from support.moving_cluster import RECORDS, TOPIC, MovingCluster

FIRST = [b"%d" % number for number in range(RECORDS)]
"""The values that ``start`` appends."""


class Unchecked:
    """Takes the place of the checker, for which the loss of a committed batch is a violation."""

    def __getattr__(self, name: str) -> object:
        return lambda *arguments: None


class LostMajority(MovingCluster):
    """Five nodes by default. Only ``n1`` to ``n3`` vote on the metadata."""

    def __init__(self, size: int = 5, **options) -> None:
        super().__init__(size, checker=Unchecked(), **options)
        self.loop.after_turn = self._check

    def _check(self, ran: object) -> None:
        for node in self.nodes.values():
            replicas = node.host.replicas.values() if node.up and node.host else ()
            failures = [each.failure for each in replicas if each.failure is not None]
            if node.up and (node.bugs or failures):
                raise Violation(f"{node.node_id} has failed: {[*node.bugs, *failures]!r}")
        self.after_turn()

    def __getitem__(self, name: str) -> SimNode:
        return self.nodes[NodeId(name)]

    def client(self, *names: str, timeout_s: float = 20.0) -> AsyncClient:
        """A client that begins with these nodes, or with all."""
        addresses = [self[name].address for name in names or self.names]
        return self.fabric.new_client(addresses, Process("client"), random.Random(0), timeout_s)

    async def lose(self, *names: str) -> None:
        """Let the power of these nodes fail, and wait until their followers have noticed."""
        for name in names:
            self.crash(self[name])
        await asyncio.sleep(2.0)

    def cut(self, some: Sequence[str], others: Sequence[str]) -> None:
        for one in map(NodeId, some):
            for other in map(NodeId, others):
                self.network.cut(one, other)
                self.network.cut(other, one)

    def open_replica(self, name: str) -> Replica | None:
        node = self[name]
        return node.host.replicas.get(self.group) if node.up and node.host else None

    async def append(self, *values: bytes, among: Sequence[str] = ()) -> None:
        """Commit records at the leader among these nodes, without asking its metadata."""
        for value in values:
            while not (leaders := [each for each in among or self.names if self.leads(each)]):
                await asyncio.sleep(0.05)
            draft = Draft.of(encode_body([RecordData(value)]), 1, Kind.RECORDS)
            await (
                self[leaders[0]].process.context().run(self.open_replica(leaders[0]).propose, draft)
            )

    def leads(self, name: str) -> bool:
        replica = self.open_replica(name)
        return replica is not None and replica.serving

    async def plan(self, **options) -> Sequence[pb.PartitionRecovery]:
        async with self.client() as client:
            return (await Recovery(client, **options).plan()).partitions

    async def recover(self, **options) -> Sequence[pb.PartitionRecovery]:
        """Do what ``recover-partitions --yes`` does, and return the plan. It must succeed."""
        async with self.client() as client:
            recovery = Recovery(client, **options)
            steps = (await recovery.plan()).partitions
            assert steps
            assert not (await recovery.carry_out(steps, 20.0)).partitions
        return steps

    async def recover_patiently(self) -> None:
        """Run the command again until nothing is left, as an operator would after a failure."""
        while True:
            try:
                async with self.client() as client:
                    recovery = Recovery(client)
                    steps = (await recovery.plan()).partitions
                    if not steps:
                        return
                    await recovery.carry_out([each for each in steps if not each.obstacle], 1.0)
            except QuorumlogError:
                pass
            await asyncio.sleep(0.5)

    async def produce(self, *values: bytes, topic: str = TOPIC) -> None:
        async with self.client() as client, client.producer(topic) as producer:
            await producer.send_many(values)

    async def values(self, topic: str = TOPIC, **options) -> list[bytes]:
        async with (
            self.client() as client,
            client.consumer(topic, follow=False, **{"start": 0} | options) as consumer,
        ):
            return [record.value async for record in consumer]

    async def until_regrown(self, count: int = 3) -> None:
        """Wait until the partition has ``count`` replicas, which are up and have the same log."""

        def is_regrown() -> bool:
            partition = self.partition
            replicas = list(map(self.open_replica, partition.replicas))
            if partition.pending_replicas or len(replicas) != count or None in replicas:
                return False
            ends = {(each.log.last_term, each.log.last_index) for each in replicas}
            return len(ends) == 1 and not any(each.core.recovering for each in replicas)

        await self.until(is_regrown)
        bodies = [
            [bytes(batch.body) for batch in replica.log.batches(replica.log.start_index)]
            for replica in map(self.open_replica, self.partition.replicas)
        ]
        assert all(each == bodies[0] for each in bodies)
