"""A node that fails for a long time, in a whole cluster in virtual time: its replicas are replaced,
and its old data is deleted when it returns. The simulator's checkers check all replicas."""

import asyncio

import pytest

from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.types import METADATA_GROUP, NodeId
from support.moving_cluster import MovingCluster

GRACE_S = 5
LOST = NodeId("n3")


async def replaced_after(cluster: MovingCluster, seconds: int) -> None:
    settings = pb.SetCluster(replace_failed_after_s=seconds)
    await cluster.order(pb.Command(set_cluster=settings))


def is_replaced(cluster: MovingCluster) -> bool:
    partition, metadata = cluster.partition, cluster.metadata
    return LOST not in partition.holders and LOST not in (metadata.voters or [LOST])


def run(cluster: MovingCluster, strike_at: int = 0) -> int:
    """Stop a node, and restart the metadata's leader at commit number ``strike_at`` after that.
    Returns the number of commits of the metadata."""
    counts: list[int] = []

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        await replaced_after(cluster, GRACE_S)
        history = cluster.checker.history(METADATA_GROUP)
        lost = cluster.nodes[LOST]
        cluster.crash(lost)
        await cluster.until(lambda: not lost.up)
        before, struck = len(history.committed), False

        def strike() -> None:
            nonlocal struck
            if not struck and strike_at and len(history.committed) >= before + strike_at:
                struck = True
                leader = cluster.leader()
                if leader is not None:
                    cluster.crash(leader)
                    cluster.restart(leader, 1.0)

        cluster.after_turn = strike
        await cluster.until(lambda: is_replaced(cluster))
        counts.append(len(history.committed) - before)
        assert lost.host is not None
        assert len(set(cluster.partition.replicas)) == 3
        cluster.restart(lost)
        await cluster.until_whole()
        assert cluster.group not in lost.host.replicas
        await cluster.move("n3", "n1", "n2")
        await cluster.until_whole()
        assert struck == bool(strike_at)

    cluster.run(scenario)
    return counts[0]


@pytest.mark.long
def test_a_failed_node_is_replaced_and_returns_without_replicas() -> None:
    assert run(MovingCluster(5)) >= 3


@pytest.mark.long
@pytest.mark.parametrize("step", range(1, 5))
def test_a_new_metadata_leader_completes_a_replacement(
    step: int,
) -> None:
    run(MovingCluster(5), strike_at=step)


@pytest.mark.long
def test_a_node_that_returns_in_time_keeps_its_replicas() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        await replaced_after(cluster, GRACE_S)
        before = cluster.partition
        for _ in range(3):
            cluster.crash(cluster.nodes[LOST])
            await asyncio.sleep(GRACE_S - 1.5)
            cluster.restart(cluster.nodes[LOST])
            await cluster.until_whole()
        assert cluster.partition == before

    MovingCluster(5).run(scenario)


@pytest.mark.long
def test_no_node_is_replaced_until_a_second_failed_node_returns() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        await cluster.move("n1", "n3", "n4")
        await cluster.until_whole()
        await replaced_after(cluster, GRACE_S)
        before = cluster.partition
        second = cluster.nodes[NodeId("n2")]  # it votes on the metadata
        cluster.crash(cluster.nodes[LOST])
        cluster.crash(second)
        cluster.restart(second, 3 * GRACE_S)
        await asyncio.sleep(2 * GRACE_S)
        assert cluster.partition == before
        await cluster.until(lambda: is_replaced(cluster))
        assert second.up

    MovingCluster(5).run(scenario)
