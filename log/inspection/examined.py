"""The task and the result of the examination of a segment, as values."""

from collections.abc import Callable
from dataclasses import dataclass, field

from quorumlog.log.inspection.batch_check import Counts
from quorumlog.log.inspection.damage import ORIGIN, Finding, Flaw, Point, Severity, Span
from quorumlog.log.inspection.inventory import SegmentFile
from quorumlog.log.inspection.survey import Run, Survey
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.types import Index

Progress = Callable[[int], None]
"""Called with the number of bytes that were read since the last call."""


@dataclass(frozen=True, slots=True)
class Task:
    """The segment to examine, and what is known about its neighbours.

    Attributes:
        before: what the segment has to continue, or None.
        bound: what the next segment continues, or None.
        is_last: the segment is the end of the log.
        is_open: a process appends to the segment, so only the synced part counts.
        with_records: decode the bodies.
    """

    source: SegmentFile
    before: Point | None
    bound: Point | None
    is_last: bool
    is_open: bool = False
    with_records: bool = True
    ring: KeyRing | None = None


@dataclass(slots=True)
class Examined:
    """The result for a segment.

    Attributes:
        header, mark: None if there is no valid one.
        begin: what the first batch continues. Its offset is a guess unless ``is_begin_known``.
        survey: the batches that have to exist.
        tail: valid batches after those, which the mark does not cover.
        after: what a batch after the last one continues.
        end: the byte position after the last valid batch, where a torn tail begins.
        torn_end: the byte position after the torn tail. Equals ``end`` if there is none.
    """

    source: SegmentFile
    is_last: bool
    header: SegmentHeader | None = None
    mark: Mark | None = None
    damaged_slots: list[int] = field(default_factory=list)
    begin: Point = ORIGIN
    is_begin_known: bool = True
    survey: Survey = field(default_factory=Survey)
    tail: Run | None = None
    after: Point = ORIGIN
    end: int = DATA_START
    torn_end: int = DATA_START
    size_bytes: int = 0
    is_index_wrong: bool = False
    is_mark_wrong: bool = False
    counts: Counts = field(default_factory=Counts)
    findings: list[Finding] = field(default_factory=list)

    @property
    def runs(self) -> list[Run]:
        """All valid batches."""
        is_empty = self.tail is None or self.tail.end == self.tail.byte_position
        return self.survey.runs if is_empty or self.tail is None else [*self.survey.runs, self.tail]

    @property
    def was_closed(self) -> bool:
        """Whether the log was closed cleanly with this segment at its end."""
        mark = self.mark
        return mark is not None and mark.is_closed and mark.byte_position == self.size_bytes

    def note(
        self,
        severity: Severity,
        flaw: Flaw,
        byte_position: int,
        expected: str,
        found: str,
        indexes: Span | None = None,
        offsets: Span | None = None,
        file: str = "",
    ) -> None:
        self.findings.append(
            Finding(
                severity,
                flaw,
                file or self.source.path,
                byte_position,
                expected,
                found,
                indexes,
                offsets,
            )
        )


def point_at(mark: Mark) -> Point:
    """What a batch after the mark continues."""
    return Point(Index(mark.index + 1), mark.next_offset, mark.term, mark.timestamp_ms)


def missing_segment(source: SegmentFile, before: Point, begin: Point | None) -> Finding:
    """The gap between ``before`` and ``source``, which starts at ``begin`` if that is known."""
    return Finding(
        Severity.DAMAGE,
        Flaw.MISSING_SEGMENT,
        source.target,
        0,
        f"a segment before it that begins with batch {before.index}",
        "none",
        Span(before.index, source.first_index),
        Span(before.offset, None if begin is None else begin.offset),
    )
