"""The metadata has an odd number of healthy voters, in different racks."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.replication.core.members import Members
from quorumlog.server.control.members.metadata_voters import (
    STEADY_S,
    VOTER_LOST_S,
    MetadataVoterReconciler,
    choose_voters,
)
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.types import METADATA_GROUP, NodeId
from support import metadata_leader
from support.metadata_leader import MetadataLeader
from support.moving_cluster import MovingCluster


def nodes(names: str) -> tuple[NodeId, ...]:
    return tuple(map(NodeId, names))


# -- which nodes ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("present", "eligible", "lost", "count", "chosen"),
    [
        ("abc", "abcde", "", 0, "abc"),
        ("ab", "abd", "", 0, "abd"),
        ("a", "abc", "", 0, "abc"),
        ("abcd", "abcd", "", 0, "abc"),
        ("abcd", "abcde", "", 0, "abcde"),
        ("abcde", "abcdef", "", 0, "abcde"),
        ("abc", "abcde", "", 5, "abcde"),
        ("abc", "abcd", "", 5, "abc"),
        ("abcde", "abcde", "", 3, "abc"),
        # A voter is lost. Another node gets its vote, if there is one.
        ("abc", "abd", "c", 0, "abd"),
        ("abc", "ab", "c", 0, "abc"),
        ("abcde", "abcd", "e", 0, "abcde"),
        ("abcde", "abc", "de", 0, "abc"),
        # Too few nodes for an odd number that survives a failure.
        ("ab", "ab", "", 0, "ab"),
        ("a", "ab", "", 0, "a"),
    ],
)
def test_an_odd_number_of_healthy_nodes_votes_if_there_are_enough(
    present: str, eligible: str, lost: str, count: int, chosen: str
) -> None:
    found = choose_voters(nodes(present), nodes(eligible), nodes(lost), count=count)
    assert found == nodes(chosen)
    left = [each for each in lost if each in found]
    again = choose_voters(found, nodes(eligible), nodes("".join(left)), count=count)
    assert again == found


def racks(**names: str) -> dict[NodeId, str]:
    return {node: rack for rack, members in names.items() for node in nodes(members)}


def test_each_rack_gets_a_voter_before_another_one_gets_two() -> None:
    where = racks(r1="abc", r2="de", r3="f")
    assert choose_voters(nodes("abc"), nodes("abcdef"), racks=where) == nodes("adf")
    assert choose_voters(nodes("adf"), nodes("abcdef"), racks=where) == nodes("adf")
    assert choose_voters(nodes("bef"), nodes("abcdef"), racks=where) == nodes("bef")
    assert choose_voters(nodes("abc"), nodes("abcdef"), count=5, racks=where) == nodes("abdef")


def test_a_voter_named_by_an_operator_keeps_its_vote_whatever_its_rack() -> None:
    where = racks(r1="abc", r2="de", r3="f")
    chosen = choose_voters(nodes("abcd"), nodes("abcd"), named=nodes("d"))
    assert chosen == nodes("abd")
    chosen = choose_voters(nodes("adf"), nodes("abcdef"), named=nodes("bc"), racks=where)
    assert chosen == nodes("bcd")


# -- when ----------------------------------------------------------------------------------------

ME, LOST = NodeId("a"), NodeId("c")


@dataclass
class World(MetadataLeader):
    commit_index: int = 0
    members_index: int = 0
    voters: tuple[NodeId, ...] = nodes("abc")
    fenced: set[NodeId] = field(default_factory=set)
    """Running nodes whose replica does not answer."""
    orders: list[str] = field(default_factory=list)

    @property
    def members(self) -> Members:
        return Members(self.voters)

    def answers(self, node: NodeId) -> bool:
        return node not in self.silent and node not in self.fenced

    async def propose(self, command: pb.Command) -> None:
        self.do(command)
        if command.HasField("set_voters"):
            self.orders.append("".join(command.set_voters.voters))
            self.voters = self.metadata.voters


def make(names: str = "abcde", version: str = "0.2.0") -> tuple[World, MetadataVoterReconciler]:
    world = World()
    world.register(names, version)
    reconciler = MetadataVoterReconciler(
        node_id=ME,
        metadata=world.metadata,
        gossip=world.gossip(),
        replica=world.replica,
        propose=world.propose,
        clock=world.clock,
    )
    return world, reconciler


async def wait(world: World, reconciler: MetadataVoterReconciler, seconds: float) -> list[str]:
    """Return the voters that were set in this time."""
    before = len(world.orders)
    await metadata_leader.wait(world, reconciler, seconds)
    return world.orders[before:]


async def test_a_restarting_voter_keeps_its_vote() -> None:
    world, reconciler = make()
    assert await wait(world, reconciler, 30) == []
    world.lose(LOST)
    assert await wait(world, reconciler, VOTER_LOST_S - 2) == []
    world.find(LOST)
    assert await wait(world, reconciler, 100) == []


async def test_a_lost_voter_is_replaced_and_returns_as_a_learner() -> None:
    world, reconciler = make()
    await wait(world, reconciler, 30)
    world.lose(LOST)
    assert await wait(world, reconciler, VOTER_LOST_S + 5) == ["abd"]
    world.find(LOST)
    assert await wait(world, reconciler, 100) == []


async def test_a_voter_whose_replica_does_not_answer_is_replaced_while_its_node_runs() -> None:
    world, reconciler = make()
    await wait(world, reconciler, 30)
    world.fenced.add(LOST)
    assert await wait(world, reconciler, VOTER_LOST_S + 5) == ["abd"]


async def test_late_answers_and_failures_in_gossip_do_not_delay_a_replacement() -> None:
    world, reconciler = make()
    world.states[NodeId("b")] = MemberState.FAILED
    await wait(world, reconciler, 30)
    world.lose(LOST)
    orders = []
    for _ in range(int(VOTER_LOST_S / 5) + 1):
        orders += await wait(world, reconciler, 4)
        world.fenced.add(NodeId("b"))
        orders += await wait(world, reconciler, 1)
        world.fenced.clear()
    assert orders == ["abd"]


async def test_five_voters_that_lose_two_become_three_until_five_nodes_are_healthy() -> None:
    world, reconciler = make()
    world.voters = nodes("abcde")
    await wait(world, reconciler, 30)
    world.lose(*nodes("de"))
    assert await wait(world, reconciler, VOTER_LOST_S + 5) == ["abc"]
    world.find(*nodes("de"))
    assert await wait(world, reconciler, 30) == ["abcde"]


async def test_no_voter_is_replaced_while_another_one_may_be_restarting() -> None:
    world, reconciler = make()
    await wait(world, reconciler, 30)
    world.lose(LOST)
    await wait(world, reconciler, VOTER_LOST_S - 5)
    world.lose(NodeId("b"))
    assert await wait(world, reconciler, 10) == []
    world.find(NodeId("b"))
    assert await wait(world, reconciler, STEADY_S - 2) == []
    assert await wait(world, reconciler, 4) == ["abd"]


async def test_a_new_node_gets_a_vote_after_it_has_answered_for_a_while() -> None:
    world, reconciler = make("ab")
    world.voters = nodes("ab")
    assert await wait(world, reconciler, 30) == []
    world.register("c", "0.2.0")
    assert await wait(world, reconciler, STEADY_S - 1) == []
    assert await wait(world, reconciler, 3) == ["abc"]


async def test_a_change_of_voters_is_replaced_only_if_its_new_voter_fails() -> None:
    world, reconciler = make("abcd")
    await wait(world, reconciler, 30)
    world.do(pb.Command(set_voters=pb.SetVoters(voters="abd", voters_index=0)))
    assert await wait(world, reconciler, 30) == []
    world.lose(NodeId("d"))
    assert await wait(world, reconciler, STEADY_S + 2) == ["abc"]


async def test_the_configured_number_of_voters_is_kept() -> None:
    world, reconciler = make()
    await wait(world, reconciler, 30)
    world.do(pb.Command(set_cluster=pb.SetCluster(metadata_voters=5)))
    assert await wait(world, reconciler, 30) == ["abcde"]
    world.do(pb.Command(set_cluster=pb.SetCluster(metadata_voters=3)))
    assert await wait(world, reconciler, 30) == ["abc"]


async def test_only_the_leader_proposes_voters() -> None:
    world, reconciler = make()
    world.voters, world.serving = nodes("ab"), False
    assert await wait(world, reconciler, 100) == []


# -- in a cluster --------------------------------------------------------------------------------


def voters_of(cluster: MovingCluster) -> Sequence[NodeId]:
    leader = cluster.leader()
    return () if leader is None else cluster.replica(leader, METADATA_GROUP).core.members.voters


@pytest.mark.long
def test_the_metadata_survives_the_loss_of_a_node_after_a_voter_was_removed() -> None:
    async def scenario(cluster: MovingCluster) -> None:
        await cluster.start("n1", "n2", "n3")
        # At a moment when no other running node could take the vote.
        removal = pb.RemoveNode(
            node="n1", candidates=["n2", "n3", "n4", "n5"], voters=["n2", "n3"], voters_index=0
        )
        await cluster.order(pb.Command(remove_node=removal))
        await cluster.until(lambda: len(voters_of(cluster)) == 3 and "n1" not in voters_of(cluster))
        await asyncio.sleep(1)
        cluster.crash(cluster.nodes[NodeId("n2")])
        await asyncio.sleep(1)
        create = pb.CreateTopic(name="after", partitions=1, replicas=1, candidates=["n3"])
        await cluster.order(pb.Command(create_topic=create))

    MovingCluster(5).run(scenario)
