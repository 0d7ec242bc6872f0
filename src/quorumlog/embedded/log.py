"""The log that ``quorumlog.open`` returns, for any number of threads of one process.

:class:`EmbeddedLog` is the public interface. It checks arguments, holds the lock of the directory,
and owns the parts that do the work: ``GroupCommit`` lets concurrent appends share one fdatasync,
``KeyedLog`` keeps the key index, ``reading`` reads, and the threads of ``background`` sync, delete,
compact and scrub. Below all of them is the same ``Log`` that stores a replica on a node.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from threading import Lock
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.checks import many_records
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.system import PathArgument
from quorumlog._base.scalars import argument, as_bytes, time_in_ms, whole
from quorumlog._base.signal_handlers import close_safely
from quorumlog.embedded.background import (
    Cleaning,
    MaintenanceThread,
    ScrubThread,
    Stop,
    Syncer,
    create_maintenance,
    log_missing_segment,
)
from quorumlog.embedded.commit import GroupCommit
from quorumlog.embedded.committed import CommittedLog
from quorumlog.embedded.directory import IN_MEMORY, lock_directory, unusable
from quorumlog.embedded.log_read import LogRead, log_read, parts
from quorumlog.embedded.options import Options
from quorumlog.embedded.reading import Cursor, backward, checked_range, resolved, until
from quorumlog.embedded.values import Drafter
from quorumlog.errors import (
    Closed,
    ConfigError,
    Conflict,
    InvalidArgument,
    OffsetOutOfRange,
    QuorumlogError,
    TimedOut,
    WrongContext,
)
from quorumlog.log.config import FSYNC_INTERVAL, MIN_SEGMENT_BYTES, LogConfig
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_fields
from quorumlog.log.key_index.conditions import checked_versions
from quorumlog.log.log import Log
from quorumlog.log.opening.recovery import RecoveryReport
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.types import (
    MAX_RECORD_BYTES,
    Appended,
    Conditions,
    ExpectedVersions,
    Offset,
    Receipt,
    Record,
    RecordData,
    RecordLike,
    Start,
    V,
    ValueItem,
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog.embedded.coder import Coder
    from quorumlog.embedded.keyed import KeyedLog
    from quorumlog.embedded.record_reader import Chunks, RecordReader
    from quorumlog.log.backup.log_copy import CopiedLog
    from quorumlog.log.cleaning.maintenance import MaintenanceReport, MaintenanceTask
    from quorumlog.log.inspection.damage import Finding
    from quorumlog.log.key_index.key_reads import KeyReads
    from quorumlog.log.key_index.paging import KeyRead, RecordPage
    from quorumlog.log.key_index.queries import QueryCondition, QueryPage, QueryRead
    from quorumlog.log.key_index.store import KeyStore

T = TypeVar("T")


class EmbeddedLog(Generic[V]):
    """A log in this process, for any number of threads. ``quorumlog.open`` returns it. All methods
    block.

    Concurrent appends share one fdatasync. A record becomes visible to readers when it is as
    durable as ``fsync`` promises. After a failed fdatasync, all calls raise LogFenced: close the
    log and open it again.

    A signal handler may raise an exception (Ctrl-C) during ``append``. Then the record may or may
    not be in the log. If it is, the next append, ``flush`` or ``close`` makes it durable. Nothing
    else changes.

    A forked process cannot use the log of its parent. It can open the log after the parent has
    closed it.

    A signal handler may call ``close``. Other calls from a handler can deadlock.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        config: LogConfig,
        clock: Clock,
        options: Options | None = None,
        process_id: Callable[[], int] = lambda: 0,
        open_key_store: "Callable[[], KeyStore] | None" = None,
        *,
        coder: "Coder | None" = None,
        is_backup: bool = False,
    ) -> None:
        """Use :func:`quorumlog.open`.

        Args:
            process_id: returns the id of the calling process, as os.getpid.
            open_key_store: opens the store of the key index. None: the log has no key index.
            is_backup: ``disk`` only shows the files of a backup, so writes are refused.
        """
        options = options or Options()
        config = _divided(config, options)
        if options.compaction and options.compaction.keeps_history and open_key_store is None:
            raise ConfigError("compaction with keeps_history requires key_index=True")
        self._directory = directory
        self._is_backup = is_backup
        self._coder = coder
        self._process_id = process_id
        self._opened_by = process_id()
        self._drafter = Drafter(options.compression, options.compression_level)
        self._directory_lock = lock_directory(disk, directory, self._opened_by)
        self._is_closed = False
        self._was_interrupted = False
        self._closing = Lock()
        """Held during ``close``. When it is free again, so is the directory."""
        self._stop = Stop()
        self._syncer: Syncer | None = None
        self._maintenance_thread: MaintenanceThread | None = None
        self._maintenance_mutex = Lock()
        self._deletion_mutex = Lock()
        """Separate from the maintenance mutex, which a compaction may hold for hours."""
        self._scrubbing: ScrubThread | None = None
        self._keyed: KeyedLog | None = None
        self.last_housekeeping: MaintenanceReport | None = None
        """The report of the last run of retention and compaction. Check its ``errors``."""
        self._on_fenced: Callable[[], None] = _nothing
        """Called, on any thread, when a call finds that the log is fenced."""
        try:
            self._log = self._open_log(disk, config, clock)
        except BaseException as error:
            self._directory_lock.release()
            if isinstance(error, OSError) and not is_interruption(error):
                raise unusable(directory, error) from error
            raise
        try:
            self._create_parts(disk, config, clock, options, open_key_store)
            self._start_threads(disk, config, clock, options)
        except BaseException:
            # For example Ctrl-C, or no more threads. The caller gets no object to close.
            self._end_threads()
            self._log.close()
            self._directory_lock.release()
            raise

    def _open_log(self, disk: Disk, config: LogConfig, clock: Clock) -> CommittedLog:
        if not self._is_backup:
            return CommittedLog.open(disk, self._directory, config, clock, is_complete=True)
        from quorumlog.embedded.backup_reading import BackupLog

        log = BackupLog.open(disk, self._directory, config, clock, is_complete=True)
        log.path = self._directory
        return log

    def _create_parts(
        self,
        disk: Disk,
        config: LogConfig,
        clock: Clock,
        options: Options,
        open_key_store: "Callable[[], KeyStore] | None",
    ) -> None:
        """Create what works on the open log: the group commit, the key index and maintenance."""
        self._commits = GroupCommit(self._log, clock, self._written)
        self._log.watch_sealed_segments(log_missing_segment)
        if open_key_store is not None:
            from quorumlog.embedded import keyed

            self._keyed = keyed.KeyedLog(
                self._log, self._commits, open_key_store(), self._drafter.level
            )
            # The index compresses the batches after it has added the versions.
            self._drafter = Drafter(None)
        self._cleaning = Cleaning(
            self._log,
            self._commits,
            disk,
            self._directory,
            config,
            options,
            clock,
            self._stop,
            None if self._keyed is None else self._keyed.forget_compacted,
        )
        # Without retention and compaction, their modules are loaded only by `housekeep`.
        self._maintenance: MaintenanceTask | None = None
        if options.retention is not None or options.compaction is not None:
            self._maintenance = create_maintenance(self._cleaning)

    def _start_threads(self, disk: Disk, config: LogConfig, clock: Clock, options: Options) -> None:
        if config.fsync == FSYNC_INTERVAL:
            self._syncer = Syncer(self.flush, config.fsync_interval_s)
        if self._maintenance is not None:
            self._maintenance_thread = MaintenanceThread(
                self.housekeep, options.housekeeping_interval_s, self._stop
            )
            self._commits.on_full = self._maintenance_thread.wake
        if options.scrub_bytes_s is not None:
            self._scrubbing = ScrubThread(self._log, disk, clock, self._stop, options.scrub_bytes_s)

    def _end_threads(self) -> None:
        """Stop all threads and wait for them. Can be repeated after an interruption."""
        self._stop.set()
        if self._keyed is not None:
            self._keyed.stop()
        if self._syncer is not None:
            self._syncer.stop()
        if self._maintenance_thread is not None:
            self._maintenance_thread.join()
        if self._scrubbing is not None:
            self._scrubbing.join()

    @property
    def start_offset(self) -> Offset:
        """The first offset that can be read."""
        return self._log.start_offset

    @property
    def end_offset(self) -> Offset:
        """The offset after the last record that can be read."""
        return self._commits.durable_end

    @property
    def recovery(self) -> RecoveryReport:
        """What recovery found and removed when the log was opened."""
        return self._log.recovery

    @property
    def housekeeping_failure(self) -> Exception | None:
        """The exception that interrupted the last run of the maintenance thread, or None.

        It is also logged as ``housekeeping_failed``, or as ``housekeeping_ended`` if the thread has
        ended. If only one step of a run failed, its error is in ``last_housekeeping.errors``
        instead.
        """
        return None if self._maintenance_thread is None else self._maintenance_thread.failure

    @property
    def scrub_findings(self) -> "tuple[Finding, ...]":
        """The newest 1000 findings of the scrubber (``scrub_bytes_s``), oldest first.

        Each finding is also logged once, as ``rot_found``. The findings remain available after
        ``close``.
        """
        return () if self._scrubbing is None else self._scrubbing.findings

    @property
    def _has_key_index(self) -> bool:
        """Whether the log was opened with ``key_index``."""
        return self._keyed is not None

    @property
    def _source(self) -> Log:
        """The underlying log, for reading. For :mod:`quorumlog.embedded.aio`."""
        return self._log

    def append(
        self,
        value: V | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        expected_end: int | None = None,
        timestamp: datetime | int | None = None,
    ) -> Offset:
        """Append one record, and return its offset when the record is durable (see ``fsync``).

        For several records, prefer ``append_batch``, which flushes once for all. For a condition on
        a key, use ``append_keyed``.

        ``timestamp`` is the time of the event: a datetime with a time zone, or milliseconds since
        1970. Readers get it as ``event_time``.

        With ``expected_end``, the record is appended only if the log ends at that offset, which the
        record then gets. Concurrent appends of other threads count.

        Raises:
            WrongExpectedOffset: the log does not end at ``expected_end``. Nothing was appended.
            InvalidArgument: an argument has a wrong type, or the record is too large
                (RecordTooLarge). Nothing was appended.
            DiskFull: nothing was appended. Appends work again when there is space.
            LogFenced: an fdatasync failed. The record may or may not be in the log after the next
                open.
            Closed
        """
        self._check_open()
        content = value if self._coder is None else self._coder.encode(value)
        body = encode_fields(content, key, headers, MAX_RECORD_BYTES, timestamp)
        return self._append(self._drafter.draft(body, 1), expected_end)

    def append_batch(
        self, records: Iterable[RecordLike | ValueItem[V]], expected_end: int | None = None
    ) -> Offset:
        """Append ``records`` as one atomic batch, and return the offset of the first. Errors as
        ``append``.

        Prefer it to a loop over ``append``, which by default flushes for each record.

        After a crash, the log contains all of them or none.

        Raises:
            InvalidArgument: also if there are no records, or more than 4 MiB of them.
        """
        self._check_open()
        return self._append(self._drafter.of_values(self._encoded(records)), expected_end)

    def append_keyed(
        self,
        records: Iterable[RecordLike | ValueItem[V]],
        *,
        expected: Conditions | None = None,
        expected_end: int | None = None,
    ) -> Appended:
        """Append ``records`` as one atomic batch if all conditions are met. Needs ``key_index``.

        Choose it for a condition on the versions of keys, or for record ids that make a retry safe.
        Records that only have keys need just ``append`` or ``append_batch``.

        The records of each key get the versions 0, 1, 2 and so on. A record with a key may have an
        id in its header ``quorumlog-id``. If the log has the records with these ids already,
        nothing is appended, and the result is that of the first call, whatever the conditions are.

        Args:
            expected: for any keys, also of other records: the version of the newest record, or
                ``quorumlog.ABSENT`` or ``quorumlog.PRESENT``.
            expected_end: as for ``append``.

        Raises:
            ConditionFailed: lists all conditions that are not met. Nothing was appended.
            RecordIdReused: the log has another record with the id of a new one.
            WrongExpectedOffset, InvalidArgument, DiskFull, LogFenced, Closed: see ``append``.
        """
        keyed = self._require_keyed()
        draft = self._drafter.of_values(self._encoded(records))
        conditions = checked_versions(expected)
        try:
            return keyed.append(draft, expected_end, conditions).appended
        except BaseException as error:
            self._after_failure(error)
            raise

    def _append_events(
        self,
        records: Sequence[RecordData],
        conditions: ExpectedVersions,
        unless: "QueryCondition | None" = None,
    ) -> Receipt:
        """Append the records of an event store. Its log has no codec, so they are not encoded."""
        try:
            draft = self._drafter.of_values(records)
            done = self._require_keyed().append(draft, None, conditions, unless)
        except BaseException as error:
            self._after_failure(error)
            raise
        return Receipt(done.appended, records, done.timestamp_ms)

    def _read_page(self, read: "KeyRead") -> "RecordPage":
        return self._require_keyed().read_page(read)

    def _read_query(self, read: "QueryRead") -> "QueryPage":
        return self._require_keyed().read_query(read)

    def _read_id(self, record_id: bytes) -> "RecordPage":
        return self._require_keyed().read_id(record_id)

    def _key_reads(self) -> "KeyReads":
        from quorumlog.log.key_index.key_reads import KeyReads  # only with a key index

        return KeyReads(self._require_keyed().read_page)

    def newest(self, key: bytes | str) -> VersionedRecord[V] | None:
        """The newest record of ``key``, or None. Needs ``key_index``."""
        record: VersionedRecord[Any] | None = self._key_reads().newest(as_bytes("key", key))
        return record if record is None or self._coder is None else self._coder.decode(record)

    def read_key(
        self, key: bytes | str, start_version: int | None = None, *, reverse: bool = False
    ) -> Iterator[VersionedRecord[V]]:
        """The records of ``key`` in the order of their versions. Needs ``key_index``. Choose it for
        the history of one key, and ``newest`` for only its last record.

        Records before the newest tombstone of the key are not returned. Versions are missing where
        compaction removed records.

        Args:
            start_version: the first version to return. None: the oldest, or with ``reverse`` the
                newest.
            reverse: return the newest record first.
        """
        from quorumlog.log.key_index.paging import SHORT_PAGE_RECORDS, KeyCursor

        version = None if start_version is None else whole("start_version", start_version)
        key = as_bytes("key", key)
        cursor = KeyCursor(
            key, version, reverse=reverse, first_count=SHORT_PAGE_RECORDS, is_whole=False
        )
        return self._decoded(self._key_reads().records(cursor))

    def version_at(self, key: bytes | str, offset: int) -> int:
        """The version of the first record of ``key`` that is not before ``offset``. If there is
        none, the version that the next record gets. Needs ``key_index``."""
        return self._key_reads().version_at(as_bytes("key", key), whole("offset", offset))

    def list_keys(self, prefix: bytes | str = b"") -> Iterator[bytes]:
        """The keys that begin with ``prefix``, sorted. Without those whose newest record is a
        tombstone. Needs ``key_index``."""
        return self._require_keyed().keys(as_bytes("prefix", prefix))

    def truncate_key(self, key: bytes | str, before_version: int) -> None:
        """Delete the records of ``key`` before ``before_version``, durably. Needs ``key_index``.

        They cannot be read by key any more. ``read`` still returns them. The newest record of the
        key always remains.

        Raises:
            DiskFull, LogFenced, Closed: see ``append``.
        """
        keyed = self._require_keyed()
        version = whole("before_version", before_version)
        self._waking(lambda: keyed.truncate(as_bytes("key", key), version))

    def read_versioned(
        self, start: Start | None = None, *, end: int | None = None, follow: bool = False
    ) -> Iterator[VersionedRecord[V]]:
        """As ``read``, with the version of each record. Needs ``key_index``. Prefer ``read``,
        unless you need the versions, as for the conditions of ``append_keyed``.

        The version is -1 if the record has no key, or was appended before the log had an index.
        """
        self._require_keyed()
        first = resolved(start, self.offset_for_time)
        log_range = self.start_offset, self.end_offset
        begin, stop = checked_range(first, end, log_range, follow=follow, reverse=False)
        return self._decoded(self._read_versioned(self._open_reader(begin), stop, follow))

    def _open_reader(self, start: Start) -> "RecordReader":
        """Read records with their versions. For event stores.

        Raises:
            OffsetOutOfRange: ``start`` is an offset that the log does not have.
            InvalidArgument: it is a time without a time zone, or another word.
        """
        from quorumlog.embedded.record_reader import RecordReader

        chunks = self._open_chunks()
        return RecordReader(
            chunks,
            self._offset_of_start(start, chunks.end_offset),
            lambda: self.end_offset,
            self._wait_beyond,
            self._commits.wake_followers,
            self._commits.watches,
        )

    def _offset_of_start(self, start: Start, end_offset: Offset) -> int:
        """The offset that ``start`` means in a log that ends at ``end_offset``. Errors as
        ``_open_reader``."""
        start = argument(start)
        if isinstance(start, datetime):
            return self._log.offset_for_time(time_in_ms(start), end_offset)
        log_range = self.start_offset, end_offset
        begin, _ = checked_range(start, None, log_range, follow=True, reverse=False)
        return begin

    def _open_chunks(self) -> "Chunks":
        """For :mod:`quorumlog.embedded.aio`, which waits for new records in another way."""
        from quorumlog.embedded.record_reader import Chunks

        return Chunks(self._log, self._require_keyed(), self.end_offset)

    def read(
        self,
        start: Start | None = None,
        *,
        end: int | None = None,
        follow: bool = False,
        reverse: bool = False,
        since: datetime | int | None = None,
        before: datetime | int | None = None,
        key: bytes | str | None = None,
        contains: bytes | str | None = None,
    ) -> LogRead[V]:
        """Read the records ``[start, end)`` in order, at least up to the end of the log at the time
        of the call.

        This is the usual way to read. For one key of a log with ``key_index``, prefer ``read_key``
        or ``newest``, which need no scan.

        Offsets are missing where compaction removed records. If a segment is deleted or compacted
        during the read, the reader can finish that segment.

        Args:
            start: the first offset to read, ``earliest``, ``latest``, or a datetime with a time
                zone. None: the start of the log.
            end: the offset to stop before. It may be greater than the end of the log. None: the end
                of the log.
            follow: wait for new records. The read ends at ``end``, or when the log is closed.
            reverse: return the newest record first.
            since, before: return only records whose event time is at or after ``since``, and before
                ``before``: a datetime with a time zone, or milliseconds since 1970.
            key: return only records with this key.
            contains: return only records whose stored value contains these bytes or this text.

        Raises:
            OffsetOutOfRange: ``start`` is neither an offset of the log nor its end; raised by the
                call itself. Or the next records were deleted during the read.
            InvalidArgument: both ``follow`` and ``reverse`` are set, or an offset is not a whole
                number.
            LogFenced: also while the read waits for new records.
            Corrupt: the stored data is damaged.
            UndecodableValue: the codec fails. The iterator continues with the next record.
        """
        self._check_open()
        first = resolved(start, self.offset_for_time)
        log_start, log_end = self.start_offset, self.end_offset
        begin, stop = checked_range(
            first, end, (log_start, log_end), follow=follow, reverse=reverse
        )
        wanted = ReadFilter.of(since, before, key, contains)
        if reverse and stop is not None:
            return log_read(self._decoded(backward(self._log, begin, stop, wanted)))
        records = self._decoded(self._read(Cursor(self._log, begin, wanted), stop, follow))
        if follow:
            return log_read(records)
        return log_read(records, lambda: parts(Cursor(self._log, begin, wanted), stop, log_end))

    def offset_for_time(self, timestamp_ms: int | datetime) -> Offset:
        """The offset of the first record with a timestamp of at least ``timestamp_ms``
        (milliseconds, or a datetime), or ``end_offset``."""
        self._check_open()
        return self._log.offset_for_time(time_in_ms(timestamp_ms), self.end_offset)

    def flush(self) -> None:
        """Return when all earlier appends are durable. With ``fsync=always`` they already are.

        With ``never`` and ``interval`` this calls fdatasync.

        Raises:
            DiskFull, LogFenced, Closed
        """
        self._check_open()
        self._waking(self._commits.sync)

    def delete_before(self, offset: int) -> int:
        """Delete all records before ``offset``, durably, and return the number of removed segments.

        The records cannot be read any more, but only whole segments free disk space. If ``offset``
        is not greater than ``start_offset``, no record is deleted.

        Raises:
            OffsetOutOfRange: ``offset`` is greater than ``end_offset``.
            StorageError: a file cannot be removed. The next call continues.
            DiskFull, LogFenced, Closed
        """
        self._check_may_delete()
        begin = whole("offset", offset)
        if begin > self.end_offset:
            raise OffsetOutOfRange(begin, self.start_offset, self.end_offset)
        with self._deletion_mutex:
            return self._waking(lambda: self._delete_before(begin))

    def backup(self, target: PathArgument) -> "CopiedLog":
        """Copy this log to the directory ``target``, see :func:`quorumlog.backup`.

        Other threads can append, read and delete in the meantime.
        """
        from quorumlog.embedded.backup import backup

        self._check_open()
        if self._directory == IN_MEMORY:
            raise InvalidArgument("a log in memory cannot be backed up: open it in a directory")
        return backup(self._directory, target)

    def housekeep(self) -> "MaintenanceReport":
        """Apply ``retention`` and ``compaction`` now, and return when they are done.

        Raises:
            LogFenced, Closed: all other errors are in the report.
        """
        self._check_open()
        with self._maintenance_mutex:
            self._maintenance = self._maintenance or create_maintenance(self._cleaning)
            report = self._waking(self._maintenance.run_once)
            if self._keyed is not None:
                self._keyed.drop_expired()
        self.last_housekeeping = report
        return report

    def _scavenge(self) -> None:
        """For ``EventStore.scavenge``."""
        self._check_may_delete()
        keyed = self._require_keyed()
        with self._maintenance_mutex:
            self._waking(self._cleaning.scavenge)
        keyed.finish_maintenance()

    def close(self) -> None:
        """Make everything durable and close the log. Reads that follow it end.

        The call waits for work of other threads: a flush, deletion or compaction. If Ctrl-C
        interrupts it, the directory stays locked, because these threads may still be writing: call
        ``close`` again. Once the log is closed, further calls do nothing.

        Raises:
            DiskFull, LogFenced: as ``flush``; the log is closed nevertheless.
        """
        # A forked process must not write to the files, which its parent is still using.
        if self._process_id() != self._opened_by:
            self._directory_lock.release()
            return
        self._is_closed = True
        close_safely(self._close)

    def _close(self) -> None:
        commits = self._commits
        commits.wake_followers()
        commits.watches.end()
        with self._closing:
            self._end_threads()
            # Wait for maintenance on other threads, which may be removing files.
            with self._maintenance_mutex, self._deletion_mutex, commits.flush_mutex:
                try:
                    if self._keyed is not None:
                        self._keyed.close()
                    self._log.close()
                finally:
                    if self._log.is_closed:
                        self._directory_lock.release()

    def __enter__(self) -> "EmbeddedLog[V]":
        self._check_open()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _check_open(self) -> None:
        """Raise Closed if the log is closed, and WrongContext in a forked process."""
        if self._is_closed:
            raise Closed(f"{self._directory}: the log is closed")
        if self._process_id() != self._opened_by:
            self._check_process()

    def _check_may_delete(self) -> None:
        """As :meth:`_check_open`, and raise PermissionDenied for a backup."""
        self._check_open()
        if self._is_backup:
            from quorumlog.embedded.backup_reading import write_refusal

            raise write_refusal(self._directory)

    def _require_keyed(self) -> "KeyedLog":
        """The key index. Raises InvalidArgument if there is none. For
        :mod:`quorumlog.embedded.aio`."""
        self._check_open()
        if self._keyed is None:
            raise InvalidArgument(
                f"{self._directory} has no key index: open the log with key_index=True"
            )
        return self._keyed

    def _encoded(self, records: Iterable[Any]) -> Iterable[RecordLike]:
        return many_records(records) if self._coder is None else self._coder.encode_all(records)

    def _decoded(self, records: Iterator[Any]) -> Iterator[Any]:
        return records if self._coder is None else self._coder.decode_all(records)

    def _check_process(self) -> None:
        if self._process_id() != self._opened_by:
            raise WrongContext(
                f"{self._directory} was opened by process {self._opened_by}, of which this one is "
                "a fork: close it there, or open it after the fork"
            )

    def _append(self, draft: Draft, expected_end: int | None) -> Offset:
        commits = self._commits
        try:
            if self._keyed is not None:
                return commits.commit(self._keyed.submit(draft, expected_end, None))
            return commits.append(draft, expected_end)
        except BaseException as error:
            self._after_failure(error)
            raise

    def _waking(self, call: Callable[[], T]) -> T:
        """Return ``call()``. If it fences the log, notify the threads that wait for records."""
        try:
            return call()
        except BaseException as error:
            self._after_failure(error)
            raise

    def _after_failure(self, error: BaseException) -> None:
        try:
            if not isinstance(error, QuorumlogError):
                self._was_interrupted = True
            elif self._was_interrupted and isinstance(error, Conflict):
                # The conflict may be with an interrupted append, which no thread is flushing. The
                # program must be able to read it, or all its retries would fail too.
                self._commits.flush()
                self._was_interrupted = False
        finally:
            self._wake_if_fenced()

    def _wake_if_fenced(self) -> None:
        if self._log.is_fenced:
            self._commits.wake_followers()
            self._commits.watches.end()
            self._on_fenced()

    @complete_read
    def _read(self, cursor: Cursor, end: int | None, follow: bool) -> Iterator[Record]:
        while end is None or cursor.offset < end:
            self._check_process()
            limit = self.end_offset
            if cursor.offset >= limit:
                if not follow or not self._wait_beyond(cursor.offset):
                    return
                continue
            try:
                yield from cursor.records(limit if end is None else min(limit, end))
            except Closed:
                if follow:
                    return
                raise

    @complete_read
    def _read_versioned(
        self, reader: "RecordReader", end: int | None, follow: bool
    ) -> Iterator[VersionedRecord]:
        while end is None or reader.offset < end:
            self._check_process()
            records = reader.read(wait=follow)
            if not records:
                return
            yield from records if end is None else until(records, end)

    def _delete_before(self, offset: int) -> int:
        log = self._log
        if offset > log.start_offset:
            if log.segments()[-1].next_offset <= offset:
                # The active segment is never removed. Rolling makes it a sealed one.
                log.roll()
                self._commits.flush()
            log.advance_start(offset)
            self._commits.sync()
        return log.remove_deleted()

    def _wait_beyond(
        self,
        offset: int,
        is_stopped: Callable[[], bool] = lambda: False,
        timeout_s: float | None = None,
    ) -> bool:
        """Wait until the record at ``offset`` can be read. Return False if the log was closed
        first, or ``is_stopped`` is true after ``wake_followers``.

        Raises:
            LogFenced: the log was fenced first.
            TimedOut: this took longer than ``timeout_s``.
        """
        if not self._commits.wait_beyond(
            offset, lambda: self._is_closed or self._log.is_fenced or is_stopped(), timeout_s
        ):
            raise TimedOut(f"the log has no record at offset {offset} after {timeout_s} s")
        if self._is_closed or is_stopped():
            return False
        self._log.check_usable()
        return True

    def _written(self) -> None:
        """Called after each flush, to schedule the threads that follow the writes."""
        if self._keyed is not None:
            self._keyed.written()
        if self._syncer is not None:
            self._syncer.written()


def _divided(config: LogConfig, options: Options) -> LogConfig:
    """Limit the segment size to a quarter of the retention limit in bytes.

    The active segment is never deleted, and on a full disk there is no space to begin another one.
    """
    limit_bytes = None if options.retention is None else options.retention.bytes
    if limit_bytes is None:
        return config
    from quorumlog.log.cleaning.retention import ROLLS_PER_LIMIT

    if limit_bytes // ROLLS_PER_LIMIT >= config.segment_bytes:
        return config
    return replace(config, segment_bytes=max(limit_bytes // ROLLS_PER_LIMIT, MIN_SEGMENT_BYTES))


def _nothing() -> None:
    """The default of ``on_fenced``."""
