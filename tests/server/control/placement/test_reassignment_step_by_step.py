"""Reassignments with a failure, or another command, at each single step.

A step is a command of the metadata, or a configuration of the reassigned group, when it is appended
and when it is committed. A run without a fault counts the steps. Then there is one run for each
step. In the end, every group must be on the nodes that the metadata assigns, no other node may have
data of it, and no record may be lost. The simulator's checkers check all replicas after every turn.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import cache
from typing import Any

import pytest

from quorumlog.log.format.batch import Kind
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.model import MembershipStatus
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId
from sim.node import SimNode
from support.moving_cluster import MovingCluster
from support.thorough import share

AWAY_S = 1.0

Order = Callable[[MovingCluster], Coroutine[Any, Any, object]]
Strike = Callable[[MovingCluster], object]


class Steps:
    """Counts the steps, and calls ``strike`` at step ``strike_at``."""

    def __init__(
        self, cluster: MovingCluster, strike_at: int = 0, strike: Strike = lambda cluster: None
    ) -> None:
        self.count = 0
        self._strike_at = strike_at
        self._strike = strike
        self._cluster = cluster
        self._group = cluster.group
        self._counted: dict[RaftGroupId, tuple[int, int]] = {}
        self._seen = self._look()
        cluster.after_turn = self._after_turn

    def _look(self) -> tuple[int, ...]:
        groups = (METADATA_GROUP, self._group)
        return tuple(
            count(group) for group in groups for count in (self._committed, self._appended)
        )

    def _committed(self, group: RaftGroupId) -> int:
        found = self._cluster.checker.history(group).committed
        counted, count = self._counted.get(group, (0, 0))
        count += sum(each.header.kind in (Kind.COMMAND, Kind.CONFIG) for each in found[counted:])
        self._counted[group] = len(found), count
        return count

    def _appended(self, group: RaftGroupId) -> int:
        leader = self._cluster.leader(group)
        if leader is None:
            return 0
        replica = self._cluster.replica(leader, group)
        is_metadata = group == METADATA_GROUP
        return int(replica.log.last_index if is_metadata else replica.core.members_index)

    def _after_turn(self) -> None:
        found = self._look()
        if found != self._seen:
            self._seen = found
            self.count += 1
            if self.count == self._strike_at:
                self._cluster.after_turn = lambda: None  # no further steps are counted
                self._strike(self._cluster)


@cache
def count_steps(order: Order, goal: Callable[[MovingCluster], None]) -> int:
    """The number of steps of a run without a fault."""
    counts: list[int] = []

    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        steps = Steps(cluster)
        await order(cluster)
        await cluster.until_whole()
        goal(cluster)
        counts.append(steps.count)

    MovingCluster(5).run(scenario)
    # At least two commands and three configurations. Some were counted before they were committed.
    assert counts[0] >= 8
    return counts[0]


def strike_at_each_step(
    order: Order,
    strike: Strike,
    goal: Callable[[MovingCluster], None],
    mend: Order | None = None,
    first: int = 0,
) -> None:
    """``goal`` is the end of a run without a fault, ``mend`` the reaction to a fault. A normal
    run strikes at every third step, from ``first`` on."""
    steps = count_steps(order, is_drained if order is drain else is_moved)
    for number in share(range(1, steps + 1), every=3, first=first):

        async def scenario(cluster: MovingCluster, number: int = number) -> None:
            await cluster.start("n1", "n2", "n3")
            counted = Steps(cluster, number, strike)
            await order(cluster)
            await cluster.until(lambda: counted.count >= number)
            if mend is not None:
                await mend(cluster)
            await cluster.until_whole()
            # The step may be truncated only now.
            await asyncio.sleep(AWAY_S)
            await cluster.until_whole()
            goal(cluster)

        try:
            MovingCluster(5).run(scenario)
        except BaseException as error:
            error.add_note(f"struck at step {number} of {steps}")
            raise


# -- failures --------------------------------------------------------------------------------------


def lose(node: SimNode | None, cluster: MovingCluster) -> None:
    """Cut the power of the node, and restart it a little later."""
    if node is not None:
        cluster.crash(node)
        cluster.restart(node, AWAY_S)


def lose_metadata_leader(cluster: MovingCluster) -> None:
    lose(cluster.leader(), cluster)


def lose_group_leader(cluster: MovingCluster) -> None:
    lose(cluster.leader(cluster.group), cluster)


def depose_metadata_leader(cluster: MovingCluster) -> None:
    leader = cluster.leader()
    if leader is not None:
        cluster.isolate(leader, AWAY_S)


def depose_group_leader(cluster: MovingCluster) -> None:
    leader = cluster.leader(cluster.group)
    if leader is not None:
        cluster.isolate(leader, AWAY_S)


def lose_target(cluster: MovingCluster) -> None:
    lose(cluster.nodes[NodeId("n4")], cluster)


def lose_source(cluster: MovingCluster) -> None:
    lose(cluster.nodes[NodeId("n3")], cluster)


STRIKES = [
    lose_metadata_leader,
    lose_group_leader,
    depose_metadata_leader,
    depose_group_leader,
    lose_target,
    lose_source,
]


# -- reassignments ---------------------------------------------------------------------------------


async def move(cluster: MovingCluster) -> None:
    await cluster.move("n4", "n5", "n2")


def is_moved(cluster: MovingCluster) -> None:
    assert cluster.partition.replicas == ("n4", "n5", "n2")


async def drain(cluster: MovingCluster) -> None:
    message = pb.DrainNode(node="n1", replicas=True, candidates=cluster.names)
    await cluster.order(pb.Command(drain_node=message))


def is_drained(cluster: MovingCluster) -> None:
    assert set(cluster.partition.replicas) > {"n2", "n3"}
    assert "n1" not in cluster.partition.replicas


@pytest.mark.parametrize("strike", STRIKES)
@pytest.mark.slow
def test_a_reassignment_completes_if_a_node_fails_at_any_step(strike: Strike) -> None:
    strike_at_each_step(move, strike, is_moved, first=STRIKES.index(strike))


@pytest.mark.long
@pytest.mark.parametrize("strike", STRIKES[:2])
def test_a_drain_completes_if_a_leader_fails_at_any_step(strike: Strike) -> None:
    strike_at_each_step(drain, strike, is_drained, first=STRIKES.index(strike))


# -- other commands before the end -----------------------------------------------------------------


def give(order: Order) -> Strike:
    """Another operator sends a command at this step."""

    def strike(cluster: MovingCluster) -> None:
        cluster.loop.call_outside(0.0, cluster.begin, order)

    return strike


async def undo_drain(cluster: MovingCluster) -> None:
    await cluster.order(pb.Command(drain_node=pb.DrainNode(node="n1", undo=True)))


async def move_elsewhere(cluster: MovingCluster) -> None:
    await cluster.move("n5", "n1", "n3")


def is_undone(cluster: MovingCluster) -> None:
    node = cluster.metadata.node(NodeId("n1"))
    assert node is not None
    assert node.status is MembershipStatus.ACTIVE
    assert len(cluster.partition.replicas) == 3


def is_elsewhere(cluster: MovingCluster) -> None:
    assert cluster.partition.replicas == ("n5", "n1", "n3")


@pytest.mark.slow
def test_a_drain_undone_at_any_step_leaves_a_complete_group() -> None:
    strike_at_each_step(drain, give(undo_drain), is_undone, first=2)


@pytest.mark.long
def test_another_reassignment_at_any_step_is_carried_out() -> None:
    strike_at_each_step(move, give(move_elsewhere), is_elsewhere, first=1)


@pytest.mark.long
def test_a_failed_target_can_be_replaced_at_any_step() -> None:
    async def mend(cluster: MovingCluster) -> None:
        target = cluster.nodes[NodeId("n4")]
        await cluster.until(lambda: not target.up)
        await asyncio.sleep(AWAY_S)
        # The group serves clients, wherever its replicas are.
        await cluster.led()
        await move_elsewhere(cluster)
        await cluster.until(lambda: cluster.partition.replicas == ("n5", "n1", "n3"))
        assert not target.up
        cluster.restart(target)

    strike_at_each_step(
        move, lambda cluster: cluster.crash(cluster.nodes[NodeId("n4")]), is_elsewhere, mend
    )
