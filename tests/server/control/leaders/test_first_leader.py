"""The first election of a new partition."""

import asyncio
import random
from dataclasses import replace
from functools import partial

import pytest

from quorumlog.server.control import local_replicas
from quorumlog.server.control.leaders import first_elections
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from sim.executor import ExecutorSpeed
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


@pytest.mark.long
def test_preferred_leaders_win_the_first_terms_although_one_node_opens_partitions_slowly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (first_elections, local_replicas):
        monkeypatch.setattr(module, "ROUND_SIZE", 3)

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        cluster.nodes["n2"]._executor.speed = ExecutorSpeed(0.04, 0.04)
        create = pb.CreateTopic(name="new", partitions=36, replicas=3, candidates=cluster.names)
        await cluster.order(pb.Command(create_topic=create))
        for partition in cluster.metadata.topic("new").partitions:
            while (leader := cluster.leader(partition.group)) is None:
                await asyncio.sleep(0.1)
            assert leader.node_id == partition.replicas[0]
            assert cluster.replica(leader, partition.group).core.term == 1

    MovingCluster(3).run(scenario)


def test_many_new_partitions_get_leaders_while_a_node_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (first_elections, local_replicas):
        monkeypatch.setattr(module, "ROUND_SIZE", 3)

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        cluster.crash(cluster.nodes["n3"])
        await asyncio.sleep(2.0)
        create = pb.CreateTopic(name="new", partitions=10, replicas=3, candidates=cluster.names)
        await cluster.order(pb.Command(create_topic=create))
        partitions = cluster.metadata.topic("new").partitions
        await cluster.until(lambda: all(cluster.leader(each.group) for each in partitions))

    MovingCluster(3).run(scenario)


def test_new_partitions_save_their_first_votes_a_few_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (first_elections, local_replicas):
        monkeypatch.setattr(module, "ROUND_SIZE", 6)
    monkeypatch.setattr(first_elections, "_CAMPAIGNS_AT_ONCE", 3)

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        create = pb.CreateTopic(name="new", partitions=18, replicas=1, candidates=["n1"])
        await cluster.order(pb.Command(create_topic=create))
        groups = [each.group for each in cluster.metadata.topic("new").partitions]
        replicas, most = cluster.nodes["n1"].host.replicas, 0
        while not all(map(cluster.leader, groups)):
            opened = [replicas[group] for group in groups if group in replicas]
            most = max(most, sum(each.persister.is_saving for each in opened))
            await asyncio.sleep(0.0002)
        assert most == 3

    MovingCluster(3).run(scenario)
