"""Reads in the Raft paper (§8) and the dissertation (§6.4), one test per statement."""

import pytest

from quorumlog.errors import ConfigError, InvariantViolation, NotLeader, Overloaded
from quorumlog.log.format.batch import Draft
from quorumlog.log.hard_state import HardState
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import (
    AppendRequest,
    AppendResponse,
    TimeoutNow,
    VoteResponse,
)
from quorumlog.replication.core.raft import RaftCore, Role
from quorumlog.replication.core.ready import ReadConfirmed, Ready, SteppedDown
from quorumlog.types import Index, NodeId, Term
from sim.raft.member import has_ready
from sim.raft.memory_log import MemoryLog, batches_of
from sim.raft.script import FixedRng
from sim.raft.single import (
    CONFIG,
    FIVE,
    ME,
    THREE,
    A,
    B,
    C,
    append_request,
    make_core,
    make_leader,
    sent_to,
    vote_request,
)

TIMEOUT = CONFIG.election_timeout_s
LEASE = 0.75 * TIMEOUT


def answer(term: int, match_index: int, round_number: int) -> AppendResponse:
    return AppendResponse(Term(term), True, Index(match_index), read_round=round_number)


def round_of(ready: Ready, peer: NodeId) -> int:
    message = sent_to(ready, peer, rounds=True)[-1]
    assert isinstance(message, AppendRequest)
    return message.read_round


def allowed(core: RaftCore) -> list[ReadConfirmed]:
    return [event for event in core.take_ready().events if isinstance(event, ReadConfirmed)]


def settled(members: Members = THREE) -> RaftCore:
    """A leader of term 1. Its no-op, sent at 0.0 in round 1, is committed. No round is confirmed
    yet."""
    core, _ = make_leader(members=members)
    for peer in members.voters:
        if peer != ME:
            core.receive(peer, answer(1, 1, 0), 0.0)
    core.take_ready()
    return core


# -- §8, dissertation §6.4: ReadIndex ----------------------------------------------------------


def test_6_4_a_read_waits_until_a_majority_answers_a_later_round() -> None:
    core = settled(FIVE)
    assert core.lease_index(0.1) is None
    number = core.read(0.1)
    asked = round_of(core.take_ready(), A)
    core.receive(A, answer(1, 1, asked), 0.1)
    core.receive(B, answer(1, 1, asked - 1), 0.1)
    assert allowed(core) == []
    core.receive(B, answer(1, 1, asked), 0.1)
    assert allowed(core) == [ReadConfirmed(number, Index(1))]


def test_6_4_reads_of_one_turn_share_a_round_and_later_ones_do_not() -> None:
    core = settled()
    one, two = core.read(0.1), core.read(0.1)
    ready = core.take_ready()
    assert len(sent_to(ready, A)) == 1
    later = core.read(0.1)
    assert round_of(core.take_ready(), A) == round_of(ready, A) + 1
    core.receive(A, answer(1, 1, round_of(ready, A)), 0.1)
    assert [event.number for event in allowed(core)] == [one, two]
    core.receive(A, answer(1, 1, round_of(ready, A) + 1), 0.1)
    assert [event.number for event in allowed(core)] == [later]


def test_6_4_a_read_returns_the_commit_index_of_its_start() -> None:
    core = settled()
    core.append_entry([Draft.of(b"x", 1)], 0, 0.1)
    core.persisted(2, 1, 0.1)
    core.take_ready()
    core.receive(A, answer(1, 2, 0), 0.1)
    number = core.read(0.1)
    asked = round_of(core.take_ready(), B)
    core.receive(B, answer(1, 1, asked), 0.1)
    assert allowed(core) == [ReadConfirmed(number, Index(2))]


def test_6_4_no_read_before_a_batch_of_the_term_is_committed() -> None:
    core, _ = make_leader([1, 1], term=2)
    number = core.read(0.0)
    asked = round_of(core.take_ready(), A)
    refusal = AppendResponse(Term(2), False, rejected_index=Index(2), read_round=asked)
    core.receive(A, refusal, 0.0)
    core.receive(B, refusal, 0.0)
    assert allowed(core) == []
    assert core.lease_index(0.0) is None
    core.receive(A, answer(2, 3, asked), 0.0)
    assert allowed(core) == [ReadConfirmed(number, Index(3))]
    assert core.lease_index(0.0) == 3


def test_6_4_a_deposed_leader_answers_no_read() -> None:
    core = settled()
    core.read(0.1)
    asked = round_of(core.take_ready(), A)
    core.receive(A, AppendResponse(Term(2), False), 0.1)
    core.receive(B, answer(1, 1, asked), 0.1)
    events = core.take_ready().events
    assert SteppedDown(Term(1)) in events
    assert not any(isinstance(event, ReadConfirmed) for event in events)
    assert core.lease_index(0.1) is None
    with pytest.raises(NotLeader):
        core.read(0.1)


def test_6_4_answers_to_the_leader_of_another_term_confirm_nothing() -> None:
    core, _ = make_leader([1], term=2)
    core.receive(A, answer(2, 2, 0), 0.0)
    core.read(0.0)
    asked = round_of(core.take_ready(), A)
    core.receive(B, answer(1, 1, asked), 0.0)
    assert allowed(core) == []
    core.receive(B, answer(2, 2, asked), 0.0)
    assert len(allowed(core)) == 1


def test_6_4_a_read_in_a_joint_configuration_needs_a_majority_of_both() -> None:
    core = settled(Members((ME, A, B), (C,)))
    core.receive(C, answer(1, 1, 0), 0.0)
    core.begin_members_change(Members((ME, C)), 0, 0.1)
    core.read(0.1)
    asked = round_of(core.take_ready(), A)
    core.receive(A, answer(1, 1, asked), 0.1)
    assert allowed(core) == []
    core.receive(C, answer(1, 1, asked), 0.1)
    assert len(allowed(core)) == 1


def test_6_4_timeout_slack_does_not_extend_a_lease() -> None:
    core = settled()
    core.timeout_slack_s = 1.0
    core.read(0.1)
    core.receive(A, answer(1, 1, round_of(core.take_ready(), A)), 0.1)
    assert core.lease_index(0.2) is not None
    assert core.lease_index(0.1 + CONFIG.election_timeout_s) is None


def test_6_4_a_learner_confirms_nothing() -> None:
    core = settled(Members((ME, A, B), (C,)))
    core.read(0.1)
    asked = round_of(core.take_ready(), A)
    core.receive(C, answer(1, 1, asked), 0.1)
    assert allowed(core) == []
    assert core.lease_index(0.1) is None


def test_6_4_a_single_voter_confirms_its_own_reads() -> None:
    core, _ = make_leader(members=Members((ME,)))
    assert core.lease_index(100.0) == 1
    careful, _ = make_core(
        members=Members((ME,)), config=RaftConfig(coalesce_bytes=0, lease_fraction=0)
    )
    careful.campaign(0.0)
    careful.persisted(1, 1, 0.0)
    assert careful.lease_index(0.0) is None
    number = careful.read(0.0)
    assert allowed(careful) == [ReadConfirmed(number, Index(1))]


def test_6_4_waiting_reads_have_a_limit() -> None:
    core = settled()
    for _ in range(CONFIG.max_waiting_reads):
        core.read(0.1)
    with pytest.raises(Overloaded):
        core.read(0.1)


def test_6_4_an_answer_to_a_round_that_was_never_opened_raises_invariant_violation() -> None:
    core = settled()
    with pytest.raises(InvariantViolation):
        core.receive(A, answer(1, 1, 9), 0.0)


def test_6_4_a_response_contains_the_round_of_the_request() -> None:
    core, _ = make_core([1], term=1)
    for request in (
        AppendRequest(Term(2), Index(1), Term(1), Index(0), (), 7),
        AppendRequest(Term(2), Index(9), Term(1), Index(0), (), 7),
        AppendRequest(Term(2), Index(1), Term(1), Index(0), tuple(batches_of([2], 2, 1)), 7),
        AppendRequest(Term(2), Index(2), Term(2), Index(0), (), 7),
    ):
        core.receive(A, request, 0.0)
        # A batch that is not durable gets two responses: one at once, and one after the flush.
        for response in sent_to(core.take_ready(), A, rounds=True):
            assert isinstance(response, AppendResponse)
            assert response.read_round == 7


# -- dissertation §6.4.1: the lease --------------------------------------------------------------


def test_6_4_1_the_lease_counts_from_when_the_round_was_opened() -> None:
    core = settled()
    core.receive(A, answer(1, 1, 1), 0.2)
    assert core.lease_index(LEASE - 0.001) == 1
    assert core.lease_index(LEASE) is None


def test_6_4_1_each_heartbeat_that_a_majority_answers_renews_it() -> None:
    core = settled(FIVE)
    now = 0.0
    for _ in range(20):
        now = core.deadline
        core.tick(now)
        asked = round_of(core.take_ready(), A)
        core.receive(A, answer(1, 1, asked), now)
        core.receive(B, answer(1, 1, asked), now)
    assert core.lease_index(now + LEASE - 0.001) == 1
    assert core.lease_index(now + LEASE) is None


def test_6_4_1_a_minority_does_not_renew_the_lease() -> None:
    core = settled(FIVE)
    for peer in (A, B):
        core.receive(peer, answer(1, 1, 1), 0.0)
    now = CONFIG.heartbeat_s
    core.tick(now)
    asked = round_of(core.take_ready(), A)
    assert asked == 2

    core.receive(A, answer(1, 1, asked), now)
    assert core.lease_index(LEASE - 0.001) == 1
    assert core.lease_index(LEASE) is None

    core.receive(B, answer(1, 1, asked), now)  # which makes a majority
    assert core.lease_index(LEASE) == 1


def test_6_4_1_a_leader_that_sent_timeout_now_has_no_lease_in_that_term() -> None:
    core = settled()
    core.receive(A, answer(1, 1, 1), 0.0)
    assert core.lease_index(0.0) == 1
    core.transfer_leadership(A, 0.0)
    assert TimeoutNow(Term(1)) in sent_to(core.take_ready(), A)
    assert core.lease_index(0.0) is None
    now = 0.0
    for _ in range(20):
        now = core.deadline
        core.tick(now)
        asked = round_of(core.take_ready(), A)
        core.receive(A, answer(1, 1, asked), now)
    assert core.role is Role.LEADER
    assert core.lease_index(now) is None


@pytest.mark.parametrize("pre", [False, True])
def test_6_4_1_a_restarted_member_grants_no_vote_for_an_election_timeout(pre: bool) -> None:
    core = _restarted()
    core.receive(A, vote_request(3, 5, 2, pre=pre), 10.0 + TIMEOUT - 0.001)
    assert not has_ready(core)
    core.receive(A, vote_request(3, 5, 2, pre=pre), 10.0 + TIMEOUT)
    assert sent_to(core.take_ready(), A) == [VoteResponse(Term(3), True, pre)]


def test_6_4_1_a_restarted_member_grants_no_vote_in_its_present_term_either() -> None:
    core = _restarted()
    core.receive(A, vote_request(2, 5, 2), 10.0)
    assert sent_to(core.take_ready(), A) == [VoteResponse(Term(2), False)]


def test_6_4_1_a_restarted_member_votes_if_the_leader_ordered_the_election() -> None:
    core = _restarted()
    core.receive(A, vote_request(3, 5, 2, force=True), 10.0)
    assert sent_to(core.take_ready(), A) == [VoteResponse(Term(3), True)]


def test_6_4_1_a_restarted_member_starts_no_election_for_an_election_timeout() -> None:
    core = _restarted()
    core.campaign(10.0)
    assert core.role is Role.FOLLOWER
    assert core.deadline >= 10.0 + TIMEOUT


def test_6_4_1_a_new_member_has_made_no_promise_and_a_restarted_single_voter_has() -> None:
    """A member that is alone in an uncommitted configuration may follow the leader of the previous
    one."""
    new, _ = make_core()
    new.campaign(0.0)
    assert new.role is Role.CANDIDATE
    alone = _restarted(Members((ME,), (A,)))
    alone.campaign(10.0)
    assert alone.role is Role.FOLLOWER
    alone.campaign(10.0 + TIMEOUT)
    assert alone.role is Role.LEADER


def test_6_4_1_messages_of_other_terms_end_no_promise() -> None:
    core, _ = make_core(term=1)
    core.receive(A, append_request(1), 1.0)
    core.receive(B, VoteResponse(Term(5), False, pre=True), 1.1)
    core.take_ready()
    assert (core.term, core.leader_id) == (5, None)
    core.receive(B, vote_request(6), 1.2)
    assert not has_ready(core)
    core.receive(B, vote_request(5), 1.2)
    assert sent_to(core.take_ready(), B) == [VoteResponse(Term(5), False)]
    core.receive(B, vote_request(6), 1.0 + TIMEOUT)
    assert sent_to(core.take_ready(), B) == [VoteResponse(Term(6), True)]


def test_6_4_1_a_follower_of_a_leader_does_not_campaign() -> None:
    core, _ = make_core(term=1)
    core.receive(A, append_request(1), 1.0)
    core.campaign(1.1)
    assert (core.role, core.term) == (Role.FOLLOWER, 1)
    core.campaign(1.0 + TIMEOUT)
    assert (core.role, core.term) == (Role.CANDIDATE, 2)


@pytest.mark.parametrize("last_contact_at", [0.0, None])
def test_6_4_1_a_quiesced_follower_keeps_its_promise_whatever_the_last_contact(
    last_contact_at: float | None,
) -> None:
    core, _ = make_core()
    core.receive(A, append_request(1, terms=[1], commit_index=1), 1.0)
    core.take_ready()
    core.persisted(1, 1, 1.0)
    assert core.quiesce_follower(A, 1, 1)
    core.unquiesce(1.0, last_contact_at)
    assert core.deadline >= 1.0 + TIMEOUT
    core.receive(B, vote_request(2, 9, 1), 1.0 + 0.99 * TIMEOUT)
    assert core.term == 1


def test_6_4_1_a_lease_longer_than_clocks_allow_is_refused() -> None:
    for settings in ({"lease_fraction": 0.8}, {"lease_fraction": -0.1}, {"max_waiting_reads": 0}):
        with pytest.raises(ConfigError):
            RaftConfig(**settings)


def _restarted(members: Members = THREE) -> RaftCore:
    return RaftCore(
        node_id=ME,
        config=CONFIG,
        log=MemoryLog(batches_of([1, 1, 2])),
        hard_state=HardState(Term(2)),
        members=members,
        rng=FixedRng(0.0),
        now=10.0,
    )
