"""A simulated node that is in use becomes a cluster, while nodes fail."""

import asyncio
import random

import pytest

from quorumlog import AsyncClient
from quorumlog.types import METADATA_GROUP, NodeId
from sim.process import Process
from support.moving_cluster import MovingCluster

RECORDS = 30


async def use(client: AsyncClient) -> None:
    await client.create_topic("orders", partitions=6, config={"key_index": True})
    await client.create_topic("scratch", replicas=1)
    await client.table("settings").put("key", b"value")
    async with client.producer("orders") as producer:
        for number in range(RECORDS):
            await producer.send(b"%d" % number, partition=number % 6)
    async with client.lock("nightly"), client.queue("orders", "mail") as queue:
        await (await queue.get()).accept()


async def fail_nodes(cluster: MovingCluster, rng: random.Random) -> None:
    """Strike while replicas are being added."""
    for _ in range(3):
        for _ in range(500):
            topics = cluster.metadata.topics()
            if any(each.pending_replicas for topic in topics for each in topic.partitions):
                break
            await asyncio.sleep(0.01)
        await asyncio.sleep(rng.uniform(0, 0.3))
        node, away_s = rng.choice(list(cluster.nodes.values())), rng.uniform(0.2, 2.0)
        if rng.random() < 0.7:
            cluster.crash(node)
            cluster.restart(node, away_s)
        else:
            cluster.isolate(node, away_s)
        await asyncio.sleep(away_s + 0.1)


def has_grown(cluster: MovingCluster) -> bool:
    leader = cluster.leader()
    return (
        leader is not None
        and len(cluster.replica(leader, METADATA_GROUP).core.members.voters) == 3
        and all(
            len(each.replicas) == (1 if topic.name == "scratch" else 3)
            for topic in cluster.metadata.topics()
            for each in topic.partitions
        )
    )


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))]
)
def test_everything_survives_the_first_node_after_others_have_joined(seed: int) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        rng, first = random.Random(seed), cluster.nodes[NodeId("n1")]
        first.start()
        await cluster.until(lambda: first.ready and bool(first.metadata.nodes()))
        servers = cluster.machines.servers
        async with cluster.fabric.new_client(servers, Process("before"), rng, 10.0) as client:
            await use(client)
            assert (await client.cluster_status()).partitions_under_replicated == 0
            cluster.machines.join()
            await cluster.until(lambda: len(first.metadata.nodes()) == 2)
            assert (await client.cluster_status()).partitions_under_replicated == 6 + 4
        for _ in range(rng.choice((1, 3))):
            cluster.machines.join()
        await fail_nodes(cluster, rng)
        await cluster.until(
            lambda: has_grown(cluster) and cluster.checker.converged() and cluster.checker.moved()
        )
        cluster.checker.check_metadata()
        await asyncio.sleep(2)
        async with cluster.fabric.new_client(servers, Process("after"), rng, 20.0) as client:
            assert (await client.cluster_status()).partitions_under_replicated == 0
            cluster.crash(first)
            await cluster.until(lambda: not first.up)
            async with client.consumer("orders", follow=False) as consumer:
                values = sorted([int(record.value) async for record in consumer])
            assert values == list(range(RECORDS))
            assert (await client.table("settings").get("key")).value == b"value"
            async with client.lock("nightly"), client.queue("orders", "mail") as queue:
                await (await queue.get()).accept()

    MovingCluster(1).run(scenario)
