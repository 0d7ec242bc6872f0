"""Reads that wait at a leader end when it ceases to lead, so that clients find its successor."""

import asyncio
import random

import pytest

from quorumlog.errors import NotLeader
from quorumlog.protocol._pb import table_pb2 as pb
from sim.process import Process
from support.moving_cluster import MovingCluster
from support.partition_transactions import Writer

WAIT_MS = 10_000


async def fetch(broker):
    await broker.fetch("read", 0, 0, 1024, WAIT_MS / 1000)


async def fetch_behind_a_transaction(broker):
    await Writer(broker, 7, "read").send(b"open")
    await fetch(broker)


async def watch(broker):
    await broker.tables.table("read", 0).watch(pb.WatchRequest(wait_ms=WAIT_MS))


async def read_lock(broker):
    await broker.tables.table("read", 0).read_lock(pb.ReadLockRequest(lock="a", wait_ms=WAIT_MS))


@pytest.mark.parametrize("read", [fetch, fetch_behind_a_transaction, watch, read_lock])
@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_leader_that_steps_down_ends_a_waiting_read(read, is_cut_off):
    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        servers = cluster.machines.servers
        client = cluster.fabric.new_client(servers, Process("client"), random.Random(0), 5.0)
        await client.create_topic("read", replicas=3, config={"table": read in (watch, read_lock)})
        group = cluster.metadata.partition("read", 0).group
        await cluster.until(lambda: cluster.leader(group) is not None)
        leader = cluster.leader(group)
        replica = cluster.replica(leader, group)

        async def step_down():
            reading = asyncio.create_task(read(leader.broker))
            await asyncio.sleep(1)
            assert not reading.done()
            if is_cut_off:
                cluster.isolate(leader, 20.0)
            else:
                replica.give_up_leadership()
            await cluster.until(lambda: not replica.serving)
            with pytest.raises(NotLeader):
                await asyncio.wait_for(reading, 0.1)

        await cluster.loop.spawn(leader.process, step_down(), "step-down")

    MovingCluster(3).run(scenario)
