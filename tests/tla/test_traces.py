"""Traces of the cores against the specification; what Raft forbids is refused, at that step."""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from quorumlog.log.hard_state import HardState
from quorumlog.replication.core import leadership
from quorumlog.replication.core.leadership import Leadership
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.quorum import Value, agreed
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.reads import Reads
from quorumlog.replication.core.role import Role
from quorumlog.types import Index, NodeId
from sim.raft.checkers import SafetyChecker, SafetyError
from sim.raft.conditions import (
    draw_former_end_conditions,
    draw_lost_log_conditions,
    draw_slow_disk_conditions,
)
from sim.raft.member import RaftMember
from tla.recorder import RecordedGroup, record_run, usable_seeds
from tla.tlc import refusals, why_missing
from tla.trace import State, Trace, kinds_of, trace_line

missing = why_missing()
pytestmark = [pytest.mark.long, pytest.mark.skipif(missing is not None, reason=str(missing))]

SEEDS = 200
KINDS = ("become", "vote", "acknowledge", "restart", "configure", "ask", "round", "serve", "lease")
MOST_EVENTS = 150


def recorded(seeds: list[int]) -> Iterator[tuple[Trace, bool]]:
    """Their traces, and whether the group's own checks found something."""
    for seed in seeds:
        group = RecordedGroup(seed)
        is_found = False
        try:
            record_run(group)
        except AssertionError:
            is_found = True
        yield group.recorded, is_found


def test_what_groups_did_is_a_behaviour_of_raft(tmp_path: Path) -> None:
    """All that the specification knows is in each of the two."""
    whole = (
        trace
        for trace, _ in recorded(usable_seeds(SEEDS))
        if set(kinds_of(trace)) == set(KINDS) and len(trace.events) <= MOST_EVENTS
    )
    for number in range(2):
        directory = tmp_path / str(number)
        directory.mkdir()
        assert refusals(directory, [next(whole)]) == [None]


def test_a_leader_that_is_elected_by_late_votes_is_a_behaviour_of_raft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_votes = RaftCore._count_votes
    late: list[int] = []

    def counted(self: RaftCore, now: float) -> None:
        is_late = self.role is not Role.CANDIDATE
        count_votes(self, now)
        if is_late and self.role is Role.LEADER:
            late.append(self.term)

    monkeypatch.setattr(RaftCore, "_count_votes", counted)
    for seed in usable_seeds(SEEDS):
        group = RecordedGroup(seed, draw_slow_disk_conditions)
        record_run(group)
        if late and len(group.recorded.events) <= MOST_EVENTS:
            break
        late.clear()
    assert late
    assert refusals(tmp_path, [group.recorded]) == [None]


def first_refused(tmp_path: Path, is_telling: Callable[[str, bool], bool]) -> str:
    """The event that TLC refuses in the first trace that ``is_telling``; empty: none.

    That is asked with the trace as text, and whether the group's own checks found something.
    """
    for trace, is_found in recorded(usable_seeds(SEEDS)):
        if is_telling("\n".join(trace.events), is_found):
            (at,) = refusals(tmp_path, [trace])
            return "" if at is None else trace.events[at]
    raise AssertionError("no trace is telling")


def test_a_leader_that_waits_for_no_majority_is_refused_where_it_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def alone(self: Leadership, durable_index: Index) -> Index:
        return durable_index

    monkeypatch.setattr(Leadership, "quorum_match", alone)
    event = first_refused(tmp_path, lambda trace, _: 'role |-> "leader"' in trace)
    assert 'role |-> "leader"' in event
    assert "commit |-> 0" not in event


def test_a_node_that_forgets_its_vote_is_refused_where_it_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    restart = RaftMember.restart

    def forgetful(self: RaftMember, now: float) -> None:
        self.hard_state = HardState()
        restart(self, now)

    monkeypatch.setattr(RaftMember, "restart", forgetful)
    # A log with a batch of the term or a later one proves that much without the file.
    broken_promise = re.compile(
        r'"vote", node \|-> "(n\d)", term \|-> (\d+),.*'
        r'"restart", node \|-> "\1", new \|-> \[term \|-> (0|\2), vote \|-> "none"',
        re.DOTALL,
    )
    event = first_refused(tmp_path, lambda trace, _: broken_promise.search(trace) is not None)
    assert 'kind |-> "restart"' in event


def test_a_joint_configuration_whose_old_voters_do_not_count_is_refused_where_it_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def by_new_voters(members: Members, value_of: Callable[[NodeId], Value]) -> Value:
        return agreed(members.final, value_of)

    monkeypatch.setattr(leadership, "agreed", by_new_voters)
    event = first_refused(tmp_path, lambda trace, is_found: is_found and '"configure"' in trace)
    assert 'role |-> "leader"' in event


def test_a_leader_that_answers_reads_unasked_is_refused_where_it_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_confirmed = Reads.take_confirmed

    def unasked(self: Reads, confirmed_round: int, commit_index: Index) -> list[tuple[int, Index]]:
        return take_confirmed(self, self.round, commit_index)

    monkeypatch.setattr(Reads, "take_confirmed", unasked)
    event = first_refused(tmp_path, lambda trace, _: '"serve"' in trace)
    assert 'kind |-> "serve"' in event


class LosingGroup(RecordedGroup):
    """A group that loses logs. It counts the full votes of recovering members."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, draw_lost_log_conditions)
        self.full_votes = 0

    def _add(self, kind: str, node: NodeId, **fields: object) -> None:
        self.full_votes += kind == "vote" and self.nodes[node].recovering
        super()._add(kind, node, **fields)


def first_losing_trace(is_telling: Callable[[LosingGroup], bool]) -> Trace:
    """The first short trace of a group that passes its own checks, and ``is_telling``."""
    for seed in usable_seeds(SEEDS):
        group = LosingGroup(seed)
        record_run(group)
        if len(group.recorded.events) <= 2 * MOST_EVENTS and is_telling(group):
            return group.recorded
    raise AssertionError("no trace is telling")


def test_full_votes_by_a_former_end_are_a_behaviour_of_raft(tmp_path: Path) -> None:
    trace = first_losing_trace(
        lambda group: group.full_votes > 0 and "recover" in kinds_of(group.recorded)
    )
    assert refusals(tmp_path, [trace]) == [None]


def test_weak_votes_without_a_known_end_are_a_behaviour_of_raft_and_full_ones_are_not(
    tmp_path: Path,
) -> None:
    trace = first_losing_trace(
        lambda group: (
            group.conditions.known_ends == 0
            and {"weak vote", "recover"} <= set(kinds_of(group.recorded))
        )
    )
    full = replace(trace, events=[event.replace('"weak vote"', '"vote"') for event in trace.events])
    assert refusals(tmp_path, [trace, full]) == [None, kinds_of(trace).index("weak vote")]


def test_a_core_that_ignores_its_former_end_is_refused_where_it_votes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RaftCore, "_reaches_former_end", lambda *_: True)
    # The group's own check would end the trace before the vote is sent.
    monkeypatch.setattr(SafetyChecker, "check_full_vote", lambda *_: None)
    for seed in usable_seeds(3 * SEEDS):
        group = RecordedGroup(seed, draw_former_end_conditions)
        try:
            record_run(group)
        except SafetyError:
            break
    else:
        raise AssertionError("no leader lacks a committed batch")
    (at,) = refusals(tmp_path, [group.recorded])
    assert at is not None
    assert kinds_of(group.recorded)[at] == "vote"


def follower(term: int, vote: str, log: tuple[int, ...], commit: int = 0) -> State:
    return State(term, vote, "follower", log, commit)


def leader(log: tuple[int, ...], commit: int) -> State:
    """n0 in term 1."""
    return State(1, "n0", "leader", log, commit)


def configure(new: State, voters: str, outgoing: str = "") -> str:
    """n0 appends a configuration; the names of its voters stand between spaces."""
    return trace_line(
        "configure",
        "n0",
        new=new,
        voters=frozenset(voters.split()),
        outgoing=frozenset(outgoing.split()),
    )


OLD = "n0 n1 n2"
ELECTED = [
    trace_line("become", "n0", new=State(1, "n0", "candidate", (), 0)),
    trace_line("become", "n1", new=follower(1, "n0", ())),
    trace_line("vote", "n1", term=1, candidate="n0"),
    trace_line("become", "n0", new=leader((1, 1), 0)),
    trace_line("become", "n1", new=follower(1, "n0", (1, 1))),
]
COMMITTED = [
    *ELECTED,
    trace_line("acknowledge", "n0", term=1, upto=2, disk=(1, 1)),
    trace_line("acknowledge", "n1", term=1, upto=2, disk=(1, 1)),
    trace_line("become", "n0", new=leader((1, 1), 2)),
]
REPLACED = [
    *COMMITTED,
    trace_line("become", "n2", new=follower(1, "none", (1, 1))),
    trace_line("become", "n2", new=State(2, "n2", "candidate", (1, 1), 0)),
    trace_line("become", "n1", new=follower(2, "n2", (1, 1))),
    trace_line("vote", "n1", term=2, candidate="n2"),
    trace_line("become", "n2", new=State(2, "n2", "leader", (1, 1, 2), 0)),
    trace_line("become", "n1", new=follower(2, "n2", (1, 1, 2))),
    trace_line("acknowledge", "n1", term=2, upto=3, disk=(1, 1, 2)),
    trace_line("acknowledge", "n2", term=2, upto=3, disk=(1, 1, 2)),
    trace_line("become", "n2", new=State(2, "n2", "leader", (1, 1, 2), 3)),
]
UNKNOWN = ()


def lose(node: str, end: tuple[int, ...]) -> str:
    return trace_line("lose", node, end=end)


def corrupt(node: str, index: int) -> str:
    return trace_line("corrupt", node, index=index)


def repair(node: str, index: int, peer: str) -> str:
    return trace_line("repair", node, index=index, peer=peer)


def n1_votes(log: tuple[int, ...], own: tuple[int, ...] = (), kind: str = "vote") -> list[str]:
    """n2 stands in term 2 with ``log``, and gets the vote of n1, which has ``own``."""
    return [
        trace_line("become", "n2", new=follower(1, "none", log)),
        trace_line("become", "n2", new=State(2, "n2", "candidate", log, 0)),
        trace_line("become", "n1", new=follower(2, "n2", own)),
        trace_line(kind, "n1", term=2, candidate="n2"),
    ]


N2_WINS = trace_line("become", "n2", new=State(2, "n2", "leader", (1, 1, 2), 0))
N2_WINS_WITH_A_HOLE = [*COMMITTED, *n1_votes((1, 1), (1, 1)), corrupt("n2", 2), N2_WINS]
DIVERGED = [*REPLACED, trace_line("become", "n0", new=leader((1, 1, 1), 2))]
"""Entry 3 is of term 1 on n0, and of term 2 on the others. n2 knows that it is committed."""

ALLOWED = {
    "an election by a former end": [*COMMITTED, lose("n1", (1, 2)), *n1_votes((1, 1)), N2_WINS],
    "a weak vote for a log that is behind": [
        *COMMITTED,
        lose("n1", UNKNOWN),
        *n1_votes((), kind="weak vote"),
    ],
    "a commit by an acknowledgement from before the loss": [
        *COMMITTED[:-1],
        lose("n1", (1, 2)),
        COMMITTED[-1],
    ],
    "a full vote after a recovery": [
        *COMMITTED,
        lose("n1", UNKNOWN),
        trace_line("become", "n1", new=follower(1, "n0", (1, 1))),
        trace_line("acknowledge", "n1", term=1, upto=2, disk=(1, 1)),
        trace_line("recover", "n1"),
        *n1_votes((1, 1), (1, 1)),
    ],
    "a full vote with a hole": [*COMMITTED, corrupt("n1", 1), *n1_votes((1, 1), (1, 1)), N2_WINS],
    "a leader that sends what it has repaired": [
        *N2_WINS_WITH_A_HOLE,
        repair("n2", 2, "n1"),
        trace_line("become", "n3", new=follower(2, "none", (1, 1, 2))),
    ],
    "a repair of a committed entry": [*DIVERGED, corrupt("n0", 2), repair("n0", 2, "n2")],
    "two nodes that repair each other": [
        *ELECTED,
        corrupt("n0", 1),
        corrupt("n1", 2),
        repair("n0", 1, "n1"),
        repair("n1", 2, "n0"),
    ],
    "a hole that a new leader overwrites": [
        *DIVERGED,
        corrupt("n0", 3),
        trace_line("become", "n0", new=follower(2, "none", (1, 1, 2), 2)),
        corrupt("n1", 3),
        repair("n1", 3, "n0"),
    ],
}
FORBIDDEN = {
    "a full vote without a known end": [*COMMITTED, lose("n1", UNKNOWN), *n1_votes((1, 1))],
    "a full vote for a log before the former end": [
        *COMMITTED,
        lose("n1", (1, 2)),
        *n1_votes((1,)),
    ],
    "a full vote for a log of an earlier term than the former end": [
        *DIVERGED,
        lose("n1", (2, 3)),
        trace_line("become", "n0", new=follower(2, "none", (1, 1, 1), 2)),
        trace_line("become", "n0", new=State(3, "n0", "candidate", (1, 1, 1), 2)),
        trace_line("become", "n1", new=follower(3, "n0", ())),
        trace_line("vote", "n1", term=3, candidate="n0"),
    ],
    "a full vote for a log behind the new one": [
        *COMMITTED,
        lose("n1", (1, 2)),
        trace_line("become", "n0", new=leader((1, 1, 1), 2)),
        trace_line("become", "n1", new=follower(1, "n0", (1, 1, 1))),
        *n1_votes((1, 1), (1, 1, 1)),
    ],
    "an election by a weak vote": [
        *COMMITTED,
        lose("n1", UNKNOWN),
        *n1_votes((1, 1), kind="weak vote"),
        N2_WINS,
    ],
    "a former end that is too early": [*COMMITTED, lose("n1", (1, 1))],
    "a second loss that lowers the end": [*COMMITTED, lose("n1", (1, 2)), lose("n1", (0, 0))],
    "a known end after an unknown one": [*COMMITTED, lose("n1", UNKNOWN), lose("n1", (1, 2))],
    "a candidate that has lost its log": [
        *COMMITTED,
        lose("n1", (1, 2)),
        trace_line("become", "n1", new=State(2, "n1", "candidate", (), 0)),
    ],
    "a recovery without all that was acknowledged": [
        *COMMITTED,
        lose("n1", (1, 2)),
        trace_line("become", "n1", new=follower(1, "n0", (1,))),
        trace_line("acknowledge", "n1", term=1, upto=1, disk=(1,)),
        trace_line("recover", "n1"),
    ],
    "a leader that sends what it cannot read": [
        *N2_WINS_WITH_A_HOLE,
        trace_line("become", "n3", new=follower(2, "none", (1,))),
        trace_line("become", "n3", new=follower(2, "none", (1, 1))),
    ],
    "a repair from a hole": [*ELECTED, corrupt("n0", 1), corrupt("n1", 1), repair("n0", 1, "n1")],
    "a repair with what only the peer knows to be committed": [
        *DIVERGED,
        corrupt("n0", 3),
        repair("n0", 3, "n2"),
    ],
    "a repair of a committed entry from a log that has diverged": [
        *DIVERGED,
        corrupt("n2", 3),
        repair("n2", 3, "n0"),
    ],
    "a second vote in the term": [
        *ELECTED,
        trace_line("become", "n2", new=State(1, "n2", "candidate", (), 0)),
        trace_line("become", "n1", new=follower(1, "n2", (1, 1))),
    ],
    "a log cut without a conflict": [
        *ELECTED,
        trace_line("become", "n1", new=follower(1, "n0", (1,))),
    ],
    "a vote for a log that is behind": [
        *ELECTED,
        trace_line("become", "n2", new=follower(1, "none", ())),
        trace_line("become", "n2", new=State(2, "n2", "candidate", (), 0)),
        trace_line("become", "n1", new=follower(2, "n2", (1, 1))),
    ],
    "a follower that commits before its leader": [
        *ELECTED,
        trace_line("become", "n1", new=follower(1, "n0", (1, 1), 1)),
    ],
    "a leader that counts itself before its disk does": [
        *ELECTED,
        trace_line("acknowledge", "n1", term=1, upto=2, disk=(1, 1)),
        trace_line("become", "n0", new=leader((1, 1), 2)),
    ],
    "a read that nobody confirms": [
        *COMMITTED,
        trace_line("ask", "n0", number=1, round=2),
        trace_line("serve", "n0", term=1, number=1, index=2),
    ],
    "a read in a round that was answered before": [
        *COMMITTED,
        trace_line("ask", "n0", number=1, round=2),
        trace_line("round", "n1", term=1, round=2),
        trace_line("serve", "n0", term=1, number=1, index=2),
        trace_line("ask", "n0", number=2, round=2),
    ],
    "a read before an entry of the term is committed": [
        *ELECTED,
        trace_line("ask", "n0", number=1, round=2),
        trace_line("round", "n1", term=1, round=2),
        trace_line("serve", "n0", term=1, number=1, index=0),
    ],
    "a round that is answered in another term": [
        *REPLACED,
        trace_line("ask", "n0", number=1, round=2),
        trace_line("round", "n1", term=1, round=2),
    ],
    "a lease that outlasts an election": [
        *REPLACED,
        trace_line("lease", "n0", index=2),
    ],
    "a change before an entry of the term is committed": [
        *ELECTED,
        configure(leader((1, 1, 1), 0), "n0 n1 n3", OLD),
    ],
    "a change without a joint configuration": [
        *COMMITTED,
        configure(leader((1, 1, 1), 2), "n0 n1 n3"),
    ],
    "an end of a change that is not committed": [
        *COMMITTED,
        configure(leader((1, 1, 1), 2), "n0 n1 n3", OLD),
        configure(leader((1, 1, 1, 1), 2), "n0 n1 n3"),
    ],
    "a commit by the new voters alone": [
        *COMMITTED,
        configure(leader((1, 1, 1), 2), "n0", OLD),
        trace_line("acknowledge", "n0", term=1, upto=3, disk=(1, 1, 1)),
        trace_line("become", "n0", new=leader((1, 1, 1), 3)),
    ],
    "an election by the old voters alone": [
        *COMMITTED,
        configure(leader((1, 1, 1), 2), "n0 n3", OLD),
        trace_line("become", "n1", new=follower(1, "n0", (1, 1, 1))),
        trace_line("become", "n1", new=State(2, "n1", "candidate", (1, 1, 1), 0)),
        trace_line("become", "n2", new=follower(2, "n1", ())),
        trace_line("vote", "n2", term=2, candidate="n1"),
        trace_line("become", "n1", new=State(2, "n1", "leader", (1, 1, 1, 2), 0)),
    ],
}


@pytest.fixture(scope="module")
def refused(tmp_path_factory: pytest.TempPathFactory) -> dict[str, int | None]:
    """Where each of the stories is refused; a process of Java for all takes as long as for one."""
    nodes, voters = ("n0", "n1", "n2", "n3"), tuple(OLD.split())
    stories = ALLOWED | FORBIDDEN
    traces = [Trace(nodes, voters, events) for events in stories.values()]
    found = refusals(tmp_path_factory.mktemp("stories"), traces)
    return dict(zip(stories, found, strict=True))


@pytest.mark.parametrize("story", ALLOWED)
def test_what_a_failed_disk_permits_is_not_refused(
    story: str, refused: dict[str, int | None]
) -> None:
    assert refused[story] is None


@pytest.mark.parametrize("story", FORBIDDEN)
def test_what_raft_forbids_is_refused_and_what_led_to_it_is_not(
    story: str, refused: dict[str, int | None]
) -> None:
    assert refused[story] == len(FORBIDDEN[story]) - 1
