"""Performs the pending disk work of a log. One flush covers all work that was pending at its
start."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Lock
from typing import TypeVar

from quorumlog.errors import DiskFull, IncompleteLog, QuorumlogError
from quorumlog.log.config import FSYNC_ALWAYS, FSYNC_INTERVAL
from quorumlog.log.memory.pending import (
    AppendWork,
    Limits,
    RemakeWork,
    RollWork,
    TruncateWork,
    last_kept_by,
)
from quorumlog.log.memory.state import LogState
from quorumlog.log.segments.disk_errors import (
    IgnoredOSErrors,
    SyncFailed,
    is_full,
    is_interruption,
    shortage_of,
)
from quorumlog.log.segments.segment_files import SegmentFiles
from quorumlog.log.writing.presence import Presence
from quorumlog.log.writing.writer import SegmentWriter
from quorumlog.types import Index, Offset, Term

T = TypeVar("T")


@dataclass(slots=True, unsafe_hash=True)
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
        self._limits = Limits(state.commit_floor, state.start_offset)
        """As they were when the work was taken."""
        self._syncs_always = state.config.fsync == FSYNC_ALWAYS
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
        state = self._state
        with self._lock:
            with state.lock:
                state.check_usable()
                self._take_work()
            if state.clock.monotonic_s() >= self.presence.due_s:
                self._guarded(Presence.check, self.presence)
            self._guarded(self._perform, sync or self._syncs_always)
            with state.lock:
                state.layout.written(self._reach.last_index)
                return self._reach

    def check_open_segment(self) -> None:
        """See :meth:`quorumlog.log.log.Log.check_open_segment`."""
        with self._lock:
            self._state.check_usable()
            self._guarded(Presence.check, self.presence)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """No flush runs during the block. Raises LogFenced, Closed."""
        with self._lock:
            self._state.check_usable()
            yield

    def check_from_cache(self) -> bool:
        """See :meth:`quorumlog.log.log.Log.check_from_cache`."""
        if self._state.clock.monotonic_s() < self.presence.due_s:
            return True
        if self._lock.locked():
            return False
        with self._lock:
            return self.presence.check_from_cache()

    def abandon(self) -> None:
        """See :meth:`quorumlog.log.log.Log.abandon`."""
        with self._lock:
            with self._state.lock:
                if self._state.is_closed:
                    return
                self._state.mark_closed()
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
                self._state.mark_closed()
                self._take_work()
            try:
                if self._state.fence_reason is not None:
                    self._writer.abandon()
                else:
                    self._guarded(self._finish, self._limits)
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
                self._guarded(self._writer.sync_mark, limits)
            return self._writer.durable_start

    def store_mark(self) -> None:
        """Write the mark of the open segment again, durably. The caller has paused the flushes."""
        self._guarded(self._writer.sync_mark, self._limits_for_files())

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

    def _take_work(self) -> None:
        """Take all pending work, to perform it now. The caller holds the lock of the state."""
        state, layout = self._state, self._state.layout
        self._reach = Flushed(layout.last_index, layout.last_term)
        self._limits = Limits(state.commit_floor, state.start_offset)
        layout.take_work()

    def _finish(self, limits: Limits) -> None:
        try:
            self.presence.before_close()
            self._perform(sync=True)
        except BaseException:
            self._writer.abandon()
            raise
        self._writer.finish(limits, self._state.layout.segments[-1].index)

    def _perform(self, sync: bool) -> None:
        """Do the taken work. Then sync if ``sync`` or the interval requires it.

        On a full disk, the work that was done is synced too. It does not wait for space with the
        rest.
        """
        writer, taken = self._writer, self._state.layout.taken
        try:
            while taken:
                work = taken[0]
                if not isinstance(work, AppendWork):
                    self._change_files(work)
                # It is already done if an interruption ended the last flush right after it.
                elif work is not writer.done:
                    writer.append(work)
                del taken[0]
        except OSError as error:
            if is_full(error) and (sync or self._is_interval_over()):
                writer.sync(self._limits_for_files())
                self.sync_due_s = None
            raise
        if sync or self._is_interval_over():
            writer.sync(self._limits)
            self.sync_due_s = None
        if writer.durable_start != self._limits.start_offset:
            writer.sync_mark(self._limits)

    def _change_files(self, work: RollWork | TruncateWork | RemakeWork) -> None:
        """Do the work, unless an interrupted flush has done it, and let the readers follow."""
        if work is not self._writer.done:
            self.presence.check()  # a deleted file cannot be put back once it is closed
            self._writer.perform(work, self._limits_for_files())
        if isinstance(work, RollWork):
            self._release_index(work)
        elif isinstance(work, TruncateWork):
            for segment in (work.segment, *work.removed):
                self._files.forget(segment.path)
        else:
            self._files.forget(work.segment.path)

    def _limits_for_files(self) -> Limits:
        """The limits, without the batches that the rest of the taken work truncates.

        The owner may have committed the batches that replace them. With that floor in a mark, the
        truncated batches would count as committed after a crash.
        """
        limits, kept = self._limits, last_kept_by(self._state.layout.taken)
        if kept is None:
            return limits
        is_start_kept = limits.start_offset <= kept.next_offset
        return Limits(
            min(limits.commit_floor, kept.last_index),
            limits.start_offset if is_start_kept else self._writer.durable_start,
        )

    def _is_interval_over(self) -> bool:
        """Whether no write may wait for its sync any longer. The first one starts the interval."""
        config = self._state.config
        if self._writer.is_synced:
            return True
        if config.fsync != FSYNC_INTERVAL:
            return False
        now_s = self._state.clock.monotonic_s()
        if self.sync_due_s is None:
            self.sync_due_s = now_s + config.fsync_interval_s
        return now_s >= self.sync_due_s

    def _guarded(self, action: Callable[[T], None], argument: T) -> None:
        """Call ``action``. Convert errors of the disk to DiskFull, or fence the log.

        After an exception of a signal handler, the next flush continues the taken work. But if the
        exception interrupted the handling of a disk error, the contents of the disk are unknown,
        and the log is fenced.
        """
        outer = sys.exception()
        try:
            action(argument)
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
            raise self._state.fence_for_loss(error) from error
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
                self._state.layout.keep_terms(sealed, work.index)
                sealed.seal()
