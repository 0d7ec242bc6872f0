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


def tally(members: Members, votes: Mapping[NodeId, bool]) -> Tally:
    """Count ``votes`` (True: granted). Votes of members that are not voters are ignored."""
    results = [_count(members.voters, votes)]
    if members.outgoing:
        results.append(_count(members.outgoing, votes))
    for result in (Tally.LOST, Tally.PENDING):
        if result in results:
            return result
    return Tally.WON


def _count(voters: tuple[NodeId, ...], votes: Mapping[NodeId, bool]) -> Tally:
    needed = len(voters) // 2 + 1
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        granted += vote is True
        refused += vote is False
    if granted >= needed:
        return Tally.WON
    return Tally.LOST if refused > len(voters) - needed else Tally.PENDING
