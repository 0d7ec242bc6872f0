"""Recognises a replica whose files were put back from a time when it was the only voter.

Such a replica elects itself and commits batches alone, in the place of those that its group has
committed since. Raft cannot reconcile the two logs. So the other replicas ignore it, and it gives
up its log as soon as their leader reaches it.

Each rule needs two logs that contradict each other, or a leader beside an only voter. No message
of a correct group shows either, however late it is.
"""

from quorumlog.errors import LogFenced
from quorumlog.replication.core.log_port import RaftLog
from quorumlog.replication.core.messages import AppendRequest
from quorumlog.replication.core.raft import RaftCore, Role
from quorumlog.types import NodeId


class OutdatedReplica(LogFenced):
    """The reason for which such a replica is fenced. Its state machine has applied batches that the
    group never had, so it cannot continue in this process."""

    def __init__(self, sender: NodeId) -> None:
        super().__init__(
            f"its files are an older copy, from when it was the only voter, and {sender} leads the "
            "group now. They are quarantined, with all that was written to them since the start. "
            "Restart the node, which then copies the log from the others"
        )


def is_outdated(core: RaftCore, log: RaftLog, sender: NodeId, request: AppendRequest) -> bool:
    """Whether this replica takes itself for the only voter, and ``request`` disproves that."""
    if not core.is_only_voter:
        return False
    if core.role is not Role.LEADER:
        # Any message with a newer term ends its leadership. The logs may not show the conflict
        # then, because it can have led the same term twice.
        has_led_last = core.led_term == log.last_term
        is_elected_without_it = request.term > core.term or (
            request.term == core.term and core.vote != sender
        )
        return (has_led_last and is_elected_without_it) or _contradicts(core, log, request)
    # No other member wins a term, or commits a batch, without the only voter.
    index = request.commit_index
    return (
        request.term >= core.term
        or index > log.last_index
        or (index >= log.start_index and log.term_at(index) > request.term)
    )


def cannot_continue(core: RaftCore, log: RaftLog, request: AppendRequest) -> bool:
    """Whether this replica has failed to append the batches of ``request`` because it is outdated.

    After a restart it no longer knows which term it has led. If it has led that term twice, the
    terms of both logs match, and only the offset or the time of the next batch shows the conflict.
    """
    if not core.is_only_voter:
        return False
    for batch in request.batches:
        header = batch.header
        if header.index <= log.next_index < header.next_index:
            # A gap of the leader's compaction may begin before the end of this log.
            is_misplaced = header.index == log.next_index and header.base_offset != log.end_offset
            return is_misplaced or header.timestamp_ms < log.last_timestamp_ms
    return False


def is_from_outdated(core: RaftCore, log: RaftLog, sender: NodeId, request: AppendRequest) -> bool:
    """Whether ``sender`` has committed other batches than this replica."""
    if request.term < core.term:
        return False  # the core refuses it
    if core.members.voting == (sender,):
        return False  # no other leader can come, so the core has to report the contradiction
    has_other_leader = request.term == core.term and core.leader_id not in (None, sender)
    if has_other_leader and request.prev_index < min(core.commit_index, request.commit_index):
        return True
    return _contradicts(core, log, request)


def _contradicts(core: RaftCore, log: RaftLog, request: AppendRequest) -> bool:
    """Whether ``request`` has another term at an index that both sides have committed."""
    committed = min(core.commit_index, request.commit_index)
    named = [(request.prev_index, request.prev_term)]
    named += [(each.header.index, each.header.term) for each in request.batches]
    before = log.start_index - 1
    return any(
        # Terms never decrease along a log.
        log.term_at(index) != term if index > before else term > log.term_at(before)
        for index, term in named
        if index <= committed
    )
