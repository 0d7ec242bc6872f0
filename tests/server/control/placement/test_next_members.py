"""The steps of a membership change: they always end, and wait for members that are not ready."""

from types import SimpleNamespace
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from quorumlog.replication.core.members import Members, step_towards
from quorumlog.replication.core.progress import Progress
from quorumlog.server.control.placement.reassignment import has_caught_up, next_members
from quorumlog.types import Index, NodeId

NODES = [NodeId(name) for name in "abcdef"]


def ids(names: str) -> tuple[NodeId, ...]:
    return tuple(NodeId(name) for name in names)


def plan(
    current: Members, voters: str, learners: str = "", ready: str = "abcdef", up: str = "abcdef"
) -> Members | None:
    return next_members(
        current, ids(voters), ids(learners), lambda n: n in ready, lambda n: n in up
    )


def test_new_voters_are_learners_first_and_wait_until_all_have_caught_up() -> None:
    start = Members(ids("abc"))
    followed = plan(start, "ade")
    assert followed == Members(ids("abc"), ids("de"))
    assert plan(followed, "ade", ready="d") is None
    assert plan(followed, "ade", ready="de") == Members(ids("ade"))
    assert plan(Members(ids("ade")), "ade") is None


def test_nothing_is_proposed_during_a_joint_configuration() -> None:
    assert plan(Members(ids("ade"), (), ids("abc")), "abf") is None


def test_another_reassignment_before_the_end_changes_the_learners() -> None:
    assert plan(Members(ids("abc"), ids("d")), "abe") == Members(ids("abc"), ids("e"))
    assert plan(Members(ids("abc"), ids("d")), "abc") == Members(ids("abc"))


def test_the_voters_do_not_change_if_a_majority_of_the_new_ones_is_down() -> None:
    assert plan(Members(ids("abcde")), "ade", up="abc") is None
    assert plan(Members(ids("abcde")), "ade", up="abcd") == Members(ids("ade"))


def test_other_learners_change_while_a_new_voter_catches_up() -> None:
    start = Members(ids("abc"), ids("de"))
    assert plan(start, "abd", "cef", ready="") == Members(ids("abc"), ids("def"))
    assert plan(start, "abd", "ce", ready="") is None
    assert plan(start, "abd", "ce") == Members(ids("abd"), ids("ce"))


some = st.sets(st.sampled_from(NODES), min_size=1).map(lambda nodes: tuple(sorted(nodes)))


@given(some, st.sets(st.sampled_from(NODES)), some, st.sets(st.sampled_from(NODES)))
def test_every_change_of_members_ends_after_steps_that_the_core_accepts(
    voters: tuple[NodeId, ...],
    following: set[NodeId],
    wanted: tuple[NodeId, ...],
    besides: set[NodeId],
) -> None:
    members = Members(voters, tuple(following - set(voters)))
    for _ in range(3):
        step = next_members(members, wanted, besides, lambda n: True, lambda n: True)
        if step is None:
            break
        members = step_towards(step, members).final
    assert members == Members(wanted, tuple(besides - set(wanted)))


def test_a_learner_has_not_caught_up_before_it_answered_a_new_leader() -> None:
    # A new leader assumes that all followers have the whole log. If an empty learner became a
    # voter because of that, and the leader's log began later, the group could not recover.
    progress = Progress(Index(28), 0.0, probing=False)
    core: Any = SimpleNamespace(commit_index=26, members_index=0)
    leadership: Any = SimpleNamespace(first_index=27, progress_of=lambda node: progress)
    assert not has_caught_up(core, leadership, NODES[0])
    progress.acknowledged(Index(27), 27, 0.0)
    assert has_caught_up(core, leadership, NODES[0])
