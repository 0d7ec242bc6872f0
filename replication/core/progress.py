"""The leader's view of one follower, and how much it may send to it (Raft §5.3; dissertation
§10.2.1).

While a follower is *streaming*, the leader assumes that requests arrive: it advances ``next_index``
as soon as a request is sent, until the window is full. A refusal shows that batches are missing.
Then the leader *probes* the follower with empty requests, one at a time, until it finds the point
where the logs agree. Every empty request contains ``next_index - 1``, so a heartbeat also detects
lost requests.

The search for that point needs few round trips (Raft §5.3, end). Terms never decrease along a log.
So if the leader has a batch with index p and term t, and the follower does not, then no batch of
the follower with a higher term and an index up to p can be in the leader's log. The follower skips
all of them, and names its newest batch with a term of at most t. The leader does the same in its
own log with the term in the response. Each round trip skips whole terms on both sides.
"""

from collections import deque
from dataclasses import dataclass

from quorumlog.errors import InvariantViolation
from quorumlog.replication.core.log_port import RaftLog
from quorumlog.types import Index, NodeId


class Progress:
    """The leader's view of one follower: how far their logs agree, and what is on its way to it."""

    __slots__ = (
        "_asked_at",
        "_ended_at",
        "_is_asked",
        "_last_index",
        "caught_up_at",
        "confirmed_at",
        "confirmed_round",
        "inflight",
        "inflight_bytes",
        "is_left_out",
        "last_contact_at",
        "match_index",
        "needs_state",
        "next_index",
        "notice_due",
        "probing",
        "sent_commit_index",
    )

    def __init__(self, next_index: Index, now: float, *, probing: bool) -> None:
        self.match_index = Index(0)
        """The follower's log is durable, and equal to the leader's, through here. Only
        :meth:`refused` lowers it."""
        self.next_index = next_index
        """The first batch to send next. It is above ``match_index``."""
        self.probing = probing
        self.last_contact_at = now
        """When the follower last responded in this term, seconds."""
        self.confirmed_round = 0
        """The newest read round that the follower has answered."""
        self.confirmed_at = float("-inf")
        """When that round was opened, seconds."""
        self.notice_due = probing
        """The follower gets a request now, even if there are no batches to send."""
        self.needs_state = False
        """It needs batches from before the start of the leader's log, so it needs the leader's
        state."""
        self.caught_up_at = float("-inf")
        """The follower has everything that was in the leader's log at this time, seconds."""
        self._last_index, self._ended_at = next_index - 1, now
        """The end of the leader's log at some time. When the follower has it, it has caught up to
        that time."""
        self.is_left_out = False
        """The group is quiesced without this follower, which gets nothing until that ends."""
        self._asked_at = float("-inf")
        """When a quiesced leader began to ask for an overdue response, seconds."""
        self._is_asked = False
        """It was asked for an overdue response to batches, and has not responded since."""
        self.sent_commit_index = 0
        self.inflight_bytes = 0
        self.inflight: deque[tuple[int, int]] = deque()
        """The last index and the size of each request that is not acknowledged."""

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Batches through ``last_index`` were sent."""
        if self.probing or last_index < self.next_index:
            raise InvariantViolation(
                f"batches through {last_index} were sent to a follower that "
                f"{'is probed at' if self.probing else 'needs'} {self.next_index}"
            )
        self.inflight.append((last_index, size_bytes))
        self.inflight_bytes += size_bytes
        self.next_index = Index(last_index + 1)

    def request_notice(self) -> None:
        self.notice_due = True

    def take_notice(self) -> bool:
        """Whether a notice was due. The caller sends it."""
        was_due, self.notice_due = self.notice_due, False
        return was_due

    def commit_sent(self, commit_index: Index) -> None:
        if commit_index < self.sent_commit_index:
            raise InvariantViolation(
                f"commit index {commit_index} was sent after {self.sent_commit_index}"
            )
        self.sent_commit_index = commit_index

    def note_contact(self, now: float) -> None:
        self.last_contact_at = now

    def responded(self, now: float) -> bool:
        """A response is being handled. Returns whether the leader had asked for it again."""
        self.last_contact_at = now
        was_asked, self._is_asked = self._is_asked, False
        return was_asked

    def confirm_round(self, number: int, opened_at: float) -> None:
        if number <= self.confirmed_round:
            raise InvariantViolation(f"read round {number} follows {self.confirmed_round}")
        self.confirmed_round = number
        self.confirmed_at = opened_at

    def acknowledged(self, match_index: Index, last_index: int, now: float) -> None:
        """The follower has acknowledged everything through ``match_index``. The leader's log ends
        with ``last_index`` now."""
        self.needs_state = False
        if self.probing and match_index >= self.next_index - 1:
            self.probing = False
        if match_index > self.match_index:
            self.match_index = match_index
            if match_index >= self.next_index:
                self.next_index = Index(match_index + 1)
            inflight = self.inflight
            while inflight and inflight[0][0] <= match_index:
                self.inflight_bytes -= inflight.popleft()[1]
        # Under load a follower never has the whole log, but it has what was there a short time ago.
        if self.match_index >= last_index:
            self.caught_up_at = now
        elif self.match_index < self._last_index:
            return
        elif self._ended_at > self.caught_up_at:
            self.caught_up_at = self._ended_at
        self._last_index, self._ended_at = last_index, now

    def is_refusal_stale(self, rejected_index: int) -> bool:
        """Whether a refusal is out of date, because the leader has sent or learnt more since.

        A member never refuses a request with ``prev_index`` 0. A refusal of 0 answers a request of
        an earlier term of this leader, and says nothing about the log.
        """
        if rejected_index == 0:
            return True
        if self.probing:
            return rejected_index != self.next_index - 1
        return not self.match_index <= rejected_index < self.next_index

    def refused(self, rejected_index: int, agreement: Index, start_index: Index) -> None:
        """The follower lacks batch ``rejected_index``. The logs may agree through ``agreement``,
        and the leader's starts at ``start_index``."""
        if self.probing and rejected_index == self.match_index:
            # The follower refuses the batch that it had acknowledged: it lost power, and its log
            # does not sync each batch. Committed batches stay committed.
            self.match_index = Index(0)
        self.probe(max(agreement, self.match_index) + 1)
        if rejected_index == start_index - 1:
            self.needs_state = True

    def probe(self, next_index: int) -> None:
        """Probe the follower at ``next_index - 1``. Requests in flight count as lost.

        If it was already probed there without success, because the leader's log starts later, the
        next heartbeat probes again.
        """
        if next_index <= self.match_index:
            raise InvariantViolation(
                f"a follower with {self.match_index} batches is probed at {next_index}"
            )
        if not self.probing or next_index != self.next_index:
            self.notice_due = True
        self.probing = True
        self.next_index = Index(next_index)
        self.inflight.clear()
        self.inflight_bytes = 0

    # -- while the group is quiesced -----------------------------------------------------------

    @property
    def waits_since(self) -> float:
        """From when a response that the follower owes counts as awaited."""
        return max(self.last_contact_at, self.caught_up_at)

    def note_caught_up(self, last_index: Index, now: float) -> None:
        """The leader's log still ends with ``last_index``."""
        if self.match_index == last_index and not self.is_left_out:
            self.caught_up_at = now

    def ask_again(self, now: float, timeout_s: float, *, for_batches: bool) -> bool:
        """Request an overdue response. After ``timeout_s`` of that, leave the follower out
        instead, and return False."""
        self._is_asked = for_batches
        if self._asked_at <= self.waits_since:
            self._asked_at = now
        if now - self._asked_at > timeout_s:
            self.leave_out()
            return False
        self.request_notice()
        return True

    def quiesce(self) -> None:
        """The request with the commit index may be lost, and no heartbeat repeats it any more."""
        self.sent_commit_index = 0

    def leave_out(self) -> None:
        self.is_left_out = True

    def resume(self, now: float) -> None:
        """The quiescence ends. Until now, the heartbeats of its node have spoken for a follower
        that was not left out."""
        if not self.is_left_out:
            self.last_contact_at = now
        self.is_left_out = False


def find_conflict_by_term(log: RaftLog, bound: int, term: int) -> Index:
    """The largest index <= ``bound`` whose batch has a term <= ``term``.

    ``bound`` may be after the end of the log. The result is at least ``start_index - 1``, because
    that batch was committed and is in the log of every later leader. Costs O(log n) calls of
    ``term_at``.
    """
    low = log.start_index - 1
    high = min(bound, log.last_index)
    if high <= low:
        return Index(low)
    if log.term_at(high) <= term:
        return Index(high)
    # Invariant: the term at low is small enough (or low is the minimum), the term at high is not.
    while high - low > 1:
        middle = (low + high) // 2
        if log.term_at(middle) <= term:
            low = middle
        else:
            high = middle
    return Index(low)


@dataclass(slots=True)
class Transfer:
    """A leadership transfer to ``target``. Proposals are refused until it ends."""

    target: NodeId
    deadline: float
    """When this leader gives up the transfer and continues to lead."""
    sent_in_round: int | None = None
    """The read round in which TimeoutNow was sent; None: it was not sent yet."""

    def order_sent(self, read_round: int) -> None:
        if self.sent_in_round is not None:
            raise InvariantViolation(f"{self.target} was sent TimeoutNow twice in one transfer")
        self.sent_in_round = read_round
