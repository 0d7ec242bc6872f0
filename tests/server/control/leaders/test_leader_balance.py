"""Leaderships return to the preferred leaders: when, how many at a time, and with which backoff."""

from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, cast

import pytest

from quorumlog._base.ports import Member, MemberState
from quorumlog.errors import DiskFull
from quorumlog.replication.core.members import Members
from quorumlog.server.control.leaders.leader_balance import (
    FIRST_BACKOFF_S,
    MAX_BACKOFF_S,
    MAX_TRANSFERS,
    BalanceConfig,
    LeaderBalanceReconciler,
)
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo, PartitionInfo
from quorumlog.types import Index, NodeId, RaftGroupId

ME, OTHER, THIRD = NodeId("me"), NodeId("other"), NodeId("third")
NODES = (ME, OTHER, THIRD)
SETTLE_S = 10.0


@dataclass
class Progress:
    match_index: Index


class Replica:
    """The parts of a replica that the reconciler uses."""

    def __init__(self, group: RaftGroupId) -> None:
        self.group = group
        self.serving = True
        self.transferring = False
        self.matches = {OTHER: 5, THIRD: 5}
        self.answering = {OTHER, THIRD}
        self.last_index = Index(5)
        self.voters = NODES
        self.handed_to: list[NodeId] = []
        self.error: Exception | None = None

    @property
    def core(self) -> "Replica":
        return self

    @property
    def log(self) -> "Replica":
        return self

    @property
    def leadership(self) -> "Replica":
        return self

    @property
    def members(self) -> Members:
        return Members(self.voters)

    def progress_of(self, peer: NodeId) -> Progress | None:
        return Progress(Index(self.matches[peer])) if peer in self.matches else None

    def answers(self, peer: NodeId) -> bool:
        return peer in self.answering

    def transfer_leadership(self, target: NodeId) -> None:
        if self.error is not None:
            raise self.error
        self.handed_to.append(target)
        self.serving = False


@dataclass
class World:
    """The host, the metadata, the membership and the clock of one node in one object."""

    replicas: dict[RaftGroupId, Replica] = field(default_factory=dict)
    partitions: dict[RaftGroupId, PartitionInfo] = field(default_factory=dict)
    infos: dict[NodeId, NodeInfo] = field(
        default_factory=lambda: {node: NodeInfo(node, node, f"{node}:1", "0") for node in NODES}
    )
    states: dict[NodeId, MemberState] = field(
        default_factory=lambda: dict.fromkeys(NODES, MemberState.ALIVE)
    )
    timeout_slack_s: float = 0.0
    heard: set[NodeId] = field(default_factory=lambda: {OTHER, THIRD})
    heard_since: dict[NodeId, float] = field(default_factory=dict)
    slow: set[NodeId] = field(default_factory=set)
    now: float = 100.0

    def add(self, number: int, preferred: NodeId = OTHER) -> Replica:
        """A group that this node leads."""
        group = RaftGroupId(number)
        others = tuple(node for node in NODES if node != preferred)
        self.partitions[group] = PartitionInfo(number, group, (preferred, *others))
        self.replicas[group] = Replica(group)
        return self.replicas[group]

    def contact_since(self, node: NodeId) -> float | None:
        return self.heard_since.get(node, self.now) if node in self.heard else None

    def has_slower_disk(self, node: NodeId) -> bool:
        return node in self.slow

    def node(self, node: NodeId) -> NodeInfo | None:
        return self.infos.get(node)

    def nodes(self) -> list[NodeInfo]:
        return list(self.infos.values())

    def group(self, group: RaftGroupId) -> PartitionInfo | None:
        return self.partitions.get(group)

    def members(self) -> list[Member]:
        return [Member(node, "", 0, state, {"id": node}) for node, state in self.states.items()]

    def monotonic_s(self) -> float:
        return self.now


def make() -> tuple[World, LeaderBalanceReconciler]:
    world = World()
    anything = cast(Any, world)
    balance = LeaderBalanceReconciler(
        node_id=ME,
        host=anything,
        metadata=anything,
        membership=anything,
        clock=anything,
        config=BalanceConfig(settle_s=SETTLE_S),
    )
    return world, balance


def settled() -> tuple[World, LeaderBalanceReconciler]:
    """All nodes have been up for longer than the settle time."""
    world, balance = make()
    assert balance.begin_transfers() == 0
    world.now += SETTLE_S
    return world, balance


def test_the_preferred_leader_gets_its_leadership_after_the_settle_time() -> None:
    world, balance = make()
    replica = world.add(1)
    assert balance.begin_transfers() == 0
    world.now += SETTLE_S - 0.1
    assert balance.begin_transfers() == 0
    world.now += 0.1
    assert balance.begin_transfers() == 1
    assert replica.handed_to == [OTHER]


def test_the_preferred_leader_keeps_its_leadership() -> None:
    world, balance = settled()
    world.add(1, preferred=ME)
    assert balance.begin_transfers() == 0


def test_a_node_that_failed_again_must_wait_for_the_whole_settle_time() -> None:
    world, balance = settled()
    replica = world.add(1)
    world.heard.discard(OTHER)
    assert balance.begin_transfers() == 0
    world.heard.add(OTHER)
    world.states[OTHER] = MemberState.SUSPECT
    assert balance.begin_transfers() == 0
    world.states[OTHER] = MemberState.ALIVE
    balance.begin_transfers()
    world.now += SETTLE_S - 0.1
    assert balance.begin_transfers() == 0
    world.now += 0.1
    assert balance.begin_transfers() == 1
    assert replica.handed_to == [OTHER]


def test_a_leadership_is_not_transferred_to_a_replica_that_is_behind() -> None:
    world, balance = settled()
    replica = world.add(1)
    replica.matches[OTHER] = 4
    assert balance.begin_transfers() == 0
    replica.matches[OTHER] = 5
    assert balance.begin_transfers() == 1


def test_a_leadership_is_not_transferred_to_a_replica_that_does_not_answer() -> None:
    world, balance = settled()
    replica = world.add(1)
    replica.answering.discard(OTHER)
    assert balance.begin_transfers() == 0
    replica.answering.add(OTHER)
    assert balance.begin_transfers() == 1


def test_a_leadership_is_not_transferred_to_a_replica_that_is_no_voter() -> None:
    world, balance = settled()
    world.add(1).voters = (ME, THIRD)
    assert balance.begin_transfers() == 0


def test_a_draining_node_gets_no_leadership() -> None:
    world, balance = settled()
    world.infos[OTHER] = replace(world.infos[OTHER], status=MembershipStatus.DRAINING)
    mine = world.add(1)  # replicas: other, me, third
    assert balance.begin_transfers() == 0
    assert mine.handed_to == []


def test_a_draining_node_does_not_balance_its_leaderships() -> None:
    world, balance = settled()
    world.infos[ME] = replace(world.infos[ME], status=MembershipStatus.DRAINING)
    world.add(1)
    assert balance.begin_transfers() == 0


def test_a_transfer_that_is_refused_does_not_prevent_others() -> None:
    world, balance = settled()
    world.add(1).error = DiskFull("no space")
    second = world.add(2)
    assert balance.begin_transfers() == 1
    assert second.handed_to == [OTHER]


def test_one_turn_begins_at_most_max_transfers() -> None:
    world, balance = settled()
    for number in range(2 * MAX_TRANSFERS + 1):
        world.add(number)
    assert [balance.begin_transfers() for _ in range(4)] == [MAX_TRANSFERS, MAX_TRANSFERS, 1, 0]


async def test_transfers_under_way_count_against_the_limit() -> None:
    world, balance = settled()
    replicas = [world.add(number) for number in range(2 * MAX_TRANSFERS)]
    for replica in replicas[:MAX_TRANSFERS]:
        replica.transferring = True
    assert await balance.reconcile() == BalanceConfig().interval_s
    assert not any(replica.handed_to for replica in replicas)
    replicas[0].serving = False
    assert balance.begin_transfers() == 1


async def test_turns_are_further_apart_while_nodes_answer_slowly() -> None:
    world, balance = settled()
    world.add(1)
    world.timeout_slack_s = 0.5
    assert await balance.reconcile() == BalanceConfig().interval_s + 0.5


async def test_the_settle_time_begins_and_ends_between_two_turns() -> None:
    world, balance = make()
    replica = world.add(1)
    world.heard = set()
    world.now += await balance.reconcile()
    world.heard, world.heard_since = {OTHER}, {OTHER: 100.25}
    while (wait_s := await balance.reconcile()) and not replica.handed_to:
        world.now += wait_s
    assert world.now == 100.25 + SETTLE_S


def test_a_node_with_a_slower_disk_gets_no_leadership() -> None:
    world, balance = settled()
    world.add(1)
    world.slow = {OTHER}
    assert balance.begin_transfers() == 0
    world.slow = set()
    assert balance.begin_transfers() == 1


@pytest.mark.long
def test_the_backoff_of_a_node_that_returns_leaderships_doubles() -> None:
    world, balance = settled()
    replicas = [world.add(number) for number in range(MAX_TRANSFERS)]
    times: list[float] = []
    for _ in range(3000):
        if balance.begin_transfers():
            times.append(world.now)
            for replica in replicas:
                replica.serving = True  # returned at once, because the disk is too slow
        world.now += 1.0
    waits = [round(later - earlier) for earlier, later in pairwise(times)]
    assert waits[:4] == [21, 41, 81, 161]
    assert max(waits) == MAX_BACKOFF_S + 1


def test_leaderships_returned_at_the_same_time_double_the_backoff_once() -> None:
    world, balance = settled()
    replicas = [world.add(number) for number in range(2 * MAX_TRANSFERS)]
    assert [balance.begin_transfers(), balance.begin_transfers()] == [MAX_TRANSFERS, MAX_TRANSFERS]
    for replica in replicas:
        replica.serving = True
    world.now += 1.0
    assert balance.begin_transfers() == 0
    world.now += 2 * SETTLE_S
    assert balance.begin_transfers() == MAX_TRANSFERS


def test_a_single_returned_leadership_delays_no_other_and_is_retried() -> None:
    world, balance = settled()
    replicas = [world.add(number) for number in range(3 * MAX_TRANSFERS)]
    assert balance.begin_transfers() == MAX_TRANSFERS
    replicas[0].serving = True
    begun = []
    for _ in range(4):
        world.now += 1.0
        begun.append(balance.begin_transfers())
    assert begun == [MAX_TRANSFERS, MAX_TRANSFERS, 0, 0]
    world.now += FIRST_BACKOFF_S
    assert balance.begin_transfers() == 1
    assert replicas[0].handed_to == [OTHER, OTHER]


def test_the_backoff_of_a_group_that_is_always_returned_doubles() -> None:
    world, balance = settled()
    replica = world.add(0)
    times: list[float] = []
    for turn in range(1, 200):
        balance.begin_transfers()
        if not replica.serving:
            times.append(world.now)
            replica.serving = True
        world.add(turn)  # these leaderships are not returned
        world.now += 1.0
    waits = [later - earlier for earlier, later in pairwise(times)]
    assert waits == [6, 11, 21, 41, 81]


def test_a_node_that_lost_its_leaderships_by_a_failure_has_no_backoff() -> None:
    world, balance = settled()
    replica = world.add(1)
    assert balance.begin_transfers() == 1
    world.heard.discard(OTHER)
    world.now += 1.0
    balance.begin_transfers()
    replica.serving = True
    world.heard.add(OTHER)
    world.now += 1.0
    assert balance.begin_transfers() == 0
    world.now += SETTLE_S
    assert balance.begin_transfers() == 1
