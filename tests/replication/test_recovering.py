"""A member that has lost batches which it acknowledged: what it refuses, and until when."""

import asyncio
from dataclasses import dataclass, field

import pytest

from quorumlog.errors import LogFenced
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot
from quorumlog.replication.catch_up import catch_up
from quorumlog.replication.catch_up.messages import EndAnswer, EndQuestion
from quorumlog.replication.catch_up.recovery import RETRY_S, Recovery
from quorumlog.replication.catch_up.rejoin import Rejoin
from quorumlog.replication.catch_up.resync import ResyncMarker, write_marker
from quorumlog.replication.catch_up.state_receiver import is_needed
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import AppendRequest, AppendResponse, VoteResponse
from quorumlog.replication.core.quorum import Vote
from quorumlog.replication.core.raft import RaftCore
from quorumlog.types import Index, NodeId, Offset, RaftGroupId, Term
from sim.raft.memory_log import MemoryLog, batches_of
from sim.raft.single import ME, A, B, append_request, make_core, make_leader, sent_to, vote_request
from support.replica_cluster import GROUP, Cluster, draft
from support.virtual_time import simulated
from support.waiting import until

# -- votes -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("pre", [True, False], ids=["pre-vote", "vote"])
@pytest.mark.parametrize("force", [True, False], ids=["ordered", "by itself"])
def test_a_recovering_member_grants_only_weak_votes(pre: bool, force: bool) -> None:
    core, _ = make_core([1], term=2)
    core.recovering = True
    core.receive(A, vote_request(3, 9, 2, pre=pre, force=force), 1.0)
    (answer,) = sent_to(core.take_ready(), A)
    assert isinstance(answer, VoteResponse)
    assert answer.vote is Vote.WEAK
    assert core.vote == (None if pre else A)
    core.recovered()
    core.receive(A, vote_request(4, 9, 2, pre=pre, force=force), 1.0)
    (answer,) = sent_to(core.take_ready(), A)
    assert isinstance(answer, VoteResponse)
    assert answer.vote is Vote.GRANTED


@pytest.mark.parametrize(("last_index", "vote"), [(1, Vote.REFUSED), (2, Vote.WEAK)])
def test_a_weak_vote_requires_only_the_committed_batches(last_index: int, vote: Vote) -> None:
    core, _ = make_core([1, 1, 2], term=2, commit_index=2)
    core.recovering = True
    core.receive(A, vote_request(3, last_index, 1), 1.0)
    (answer,) = sent_to(core.take_ready(), A)
    assert isinstance(answer, VoteResponse)
    assert answer.vote is vote


@pytest.mark.parametrize("pre", [True, False], ids=["pre-vote", "vote"])
@pytest.mark.parametrize(
    ("terms", "last_term", "last_index", "vote"),
    [
        pytest.param([1], 2, 5, Vote.GRANTED, id="at the former end"),
        pytest.param([1], 3, 2, Vote.GRANTED, id="shorter, of a later term"),
        pytest.param([1], 2, 4, Vote.WEAK, id="before the former end"),
        pytest.param([1], 1, 9, Vote.WEAK, id="longer, of an earlier term"),
        pytest.param([1, 3, 3], 3, 3, Vote.GRANTED, id="at the end of the new log"),
        pytest.param([1, 3, 3], 3, 2, Vote.WEAK, id="before the end of the new log"),
        pytest.param([1], 0, 0, Vote.REFUSED, id="without a committed batch"),
    ],
)
def test_a_full_vote_requires_the_former_end_and_the_new_log(
    pre: bool, terms: list[int], last_term: int, last_index: int, vote: Vote
) -> None:
    core, _ = make_core(terms, term=3, commit_index=1, former_end=(2, 5))
    core.receive(A, vote_request(4, last_index, last_term, pre=pre), 1.0)
    (answer,) = sent_to(core.take_ready(), A)
    assert isinstance(answer, VoteResponse)
    assert answer.vote is vote


def test_a_member_that_knows_its_former_end_is_no_candidate() -> None:
    core, _ = make_core([1], term=2, former_end=(2, 5))
    core.campaign(1.0)
    core.tick(core.deadline)
    assert sent_to(core.take_ready(), A) == []
    assert core.term == 2


# -- until when ------------------------------------------------------------------------------------


@dataclass
class Subject:
    """A recovering replica. The test plays all other members."""

    core: RaftCore
    log: MemoryLog
    group: RaftGroupId = GROUP

    def __post_init__(self) -> None:
        self.core.recovering = True
        self.questions: list[tuple[NodeId, EndQuestion]] = []
        self.is_recovered = False
        self.recovery = Recovery(
            ME,
            self,
            0.0,
            lambda: len(self.questions),
            lambda peer, question: self.questions.append((peer, question)),
            self._on_recovered,
            "`quorumlog log repair groups/1 --last-resort`",
        )

    def _on_recovered(self) -> None:
        self.is_recovered = True

    def receive_end(self, last_index: int) -> None:
        question = self.questions[-1][1]
        self.recovery.handle_answer(EndAnswer(question.term, question.nonce, Index(last_index)))


def subject(term: int, terms: list[int]) -> Subject:
    """A replica that follows A in ``term``, has durable batches of ``terms``, and has asked."""
    core, log = make_core(term=term)
    core.receive(A, append_request(term, terms=terms), 0.0)
    core.persisted(log.last_index, log.last_term, 0.0)
    made = Subject(core, log)
    made.recovery.poll(0.0)
    assert made.questions == [(A, EndQuestion(Term(term), 0))]
    return made


def test_a_replica_has_recovered_with_the_leaders_last_batch() -> None:
    it = subject(3, [1, 3])
    it.receive_end(2)
    it.recovery.poll(0.0)
    assert it.is_recovered


def test_a_batch_of_another_term_does_not_complete_the_recovery() -> None:
    it = subject(3, [1, 2])
    it.receive_end(2)
    it.recovery.poll(0.0)
    assert not it.is_recovered


def test_only_durable_batches_complete_the_recovery() -> None:
    it = subject(3, [1, 3])
    it.receive_end(3)
    it.core.receive(A, append_request(3, 2, 3, [3]), 0.0)
    it.recovery.poll(0.0)
    assert not it.is_recovered
    it.core.persisted(3, 3, 0.0)
    it.recovery.poll(0.0)
    assert it.is_recovered


def test_the_answer_of_a_leader_is_not_valid_under_another_one() -> None:
    it = subject(3, [1, 3])
    it.receive_end(3)
    it.core.receive(B, append_request(4, 2, 3, [4, 4]), 0.0)
    it.core.persisted(4, 4, 0.0)
    it.recovery.poll(RETRY_S)
    assert not it.is_recovered
    assert it.questions[1:] == [(B, EndQuestion(Term(4), 1))]
    it.receive_end(4)
    it.recovery.poll(RETRY_S)
    assert it.is_recovered


def test_a_replica_without_a_leader_does_not_ask_again_after_each_answer() -> None:
    it = Subject(*make_core(term=3))
    it.recovery.poll(0.0)
    asked = len(it.questions)
    it.receive_end(2)
    it.recovery.poll(RETRY_S / 2)
    assert len(it.questions) == asked
    it.recovery.poll(RETRY_S)
    assert len(it.questions) == 2 * asked


@simulated
async def test_a_replica_does_not_vote_before_its_marker_is_removed_durably() -> None:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    await leader.propose(draft(b"x"))
    node = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    await cluster.hosts[node].close()
    write_marker(cluster.disks[node], f"groups/{GROUP}", ResyncMarker(0, 1, "rot"))

    def fail(disk: object, directory: str) -> None:
        raise OSError("the disk refuses")

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(catch_up, "remove_marker", fail)
        await cluster.open_node(node)
        replica = cluster.replicas[node]
        await until(lambda: replica.failure is not None, 10)
    assert replica.core.recovering
    await cluster.close()


# -- one that left and was asked back --------------------------------------------------------------


@dataclass
class Back:
    """A replica that was removed when its group had committed batch 2 without it."""

    core: RaftCore
    group: RaftGroupId = GROUP
    pending_state: StateSnapshot | None = None
    restored_index: Index = field(default=Index(0))

    def __post_init__(self) -> None:
        self.core.recovering = True
        self.is_recovered = False
        self.rejoin = Rejoin(ME, self, Index(2), self._on_recovered)

    def _on_recovered(self) -> None:
        self.is_recovered = True

    def look(self) -> bool:
        self.rejoin.poll(0.0)
        return self.is_recovered


def configuration(index: int, members: Members) -> AppendRequest:
    draft = Draft.of(members.encode(), kind=Kind.CONFIG)
    batches = (*batches_of([1] * (index - 1)), draft.stamp(index, 1, index - 1, 0))
    return AppendRequest(Term(1), Index(0), Term(0), Index(0), batches)


WITH_ME, WITHOUT_ME = Members((A, B), (ME,)), Members((A, B))


@pytest.mark.parametrize(
    ("index", "members", "is_durable", "expected"),
    [
        (3, WITH_ME, True, True),
        (3, WITH_ME, False, False),
        (2, WITH_ME, True, False),
        (3, WITHOUT_ME, True, False),
    ],
    ids=["asked back", "not on disk", "from before it left", "not asked"],
)
def test_a_rejoined_replica_votes_once_it_has_the_configuration_that_added_it(
    index: int, members: Members, is_durable: bool, expected: bool
) -> None:
    core, _ = make_core(members=Members(()))
    it = Back(core)
    assert not it.look()
    core.receive(A, configuration(index, members), 0.0)
    if is_durable:
        core.persisted(index, 1, 0.0)
    assert it.look() is expected


# -- a log that is emptied -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("start_index", "prev_term", "expected"),
    [
        (5, 2, True),  # it ends before
        (4, 2, False),  # it ends right there, with the batch that precedes
        (4, 3, True),  # with another one
        (3, 1, False),
        (3, 3, True),
        (1, 0, False),
    ],
)
def test_a_log_is_emptied_only_if_no_batch_in_it_can_be_needed(
    start_index: int, prev_term: int, expected: bool
) -> None:
    log = MemoryLog(batches_of([1, 1, 2]))
    origin = LogOrigin(Index(start_index), Offset(0), Term(prev_term), 0, Offset(0))
    assert is_needed(log, origin) is expected


# -- a fenced one ----------------------------------------------------------------------------------


@simulated
async def test_a_failed_replica_acknowledges_nothing() -> None:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    node = next(node for node in cluster.nodes if node != cluster.node_of(leader))
    replica = cluster.replicas[node]
    received_from: list[NodeId] = []
    cluster.wire.handlers[A] = lambda sender, group, payload: received_from.append(sender)
    cluster.wire.processes[A] = cluster.wire.processes[node]
    acknowledgement = (A, AppendResponse(Term(1), True, Index(1)))

    def release() -> None:
        replica.driver.send([acknowledgement])
        replica._work.durable.append((replica, None, [acknowledgement]))

    release()
    await asyncio.sleep(0.01)
    assert received_from == [node, node]
    replica.fail(LogFenced("the disk is gone"))
    release()
    await asyncio.sleep(0.01)
    assert received_from == [node, node]
    await cluster.close()


# -- a sleeping one --------------------------------------------------------------------------------


def test_quiescence_does_not_extend_a_lease() -> None:
    core, _ = make_leader()
    for peer in (A, B):
        core.receive(peer, AppendResponse(Term(1), True, Index(1), read_round=1), 0.0)
    core.tick(core.deadline)
    core.take_ready()
    assert core.lease_index(0.01) == 1
    assert core.quiesce_leader((), 0.01) == (A, B)
    assert core.lease_index(0.22) == 1
    assert core.lease_index(0.23) is None


def test_a_leader_does_not_quiesce_while_it_probes_a_follower() -> None:
    """Nobody would repeat a lost probe, and a learner that is probed never becomes a voter."""
    core, _ = make_leader()
    for peer in (A, B):
        core.receive(peer, AppendResponse(Term(1), True, Index(1), read_round=1), 0.0)
    late_refusal = AppendResponse(Term(1), False, Index(0), rejected_index=Index(1), read_round=1)
    core.receive(A, late_refusal, 0.0)
    core.tick(core.deadline)
    core.take_ready()
    assert core.quiesce_leader((), 0.01) is None
    core.receive(A, AppendResponse(Term(1), True, Index(1), read_round=1), 0.01)
    assert core.quiesce_leader((), 0.01) == (A, B)


def test_a_follower_quiesces_only_with_all_committed_batches() -> None:
    core, _ = make_core()
    core.receive(A, append_request(1, terms=[1, 1]), 0.0)
    assert not core.quiesce_follower(A, 1, Index(3))
    assert core.quiesce_follower(A, 1, Index(1))
    assert core.commit_index == 1
