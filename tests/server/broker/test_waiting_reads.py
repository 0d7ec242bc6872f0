"""Reads that wait at a leader end when it ceases to lead, so that clients find its successor."""

import asyncio
import random
from contextlib import aclosing
from functools import partial

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.errors import NotLeader, StorageError
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.names import QUEUE_TABLE
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.kafka.wire.codes import Code
from sim.process import Process
from support.coordinators import on_nodes
from support.handler_calls import duplex_of
from support.kafka_groups import wire_to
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


async def leader_of(cluster, topic):
    group = cluster.metadata.partition(topic, 0).group
    await cluster.until(lambda: cluster.leader(group) is not None)
    return cluster.leader(group)


async def outcome_after_cut(cluster, topic, read):
    """Cut off the leader at which ``read`` waits. It has to end with the leadership."""
    leader = await leader_of(cluster, topic)
    replica = cluster.replica(leader, cluster.metadata.partition(topic, 0).group)
    reading = asyncio.ensure_future(read)
    await asyncio.sleep(1)
    assert not reading.done()
    cluster.isolate(leader, 20.0)
    await cluster.until(lambda: not replica.serving)
    return await asyncio.wait_for(reading, 0.1)


@on_nodes(3)
async def test_a_kafka_fetch_ends_with_the_leadership(cluster, client):
    await client.create_topic("read", replicas=3)
    async with wire_to(cluster, await leader_of(cluster, "read")) as wire:
        (result,) = await outcome_after_cut(cluster, "read", wire.fetch("read", 0, wait_s=10))
    assert result.error_code == Code.NOT_LEADER_OR_FOLLOWER


@on_nodes(3)
async def test_a_tail_ends_with_the_leadership(cluster, client):
    async def requests():
        consume = {"topic": "read", "start": {"offset": 0}, "follow": True}
        yield quorumlog_pb2.TailRequest(id=1, consume=consume)
        await asyncio.Event().wait()

    async def ended_ids(broker):
        tail = LogService(broker).Tail(duplex_of(requests()), LOCAL_CALLER)
        async with aclosing(tail):
            while True:
                encoded = (await anext(tail)).SerializeToString()
                for delivery in quorumlog_pb2.TailResponse.FromString(encoded).deliveries:
                    if not delivery.response:
                        return delivery.ids

    await client.create_topic("read", replicas=3)
    leader = await leader_of(cluster, "read")
    assert await outcome_after_cut(cluster, "read", ended_ids(leader.broker)) == [1]


@on_nodes(3)
async def test_a_wait_for_jobs_ends_with_the_leadership(cluster, client):
    name = f"{QUEUE_TABLE}q"
    await client.create_topic("jobs", replicas=3)
    async with client.queue("jobs", group="q"):
        tables = (await leader_of(cluster, name)).broker.tables
        table = tables.table(name, 0)
        (lease,) = table.replica.state.leases
        request = pb.ReceiveRequest(
            topic="jobs", lease=table.first_token + lease, sequence=1000, wait_ms=WAIT_MS
        )
        with pytest.raises(NotLeader):
            await outcome_after_cut(cluster, name, tables.queue_of(table).receive(request))


@on_nodes(3)
async def test_a_fenced_follower_ends_and_refuses_waits(cluster, client):
    await client.create_topic("read", replicas=3)
    leader = await leader_of(cluster, "read")
    follower = next(node for node in cluster.nodes.values() if node is not leader)
    await asyncio.sleep(1)
    read = partial(follower.broker.fetch, "read", 0, 0, 1024, 10.0, allow_follower=True)
    waiting = asyncio.create_task(read())
    await asyncio.sleep(1)
    follower.may_fail = True
    follower.broker.hosted("read", 0).replica._fence(StorageError("the disk has failed"))
    for each in (waiting, read()):
        with pytest.raises(NotLeader):
            await asyncio.wait_for(each, 0.1)
