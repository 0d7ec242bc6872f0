"""How a follower adds the batches of its leader to its log (Raft §5.3; figure 2, AppendEntries)."""

from bisect import bisect_left
from typing import Final

from quorumlog.errors import InvariantViolation
from quorumlog.log.format.batch import Batch, BatchHeader, Kind, gap_batch
from quorumlog.replication.core.log_port import RaftLog
from quorumlog.replication.core.members import Configurations, Members
from quorumlog.replication.core.messages import AppendRequest, AppendResponse
from quorumlog.replication.core.progress import find_conflict_by_term
from quorumlog.types import Index

_CONFIG: Final = Kind.CONFIG


def accept(
    log: RaftLog, configurations: Configurations, commit_index: Index, request: AppendRequest
) -> tuple[AppendResponse, Index | None]:
    """Check that ``request`` continues ``log``, and append the batches that are new.

    Only a conflicting batch truncates the log. The end of a request does not, because it may be an
    old request that arrives late.

    Returns:
        The response, and the index from which the log was truncated, or None.

    Raises:
        InvariantViolation: the leader has another batch in the place of a committed one.
        ProtocolError: a CONFIG batch contains no configuration. Nothing was changed.
    """
    if not _has_previous(log, request):
        return _refusal(log, commit_index, request), None
    truncated_from = _append_new(log, configurations, commit_index, request.batches)
    # The request says nothing about batches after its last one.
    response = AppendResponse(request.term, True, request.last_index, read_round=request.read_round)
    return response, truncated_from


def first_conflict(log: RaftLog, batches: tuple[Batch, ...]) -> Index | None:
    """The index from which :func:`accept` would truncate ``log`` for ``batches``, or None."""
    for batch in batches:
        index = _first_to_compare(log, batch.header)
        if index > log.last_index:
            break
        if index >= log.start_index and log.term_at(index) != batch.header.term:
            return index
    return None


def _has_previous(log: RaftLog, request: AppendRequest) -> bool:
    """Whether ``log`` has the batch that ``request`` continues."""
    prev_index, end = request.prev_index, log.end
    if prev_index > end.last_index:
        return False
    if prev_index == end.last_index and request.prev_term == end.last_term:
        return True
    # Everything before the start of the log was committed, so the logs agree there.
    return prev_index < log.start_index or log.term_at(prev_index) == request.prev_term


def _refusal(log: RaftLog, commit_index: Index, request: AppendRequest) -> AppendResponse:
    prev_index = request.prev_index
    if prev_index <= commit_index:
        raise _committed_conflict(prev_index, commit_index, request.prev_term)
    hint = find_conflict_by_term(log, prev_index, request.prev_term)
    return AppendResponse(
        request.term,
        False,
        rejected_index=prev_index,
        conflict_index=hint,
        conflict_term=log.term_at(hint),
        read_round=request.read_round,
    )


def _append_new(
    log: RaftLog,
    configurations: Configurations,
    commit_index: Index,
    batches: tuple[Batch, ...],
) -> Index | None:
    """Append the batches that ``log`` does not have. Returns the index from which it was truncated,
    or None."""
    if not batches:
        return None
    new, truncate_from = batches, None
    if batches[0].header.index <= log.end.last_index:
        new, truncate_from = _skip_known(log, commit_index, batches)
        if not new:
            return None
    changes = []
    for batch in new:
        if batch.header.kind is _CONFIG:
            changes.append((batch.header.index, Members.decode(batch.body)))
    if truncate_from is not None:
        log.truncate(truncate_from)
        configurations.truncate(truncate_from)
    if new[0].header.index <= log.end.last_index:
        new = (_rest_of_gap(log, new[0].header), *new[1:])
    log.append(new)
    for index, members in changes:
        configurations.append(index, members)
    return truncate_from


def _skip_known(
    log: RaftLog, commit_index: Index, batches: tuple[Batch, ...]
) -> tuple[tuple[Batch, ...], Index | None]:
    """The batches from the first one that ``log`` does not have, and the index from which it has
    others in their place, or None."""
    for number, batch in enumerate(batches):
        index = batch.header.index
        if batch.header.index_count > 1:
            index = _first_to_compare(log, batch.header)
        if index > log.last_index:
            return batches[number:], None
        if index >= log.start_index and log.term_at(index) != batch.header.term:
            if index <= commit_index:
                raise _committed_conflict(index, commit_index, batch.header.term)
            return batches[number:], index
    return (), None


def _first_to_compare(log: RaftLog, gap: BatchHeader) -> Index:
    """The first index of ``gap`` that ``log`` lacks or has with another term. If there is none, the
    last index of the gap.

    The log agrees with the leader's up to each batch that has the term of the gap (Log Matching).
    So these batches come first, and a binary search finds their end.
    """
    indexes = range(max(gap.index, log.start_index), min(gap.next_index, log.next_index))
    equal = bisect_left(indexes, True, key=lambda index: log.term_at(index) != gap.term)
    return Index(min(indexes.start + equal, gap.last_index))


def _rest_of_gap(log: RaftLog, gap: BatchHeader) -> Batch:
    """The part of ``gap`` after the end of ``log``. The leader cannot cut it, because it no longer
    knows the offsets of the batches that the gap replaces."""
    return gap_batch(
        log.next_index,
        gap.next_index - log.next_index,
        log.end_offset,
        gap.next_offset - log.end_offset,
        gap.term,
        gap.timestamp_ms,
    )


def _committed_conflict(index: Index, commit_index: Index, term: int) -> InvariantViolation:
    return InvariantViolation(
        f"batch {index} is committed here (through {commit_index}), but the leader has another "
        f"one, of term {term}, in its place"
    )
