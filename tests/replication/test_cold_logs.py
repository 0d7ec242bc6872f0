"""Replicas whose logs are only on disk: no event loop waits for a read, however slow that is."""

import asyncio
import random
from dataclasses import replace

import pytest

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from sim.executor import IN_THREAD, ExecutorSpeed, SimExecutor
from support.replica_cluster import Cluster, draft, values_of
from support.virtual_time import simulated
from support.waiting import until

SLOW_S = 1.0
"""Longer than any election timeout."""


class ColdCluster(Cluster):
    """It has no page cache, and segments of four batches."""

    def __init__(self, size):
        super().__init__(size)
        self.log_config = replace(self.log_config, segment_bytes=1 << 16)
        self.blocking_reads = []
        for disk in self.disks.values():
            disk.before_read = self._before_read

    def _before_read(self, path):
        if not may_block():
            raise WouldBlock
        if not IN_THREAD.get():
            self.blocking_reads.append(path)

    async def restart(self, node, read_s=0.001):
        self.power_cut(node)
        await self.open_node(node)
        speed = ExecutorSpeed(read_s, read_s)
        executor = SimExecutor(self.wire.processes[node], random.Random(0), speed)
        self.hosts[node].reads._executor = executor
        return self.replicas[node]

    async def close(self):
        assert not self.blocking_reads
        assert all(replica.failure is None for replica in self.replicas.values())
        await super().close()


def propose(leader, fill, count=10):
    outcomes = [leader.propose(draft(fill * 15_000)) for _ in range(count)]
    return asyncio.gather(*outcomes, return_exceptions=True)


async def filled(size):
    cluster = ColdCluster(size)
    await cluster.open()
    leader = await cluster.leader()
    await propose(leader, b"a")
    await propose(leader, b"b", 1)
    return cluster, leader, cluster.node_of(leader)


@simulated
async def test_a_restarted_replica_applies_its_backlog():
    cluster, before, node = await filled(1)
    await cluster.restart(node)
    assert values_of(await cluster.leader()) == values_of(before)
    await cluster.close()


@simulated
async def test_a_replica_that_closes_during_a_read_applies_nothing_more():
    cluster, _, node = await filled(1)
    replica = await cluster.restart(node, SLOW_S)
    await until(lambda: cluster.hosts[node].reads.waiting, 5)
    await cluster.close()
    await asyncio.sleep(2 * SLOW_S)
    assert (values_of(replica), replica.failure) == ([], None)


@pytest.mark.parametrize("read_s", [0.001, SLOW_S])
@simulated
async def test_a_restarted_leader_truncates_sealed_segments_and_starts_no_election(read_s):
    cluster, old, node = await filled(3)
    cluster.wire.cut.add(node)
    await propose(old, b"x")
    leader = await cluster.leader()
    await propose(leader, b"c")
    term = leader.core.term
    replica = await cluster.restart(node, read_s)
    cluster.wire.cut.clear()
    await until(lambda: values_of(replica) == values_of(leader), 60)
    assert leader.serving
    assert replica.core.term == term
    await cluster.close()


@pytest.mark.parametrize("read_s", [0.001, SLOW_S])
@simulated
async def test_a_restarted_leader_sends_uncommitted_batches_and_keeps_its_term(read_s):
    cluster, old, node = await filled(2)
    (follower,) = (each for each in cluster.replicas.values() if each is not old)
    cluster.wire.cut.add(node)
    await propose(old, b"c")
    replica = await cluster.restart(node, read_s)
    cluster.wire.cut.clear()
    await until(lambda: replica.core.leadership is not None, 10)
    term = replica.core.term
    await until(lambda: len(values_of(follower)) == 21 and replica.serving, 60)
    assert (replica.core.term, values_of(replica)) == (term, values_of(follower))
    await cluster.close()
