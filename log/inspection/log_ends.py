"""Compares the start and the end of a log with what its other files say. Changes nothing."""

from quorumlog._base.ports import Disk
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.inspection.examined import Examined
from quorumlog.log.lock_signature import names_a_replica
from quorumlog.log.opening.segment_list import LIST_NAME, load_list
from quorumlog.log.segments.paths import segment_name


class LogEnds:
    """Create it before the segments are read. What the list of segments says then is already in
    them, also if a process writes the log."""

    def __init__(self, disk: Disk, directory: str, *, is_open: bool) -> None:
        self._disk = disk
        self._directory = directory
        self._is_open = is_open
        self._listed = load_list(disk, directory)

    def check_start(self, first: Examined, last: Examined) -> list[Finding]:
        """A finding if the log begins after the start offset in its last mark."""
        if last.mark is None or not first.is_begin_known:
            return []
        said, found = last.mark.start_offset, first.begin.offset
        # Release 0.1 keeps no list, and syncs the mark only after it has removed the files.
        if said >= found or (self._is_open and not self._listed.is_kept):
            return []
        is_lost = last.was_closed or self._is_open or names_a_replica(self._disk, self._directory)
        return [
            Finding(
                Severity.DAMAGE if is_lost else Severity.REPAIRABLE,
                Flaw.MISSING_START,
                first.source.target,
                0,
                f"a segment with offset {said}, where the log starts",
                f"offset {found} as the first one",
                None,
                Span(said, found),
            )
        ]

    def check_end(self, next_index: int) -> list[Finding]:
        """A finding if the log ends before batches that were committed and durable."""
        durable_index = self._listed.durable_index
        if durable_index >= next_index and self._is_open:
            # The node may have replaced the whole replica in the meantime.
            durable_index = min(durable_index, load_list(self._disk, self._directory).durable_index)
        if durable_index < next_index:
            return []
        return [
            Finding(
                Severity.DAMAGE,
                Flaw.MISSING_END,
                f"{self._directory}/{segment_name(next_index)}",
                0,
                f"batches up to {durable_index}, according to {self._directory}/{LIST_NAME}",
                "the end of the log",
                Span(next_index, durable_index + 1),
            )
        ]
