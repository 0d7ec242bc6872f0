"""Disks that are too small for all records, but large enough for those that retention keeps."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from quorumlog.errors import DiskFull, LogFenced, OutcomeUnknown, Overloaded, Unavailable
from quorumlog.log.config import LogConfig
from quorumlog.replication.config import ReplicationConfig
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.partition.machine import PartitionMachine
from server.cleaning.test_retention import Kept
from support.moving_cluster import SETTINGS, TOPIC, MovingCluster
from support.replica_cluster import draft
from support.virtual_time import simulated

DISK_BYTES = 2 << 20
KEPT_BYTES = DISK_BYTES // 4
RECORD = bytes(8_000)
INTERVAL_S = 30.0


class Small(Kept):
    """Nodes with disks of ``DISK_BYTES``, whose retention runs periodically."""

    def __init__(self, size: int, disk_bytes: int = DISK_BYTES) -> None:
        config = RetentionConfig(interval_s=INTERVAL_S, max_lag_s=900)
        super().__init__(size, config, retention_bytes=KEPT_BYTES)
        self.cluster.log_config = LogConfig(segment_bytes=96 * 1024, index_interval_bytes=4096)
        self.replication = replace(ReplicationConfig(), disk_full_retry_s=0.5)
        for disk in self.cluster.disks.values():
            disk.capacity_bytes = disk_bytes
        self.tasks: list[asyncio.Task[None]] = []
        self.refused = 0

    async def start(self) -> None:
        await self.open()
        self.tasks = self.run()

    async def produce(self, size_bytes: int, burst: int = 20) -> None:
        """Send ``size_bytes`` in bursts to the present leader until all are acknowledged."""
        left = size_bytes // len(RECORD)
        while left > 0:
            leader = next((each for each in self.replicas if each.serving), None)
            outcomes: list[asyncio.Future[object]] = []
            with suppress(Unavailable, Overloaded, DiskFull, LogFenced):
                while leader is not None and len(outcomes) < min(left, burst):
                    outcomes.append(leader.propose(draft(RECORD)))
            for outcome in outcomes:
                with suppress(Unavailable, OutcomeUnknown):
                    await outcome
                    left -= 1
            if not outcomes:
                self.refused += 1
                await asyncio.sleep(0.1)

    @property
    def replicas(self) -> list:
        """The replicas that are open."""
        return [host.replicas[1] for host in self.cluster.hosts.values() if 1 in host.replicas]

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.cluster.close()


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("burst", [1, 20, 100])
@simulated
async def test_retention_frees_space_while_producers_continue(size: int, burst: int) -> None:
    small = Small(size)
    await small.start()
    # Within a time in which no periodic call of retention is due.
    async with asyncio.timeout(INTERVAL_S - 5):
        await small.produce(3 * DISK_BYTES, burst)
    assert small.refused, "the disks were never full"
    await small.stop()


async def settled(small: Small) -> None:
    """Wait until all replicas have the same records on disk."""
    async with asyncio.timeout(25):
        while True:
            replicas = small.replicas
            ends = {(each.log.last_index, each.log.durable_index) for each in replicas}
            if len(replicas) == 3 and len(ends) == 1 and len(set(*ends)) == 1:
                return
            await asyncio.sleep(0.1)


@pytest.mark.long
@pytest.mark.parametrize("number", [0, 1, 2])
@simulated
async def test_a_node_with_a_smaller_disk_keeps_up_and_delays_no_other_node(number: int) -> None:
    small = Small(3, 4 * DISK_BYTES)
    small.cluster.disks[small.cluster.nodes[number]].capacity_bytes = DISK_BYTES
    await small.start()
    async with asyncio.timeout(25):
        await small.produce(10 * DISK_BYTES)
    await settled(small)
    await small.stop()


@pytest.mark.long
@simulated
async def test_a_follower_with_a_full_disk_deletes_what_its_leader_has_deleted() -> None:
    small = Small(3, 32 * DISK_BYTES)
    small.config = RetentionConfig(interval_s=2.0, max_lag_s=900)
    await small.open()
    leader = await small.cluster.leader()
    node = next(node for node in small.cluster.nodes if small.cluster.replicas[node] is not leader)
    small.cluster.disks[node].capacity_bytes = DISK_BYTES
    small.tasks = small.run()
    await small.produce(4 * DISK_BYTES)
    assert small.refused == 0
    await settled(small)
    await small.stop()


@simulated
async def test_nodes_that_start_with_full_disks_elect_a_leader_and_continue() -> None:
    small = Small(3)
    await small.start()
    await small.produce(DISK_BYTES // 2)
    for node, disk in list(small.cluster.disks.items()):
        for task in small.tasks:
            task.cancel()
        small.cluster.power_cut(node)
        disk.capacity_bytes = DISK_BYTES - (disk.free_bytes() or 0)
        assert disk.free_bytes() == 0
    async with asyncio.timeout(20):
        await small.start()
        # The disks now have half of their former capacity, which suffices for the retained records.
        await small.produce(DISK_BYTES, burst=4)
    assert small.refused
    await settled(small)
    await small.stop()


@simulated
async def test_deleting_records_frees_a_full_disk_of_a_topic_without_limits() -> None:
    small = Small(3)
    small.limit(retention_bytes=-1)
    await small.start()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(5):
            await small.produce(2 * DISK_BYTES)
    async with asyncio.timeout(20):
        start = 0
        while not start:
            leader = await small.cluster.leader()
            machine = leader.state_machine
            assert isinstance(machine, PartitionMachine)
            end = leader.high_watermark.value
            with suppress(Unavailable, OutcomeUnknown):
                await leader.propose(machine.start_draft(end - 10, 0), uses_reserve=True)
                start = machine.log_start.offset
        await small.produce(DISK_BYTES // 2)
    await small.stop()


@simulated
async def test_a_leader_with_a_full_disk_transfers_its_leadership_to_a_node_with_space() -> None:
    small = Small(3, 32 * DISK_BYTES)
    small.limit(retention_bytes=-1)
    await small.start()
    leader = await small.cluster.leader()
    node = small.cluster.node_of(leader)
    small.cluster.disks[node].capacity_bytes = DISK_BYTES
    async with asyncio.timeout(20):
        await small.produce(4 * DISK_BYTES)
    assert small.refused
    await small.stop()


@pytest.mark.long
@pytest.mark.parametrize("limit", [{"retention_bytes": 1 << 20}, {"retention_records": 4}])
def test_a_disk_that_is_smaller_than_a_segment_does_not_stay_full(limit: dict[str, int]) -> None:
    disk_bytes, record = 8 << 20, bytes(200_000)

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1")
        node = await cluster.led()
        replica = cluster.replica(node, cluster.group)
        change = pb.AlterTopic(name=TOPIC, config=pb.TopicConfig(**limit))
        await cluster.order(pb.Command(alter_topic=change))
        await asyncio.sleep(1)
        node.disk.capacity_bytes = disk_bytes
        while replica.log.end_offset * len(record) < 3 * disk_bytes:
            unique = draft(b"%d" % replica.log.end_offset + record)
            try:
                await node.process.context().run(replica.propose, unique)
            except DiskFull:
                await asyncio.sleep(0.1)

    settings = replace(SETTINGS, log=LogConfig(), retention=RetentionConfig(interval_s=INTERVAL_S))
    MovingCluster(3, settings).run(scenario)
