"""Compaction of one log, one pass at a time."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Closed, DiskFull, InvalidArgument, StorageError
from quorumlog.log.cleaning.compaction_pass import CompactionContext, OnRemoved, Pass, Totals
from quorumlog.log.cleaning.compaction_plan import (
    Compaction,
    Order,
    Plan,
    PurgeOrder,
    is_carried_out,
    plan_now,
    plan_order,
    plan_pass,
)
from quorumlog.log.cleaning.key_map import PRODUCER_BYTES, NewestBatches
from quorumlog.log.cleaning.purge import PurgePass, is_ready
from quorumlog.log.cleaning.record_ages import SteadyClock
from quorumlog.log.cleaning.segment_rewrite import SegmentRewriter
from quorumlog.log.log import Log, SegmentInfo
from quorumlog.log.segments.disk_errors import is_full, is_interruption, shortage_of
from quorumlog.log.throttle import Stopped, StopSignal, Throttle
from quorumlog.log.writing.compacted_file import remove_attempts
from quorumlog.protocol.retention import Retention
from quorumlog.types import Offset

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_PRODUCERS_PART: Final = 8
"""Producers get this fraction of ``map_bytes``, as a divisor. Keys get the rest."""


@dataclass(frozen=True, slots=True)
class CompactionReport:
    """The result of a compaction pass of an embedded log: ``log.housekeep().compaction``.

    Attributes:
        is_complete: False: the pass was stopped. What it did so far counts.
        cleaned_to: after a complete pass, each key has one record before this offset. After
            a purge, no aborted batch is before it.
        totals: numbers of records, segments and bytes.
        moved_bytes: bytes that were read and written.
    """

    is_complete: bool
    cleaned_to: Offset
    totals: Totals
    moved_bytes: int


class Compactor:
    """Compacts one log. One thread at a time calls it. Other threads can use the log in the
    meantime."""

    def __init__(
        self,
        log: Log,
        disk: Disk,
        directory: str,
        segment_bytes: int,
        settings: Compaction,
        clock: Clock,
        stop: StopSignal,
        keys: "KeyRing | None" = None,
        on_removed: OnRemoved | None = None,
    ) -> None:
        """
        Args:
            log: the open log, in ``directory`` of ``disk``.
            segment_bytes: small segments are joined up to this size.
            settings: when passes run, and their limits.
            clock: the clock that also stamps the batches of the log.
            stop: a signal that ends a pass within one batch.
            keys: the key ring of the log. Rewritten segments are encrypted with the active key.
            on_removed: lets a key index forget the records that are removed.
        """
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._stop = stop
        self._keys = keys
        producer_bytes = settings.map_bytes // _PRODUCERS_PART
        self._key_bytes = settings.map_bytes - producer_bytes
        producers = NewestBatches(producer_bytes // PRODUCER_BYTES)
        key_id = "" if keys is None else keys.active
        # A clock that is set forward must not shorten the delay of tombstones.
        self._context = CompactionContext(
            log, SteadyClock(clock), settings, producers, key_id, on_removed
        )
        self._finished_to = Offset(0)
        self._full_at = Offset(0)
        self._was_full = False

    @property
    def settings(self) -> Compaction:
        return self._context.settings

    def has_carried_out(self, order: Order, segments: Sequence[SegmentInfo]) -> bool:
        """Whether ``order`` needs no further pass over ``segments``, which are those of the log."""
        return is_carried_out(segments, order, self._finished_to)

    def run(
        self,
        before_segment: Callable[[], object] = lambda: None,
        order: Order | PurgeOrder | None = None,
        retention: Retention | None = None,
    ) -> CompactionReport | None:
        """Run a pass if one is due: by ``order``, or without one by the settings. Otherwise return
        None. ``retention`` limits which segments are joined. A ``PurgeOrder`` is carried out by
        one complete pass, which is due when its segments are sealed and committed.

        The pass calls ``before_segment`` before it reads a segment. That function may delete
        segments, because a pass over a large log takes hours. If it raises, the pass ends.

        After any error the log still contains all the records that it has to keep, and the next
        pass continues.

        Raises:
            KeyMissing, WrongKey: the keys do not match a segment, which stays unchanged.
            Corrupt: a segment is damaged. It and all later segments stay unchanged.
            DiskFull: there is no space for the new version of a segment, which stays unchanged.
            StorageError: another error of the disk.
            CodecUnavailable: the library for the codec of a batch is not installed.
            LogFenced, Closed
        """
        with self._disk_errors():
            # The log already counts such a segment as clean, so no pass would come back to it.
            self._context.log.maintenance.finish_replacement()
            if isinstance(order, PurgeOrder):
                return self._purge(order, retention or Retention())
            segments = self._context.log.segments()
            plan = self._plan(segments, order)
            if plan is None:
                return None
            return self._run(plan, segments, before_segment, retention or Retention())

    def run_now(self, retention: Retention) -> None:
        """Run passes until all sealed segments are clean, also if none is due. Not for a replica.
        Raises as :meth:`run`, and Closed if it is stopped."""
        log, clock = self._context.log, self._context.clock
        with self._disk_errors():
            log.maintenance.finish_replacement()
            while True:
                segments = log.segments()
                plan = plan_now(segments, log.commit_floor, clock.wall_ms(), self._full_at)
                if plan is None:
                    return
                full_at = self._full_at
                report = self._run(plan, segments, lambda: None, retention)
                if not report.is_complete:
                    raise Closed("the log was closed during its compaction")
                if report.cleaned_to >= plan.goal and not self._was_full:
                    return
                if report.cleaned_to in (full_at, plan.goal):
                    # Truncations take no offset, so the next pass cannot begin among them.
                    raise InvalidArgument(
                        "the log has more consecutive truncations than one pass can handle: open "
                        "it with a larger map_bytes in its `Compaction`"
                    )

    @contextmanager
    def _disk_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if is_interruption(error):
                raise
            message = f"the compaction of {self._directory} failed"
            if is_full(error):
                raise DiskFull(
                    f"{message}, and the log is unchanged: {shortage_of(error)}"
                ) from error
            message = f"{message} ({error.strerror or error})"
            raise StorageError(f"{message}: check the disk") from error

    def _plan(self, segments: Sequence[SegmentInfo], order: Order | None) -> Plan | None:
        context = self._context
        if order is not None:
            floor = context.log.commit_floor
            return plan_order(segments, order, floor, self._finished_to, self._full_at)
        return plan_pass(
            segments,
            context.settings,
            context.clock.wall_ms(),
            context.log.commit_floor,
            self._finished_to,
            context.key_id,
            self._full_at,
        )

    def _purge(self, order: PurgeOrder, retention: Retention) -> CompactionReport | None:
        context = self._context
        segments = context.log.segments()
        concerned = [segments[number] for number in order.concerned(segments)]
        if not all(is_ready(info, context.log) for info in concerned):
            return None
        remove_attempts(self._disk, self._directory)
        throttle = Throttle(context.settings.bytes_s, context.clock, self._stop)
        rewriter = SegmentRewriter(context.log, self._disk, self._keys, context.clock, throttle)
        run = PurgePass(context.log, order, rewriter)
        is_complete = False
        with closing(rewriter), suppress(Stopped):
            run.purge(concerned)
            if order.max_copy_bytes is None:
                run.join(self._segment_bytes, retention)
            is_complete = not run.has_skipped
        purged_to = Offset(order.offsets.stop)
        return CompactionReport(is_complete, purged_to, run.totals, throttle.spent_bytes)

    def _run(
        self,
        plan: Plan,
        segments: Sequence[SegmentInfo],
        before_segment: Callable[[], object],
        retention: Retention,
    ) -> CompactionReport:
        context = self._context
        remove_attempts(self._disk, self._directory)
        throttle = Throttle(context.settings.bytes_s, context.clock, self._stop)
        rewriter = SegmentRewriter(context.log, self._disk, self._keys, context.clock, throttle)
        ready = segments[: plan.ready]
        run = Pass(context, plan, ready, self._key_bytes, rewriter, before_segment)
        is_complete = False
        try:
            run.clean()
            self._finished_to = run.cleaned_to
            self._was_full = run.is_map_full
            self._full_at = run.cleaned_to if run.cleaned_to < plan.goal else Offset(0)
            run.join(self._segment_bytes, retention)
            is_complete = True
        except Stopped:
            pass
        finally:
            rewriter.close()
        return CompactionReport(is_complete, run.cleaned_to, run.totals, throttle.spent_bytes)
