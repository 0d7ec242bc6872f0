"""Which partitions get more replicas as nodes join, on which nodes, and when."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import pytest

from quorumlog._base.ports import Space
from quorumlog.protocol.names import LOCKS_TABLE, dead_letter_topic
from quorumlog.server.control.placement.growth import MAX_MOVING, WAITING_S, GrowthReconciler
from quorumlog.server.control.placement.replacement import STALLED_S
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.capacity import CAPACITY_TAG
from quorumlog.server.metadata.growth import count_active, replicas_due
from quorumlog.server.metadata.levels import LEVEL_0_3, raise_command
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import INELIGIBLE_TAG
from quorumlog.server.status.reports.led_groups import LedGroups
from quorumlog.server.status.reports.usage import Usage
from quorumlog.types import NodeId, RaftGroupId
from support.metadata_leader import MetadataLeader, wait

A, B, C, D, E = map(NodeId, "abcde")


@dataclass
class World(MetadataLeader):
    """At first a cluster of node ``a``, at feature level 0.2."""

    unreachable: set[NodeId] = field(default_factory=set)
    leaderless: set[int] = field(default_factory=set)
    meanwhile: list[pb.Command] = field(default_factory=list)
    """Commands that are committed just before the next one of the reconciler."""

    def __post_init__(self) -> None:
        self.join("a")
        self.reconciler: Any = GrowthReconciler(
            node_id=A,
            metadata=self.metadata,
            gossip=self.gossip(),
            replica=self.replica,
            has_contact=self.has_contact,
            is_unreachable=self.unreachable.__contains__,
            led_groups=self.led_groups,
            pick_by_room=self.pick_by_room,
            propose=self.propose,
            clock=self.clock,
        )

    async def led_groups(self, groups: Sequence[RaftGroupId], nodes: Sequence[NodeId]) -> LedGroups:
        return dict.fromkeys(group for group in groups if group in self.leaderless)

    async def propose(self, command: pb.Command) -> pb.Result:
        while self.meanwhile:
            self.do(self.meanwhile.pop())
        return self.do(command)

    def join(self, nodes: str) -> None:
        self.register(nodes, version="0.3.0")

    def create(self, name: str, partitions: int = 1, on: str = "a", **more: Any) -> None:
        message = {"name": name, "partitions": partitions, "replicas": len(on), **more}
        self.do(pb.Command(create_topic=message | {"candidates": list(on)}))

    def moving(self) -> list[Any]:
        partitions = (each for topic in self.metadata.topics() for each in topic.partitions)
        return [each for each in partitions if each.pending_replicas]

    async def plan(self) -> None:
        await wait(self, self.reconciler, 5)

    async def settle(self) -> None:
        """Reconcile, and complete all reassignments, until there are no more."""
        await self.plan()
        while moving := self.moving():
            moved = [
                {"group": each.group, "move": each.reassignment_index, "replicas": each.target}
                for each in moving
            ]
            self.do(pb.Command(replicas_moved={"moved": moved}))
            await self.plan()

    def nodes_of(self, name: str) -> list[str]:
        return ["".join(sorted(each.target)) for each in self.metadata.topic(name).partitions]

    def under_replicated(self) -> int:
        nodes = count_active(self.metadata.nodes())
        return sum(
            len(each.replicas) < replicas_due(topic, each, nodes)
            for topic in self.metadata.topics()
            for each in topic.partitions
        )


@pytest.fixture
def world() -> World:
    world = World()
    world.do(raise_command(LEVEL_0_3))
    return world


def alter(name: str, replicas: int, nodes: str = "abc") -> pb.Command:
    return pb.Command(alter_topic={"name": name, "replicas": replicas, "candidates": list(nodes)})


async def test_a_topic_grows_from_one_replica_to_three_but_not_to_two(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    world.create("t", 2, target_replicas=3)
    world.create("chosen", target_replicas=1)
    await world.settle()
    assert world.under_replicated() == 0
    world.join("b")
    world.create("later", on="ab", target_replicas=3)
    await wait(world, world.reconciler, WAITING_S + 5)
    assert (world.nodes_of("t"), world.under_replicated()) == (["a", "a"], 2)
    assert "only 2 of the nodes" in caplog.text
    world.join("c")
    await world.plan()
    assert world.under_replicated() == 3
    await world.settle()
    assert world.nodes_of("t") + world.nodes_of("later") == ["abc"] * 3
    assert (world.nodes_of("chosen"), world.under_replicated()) == (["a"], 0)
    assert [each.replicas for each in world.metadata.topics()] == [1, 3, 3]


async def test_a_topic_grows_to_the_nodes_that_have_room(world: World) -> None:
    world.create("t", target_replicas=3)
    world.disks[NodeId("b")] = Usage({}, Space(total_bytes=1 << 30, free_bytes=0))
    world.join("bcd")
    await world.settle()
    assert world.nodes_of("t") == ["acd"]


@pytest.mark.parametrize(("target", "counts"), [(2, [2, 2, 2, 2]), (5, [1, 3, 3, 5])])
async def test_other_targets_are_reached_by_odd_steps(
    world: World, target: int, counts: list[int]
) -> None:
    world.create("t", target_replicas=target)
    for node, count in zip("bcde", counts, strict=True):
        world.join(node)
        await world.settle()
        assert len(world.nodes_of("t")[0]) == world.metadata.topic("t").replicas == count


async def test_a_few_partitions_grow_at_a_time_and_internal_tables_first(world: World) -> None:
    world.create("a-topic", 3 * MAX_MOVING, target_replicas=3)
    world.create(LOCKS_TABLE, config={"table": True}, target_replicas=3)
    world.join("bc")
    await wait(world, world.reconciler, STALLED_S - 1)
    assert (len(world.moving()), world.nodes_of(LOCKS_TABLE)) == (MAX_MOVING, ["abc"])
    assert world.metadata.topic("a-topic").replicas == 1
    await wait(world, world.reconciler, 10)
    assert len(world.moving()) == 2 * MAX_MOVING


async def test_replicas_are_spread_over_racks_and_then_evenly(world: World) -> None:
    world.create("t", 4, target_replicas=3)
    world.join("bcde")
    world.tags = {NodeId(node): {"rack": rack} for node, rack in zip("abcde", "xxyzz", strict=True)}
    await world.settle()
    assert sorted(world.nodes_of("t")) == ["acd", "acd", "ace", "ace"]


@pytest.mark.parametrize(
    "disable",
    [
        lambda world: world.lose(B),
        lambda world: world.unreachable.add(B),
        lambda world: world.tags.update(b={INELIGIBLE_TAG: "groups"}),
        lambda world: world.tags.update(b={CAPACITY_TAG: "3"}),
        lambda world: world.do(pb.Command(drain_node={"node": B})),
        lambda world: world.do(pb.Command(remove_node={"node": B})),
    ],
    ids=["failed", "unreachable", "lost its list", "full", "draining", "leaving"],
)
async def test_a_node_that_cannot_have_a_replica_gets_none(world: World, disable: Any) -> None:
    world.create("t", config={"key_index": True}, target_replicas=3)
    world.join("bc")
    disable(world)
    await world.settle()
    assert world.nodes_of("t") == ["a"]
    world.join("d")
    await world.settle()
    assert world.nodes_of("t") == ["acd"]


async def test_partitions_grow_as_far_as_the_capacity_lasts(world: World) -> None:
    world.create("t", 5, target_replicas=3)
    world.join("bc")
    world.tags[C] = {CAPACITY_TAG: "3"}
    await world.settle()
    assert (world.nodes_of("t"), world.under_replicated()) == (["abc"] * 3 + ["a"] * 2, 2)


async def test_partitions_without_a_leader_do_not_delay_the_others(world: World) -> None:
    world.create("t", 2 * MAX_MOVING + 1, target_replicas=3)
    world.leaderless = set(range(1, 2 * MAX_MOVING + 1))
    world.join("bc")
    await world.plan()
    await world.settle()
    assert world.nodes_of("t") == ["a"] * 2 * MAX_MOVING + ["abc"]
    world.leaderless.clear()
    await world.settle()
    assert world.under_replicated() == 0


@pytest.mark.parametrize(
    ("order", "nodes"),
    [
        (alter("t", 1), "a"),
        (pb.Command(assign_replicas={"group": 1, "wanted": [B]}), "b"),
        (pb.Command(drain_node={"node": C}), "a"),
    ],
    ids=["fewer replicas", "move", "drain"],
)
async def test_an_order_of_an_operator_overtakes_a_plan(
    world: World, order: pb.Command, nodes: str
) -> None:
    world.create("t", target_replicas=3)
    world.join("bc")
    world.meanwhile.append(order)
    await world.plan()
    assert not world.meanwhile
    assert world.nodes_of("t") == [nodes]


async def test_replicas_that_an_operator_has_removed_do_not_return(world: World) -> None:
    world.create("t", 2, target_replicas=3)
    world.create("u", target_replicas=3)
    world.join("bc")
    await world.settle()
    world.do(pb.Command(assign_replicas={"group": 1, "wanted": [B]}))
    world.do(alter("u", 2))
    world.join("de")
    await world.settle()
    assert (world.nodes_of("t"), world.nodes_of("u")) == (["b", "abc"], ["ab"])
    assert world.under_replicated() == 0


async def test_an_internal_table_grows_if_its_creation_overlapped_the_raise(world: World) -> None:
    world.create(LOCKS_TABLE, config={"table": True})
    world.join("bc")
    await world.settle()
    assert world.nodes_of(LOCKS_TABLE) == ["abc"]


async def test_below_level_0_3_implicit_topics_grow_once() -> None:
    world, letters = World(), dead_letter_topic("t", "q")
    world.create("t")
    world.create(letters)
    world.create(LOCKS_TABLE, config={"table": True})
    world.join("bc")
    assert world.under_replicated() == 2
    await world.settle()
    assert [world.nodes_of(name) for name in ("t", letters, LOCKS_TABLE)] == [["a"], *[["abc"]] * 2]
    world.do(alter(LOCKS_TABLE, 2))
    await world.settle()
    assert world.nodes_of(LOCKS_TABLE) == ["ab"]
    assert b"target_replicas" not in world.metadata.snapshot()


@pytest.mark.parametrize(("nodes", "targets"), [("", [3, 3]), ("b", [3, 1]), ("bc", [3, 1])])
def test_raising_the_level_gives_the_default_to_topics_that_are_on_every_node(
    nodes: str, targets: list[int]
) -> None:
    world = World()
    world.join(nodes)
    world.create(LOCKS_TABLE, config={"table": True})
    world.create("t")
    world.do(raise_command(LEVEL_0_3))
    restored = MetadataState()
    restored.restore(world.metadata.snapshot())
    assert [each.target_replicas for each in restored.topics()] == targets
