"""Examines the segments of one log, one after the other. Changes nothing."""

from bisect import bisect_left
from itertools import pairwise
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.errors import UnusableDirectory
from quorumlog.log.inspection.damage import Finding, Flaw, Point, Severity, Span
from quorumlog.log.inspection.examine import begin_of, examine
from quorumlog.log.inspection.examined import Examined, Progress, Task, missing_segment
from quorumlog.log.inspection.inventory import Inventory, SegmentFile, take_inventory
from quorumlog.log.inspection.log_ends import LogEnds
from quorumlog.log.inspection.log_report import LogReport, Verified
from quorumlog.log.inspection.owner_files import check_hard_state, check_snapshot
from quorumlog.log.opening.interrupted_operations import indexed_end
from quorumlog.log.ownership import HARD_STATE_NAME
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.paths import first_index_of, index_path_of
from quorumlog.types import Index, Offset

OPEN_ATTEMPTS: Final = 5
"""Apparent damage in a log that is being written is checked again up to this often."""


class LogWalk:
    """Reads a whole log. Use each object once."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        is_open: bool,
        ring: KeyRing | None,
        with_records: bool,
        progress: Progress,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._is_open = is_open
        self._ring = ring
        self._with_records = with_records
        self._progress = progress
        self._report = LogReport(directory, is_open)
        self._ends = LogEnds(disk, directory, is_open=is_open)
        self._before: Point | None = None
        self._returned_to = Index(0)
        """The batch for which a missing segment was last searched in earlier ones."""

    def run(self) -> Verified:
        verified = Verified(self._report, self._list())
        report = self._report
        report.is_replica = verified.inventory.is_replica
        report.add(verified.inventory.findings)
        attempts = 0
        cursor = 0
        while True:
            pending = self._pending(verified, cursor)
            if not pending:
                break
            examined = self._examine(verified, pending)
            if self._is_open and (examined is None or _is_suspect(examined)):
                # The files may have changed during the examination, so list them again.
                verified.inventory = self._list()
                if attempts < OPEN_ATTEMPTS:
                    attempts += 1
                    continue
            attempts = 0
            cursor = pending[0].first_index + 1
            if examined is None or self._is_inside(verified, examined):
                continue
            if examined.source.hidden and _is_suspect(examined):
                self._check_replaced(verified, examined.source, pending[1:])
            verified.segments.append(examined)
            self._pass(examined)
            if self._is_open:
                cursor = max(cursor, examined.after.index)
        self._sum_up(verified)
        return verified

    def _pending(self, verified: Verified, cursor: int) -> list[SegmentFile]:
        """The segments that still have to be examined.

        In an open log, the next segment may have been joined with earlier ones by compaction, or
        deleted. Then the segment that contains its first batch comes next.
        """
        pending = self._from(verified, cursor)
        before = self._before
        if not self._is_open or before is None or not pending:
            return pending
        if pending[0].first_index <= before.index or self._returned_to == before.index:
            return pending
        self._returned_to = before.index
        self._before = None
        verified.inventory = self._list()
        segments = verified.inventory.segments
        covering = [each for each in segments if each.first_index <= before.index]
        return [*covering[-1:], *self._from(verified, cursor)]

    def _from(self, verified: Verified, cursor: int) -> list[SegmentFile]:
        segments = verified.inventory.segments
        return segments[bisect_left(segments, cursor, key=_first_index) :][:3]

    def _is_inside(self, verified: Verified, examined: Examined) -> bool:
        """Whether the segment begins inside the one before. Adds a finding if so."""
        source, before = examined.source, self._before
        if self._is_open or before is None or before.index <= source.first_index:
            return False
        verified.overlapping.append(examined)
        found = "a segment that begins inside the segment before it"
        expected = f"a segment that begins with batch {before.index} or after it"
        self._report.add([Finding(Severity.DAMAGE, Flaw.FOREIGN, source.path, 0, expected, found)])
        return True

    def _check_replaced(
        self, verified: Verified, compacted: SegmentFile, behind: list[SegmentFile]
    ) -> None:
        """Check whether the segments from which a damaged compacted file was made are intact."""
        firsts = [(first_index_of(path.rpartition("/")[2]), path) for path in compacted.hidden]
        sources = [SegmentFile(first, path, path) for first, path in firsts if first is not None]
        before = self._before
        for source, following in pairwise([*sources, behind[0] if behind else None]):
            if source is None:
                return
            bound = None if following is None else begin_of(self._disk, following)
            task = Task(source, before, bound, following is None, ring=self._ring)
            try:
                examined = examine(self._disk, task, lambda size_bytes: None)
            except OSError:
                return
            if _is_suspect(examined) or source.first_index != examined.begin.index:
                return
            if before is not None and before.index != source.first_index:
                return
            before = examined.after
        if before is not None and before.index == compacted.next_index:
            verified.redundant.add(compacted.path)

    def _list(self) -> Inventory:
        try:
            return take_inventory(self._disk, self._directory, is_open=self._is_open)
        except OSError as error:
            raise UnusableDirectory(
                f"{self._directory} cannot be read: {error.strerror}"
            ) from error

    def _examine(self, verified: Verified, pending: list[SegmentFile]) -> Examined | None:
        source, *behind = pending
        task = Task(
            source,
            self._before,
            begin_of(self._disk, behind[0]) if behind else None,
            not behind,
            self._is_open,
            self._with_records,
            self._ring,
        )
        try:
            return examine(self._disk, task, self._progress)
        except OSError as error:
            if not self._is_open:
                finding = Finding(
                    Severity.DAMAGE,
                    Flaw.UNREADABLE,
                    source.path,
                    0,
                    "a segment",
                    f"an error: {error.strerror}",
                )
                self._report.add([finding])
                verified.unopened.append(f"{source.path} ({error.strerror or error})")
            return None

    def _pass(self, examined: Examined) -> None:
        """Add an examined segment to the report, and compare it with its neighbours."""
        report, source = self._report, examined.source
        before = self._before
        is_first = report.segments == 0
        if before is not None and before.index < source.first_index:
            begin = examined.begin if examined.is_begin_known else None
            report.add([missing_segment(source, before, begin)])
        report.add(examined.findings)
        report.segments += 1
        report.size_bytes += examined.size_bytes
        report.counts.add(examined.counts)
        if is_first:
            report.start_index, report.start_offset = source.first_index, examined.begin.offset
        report.next_index, report.end_offset = examined.after.index, examined.after.offset
        report.was_closed = examined.was_closed
        holes = examined.survey.holes
        is_end_known = (
            not holes or holes[-1].after is not None or examined.end > holes[-1].byte_position
        )
        is_foreign = any(each.flaw == Flaw.FOREIGN for each in examined.findings)
        self._before = examined.after if is_end_known and not is_foreign else None

    def _sum_up(self, verified: Verified) -> None:
        report = self._report
        if verified.segments:
            self._check_start(verified)
        if not verified.inventory.lost_end:
            report.add(self._ends.check_end(report.next_index))
        if not self._is_open:
            self._check_last_index(verified)
            self._check_compacted(verified)
        counts = report.counts
        if counts.unchecked:
            report.add(
                [
                    Finding(
                        Severity.NOTE,
                        Flaw.NOT_CHECKED,
                        self._directory,
                        0,
                        "bodies that can be decoded",
                        f"{counts.unchecked} batches of which only the stored checksums were "
                        f"checked: {'; '.join(sorted(counts.reasons))}",
                    )
                ]
            )
        if report.is_replica:
            attempts = OPEN_ATTEMPTS if self._is_open else 1
            path = f"{self._directory}/{HARD_STATE_NAME}"
            report.add(check_hard_state(self._disk, path, attempts))
        for path, index in verified.inventory.snapshots:
            findings = check_snapshot(self._disk, self._directory, path, index)
            # The process that has the log open removes old snapshots.
            if not self._is_open or self._disk.exists(path):
                report.add(findings)

    def _check_last_index(self, verified: Verified) -> None:
        """Report an intact last segment with fewer batches than its index, as an open does."""
        report = self._report
        if not verified.segments or any(it.severity == Severity.DAMAGE for it in report.findings):
            return
        last = verified.segments[-1].source
        indexed = indexed_end(self._disk, last.target, last.first_index) or 0
        if last.path != last.target or indexed < report.next_index:
            return
        verified.newer_index = index_path_of(last.target)
        # The index differs from the segment, but to rebuild it would hide the loss.
        verified.segments[-1].is_index_wrong = False
        report.findings[:] = [it for it in report.findings if it.file != verified.newer_index]
        finding = Finding(
            Severity.DAMAGE,
            Flaw.MISSING_END,
            last.target,
            0,
            f"batches up to {indexed}, according to its index",
            f"an older copy, which ends with batch {report.next_index - 1}",
            Span(report.next_index, indexed + 1),
        )
        report.add([finding])

    def _check_compacted(self, verified: Verified) -> None:
        """Compare the end of the log with the marks of compacted segments."""
        report = self._report
        for each in verified.segments:
            if each.mark is not None and each.mark.cleaned_to > report.end_offset:
                expected = f"a log that reaches offset {each.mark.cleaned_to}"
                found = f"one that ends at {report.end_offset}: a copy made during a compaction"
                report.add(
                    [
                        Finding(
                            Severity.DAMAGE,
                            Flaw.COMPACTED_BEYOND_END,
                            each.source.target,
                            0,
                            expected,
                            found,
                        )
                    ]
                )

    def _check_start(self, verified: Verified) -> None:
        """Compare the start of the log with its mark."""
        first, last = verified.segments[0], verified.segments[-1]
        if last.mark is not None and first.is_begin_known:
            self._report.start_offset = Offset(max(last.mark.start_offset, first.begin.offset))
        self._report.add(self._ends.check_start(first, last))


def _is_suspect(examined: Examined | None) -> bool:
    return examined is not None and any(
        each.severity != Severity.NOTE for each in examined.findings
    )


def _first_index(source: SegmentFile) -> int:
    return source.first_index
