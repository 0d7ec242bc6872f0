"""Checks the properties of figure 3 of the Raft paper after every step."""

from quorumlog.log.format.batch import Batch
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import (
    AppendRequest,
    AppendResponse,
    Message,
    VoteRequest,
    VoteResponse,
)
from quorumlog.replication.core.quorum import Vote
from quorumlog.replication.core.ready import BecameLeader, Ready
from quorumlog.replication.core.role import Role
from quorumlog.types import Index, NodeId, Term
from sim.raft.member import RaftMember


class SafetyError(AssertionError):
    """A safety property of Raft is violated."""


class PromiseChecker:
    """Checks what leases rely on: for an election timeout after a request of a leader, a member
    ignores all candidates, unless the leader has ordered the election (dissertation §6.4).

    A broken promise causes a stale read only if several timers end at their worst times, so the
    check of reads alone would rarely find it.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._promised_until: dict[tuple[NodeId, int], float] = {}

    def received(self, member: RaftMember, message: Message, term: Term, now: float) -> None:
        """``member`` was in ``term``, and has handled ``message`` at ``now`` by its own clock."""
        core, process = member.core, (member.node_id, member.incarnation)
        if isinstance(message, AppendRequest) and message.term == core.term:
            self._promised_until[process] = now + self._timeout_s
            if core.promised_until < self._promised_until[process]:
                raise SafetyError(f"{member.node_id} accepted a request without a new promise")
        elif isinstance(message, VoteRequest) and message.term > term and not message.force:
            is_bound = now < self._promised_until.get(process, 0.0)
            if is_bound and core.outbox.hard_state_messages:
                raise SafetyError(f"{member.node_id} answered {message} against its promise")


class SafetyChecker:
    def __init__(self, members: dict[NodeId, RaftMember]) -> None:
        self.committed: list[Batch] = []
        """All committed batches. The first one has index 1."""
        self._members = members
        self._committed_in: list[Term] = []
        self._leaders: dict[Term, tuple[NodeId, int]] = {}
        self._votes: dict[tuple[NodeId, Term], NodeId] = {}
        self._batches: dict[tuple[Index, Term], tuple[int, bytes]] = {}
        self._seen: dict[tuple[NodeId, int], tuple[int, int]] = {}

    def observe(self, member: RaftMember, ready: Ready) -> None:
        for event in ready.events:
            if isinstance(event, BecameLeader):
                self._check_leader(member, event.term)
        self._check_log(member)
        self._check_commit(member, ready)

    def check_full_vote(self, member: RaftMember, request: VoteRequest) -> None:
        """``member`` has just handled ``request``. If it recovers and grants a full vote, check
        that the candidate is as up to date as each committed batch that the member ever stored.

        Such a vote rarely decides an election, so Leader Completeness alone would find few bugs.
        """
        answers = [message for _, message in member.core.outbox.hard_state_messages]
        if not member.recovering or all(answer.vote is not Vote.GRANTED for answer in answers):
            return
        for batch, committed_in in zip(self.committed, self._committed_in, strict=True):
            term, index = batch.header.term, batch.header.index
            is_missing = (request.last_term, request.last_index) < (term, index)
            # A batch that a later term has committed may have been truncated in between.
            if is_missing and term == committed_in and member.has_stored(batch):
                raise SafetyError(f"{member.node_id} votes in full for a log without batch {index}")

    def check_role(self, member: RaftMember) -> None:
        """Check that a member which recovers or abstains neither campaigns nor leads."""
        core = member.core
        if core.role is not Role.FOLLOWER and (core.recovering or core.abstains):
            state = "recovers" if core.recovering else "abstains"
            raise SafetyError(f"{member.node_id} is a {core.role.value} while it {state}")

    def sent(self, sender: NodeId, receiver: NodeId, message: Message) -> None:
        """Check that the sender votes once per term, and that its messages rely only on durable
        data (§5.2)."""
        if isinstance(message, VoteRequest) and not message.pre:
            self._check_vote(sender, message.term, sender)
        elif isinstance(message, VoteResponse) and message.granted and not message.pre:
            self._check_vote(sender, message.term, receiver)
        elif isinstance(message, AppendRequest):
            member = self._members[sender]
            if self._durable_term(member) < message.term:
                raise SafetyError(f"{sender} leads term {message.term}, which is not durable")
        elif isinstance(message, AppendResponse) and message.success:
            self._check_acknowledgement(sender, message)

    def _check_acknowledgement(self, sender: NodeId, message: AppendResponse) -> None:
        member = self._members[sender]
        is_durable = (
            self._durable_term(member) >= message.term
            and len(member.durable) >= message.match_index
        )
        # A newer leader may have truncated batches that were acknowledged to an older one.
        if not is_durable and member.core.term == message.term:
            raise SafetyError(f"{sender} acknowledged {message} before it was durable")

    def _durable_term(self, member: RaftMember) -> int:
        """The durable term of ``member``, from its file or from its last batch."""
        return member.durable_hard_state.term

    def _check_vote(self, voter: NodeId, term: Term, candidate: NodeId) -> None:
        if self._votes.setdefault((voter, term), candidate) != candidate:
            raise SafetyError(f"{voter} voted twice in term {term}")
        saved = self._members[voter].hard_state
        if saved.term < term or (saved.term == term and saved.vote != candidate):
            raise SafetyError(f"{voter} voted in term {term} before that was durable")

    def _check_leader(self, member: RaftMember, term: Term) -> None:
        """Check Election Safety and Leader Completeness."""
        # A single voter may win a term twice if it crashes before it has saved the term, because no
        # other member has received a message of this term.
        alone = len(member.core.members.voting) == 1
        me = (member.node_id, 0 if alone else member.incarnation)
        if self._leaders.setdefault(term, me) != me:
            raise SafetyError(f"term {term} has two leaders: {self._leaders[term]} and {me}")
        log = member.log
        for batch, committed_in in zip(self.committed, self._committed_in, strict=True):
            index = batch.header.index
            if committed_in < term and (
                index > log.last_index or log.batches[index - 1].head != batch.head
            ):
                raise SafetyError(f"the leader of term {term} lacks committed batch {index}")

    def _check_log(self, member: RaftMember) -> None:
        """Check Log Matching: batches with the same index and term are equal, and so are the terms
        of their predecessors."""
        key = (member.node_id, member.incarnation)
        checked, changes = self._seen.get(key, (0, -1))
        log = member.log
        if changes == log.changes:
            return
        if len(member.core.members.voting) == 1 and self._durable_term(member) < log.last_term:
            # A single voter may lose this term, and no other member has received these batches.
            return
        checked = min(checked, log.last_index)
        # One step truncates and appends fewer than 32 batches.
        for at in range(max(0, checked - 32), len(log.batches)):
            header = log.batches[at].header
            prev_term = log.batches[at - 1].header.term if at else 0
            fact = (prev_term, bytes(log.batches[at].head))
            if self._batches.setdefault((header.index, header.term), fact) != fact:
                raise SafetyError(f"two batches {header.index} of term {header.term}")
        self._seen[key] = (log.last_index, log.changes)

    def _check_commit(self, member: RaftMember, ready: Ready) -> None:
        """Check State Machine Safety, and that committed batches are durable on a majority."""
        key = (member.node_id, -1 - member.incarnation)
        applied, _ = self._seen.get(key, (0, 0))
        for index in range(applied + 1, ready.commit_index + 1):
            batch = member.log.batches[index - 1]
            if index <= len(self.committed):
                if self.committed[index - 1].head != batch.head:
                    raise SafetyError(f"{member.node_id} commits a different batch {index}")
                continue
            self._check_holders(member.core.members, batch)
            self.committed.append(batch)
            self._committed_in.append(member.core.term)
            if index == ready.commit_index and batch.header.term != member.core.term:
                raise SafetyError(f"batch {index}, of an earlier term, was committed by counting")
        if ready.commit_index < applied:
            raise SafetyError(f"the commit index of {member.node_id} decreased from {applied}")
        self._seen[key] = (ready.commit_index, 0)

    def _check_holders(self, members: Members, batch: Batch) -> None:
        for voters in (members.voters, members.outgoing):
            # A leader may count an acknowledgement from before the loss of a log.
            holders = [voter for voter in voters if self._members[voter].has_stored(batch)]
            if voters and 2 * len(holders) <= len(voters):
                raise SafetyError(
                    f"batch {batch.header.index} is committed, but durable only on {holders}"
                )
