"""Unsafe membership changes are refused. Voters that answer count, not running nodes."""

import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.errors import UnsafeChange
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.placement import Reassignment
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.reports.led_groups import LedGroup, LedGroups
from quorumlog.server.status.safety import (
    MAX_NAMED,
    check_metadata_voters,
    check_reassignments,
    voters_without,
)
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

FIVE = "abcde"
NOT_ASKED: LedGroups = {}


def nodes(names: str) -> tuple[NodeId, ...]:
    return tuple(NodeId(name) for name in names)


def led(voters: str, outgoing: str = "", silent: str = "") -> LedGroup:
    return LedGroup(3, nodes(voters), nodes(outgoing), frozenset(nodes(silent)))


class World:
    """Five nodes, and a topic ``t`` with its partitions on the first three."""

    def __init__(self, partitions: int = 1, replicas: int = 3) -> None:
        self.metadata = MetadataState()
        for name in FIVE:
            node = pb.Node(id=name, name=f"node-{name}", address=f"{name}:7400", version="1")
            self.do(pb.Command(register_node=pb.RegisterNode(node=node)))
        self.do(
            pb.Command(
                create_topic=pb.CreateTopic(
                    name="t",
                    partitions=partitions,
                    replicas=replicas,
                    candidates=FIVE[:replicas],
                )
            )
        )

    def do(self, command: pb.Command) -> None:
        result = self.metadata.apply(command.SerializeToString(), self.metadata.applied_index + 1)
        assert not result.error, result.message

    def order(self, wanted: str, group: int = 1) -> None:
        self.do(pb.Command(assign_replicas=pb.AssignReplicas(group=group, wanted=wanted)))

    def moves_to(self, wanted: str) -> list[Reassignment]:
        topic = self.metadata.topic("t")
        return [(topic, partition, nodes(wanted)) for partition in topic.partitions]

    def check(self, wanted: str, alive: str, seen: LedGroup | None) -> None:
        check_reassignments(
            self.metadata, self.moves_to(wanted), nodes(alive), {RaftGroupId(1): seen}
        )


def refusal(world: World, wanted: str, alive: str, seen: LedGroup | None) -> str:
    with pytest.raises(UnsafeChange) as caught:
        world.check(wanted, alive, seen)
    return str(caught.value)


def test_a_running_node_does_not_count_if_its_replica_does_not_answer() -> None:
    world = World()
    world.check("abd", FIVE, led("abc", silent="b"))
    error = refusal(world, "abd", "abde", led("abc", silent="bc"))
    assert "t/0 has no quorum" in error
    assert "node-c down; node-b up, but the replica there does not answer" in error
    assert "start one of them again first" in error
    # If running nodes counted, the change would be accepted and never complete.
    check_reassignments(world.metadata, world.moves_to("abd"), nodes("abde"), NOT_ASKED)


def test_a_group_with_two_of_three_voters_down_has_no_quorum() -> None:
    world = World()
    assert "node-a, node-b down" in refusal(world, "cde", "cde", led("abc", silent="ab"))
    world.check("abe", "abc", led("abc"))


def test_a_reassignment_to_silent_replicas_is_refused() -> None:
    world = World()
    error = refusal(world, "ab", FIVE, led("abc", silent="b"))
    assert "t/0 would have no quorum (node-b up" in error
    assert "check the logs of these nodes" in error
    assert "choose other nodes" in error
    world.check("ac", FIVE, led("abc", silent="b"))


def test_a_learner_counts_only_if_it_answers() -> None:
    world = World()
    world.order("cde")
    assert "would have no quorum" in refusal(world, "cde", FIVE, led("abc", silent="de"))
    world.check("cde", FIVE, led("abc", silent="d"))


def test_during_a_reassignment_the_present_voters_count() -> None:
    """The members have changed, but the leader has not reported that yet."""
    world = World()
    world.order("cde")
    with pytest.raises(UnsafeChange):
        check_reassignments(world.metadata, world.moves_to("cda"), nodes("cde"), NOT_ASKED)
    world.check("cde", "cde", led("cde"))
    assert "node-d, node-e down" in refusal(world, "abc", "abc", led("cde", silent="de"))
    # During a joint configuration, both majorities are necessary.
    world.check("cde", FIVE, led("cde", outgoing="abc"))
    assert "node-a, node-b down" in refusal(
        world, "cde", "cde", led("cde", outgoing="abc", silent="ab")
    )


def test_a_group_without_a_leader_has_no_quorum_although_its_nodes_are_up() -> None:
    error = refusal(World(), "abd", FIVE, None)
    assert "(no leader among node-a, node-b, node-c)" in error
    assert "check the logs of these nodes" in error
    error = refusal(World(), "abd", "bcde", None)
    assert "(node-a down; no leader among node-b, node-c)" in error


def test_the_only_replica_is_not_replaced_while_it_does_not_answer() -> None:
    world = World(replicas=1)
    world.check("b", FIVE, led("a"))
    error = refusal(world, "b", "bcde", None)
    assert error.startswith("t/0: the only replica does not answer (node-a down), and its records")
    assert "delete the topic" in error
    assert "no leader among node-a" in refusal(world, "b", FIVE, None)


def test_an_unknown_group_is_judged_by_the_live_nodes() -> None:
    world = World()
    check_reassignments(world.metadata, world.moves_to("abd"), nodes("abd"), NOT_ASKED)
    for wanted, alive in (("abd", "ade"), ("ade", "abc")):
        with pytest.raises(UnsafeChange):
            check_reassignments(world.metadata, world.moves_to(wanted), nodes(alive), NOT_ASKED)


@pytest.mark.parametrize(
    ("count", "named"),
    [
        (1, "t/0 has no"),
        (2, "t/0 and t/1 have no"),
        (MAX_NAMED, "t/0, t/1, t/2, t/3 and t/4 have no"),
        (9, "t/0, t/1, t/2, t/3, t/4 and 4 more have no"),
    ],
)
def test_an_error_names_some_partitions_and_counts_the_others(count: int, named: str) -> None:
    world = World(partitions=count)
    moves = world.moves_to("abd")
    seen = {partition.group: led("abc", silent="bc") for _, partition, _ in moves}
    with pytest.raises(UnsafeChange, match=f"^{named} quorum"):
        check_reassignments(world.metadata, moves, nodes(FIVE), seen)
    # One unsafe partition is enough for an error, which names only that one.
    safe = {**seen, **{group: led("abc") for group in list(seen)[:-1]}}
    with pytest.raises(UnsafeChange, match=f"^t/{count - 1} has no quorum"):
        check_reassignments(world.metadata, moves, nodes(FIVE), safe)


names = st.sets(st.sampled_from(FIVE)).map(lambda found: "".join(sorted(found)))
some = names.filter(bool)


@pytest.mark.long
@given(some, names, names, names, some)
def test_a_reassignment_is_accepted_only_if_all_majorities_answer(
    voters: str, outgoing: str, silent: str, alive: str, wanted: str
) -> None:
    world = World()

    def is_majority_of(those: Sequence[str]) -> bool:
        return 2 * len(set(those) & set(alive) - set(silent)) > len(those)

    is_safe = is_majority_of(voters) and is_majority_of(wanted)
    if outgoing:
        is_safe = is_safe and is_majority_of(outgoing)
    try:
        world.check(wanted, alive, led(voters, outgoing, silent))
    except UnsafeChange:
        assert not is_safe
    else:
        assert is_safe


def test_the_quorum_of_the_metadata_counts_the_voters_that_answer() -> None:
    world = World()

    def check(wanted: str, alive: str, seen: LedGroups) -> None:
        check_metadata_voters(world.metadata, nodes("abc"), nodes(wanted), nodes(alive), seen)

    check("abd", FIVE, {METADATA_GROUP: led("abc", silent="c")})
    check("abd", FIVE, NOT_ASKED)
    for wanted, alive, seen, said in (
        ("abd", FIVE, led("abc", silent="bc"), "has no quorum"),
        ("abd", "ade", None, "node-b, node-c down"),
        ("abd", FIVE, None, "no leader among node-a, node-b, node-c"),
        ("bd", FIVE, led("abc", silent="d"), "would have no quorum .*node-d up, but the replica"),
        ("", FIVE, led("abc"), "would have no quorum .*no voters left"),
    ):
        with pytest.raises(UnsafeChange, match=f"the cluster's metadata.*{said}"):
            check(wanted, alive, {METADATA_GROUP: seen})


def test_a_vote_moves_to_a_node_whose_replica_answers() -> None:
    world = World()
    voters, alive = nodes("abc"), list(nodes(FIVE))
    random.Random(1).shuffle(alive)
    seen = {METADATA_GROUP: led("abc", silent="d")}
    for _ in range(5):
        alive = alive[1:] + alive[:1]
        found = voters_without(world.metadata, voters, NodeId("c"), None, alive, seen)
        assert found == nodes("abe")
    silent = {METADATA_GROUP: led("abc", silent="de")}
    found = voters_without(world.metadata, voters, NodeId("c"), None, alive, silent)
    assert found == nodes("ab")
