"""The purge of one log: gaps replace the batches of aborted transactions.

Unlike compaction, it looks only at headers. It reads only the segments that an aborted range
reaches into, and rewrites only those that have an aborted batch. The files do not say how far they
are purged: after a restart, the present order is carried out again, and finds nothing to remove.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, groupby

from quorumlog.log.cleaning.compaction_pass import Totals
from quorumlog.log.cleaning.compaction_plan import PurgeOrder, clean_state_of
from quorumlog.log.cleaning.record_filter import rest_of_aborted
from quorumlog.log.cleaning.segment_rewrite import SegmentRewriter, joinable_runs
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.log.log import Log, SegmentInfo
from quorumlog.log.segments.disk_errors import is_full
from quorumlog.log.segments.segment_files import SegmentChanged
from quorumlog.protocol.retention import Retention


class PurgePass:
    """Carries out one order. Its methods block, and raise as ``Pass.clean``.

    Attributes:
        totals: the results so far.
        has_skipped: a segment was too large for ``PurgeOrder.max_copy_bytes``.
    """

    def __init__(self, log: Log, order: PurgeOrder, rewriter: SegmentRewriter) -> None:
        self._log = log
        self._order = order
        self._rewriter = rewriter
        self.totals = Totals()
        self.has_skipped = False

    def purge(self, segments: Sequence[SegmentInfo]) -> None:
        """Remove the aborted batches from ``segments``, which are sealed and committed."""
        for info in segments:
            with suppress(SegmentChanged):  # retention has deleted it
                self._purge(info)

    def join(self, segment_bytes: int, limits: Retention) -> None:
        """Join the small segments that purges have left.

        Each purge may seal a segment early, so their number would grow with the number of aborts.
        """
        try:
            for run in self._runs(segment_bytes, limits):
                with suppress(SegmentChanged):
                    self.totals._count_rewrite(run, self._rewriter.join(run))
        except OSError as error:
            # The partition waits for the end of this pass, and the next one can join them.
            if not is_full(error):
                raise

    def _purge(self, info: SegmentInfo) -> None:
        headers = (batch.header for batch in self._rewriter.batches(info))
        if not any(map(self._order.removes_as_aborted, headers)):
            return
        if self._is_too_large(info):
            self.has_skipped = True
            return
        state = clean_state_of(info)
        size_bytes = self._rewriter.rewrite([info], self._remaining(info), lambda: state)
        self.totals._count_rewrite([info], size_bytes)

    def _is_too_large(self, info: SegmentInfo) -> bool:
        limit_bytes, removes = self._order.max_copy_bytes, self._order.removes_as_aborted
        if limit_bytes is None or info.size_bytes <= limit_bytes:
            return False
        sizes = (it.size_bytes for it in self._rewriter.batches(info) if not removes(it.header))
        return any(size_bytes > limit_bytes for size_bytes in accumulate(sizes))

    def _remaining(self, info: SegmentInfo) -> Iterator[tuple[BatchHeader, Batch | None]]:
        for batch in self._rewriter.batches(info):
            header = batch.header
            if self._order.removes_as_aborted(header):
                self.totals.records_dropped += header.record_count
                yield header, rest_of_aborted(header, self._order)
            else:
                yield header, None if header.kind == Kind.GAP else batch

    def _runs(self, segment_bytes: int, limits: Retention) -> Iterator[Sequence[SegmentInfo]]:
        for is_finished, segments in groupby(self._log.segments(), self._is_finished):
            if is_finished:
                yield from joinable_runs(self._log, list(segments), segment_bytes, limits)

    def _is_finished(self, info: SegmentInfo) -> bool:
        """Whether a purge has rewritten the segment, and no later one will. Compaction joins the
        segments that it has cleaned."""
        return (
            info.generation > 0
            and not info.cleaned_to
            and self._log.start_offset <= info.base_offset
            and info.next_offset <= self._order.offsets.stop
            and is_ready(info, self._log)
        )


def is_ready(info: SegmentInfo, log: Log) -> bool:
    """Whether the segment is sealed and committed, so that it can be rewritten."""
    return not info.is_active and info.next_index - 1 <= log.commit_floor
