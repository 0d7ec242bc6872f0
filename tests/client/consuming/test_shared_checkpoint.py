"""The warning about two consumers with one checkpoint. Any other warning fails a test."""

import random

import pytest

from sim.process import Process
from support.hooked_cluster import HookedCluster, client_of
from support.moving_cluster import RECORDS, TOPIC, MovingCluster
from support.virtual_time import simulated


def new_client(cluster):
    addresses = list(cluster.machines.addresses.values())
    return cluster.fabric.new_client(addresses, Process("client"), random.Random(0), 20.0)


async def step(consumer):
    await anext(consumer)
    await consumer.commit()


async def lead_at(cluster, node):
    leader = await cluster.led()
    replica = cluster.replica(leader, cluster.group)
    leader.process.context().run(replica.transfer_leadership, node.node_id)
    await cluster.until(lambda: cluster.leader(cluster.group) is node)


def test_consumers_in_lock_step_at_the_end_of_the_log_warn_once_each() -> None:
    async def scenario(cluster):
        await cluster.start("n1")
        async with new_client(cluster) as one, new_client(cluster) as other:
            consumers = [
                each.consumer(TOPIC, checkpoint="c", start="latest", auto_commit_s=None)
                for each in (one, other)
            ]

            async def both_process(offset):
                await one.append_at(TOPIC, 0, offset, [b"%d" % offset])
                for consumer in consumers:
                    await step(consumer)

            for consumer in consumers:
                await consumer.open()
            await both_process(RECORDS)
            with pytest.warns(RuntimeWarning, match="'c' of t/0 .* `group=`") as caught:
                await both_process(RECORDS + 1)
            assert len(caught) == 1
            # The second consumer has taken one commit for a late one of its predecessor.
            with pytest.warns(RuntimeWarning) as caught:
                await both_process(RECORDS + 2)
            assert len(caught) == 1
            await both_process(RECORDS + 3)

    MovingCluster(3).run(scenario)


def test_successors_repeated_commits_and_other_names_do_not_warn() -> None:
    async def scenario(cluster):
        await cluster.start("n1", "n2", "n3")
        first_leader = await cluster.led()
        async with new_client(cluster) as client:
            other = client.consumer(TOPIC, checkpoint="other", auto_commit_s=None)
            for _ in range(2):
                async with client.consumer(TOPIC, checkpoint="c", auto_commit_s=None) as consumer:
                    await step(consumer)
                    await step(other)
                    await consumer._mode._topics[TOPIC].commit("c", {0: 0}, rewind=False)
                    await client.commit_checkpoint(TOPIC, "c", {0: 1})
                    await step(consumer)
            # The first leader does not see the first commit of the next consumer.
            await lead_at(cluster, next(n for n in cluster.nodes.values() if n is not first_leader))
            async with client.consumer(TOPIC, checkpoint="c", auto_commit_s=None) as consumer:
                await step(consumer)
                await lead_at(cluster, first_leader)
                await step(consumer)

    MovingCluster(3).run(scenario)


def test_a_late_commit_of_the_predecessor_does_not_warn() -> None:
    async def scenario(cluster):
        await cluster.start("n1")
        async with new_client(cluster) as client:
            first, second = (
                client.consumer(TOPIC, checkpoint="c", auto_commit_s=None) for _ in range(2)
            )
            await step(first)
            await step(second)
            # It has ended, and gets no response.
            first._mode._topics[TOPIC]._committer.predecessors.clear()
            await step(first)
            await step(second)

    MovingCluster(3).run(scenario)


@simulated
async def test_nodes_that_ignore_the_consumer_id_cause_no_warning() -> None:
    cluster = HookedCluster()
    cluster.add_topic("t", 1)
    cluster.intercept("SetCheckpoint", before=lambda _, request: request.ClearField("consumer_id"))
    async with client_of(cluster) as client:
        async with client.producer("t") as producer:
            await producer.send_many([b"a", b"b", b"c"])
        consumers = [client.consumer("t", checkpoint="c", auto_commit_s=None) for _ in range(2)]
        for consumer in 2 * consumers:
            await step(consumer)
