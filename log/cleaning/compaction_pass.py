"""One pass of compaction: find the newest offset of each key, then remove older records.

:mod:`.compaction_plan` decides when a pass runs and how far, :mod:`.record_filter` which records
are removed, and :mod:`.segment_rewrite` writes the new segments. A segment without records to
remove is not rewritten. At the end, small segments are joined.

The memory of a pass is the key map, the batches of one read (about 1 MiB) and a write buffer of 1
MiB.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog.errors import Corrupt, InvalidBatch
from quorumlog.log.cleaning.compaction_plan import (
    NO_HORIZON,
    CleanState,
    Compaction,
    Horizon,
    Plan,
    clean_state_of,
    has_tombstones_before,
    is_delay_over,
    is_horizon_due,
)
from quorumlog.log.cleaning.key_map import KeyMap, NewestBatches
from quorumlog.log.cleaning.record_filter import FilteredBatch, FilterRules, filter_batch
from quorumlog.log.cleaning.segment_rewrite import SegmentRewriter, joinable_runs
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.log.format.records import iterate_keyed
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.log import Log
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_files import SegmentChanged
from quorumlog.log.writing.segment_maintenance import SegmentInfo
from quorumlog.protocol.retention import Retention
from quorumlog.types import Offset

_REPORT_BYTES: Final = 1024 * 1024

OnRemoved = Callable[[Sequence[tuple[Batch, Batch | None]]], None]
"""Gets batches that lose records, each with what remains of it, before the log changes."""


@dataclass(frozen=True, slots=True)
class CompactionContext:
    """What all passes of one log have in common."""

    log: Log
    clock: Clock
    settings: Compaction
    producers: NewestBatches
    """Kept between passes, because no pass reads the whole log before it decides."""
    key_id: str
    """Name of the key that segments have to be encrypted with, or empty."""
    on_removed: OnRemoved | None = None


@dataclass(slots=True)
class Totals:
    """The counts of a compaction pass so far: ``log.housekeep().compaction.totals``.

    Attributes:
        keys: number of keys in the map.
        records_dropped: records that were superseded or deleted, and tombstones after their delay.
        segments_rewritten: files that were written, including joined segments.
        freed_bytes: by how much the log became smaller.
    """

    keys: int = 0
    records_dropped: int = 0
    segments_rewritten: int = 0
    freed_bytes: int = 0

    def _count_rewrite(self, old: Sequence[SegmentInfo], size_bytes: int | None) -> None:
        """``size_bytes`` is that of the segment that has replaced ``old``. None: none has."""
        if size_bytes is not None:
            self.segments_rewritten += 1
            self.freed_bytes += sum(info.size_bytes for info in old) - size_bytes


@dataclass(slots=True)
class _Outcome:
    """The results of the record filter for one segment."""

    is_changed: bool = False
    is_clean: bool = True
    tombstones: int = 0
    dropped: int = 0

    def add(self, batch: Batch, filtered: FilteredBatch) -> None:
        self.is_changed |= filtered.batch is not batch and batch.header.kind != Kind.GAP
        self.is_clean &= filtered.is_clean
        self.tombstones += filtered.tombstones
        self.dropped += filtered.dropped


class Pass:
    """The state of one pass.

    Attributes:
        cleaned_to: after ``clean``, each key has one record before this offset.
        totals: the results so far.
    """

    def __init__(
        self,
        context: CompactionContext,
        plan: Plan,
        ready: Sequence[SegmentInfo],
        map_bytes: int,
        rewriter: SegmentRewriter,
        before_segment: Callable[[], object],
    ) -> None:
        """
        Args:
            context: the log and its settings.
            plan: the plan of this pass.
            ready: the segments that the pass may change.
            map_bytes: memory for the key map.
            rewriter: reads and writes segments of the same log.
            before_segment: called before a segment is read. It may delete segments.
        """
        self._context = context
        self._plan = plan
        self._ready = ready
        self._rewriter = rewriter
        self._before_segment = before_segment
        self._keeps_history = context.settings.keeps_history
        most_keys = plan.goal - plan.map_from
        if self._keeps_history:
            # Truncated keys need not have new records.
            most_keys += ready[-1].next_index - ready[0].first_index
        self._keys = KeyMap(map_bytes, most_keys)
        self.cleaned_to = plan.goal
        self.is_map_full = False
        self.totals = Totals()

    def clean(self) -> None:
        """Put the keys after the clean point into the map, then remove the records that they
        supersede.

        Segments that are deleted in the meantime are skipped. Everything before them is deleted
        too.

        Raises:
            Stopped: what was done so far counts.
            Corrupt: a segment is damaged. It and all later segments stay unchanged.
            OSError: from a write.
            StorageError, CodecUnavailable, LogFenced, Closed
        """
        for info in self._ready:
            # A truncation takes no offset, so it can be at the end of a segment that was read.
            if info.next_offset + self._keeps_history > self._plan.map_from:
                self._before_segment()
                with suppress(SegmentChanged):
                    if not self._map_keys(info):
                        break
        self.totals.keys = len(self._keys)
        for info in self._ready:
            if self._has_to_visit(info):
                self._before_segment()
                with suppress(SegmentChanged):
                    self._clean(info)

    def join(self, segment_bytes: int, limits: Retention) -> None:
        """Join small consecutive segments, as far as that does not delay their deletion by
        ``limits``. Errors as ``clean``."""
        # Repeated, because gaps that become neighbours are merged and the segments get smaller.
        while self._join_runs(segment_bytes, limits):
            pass

    def _map_keys(self, info: SegmentInfo) -> bool:
        """Add the keys of a segment to the map. Return False if the map is full or the goal is
        reached."""
        plan = self._plan
        for batch in self._rewriter.batches(info):
            header = batch.header
            if header.kind is Kind.COMMAND and self._keeps_history:
                if plan.order is not None and header.base_offset >= plan.goal:
                    # Other replicas may have this command in a later segment.
                    return False
                if header.base_offset >= plan.map_from and not self._map_truncation(batch):
                    return False
                continue
            if header.kind != Kind.RECORDS or header.next_offset <= plan.map_from:
                continue
            if plan.order is not None and plan.order.removes_as_aborted(header):
                continue
            try:
                for delta, key, is_tombstone, _ in iterate_keyed(header, batch.body):
                    offset = Offset(header.base_offset + delta)
                    if offset >= plan.goal:
                        return False
                    if key is None or offset < plan.map_from:
                        continue
                    if self._keeps_history and not is_tombstone:
                        continue
                    if not self._keys.put(key, offset):
                        self.cleaned_to, self.is_map_full = offset, True
                        return False
            except InvalidBatch as error:
                raise _damaged(info, header, error) from error
            if header.producer_id:
                self._context.producers.note(header.producer_id, header.index)
        return True

    def _map_truncation(self, batch: Batch) -> bool:
        """Add the key of a truncation to the map. Return False if the map is full."""
        truncation = truncation_of(batch.body)
        if truncation is None:
            return True
        key, offset = truncation
        if self._keys.put(key, max(offset, self._keys.newest(key))):
            return True
        self.cleaned_to, self.is_map_full = batch.header.base_offset, True
        return False

    def _has_to_visit(self, info: SegmentInfo) -> bool:
        # In a segment without records, base_offset equals next_offset. One that begins exactly at
        # cleaned_to still has to be visited.
        if info.base_offset >= self.cleaned_to and info.next_offset > self.cleaned_to:
            return False
        return (
            info.cleaned_to < self.cleaned_to
            or (self._plan.revisits and len(self._keys) > 0)
            or info.key_id != self._context.key_id
            or self._has_tombstones_to_remove(info)
        )

    def _has_tombstones_to_remove(self, info: SegmentInfo) -> bool:
        if self._plan.order is None:
            return is_horizon_due(info, self._context.settings, self._plan.now_ms)
        return has_tombstones_before(info, self._tombstones_before(info))

    def _tombstones_before(self, info: SegmentInfo) -> Offset:
        """The offset before which the tombstones of a segment are removed."""
        plan, since_ms = self._plan, info.horizon_ms
        if plan.order is not None:
            return min(plan.order.tombstones_before, plan.clean_point)
        if since_ms and is_delay_over(since_ms, self._context.settings, plan.now_ms):
            return min(info.horizon_offset, plan.clean_point)
        return Offset(0)

    def _clean(self, info: SegmentInfo) -> None:
        """Rewrite a segment if it has records to remove. Otherwise mark it as clean."""
        if (
            self._keeps_history
            and not self._keys
            and info.key_id == self._context.key_id
            and info.segment.mark is not None
            and info.base_offset >= self._context.log.start_offset
        ):
            # Nothing was deleted, so there is nothing to look for.
            self._set_cleaned(info, self._state_of(info, _Outcome()))
            return
        rules = self._rules_for(info)
        # If both slots of the mark are damaged, there is no mark to update.
        if info.key_id == self._context.key_id and info.segment.mark is not None:
            outcome = _Outcome()
            for batch in self._rewriter.batches(info):
                outcome.add(batch, self._filtered(info, batch, rules))
                if outcome.is_changed:
                    break
            else:
                self._set_cleaned(info, self._state_of(info, outcome))
                return
        outcome = _Outcome()
        filtered = self._filter_all(info, rules, outcome)
        size_bytes = self._rewriter.rewrite([info], filtered, lambda: self._state_of(info, outcome))
        self.totals._count_rewrite([info], size_bytes)
        self.totals.records_dropped += outcome.dropped

    def _rules_for(self, info: SegmentInfo) -> FilterRules:
        order, start_offset = self._plan.order, self._context.log.start_offset
        if order is not None and order.kept_from is not None:
            start_offset = min(start_offset, order.kept_from)
        return FilterRules(
            self._keys,
            self._context.producers,
            max(self.cleaned_to, info.cleaned_to),
            start_offset,
            self._tombstones_before(info),
            order,
            self._keeps_history,
        )

    def _filter_all(
        self, info: SegmentInfo, rules: FilterRules, outcome: _Outcome
    ) -> Iterator[tuple[BatchHeader, Batch | None]]:
        on_removed = self._context.on_removed
        changed: list[tuple[Batch, Batch | None]] = []
        read_bytes = 0
        for batch in self._rewriter.batches(info):
            filtered = self._filtered(info, batch, rules)
            outcome.add(batch, filtered)
            yield batch.header, filtered.batch
            if on_removed is None:
                continue
            if filtered.dropped:
                changed.append((batch, filtered.batch))
            # All batches count, because each one in the list keeps its whole read in memory.
            read_bytes += batch.size_bytes
            is_last = batch.header.next_index == info.next_index
            if changed and (is_last or read_bytes >= _REPORT_BYTES):
                on_removed(changed)
                changed, read_bytes = [], 0

    def _filtered(self, info: SegmentInfo, batch: Batch, rules: FilterRules) -> FilteredBatch:
        header = batch.header
        if header.kind == Kind.RECORDS and header.producer_id:
            self._context.producers.note(header.producer_id, header.index)
        try:
            return filter_batch(batch, rules)
        except InvalidBatch as error:
            raise _damaged(info, header, error) from error

    def _state_of(self, info: SegmentInfo, outcome: _Outcome) -> CleanState:
        """What the mark of a segment has to say after the segment was filtered."""
        cleaned_to = info.cleaned_to
        # A segment that was not clean up to the start of the map may contain keys that the map does
        # not have.
        if outcome.is_clean and max(cleaned_to, info.base_offset) >= self._plan.map_from:
            cleaned_to = max(cleaned_to, self.cleaned_to)
        if not outcome.tombstones:
            return CleanState(cleaned_to, NO_HORIZON)
        horizon = self._plan.horizon
        if horizon is None:
            # The present time, because the older records have only now been removed. Never 0, which
            # means that there are no tombstones.
            horizon = Horizon(self.cleaned_to, max(self._context.clock.wall_ms(), 1))
        return CleanState(cleaned_to, horizon)

    def _set_cleaned(self, info: SegmentInfo, state: CleanState) -> None:
        if state != clean_state_of(info):
            horizon = state.horizon
            self._context.log.maintenance.set_cleaned(
                info, state.cleaned_to, horizon.offset, horizon.since_ms
            )

    def _join_runs(self, segment_bytes: int, limits: Retention) -> bool:
        clean: list[SegmentInfo] = []
        for info in self._context.log.segments():
            if info.is_active or not info.cleaned_to:
                break
            clean.append(info)
        runs = joinable_runs(self._context.log, clean, segment_bytes, limits)
        for run in runs:
            self._before_segment()
            with suppress(SegmentChanged):
                self.totals._count_rewrite(run, self._rewriter.join(run))
        return bool(runs)


def _damaged(info: SegmentInfo, header: BatchHeader, error: InvalidBatch) -> Corrupt:
    return Corrupt(info.path, DATA_START, f"the records of batch {header.index}", str(error))
