"""``quorumlog.open_async``: an embedded log for the tasks of one event loop.

Threads of the log do the blocking work: one flushes, one reads, one deletes and compacts, and one
compresses large batches. The event loop appends in memory. All appends of one turn of the event
loop, and all that arrive during a flush, share the next flush.

:class:`AsyncLog` wraps an ``EmbeddedLog``, which does the work. An append takes these steps:

1. ``_append`` makes a batch of the records, and compresses it if the log does so.
2. ``_enter`` waits while too many bytes wait for the disk, appends the batch in memory, and starts
   the task ``_flush_all`` if that is not running.
3. That task has the flush thread write and sync everything that waits.
4. ``_settle`` completes the appends, and wakes the readers that follow the log.

A read fetches and verifies pages on the read thread, and decodes their records in the event loop.
"""

import asyncio
from collections import deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from copy import copy
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.affinity import Affinity
from quorumlog._base.runtime.byte_semaphore import ByteSemaphore
from quorumlog._base.runtime.checks import many_records
from quorumlog._base.runtime.complete_reads import complete_items, complete_read
from quorumlog._base.runtime.system import PathArgument, ThreadExecutor, absolute_path
from quorumlog._base.runtime.tasks import shielded, start_task
from quorumlog._base.runtime.threads import to_thread
from quorumlog._base.scalars import argument, time_in_ms
from quorumlog.embedded.commit import Ticket
from quorumlog.embedded.log import EmbeddedLog
from quorumlog.embedded.log_read import AsyncLogRead, Part, parts
from quorumlog.embedded.reading import (
    Cursor,
    Item,
    checked_range,
    lists_backward,
    newest_first,
    resolved,
    take_page,
    until,
)
from quorumlog.errors import Closed
from quorumlog.log.cleaning.maintenance import MaintenanceReport
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import HEADER_SIZE, Draft
from quorumlog.log.format.records import encode_fields
from quorumlog.log.inspection.damage import Finding
from quorumlog.log.key_index.conditions import checked_versions
from quorumlog.log.opening.recovery import RecoveryReport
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
    from quorumlog.embedded.aio_record_reader import AsyncRecordReader
    from quorumlog.embedded.coder import Coder
    from quorumlog.embedded.keyed import KeyedAppend
    from quorumlog.embedded.record_reader import Chunks
    from quorumlog.log.backup.log_copy import CopiedLog
    from quorumlog.log.key_index.paging import KeyRead, RecordPage
    from quorumlog.log.key_index.queries import QueryCondition, QueryPage, QueryRead

T = TypeVar("T")
_Read = Callable[[int | str | None], AsyncIterator[Any]]
"""Begins a read at an offset, at "earliest" or "latest", or with None at the start of the log."""

_COMPRESSED_HERE_BYTES = 4096
"""Smaller bodies are compressed in the event loop, because that takes less time than a switch to
another thread."""


_FIRST_PAGE = 32
_MAX_PAGE = 1024
"""Records and keys are read by key in lists of this size, each in one switch to the thread."""


@dataclass(frozen=True, slots=True)
class Executors:
    """The threads of one log: one for each kind of work."""

    flush: Executor
    read: Executor
    maintenance: Executor
    compress: Executor


@dataclass(slots=True, eq=False)
class _Append:
    """An append that waits for its flush. With a key index, the flush also appends it in memory,
    because this may have to read the index from the disk."""

    state: "Ticket | KeyedAppend"
    size_bytes: int
    outcome: "asyncio.Future[Ticket | KeyedAppend]"
    """Gets ``state`` when the append has succeeded."""


class AsyncLog(Generic[V]):
    """A log in this process, for the tasks of one event loop. ``quorumlog.open_async`` returns it.
    No method blocks the event loop on the disk.

    The guarantees are those of :class:`quorumlog.EmbeddedLog`. A cancelled append may still append
    its record.

    Any number of tasks may follow the log. Each holds about 1 MiB of batches.

    Use the log in the event loop in which it was opened. In another one, appends, reads with
    ``follow`` and ``close`` raise WrongContext and change nothing. When the first loop is closed,
    ``close`` works in any other.
    """

    def __init__(
        self,
        log: EmbeddedLog,
        executors: Executors,
        max_waiting_bytes: int,
        threads: Iterable[ThreadExecutor] = (),
        *,
        coder: "Coder | None" = None,
    ) -> None:
        """Use :func:`quorumlog.open_async`. ``close`` also closes ``threads``."""
        self._loop = asyncio.get_running_loop()
        self._affinity = Affinity("this log")
        self._affinity.check_loop(self._loop)
        self._log = log
        self._coder = coder
        self._executors = executors
        self._threads = threads
        self._waiting_bytes = ByteSemaphore(max_waiting_bytes)
        self._turn = asyncio.Lock()
        """Held by the append that is being compressed, so that later appends do not overtake it."""
        self._waiting: deque[_Append] = deque()
        """The appends that wait for a flush, in the order of the log."""
        self._flushing: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._grown = asyncio.Event()
        """Set, and replaced by a new event, when there are more records, or the log is closed or
        fenced."""
        self._submit: Callable[
            [Draft, int | None, ExpectedVersions | None], Ticket | KeyedAppend
        ] = log._commits.submit
        self._flush = log._commits.flush
        if log._has_key_index:
            # Checking the conditions of an append may read the index from the disk. So the event
            # loop only queues the append, and the flush thread does the rest.
            keyed = log._require_keyed()
            self._submit = keyed.enqueue
            self._flush = keyed.append_all
        log._on_fenced = self._wake_from_thread

    @property
    def start_offset(self) -> Offset:
        """The first offset that can be read."""
        return self._log.start_offset

    @property
    def end_offset(self) -> Offset:
        """The offset after the last record that can be read."""
        return self._log.end_offset

    @property
    def recovery(self) -> RecoveryReport:
        """See :attr:`quorumlog.EmbeddedLog.recovery`."""
        return self._log.recovery

    @property
    def last_housekeeping(self) -> MaintenanceReport | None:
        """See :attr:`quorumlog.EmbeddedLog.last_housekeeping`."""
        return self._log.last_housekeeping

    @property
    def housekeeping_failure(self) -> Exception | None:
        """See :attr:`quorumlog.EmbeddedLog.housekeeping_failure`."""
        return self._log.housekeeping_failure

    @property
    def scrub_findings(self) -> tuple[Finding, ...]:
        """See :attr:`quorumlog.EmbeddedLog.scrub_findings`."""
        return self._log.scrub_findings

    async def append(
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

        Records get their offsets in the order of the calls. The call first waits while
        ``max_waiting_bytes`` are waiting for the disk.

        Raises:
            WrongExpectedOffset, InvalidArgument, DiskFull, LogFenced, Closed: see
                :meth:`EmbeddedLog.append`.
        """
        self._check_open()
        content = value if self._coder is None else self._coder.encode(value)
        body = encode_fields(content, key, headers, MAX_RECORD_BYTES, timestamp)
        return (await self._append(body, 1, expected_end)).base_offset

    async def append_batch(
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
        body, count = self._log._drafter.joined(self._encoded(records))
        return (await self._append(body, count, expected_end)).base_offset

    async def append_keyed(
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
        self._log._require_keyed()
        conditions = checked_versions(expected)
        body, count = self._log._drafter.joined(self._encoded(records))
        return (await self._append(body, count, expected_end, conditions)).appended

    async def _append_events(
        self,
        records: Sequence[RecordData],
        conditions: ExpectedVersions,
        unless: "QueryCondition | None" = None,
    ) -> Receipt:
        """Append the records of an event store. Its log has no codec, so they are not encoded."""
        self._log._require_keyed()
        body, count = self._log._drafter.joined(records)
        done = await self._append(body, count, None, conditions, unless)
        return Receipt(done.appended, records, done.timestamp_ms)

    async def _read_page(self, read: "KeyRead") -> "RecordPage":
        return await self._run_read(partial(self._log._read_page, read))

    async def _read_query(self, read: "QueryRead") -> "QueryPage":
        return await self._run_read(partial(self._log._read_query, read))

    async def _read_id(self, record_id: bytes) -> "RecordPage":
        return await self._run_read(partial(self._log._read_id, record_id))

    async def newest(self, key: bytes | str) -> VersionedRecord[V] | None:
        """The newest record of ``key``, or None. Needs ``key_index``."""
        record: VersionedRecord[Any] | None = await self._run_read(partial(self._log.newest, key))
        return record if record is None or self._coder is None else self._coder.decode(record)

    def read_key(
        self, key: bytes | str, start_version: int | None = None, *, reverse: bool = False
    ) -> AsyncIterator[VersionedRecord[V]]:
        """The records of ``key`` in the order of their versions. Needs ``key_index``. Choose it for
        the history of one key, and ``newest`` for only its last record.

        Records before the newest tombstone of the key are not returned. Versions are missing where
        compaction removed records.

        Args:
            start_version: the first version to return. None: the oldest, or with ``reverse`` the
                newest.
            reverse: return the newest record first.
        """
        records = self._log.read_key(key, start_version, reverse=reverse)
        return self._decoded(self._read_pages(records))

    async def version_at(self, key: bytes | str, offset: int) -> int:
        """The version of the first record of ``key`` that is not before ``offset``. If there is
        none, the version that the next record gets. Needs ``key_index``.
        """
        return await self._run_read(partial(self._log.version_at, key, offset))

    def list_keys(self, prefix: bytes | str = b"") -> AsyncIterator[bytes]:
        """The keys that begin with ``prefix``, sorted. Without those whose newest record is a
        tombstone. Needs ``key_index``.
        """
        return self._read_pages(self._log.list_keys(prefix))

    async def truncate_key(self, key: bytes | str, before_version: int) -> None:
        """Delete the records of ``key`` before ``before_version``, durably. Needs ``key_index``.

        They cannot be read by key any more. ``read`` still returns them. The newest record of the
        key always remains.

        Raises:
            DiskFull, LogFenced, Closed: see ``append``.
        """
        self._check_open()
        await self._executors.flush.run(partial(self._log.truncate_key, key, before_version))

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
    ) -> AsyncLogRead[V]:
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
        wanted = ReadFilter.of(since, before, key, contains)
        records = self._read_from(start, partial(self._records, end, follow, reverse, wanted))
        lists = None if follow or reverse else partial(self._parts, start, end, wanted)
        return AsyncLogRead(records, lists)

    async def _parts(
        self, start: Start | None, end: int | None, wanted: ReadFilter | None
    ) -> AsyncIterator[list[Part]]:
        """The stored batches of a read, for its Arrow stream."""
        first = await self._run_read(partial(resolved, start, self._log.offset_for_time))
        log_start, log_end = self.start_offset, self.end_offset
        begin, stop = checked_range(first, end, (log_start, log_end), follow=False, reverse=False)
        lists = parts(Cursor(self._log._source, begin, wanted), stop, log_end)
        while (next_parts := await self._run_read(partial(next, lists, None))) is not None:
            yield next_parts

    def _records(
        self,
        end: int | None,
        follow: bool,
        reverse: bool,
        wanted: ReadFilter | None,
        start: int | str | None,
    ) -> AsyncIterator[Record]:
        """Check the range of a read at once, and return its records. ``start`` comes last, because
        ``_read_from`` supplies it."""
        log_range = self.start_offset, self.end_offset
        begin, stop = checked_range(start, end, log_range, follow=follow, reverse=reverse)
        if reverse and stop is not None:
            return self._read_backward(begin, stop, wanted)
        return complete_items(self._read(Cursor(self._log._source, begin, wanted), stop, follow))

    def read_versioned(
        self, start: Start | None = None, *, end: int | None = None, follow: bool = False
    ) -> AsyncIterator[VersionedRecord[V]]:
        """As ``read``, with the version of each record. Needs ``key_index``. Prefer ``read``,
        unless you need the versions, as for the conditions of ``append_keyed``.

        The version is -1 if the record has no key, or was appended before the log had an index.
        """
        self._log._require_keyed()
        return self._read_from(start, partial(self._versioned_records, end, follow))

    def _versioned_records(
        self, end: int | None, follow: bool, start: int | str | None
    ) -> AsyncIterator[VersionedRecord]:
        log_range = self.start_offset, self.end_offset
        begin, stop = checked_range(start, end, log_range, follow=follow, reverse=False)
        reader = self._reader(self._log._open_chunks(), begin)
        return complete_items(self._read_versioned(reader, stop, follow))

    async def _open_reader(self, start: Start) -> "AsyncRecordReader":
        """A reader of all records from ``start`` on. For event stores."""
        start = argument(start)
        chunks = self._log._open_chunks()
        find = partial(self._log._offset_of_start, start, chunks.end_offset)
        # Only a time has to be searched on the disk.
        begin = await self._run_read(find) if isinstance(start, datetime) else find()
        return self._reader(chunks, begin)

    async def offset_for_time(self, timestamp_ms: int | datetime) -> Offset:
        """The offset of the first record with a timestamp of at least ``timestamp_ms``
        (milliseconds, or a datetime), or ``end_offset``.
        """
        self._check_open()
        time_ms = time_in_ms(timestamp_ms)
        return await self._executors.read.run(lambda: self._log.offset_for_time(time_ms))

    async def flush(self) -> None:
        """Return when all earlier appends are durable. With ``fsync=always`` they already are.

        With ``never`` and ``interval`` this calls fdatasync.

        Raises:
            DiskFull, LogFenced, Closed
        """
        self._check_open()
        await self._executors.flush.run(self._log.flush)

    async def delete_before(self, offset: int) -> int:
        """Delete all records before ``offset``, durably, and return the number of removed segments.

        The records cannot be read any more, but only whole segments free disk space. If ``offset``
        is not greater than ``start_offset``, no record is deleted.

        Raises:
            OffsetOutOfRange: ``offset`` is greater than ``end_offset``.
            StorageError: a file cannot be removed. The next call continues.
            DiskFull, LogFenced, Closed
        """
        self._check_open()
        return await self._executors.maintenance.run(lambda: self._log.delete_before(offset))

    async def housekeep(self) -> MaintenanceReport:
        """Apply ``retention`` and ``compaction`` now, and return when they are done.

        Raises:
            LogFenced, Closed: all other errors are in the report.
        """
        self._check_open()
        return await self._executors.maintenance.run(self._log.housekeep)

    async def _scavenge(self) -> None:
        """For ``AsyncEventStore.scavenge``."""
        self._check_open()
        await self._executors.maintenance.run(self._log._scavenge)

    async def backup(self, target: PathArgument) -> "CopiedLog":
        """See :meth:`quorumlog.EmbeddedLog.backup`. Deletion and compaction continue in the
        meantime."""
        self._check_open()
        # Resolved now, because the working directory may change before the thread runs.
        path = absolute_path("target", target)
        return await to_thread(self._log.backup, path)

    async def close(self) -> None:
        """Make everything durable and close the log. Reads that follow it end.

        Appends that are in memory are written first. Appends that still wait because of
        ``max_waiting_bytes`` raise Closed. Cancelling this call does not stop the closing. A second
        call waits until the first has finished.

        Raises:
            DiskFull, LogFenced: as ``flush``; the log is closed nevertheless.
        """
        closing = self._closing
        if closing is not None and closing.cancelled():
            # The event loop ended during the first call of close.
            await to_thread(self._log.close)
            return
        if closing is None:
            if self._loop.is_closed():
                # The tasks that waited ended with their event loop.
                self._loop = asyncio.get_running_loop()
                self._affinity = Affinity("this log")
                self._waiting_bytes = ByteSemaphore(0)
                self._flushing = None
            self._check_loop()
            closing = self._closing = start_task(self._close(), self._loop)
        elif not closing.done():
            self._check_loop()
        await shielded(closing)

    async def __aenter__(self) -> "AsyncLog[V]":
        self._check_open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def _append(
        self,
        body: bytes,
        count: int,
        expected_end: int | None,
        conditions: ExpectedVersions | None = None,
        unless: "QueryCondition | None" = None,
    ) -> "Ticket | KeyedAppend":
        """Append ``count`` encoded records, and return the result when they are durable."""
        self._check_loop()
        drafter = self._log._drafter
        if not drafter.is_compressed:
            append = await self._enter(drafter.draft(body, count), expected_end, conditions, unless)
        else:
            async with self._turn:
                self._check_open()
                if len(body) < _COMPRESSED_HERE_BYTES:
                    draft = drafter.draft(body, count)
                else:
                    draft = await self._executors.compress.run(lambda: drafter.draft(body, count))
                append = await self._enter(draft, expected_end, conditions, unless)
        return await append.outcome

    async def _enter(
        self,
        draft: Draft,
        expected_end: int | None,
        conditions: ExpectedVersions | None,
        unless: "QueryCondition | None" = None,
    ) -> _Append:
        """Append ``draft`` in memory once ``max_waiting_bytes`` allows it; a flush writes it."""
        size_bytes = HEADER_SIZE + len(draft.body)
        await self._waiting_bytes.acquire(size_bytes)
        try:
            self._check_open()
            if unless is None:
                state = self._submit(draft, expected_end, conditions)
            else:
                state = self._log._require_keyed().enqueue(draft, expected_end, conditions, unless)
        except BaseException:
            self._waiting_bytes.release(size_bytes)
            raise
        append = _Append(state, size_bytes, self._loop.create_future())
        self._waiting.append(append)
        if self._flushing is None:
            # It starts in the next turn of the event loop, after all appends of this turn.
            self._flushing = start_task(self._flush_all(), self._loop)
        return append

    async def _flush_all(self) -> None:
        """Flush until no append waits."""
        try:
            while self._waiting:
                await self._executors.flush.run(self._flush)
                self._settle()
        except BaseException as error:
            # The log is fenced, or the event loop ends. No append may wait forever.
            for append in self._waiting:
                if not append.outcome.done():
                    append.outcome.set_exception(copy(error))
                self._waiting_bytes.release(append.size_bytes)
            self._waiting.clear()
            self._log._commits.watches.end()
            self._wake_readers()
            if not isinstance(error, Exception):
                raise
        finally:
            self._flushing = None

    def _settle(self) -> None:
        """Complete the appends that are durable, and fail those that were rolled back."""
        while self._waiting:
            append = self._waiting[0]
            state = append.state
            if not state.is_done and state.error is None:
                break
            self._waiting.popleft()
            self._waiting_bytes.release(append.size_bytes)
            if append.outcome.done():
                continue
            if state.error is not None:
                append.outcome.set_exception(state.error)
            else:
                append.outcome.set_result(state)
        self._wake_readers()

    def _encoded(self, records: Iterable[Any]) -> Iterable[RecordLike]:
        return many_records(records) if self._coder is None else self._coder.encode_all(records)

    def _decoded(self, records: AsyncIterator[Any]) -> AsyncIterator[Any]:
        return records if self._coder is None else self._coder.decode_async(records)

    def _read_from(self, start: Start | None, read: _Read) -> AsyncIterator[Any]:
        """The decoded records of ``read(start)``. A time is turned into an offset only when the
        iteration begins, because that reads the disk."""
        start = argument(start)
        if isinstance(start, datetime):
            return self._decoded(self._read_since(time_in_ms(start), read))
        return self._decoded(read(start))

    @complete_read
    async def _read_since(self, time_ms: int, read: _Read) -> AsyncIterator[Any]:
        async for record in read(await self.offset_for_time(time_ms)):
            yield record

    def _wake_from_thread(self) -> None:
        with suppress(RuntimeError):
            # The event loop may be closed. Then no task waits.
            self._loop.call_soon_threadsafe(self._wake_readers)

    def _wake_readers(self) -> None:
        grown, self._grown = self._grown, asyncio.Event()
        grown.set()

    async def _read(
        self, cursor: Cursor, end: int | None, follow: bool
    ) -> AsyncIterator[Iterable[Record]]:
        """The records from ``cursor`` up to ``end``. With ``follow`` it waits for more, and ends
        without an error when the log is closed."""
        while end is None or cursor.offset < end:
            limit = self.end_offset
            if cursor.offset >= limit:
                if not follow or not await self._wait_beyond(cursor.offset):
                    return
                continue
            limit = limit if end is None else Offset(min(limit, end))
            runs = cursor.runs(limit)
            try:
                while (records := await self._run_read(partial(next, runs, None))) is not None:
                    yield records
            except Closed:
                if follow:
                    return
                raise
            finally:
                if self._closing is None:
                    # On the read thread, which may still be using it if this task was cancelled.
                    _ = self._executors.read.run(runs.close)

    async def _wait_beyond(self, offset: int) -> bool:
        """Wait until the record at ``offset`` can be read. Return False if the log was closed
        first. Raises LogFenced if it was fenced first."""
        while self.end_offset <= offset:
            if self._closing is not None:
                return False
            self._log._source.check_usable()
            self._check_loop()
            await self._grown.wait()
        return True

    async def _read_versioned(
        self, reader: "AsyncRecordReader", end: int | None, follow: bool
    ) -> AsyncIterator[Iterable[VersionedRecord]]:
        while end is None or reader.offset < end:
            records = await reader.read(wait=follow)
            if not records:
                return
            yield records if end is None else until(records, end)

    @complete_read
    async def _read_backward(
        self, start: int, end: int, wanted: ReadFilter | None
    ) -> AsyncIterator[Record]:
        lists = lists_backward(self._log._source, start, end, wanted)
        while (batches := await self._run_read(partial(next, lists, None))) is not None:
            for record in newest_first(batches, start, end):
                yield record

    def _reader(self, chunks: "Chunks", start: int) -> "AsyncRecordReader":
        from quorumlog.embedded.aio_record_reader import AsyncRecordReader

        return AsyncRecordReader(
            chunks,
            start,
            lambda: self.end_offset,
            self._wait_beyond,
            self._run_read,
            self._log._commits.watches,
        )

    @complete_read
    async def _read_pages(self, items: Iterator[Item]) -> AsyncIterator[Item]:
        """``items``, which are read on the read thread, in growing lists."""
        count = _FIRST_PAGE
        has_more = True
        while has_more:
            page, has_more = await self._run_read(partial(take_page, items, count))
            for item in page:
                yield item
            count = min(2 * count, _MAX_PAGE)

    def _run_read(self, function: Callable[[], T]) -> Awaitable[T]:
        self._check_open()
        return self._executors.read.run(function)

    async def _close(self) -> None:
        self._waiting_bytes.fail_waiters(
            Closed("the log was closed before the records were appended")
        )
        self._wake_readers()
        if self._flushing is not None:
            await asyncio.wait([self._flushing])
        try:
            await self._executors.flush.run(self._log.close)
        finally:
            for thread in self._threads:
                await to_thread(thread.close)

    def _check_loop(self) -> None:
        self._affinity.check_loop(asyncio.get_running_loop())

    def _check_open(self) -> None:
        if self._closing is not None:
            raise Closed("the log is closed")
        self._log._check_open()
