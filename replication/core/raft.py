"""The Raft state machine of one group member (Raft §5, dissertation §3.10, §4.2.3, §6.4, §9.6).

It has no socket, file, timer or task. Messages, ticks and proposals come in as plain calls, and
:meth:`RaftCore.take_ready` returns what the driver has to do. The order in which the driver does it
is part of the protocol (:class:`~quorumlog.replication.core.ready.Ready`).
"""

from collections.abc import Collection, Iterable, Sequence
from math import inf
from typing import Final

from quorumlog.errors import InvalidArgument, InvariantViolation, NotLeader, Unavailable
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.log.hard_state import HardState
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.follower import accept
from quorumlog.replication.core.leadership import Leadership, Responses
from quorumlog.replication.core.log_port import RaftLog, Rng
from quorumlog.replication.core.members import Configurations, Members, new_voters, step_towards
from quorumlog.replication.core.messages import (
    AppendRequest,
    AppendResponse,
    Message,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from quorumlog.replication.core.progress import Progress
from quorumlog.replication.core.quorum import Tally, Vote, tally
from quorumlog.replication.core.ready import (
    BecameLeader,
    LeaderChanged,
    MembersChanged,
    Outbox,
    ReadConfirmed,
    Ready,
    Recovered,
    SteppedDown,
    Unquiesced,
)
from quorumlog.replication.core.role import TRANSITIONS, Role
from quorumlog.types import Index, NodeId, Term

__all__ = ["RaftCore", "Role"]

_MAX_DOUBLINGS: Final = 3
"""How many times in a row an undecided election doubles the timeout of the next one."""

_SLACK_SPREAD: Final = 4
"""The timeout slack of one election is multiplied by a random factor from 1 to 1 plus this. Two
candidates split the votes if they start within one and a half round trips, which is what a pre-vote
and a vote request take."""


class RaftCore:
    """One member of one group. Every ``now`` is in seconds of one monotonic clock.

    Messages are sent only after the term and vote that they rely on are durable.
    """

    # With 30 attributes or more, each object would get a large dictionary of its own.
    __slots__ = (
        "_config",
        "_configurations",
        "_election_at",
        "_election_timeout_s",
        "_end",
        "_has_deferred_election",
        "_is_saving_vote",
        "_log",
        "_node_id",
        "_noticed_commit_index",
        "_pre_votes",
        "_promised_until",
        "_response_due_since",
        "_rng",
        "_slack_factor",
        "_timer_duration_s",
        "_undecided_elections",
        "_unquiesced_at",
        "_votes",
        "abstains",
        "commit_index",
        "disk_delay_s",
        "durable_index",
        "former_end",
        "has_unfinished_work",
        "leader_commit_index",
        "leader_id",
        "leadership",
        "led_term",
        "outbox",
        "quiesced",
        "recovering",
        "replicates_quiesced",
        "role",
        "term",
        "timeout_slack_s",
        "vote",
    )

    def __init__(
        self,
        *,
        node_id: NodeId,
        config: RaftConfig,
        log: RaftLog,
        hard_state: HardState,
        members: Members,
        rng: Rng,
        now: float,
        commit_index: int = 0,
        config_entries: Sequence[tuple[Index, Members]] = (),
        recovering: bool = False,
        former_end: tuple[Term, Index] | None = None,
    ) -> None:
        """``log`` and ``hard_state`` are durable in their present state.

        Args:
            members: the configuration before the first CONFIG batch in the log.
            commit_index: a commit index that is known from before, or 0.
            config_entries: the CONFIG batches in the log.
            recovering: this member has lost batches that it had acknowledged, but not its term and
                vote.
            former_end: for a recovering member, the term and index of the last batch of the log
                that it lost, or an upper bound in the order of §5.4.1. It must cover every log that
                the member has lost since it was last complete. None if one of the ends is unknown.
        """
        self.role = Role.FOLLOWER
        self.quiesced = False
        """No timer is set. An input that needs one unquiesces the member, and emits
        ``Unquiesced``."""
        self.replicates_quiesced = False
        """This is a quiesced leader that stays quiesced for proposals and reads."""
        self.has_unfinished_work = False
        """This is a quiesced leader that needs calls of :meth:`check_progress`."""
        self.leader_commit_index = Index(0)
        """The commit index in the last request of a leader. This log may not reach it yet."""
        self._noticed_commit_index = Index(0)
        """On a follower: the newest commit index of this term that has arrived without a
        request."""
        self._unquiesced_at = -inf
        self._response_due_since: float | None = None
        """On a follower: since when the leader has had no response to batches that are not durable
        yet."""
        self.term = hard_state.term
        self.vote = hard_state.vote
        """The candidate that this member voted for in ``term``."""
        self.leader_id: NodeId | None = None
        """The leader of ``term``, if this member knows it."""
        self.led_term: Term | None = None
        """The last term that this member has won since it was opened."""
        self.commit_index = Index(max(commit_index, log.start_index - 1))
        self.recovering = recovering
        """Until :meth:`recovered`, it starts no elections, and its votes may be weak."""
        self.former_end = former_end
        self.abstains = False
        """It starts no elections, from :meth:`abstain` until :meth:`resume_candidacy`."""
        self._node_id = node_id
        self._config = config
        self._log = log
        self._end = log.end
        self._rng = rng
        self._configurations = Configurations(members, config_entries)
        self.durable_index = log.last_index
        """The last index up to which this member's own log is durable."""
        self.leadership: Leadership | None = None
        """The leader's view of its followers, read-only; None if this member does not lead."""
        self._pre_votes: dict[NodeId, Vote] = {}
        self._votes: dict[NodeId, Vote] = {}
        """The votes for this member in ``term``, if it was a candidate in it. They count as long as
        the term has no leader, however late they arrive: a slow disk may delay a vote for longer
        than any timeout."""
        self._promised_until = float("-inf")
        """Until this time the member has promised, or may have promised, to vote for no other
        leader."""
        self._election_timeout_s = 0.0
        self._slack_factor = 1.0
        """The random factor of the timeout slack. It follows from the random election timeout."""
        self._election_at = 0.0
        self.timeout_slack_s = 0.0
        """How much longer than its timeouts the member waits for messages at present."""
        self.disk_delay_s = 0.0
        """How much longer than the timeouts allow a disk takes to save a vote at present; 0 for
        fast disks."""
        self._timer_duration_s = 0.0
        """The duration that the election timer was last set to."""
        self._has_deferred_election = False
        """Whether it has deferred its own election to another member since the timer was last
        set."""
        self._is_saving_vote = False
        """Its vote for another member is being saved."""
        self._undecided_elections = 0
        """Elections of this member, since there was a leader, that timed out before the votes
        arrived."""
        self.outbox = Outbox(self.commit_index)
        if log.last_term > self.term:
            # A flush may include batches of a term that was not saved yet. No member relied on that
            # term, because neither a vote nor an acknowledgement was sent in it, but it must not be
            # used again.
            self._enter_term(log.last_term)
        if self.term > 0 or log.last_index > 0:
            # It may have followed a leader, just before the restart, that still relies on its
            # promise.
            self._promised_until = now + config.election_timeout_s
        self._restart_election_timer(now)

    @property
    def members(self) -> Members:
        """The newest configuration in the log, committed or not."""
        return self._configurations.current

    @property
    def _is_voter(self) -> bool:
        """Whether it may become leader. This includes members that the newest configuration
        removes, until that configuration is committed: the others may need the log of such a member
        to make progress (dissertation §4.2.2)."""
        self._configurations.committed(self.commit_index)
        is_held_back = self.recovering or self.abstains
        return self._configurations.may_be_voter(self._node_id) and not is_held_back

    @property
    def is_only_voter(self) -> bool:
        """Whether it needs no other member to be elected and to commit. It may abstain."""
        return self.members.voting == (self._node_id,) and not self.recovering

    def recovered(self) -> None:
        """The log has, durably, every batch that this member ever acknowledged. All its votes count
        in full again, and it may be a candidate."""
        self.recovering = False
        self.former_end = None
        self.outbox.events.append(Recovered())

    @property
    def leads_alone(self) -> bool:
        """Whether it leads a group whose committed configuration has no other member."""
        leadership = self.leadership
        return not (leadership is None or leadership.has_peers or leadership.is_changing_members)

    @property
    def promised_until(self) -> float:
        """On a follower: an election timeout after the last contact with its leader. While it is
        quiesced, only requests count as contact."""
        return self._promised_until

    @property
    def members_index(self) -> Index:
        """The index of the configuration ``members``; 0 if it did not come from the log."""
        return self._configurations.current_index

    @property
    def deadline(self) -> float:
        """When :meth:`tick` has to be called next. Every input may change it, also to an earlier
        time."""
        if self.quiesced:
            return inf
        if self.leadership is not None:
            return self.leadership.deadline
        return self._election_at + self._slack_factor * self.timeout_slack_s

    # -- inputs --------------------------------------------------------------------------------

    def receive(self, sender: NodeId, message: Message, now: float) -> None:
        """Handle one message. Any may be lost, late, duplicated or out of order.

        Raises:
            InvariantViolation: no correct group can cause this. Stop this member.
        """
        if self.quiesced and self._is_unquiesced_by(message):
            self.unquiesce(now)
        if isinstance(message, AppendResponse):
            self.receive_response(sender, message, now)
        elif isinstance(message, AppendRequest):
            self.receive_request(sender, message, now)
        elif isinstance(message, VoteRequest):
            self._receive_vote_request(sender, message, now)
        elif isinstance(message, VoteResponse):
            self._receive_vote_response(sender, message, now)
        else:
            self._receive_timeout_now(sender, message, now)

    def is_routine_request(self, sender: NodeId, request: AppendRequest) -> bool:
        """Whether the known leader continues this log with further batches. Such a request needs no
        disk read and ends no quiescence, so it may go straight to :meth:`receive_request`. Safety
        does not depend on this, because that method checks every request in full."""
        return (
            request.batches != ()
            and request.term == self.term
            and sender == self.leader_id
            and request.prev_index == self._end.last_index
            and request.prev_term == self._end.last_term
        )

    def is_routine_response(self, response: AppendResponse) -> bool:
        """The same for :meth:`receive_response`: whether a follower acknowledges batches."""
        return response.success and response.term == self.term and self.leadership is not None

    def set_delays(self, timeout_slack_s: float, disk_delay_s: float) -> None:
        """Messages and disks have these delays from now on. They influence only timing."""
        self.timeout_slack_s = timeout_slack_s
        self.disk_delay_s = disk_delay_s

    def tick(self, now: float) -> None:
        """Do what is due at ``now``. Does nothing before :attr:`deadline`."""
        if now < self.deadline:
            return
        leadership = self.leadership
        if leadership is None:
            self._election_timed_out(now)
        elif not leadership.has_quorum_contact(now - self.timeout_slack_s):
            self._become_follower(self.term, None, now)
        elif leadership.step_down_by is not None and now >= leadership.step_down_by:
            self._resign(leadership, now)
        else:
            leadership.tick(now)
            leadership.notify_commit(self.commit_index, now)

    def append_entry(
        self, drafts: Sequence[Draft], timestamp_ms: int, now: float
    ) -> tuple[Batch, ...]:
        """Append ``drafts`` to the log, all or none. They are safe only once they are committed.

        If ``timestamp_ms`` is older than that of the last batch in the log, that one is used.

        Raises:
            NotLeader: this member does not lead, or is transferring leadership.
        """
        leadership = self.leadership
        if leadership is None:
            raise NotLeader()
        if self.quiesced:
            self._begin_work(leadership, now)
        elif leadership.is_transferring:
            raise NotLeader("leadership is being transferred")
        leadership.batches_proposed(now)
        end = self._end
        timestamp_ms = max(timestamp_ms, end.last_timestamp_ms)
        index: int = end.next_index
        offset: int = end.end_offset
        batches = []
        for draft in drafts:
            batches.append(draft.stamp(index, self.term, offset, timestamp_ms))
            index += 1
            offset += draft.record_count
        self._log.append(batches)
        return tuple(batches)

    def begin_members_change(self, members: Members, timestamp_ms: int, now: float) -> Batch:
        """Start the change to ``members`` (Raft §6). Returns the CONFIG batch that was appended.

        The configuration applies at once, and is permanent when it is committed. If the voters
        change, it is a joint one. As soon as that is committed, the leader at that time appends the
        final one. A leader that is no longer a voter steps down after that.

        Raises:
            NotLeader: as :meth:`append_entry`.
            InvalidArgument: ``members`` is joint, has no voter, or has a voter that was not a
                learner.
            Unavailable: the previous change or the first batch of this term is not committed yet,
                or a new voter has not caught up.
        """
        leadership = self.leadership
        if leadership is None:
            raise NotLeader()
        if leadership.is_transferring:
            raise NotLeader("leadership is being transferred")
        current = self.members
        settled_from = max(leadership.first_index, self._configurations.current_index)
        if self.commit_index < settled_from or current.outgoing:
            raise Unavailable("the previous configuration change is not committed yet: try again")
        self.unquiesce(now)
        step = step_towards(members, current)
        for node_id in new_voters(members, current):
            leadership.check_caught_up(node_id, self.commit_index, now)
        return self._append_members(step, timestamp_ms, now)

    def lease_index(self, now: float) -> Index | None:
        """The index that has to be applied before a current read, if the lease allows one.

        None if another leader may have been elected: :meth:`read` asks the other members.
        """
        leadership = self.leadership
        if (
            leadership is None
            or self.commit_index < leadership.first_index
            or not leadership.holds_lease(now)
        ):
            return None
        return self.commit_index

    def read(self, now: float) -> int:
        """Confirm with a majority that this member still leads (dissertation §6.4).

        :class:`ReadConfirmed` follows with the returned number when a majority has answered. If
        :class:`SteppedDown` comes first, the read is never confirmed: ask the new leader.

        Raises:
            NotLeader, Overloaded.
        """
        leadership = self.leadership
        if leadership is None:
            raise NotLeader()
        if self.quiesced:
            self._begin_work(leadership, now)
        number = leadership.read(self.commit_index, now)
        self._confirm_reads(leadership)
        return number

    def persisted(self, last_index: Index, last_term: int, now: float) -> None:
        """The log is durable through ``last_index``, whose batch has ``last_term``.

        Ignored if a batch of another term has replaced that one, because a flush of the new one
        follows. The caller must not report a batch that was truncated since, even if it was
        appended again.
        """
        log_end = self._end.last_index
        if not self.durable_index < last_index <= log_end:
            return
        term = self._end.last_term if last_index == log_end else self._log.term_at(last_index)
        if term != last_term:
            return
        leadership = self.leadership
        if leadership is not None and self.durable_index < leadership.first_index <= last_index:
            leadership.noop_persisted()
        self.durable_index = last_index
        self._response_due_since = None if last_index == log_end else now
        if leadership is not None and leadership.commit_bound > self.commit_index:
            self._advance_commit(now)

    def campaign(self, now: float) -> None:
        """Start an election at once, without a pre-vote.

        Does nothing on a leader or a learner, on a member that recovers or abstains, or if a leader
        may rely on this member's promise.
        """
        self.unquiesce(now)
        if self._is_voter and self._may_vote(now):
            self._start_election(now, force=False)

    def campaign_alone(self, now: float) -> None:
        """Like :meth:`campaign`, on a node that has no peers. No other leader can rely on a promise
        from before its restart. Does nothing if the group has other members."""
        if len(self.members.all_nodes) == 1:
            self._promised_until = float("-inf")
            self.campaign(now)

    def expect_campaign(self, late_s: float = 0.0) -> None:
        """Another member of this new group calls :meth:`campaign`, up to ``late_s`` later than
        usual. If disks are slow, also wait until it could have created its log and saved its vote,
        because a second candidate splits the votes. Each may take twice as long as the last flush.
        """
        self._election_at += late_s + 4 * self.disk_delay_s

    def abstain(self, now: float) -> None:
        """Do not lead until :meth:`resume_candidacy`. The member votes and follows as usual.

        A candidate gives up its election. A leader steps down at once, and tells the voter with the
        most of its log to start an election.
        """
        self.abstains = True
        # Votes that arrive late would still elect it.
        self._votes = {}
        if self.leadership is not None:
            self.unquiesce(now)
            self._resign(self.leadership, now)
        elif self.role is not Role.FOLLOWER:
            self._become_follower(self.term, None, now)

    def resume_candidacy(self, now: float) -> None:
        """End :meth:`abstain`. The only voter campaigns at once, others after their timeout."""
        if not self.abstains:
            return
        self.abstains = False
        if self.is_only_voter:
            self.campaign(now)

    def feed(self, peer: NodeId, batches: Sequence[Batch]) -> None:
        """Send ``batches``, which are not in memory, to a follower.

        They were read in this term for ``leadership.cold_reads``. Does nothing if the follower
        needs other batches by now.
        """
        if self.leadership is not None:
            request = self.leadership.feed(peer, batches, self.commit_index)
            if request is not None:
                self.outbox.messages.append((peer, request))

    def transfer_leadership(self, target: NodeId, now: float) -> None:
        """Transfer leadership to ``target`` (dissertation §3.10).

        The time limit is an election timeout, plus the present delays of messages and disks,
        because two votes have to be saved. Proposals are refused during the transfer. If ``target``
        does not take over in time, this member continues to lead. Does nothing if ``target`` is
        this member.

        Raises:
            NotLeader.
            InvalidArgument: ``target`` is not a voter.
        """
        if self.leadership is None:
            raise NotLeader()
        if target not in self.members.voters:
            raise InvalidArgument(f"{target} is not one of the voters {self.members.voters}")
        if target != self._node_id:
            self.unquiesce(now)
            slack_s = self.timeout_slack_s + 2 * self.disk_delay_s
            self.leadership.start_transfer(target, now + slack_s)

    # -- outputs -------------------------------------------------------------------------------

    @property
    def has_outputs(self) -> bool:
        """Whether :meth:`take_ready` would return more than a new commit index. A driver that reads
        ``commit_index`` itself needs no other Readies."""
        leadership = self.leadership
        if leadership is not None and leadership.due:
            return True
        return not self.outbox.is_empty

    def take_ready(self) -> Ready:
        """Everything that is new since the last call."""
        leadership = self.leadership
        if leadership is not None and leadership.due:
            self.outbox.messages.extend(leadership.collect(self.commit_index, self.durable_index))
        return self.outbox.take(self.term, self.vote, self.commit_index)

    # -- terms and roles (§5.1) ----------------------------------------------------------------

    def _enter_term(self, term: Term) -> None:
        self.term = term
        self.vote = None
        self._is_saving_vote = False
        self._noticed_commit_index = Index(0)
        self.outbox.request_save()

    def _become(self, role: Role) -> None:
        if role not in TRANSITIONS[self.role]:
            raise InvariantViolation(f"a {self.role.value} cannot become a {role.value}")
        self.role = role

    def _become_follower(self, term: Term, leader: NodeId | None, now: float) -> None:
        """Become a follower of ``leader`` in ``term``, which is the present term or a later one."""
        if self.leadership is not None:
            self.leadership = None
            self.outbox.events.append(SteppedDown(self.term))
        if self.role is not Role.FOLLOWER:
            self._become(Role.FOLLOWER)
            self._restart_election_timer(now)
        self._pre_votes = {}
        if term > self.term or leader is not None:
            self._votes = {}
        if term > self.term:
            if leader is not None:
                self.leader_id = None
            self._enter_term(term)
        self._set_leader(leader)

    def _set_leader(self, leader: NodeId | None) -> None:
        if leader != self.leader_id:
            self.leader_id = leader
            self.outbox.events.append(LeaderChanged(leader, self.term))

    def _follow(self, leader: NodeId, term: Term, now: float) -> None:
        """Accept ``leader`` as the leader of ``term``, which is not an older term."""
        known = self.leader_id
        if term > self.term or known is None:
            self._become_follower(term, leader, now)
        elif known != leader:
            raise InvariantViolation(f"term {term} has two leaders: {known} and {leader}")
        self._promised_until = now + self._config.election_timeout_s
        self._election_at = now + self._election_timeout_s
        self._undecided_elections = 0

    def _restart_election_timer(self, now: float) -> None:
        timeout_s = self._config.election_timeout_s
        self._election_timeout_s = self._rng.uniform(timeout_s, 2 * timeout_s)
        self._slack_factor = 1 + _SLACK_SPREAD * (self._election_timeout_s / timeout_s - 1)
        self._set_election_timer(now, self._election_timeout_s)

    def _set_election_timer(self, now: float, timeout_s: float) -> None:
        self._timer_duration_s = timeout_s
        self._election_at = now + timeout_s
        self._has_deferred_election = False

    def hard_state_saved(self, now: float) -> None:
        """Term and vote are durable, and the messages that waited for them were sent.

        Without a leader, the election timer starts again: the requests of a candidate are sent only
        now, and a vote that was just granted may elect a leader, which this member does not know
        yet.
        """
        self._is_saving_vote = False
        if self.leader_id is None:
            self._election_at = max(self._election_at, now + self._timer_duration_s)

    # -- elections (§5.2, §5.4.1) --------------------------------------------------------------

    def _election_timed_out(self, now: float) -> None:
        if not self._is_voter:
            self._become_follower(self.term, None, now)
            self._restart_election_timer(now)
            return
        if self.role is Role.CANDIDATE:
            self._undecided_elections += 1
        self._become(Role.PRE_CANDIDATE)
        self._set_leader(None)
        self._restart_election_timer(now)
        self._pre_votes = {self._node_id: Vote.GRANTED}
        self._request_votes(Term(self.term + 1), pre=True, force=False)
        self._count_pre_votes(now)

    def _start_election(self, now: float, *, force: bool) -> None:
        self._become(Role.CANDIDATE)
        self._enter_term(Term(self.term + 1))
        self.vote = self._node_id
        self._set_leader(None)
        # Votes that arrive too late are lost with their term, and those of the next term may be as
        # late. A voter with a slow disk has to save its vote first.
        self._restart_election_timer(now)
        doublings = min(self._undecided_elections, _MAX_DOUBLINGS)
        self._set_election_timer(now, self._election_timeout_s * 2**doublings + self.disk_delay_s)
        self._votes = {self._node_id: Vote.GRANTED}
        self._request_votes(self.term, pre=False, force=force)
        self._count_votes(now)

    def _request_votes(self, term: Term, *, pre: bool, force: bool) -> None:
        request = VoteRequest(term, self._end.last_index, self._end.last_term, pre, force)
        for voter in self.members.voting:
            if voter != self._node_id:
                self.outbox.hard_state_messages.append((voter, request))

    def _count_pre_votes(self, now: float) -> None:
        result = tally(self.members, self._pre_votes)
        if result is Tally.LOST:
            self._lose_election(now)
        elif result is Tally.WON:
            self._start_election(now, force=False)

    def _count_votes(self, now: float) -> None:
        result = tally(self.members, self._votes)
        if result is Tally.LOST:
            self._votes = {}
            if self.role is Role.CANDIDATE:
                self._lose_election(now)
        elif result is Tally.WON:
            if self.role is not Role.CANDIDATE:
                # The election had timed out, but the term is still the one in which this member was
                # a candidate.
                self._become(Role.CANDIDATE)
            self._become(Role.LEADER)
            self.led_term = self.term
            self._pre_votes, self._votes = {}, {}
            self._undecided_elections = 0
            self._start_leading(now)

    def _lose_election(self, now: float) -> None:
        # Keep the election timeout: another candidate may be winning, or none.
        self._timer_duration_s = self._election_timeout_s
        self._election_at = min(self._election_at, now + self._election_timeout_s)
        self._become(Role.FOLLOWER)
        self._pre_votes = {}

    def _receive_vote_request(self, sender: NodeId, request: VoteRequest, now: float) -> None:
        # A forced request was ordered by the leader itself, which then has no lease any more. A
        # late one has an older term than the next leader, or the same term, and is refused below.
        is_free = request.force or self._may_vote(now)
        if request.term > self.term and not is_free:
            # The sender was cut off or removed. It must not disturb the others (§6, last part).
            return
        log = self._log
        # A majority has each committed batch, and votes only for a candidate that has it too. So a
        # new leader has every committed batch (§5.4.1).
        is_up_to_date = (request.last_term, request.last_index) >= (log.last_term, log.last_index)
        is_weak = self.recovering and not (is_up_to_date and self._reaches_former_end(request))
        if self.recovering:
            # It cannot lead, so its own uncommitted batches must not hold back those that can.
            is_up_to_date |= request.last_index >= self.commit_index
        if request.pre:
            if self._is_saving_vote and self.vote != sender:
                # The response would be sent right after a vote that may have elected a leader.
                return
            is_granted = request.term > self.term and is_up_to_date
            term = request.term if is_granted else self.term
            if is_granted:
                if self.role is Role.PRE_CANDIDATE and sender < self._node_id:
                    # If the requests of the two have crossed, both would win and split the votes.
                    self._lose_election(now)
                self._defer_election(now)
        else:
            if request.term > self.term:
                self._become_follower(request.term, None, now)
            may_vote = self.vote == sender or (
                self.vote is None and self.leader_id is None and is_free
            )
            is_granted = request.term == self.term and may_vote and is_up_to_date
            term = self.term
            if is_granted:
                self._grant_vote(sender, now)
        response = VoteResponse(term, is_granted, request.pre, weak=is_granted and is_weak)
        self.outbox.hard_state_messages.append((sender, response))

    def _reaches_former_end(self, request: VoteRequest) -> bool:
        """Whether the candidate is known to be as up to date as the log that this member lost.

        A vote compares only the ends of two logs, so it does not need the lost batches.
        """
        former_end = self.former_end
        return former_end is not None and (request.last_term, request.last_index) >= former_end

    def _defer_election(self, now: float) -> None:
        """Let the member that was granted a pre-vote start its election first.

        It requests votes only after it has saved its own. If this member started an election in the
        meantime, the votes would be split, again and again.

        It does so only once until the timer is set for another reason: the other member may never
        win.
        """
        if self.role is Role.FOLLOWER and not self._has_deferred_election:
            wait_s = 2 * self._config.heartbeat_s
            if self.disk_delay_s > 0:
                wait_s = self._election_timeout_s + 2 * self.disk_delay_s
            self._election_at = max(self._election_at, now + wait_s)
            self._has_deferred_election = True

    def _grant_vote(self, candidate: NodeId, now: float) -> None:
        if self.vote is None:
            self.vote = candidate
            self._is_saving_vote = True
            self.outbox.request_save()
        if self.role is Role.PRE_CANDIDATE:
            self._become(Role.FOLLOWER)
        self._restart_election_timer(now)

    def _may_vote(self, now: float) -> bool:
        """Whether no leader can still rely on this member's promise (dissertation §4.2.3, §6.4).

        Only time ends a promise, not a newer term that this member has seen since.
        """
        return self.role is not Role.LEADER and now >= self._promised_until

    def _receive_vote_response(self, sender: NodeId, response: VoteResponse, now: float) -> None:
        if response.pre:
            if response.term > self.term and not response.granted:
                self._become_follower(response.term, None, now)
            elif self.role is Role.PRE_CANDIDATE and (
                not response.granted or response.term == self.term + 1
            ):
                self._pre_votes.setdefault(sender, response.vote)
                self._count_pre_votes(now)
        elif response.term > self.term:
            self._become_follower(response.term, None, now)
        elif response.term == self.term and self._votes:
            self._votes.setdefault(sender, response.vote)
            self._count_votes(now)

    def _receive_timeout_now(self, sender: NodeId, order: TimeoutNow, now: float) -> None:
        if order.term < self.term:
            return
        self._follow(sender, order.term, now)
        if self._is_voter:
            self._start_election(now, force=True)

    # -- the log (§5.3) ------------------------------------------------------------------------

    def _start_leading(self, now: float) -> None:
        self.leadership = Leadership(
            node_id=self._node_id,
            term=self.term,
            config=self._config,
            log=self._log,
            members=self.members,
            now=now,
        )
        self.outbox.events.append(BecameLeader(self.term))
        self._set_leader(self._node_id)
        # Batches of earlier terms are not committed by counting (§5.4.2), so each term begins with
        # one.
        self._append_own(Kind.NOOP, b"", self._log.last_timestamp_ms)

    def _append_own(self, kind: Kind, body: bytes, timestamp_ms: int) -> Batch:
        """Append a batch of Raft itself."""
        end = self._end
        batch = Draft.of(body, kind=kind).stamp(
            end.next_index, self.term, end.end_offset, max(timestamp_ms, end.last_timestamp_ms)
        )
        self._log.append([batch])
        return batch

    def receive_request(self, sender: NodeId, request: AppendRequest, now: float) -> None:
        """The part of :meth:`receive` for a request. All batches of a follower come this way."""
        if request.term < self.term:
            # The term in the response tells the sender that it was replaced.
            self.outbox.hard_state_messages.append((sender, AppendResponse(self.term, False)))
            return
        self._follow(sender, request.term, now)
        self.leader_commit_index = request.commit_index
        configurations = self._configurations
        before = configurations.current
        response, truncated_from = accept(self._log, configurations, self.commit_index, request)
        if truncated_from is not None:
            self.durable_index = min(self.durable_index, Index(truncated_from - 1))
        if configurations.current is not before and configurations.current != before:
            configurations.committed(self.commit_index)
            self.outbox.events.append(MembersChanged(self.members))
        if response.success:
            if request.commit_index > self.commit_index:
                self._set_commit_index(min(request.commit_index, response.match_index))
            if self._noticed_commit_index > self.commit_index:
                # The notice has overtaken this request.
                self.commit_noticed(self.term, self._noticed_commit_index)
            if response.match_index > self.durable_index:
                if not request.batches or self._is_response_overdue(now):
                    self._acknowledge_durable_part(sender, response)
                self.outbox.durable_messages.append((sender, response))
                return
        self.outbox.hard_state_messages.append((sender, response))

    def _acknowledge_durable_part(self, sender: NodeId, response: AppendResponse) -> None:
        """Respond before the flush with what is durable, so that a slow disk does not look like a
        failed node.

        The logs are equal through the index that ``response`` covers, so also through any earlier
        one.
        """
        known = AppendResponse(self.term, True, self.durable_index, read_round=response.read_round)
        self.outbox.hard_state_messages.append((sender, known))

    def _is_response_overdue(self, now: float) -> bool:
        """Whether the leader has had no response for half a heartbeat interval because of a busy
        disk.

        Under load, batches replace heartbeats, and their responses wait for the disk.
        """
        if self._response_due_since is None:
            self._response_due_since = now
        elif now - self._response_due_since >= self._config.heartbeat_s / 2:
            self._response_due_since = now
            return True
        return False

    # -- commitment (§5.3, §5.4.2) -------------------------------------------------------------

    def receive_response(self, sender: NodeId, response: AppendResponse, now: float) -> None:
        """The part of :meth:`receive` for the response to a request."""
        leadership = self.leadership
        if response.term > self.term:
            self._become_follower(response.term, None, now)
        elif response.term == self.term and leadership is not None:
            leadership.handle_response(sender, response, now)
            if leadership.reads.waiting:
                self._confirm_reads(leadership)
            if response.success and response.match_index > self.commit_index:
                self._advance_commit(now)

    def _advance_commit(self, now: float) -> None:
        leadership = self.leadership
        if leadership is None:
            return
        index = leadership.quorum_match(self.durable_index)
        # Terms never decrease along the log: from the no-op on, every batch is of this term.
        if index > self.commit_index and index >= leadership.first_index:
            self._set_commit_index(index)
            if not self.quiesced:
                leadership.commit_advanced(index, now)
            if leadership.reads.waiting:
                self._confirm_reads(leadership)
            if leadership.is_changing_members:
                self._continue_members_change(leadership, now)

    def _confirm_reads(self, leadership: Leadership) -> None:
        for number, index in leadership.take_confirmed_reads(self.commit_index):
            self.outbox.events.append(ReadConfirmed(number, index))

    # -- members (§6) --------------------------------------------------------------------------

    def _append_members(self, members: Members, timestamp_ms: int, now: float) -> Batch:
        batch = self._append_own(Kind.CONFIG, members.encode(), timestamp_ms)
        self._configurations.committed(self.commit_index)
        self._configurations.append(batch.header.index, members)
        self.outbox.events.append(MembersChanged(members))
        if self.leadership is not None:
            self.leadership.set_members(members, now)
        return batch

    def _continue_members_change(self, leadership: Leadership, now: float) -> None:
        """A batch of this term was committed. Complete the configuration change that is in
        progress."""
        if self.commit_index < self._configurations.current_index:
            return
        members = self.members
        if members.outgoing:
            self._append_members(members.final, self._log.last_timestamp_ms, now)
            return
        self.outbox.messages.extend(leadership.final_messages_to_removed(self.commit_index))
        if self._node_id not in members.voters:
            # Pending proposals get some time to be committed. Otherwise their outcome would be
            # unknown.
            leadership.schedule_step_down(now + 2 * self.disk_delay_s)
            if self.commit_index == self._end.last_index:
                self._resign(leadership, now)
        else:
            leadership.end_members_change()

    def _resign(self, leadership: Leadership, now: float) -> None:
        """Send the commit index to all members, let another one be elected, and step down.

        The successor is the voter with the most of this log. If this leader was removed, the
        successor has the final configuration, because that is committed.
        """
        leadership.notify_all()
        messages = self.outbox.messages
        messages += leadership.collect(self.commit_index, self.durable_index)
        successor = leadership.most_advanced_voter()
        if successor is not None:
            messages.append((successor, TimeoutNow(self.term)))
        self._become_follower(self.term, None, now)

    def _set_commit_index(self, index: Index) -> None:
        """The only place where the commit index changes. It never decreases."""
        if index <= self.commit_index:
            return
        if index >= self._end.next_index:
            raise InvariantViolation(
                f"batch {index} is committed, but this log ends at {self._end.last_index}"
            )
        self.commit_index = index

    # -- quiescence: groups without timers (docs/design/raft.md) ----------------------------------
    # A leader quiesces when its followers keep up, and they quiesce with it. From then on, the
    # heartbeats between nodes (`quorumlog.replication.quiescence`) replace those of the leader, and
    # the driver reports failed nodes here. Batches and reads continue, if the nodes of all members
    # can do that. Anything unusual, such as a refusal or a vote, unquiesces the member. Only
    # `commit_noticed` concerns safety. All else influences timing, so an error in it can cost only
    # liveness. Quiescence does not extend a lease either: only responses to read rounds do.

    def quiesce_leader(
        self, failed: Collection[NodeId], now: float, *, replicates: bool = False
    ) -> tuple[NodeId, ...] | None:
        """Quiesce as the leader, if nothing is in progress that needs a timer.

        Members in ``failed`` are ignored. So are members that have not responded for two election
        timeouts while this leader was active: their replicas are closed, or not open yet. When such
        a member finds that it has no leader, it has to unquiesce the group. All other members must
        keep up, and have responded lately, also to a probe.

        Args:
            replicates: the group stays quiesced for proposals and reads, and some may be in
                progress. Otherwise all members must have the whole log and the commit index.

        Returns:
            The members that quiesce with it; None if it stays active.
        """
        leadership = self.leadership
        if self.quiesced or leadership is None or not self._may_quiesce(leadership, replicates):
            return None
        timeout_s = self._config.election_timeout_s
        recent_since = now - timeout_s - self.timeout_slack_s
        absent_since = recent_since - timeout_s
        others: list[NodeId] = []
        for peer in self.members.all_nodes:
            progress = leadership.progress_of(peer)
            if progress is None or peer in failed:
                continue
            if max(progress.last_contact_at, self._unquiesced_at) < absent_since:
                continue
            # Only responses since then count: unquiescing itself set the last contact of all
            # members.
            has_responded = progress.last_contact_at > max(recent_since, self._unquiesced_at)
            if not (has_responded and self._keeps_up(leadership, progress, replicates)):
                return None
            others.append(peer)
        if not self._is_majority(others):
            return None
        self.quiesced = True
        self.replicates_quiesced = self.has_unfinished_work = replicates
        leadership.quiesce(others)
        return tuple(others)

    def _may_quiesce(self, leadership: Leadership, replicates: bool) -> bool:
        if replicates:
            # The members count as changing until the first batch of the term is committed.
            return not (leadership.is_transferring or leadership.is_changing_members)
        is_complete = self.commit_index == self.durable_index == self._end.last_index
        return is_complete and not leadership.is_busy and not self.members.outgoing

    def _keeps_up(self, leadership: Leadership, progress: Progress, replicates: bool) -> bool:
        if progress.probing:
            # A late refusal starts a probe even if the follower has the whole log.
            return False
        if replicates:
            # The follower checks that its log reaches the commit index (`quiesce_follower`). So the
            # batches through there must have been sent, and the check must cover all that the
            # follower has acknowledged, which it may have lost since.
            match_index, next_index = progress.match_index, progress.next_index
            return leadership.first_index <= match_index <= self.commit_index < next_index
        return progress.match_index == progress.sent_commit_index == self.commit_index

    def _begin_work(self, leadership: Leadership, now: float) -> None:
        """A quiesced leader gets a proposal or a read."""
        if not self.replicates_quiesced:
            self.unquiesce(now)
        elif not self.has_unfinished_work:
            self.has_unfinished_work = True
            leadership.note_caught_up(now)

    def check_progress(self, now: float, slack_s: float, patience_s: float = 0.0) -> Responses:
        """Make up for lost messages. Call this once per heartbeat interval while
        ``has_unfinished_work``. For the arguments, see :meth:`Leadership.check_responses`.

        Unquiesces if a follower does not respond, because the leader may have lost its majority.
        """
        leadership = self.leadership
        if leadership is None or not self.has_unfinished_work:
            return Responses.COMPLETE
        responses = leadership.check_responses(now, slack_s, patience_s)
        if responses is Responses.MISSING:
            self.unquiesce(now)
        elif responses is Responses.COMPLETE and not leadership.reads.waiting:
            self.has_unfinished_work = self.durable_index < self._end.last_index
        return responses

    def extend_lease(self, now: float) -> None:
        """A quiesced leader has answered a read by its lease. Begin a read round if a heartbeat
        would have done so by now, so that frequent reads never wait for one."""
        leadership = self.leadership
        if leadership is None or not leadership.has_peers:
            return
        if leadership.reads.renew_round(now, self._config.heartbeat_s):
            self._begin_work(leadership, now)
            leadership.notify_all()

    def commit_noticed(self, term: int, commit_index: Index) -> None:
        """The leader of ``term`` has committed everything through ``commit_index``. A quiesced
        leader says so without a request. The notice may be late, or overtake requests."""
        if term != self.term or commit_index <= self.commit_index:
            return
        if commit_index > self._noticed_commit_index:
            self._noticed_commit_index = commit_index
        # A log that ends with a batch of this term is a prefix of the leader's (Log Matching).
        if self._end.last_term == term:
            self._set_commit_index(min(commit_index, self._end.last_index))

    def is_quiesced_with(self, peer: NodeId) -> bool:
        """Whether this is a quiesced leader and ``peer`` quiesced with it."""
        leadership = self.leadership
        progress = None if leadership is None else leadership.progress_of(peer)
        return self.quiesced and progress is not None and not progress.is_left_out

    def stay_quiesced_without(self, peer: NodeId) -> bool:
        """On a quiesced leader: ``peer`` has failed. Whether the remaining members are a
        majority."""
        if self.quiesced and self.leadership is not None:
            self.leadership.leave_out(peer)
        return self._is_majority(filter(self.is_quiesced_with, self.members.all_nodes))

    def _is_majority(self, others: Iterable[NodeId]) -> bool:
        votes = dict.fromkeys((self._node_id, *others), Vote.GRANTED)
        return tally(self.members, votes) is Tally.WON

    def quiesce_follower(self, leader: NodeId, term: int, commit_index: Index) -> bool:
        """Quiesce as a follower of ``leader``, which has committed everything through
        ``commit_index`` in ``term``.

        Returns:
            Whether it is quiesced. It is not unless it has these batches.
        """
        log = self._log
        agrees = (
            self.role is Role.FOLLOWER
            and not self.recovering
            and self.leader_id == leader
            and self.term == log.last_term == term
            and log.last_index >= commit_index
        )
        if agrees:
            self.quiesced = True
            self.commit_noticed(term, commit_index)
        return agrees

    def _is_unquiesced_by(self, message: Message) -> bool:
        """Whether ``message`` ends the quiescence. Every message does, except the requests and the
        positive responses of this term."""
        if isinstance(message, AppendResponse):
            return not message.success or message.term != self.term
        return not isinstance(message, AppendRequest) or message.term != self.term

    def unquiesce(self, now: float, last_contact_at: float | None = None) -> None:
        """Set the timers again. Does nothing if the member is active.

        ``last_contact_at`` is the last known contact with a follower's leader, by default ``now``.
        A new random election timeout runs from there, as if the leader itself had sent a message.
        """
        if not self.quiesced:
            return
        self.quiesced = self.replicates_quiesced = self.has_unfinished_work = False
        self.outbox.events.append(Unquiesced())
        if self.leadership is None:
            since = now if last_contact_at is None else min(last_contact_at, now)
            timeout_s = self._config.election_timeout_s
            self._promised_until = max(self._promised_until, since + timeout_s)
            # The promise to the leader also applies to this member's own vote.
            self._restart_election_timer(self._promised_until - timeout_s)
            return
        self._unquiesced_at = now
        self.leadership.resume(now)
