"""Majorities of one or two configurations.

In a joint configuration, a majority of the new voters and one of the old voters are needed (Raft
§6). So any two majorities of adjacent configurations have a common member.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import TypeVar

from quorumlog.replication.core.members import Members
from quorumlog.types import Index, NodeId

Value = TypeVar("Value", Index, int, float)


class Vote(Enum):
    """A voter's answer to a candidate."""

    REFUSED = "refused"
    GRANTED = "granted"
    WEAK = "weak"
    """Granted by a voter that has lost batches, if the candidate is not known to be as up to date
    as its former log and its present one. It votes for no other candidate in the term, but cannot
    tell whether this one has all committed batches."""


class Tally(Enum):
    """The state of an election after the votes so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def agreed(members: Members, value_of: Callable[[NodeId], Value]) -> Value:
    """The largest value that every needed majority has reached. There is at least one voter."""
    value = sorted(map(value_of, members.voters))[(len(members.voters) - 1) // 2]
    if members.outgoing:
        value = min(value, agreed(Members(members.outgoing), value_of))
    return value


def tally(members: Members, votes: Mapping[NodeId, Vote]) -> Tally:
    """Count ``votes``. Votes of members that are not voters are ignored."""
    results = [_count(members.voters, votes)]
    if members.outgoing:
        results.append(_count(members.outgoing, votes))
    for result in (Tally.LOST, Tally.PENDING):
        if result in results:
            return result
    return Tally.WON


def _count(voters: tuple[NodeId, ...], votes: Mapping[NodeId, Vote]) -> Tally:
    cast = [votes.get(voter) for voter in voters]
    granted, weak = cast.count(Vote.GRANTED), cast.count(Vote.WEAK)
    if _elects(granted, weak, len(voters)):
        return Tally.WON
    return Tally.PENDING if _elects(granted + cast.count(None), weak, len(voters)) else Tally.LOST


def _elects(granted: int, weak: int, voter_count: int) -> bool:
    """A majority makes the leader unique. Half of the voters show that its log is complete, because
    they overlap every majority that has committed a batch (docs/design/raft.md)."""
    return 2 * (granted + weak) > voter_count and 2 * granted >= voter_count
