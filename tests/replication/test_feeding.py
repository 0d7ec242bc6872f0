"""Batches for followers that are far behind are read on the executor, at a limited rate."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog.log.format.batch import Kind
from quorumlog.replication.catch_up import feeder
from quorumlog.replication.catch_up.pacing import CatchUpPacer
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.messages import AppendRequest
from quorumlog.replication.replica import Replica
from quorumlog.replication.wire import decode
from quorumlog.types import NodeId, RaftGroupId
from sim.disk import SimDisk, SimFile
from support.replica_cluster import Cluster, draft, values_of
from support.virtual_time import simulated
from support.waiting import until

SIZE_BYTES = 20_000
COUNT = 100


class WatchedDisk(SimDisk):
    """Counts the bytes that are read in the event loop. Executors are marked while they run."""

    in_executor = False
    watched = False
    loop_bytes = 0
    executor_bytes = 0

    def open_readonly(self, path: str) -> SimFile:
        return _watched(self, super().open_readonly(path))


def _watched(disk: WatchedDisk, file: SimFile) -> SimFile:
    class Watched:
        def __getattr__(self, name: str) -> Any:
            return getattr(file, name)

        def read_at(self, byte_position: int, size_bytes: int) -> bytes:
            if not may_block():
                raise WouldBlock
            if disk.watched and disk.in_executor:
                disk.executor_bytes += size_bytes
            elif disk.watched:
                disk.loop_bytes += size_bytes
            return file.read_at(byte_position, size_bytes)

    return Watched()


async def far_behind(
    config: ReplicationConfig, count: int = COUNT, size_bytes: int = SIZE_BYTES
) -> tuple[Cluster, Replica, NodeId, WatchedDisk]:
    """A leader, and a follower that was cut off while ``count`` batches were committed."""
    cluster = Cluster(3)
    cluster.log_config = replace(cluster.log_config, tail_cache_bytes=0, segment_bytes=1 << 18)
    for node in cluster.nodes:
        cluster.disks[node] = WatchedDisk(cluster.disks[node].rng)
    await cluster.open(config)
    leader = await cluster.leader()
    await leader.propose(draft(b"first"))
    lost = next(node for node in cluster.nodes if cluster.replicas[node] is not leader)
    await asyncio.sleep(0.5)
    cluster.wire.cut.add(lost)
    for number in range(count):
        await leader.propose(draft(b"%d/" % number + bytes(size_bytes)))
    disk = cluster.disks[cluster.node_of(leader)]
    assert isinstance(disk, WatchedDisk)
    _tell_when_it_works(leader, disk)
    disk.watched = True
    return cluster, leader, lost, disk


def _tell_when_it_works(leader: Replica, disk: WatchedDisk) -> None:
    executor = leader.reads._reads._executor
    run = executor.run

    def watched(function: Callable[[], object]) -> Any:
        def working() -> object:
            disk.in_executor = True
            try:
                return function()
            finally:
                disk.in_executor = False

        return run(working)

    executor.run = watched


def tap_batches(cluster: Cluster, node: NodeId) -> list[tuple[float, int]]:
    """The times and sizes of the batches that reach ``node`` from now on."""
    seen: list[tuple[float, int]] = []
    deliver = cluster.wire.handlers[node]

    def tap(sender: NodeId, group: RaftGroupId, payload: memoryview) -> None:
        if payload[0] == 3:
            message = decode(payload)
            assert isinstance(message, AppendRequest)
            sizes = [b.size_bytes for b in message.batches if b.header.kind is Kind.RECORDS]
            seen.append((asyncio.get_running_loop().time(), sum(sizes)))
        deliver(sender, group, payload)

    cluster.wire.handlers[node] = tap
    return seen


async def level(cluster: Cluster, node: NodeId, leader: Replica) -> None:
    await until(lambda: values_of(cluster.replicas[node]) == values_of(leader), 60)


@pytest.mark.long
@simulated
async def test_the_event_loop_reads_nothing_for_a_follower_far_behind() -> None:
    cluster, leader, lost, disk = await far_behind(ReplicationConfig())
    cluster.wire.cut.clear()
    await level(cluster, lost, leader)
    assert disk.executor_bytes > COUNT * SIZE_BYTES
    assert disk.loop_bytes == 0
    await cluster.close()


@pytest.mark.long
@simulated
async def test_a_follower_far_behind_gets_the_configured_rate_and_delays_no_other() -> None:
    config = ReplicationConfig(catch_up_bytes_s=512 * 1024)
    cluster, leader, lost, _ = await far_behind(config)
    seen = tap_batches(cluster, lost)
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    cluster.wire.cut.clear()
    waits_s: list[float] = []
    for _ in range(50):
        asked_s = loop.time()
        await leader.propose(draft(b"meanwhile"))
        waits_s.append(loop.time() - asked_s)
        await asyncio.sleep(0.02)
    assert max(waits_s) < 0.02
    await level(cluster, lost, leader)
    took_s = loop.time() - began_s
    expected_s = COUNT * SIZE_BYTES / config.catch_up_bytes_s
    assert expected_s * 0.8 < took_s < expected_s * 2
    for start_s, _ in seen:
        within = [size for at_s, size in seen if start_s <= at_s < start_s + 1]
        assert sum(within) <= config.catch_up_bytes_s + 2 * feeder.MAX_READ_BYTES
    await cluster.close()


@pytest.mark.long
@simulated
async def test_a_batch_larger_than_a_read_counts_with_its_full_size() -> None:
    config = ReplicationConfig(catch_up_bytes_s=512 * 1024)
    size_bytes = 4 * feeder.MAX_READ_BYTES
    cluster, leader, lost, _ = await far_behind(config, count=10, size_bytes=size_bytes)
    began_s = asyncio.get_running_loop().time()
    cluster.wire.cut.clear()
    await level(cluster, lost, leader)
    took_s = asyncio.get_running_loop().time() - began_s
    # The last one waits only for those before it.
    assert took_s > 9 * size_bytes / config.catch_up_bytes_s
    await cluster.close()


@simulated
async def test_a_follower_that_needs_batches_from_memory_is_not_limited() -> None:
    cluster = Cluster(3)
    await cluster.open(ReplicationConfig(catch_up_bytes_s=64 * 1024))
    leader = await cluster.leader()
    await leader.propose(draft(b"first"))
    lost = next(node for node in cluster.nodes if cluster.replicas[node] is not leader)
    cluster.wire.cut.add(lost)
    for number in range(COUNT):
        await leader.propose(draft(b"%d/" % number + bytes(SIZE_BYTES)))
    cluster.wire.cut.clear()
    began_s = asyncio.get_running_loop().time()
    await level(cluster, lost, leader)
    assert asyncio.get_running_loop().time() - began_s < 1
    await cluster.close()


@simulated
async def test_a_leader_that_closes_waits_for_its_reads() -> None:
    cluster, _, lost, _ = await far_behind(ReplicationConfig(catch_up_bytes_s=64 * 1024))
    cluster.wire.cut.clear()
    await asyncio.sleep(0.3)
    await cluster.close()
    assert lost not in cluster.wire.cut


@simulated
async def test_a_leader_that_is_deposed_sends_nothing_more_of_what_it_read() -> None:
    cluster, leader, lost, _ = await far_behind(ReplicationConfig(catch_up_bytes_s=64 * 1024))
    cluster.wire.cut.clear()
    await asyncio.sleep(0.3)
    third = next(n for n in cluster.nodes if n not in (lost, cluster.node_of(leader)))
    leader.transfer_leadership(third)
    await until(lambda: cluster.replicas[third].serving, 10)
    await level(cluster, third, leader)
    assert leader.failure is None
    await cluster.close()


def test_all_groups_share_one_rate() -> None:
    now_s = 5.0
    pacer = CatchUpPacer(1000, lambda: now_s)
    delays: Sequence[float] = [pacer.reserve(500) for _ in range(4)]
    assert delays == [0.0, 0.5, 1.0, 1.5]
    now_s = 60.0
    assert [pacer.reserve(500) for _ in range(2)] == [0.0, 0.5]
