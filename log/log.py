"""The log: an ordered sequence of batches on disk, with the newest ones in memory."""

from _thread import LockType
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Corrupt, IncompleteLog, InvariantViolation
from quorumlog.log.config import FSYNC_ALWAYS, LogConfig
from quorumlog.log.filtering.indexer import Indexer
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Batch, BatchHeader, Kind
from quorumlog.log.memory.layout import Layout
from quorumlog.log.memory.state import LogState
from quorumlog.log.memory.tail_budget import TailBudget
from quorumlog.log.opening.recovery import RecoveryReport, recover
from quorumlog.log.reading.readable import ReadableLog
from quorumlog.log.reading.reader import Fetched
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.index_files import IndexDamaged
from quorumlog.log.segments.segment_files import SegmentFiles
from quorumlog.log.segments.sparse_index import SparseIndex
from quorumlog.log.writing.deferral import Deferral
from quorumlog.log.writing.flusher import Flushed, Flusher
from quorumlog.log.writing.presence import Presence
from quorumlog.log.writing.segment_list_updater import SegmentListUpdater
from quorumlog.log.writing.segment_maintenance import SegmentInfo, SegmentMaintenance
from quorumlog.log.writing.writer import SegmentWriter

if TYPE_CHECKING:
    from quorumlog.log.holes.patcher import Patcher

__all__ = ["Fetched", "Flushed", "Log", "LogConfig", "RecoveryReport", "SegmentInfo"]

_SMALL_FLUSH_BYTES: Final = 32 * 1024
"""The limit of a write that is small enough for a flush in the event loop."""


class _Cut(NamedTuple):
    """The arguments of ``Layout.truncate`` for a truncation from ``from_index`` on."""

    from_index: int
    before: BatchHeader
    byte_position: int
    sparse: SparseIndex


class Log(ReadableLog):
    """One log directory, open for reading and writing.

    - **The owner** calls ``append``, ``truncate`` and ``advance_commit_floor`` from one thread at a
      time. They change the logical state in memory and return at once.
    - **Disk work** happens in ``flush`` and ``close``, which block. They may run on another thread
      at the same time.
    - **Readers** may use any thread. A thread other than the owner may read only batches that are
      never truncated: those below the commit floor, or all if the owner does not truncate.

    No lock is held during disk work.

    After a failed fdatasync, a write error other than a full disk, or the loss of the open segment,
    the log is *fenced*. Then all calls raise LogFenced, except the properties, ``term_at`` for
    batches in memory, and ``close``.

    The directory is not locked here. The owner of several logs locks the directory above them.
    """

    def __init__(
        self,
        state: LogState,
        files: SegmentFiles,
        writer: SegmentWriter,
        flusher: Flusher,
        deferral: Deferral,
        maintenance: SegmentMaintenance,
        recovery: RecoveryReport,
        list_updater: SegmentListUpdater | None,
        tail_budget: TailBudget | None,
        damage_at_open: Corrupt | None = None,
    ) -> None:
        """Use :meth:`open`. ``recovery`` is its report.

        A journal uses ``deferral``, and compaction ``maintenance``. ``list_updater`` writes the
        list of segments.
        """
        super().__init__(state, files)
        self.recovery = recovery
        self.damage_at_open = damage_at_open
        self.config = state.config
        self._writer = writer
        self._flusher = flusher
        self.deferral = deferral
        self.maintenance = maintenance
        self._list_updater = list_updater
        self._tail_budget = tail_budget
        self._indexer = Indexer(state)
        self._prepared_cut: _Cut | None = None

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        config: LogConfig,
        clock: Clock,
        *,
        is_complete: bool = False,
        tail_budget: TailBudget | None = None,
        index_damaged: IndexDamaged | None = None,
    ) -> Self:
        """Open the log in ``directory``. Create it if it does not exist.

        Blocks. After a clean stop, a large log needs as few reads as a small one, except for the
        list of file names. After a crash, the last segment is read too. All batches of the opened
        log are durable. Corruption of older segments is found when they are read.

        With ``is_complete``, a log with missing or outdated files is refused, and a list of
        segments is kept next to them (:mod:`quorumlog.log.opening.segment_list`). Use it for the
        only copy of a log and for voting replicas. Without it, missing files are found when they
        are read.

        ``tail_budget`` limits the written batches that this log and others keep in memory together.

        With ``index_damaged``, the log also opens if batches of its last segment are damaged, as
        long as it knows its end. ``damage_at_open`` then has the first of them.

        Raises:
            Corrupt: data that may have been acknowledged is damaged. Nothing was changed.
            IncompleteLog: only with ``is_complete``.
            UnusableDirectory: the directory cannot be created, read or written.
            KeyMissing, WrongKey: ``config.keys`` does not match the last segment. For older
                segments this is found when they are read.
            OSError: another error of the disk.
        """
        files = SegmentFiles(
            disk, config.max_open_segments, config.index_interval_bytes, config.keys, index_damaged
        )
        try:
            found = recover(disk, directory, config, clock, files, is_complete=is_complete)
        except BaseException:
            files.close()
            raise
        layout = Layout(directory, config, found.segments, found.last)
        state = LogState(directory, config, clock, layout, found.commit_floor, found.start_offset)
        writer = SegmentWriter(disk, found, config)
        flusher = Flusher(state, writer, files, Presence(disk, state, writer, files))
        maintenance = SegmentMaintenance(
            disk, state, files, flusher.sync_start if is_complete else None
        )
        updater = (
            SegmentListUpdater(disk, state, maintenance, writer, found.entries)
            if is_complete
            else None
        )
        deferral = Deferral(state, writer, flusher)
        return cls(
            state,
            files,
            writer,
            flusher,
            deferral,
            maintenance,
            found.report,
            updater,
            tail_budget,
            found.damage,
        )

    def as_read(self, batches: list[Batch]) -> list[Batch]:
        """What the methods for reading make of these stored batches. Compaction calls this, because
        it reads the files itself. Only the storage of an embedded log changes batches."""
        return batches

    def scan_encoded(
        self, start: int, end: int, wanted: ReadFilter, max_bytes: int
    ) -> tuple[bytes, int]:
        """As ``scan``, with the batches encoded as in a ``fetch``."""
        matches, next_offset = self.scanner.next_matches(start, end, wanted, max_bytes)
        return matches.encoded(), next_offset

    @property
    def lock(self) -> LockType:
        """Reads and appends hold it briefly. Callers may only ask whether it is locked."""
        return self._state.lock

    # Batches that wait for the disk.

    @property
    def unflushed_bytes(self) -> int:
        """Size of the batches that are neither written to a file nor in a journal."""
        with self._state.lock:
            return self._layout.volatile_bytes

    @property
    def unflushed_kinds(self) -> set[Kind]:
        """The kinds of these batches. Reads each of them. Used when the disk is full."""
        with self._state.lock:
            return self._layout.volatile_kinds()

    @property
    def dirty(self) -> bool:
        """Whether ``flush`` has work to do now. The write of deferred batches can wait."""
        layout = self._layout
        if self._writer.durable_start != self._state.start_offset:
            return True
        if layout.only_append is not None:
            return layout.journaled_index != layout.last_index
        if layout.pending or layout.taken:
            return True
        due_s = self._flusher.sync_due_s
        return (
            # The disk became full after the batches were written, and that flush did not report
            # them.
            layout.written_index < layout.last_index
            or (due_s is not None and self._state.clock.monotonic_s() >= due_s)
        )

    def watch_space(self, on_short: Callable[[], None]) -> None:
        """Call ``on_short`` when the log cannot reserve as much disk space as it wants. The thread
        that writes calls it."""
        self._writer.watch_space(on_short)

    @property
    def is_partly_flushed(self) -> bool:
        """Whether batches after ``durable_index`` are on stable storage, because the disk became
        full during the flush that wrote them."""
        return self._writer.synced_index > self._layout.durable_index

    @property
    def small_flush_batches(self) -> int:
        """The number of batches that ``flush`` has to write, if they have at most 32 KiB together
        and it has nothing else to do or to sync. Otherwise, or if all are deferred, 0."""
        state, layout, writer = self._state, self._layout, self._writer
        work = layout.only_append
        if (
            work is None
            or layout.journaled_index == layout.last_index
            or work.segment.end - work.byte_position > _SMALL_FLUSH_BYTES
            or writer.durable_start != state.start_offset
        ):
            return 0
        indexer = self._indexer
        if work.segment.end >= indexer.due_byte_position and indexer.may_read(work.batches[-1]):
            return 0
        if not writer.is_synced:
            # A sync would cover the writes of earlier flushes, which may be many.
            due_s = self._flusher.sync_due_s
            is_due = due_s is not None and state.clock.monotonic_s() >= due_s
            if is_due or state.config.fsync == FSYNC_ALWAYS:
                return 0
        return len(work.batches)

    @property
    def has_only_appends(self) -> bool:
        """Whether ``flush`` has batches to write, and no file to create or to truncate."""
        return self._layout.only_append is not None

    @property
    def sync_due_s(self) -> float | None:
        """The monotonic time at which ``flush`` has to be called for an interval sync, or None."""
        return self._flusher.sync_due_s

    # The logical state, in memory only.

    def append(self, batches: Sequence[Batch]) -> None:
        """Append ``batches``. They are durable when a later ``flush`` returns.

        Their buffers are kept and must not change.

        Raises:
            InvariantViolation: a batch does not continue the log: index and base offset have no
                gaps, and term and timestamp never decrease. Nothing was changed.
            LogFenced, Closed
        """
        state, budget = self._state, self._tail_budget
        with state.lock:
            state.check_usable()
            size_bytes = self._layout.append(batches, state.clock)
        if budget is not None:
            budget.appended(state, len(batches), size_bytes)

    def truncate(self, from_index: int) -> None:
        """Remove the batches from ``from_index`` on. Durable when a later ``flush`` returns.

        After the end of the log it does nothing. Reads headers from disk if the batches are not in
        memory, unless ``prepare_truncation`` has done so.

        Raises:
            InvariantViolation: ``from_index`` is not above the commit floor, or before the log.
            LogFenced, Closed, Corrupt
        """
        self._state.check_usable()
        if from_index >= self.next_index:
            return
        if from_index <= self.commit_floor or from_index < self.start_index:
            raise InvariantViolation(
                f"{self._state.directory}: the log cannot be truncated from {from_index}: "
                f"everything through {self.commit_floor} is committed and the log starts at "
                f"{self.start_index}"
            )
        _, before, byte_position, index = self._cut_at(from_index)
        self._prepared_cut = None
        with self._state.lock:
            self._state.check_usable()
            self._layout.truncate(before, byte_position, index)
            self._flusher.truncated(before.last_index, before.term)
            self.deferral.truncated(before.last_index, before.term)
        self.forget_hints()
        # A thread that is still reading would leave outdated hints in its open file.
        self._files.close_idle()

    def prepare_truncation(self, from_index: int) -> None:
        """Read what ``truncate`` needs for this uncommitted batch. Any thread may call this. The
        owner may append meanwhile, but must not truncate."""
        self._prepared_cut = self._cut_at(from_index)

    def _cut_at(self, from_index: int) -> _Cut:
        prepared = self._prepared_cut
        if prepared is not None and prepared.from_index == from_index:
            return prepared
        return _Cut(from_index, self.preceding_header(from_index), *self.place_of(from_index))

    def advance_commit_floor(self, index: int) -> None:
        """Record that all batches through ``index`` are committed. They are never truncated.

        The next flush that writes something stores the floor. After a restart, the stored floor
        counts. A lower index than before has no effect.

        Raises:
            InvariantViolation: the log does not contain ``index``.
        """
        self._state.advance_commit_floor(index)

    def expire_before(self, index: int) -> None:
        """Keep the batches before ``index`` in memory only until they are written."""
        with self._state.lock:
            self._layout.expire_before(index)

    def roll(self) -> bool:
        """Append to a new segment from now on. The next flush seals the last one.

        Returns:
            False if the last segment has no batches. Then nothing was done.

        Raises:
            LogFenced, Closed
        """
        with self._state.lock:
            self._state.check_usable()
            return self._layout.roll(self._state.clock.wall_ms())

    def advance_start(self, offset: int, *, known_committed: int = 0) -> None:
        """Delete all records before ``offset``. They cannot be read any more.

        Durable when a later ``flush`` returns. ``remove_deleted`` frees the disk space. A lower
        offset than before has no effect. May read a header from disk, unless ``offset`` is at most
        ``known_committed``, an offset before which the caller knows all records to be committed.

        Raises:
            InvariantViolation: records before ``offset`` are not committed.
            LogFenced, Closed
        """
        self._state.check_usable()
        if offset <= self.start_offset:
            return
        committed = known_committed if offset <= known_committed else self.committed_offset()
        if offset > committed:
            raise InvariantViolation(
                f"{self._state.directory}: records before {offset} cannot be deleted: only those "
                f"before {committed} are committed"
            )
        with self._state.lock:
            self._state.advance_start(offset)

    # Disk work. These methods block.

    def flush(self) -> Flushed:
        """Do all disk work that is pending now, in order. Returns after fdatasync.

        With ``fsync`` other than ``always``, it returns after the write, and calls fdatasync when
        it is due.

        Returns:
            The last batch that is durable and still in the log: its index and term.

        Raises:
            DiskFull: no data is lost, and the work remains pending. Call again when there is space.
            LogFenced: see the class. Batches that were not flushed before may or may not be on
                disk.
            Closed
        """
        flushed = self._flusher.flush()
        segment, updater, indexer = self._layout.segments[-1], self._list_updater, self._indexer
        if updater is not None and segment is not updater.noted:
            updater.flushed()
        if segment is not indexer.segment or segment.end >= indexer.due_byte_position:
            indexer.sample(self)
        return flushed

    def sync(self) -> Flushed:
        """As ``flush``, and call fdatasync whatever the ``fsync`` setting is."""
        return self._flusher.flush(sync=True)

    def check_open_segment(self) -> None:
        """Check that the file which is being written is still at its path, and put it back if it
        was deleted (:mod:`quorumlog.log.writing.presence`). Any thread may call this.

        Raises:
            LogFenced: also if the file is lost. ``loss`` then says how.
            DiskFull: there is no space to put it back.
            Closed
        """
        self._flusher.check_open_segment()

    def check_from_cache(self) -> bool:
        """Do that check without a disk read, if the next flush would have to do it. False: it is
        left to the flush, which must then not run in an event loop."""
        return self._flusher.check_from_cache()

    def watch_sealed_segments(self, on_missing: Callable[[IncompleteLog], None]) -> None:
        """Let flushes look for missing segments from time to time, for an owner without a timer.
        ``on_missing`` is called on the flushing thread, once for each."""
        reported: set[str] = set()

        def check() -> None:
            with IgnoredOSErrors():
                missing = self.maintenance.find_missing_segment()
                if missing is not None and missing.file not in reported:
                    reported.add(missing.file)
                    on_missing(missing)

        self._flusher.presence.watch_sealed(check)

    @property
    def loss(self) -> IncompleteLog | None:
        """What has happened to the open segment, if the log is fenced because that is gone."""
        return self._state.loss

    @property
    def put_back_count(self) -> int:
        """How often the open segment was deleted and put back."""
        return self._flusher.presence.put_back_count

    # Maintenance. These methods block. Any thread may call them. In an event loop, use those of
    # `Replica.trimmer`, for example to get the size of a replica on disk.

    def segments(self) -> list[SegmentInfo]:
        """All segments, oldest first. Reads the headers of those that are not known yet.

        Raises:
            Corrupt, StorageError, LogFenced, Closed
        """
        return self.maintenance.segments()

    def patcher(self) -> "Patcher":
        """Access to the bytes of the segments, for their repair."""
        from quorumlog.log.holes.patcher import Patcher  # only after damage

        return Patcher(
            self._state, self._files, self._lookup, self._flusher, self._writer, self.maintenance
        )

    def remove_deleted(self, through_index: int | None = None) -> int:
        """Remove the segments that contain only deleted records (``advance_start``), durably.

        With ``through_index``, only segments without batches after that index.

        The last segment is never removed: call ``roll`` and ``flush`` first. A segment with
        uncommitted batches is not removed either. Readers inside a removed segment can finish it.

        Returns:
            The number of removed segments.

        Raises:
            StorageError: an error of the disk. The next call removes the rest.
        """
        return self.maintenance.remove_deleted(through_index)

    def close(self) -> None:
        """Flush, free preallocated space, and close. A second call does nothing.

        Raises:
            DiskFull, LogFenced: as ``flush``; the log is closed nevertheless.
        """
        try:
            if not (self.is_closed or self.is_fenced):
                self._save_time_indexes()
        finally:
            self._flusher.close()
        if self._list_updater is not None and not self.is_fenced:
            self._list_updater.closed()

    def _save_time_indexes(self) -> None:
        self._indexer.finish(self)
        if self.used_scanner is not None:
            self.sync()  # only the ranges of synced batches are saved
            self.used_scanner.close()

    def abandon(self) -> None:
        """Close without writing anything more, as if the process had ended. Does nothing to a
        closed log."""
        self._flusher.abandon()
