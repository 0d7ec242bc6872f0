"""Known bugs of Raft implementations are put into the core one at a time, and the random groups or
the scripts must find them.

A bug is a change of text in one function of the core. Random groups have to find it within
``within`` seeds. The first failing seed is usually far below that.
"""

from pathlib import Path

import pytest

from quorumlog.replication.core import (
    follower,
    leadership,
    progress,
    quorum,
    raft,
    reads,
)
from sim.mutant import Edit, Mutant, find_failing_seed
from sim.mutants import MUTANTS
from sim.raft.conditions import (
    draw_abstaining_conditions,
    draw_conditions,
    draw_diverging_conditions,
    draw_former_end_conditions,
    draw_lease_conditions,
    draw_slow_disk_conditions,
)
from sim.raft.lockstep import Lockstep
from sim.raft.member import RaftMember
from sim.raft.script import replay

SEEDS = 60


def _keeps_old_promise(receive):
    def mutant(self, sender, request, now):
        is_routine, promised_until = self.is_routine_request(sender, request), self.promised_until
        receive(self, sender, request, now)
        if is_routine:
            self._promised_until = promised_until

    return mutant


BUGS_FOR_SCRIPTS = [
    Mutant(
        "a quiesced leader never asks for an overdue response",
        progress.Progress,
        "ask_again",
        Edit("self.request_notice()", "pass"),
    ),
    Mutant(
        "a refusal leaves the leader quiesced",
        raft.RaftCore,
        "_is_unquiesced_by",
        Edit("not message.success or ", ""),
    ),
    Mutant(
        "a notice commits batches that may differ from the leader's",
        raft.RaftCore,
        "commit_noticed",
        Edit("if self._end.last_term == term:", "if True:"),
    ),
    Mutant(
        "a notice commits batches that have not arrived",
        raft.RaftCore,
        "commit_noticed",
        Edit("min(commit_index, self._end.last_index)", "commit_index"),
    ),
    Mutant(
        "a new voter has not caught up",
        leadership.Leadership,
        "check_caught_up",
        Edit(
            "if is_behind or progress.match_index < self.first_index or not is_alive:", "if False:"
        ),
    ),
    Mutant(
        "the members change before the no-op is committed",
        raft.RaftCore,
        "begin_members_change",
        Edit(
            "max(leadership.first_index, self._configurations.current_index)",
            "self._configurations.current_index",
        ),
    ),
    Mutant(
        "a leader that is no voter any more leads on",
        raft.RaftCore,
        "_continue_members_change",
        Edit("if self._node_id not in members.voters:", "if False:"),
    ),
    Mutant(
        "the lease begins when the answer arrives",
        leadership.Leadership,
        "handle_response",
        Edit(
            "self._note_round(peer, progress, response.read_round)",
            "self._note_round(peer, progress, response.read_round); progress.confirmed_at = now",
        ),
    ),
    Mutant(
        "a restart forgets that a leader relies on this member's vote",
        raft.RaftCore,
        "__init__",
        Edit("self._promised_until = now + config.election_timeout_s", "pass"),
    ),
    Mutant(
        "a transfer leaves the lease",
        leadership.Leadership,
        "collect",
        Edit("self._lease_ended = True", "pass"),
    ),
    Mutant(
        "a read takes part in a round that has left",
        reads.Reads,
        "wait",
        Edit("self.open_round(now)", "pass"),
    ),
    Mutant(
        "votes that come after the candidate's time are lost",
        raft.RaftCore,
        "_receive_vote_response",
        Edit(
            "response.term == self.term and self._votes",
            "response.term == self.term and self.role is Role.CANDIDATE",
        ),
    ),
    Mutant(
        "a configuration that was cut off still holds",
        follower,
        "_append_new",
        Edit("configurations.truncate(truncate_from)", "pass"),
    ),
    Mutant(
        "logs are compared by length alone",
        raft.RaftCore,
        "_receive_vote_request",
        Edit(
            "(request.last_term, request.last_index) >= (log.last_term, log.last_index)",
            "request.last_index >= log.last_index",
        ),
    ),
]
"""Bugs that break no guarantee by themselves, or only in conditions that are too rare for random
groups."""

BUGS_OF_FORMER_ENDS = [
    Mutant(
        "a full vote without a known end",
        raft.RaftCore,
        "_reaches_former_end",
        Edit("former_end is not None and", "former_end is None or"),
        within=SEEDS,
        first_seed=80,
        shape=lambda _: draw_former_end_conditions,
    ),
    Mutant(
        "a full vote ignores the former end",
        raft.RaftCore,
        "_reaches_former_end",
        Edit(" and (request.last_term, request.last_index) >= former_end", ""),
        within=SEEDS,
        shape=lambda _: draw_former_end_conditions,
    ),
    Mutant(
        "a full vote compares only the index of the former end",
        raft.RaftCore,
        "_reaches_former_end",
        Edit(
            "(request.last_term, request.last_index) >= former_end",
            "request.last_index >= former_end[1]",
        ),
        within=SEEDS,
        first_seed=80,
        shape=lambda _: draw_former_end_conditions,
    ),
    Mutant(
        "a full vote compares only the term of the former end",
        raft.RaftCore,
        "_reaches_former_end",
        Edit(
            "(request.last_term, request.last_index) >= former_end",
            "request.last_term >= former_end[0]",
        ),
        within=SEEDS,
        shape=lambda _: draw_former_end_conditions,
    ),
    Mutant(
        "a full vote ignores the new log",
        raft.RaftCore,
        "_receive_vote_request",
        Edit(
            "is_up_to_date and self._reaches_former_end(request)",
            "self._reaches_former_end(request)",
        ),
        within=SEEDS,
        first_seed=80,
        shape=lambda _: draw_former_end_conditions,
    ),
    Mutant(
        "a known end gives only a weak vote",
        raft.RaftCore,
        "_reaches_former_end",
        Edit("former_end is not None and", "False and"),
        within=SEEDS,
        shape=lambda _: draw_former_end_conditions,
    ),
]
"""Few random groups meet the conditions of these, so the scripts have to find them too."""

BUGS_FOR_RANDOM_GROUPS = [
    Mutant(
        "a vote is not persisted",
        raft.RaftCore,
        "_grant_vote",
        Edit("self.outbox.request_save()", "pass"),
        within=SEEDS,
    ),
    Mutant(
        "a vote leaves before it is durable",
        raft.RaftCore,
        "_receive_vote_request",
        Edit(
            "self.outbox.hard_state_messages.append((sender, response))",
            "self.outbox.messages.append((sender, response))",
        ),
        within=SEEDS,
    ),
    Mutant(
        "a candidate asks before its term is durable",
        raft.RaftCore,
        "_request_votes",
        Edit("self.outbox.hard_state_messages.append", "self.outbox.messages.append"),
        within=SEEDS,
    ),
    Mutant(
        "an acknowledgement leaves before it is durable",
        raft.RaftCore,
        "receive_request",
        Edit(
            "self.outbox.durable_messages.append((sender, response))",
            "self.outbox.messages.append((sender, response))",
        ),
        within=SEEDS,
    ),
    Mutant(
        "a heartbeat is answered with what is not durable",
        raft.RaftCore,
        "_acknowledge_durable_part",
        Edit("True, self.durable_index", "True, response.match_index"),
        within=SEEDS,
    ),
    Mutant(
        "a heartbeat is answered before its term is durable",
        raft.RaftCore,
        "_acknowledge_durable_part",
        Edit("self.outbox.hard_state_messages.append", "self.outbox.messages.append"),
        within=SEEDS,
    ),
    Mutant(
        "the leader counts itself before its disk does",
        raft.RaftCore,
        "_advance_commit",
        Edit(
            "leadership.quorum_match(self.durable_index)",
            "leadership.quorum_match(self._log.last_index)",
        ),
        within=SEEDS,
    ),
    Mutant(
        "batches of earlier terms are committed by counting (figure 8)",
        raft.RaftCore,
        "_advance_commit",
        Edit("and index >= leadership.first_index", ""),
        within=SEEDS,
    ),
    Mutant(
        "votes go to candidates whose log is behind",
        raft.RaftCore,
        "_receive_vote_request",
        Edit("is_up_to_date = ", "is_up_to_date = True or "),
        within=SEEDS,
    ),
    Mutant(
        "two votes in one term",
        raft.RaftCore,
        "_receive_vote_request",
        Edit("may_vote = ", "may_vote = True or "),
        within=SEEDS,
    ),
    Mutant(
        "the previous batch's term is not compared",
        follower,
        "_has_previous",
        Edit("log.term_at(prev_index) == request.prev_term", "True"),
        within=SEEDS,
        first_seed=9,
    ),
    Mutant(
        "a conflicting suffix stays",
        follower,
        "_skip_known",
        Edit("index >= log.start_index and log.term_at(index) != batch.header.term", "False"),
        within=SEEDS,
        first_seed=9,
    ),
    Mutant(
        "every request cuts the log behind its end",
        follower,
        "accept",
        Edit(
            "truncated_from = _append_new(",
            "log.last_index > request.prev_index and log.truncate(request.prev_index + 1)\n"
            "    truncated_from = _append_new(",
        ),
        within=SEEDS,
    ),
    Mutant(
        "a follower commits what the leader has, not what matched",
        raft.RaftCore,
        "receive_request",
        Edit(
            "min(request.commit_index, response.match_index)",
            "min(request.commit_index, self._log.last_index)",
        ),
        within=SEEDS,
        first_seed=110,
    ),
    Mutant(
        "a follower says that its whole log matches",
        follower,
        "accept",
        Edit("request.last_index", "log.last_index"),
        within=SEEDS,
    ),
    Mutant(
        "a leader of one voter speaks before its term is durable",
        leadership.Leadership,
        "collect",
        Edit("self._elected_alone", "False"),
        within=SEEDS,
        first_seed=14,
    ),
    Mutant(
        "an old vote counts in a new term",
        raft.RaftCore,
        "_receive_vote_response",
        Edit("response.term == self.term and self._votes", "self._votes"),
        within=SEEDS,
        first_seed=9,
        shape=lambda _: draw_slow_disk_conditions,
    ),
    Mutant(
        "late votes count for a leader that was elected already",
        raft.RaftCore,
        "_count_votes",
        Edit("self._pre_votes, self._votes = {}, {}", "self._pre_votes = {}"),
        within=SEEDS,
        shape=lambda _: draw_slow_disk_conditions,
    ),
    Mutant(
        "what was cut still counts as durable",
        raft.RaftCore,
        "receive_request",
        Edit("min(self.durable_index, Index(truncated_from - 1))", "self.durable_index"),
        within=SEEDS,
        first_seed=9,
    ),
    Mutant(
        "a learner counts in the majority",
        leadership.Leadership,
        "__init__",
        Edit(
            "self._members = members", "self._members = Members(members.voters + members.learners)"
        ),
        within=SEEDS,
    ),
    Mutant(
        "in a joint configuration a majority of the new voters commits",
        quorum,
        "agreed",
        Edit("if members.outgoing:", "if False:"),
        within=SEEDS,
    ),
    Mutant(
        "in a joint configuration a majority of the new voters elects",
        quorum,
        "tally",
        Edit("if members.outgoing:", "if False:"),
        within=SEEDS,
        first_seed=106,
    ),
    Mutant(
        "the final configuration is appended before the joint one is committed",
        raft.RaftCore,
        "_continue_members_change",
        Edit("if self.commit_index < self._configurations.current_index:", "if False:"),
        within=SEEDS,
        first_seed=693,
    ),
    Mutant(
        "the lease holds before the no-op is committed",
        raft.RaftCore,
        "lease_index",
        Edit("or self.commit_index < leadership.first_index", ""),
        within=SEEDS,
    ),
    Mutant(
        "a read is answered before the no-op is committed",
        leadership.Leadership,
        "read",
        Edit("max(commit_index, self.first_index)", "commit_index"),
        within=SEEDS,
    ),
    Mutant(
        "the lease is as long as the promise",
        leadership.Leadership,
        "holds_lease",
        Edit(
            "self._config.lease_fraction * self._config.election_timeout_s",
            "self._config.election_timeout_s",
        ),
        within=20,
        first_seed=40,
        shape=lambda _: draw_lease_conditions,
    ),
    Mutant(
        "an acknowledgement of an earlier term counts",
        raft.RaftCore,
        "receive_response",
        Edit("response.term == self.term", "(response.success or response.term == self.term)"),
        within=SEEDS,
    ),
    Mutant(
        "records at the end of the log are accepted after a batch of another term",
        follower,
        "_has_previous",
        Edit(
            "request.prev_term == end.last_term",
            "{each.header.kind for each in request.batches} == {Kind.RECORDS}",
        ),
        within=SEEDS,
        shape=lambda _: draw_diverging_conditions,
    ),
    Mutant(
        "a routine request does not renew the promise to the leader",
        raft.RaftCore,
        "receive_request",
        _keeps_old_promise,
        within=SEEDS,
    ),
    Mutant(
        "lost requests are never noticed",
        leadership.Leadership,
        "handle_response",
        Edit("elif not progress.is_refusal_stale(response.rejected_index)", "elif False"),
        within=SEEDS,
    ),
    Mutant(
        "the window never opens again",
        progress.Progress,
        "acknowledged",
        Edit("while inflight and inflight[0][0] <= match_index", "while False"),
        within=SEEDS,
    ),
    *BUGS_OF_FORMER_ENDS,
    Mutant(
        "a second loss replaces the former end",
        RaftMember,
        "lose_log",
        Edit("if end is not None and self.recovering:", "if False:"),
        within=SEEDS,
        shape=lambda _: draw_former_end_conditions,
    ),
    Mutant(
        "weak votes count in full",
        quorum,
        "_elects",
        Edit(" and 2 * granted >= voter_count", ""),
        within=SEEDS,
        shape=lambda _: draw_former_end_conditions,
    ),
    Mutant(
        "an abstaining member campaigns",
        raft.RaftCore,
        "_is_voter",
        Edit(" or self.abstains", ""),
        within=SEEDS,
        shape=lambda _: draw_abstaining_conditions,
    ),
    Mutant(
        "an abstaining leader leads on",
        raft.RaftCore,
        "abstain",
        Edit("self._resign(self.leadership, now)", "pass"),
        within=SEEDS,
        shape=lambda _: draw_abstaining_conditions,
    ),
    Mutant(
        "an abstaining candidate stays one",
        raft.RaftCore,
        "abstain",
        Edit("self._become_follower(self.term, None, now)", "pass"),
        within=SEEDS,
        shape=lambda _: draw_abstaining_conditions,
    ),
    Mutant(
        "late votes elect an abstaining member",
        raft.RaftCore,
        "abstain",
        Edit("self._votes = {}", "pass"),
        within=SEEDS,
        shape=lambda _: draw_abstaining_conditions,
    ),
]


def _run_group(bug: Mutant, seed: int) -> None:
    Lockstep(seed, bug.shape(draw_conditions)).run(faulty_s=1.5)


def _replay_scripts() -> None:
    for script in sorted((Path(__file__).parent / "scripts").glob("*.txt")):
        text = script.read_text()
        if replay(text) != text:
            raise AssertionError(f"the output of {script.name} has changed")


@pytest.mark.parametrize("bug", BUGS_FOR_RANDOM_GROUPS, ids=lambda bug: bug.name.replace(" ", "-"))
@pytest.mark.mutants
def test_random_groups_find(bug: Mutant) -> None:
    assert find_failing_seed(bug, _run_group) is not None


@pytest.mark.long
@pytest.mark.parametrize(
    "bug", BUGS_FOR_SCRIPTS + BUGS_OF_FORMER_ENDS, ids=lambda bug: bug.name.replace(" ", "-")
)
def test_scripts_detect(bug: Mutant) -> None:
    assert bug.failure_of(_replay_scripts) is not None


def test_no_bug_shares_its_name_and_so_its_recorded_seed_with_one_of_a_cluster() -> None:
    names = [bug.name for bug in (*BUGS_FOR_RANDOM_GROUPS, *MUTANTS)]
    assert len(set(names)) == len(names)
