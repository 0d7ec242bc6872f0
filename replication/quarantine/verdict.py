"""Decides which quarantined batches the committed log of their group confirms; pure.

A batch is *confirmed*, and may be deleted, if

- the committed log has it, or compaction has removed it there;
- retention has deleted it, and it is known to be a batch of that log;
- it has no data: it only began a term or changed the members;
- it was never committed. That is known only of a log that *shares the history* of the group
  (:mod:`.lineage`), and only once the replica has everything that it has ever acknowledged.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from quorumlog.log.format.batch import TRANSACTIONAL, BatchHeader, Kind
from quorumlog.log.inspection.damage import Point


@dataclass(frozen=True, slots=True)
class Committed:
    """What a replica has durably of the committed log of its group.

    Attributes:
        start: where its log begins.
        last_index, last_term: of the last such batch.
        headers: of some consecutive batches, which it has just read and checked.
        is_complete: it has everything that it has ever acknowledged.
    """

    start: Point
    last_index: int
    last_term: int
    headers: Sequence[BatchHeader]
    is_complete: bool

    def header_at(self, index: int) -> BatchHeader | None:
        """None: ``headers`` does not cover ``index``."""
        at = bisect_right(self.headers, index, key=lambda header: header.index) - 1
        return self.headers[at] if at >= 0 and index < self.headers[at].next_index else None

    def needs_header(self, index: int) -> bool:
        return self.start.index <= index <= self.last_index and self.header_at(index) is None


@dataclass(frozen=True, slots=True)
class Rules:
    """What is known of the log to which a quarantined batch belongs.

    Attributes:
        shares_history: all that it has committed, the group has committed too.
        shares_start: it has the batch before the start of the committed log.
        commit_floor: by its own account, it has committed the batches through this index.
        is_compacted: the group removes records from within its log. In other groups, a gap in the
            place of records means that they were lost.
        is_before_recovery: it is of an earlier generation. Any gap may then be a loss.
    """

    shares_history: bool
    shares_start: bool
    commit_floor: int
    is_compacted: bool
    is_before_recovery: bool = False


class Verdict(Enum):
    """The fate of a quarantined batch."""

    CONFIRMED = auto()
    KEEP = auto()
    """The group may lack it."""
    NO_DATA = auto()
    """It goes or stays with the batch before it."""
    WAIT = auto()
    """The replica has to catch up first."""


def can_judge(end: Point, committed: Committed, rules: Rules) -> bool:
    """Whether no batch of a log that ends at ``end`` has to wait."""
    if end.index - 1 <= committed.last_index:
        return True
    # Otherwise the replica will still get these batches, or a later leader's in their place.
    return committed.is_complete and (committed.last_term > end.term or not rules.shares_history)


def judge(header: BatchHeader, committed: Committed, rules: Rules) -> Verdict:
    """``committed`` must not need the header at the index of ``header``."""
    if header.kind not in (Kind.RECORDS, Kind.COMMAND):
        return Verdict.NO_DATA
    if header.index < committed.start.index:
        is_known = rules.shares_start or (
            rules.shares_history and header.term <= committed.start.term
        )
        if is_known:
            return Verdict.CONFIRMED
    elif (live := committed.header_at(header.index)) is not None and _covers(live, header):
        is_removable = rules.is_compacted or header.flags & TRANSACTIONAL
        is_removed = is_removable and not rules.is_before_recovery
        is_lost = live.kind is Kind.GAP and header.kind is Kind.RECORDS and not is_removed
        return Verdict.KEEP if is_lost else Verdict.CONFIRMED
    if not rules.shares_history or header.index <= rules.commit_floor:
        return Verdict.KEEP
    return Verdict.CONFIRMED if committed.is_complete else Verdict.WAIT


def _covers(live: BatchHeader, header: BatchHeader) -> bool:
    """The term is not enough: an outdated only voter may have led the same term again."""
    if live.term != header.term:
        return False
    if live.kind is Kind.GAP:
        has_offsets = (
            live.base_offset <= header.base_offset <= header.next_offset <= live.next_offset
        )
        return has_offsets and header.timestamp_ms <= live.timestamp_ms
    return (live.kind, live.base_offset, live.record_count, live.timestamp_ms) == (
        header.kind,
        header.base_offset,
        header.record_count,
        header.timestamp_ms,
    )
