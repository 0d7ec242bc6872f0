"""When the replicas of a silent node are replaced, and when not."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.replication.core.members import Members
from quorumlog.server.control.placement.replacement import (
    MAX_MOVING,
    STALLED_S,
    ReplacementReconciler,
)
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.capacity import CAPACITY_TAG
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import INELIGIBLE_TAG
from quorumlog.server.status.reports.replacements import Replacement, Stage
from quorumlog.types import NodeId
from support.metadata_leader import MetadataLeader, wait

GRACE_S = 60
NODES = [NodeId(name) for name in ("a", "b", "c", "d", "e")]
ME, LOST = NODES[0], NODES[2]


@dataclass
class World(MetadataLeader):
    """``a``, ``b`` and ``c`` vote on the metadata. Reassignments complete when :meth:`move_all` is
    called."""

    voting: tuple[NodeId, ...] = tuple(NODES[:3])
    unreachable: set[NodeId] = field(default_factory=set)
    given: list[str] = field(default_factory=list)
    """The names of the proposed commands."""
    after_order: Callable[[], None] = lambda: None

    @property
    def members(self) -> Members:
        return Members(self.voting)

    def record(self, node: NodeId, since: float) -> None:
        """Record that ``node`` is absent, like an earlier leader."""
        message = pb.NotePresence(node=node, presence="failed", absent_since_ms=int(since * 1000))
        self.do(pb.Command(note_presence=message))

    async def propose(self, command: pb.Command) -> pb.Result:
        self.given.append(command.WhichOneof("command") or "")
        result = self.do(command)
        self.after_order()
        return result

    def create(self, topic: str, *replicas: NodeId, partitions: int = 1) -> None:
        message = pb.CreateTopic(
            name=topic, partitions=partitions, replicas=len(replicas), candidates=replicas
        )
        self.do(pb.Command(create_topic=message))

    def moving(self) -> int:
        return sum(bool(each.pending_replicas) for each in self.partitions())

    def partitions(self) -> list[Any]:
        return [each for topic in self.metadata.topics() for each in topic.partitions]

    def move_all(self) -> None:
        moved = [
            pb.ReplicasMoved.Moved(
                group=each.group,
                move=each.reassignment_index,
                replicas=each.pending_replicas,
                settled_index=each.reassignment_index,
            )
            for each in self.partitions()
            if each.pending_replicas
        ]
        self.do(pb.Command(replicas_moved=pb.ReplicasMoved(moved=moved)))
        self.voting = self.metadata.voters or self.voting

    def holds(self, node: NodeId) -> int:
        return len(self.metadata.groups_of(node))


def make(grace_s: int = GRACE_S) -> tuple[World, ReplacementReconciler]:
    world = World()
    world.register(NODES)
    world.do(pb.Command(set_cluster=pb.SetCluster(replace_failed_after_s=grace_s)))
    reconciler = ReplacementReconciler(
        node_id=ME,
        metadata=world.metadata,
        gossip=world.gossip(),
        replica=world.replica,
        has_contact=world.has_contact,
        is_unreachable=world.unreachable.__contains__,
        detector=world.detector(),
        pick_by_room=world.pick_by_room,
        propose=world.propose,
        clock=world.clock,
    )
    return world, reconciler


def found(reconciler: ReplacementReconciler, node: NodeId = LOST) -> Replacement:
    (one,) = [each for each in reconciler.found if each.node == node]
    return one


async def test_a_failed_node_is_replaced_after_the_configured_time_in_small_steps() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=6)
    await wait(world, reconciler, 2)
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S - 1)
    assert world.given == []
    waiting = found(reconciler)
    assert (waiting.stage, waiting.remaining_s, waiting.partitions) == (Stage.COUNTING, 1.0, 6)
    await wait(world, reconciler, 1)
    assert world.given == ["set_voters"] + ["assign_replicas"] * MAX_MOVING
    assert found(reconciler).stage is Stage.MOVING
    await wait(world, reconciler, 5)
    assert world.moving() == MAX_MOVING
    for _ in range(3):
        world.move_all()
        await wait(world, reconciler, 1)
    assert found(reconciler).stage is Stage.REPLACED
    assert world.holds(LOST) == 0
    assert LOST not in world.metadata.voters
    assert len(world.metadata.voters) == 3
    assert all(len(set(each.replicas)) == 3 for each in world.partitions())
    # The failed node remains registered: it was replaced, not removed.
    assert world.metadata.node(LOST) is not None


async def test_nodes_that_clients_can_reach_are_preferred() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    spares = [node for node in NODES if node not in world.partitions()[0].replicas]
    world.unreachable.add(spares[0])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert spares[1] in world.partitions()[0].pending_replicas


async def test_failed_nodes_are_not_replaced_by_default() -> None:
    assert MetadataState().settings.replace_failed_after_s == 0
    world, reconciler = make(grace_s=0)
    world.create("t", *NODES[:3])
    world.lose(LOST)
    await wait(world, reconciler, 100)
    assert (world.given, reconciler.found) == ([], ())


async def test_one_message_from_the_node_restarts_the_time() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S - 1)
    # One message between two polls. The node is silent again at the next poll.
    world.silent[LOST] = world.now
    await wait(world, reconciler, GRACE_S - 1)
    assert world.given == []
    await wait(world, reconciler, 1)
    assert world.given


async def test_a_new_leader_measures_the_silence_itself() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S - 1)
    world.serving = False
    await wait(world, reconciler, 1)
    assert reconciler.found == ()
    world.serving, world.term = True, 2
    await wait(world, reconciler, GRACE_S)
    assert world.given == []
    await wait(world, reconciler, 1)
    assert world.given


@pytest.mark.parametrize("skew_s", [0, 10**6])
async def test_a_recorded_absence_counts_for_half_of_the_time_at_most(skew_s: int) -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(LOST)
    world.record(LOST, world.now)
    world.now += 10 * GRACE_S  # under other leaders
    # The clock of the leader that recorded the absence may be wrong by any amount.
    world.skew_ms = 1000 * skew_s
    await wait(world, reconciler, GRACE_S // 2)
    assert world.given == []
    counting = found(reconciler)
    assert (counting.stage, counting.remaining_s) == (Stage.COUNTING, 1.0)
    await wait(world, reconciler, 1)
    assert world.given


async def test_a_recorded_absence_in_the_future_does_not_delay_the_replacement() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    await wait(world, reconciler, 1)
    world.lose(LOST)
    world.record(LOST, world.now + 10**6)
    await wait(world, reconciler, GRACE_S)
    assert world.given


async def test_a_recorded_absence_does_not_count_after_the_leader_heard_the_node() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.record(LOST, world.now - 10 * GRACE_S)
    await wait(world, reconciler, 3)
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S - 1)
    assert world.given == []
    assert found(reconciler).remaining_s == 1.0


async def test_a_recorded_absence_alone_causes_no_replacement() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.record(LOST, world.now - 10 * GRACE_S)
    world.states[LOST] = MemberState.FAILED
    await wait(world, reconciler, 3 * GRACE_S)
    assert (world.given, reconciler.found) == ([], ())


async def test_a_leader_of_a_later_term_restarts_the_time() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S - 1)
    world.term = 3
    await wait(world, reconciler, GRACE_S)
    assert world.given == []


async def test_a_leader_whose_process_was_paused_restarts_the_time() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    await wait(world, reconciler, 2)
    world.lose(LOST)
    world.now += 10 * GRACE_S
    await wait(world, reconciler, GRACE_S)
    assert world.given == []
    await wait(world, reconciler, 1)
    assert world.given


async def test_a_silent_node_that_gossip_sees_running_is_not_replaced() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(LOST)
    for state in (MemberState.ALIVE, MemberState.SUSPECT):
        world.states[LOST] = state
        await wait(world, reconciler, GRACE_S + 1)
        assert world.given == []
        assert "check the network" in found(reconciler).reason
    del world.states[LOST]  # forgotten by gossip
    await wait(world, reconciler, 1)
    assert world.given


async def test_gossip_alone_causes_no_replacement() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.states[LOST] = MemberState.FAILED
    await wait(world, reconciler, 3 * GRACE_S)
    assert (world.given, reconciler.found) == ([], ())


async def test_no_node_is_replaced_while_two_are_down() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.create("u", *NODES[2:5])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S - 1)
    world.lose(NODES[4])
    await wait(world, reconciler, 2 * GRACE_S)
    assert world.given == []
    assert "node-e cannot be reached either" in found(reconciler).reason
    assert "node-c cannot be reached either" in found(reconciler, NODES[4]).reason
    world.find(NODES[4])
    await wait(world, reconciler, 1)
    assert world.given


async def test_a_failed_node_without_replicas_does_not_prevent_a_replacement() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(NODES[4])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert world.given
    assert found(reconciler, NODES[4]).stage is Stage.REPLACED
    assert {NODES[4]} & set(world.partitions()[0].target) == set()


async def test_a_second_failure_stops_the_remaining_reassignments() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=10)
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    world.move_all()
    world.lose(NODES[3])
    before = len(world.given)
    await wait(world, reconciler, 5)
    assert len(world.given) == before
    assert found(reconciler).stage is Stage.REFUSED


async def test_a_returned_node_keeps_the_replicas_that_have_not_moved() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=6)
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert world.moving() == MAX_MOVING
    world.find(LOST)
    await wait(world, reconciler, 1)
    assert all(set(each.target) == set(NODES[:3]) for each in world.partitions())
    assert reconciler.found == ()
    world.move_all()
    await wait(world, reconciler, 2 * GRACE_S)
    assert world.moving() == 0
    assert world.holds(LOST) == 6


async def test_no_further_replica_is_reassigned_once_the_node_is_heard() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=4)
    world.lose(LOST)

    def heard() -> None:
        if world.given.count("assign_replicas") == 1 and LOST in world.silent:
            world.find(LOST)

    world.after_order = heard
    await wait(world, reconciler, GRACE_S + 1)
    assert world.given.count("assign_replicas") == 1
    await wait(world, reconciler, 1)
    assert all(set(each.target) == set(NODES[:3]) for each in world.partitions())


async def test_an_ineligible_node_gets_the_vote_but_no_replica() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=2)
    world.tags[NODES[3]] = {INELIGIBLE_TAG: "groups"}
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    for partition in world.partitions():
        assert set(partition.target) == {ME, NODES[1], NODES[4]}
    assert set(world.metadata.voters) == {ME, NODES[1], NODES[3]}


async def test_replacements_stay_within_the_capacity_of_nodes() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=4)
    world.do(pb.Command(alter_topic={"name": "t", "config": {"key_index": True}}))
    world.tags = {NODES[3]: {CAPACITY_TAG: "4"}, NODES[4]: {CAPACITY_TAG: "10"}}
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    world.move_all()
    await wait(world, reconciler, 1)
    assert [world.holds(node) for node in (LOST, *NODES[3:])] == [1, 1, 2]
    assert found(reconciler).stage is Stage.REFUSED


async def test_a_replacement_prefers_a_rack_without_a_replica() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=2)
    world.tags = {node: {"rack": rack} for node, rack in zip(NODES, "xyzxz", strict=True)}
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert world.holds(NODES[4]) == 2


async def test_an_unregistered_voter_prevents_only_the_change_of_voters() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.voting = (ME, LOST, NodeId("z"), NODES[3], NODES[4])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert world.moving() == 1
    (found,) = reconciler.found
    assert "z" in found.reason
    assert "registered" in found.reason
    world.register("z")
    await wait(world, reconciler, GRACE_S)
    assert set(world.metadata.voters) == {*world.voting, NODES[1]} - {LOST}


async def test_a_reassignment_by_an_operator_is_not_reverted() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    group = world.partitions()[0].group
    wanted = ["a", "d", "e"]
    order = pb.AssignReplicas(group=group, wanted=wanted)
    world.do(pb.Command(assign_replicas=order))
    world.find(LOST)
    await wait(world, reconciler, 2)
    assert list(world.partitions()[0].target) == wanted


async def test_a_replacement_without_another_node_is_refused_with_the_reason() -> None:
    world, reconciler = make()
    world.create("t", *NODES)
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert world.given == ["set_voters"]
    world.voting = world.metadata.voters
    await wait(world, reconciler, 2)
    refused = found(reconciler)
    assert (refused.stage, refused.partitions) == (Stage.REFUSED, 1)
    assert "no other live node can take one of them" in refused.reason


async def test_a_partition_that_cannot_be_reassigned_does_not_delay_others() -> None:
    world, reconciler = make()
    world.create("everywhere", *NODES)
    world.create("only", LOST)
    world.create("t", *NODES[:3])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    world.move_all()
    await wait(world, reconciler, 12)
    assert world.metadata.partition("t", 0).replicas == ("a", "b", "d") or LOST not in (
        world.metadata.partition("t", 0).replicas
    )
    refused = found(reconciler)
    assert (refused.stage, refused.partitions) == (Stage.REFUSED, 2)
    assert world.metadata.partition("only", 0).target == (LOST,)
    assert "1 more" in refused.reason


async def test_a_partition_without_a_quorum_is_not_reassigned() -> None:
    world, reconciler = make()
    world.create("t", LOST, NODES[3])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert world.given == ["set_voters"]
    world.voting = world.metadata.voters
    await wait(world, reconciler, 1)
    assert "t/0 has no quorum (node-c down)" in found(reconciler).reason


async def test_a_failed_voter_keeps_its_vote_if_no_other_node_can_take_it() -> None:
    world, reconciler = make()
    for node in NODES[3:]:
        world.do(pb.Command(remove_node=pb.RemoveNode(node=node, candidates=NODES)))
        world.do(pb.Command(forget_node=pb.ForgetNode(node=node)))
        del world.states[node]
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert world.given == []
    assert "become a voter" in found(reconciler).reason


@pytest.mark.parametrize("is_me", [False, True])
async def test_no_node_is_replaced_while_an_operator_drains_or_removes_one(is_me: bool) -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    if is_me:
        world.do(pb.Command(drain_node=pb.DrainNode(node=LOST)))
        said = "an operator has set it"
    else:
        removal = pb.RemoveNode(node=NODES[4], candidates=NODES)
        world.do(pb.Command(remove_node=removal))
        said = "node-e is being removed"
    world.lose(LOST)
    await wait(world, reconciler, 2 * GRACE_S)
    assert world.given == []
    assert said in found(reconciler).reason


async def test_a_node_that_is_being_removed_is_not_replaced() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.lose(LOST)
    await wait(world, reconciler, 5)
    message = pb.RemoveNode(node=LOST, candidates=[*NODES[:2], *NODES[3:]])
    world.do(pb.Command(remove_node=message))
    await wait(world, reconciler, 2 * GRACE_S)
    assert (world.given, reconciler.found) == ([], ())


async def test_a_replacement_continues_after_a_removal_was_undone() -> None:
    world, reconciler = make()
    world.create("t", LOST, NODES[3])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    world.voting = world.metadata.voters
    await wait(world, reconciler, 2)
    assert found(reconciler).stage is Stage.REFUSED
    message = pb.RemoveNode(node=LOST, candidates=[*NODES[:2], *NODES[3:]])
    world.do(pb.Command(remove_node=message))
    await wait(world, reconciler, 1)
    assert reconciler.found == ()
    world.do(pb.Command(drain_node=pb.DrainNode(node=LOST, undo=True)))
    await wait(world, reconciler, 1)
    assert found(reconciler).partitions == 1


async def test_a_reassignment_that_cannot_be_reverted_does_not_stop_replacements() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3])
    world.create("u", NODES[0], NODES[1], NODES[4])
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 1)
    assert LOST not in world.partitions()[0].target
    world.voting = world.metadata.voters
    world.do(pb.Command(drain_node=pb.DrainNode(node=LOST)))
    world.find(LOST)
    await wait(world, reconciler, 1)
    assert reconciler.found == ()
    # The reassignment continues, and the reconciler does not track it any more.
    taker = next(node for node in world.partitions()[0].target if node in NODES[3:])
    world.lose(taker)
    await wait(world, reconciler, 1)
    assert found(reconciler, taker).stage is Stage.COUNTING


async def test_slow_commands_do_not_restart_the_time() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=8)

    def pass_time() -> None:
        world.now += 1.5

    world.after_order = pass_time
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 2)
    assert found(reconciler).stage is Stage.MOVING
    world.move_all()
    await wait(world, reconciler, 1)
    assert world.given.count("assign_replicas") == 8


async def test_a_command_slower_than_the_maximum_gap_restarts_the_time() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=8)

    def pass_time() -> None:
        world.now += 4

    world.after_order = pass_time
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + 2)
    assert found(reconciler).stage is Stage.COUNTING


async def test_stalled_reassignments_do_not_prevent_new_ones() -> None:
    world, reconciler = make()
    world.create("t", *NODES[:3], partitions=MAX_MOVING + 2)
    world.lose(LOST)
    await wait(world, reconciler, GRACE_S + STALLED_S - 2)
    assert world.moving() == MAX_MOVING
    await wait(world, reconciler, 5)
    assert world.moving() == MAX_MOVING + 2
    # They are nevertheless reverted when the node returns.
    world.find(LOST)
    await wait(world, reconciler, 1)
    assert all(set(each.target) == set(NODES[:3]) for each in world.partitions())
