"""Segments from the point of view of a repair plan."""

from dataclasses import dataclass, replace

from quorumlog.log.inspection.damage import Flaw, Point
from quorumlog.log.inspection.examined import Examined, point_at
from quorumlog.log.inspection.survey import Run
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.segment import DATA_START
from quorumlog.types import Index, Offset


@dataclass(slots=True)
class Part:
    """A segment from the point of view of the plan.

    Attributes:
        runs: its valid batches.
        begin: what its first batch continues, or None.
        is_broken: it has to be rewritten, or cannot be used at all.
    """

    examined: Examined
    runs: list[Run]
    begin: Point | None
    is_broken: bool

    @property
    def is_usable(self) -> bool:
        """Whether it has valid batches, or never had any batches."""
        return bool(self.runs) or (not self.is_broken and self.begin is not None)

    @property
    def target(self) -> str:
        return self.examined.source.target

    def starts_at(self, before: Point | None) -> Point:
        """Where it begins, if it continues ``before``."""
        if self.begin is not None:
            return self.begin
        return before or self.runs[0].begin


def part_of(examined: Examined) -> Part:
    """The part for ``examined``."""
    is_foreign = any(each.flaw == Flaw.FOREIGN for each in examined.findings)
    is_keyless = examined.header is None and bool(examined.counts.encrypted)
    is_wiped = examined.header is None and examined.mark is None and not examined.runs
    is_lost = is_foreign or is_keyless or is_wiped
    # Rewriting moves the data to readable sectors.
    is_unreadable = any(each.flaw == Flaw.UNREADABLE for each in examined.findings)
    return Part(
        examined,
        [] if is_lost else examined.runs,
        examined.begin if examined.is_begin_known and not is_foreign else None,
        bool(examined.survey.holes) or is_lost or is_unreadable,
    )


def is_end_unknown(part: Part) -> bool:
    """Whether a damaged end may be torn or lost, because no mark says how far it was synced."""
    examined = part.examined
    return examined.mark is None and examined.torn_end > examined.end


def end_of(parts: list[Part]) -> Point | None:
    """The end of the log according to the last mark, or to its batches if they go further."""
    last = parts[-1]
    mark = last.examined.mark
    is_foreign = last.begin is None and not last.runs
    if mark is None or is_foreign or mark.byte_position < DATA_START:
        return None
    end = point_at(mark)
    if last.runs and last.runs[-1].after.index > end.index:
        return last.runs[-1].after
    return end


def mark_at(old: Mark | None, end: Point, start_offset: Offset) -> Mark:
    """The mark of a segment that ends at ``end``. The byte position is set when the segment is
    written."""
    last_index = Index(end.index - 1)
    base = old or Mark(last_index, 0, end.offset, end.term, end.timestamp_ms, Index(0), Offset(0))
    return replace(
        base,
        index=last_index,
        byte_position=0,
        next_offset=end.offset,
        term=end.term,
        timestamp_ms=end.timestamp_ms,
        commit_floor=Index(min(base.commit_floor, last_index)),
        start_offset=start_offset,
        is_closed=False,
    )
