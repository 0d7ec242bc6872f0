"""The messages between the members of a group (Raft figure 2; dissertation §3.10, §9.6).

A message does not contain its sender, because the transport knows it.
``quorumlog.replication.wire`` encodes them.
"""

from dataclasses import dataclass
from typing import Final

from quorumlog.log.format.batch import Batch
from quorumlog.replication.core.quorum import Vote
from quorumlog.types import Index, Term

_NO_INDEX: Final = Index(0)
_NO_TERM: Final = Term(0)


@dataclass(frozen=True, slots=True)
class VoteRequest:
    """RequestVote. If ``pre`` is set, it is a pre-vote, and ``term`` is the next term of the
    sender."""

    term: Term
    last_index: Index
    last_term: Term
    pre: bool = False
    force: bool = False
    """The leader ordered this election, so contact to that leader is no reason to refuse."""


@dataclass(frozen=True, slots=True)
class VoteResponse:
    """The answer to a request for a vote. ``term`` is that of the voter, or for a granted pre-vote
    that of the request."""

    term: Term
    granted: bool
    pre: bool = False
    weak: bool = False
    """The voter has lost batches, and cannot tell whether the candidate has them."""

    @property
    def vote(self) -> Vote:
        if not self.granted:
            return Vote.REFUSED
        return Vote.WEAK if self.weak else Vote.GRANTED


@dataclass(slots=True, unsafe_hash=True)
class AppendRequest:
    """AppendEntries. Without batches it is a heartbeat, or a probe for the point where the logs
    agree.

    ``batches`` follow ``prev_index`` without a gap. They are shared, and never modified. A member
    that accepts the request grants no vote for an election timeout
    (:mod:`~quorumlog.replication.core.reads`).
    """

    term: Term
    prev_index: Index
    prev_term: Term
    commit_index: Index
    batches: tuple[Batch, ...] = ()
    read_round: int = 0
    """The newest read round of the leader, from 1."""

    @property
    def last_index(self) -> Index:
        """The last index that the request covers. A GAP batch covers several."""
        return self.batches[-1].header.last_index if self.batches else self.prev_index


@dataclass(slots=True, unsafe_hash=True)
class AppendResponse:
    """Says what is durable at the sender. The acknowledgement of other batches waits for a flush.

    On success, the logs are equal and durable through ``match_index``. That is an index which the
    request covered, or one of a batch of this term. On failure, ``match_index`` is 0 and
    ``rejected_index`` is the ``prev_index`` that was refused. (``conflict_index``,
    ``conflict_term``) is then the newest batch of the follower that may also be in the leader's log
    (:func:`~quorumlog.replication.core.progress.find_conflict_by_term`).
    """

    term: Term
    success: bool
    match_index: Index = _NO_INDEX
    rejected_index: Index = _NO_INDEX
    conflict_index: Index = _NO_INDEX
    conflict_term: Term = _NO_TERM
    read_round: int = 0
    """The read round of the request; 0 in a response to a leader of an older term."""


@dataclass(frozen=True, slots=True)
class TimeoutNow:
    """The leader orders an immediate election, to transfer leadership to the receiver."""

    term: Term


Message = VoteRequest | VoteResponse | AppendRequest | AppendResponse | TimeoutNow
