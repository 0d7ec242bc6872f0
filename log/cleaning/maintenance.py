"""The periodic maintenance of a log: retention, then compaction."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, TypeVar

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.backoff import Backoff
from quorumlog.errors import Closed, InvariantViolation, LogFenced, QuorumlogError
from quorumlog.log.cleaning.compaction_plan import should_roll_to_compact
from quorumlog.log.cleaning.record_ages import RecordAges
from quorumlog.log.cleaning.retention import Reason, find_deletable
from quorumlog.log.log import Log
from quorumlog.log.writing.segment_maintenance import SegmentInfo
from quorumlog.protocol.retention import Retention
from quorumlog.types import Offset

if TYPE_CHECKING:
    from quorumlog.log.cleaning.compaction import CompactionReport, Compactor
    from quorumlog.log.cleaning.counting import BlockCache

_FIRST_PAUSE_S: Final = 60.0
_LONGEST_PAUSE_S: Final = 600.0
_DELETION_PAUSE_S: Final = 10.0
"""A compaction pass is interrupted for deletion at most this often."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class MaintenanceReport:
    """The result of ``log.housekeep``: what one run of retention and compaction has done.

    Attributes:
        start_offset: the start of the log now.
        segments_removed: number of deleted segment files.
        is_rolled: the active segment was sealed because of its age or size.
        compaction: the result of the compaction pass. None: there was none.
        errors: the errors of the steps that failed. No data is lost by them, and the next run tries
            again. A failed compaction pass is repeated after one to ten minutes, because it may
            have read much data. Until then, its error is in each report.
    """

    start_offset: Offset
    segments_removed: int
    is_rolled: bool
    compaction: "CompactionReport | None"
    errors: tuple[QuorumlogError, ...]


class MaintenanceTask:
    """Applies retention and compaction to one log. One thread calls ``run_once`` repeatedly."""

    def __init__(
        self,
        log: Log,
        retention: Retention,
        compactor: "Compactor | None",
        clock: Clock,
        flush: Callable[[], object] | None = None,
        restore_ms: int = 0,
    ) -> None:
        """
        Args:
            log: the open log.
            retention: the records to keep.
            compactor: the compactor of the same log. None: no compaction.
            clock: the clock that stamps the batches of the log.
            flush: flushes the log in the way of its owner. None: ``log.flush``.
            restore_ms: the age of records counts from this time at the earliest.
        """
        self._log = log
        self._retention = retention
        self._compactor = compactor
        self._clock = clock
        self._ages = RecordAges(clock, log.end_offset, log.last_timestamp_ms)
        self._restore_ms = restore_ms
        self._flush = flush or log.flush
        self._errors: list[QuorumlogError] = []
        self._is_rolled = False
        self._removed = 0
        self._delete_again_at_s = 0.0
        self._pass_error: QuorumlogError | None = None
        self._backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S)
        self._retry_at_s = 0.0

    def run_once(self) -> MaintenanceReport:
        """Delete old segments, then run the compaction pass if one is due. Blocks.

        If one step fails, the others still run, because deletion is what frees space on a full
        disk. Deletion also continues during a pass, which may take hours.

        Raises:
            LogFenced, Closed: no maintenance is possible any more.
            InvariantViolation
        """
        self._is_rolled, self._removed = False, 0
        self._delete()
        compaction, pass_error = None, None
        if self._compactor is not None:
            compaction, pass_error = self._compact(self._compactor)
        errors = self._errors if pass_error is None else [*self._errors, pass_error]
        return MaintenanceReport(
            self._log.start_offset, self._removed, self._is_rolled, compaction, tuple(errors)
        )

    def _delete(self) -> None:
        self._errors = []
        self._is_rolled |= bool(self._try(self._roll))
        self._try(self._advance_start)
        self._removed += self._try(self._log.remove_deleted) or 0
        self._delete_again_at_s = self._clock.monotonic_s() + _DELETION_PAUSE_S

    def _delete_if_due(self) -> None:
        if self._clock.monotonic_s() >= self._delete_again_at_s:
            self._delete()

    def _roll(self) -> bool:
        """Seal the active segment if its records have to be deleted or compacted soon."""
        if not self._retention.is_limited and self._compactor is None:
            return False
        active = self._log.maintenance.active()
        is_due = self._ages.should_roll(active, self._retention) or (
            self._compactor is not None
            and should_roll_to_compact(active, self._compactor.settings, self._clock.wall_ms())
        )
        if not is_due or not self._log.roll():
            return False
        self._flush()
        return True

    def _advance_start(self) -> None:
        if not self._retention.is_limited:
            return
        segments, damage = self._log.maintenance.segments_before_damage()
        committed = self._committed_offset(segments)
        age_s = self._retention.age_s or 0.0
        self._ages.observe(committed, age_s)
        is_older = self._ages.by_local_clock(age_s, self._restore_ms)
        find = partial(find_deletable, segments, self._retention, is_older, committed)
        expired = find()
        # A damaged log cannot be counted. Without compaction, its offsets are good enough.
        needs_count = damage is None or any(info.generation for info in segments)
        if Reason.RECORDS in expired.reasons and needs_count:
            expired = find(self._try(partial(self._start_of_newest, segments)) or -1)
        offset = expired.offset
        if offset > self._log.start_offset:
            self._log.advance_start(offset)
            # This may fail on a full disk. Deleted segments are removed nevertheless: a log without
            # its first segments begins at the next one, whatever its mark says.
            self._flush()
        if damage is not None:
            raise damage

    @cached_property
    def _counted(self) -> "BlockCache":
        from quorumlog.log.cleaning.counting import BlockCache

        return BlockCache()

    def _start_of_newest(self, segments: list[SegmentInfo]) -> Offset:
        """Where the records begin that the limit keeps. Offsets without a record do not count."""
        from quorumlog.log.cleaning.counting import newest_blocks, start_of_newest

        blocks = newest_blocks(self._log, segments, segments[-1].next_offset, self._counted)
        return start_of_newest(blocks, self._retention.records or 0)

    def _compact(
        self, compactor: "Compactor"
    ) -> tuple["CompactionReport | None", QuorumlogError | None]:
        """The report of the pass, if there was one, and the error of this pass or of the last
        one."""
        if self._pass_error is not None and self._clock.monotonic_s() < self._retry_at_s:
            return None, self._pass_error
        try:
            report = compactor.run(self._delete_if_due, retention=self._retention)
        except (LogFenced, Closed, InvariantViolation):
            raise
        except QuorumlogError as error:
            self._pass_error = error
            self._retry_at_s = self._clock.monotonic_s() + self._backoff.next_s()
            return None, error
        self._pass_error = None
        self._backoff.reset()
        return report, None

    def _committed_offset(self, segments: list[SegmentInfo]) -> Offset:
        """The end of the last segment that is completely committed."""
        floor = self._log.commit_floor
        committed = [info.next_offset for info in segments if info.next_index <= floor + 1]
        return max(committed, default=segments[0].base_offset)

    def _try(self, step: Callable[[], T]) -> T | None:
        try:
            return step()
        except (LogFenced, Closed, InvariantViolation):
            raise
        except QuorumlogError as error:
            self._errors.append(error)
            return None
