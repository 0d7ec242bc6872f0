"""What the metadata's leader records about nodes that left, failed or returned."""

from dataclasses import dataclass, field

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.errors import InvalidArgument, NodeRemoved, NotFound
from quorumlog.server.control.liveness import (
    FAILED_AFTER_S,
    LEFT_AFTER_S,
    LivenessReconciler,
)
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.model import Liveness
from quorumlog.types import NodeId
from support.metadata_leader import MetadataLeader, wait

ME, OTHER = NodeId("a"), NodeId("c")


@dataclass
class World(MetadataLeader):
    committed: list[tuple[str, str]] = field(default_factory=list)

    async def propose(self, command: pb.Command) -> None:
        self.committed.append((command.note_presence.node, command.note_presence.presence))
        self.do(command)

    def record(self, node: NodeId = OTHER) -> tuple[Liveness, int]:
        """The recorded liveness, and the time of the last contact in seconds."""
        found = self.metadata.node(node)
        assert found is not None
        return found.liveness, found.absent_since_ms // 1000


def make() -> tuple[World, LivenessReconciler]:
    world = World()
    world.register("abc")
    reconciler = LivenessReconciler(
        metadata=world.metadata,
        gossip=world.gossip(),
        replica=world.replica,
        detector=world.detector(),
        propose=world.propose,
        clock=world.clock,
    )
    return world, reconciler


async def lose(world: World, reconciler: LivenessReconciler, state: MemberState | None) -> float:
    """Silence ``c``, set its state in gossip, and return the time of the last contact."""
    await wait(world, reconciler, 2)
    world.silent[OTHER] = world.now
    del world.states[OTHER]
    if state is not None:
        world.states[OTHER] = state
    return world.now


@pytest.mark.parametrize("state", [MemberState.FAILED, None], ids=["failed", "forgotten"])
async def test_a_failed_node_is_recorded_after_the_leader_observed_its_silence(
    state: MemberState | None,
) -> None:
    world, reconciler = make()
    last_heard = await lose(world, reconciler, state)
    await wait(world, reconciler, FAILED_AFTER_S - 1)
    assert world.committed == []
    await wait(world, reconciler, 1)
    assert world.record() == (Liveness.FAILED, last_heard)
    await wait(world, reconciler, 100)
    assert world.committed == [(OTHER, "failed")]


async def test_a_node_that_left_is_recorded_soon() -> None:
    world, reconciler = make()
    last_heard = await lose(world, reconciler, MemberState.LEFT)
    await wait(world, reconciler, LEFT_AFTER_S - 1)
    assert world.committed == []
    await wait(world, reconciler, 100)
    assert world.record() == (Liveness.LEFT, last_heard)
    # Gossip forgets the node at last. The record remains.
    del world.states[OTHER]
    await wait(world, reconciler, 100)
    assert world.committed == [(OTHER, "left")]


async def test_a_failed_node_that_gossip_later_reports_as_left_keeps_its_time() -> None:
    world, reconciler = make()
    last_heard = await lose(world, reconciler, MemberState.FAILED)
    await wait(world, reconciler, 100)
    world.states[OTHER] = MemberState.LEFT  # serf force-leave
    # A leader that has never heard from the node.
    world.term = 2
    await wait(world, reconciler, 10)
    assert world.record() == (Liveness.LEFT, last_heard)
    assert world.committed == [(OTHER, "failed"), (OTHER, "left")]


@pytest.mark.parametrize("state", [MemberState.ALIVE, MemberState.SUSPECT])
async def test_a_silent_node_is_not_recorded_while_gossip_sees_it_running(
    state: MemberState,
) -> None:
    world, reconciler = make()
    await lose(world, reconciler, state)
    await wait(world, reconciler, 10 * FAILED_AFTER_S)
    assert world.committed == []


@pytest.mark.parametrize("state", [MemberState.FAILED, MemberState.LEFT])
async def test_gossip_alone_records_nothing(state: MemberState) -> None:
    world, reconciler = make()
    world.states[OTHER] = world.states[ME] = state
    await wait(world, reconciler, 10 * FAILED_AFTER_S)
    assert world.committed == []


async def test_a_member_of_another_cluster_does_not_hide_a_failure() -> None:
    world, reconciler = make()
    await lose(world, reconciler, MemberState.ALIVE)
    world.tags[OTHER] = {"cluster": "another"}
    await wait(world, reconciler, FAILED_AFTER_S)
    assert world.committed == [(OTHER, "failed")]


async def test_a_late_heartbeat_records_nothing() -> None:
    world, reconciler = make()
    world.states[OTHER] = MemberState.LEFT
    for _ in range(20):
        world.silent[OTHER] = world.now
        await wait(world, reconciler, 2)
        del world.silent[OTHER]
        await wait(world, reconciler, 1)
    assert world.committed == []


@pytest.mark.parametrize("state", MemberState)
async def test_a_node_that_is_heard_again_is_recorded_as_present_despite_gossip(
    state: MemberState,
) -> None:
    world, reconciler = make()
    await lose(world, reconciler, MemberState.FAILED)
    await wait(world, reconciler, FAILED_AFTER_S)
    del world.silent[OTHER]
    world.states[OTHER] = state
    await wait(world, reconciler, 1)
    assert world.record() == (Liveness.PRESENT, 0)
    await wait(world, reconciler, 100)
    assert world.committed == [(OTHER, "failed"), (OTHER, "present")]


async def test_a_recorded_node_that_becomes_the_leader_records_itself_as_present() -> None:
    world, reconciler = make()
    noted = pb.NotePresence(node=ME, presence="failed", absent_since_ms=1)
    world.do(pb.Command(note_presence=noted))
    await wait(world, reconciler, 1)
    assert world.record(ME) == (Liveness.PRESENT, 0)


async def test_a_new_or_paused_leader_must_observe_the_silence_itself() -> None:
    world, reconciler = make()
    await lose(world, reconciler, MemberState.FAILED)
    await wait(world, reconciler, FAILED_AFTER_S - 1)
    world.term = 2
    await wait(world, reconciler, FAILED_AFTER_S - 1)
    world.now += 60
    await wait(world, reconciler, FAILED_AFTER_S)
    assert world.committed == []
    world.serving = False
    await wait(world, reconciler, FAILED_AFTER_S)
    world.serving = True
    await wait(world, reconciler, FAILED_AFTER_S)
    assert world.committed == []
    await wait(world, reconciler, 1)
    assert world.committed == [(OTHER, "failed")]


def test_an_invalid_record_of_liveness_is_refused() -> None:
    world, _ = make()

    def note(node: str, presence: str = "failed") -> None:
        message = pb.NotePresence(node=node, presence=presence, absent_since_ms=1)
        world.do(pb.Command(note_presence=message))

    with pytest.raises(NotFound):
        note("z")
    with pytest.raises(InvalidArgument, match="present, left or failed"):
        note("b", "dead")
    world.do(pb.Command(remove_node=pb.RemoveNode(node="c", candidates=["a", "b"])))
    world.do(pb.Command(forget_node=pb.ForgetNode(node="c")))
    with pytest.raises(NodeRemoved):
        note("c")
    assert world.record(NodeId("b")) == (Liveness.PRESENT, 0)
