"""The key index of an embedded log: appends with versions, and reads by key.

With ``key_index=True``, the records of each key get the versions 0, 1, 2 and so on, and an append
can have conditions on them. The rules are in :mod:`quorumlog.log.key_index`. :class:`KeyedLog` runs
them in the calling thread. If they raise ``IndexBehind``, it advances the index, and repeats the
call. A thread of its own advances the index shortly after each append.

An append takes one of three ways:

- A thread that finds the log idle, and always the main thread, appends its own batch (``append``).
- Other threads wait until the running flush ends. One of them then carries out all their appends.
- The tasks of an ``AsyncLog`` call ``enqueue``, and its flush thread calls ``append_all``.

In the last two ways, independent appends become one batch, which is cheaper. If that
is not possible, each gets its own batch, and they still share one flush.

A *draft* is an encoded batch that has no offsets yet. ``GroupCommit.submit`` checks its conditions,
appends it, and returns a *ticket*, which gets the outcome of the flush.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from threading import Lock, get_ident, main_thread
from time import monotonic
from typing import Final, TypeVar, cast

from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.logger import get_logger
from quorumlog.embedded.background import Syncer
from quorumlog.embedded.commit import GroupCommit, Ticket
from quorumlog.errors import (
    Closed,
    ConditionFailed,
    OffsetOutOfRange,
    QueryConflict,
    QuorumlogError,
    StorageError,
)
from quorumlog.log.format.batch import Batch, Draft
from quorumlog.log.key_index.appends import MAX_JOINED_BYTES, KeyedAppends, KnownRecordId
from quorumlog.log.key_index.index import IndexBehind, KeyIndex
from quorumlog.log.key_index.joining import NotIndependent, joined, shares_of
from quorumlog.log.key_index.page_read import IdRead, PageRead, Reading, StartMoved, present_keys
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import (
    QueryCondition,
    QueryPage,
    QueryRead,
    ReadNeeded,
    SearchCondition,
)
from quorumlog.log.key_index.query_check import QueryCheck
from quorumlog.log.key_index.query_read import QueryReading
from quorumlog.log.key_index.recent import Committed, PreparedBatch, RecentKeys
from quorumlog.log.key_index.store import Found, KeyStore
from quorumlog.log.log import Log
from quorumlog.log.positions.writer import PositionWriter
from quorumlog.types import (
    Appended,
    ExpectedVersions,
    Offset,
)

T = TypeVar("T")

_log = get_logger(__name__)

_ADVANCE_S: Final = 0.2
"""The delay between an append and its entry in the store."""

_IDLE_S: Final = 60.0
"""An idle log looks this often for keys that are due to leave the index."""

_MAINTENANCE_S: Final = 0.6
"""After this much of a long merge, the thread pauses, and advances the index."""

_MAX_HELD_RECORDS: Final = 20_000
"""If more records wait in memory for the index, the next append advances it. The thread of the
index may be slower than the threads that append."""

_POSITION_STEPS: Final = 16
"""Steps of writing position files, after which the index comes first again."""
_LAST_POSITION_STEPS: Final = 4
"""Those at the close, for the newest records. A short program may never give the thread time."""

_MAX_PAGE: Final = 512
_NOTHING: Final = Appended(Offset(0), ())
"""The result of an append that has none yet."""
_ATTEMPTS: Final = 5
"""How often a call is tried. In between, the index advances, or is built again."""

_NOT_JOINED: Final = (
    ConditionFailed,
    QueryConflict,
    KnownRecordId,
    NotIndependent,
    ReadNeeded,
    IndexBehind,
    StorageError,
)
"""After these errors of a joined batch, the appends are tried one by one. So each gets its own
result."""


@dataclass(slots=True, eq=False)
class KeyedAppend:
    """An append that another thread carries out, and then its result.

    Attributes:
        is_done: it has succeeded, and ``appended`` is the result.
        error: why it has failed, or None.
    """

    draft: Draft
    expected_end: int | None
    conditions: ExpectedVersions | None
    query: QueryCheck | None = None
    is_done: bool = False
    error: BaseException | None = None
    appended: Appended = _NOTHING
    timestamp_ms: int = 0

    @property
    def arguments(self) -> tuple[Draft, int | None, ExpectedVersions | None, QueryCheck | None]:
        return self.draft, self.expected_end, self.conditions, self.query

    @property
    def is_settled(self) -> bool:
        return self.is_done or self.error is not None

    @property
    def base_offset(self) -> Offset:
        return self.appended.offset


class KeyedLog:
    """The part of an embedded log that deals with keys. Any thread may call any method. All of them
    block, except ``enqueue``. Reads see every append that has returned."""

    def __init__(
        self,
        log: Log,
        commits: GroupCommit,
        store: KeyStore,
        compression_level: int | None,
    ) -> None:
        self._log = log
        self._commits = commits
        self._is_stopped = self._is_closed = False
        self._index = KeyIndex(log, store)
        self._index.open()
        self.drop_expired()
        self._recent = RecentKeys(log, self._index)
        self._appends = KeyedAppends(self._recent, compression_level)
        commits.keyed = self._appends
        self._queue: deque[KeyedAppend] = deque()
        """The appends of ``enqueue``."""
        self._of_threads: deque[KeyedAppend] = deque()
        """The appends of ``_append_with_others``. Their threads wait at ``_gate``."""
        self._gate = Lock()
        """Shared by the threads that arrive during one flush. Each round replaces it."""
        self._appending = Lock()
        """Held by the thread that carries out the appends of the others."""
        self._positions = PositionWriter(log)
        self._thread = Syncer(self._advance_quietly, _ADVANCE_S, _IDLE_S)
        # The store may be behind the log, or new.
        self._thread.written()

    def written(self) -> None:
        """Schedule that the index advances, because something was written."""
        self._thread.written()

    def stop(self) -> None:
        """End the thread. Can be repeated after an interruption."""
        self._is_stopped = True
        self._index.stop()
        self._thread.stop()

    def close(self) -> None:
        self._is_closed = True
        self._index.close()
        self._write_positions(_LAST_POSITION_STEPS)

    def submit(
        self,
        draft: Draft,
        expected_end: int | None,
        conditions: ExpectedVersions | None,
        query: QueryCheck | None = None,
    ) -> Ticket:
        """Append ``draft`` without flushing it, also while the index has to be rebuilt. The caller
        then commits the ticket, or flushes."""
        if self._recent.held_records > _MAX_HELD_RECORDS:
            self._advance()
        submit = partial(self._commits.submit, draft, expected_end, conditions)
        if query is not None:
            submit = partial(submit, lambda _: query.check(self._recent))
        return self._with_index(submit)

    def append(
        self,
        draft: Draft,
        expected_end: int | None,
        conditions: ExpectedVersions,
        unless: QueryCondition | None = None,
    ) -> Ticket | KeyedAppend:
        """Implement :meth:`EmbeddedLog.append_keyed`. The returned append has succeeded.

        It is a ticket if this thread has appended its own batch, and otherwise a ``KeyedAppend``.
        """
        query = None if unless is None else QueryCheck(unless)
        is_busy = self._of_threads or self._appending.locked() or self._commits.flush_mutex.locked()
        # A signal handler may interrupt the main thread, so no other append may depend on it.
        if is_busy and get_ident() != main_thread().ident:
            return self._append_with_others(KeyedAppend(draft, expected_end, conditions, query))
        return self._append_alone(draft, expected_end, conditions, query)

    def _append_alone(
        self,
        draft: Draft,
        expected_end: int | None,
        conditions: ExpectedVersions | None,
        query: QueryCheck | None,
    ) -> Ticket | KeyedAppend:
        while True:
            try:
                ticket = self.submit(draft, expected_end, conditions, query)
            except ReadNeeded:
                self._read_for(cast("QueryCheck", query))
                continue
            except KnownRecordId as known:
                earlier = self._earlier(draft, known)
                if earlier is None:
                    continue
                return KeyedAppend(draft, expected_end, conditions, is_done=True, appended=earlier)
            self._commits.commit(ticket)
            return ticket

    def _read_for(self, query: QueryCheck) -> None:
        self._commits.flush()
        while query.take(self.read_query(query.read)):
            pass

    def _append_with_others(self, append: KeyedAppend) -> KeyedAppend:
        """Wait for the present flush. Then one thread carries out the appends of all that have
        waited.

        The threads pass their gate one after the other. The first one does the work, and each of
        the others finds its append settled. So they do not all wake at once and compete for the
        interpreter.
        """
        self._of_threads.append(append)
        with self._gate:
            if not append.is_settled:
                with self._appending:
                    if not append.is_settled:
                        self._append_for_threads()
        if append.error is not None:
            raise append.error
        return append

    def _append_for_threads(self) -> None:
        """Carry out all waiting appends. Each of them has a result or an error afterwards."""
        # Wait for the running flush, during which more appends gather. Later ones get a new gate.
        with self._commits.flush_mutex:
            self._gate = Lock()
        appends = _take_all(self._of_threads)
        try:
            self._carry_out(appends)
        except BaseException as error:
            # Each thread raises its own error, this one too. Copies keep their tracebacks apart.
            for append in appends:
                if not append.is_settled:
                    append.error = copy(error) if isinstance(error, QuorumlogError) else error

    def enqueue(
        self,
        draft: Draft,
        expected_end: int | None,
        conditions: ExpectedVersions | None,
        unless: QueryCondition | None = None,
    ) -> KeyedAppend:
        """Let the next ``append_all`` append ``draft``. Does not block."""
        query = None if unless is None else QueryCheck(unless)
        append = KeyedAppend(draft, expected_end, conditions, query)
        self._queue.append(append)
        return append

    def append_all(self) -> None:
        """Carry out the appends of ``enqueue`` in their order. They share one flush.

        Raises:
            LogFenced, Closed: some of them have neither a result nor an error.
        """
        self._carry_out(_take_all(self._queue))

    def _carry_out(self, appends: Sequence[KeyedAppend]) -> None:
        """Append and flush ``appends``, and store the result or the error in each."""
        if len(appends) > 1 and self._append_together(appends):
            return
        tickets: list[tuple[KeyedAppend, Ticket]] = []
        repeated: list[KeyedAppend] = []
        for append in appends:
            try:
                tickets.append((append, self.submit(*append.arguments)))
            except (KnownRecordId, ReadNeeded):
                repeated.append(append)
            except QuorumlogError as error:
                append.error = error
        try:
            if tickets:
                self._commits.flush()
        finally:  # another thread may have flushed, and then closed the log
            for append, ticket in tickets:
                append.appended = ticket.appended
                append.timestamp_ms = ticket.timestamp_ms
                append.error = ticket.error
                append.is_done = ticket.is_done
        # After the flush, because the earlier append may be one of this round.
        for append in repeated:
            try:
                done = self._append_alone(*append.arguments)
                append.appended, append.timestamp_ms = done.appended, done.timestamp_ms
                append.is_done = True
            except QuorumlogError as error:
                append.error = error

    def _append_together(self, appends: Sequence[KeyedAppend]) -> bool:
        """Append one batch for all. False: nothing was appended, and each needs its own check."""
        parts: list[tuple[Draft, ExpectedVersions]] = []
        size_bytes = 0
        for append in appends:
            size_bytes += len(append.draft.body)
            if append.conditions is None or append.expected_end is not None:
                return False
            parts.append((append.draft, append.conditions))
        if size_bytes > MAX_JOINED_BYTES or self._recent.held_records > _MAX_HELD_RECORDS:
            return False
        draft, conditions = joined(parts)
        checks = {number: each.query for number, each in enumerate(appends) if each.query}
        shares: list[tuple[int, tuple[int, ...]]] = []

        def divide(prepared: PreparedBatch) -> None:
            """Runs before the batch is appended, so that NotIndependent prevents that."""
            shares.extend(shares_of(parts, prepared, checks))
            for query in checks.values():
                query.check(self._recent)

        try:
            ticket = self._commits.submit(draft, None, conditions, divide)
        except _NOT_JOINED:
            return False
        try:
            self._commits.flush()
        finally:
            for append, (delta, versions) in zip(appends, shares, strict=True):
                append.appended = Appended(Offset(ticket.base_offset + delta), versions)
                append.timestamp_ms = ticket.timestamp_ms
                append.error = None if ticket.error is None else copy(ticket.error)
                append.is_done = ticket.is_done
        return True

    def _earlier(self, draft: Draft, known: KnownRecordId) -> Appended | None:
        """As :meth:`KeyedAppends.repeated`, once the earlier append is durable."""
        if known.offset >= self._commits.durable_end:
            self._commits.flush()
        try:
            batch = self._log.batch_at(known.offset)
        except OffsetOutOfRange:
            return None  # retention has removed it, or a full disk has rolled it back
        return self._appends.repeated(draft, known, batch)

    def truncate(self, key: bytes, before_version: int) -> None:
        """Implement :meth:`EmbeddedLog.truncate_key`."""
        command = self._query(partial(self._index.truncation, key, before_version))
        if command is not None:
            self._commits.commit(self.submit(command.draft(), None, None))

    def forget_compacted(self, changed: Sequence[tuple[Batch, Batch | None]]) -> None:
        """Remove from the index the records that compaction removes. ``changed`` has each batch
        with what remains of it."""
        self._query(partial(self._index.forget_compacted, changed))

    # -- queries -------------------------------------------------------------------------------

    def read_page(self, read: KeyRead) -> RecordPage:
        """One page of the records of a key."""
        return self._run(PageRead(self._recent, self._committed(), read))

    def read_id(self, record_id: bytes) -> RecordPage:
        """The record with this id, unless there is none or it is deleted."""
        return self._run(IdRead(self._recent, self._committed(), record_id))

    def read_query(self, read: QueryRead) -> QueryPage:
        """One page of the records that match a query."""
        index = self._index
        if any(item.tags for item in read.items):
            index.expect_tags()
            while index.first_unchecked is not None:
                index.check_tags()
        return cast("QueryPage", self._run(QueryReading(self._recent, self._committed(), read)))

    def _committed(self) -> Committed:
        """The offset comes first, so that no batch before it is after the index."""
        start_offset, end_offset = self._index.start_offset, self._commits.durable_end
        return Committed(self._commits.durable_index, end_offset, start_offset)

    def _run(self, reading: Reading) -> RecordPage:
        page = None
        while page is None:
            page = self._with_index(partial(self._attempt, reading))
        if self._positions.is_due:  # after a damaged row, or a compaction
            self._thread.written()
        return page

    def _attempt(self, reading: Reading) -> RecordPage | None:
        try:
            return reading.run(self._log.records_at)
        except StartMoved:
            reading.committed = self._committed()
            return None

    def find(self, condition: SearchCondition, offsets: range, limit: int) -> Found:
        """As ``KeyIndex.find``. It does not wait for the index: what that lacks is to be scanned.
        Raises StorageError and Closed."""
        found = self._index.find(condition, offsets, limit)
        if self._index.is_damaged or self._index.first_unchecked is not None:
            self._thread.written()
        self._check_not_closed()
        return found

    @complete_read
    def keys(self, prefix: bytes) -> Iterator[bytes]:
        """The keys that begin with ``prefix``, sorted, without those whose newest record is a
        tombstone."""
        after: bytes | None = None
        while True:
            keys, after = self._query(partial(present_keys, self._index, prefix, after, _MAX_PAGE))
            yield from keys
            if after is None:
                return

    def _query(self, query: Callable[[], T]) -> T:
        """Return ``query()`` when the index has every append that has returned."""
        return self._with_index(partial(self._index.ask, query, self._commits.durable_index))

    def _with_index(self, call: Callable[[], T]) -> T:
        """Return ``call()``, and advance the index whenever it needs that."""
        for _ in range(_ATTEMPTS):
            try:
                return call()
            except IndexBehind:
                if self._is_stopped:
                    raise Closed("the log is closed") from None  # a stopped index does not advance
            except StorageError:
                self._check_not_closed()
                raise
            self._advance()
        raise StorageError("the key index cannot be read")

    def _advance(self) -> None:
        try:
            self._index.advance(self._commits.durable_index, self._recent.versions_of)
        except StorageError:
            self._check_not_closed()
            raise

    def _check_not_closed(self) -> None:
        """A signal handler or another thread may close the log during a call."""
        if self._is_closed:
            raise Closed("the log is closed")

    def drop_expired(self) -> None:
        """Tell the index where the log begins, if that is due. A small index drops the expired keys
        at once. A larger one needs a purge, which takes as long as the index is large."""
        now_s = monotonic()
        if self._index.has_expired_entries(now_s):
            self._index.maintain(now_s)

    def finish_maintenance(self) -> None:
        """Do all merges and purges that are due. A short program ends before the thread has."""
        index = self._index
        while index.needs_maintenance(now_s := monotonic()):
            index.maintain(now_s)

    def _advance_quietly(self) -> None:
        """The work of the thread: add the new batches to the index, and maintain its store."""
        try:
            self._advance()
            deadline_s = monotonic() + _MAINTENANCE_S
            while self._index.has_work(now_s := monotonic()):
                if now_s > deadline_s or not self._index.needs_maintenance(now_s):
                    self._thread.written()
                    break
                self._index.maintain(now_s)
            if self._index.first_unchecked is not None:
                while self._index.first_unchecked is not None and monotonic() < deadline_s:
                    self._index.check_tags()
                self._thread.written()
        except (QuorumlogError, OSError) as error:
            # The next append or read tries again, and reports the error.
            _log.warning("key_index_not_advanced", error=str(error))
        if self._write_positions(_POSITION_STEPS) or self._index.is_damaged:
            self._thread.written()

    def _write_positions(self, max_steps: int) -> bool:
        """Returns whether more steps are needed."""
        return all(self._positions.step() for _ in range(max_steps))


def _take_all(queue: deque[KeyedAppend]) -> list[KeyedAppend]:
    """Remove and return the appends that are in ``queue`` now. Other threads may add more
    meanwhile."""
    return [queue.popleft() for _ in range(len(queue))]
