"""Performs the pending disk work of a log. One flush covers all work that was pending at its
start."""

import sys
from collections.abc import Callable
from threading import Lock

from quorumlog.errors import DiskFull, IncompleteLog, QuorumlogError
from quorumlog.log.config import FSYNC_ALWAYS, FSYNC_INTERVAL, FSYNC_NEVER
from quorumlog.log.format.batch import BatchHeader, Draft
from quorumlog.log.format.fast_dataclass import fast_dataclass
from quorumlog.log.memory.pending import (
    AppendWork,
    Limits,
    RemakeWork,
    RollWork,
    TruncateWork,
    last_kept_by,
)
from quorumlog.log.memory.state import LogState
from quorumlog.log.segments.disk_errors import SyncFailed, is_full, is_interruption, shortage_of
from quorumlog.log.segments.segment_files import SegmentFiles
from quorumlog.log.writing.presence import Presence
from quorumlog.log.writing.writer import SegmentWriter
from quorumlog.signal_handlers import IgnoredOSErrors
from quorumlog.types import Index, Offset, Term


@fast_dataclass(frozen=True, slots=True)
class Flushed:
    """The last batch that is as durable as the ``fsync`` setting promises."""

    last_index: Index
    last_term: Term


class Flusher:
    """The only writer of the files. All calls block, and only one runs at a time.

    If an exception of a signal handler (Ctrl-C) ends a flush, the next one continues its work.

    ``sync_due_s`` is the monotonic time at which an interval sync is due. None: no sync is due.
    """

    def __init__(
        self, state: LogState, writer: SegmentWriter, files: SegmentFiles, presence: Presence
    ) -> None:
        self.presence = presence
        self._state = state
        self._writer = writer
        self._files = files
        self._lock = Lock()
        self._reach = Flushed(state.layout.written_index, state.layout.last_term)
        self.sync_due_s: float | None = None

    def truncated(self, last_index: Index, last_term: Term) -> None:
        """The log was truncated after ``last_index``. A flush in progress must not report more.

        The caller holds the lock of the state.
        """
        if last_index < self._reach.last_index:
            self._reach = Flushed(last_index, last_term)

    def flush(self, *, sync: bool = False) -> Flushed:
        """See :meth:`quorumlog.log.log.Log.flush`. With ``sync``, fdatasync is called in any
        case."""
        with self._lock:
            with self._state.lock:
                self._state.check_usable()
                limits = self._take_work()
            if self._state.clock.monotonic_s() >= self.presence.due_s:
                self._guarded(self.presence.check)
            self._guarded(lambda: self._perform(limits, sync))
            with self._state.lock:
                self._state.layout.written(self._reach.last_index)
                return self._reach

    def write_through(self, draft: Draft) -> BatchHeader | None:
        """See :meth:`quorumlog.log.log.Log.write_through`."""
        state, writer = self._state, self._writer
        layout = state.layout
        with self._lock:
            now_s = state.clock.monotonic_s()
            if now_s >= self.presence.due_s:
                return None
            if state.config.fsync != FSYNC_NEVER and (
                self.sync_due_s is None or now_s >= self.sync_due_s
            ):
                return None
            with state.lock:
                state.check_usable()
                if writer.durable_start != state.start_offset:
                    return None
                work = layout.append_and_take(draft, state.clock.wall_ms())
            if work is None:
                return None
            self._guarded(lambda: writer.append(work))
            header = work.batches[0].header
            with state.lock:
                layout.written_alone(header.index)
                state.commit_floor = header.index
            return header

    def check_open_segment(self) -> None:
        """See :meth:`quorumlog.log.log.Log.check_open_segment`."""
        with self._lock:
            self._state.check_usable()
            self._guarded(self.presence.check)

    def abandon(self) -> None:
        """See :meth:`quorumlog.log.log.Log.abandon`."""
        with self._lock:
            with self._state.lock:
                if self._state.is_closed:
                    return
                self._state.is_closed = True
            try:
                self._writer.abandon()
            finally:
                self._files.close()

    def close(self) -> None:
        """See :meth:`quorumlog.log.log.Log.close`."""
        with self._lock:
            with self._state.lock:
                if self._state.is_closed:
                    return
                self._state.is_closed = True
                limits = self._take_work()
            try:
                if self._state.fence_reason is not None:
                    self._writer.abandon()
                else:
                    self._guarded(lambda: self._finish(limits))
            finally:
                self._files.close()

    def sync_start(self) -> Offset:
        """Make the start offset of the log durable, as far as batches are written, and return it.

        Needs no disk space, and does not wait for work that does.

        Raises:
            LogFenced, Closed
            DiskFull: only if the file system never writes in place.
        """
        with self._lock:
            with self._state.lock:
                self._state.check_usable()
                floor, start_offset = self._state.commit_floor, self._state.start_offset
                kept = self._state.layout.last_kept()
            if kept is not None:
                floor = min(floor, kept.last_index)
                start_offset = min(start_offset, kept.next_offset)
            limits = Limits(floor, min(start_offset, self._writer.next_offset))
            if self._writer.durable_start < limits.start_offset:
                self._guarded(lambda: self._writer.sync_mark(limits))
            return self._writer.durable_start

    def reserve_space(self) -> None:
        """See :meth:`quorumlog.log.writing.deferral.Deferral.reserve_space`."""
        state = self._state
        with self._lock:
            is_usable = not state.is_closed and state.fence_reason is None
            end = state.layout.segments[-1].end
            if is_usable and self._writer.has_little_space(end):
                # The flush that needs the space tries again, and reports the error.
                with IgnoredOSErrors():
                    self._writer.extend(end)

    @property
    def is_start_durable(self) -> bool:
        """Whether the start offset of the log is on disk."""
        return self._writer.durable_start == self._state.start_offset

    @property
    def is_space_short(self) -> bool:
        """See :attr:`quorumlog.log.log.Log.is_space_short`."""
        return self._writer.is_space_short

    @property
    def synced_index(self) -> Index:
        """All batches through this index are on stable storage."""
        return self._writer.synced_index

    def has_more_to_sync(self) -> bool:
        """Whether the next flush has to sync the start offset, or writes of earlier flushes, which
        may be many."""
        if self._writer.durable_start != self._state.start_offset:
            return True
        if self._writer.is_synced:
            return False
        due_s = self.sync_due_s
        is_due = due_s is not None and self._state.clock.monotonic_s() >= due_s
        return is_due or self._state.config.fsync == FSYNC_ALWAYS

    def _take_work(self) -> Limits:
        layout = self._state.layout
        self._reach = Flushed(Index(layout.next_index - 1), layout.last_term)
        layout.take_work()
        return Limits(self._state.commit_floor, self._state.start_offset)

    def _finish(self, limits: Limits) -> None:
        try:
            self.presence.before_close()
            self._perform(limits, sync=True)
        except BaseException:
            self._writer.abandon()
            raise
        self._writer.finish(limits, self._state.layout.segments[-1].index)

    def _perform(self, limits: Limits, sync: bool) -> None:
        """Do the taken work. Then sync if the ``fsync`` setting or ``sync`` requires it.

        On a full disk, the work that was done is synced too. It does not wait for space with the
        rest.
        """
        try:
            self._do(limits)
        except OSError as error:
            if is_full(error):
                self._sync_if_due(self._limits_for_files(limits), sync)
            raise
        self._sync_if_due(limits, sync)
        if self._writer.durable_start != limits.start_offset:
            self._writer.sync_mark(limits)

    def _do(self, limits: Limits) -> None:
        work = self._state.layout.taken
        for_files = self._limits_for_files(limits)
        while work:
            each = work[0]
            # It is already done if an interruption ended the last flush right after it.
            if each is not self._writer.done:
                if not isinstance(each, AppendWork):
                    self.presence.check()  # a deleted file cannot be put back once it is closed
                self._writer.perform(each, for_files)
            if isinstance(each, RollWork):
                self._release_index(each)
            elif isinstance(each, TruncateWork):
                for segment in (each.segment, *each.removed):
                    self._files.forget(segment.path)
            elif isinstance(each, RemakeWork):
                self._files.forget(each.segment.path)
            del work[0]
            if isinstance(each, TruncateWork):
                for_files = self._limits_for_files(limits)

    def _limits_for_files(self, limits: Limits) -> Limits:
        """``limits``, without the batches that the rest of the taken work truncates.

        The owner may have committed the batches that replace them. With that floor in a mark, the
        truncated batches would count as committed after a crash.
        """
        kept = last_kept_by(self._state.layout.taken)
        if kept is None:
            return limits
        is_start_kept = limits.start_offset <= kept.next_offset
        return Limits(
            min(limits.commit_floor, kept.last_index),
            limits.start_offset if is_start_kept else self._writer.durable_start,
        )

    def _sync_if_due(self, limits: Limits, sync: bool) -> None:
        if self._writer.is_synced:
            self.sync_due_s = None
        elif sync or self._is_sync_due():
            self._writer.sync(limits)
            self.sync_due_s = None

    def _is_sync_due(self) -> bool:
        config = self._state.config
        if config.fsync != FSYNC_INTERVAL:
            return config.fsync == FSYNC_ALWAYS
        now_s = self._state.clock.monotonic_s()
        if self.sync_due_s is None:
            self.sync_due_s = now_s + config.fsync_interval_s
        return now_s >= self.sync_due_s

    def _guarded(self, action: Callable[[], None]) -> None:
        """Run ``action``. Convert errors of the disk to DiskFull, or fence the log.

        After an exception of a signal handler, the next flush continues the taken work. But if the
        exception interrupted the handling of a disk error, the contents of the disk are unknown,
        and the log is fenced.
        """
        outer = sys.exception()
        try:
            action()
        except OSError as error:
            if is_interruption(error):
                self._fence_if_disk_failed(error, outer)
                raise
            if not is_full(error):
                raise self._state.fence(f"a write failed: {error}") from error
            with self._state.lock:
                self._state.layout.give_back(self._writer.next_index)
            # The appended batches stay in memory. A later flush writes them when there is space.
            raise DiskFull(f"{self._state.directory}: {shortage_of(error)}") from error
        except SyncFailed as error:
            raise self._state.fence(f"an fdatasync failed: {error}") from error
        except IncompleteLog as error:
            self._state.loss = error
            raise self._state.fence(error.damage) from error
        except QuorumlogError as error:
            self._state.fence(f"a flush was interrupted: {error!r}")
            raise
        except BaseException as error:
            self._fence_if_disk_failed(error, outer)
            raise

    def _fence_if_disk_failed(self, error: BaseException, outer: BaseException | None) -> None:
        """Fence the log if ``error`` was raised while a disk error was handled. ``outer`` existed
        before."""
        before = error.__context__
        while before is not None and before is not outer:
            if isinstance(before, SyncFailed | OSError) and not (
                isinstance(before, OSError) and is_interruption(before)
            ):
                self._state.fence(f"a flush was interrupted after an error: {before!r}")
                return
            before = before.__context__

    def _release_index(self, work: RollWork) -> None:
        """From now on, the index of the sealed segment is loaded from its file when it is
        needed."""
        with self._state.lock:
            sealed = work.sealed
            if sealed.index is work.index and sealed is not self._state.layout.segments[-1]:
                sealed.index = None
                sealed.is_sealed = True
