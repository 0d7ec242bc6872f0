"""What a simulated group has to know about members that lose their logs."""

from collections.abc import Mapping, Sequence

from quorumlog.log.format.batch import Batch
from quorumlog.replication.core.quorum import Tally, Vote, tally
from quorumlog.types import Index, NodeId, Term
from sim.raft.member import RaftMember


class Recoveries:
    """Ends recoveries by the rule of ``catch_up/recovery.py``. It looks at the log of the leader
    instead of asking for its end."""

    def __init__(self, nodes: Mapping[NodeId, RaftMember]) -> None:
        self._nodes = nodes
        self._ends: dict[tuple[NodeId, int, Term], Index] = {}

    def is_complete(self, node: RaftMember) -> bool:
        """Whether the recovering ``node`` has its leader's log, as long as that was at the first
        call in this term and process."""
        core = node.core
        question = (node.node_id, node.incarnation, core.term)
        end = self._ends.get(question)
        if end is not None:
            return core.durable_index >= end and node.log.term_at(end) == core.term
        if core.leader_id is not None:
            leader = self._nodes[core.leader_id]
            if leader.alive and leader.core.leadership and leader.core.term == core.term:
                self._ends[question] = leader.log.last_index
        return False


def survives_without(
    node: RaftMember, nodes: Mapping[NodeId, RaftMember], committed: Sequence[Batch]
) -> bool:
    """Whether another intact voter has all committed batches on its disk."""
    return any(
        not committed or other.has_durably(committed[-1])
        for other in nodes.values()
        if other is not node and not other.recovering and other.node_id in other.core.members.voters
    )


def can_elect(nodes: Mapping[NodeId, RaftMember]) -> bool:
    """Whether an intact voter would get the votes that it needs, if all members answered.

    A group may rightly have none, even if all committed batches survive: a former end may name a
    batch that no log has any more, and no member can tell that it was not committed.
    """
    for candidate in nodes.values():
        members = candidate.core.members
        if not candidate.recovering and candidate.node_id in members.voting:
            votes = {voter: _vote_of(nodes[voter], candidate) for voter in members.voting}
            if tally(members, votes) is Tally.WON:
                return True
    return False


def _vote_of(voter: RaftMember, candidate: RaftMember) -> Vote:
    end = (candidate.log.last_term, candidate.log.last_index)
    is_up_to_date = end >= (voter.log.last_term, voter.log.last_index)
    if not voter.recovering:
        return Vote.GRANTED if is_up_to_date else Vote.REFUSED
    if is_up_to_date and voter.former_end is not None and end >= voter.former_end:
        return Vote.GRANTED
    has_committed = is_up_to_date or candidate.log.last_index >= voter.core.commit_index
    return Vote.WEAK if has_committed else Vote.REFUSED
