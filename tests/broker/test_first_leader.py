"""The first election of a new partition."""

import asyncio
import random
from dataclasses import replace
from functools import partial

import pytest

from quorumlog.broker._pb import metadata_pb2 as pb
from support.moving_cluster import SETTINGS, MovingCluster
from support.thorough import times


@pytest.mark.parametrize("seed", range(times(1, 10)))
def test_on_slow_disks_the_preferred_leader_wins_the_first_term(seed: int) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        rng = random.Random(seed)
        for node in cluster.nodes.values():
            node.flush_s = partial(rng.uniform, 1.0, 2.0)
        create = pb.CreateTopic(name="new", partitions=1, replicas=3, candidates=["n3", "n1", "n2"])
        await cluster.order(pb.Command(create_topic=create))
        partition = cluster.metadata.partition("new", 0)
        while (leader := cluster.leader(partition.group)) is None:
            await asyncio.sleep(0.1)
        assert leader.node_id == partition.replicas[0]
        assert cluster.replica(leader, partition.group).core.term == 1

    # Flushes in the event loop take no virtual time, so the nodes would not notice the slow disks.
    replication = replace(SETTINGS.replication, loop_flush_s=0.0)
    MovingCluster(3, replace(SETTINGS, replication=replication)).run(scenario)
