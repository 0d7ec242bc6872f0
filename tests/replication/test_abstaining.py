"""A member that abstains votes and follows, but does not lead."""

import pytest

from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import TimeoutNow, VoteResponse
from quorumlog.replication.core.raft import Role
from quorumlog.replication.core.ready import LeaderChanged, SteppedDown, Unquiesced
from quorumlog.types import Term
from sim.raft.single import (
    CONFIG,
    ME,
    A,
    B,
    append_request,
    appended,
    make_core,
    make_leader,
    sent_to,
    vote_request,
)


def test_it_grants_full_votes_and_follows():
    core, log = make_core([1], term=1)
    core.abstain(0.0)
    core.receive(A, vote_request(2, 1, 1), 0.0)
    core.receive(A, append_request(2, 1, 1, [2]), 0.0)
    assert sent_to(core.take_ready(), A) == [VoteResponse(Term(2), True), appended(2, 2)]
    assert (core.abstains, core.leader_id, log.last_index) == (True, A, 2)


def test_it_starts_no_election_until_it_resumes():
    core, _ = make_core([1], term=1)
    core.abstain(0.0)
    core.campaign(0.0)
    core.receive(A, TimeoutNow(Term(1)), 0.0)
    for _ in range(3):
        now = core.deadline
        core.tick(now)
        assert core.deadline >= now + CONFIG.election_timeout_s
    assert sent_to(core.take_ready(), B) == []
    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, 1, None)

    core.resume_candidacy(now)
    core.tick(core.deadline)
    assert sent_to(core.take_ready(), B) == [vote_request(2, 1, 1, pre=True)]


@pytest.mark.parametrize("has_timed_out", [False, True])
def test_late_votes_do_not_elect_it(has_timed_out):
    core, _ = make_core()
    core.campaign(0.0)
    now = core.deadline if has_timed_out else 0.0
    core.tick(now)
    core.abstain(now)
    for voter in (A, B):
        core.receive(voter, VoteResponse(Term(2), True, pre=True), now)
        core.receive(voter, VoteResponse(Term(1), True), now)
    assert (core.role, core.term) == (Role.FOLLOWER, 1)


def test_a_leader_hands_over_to_the_most_advanced_voter():
    core, _ = make_leader()
    core.receive(B, appended(1, 1), 0.0)
    core.take_ready()
    core.abstain(0.0)
    ready = core.take_ready()
    assert list(ready.events) == [SteppedDown(Term(1)), LeaderChanged(None, Term(1))]
    assert sent_to(ready, B)[-1] == TimeoutNow(Term(1))
    assert core.lease_index(0.0) is None


def test_a_quiesced_leader_unquiesces_first():
    core, _ = make_leader()
    for follower in (A, B):
        core.receive(follower, appended(1, 1), 0.01)
    core.take_ready()
    assert core.quiesce_leader((), 0.01, replicates=True)
    core.abstain(0.02)
    assert list(core.take_ready().events)[:2] == [Unquiesced(), SteppedDown(Term(1))]
    assert not core.quiesced


def test_a_quiesced_follower_stays_quiesced():
    core, _ = make_core([1], term=1)
    core.receive(A, append_request(1, 1, 1, commit_index=1), 0.0)
    assert core.quiesce_follower(A, 1, 1)
    core.abstain(0.0)
    core.resume_candidacy(0.0)
    assert (core.quiesced, core.leader_id) == (True, A)


def test_the_only_voter_leads_again_as_soon_as_it_resumes():
    core, _ = make_leader(members=Members((ME,)))
    core.abstain(0.0)
    core.campaign_alone(0.0)
    assert core.role is Role.FOLLOWER
    core.resume_candidacy(0.0)
    assert (core.role, core.term) == (Role.LEADER, 2)
