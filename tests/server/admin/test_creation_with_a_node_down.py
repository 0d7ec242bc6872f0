"""Two of three simulated nodes create topics, tables, groups, queues and locks."""

import asyncio
import random

import pytest

from quorumlog.errors import OutcomeUnknown, Unavailable
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from sim.process import Process
from support.moving_cluster import SETTINGS, TOPIC, MovingCluster

pytestmark = pytest.mark.long

VALUES = [b"a", b"b", b"c"]


async def with_client(cluster, work, timeout_s=20.0):
    """Return the result of ``work(client)``, which runs in a process of its own."""
    process = Process("client")

    async def run():
        rng = random.Random(0)
        async with cluster.fabric.new_client(
            cluster.machines.servers, process, rng, timeout_s
        ) as client:
            return await work(client)

    return await process.context().run(asyncio.ensure_future, run())


async def stop(cluster, name):
    cluster.crash(cluster.nodes[name])
    await cluster.until(lambda: not cluster.nodes[name].up and cluster.leader() is not None)


async def write(client):
    await client.create_topic("new", partitions=2)
    await client.alter_topic("new", partitions=3)
    async with client.producer("new") as producer:
        for partition, value in enumerate(VALUES):
            await producer.send(value, partition=partition)


async def read(client):
    async with client.consumer("new", follow=False) as consumer:
        return sorted([record.value async for record in consumer])


async def use_everything(client):
    await write(client)
    await client.table("settings").put("colour", b"red")
    async with client.lock("printer"):
        pass
    async with client.consumer("new", group="billing", auto_commit_s=5) as member:
        await anext(member)
        await member.commit()
    async with client.queue("new", "jobs") as queue:
        await (await queue.get()).accept()


async def under_replicated(client):
    status = await client.cluster_status()
    return status.partitions_under_replicated, status.partitions


@pytest.mark.parametrize(("down", "lost_later"), [("n1", "n2"), ("n3", "n1")])
def test_all_gets_its_third_replica_and_survives_the_loss_of_another_node(down, lost_later):
    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        await stop(cluster, down)
        await with_client(cluster, use_everything)
        partitions = [each for topic in cluster.metadata.topics() for each in topic.partitions]
        assert {each.holders for each in partitions} == {("n1", "n2", "n3")}
        assert await with_client(cluster, under_replicated) == (len(partitions), len(partitions))

        cluster.restart(cluster.nodes[down])
        await cluster.until_whole()
        await cluster.until(
            lambda: all(
                cluster.leader(each.group) is cluster.nodes[each.replicas[0]] for each in partitions
            )
        )
        await stop(cluster, lost_later)
        assert await with_client(cluster, read) == VALUES
        entry = await with_client(cluster, lambda client: client.table("settings").get("colour"))
        assert entry.value == b"red"

    MovingCluster(3).run(scenario)


def test_one_replica_of_three_acknowledges_nothing():
    async def append(client):
        await client.append_at("new", 0, 1, [b"lost"])

    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        await stop(cluster, "n3")
        await with_client(cluster, write)
        group = cluster.metadata.partition("new", 0).group
        follower = "n1" if cluster.leader(group).node_id == "n2" else "n2"
        cluster.crash(cluster.nodes[follower])
        with pytest.raises((OutcomeUnknown, Unavailable)):
            await with_client(cluster, append, timeout_s=3.0)
        assert cluster.checker.history(group).records == VALUES[:1]

    MovingCluster(3).run(scenario)


def test_a_node_that_never_returns_is_replaced_in_the_partitions_that_it_never_had():
    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        await cluster.order(pb.Command(set_cluster={"replace_failed_after_s": 5}))
        await stop(cluster, "n3")
        await with_client(cluster, write)
        new = cluster.machines.join()
        await cluster.until(
            lambda: all(
                set(each.holders) == {"n1", "n2", new}
                for name in (TOPIC, "new")
                for each in cluster.metadata.topic(name).partitions
            )
        )
        cluster.crash(cluster.nodes["n1"])
        assert await with_client(cluster, read) == VALUES

    MovingCluster(3).run(scenario)


def test_the_first_election_does_not_wait_for_a_preferred_leader_that_is_down():
    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        await stop(cluster, "n3")
        create = pb.CreateTopic(name="new", partitions=3, replicas=3, candidates=cluster.names)
        await cluster.order(pb.Command(create_topic=create))
        await asyncio.sleep(0.8 * SETTINGS.replication.raft.election_timeout_s)
        assert all(cluster.leader(each.group) for each in cluster.metadata.topic("new").partitions)

    MovingCluster(3).run(scenario)
