"""Checks that a replica keeps its vote, its acknowledged data and its duties to clients."""

from collections.abc import Sequence

from quorumlog.log.format.batch import Batch
from quorumlog.log.log import Log
from quorumlog.replication.core.messages import VoteRequest
from quorumlog.replication.core.role import Role
from quorumlog.replication.replica import Replica
from quorumlog.server.control.placement.reassignment import has_caught_up
from quorumlog.types import NodeId
from sim.history import GroupHistory, Violation
from sim.holes import Holes


def check_vote_kept(node: NodeId, history: GroupHistory, replica: Replica) -> None:
    """Check that a reopened replica has the vote that it gave in its present term."""
    core = replica.core
    vote = history.votes.get((node, core.term))
    if vote is not None and core.vote != vote:
        raise Violation(
            f"{node} group {history.group} is reopened in term {core.term} with a vote for "
            f"{core.vote}, but it has voted for {vote}"
        )


def check_deposed(node: NodeId, replica: Replica) -> None:
    """Check that a deposed leader has failed all pending requests with OutcomeUnknown."""
    core = replica.core
    is_deposed = core.role is not Role.LEADER and not core.has_outputs
    if is_deposed and replica._proposals.pending_bytes:
        raise Violation(
            f"{node} group {replica.group} is a {core.role.value}, but has "
            f"{replica._proposals.pending_bytes} bytes of pending requests"
        )


def check_quiesced(node: NodeId, replica: Replica, holes: Holes) -> None:
    """Check that a quiesced member has nothing left to do for which it would need a timer."""
    core, log = replica.core, replica.log
    if not core.quiesced:
        return
    leadership = core.leadership
    if leadership is None:
        if core.recovering or core.leader_id is None or log.last_term != core.term:
            raise Violation(f"{node} group {replica.group} is quiesced, but follows no leader")
        # Its leader has announced a commit index, which is at least that of the term's no-op.
        if (
            core.commit_index < log.last_index
            and holes.term_at(log, core.commit_index) != core.term
        ):
            raise Violation(f"{node} group {replica.group} is quiesced without a commit index")
        return
    if core.has_unfinished_work:
        if replica not in replica._timers._watched:
            raise Violation(f"{node} group {replica.group} has work that its node does not watch")
        return
    if not core.commit_index == log.last_index == log.durable_index:
        raise Violation(
            f"{node} group {replica.group} is quiesced with batch {log.last_index}, but durable "
            f"only through {log.durable_index}, and committed through {core.commit_index}"
        )
    for peer in core.members.all_nodes:
        if core.is_quiesced_with(peer) and not has_caught_up(core, leadership, peer):
            raise Violation(
                f"{node} group {replica.group} is quiesced with {peer}, which has not caught up"
            )


def check_recovered(
    node: NodeId,
    history: GroupHistory,
    forgotten: Sequence[Batch],
    log: Log,
    holes: Holes,
    action: str,
) -> None:
    """Check that the committed batches of ``forgotten`` are durable in ``log``.

    Args:
        forgotten: the durable batches of the replica before it lost its log.
        action: what the replica does that requires these batches, for the error.
    """
    index = _last_committed(history, forgotten)
    # A log that has this batch also has all earlier ones (Log Matching).
    is_complete = index <= log.durable_index and (
        index < log.start_index
        or holes.term_at(log, index) == history.committed[index - 1].header.term
    )
    if not is_complete:
        raise Violation(
            f"{node} group {history.group} {action}, but is durable only through "
            f"{log.durable_index}: before it lost its log, it had acknowledged the committed "
            f"batch {index}"
        )


def check_full_vote(
    node: NodeId, history: GroupHistory, forgotten: Sequence[Batch], request: VoteRequest
) -> None:
    """Check that the candidate for which a recovering replica votes in full is as up to date as
    each committed batch of ``forgotten``."""
    index = _last_committed(history, forgotten)
    if index and (request.last_term, request.last_index) < (
        forgotten[index - 1].header.term,
        index,
    ):
        raise Violation(
            f"{node} group {history.group} votes in full for {request}: before it lost its log, "
            f"it had acknowledged the committed batch {index}"
        )


def _last_committed(history: GroupHistory, batches: Sequence[Batch]) -> int:
    index = min(len(batches), len(history.committed))
    while index and bytes(batches[index - 1].head) != bytes(history.committed[index - 1].head):
        index -= 1
    return index
