"""Group commit: appends of any number of threads or tasks share one write and one fdatasync.

A signal handler may raise an exception (Ctrl-C) at any point. Then the record is in the log, and
durable with the next flush, or it is not; nothing else changes. For this reason, locks are taken by
``with``, because no handler runs between taking the lock and entering the block. Work of several
steps can be repeated.
"""

from _thread import LockType
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from threading import Lock, get_ident, main_thread
from time import monotonic, sleep
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock
from quorumlog._base.scalars import argument
from quorumlog._base.signal_handlers import has_interrupted, reraise_interruption
from quorumlog.embedded.watches import Watches
from quorumlog.errors import DiskFull, WrongContext, WrongExpectedOffset
from quorumlog.log.format.batch import Batch, Draft
from quorumlog.log.key_index.conditions import prepare_if_met
from quorumlog.log.log import Log
from quorumlog.types import Appended, ExpectedVersions, Offset

if TYPE_CHECKING:
    from quorumlog.log.key_index.appends import KeyedAppends
    from quorumlog.log.key_index.recent import PreparedBatch

_FIRST_TERM = 1
_READ_WAIT_S: Final = 1.0
_KEPT_BATCHES: Final = 256
"""A thread that appends alone leaves up to twice this many batches in memory. Tens of thousands of
small ones would keep the garbage collector busy."""


@dataclass(slots=True, eq=False)
class Ticket:
    """An append that waits for its flush.

    Attributes:
        gate: the lock that is shared by all appends between two flushes, see
            :meth:`GroupCommit.commit`.
        is_done: the append is as durable as ``fsync`` promises.
        error: why the append was rolled back, or None.
        versions: the versions of the records with keys, if the log has a key index.
    """

    index: int
    base_offset: Offset
    end_offset: Offset
    gate: LockType
    is_done: bool = False
    error: DiskFull | None = None
    versions: tuple[int, ...] = ()
    timestamp_ms: int = 0

    @property
    def is_settled(self) -> bool:
        return self.is_done or self.error is not None

    @property
    def appended(self) -> Appended:
        return Appended(self.base_offset, self.versions)


class GroupCommit:
    """The only writer of ``log``. Any thread may call any method.

    Attributes:
        durable_end: the offset after the last record that is as durable as ``fsync`` promises.
        durable_index: the index of the last such batch. It moves together with ``durable_end``,
            and after the commit floor of the log.
        keyed: adds the versions of keys to the records. None: the log has no key index.
        watches: of the readers that wait for certain records. Only with a key index.
        flush_mutex: held by the thread that flushes. Lock order: a gate, then this, then ``mutex``.
    """

    def __init__(self, log: Log, clock: Clock, on_written: Callable[[], None]) -> None:
        """``on_written`` is called after each flush that wrote something."""
        self._log = log
        self._log_lock = log.lock
        self._clock = clock
        self._on_written = on_written
        self.on_full: Callable[[], object] = _nothing
        """Called after appends were rolled back because the disk is full."""
        self.mutex = Lock()
        """Guards the order of appends, the tickets and ``durable_end``. Never held during the
        fdatasync of a flush."""
        self.flush_mutex = Lock()
        self.durable_end = log.end_offset
        self.durable_index: int = log.last_index
        self._waiting: deque[Ticket] = deque()
        self._gate = Lock()
        """The gate of the appends that arrive now. The flush that covers them replaces it."""
        self._followers: dict[LockType, None] = {}
        """Each thread that waits for more records waits for its own lock. A ``Condition`` can leave
        its mutex in the wrong state when a signal handler raises."""
        self.watches = Watches(log)
        self.keyed: KeyedAppends | None = None
        self._full: DiskFull | None = None
        """Set while the appends that a full disk refused are being rolled back."""
        log.advance_commit_floor(log.last_index)

    @property
    def waiting(self) -> int:
        """Number of appends that wait for a flush."""
        return len(self._waiting)

    @property
    def followers(self) -> int:
        """Number of threads that wait for more records."""
        return len(self._followers)

    def wait_beyond(
        self, offset: int, is_closed: Callable[[], bool], timeout_s: float | None = None
    ) -> bool:
        """Wait until the record at ``offset`` is durable, or until ``is_closed`` is true after a
        notification. False: neither was the case within ``timeout_s``."""
        deadline_s = monotonic() + (timeout_s or 0.0)
        woken = Lock()
        woken.acquire()
        self._followers[woken] = None
        try:
            while self.durable_end <= offset and not is_closed():
                left_s = -1 if timeout_s is None else max(deadline_s - monotonic(), 0.0)
                if not woken.acquire(timeout=left_s):
                    return False
            return True
        finally:
            del self._followers[woken]

    def wake_followers(self) -> None:
        """Let the threads that wait for more records check whether they can continue. This waits
        for no lock, so a signal handler can call it."""
        for woken in self._followers.copy():
            if woken.locked():
                try:
                    woken.release()
                except RuntimeError as error:  # another thread has just done that
                    reraise_interruption(error)

    def append(self, draft: Draft, expected_end: int | None) -> Offset:
        """As ``submit`` and ``commit``, for a log without a key index. A thread that is alone
        flushes at once, so it needs no ticket."""
        is_busy = self.flush_mutex.locked() or self.mutex.locked() or self._log_lock.locked()
        if is_busy or self._waiting:
            return self.commit(self.submit(draft, expected_end))
        with self.flush_mutex:
            with self.mutex:
                batch = self._stamp(draft, expected_end)
                self._log.append([batch])
            full, header = self._flush(), batch.header
            if full is not None:
                raise _rolled_back(full)
            if header.index % _KEPT_BATCHES == 0:
                self._log.expire_before(header.index - _KEPT_BATCHES)
        return header.base_offset

    def submit(
        self,
        draft: Draft,
        expected_end: int | None = None,
        conditions: ExpectedVersions | None = None,
        check: "Callable[[PreparedBatch], None] | None" = None,
    ) -> Ticket:
        """Append in memory, and return at once. The next flush writes the batch.

        With a key index, ``check`` gets the batch if its conditions are met, and may raise.

        Raises:
            WrongExpectedOffset: the log, including appends that wait for a flush, has another end.
            LogFenced, Closed
            KnownRecordId, ConditionFailed, IndexBehind: only with a key index, see
                :meth:`KeyedAppends.prepare`.
        """
        self._check_not_reentered()
        log = self._log
        versions: tuple[int, ...] = ()
        with self.mutex:
            if self.keyed is not None:
                prepared = self._prepare(self.keyed, draft, expected_end, conditions)
                if check is not None:
                    check(prepared)
                draft, _, versions = prepared
            batch = self._stamp(draft, expected_end)
            header = batch.header
            ticket = Ticket(header.index, header.base_offset, header.next_offset, self._gate)
            ticket.versions, ticket.timestamp_ms = versions, header.timestamp_ms
            try:
                self._waiting.append(ticket)
                log.append([batch])
                if self.watches.active:
                    self.watches.appended(batch)
            except BaseException:
                self.watches.wake_all(header.base_offset)
                if log.next_index == ticket.index and ticket in self._waiting:
                    self._waiting.remove(ticket)
                raise
            if self.keyed is not None:
                self.keyed.recent.appended(batch)
        return ticket

    def _stamp(self, draft: Draft, expected_end: int | None) -> Batch:
        """The next batch of the log. The caller holds ``mutex``."""
        end, now_ms = self._log.end, self._clock.wall_ms()
        if expected_end is not None and end.end_offset != expected_end:
            raise WrongExpectedOffset(argument(expected_end), end.end_offset)
        timestamp_ms = now_ms if now_ms > end.last_timestamp_ms else end.last_timestamp_ms
        return draft.stamp(
            end.next_index, end.last_term or _FIRST_TERM, end.end_offset, timestamp_ms
        )

    def _prepare(
        self,
        keyed: "KeyedAppends",
        draft: Draft,
        expected_end: int | None,
        conditions: ExpectedVersions | None,
    ) -> "PreparedBatch":
        if expected_end is None:
            return keyed.prepare(draft, conditions)
        prepare = partial(keyed.prepare, draft, conditions)
        return prepare_if_met(prepare, expected_end, self._log.end_offset)

    def commit(self, ticket: Ticket) -> Offset:
        """Return the offset of the append when it is durable. This thread or another one flushes.

        The threads pass the gate of their tickets one after the other. The first one flushes for
        all. Each of the others finds its append durable, and lets the next one through. So a flush
        wakes only one of its own threads, and the thread that flushes next. If it woke all threads
        at once, they would compete for the interpreter. Appends that arrive during a flush wait at
        another gate.

        Raises:
            DiskFull: the append was rolled back.
            LogFenced, Closed: the record may or may not be in the log after the next open.
        """
        with ticket.gate:
            if not ticket.is_settled:
                with self.flush_mutex:
                    if not ticket.is_settled:
                        self._flush()
        if ticket.error is not None:
            raise ticket.error
        return ticket.base_offset

    def flush(self) -> None:
        """Write all appends that wait. Their tickets have the results.

        Raises:
            LogFenced, Closed
        """
        with self.flush_mutex:
            self._flush()

    def sync(self) -> None:
        """Flush, and call fdatasync whatever the ``fsync`` setting is.

        Raises:
            DiskFull: there is no space for the mark.
            LogFenced, Closed
        """
        self._check_not_reentered()
        with self.flush_mutex:
            self._flush()
            self._log.sync()

    def _check_not_reentered(self) -> None:
        """Refuse the write of a signal handler that would wait for the call it has interrupted."""
        is_busy = self.flush_mutex.locked() or self.mutex.locked() or self._gate.locked()
        if is_busy and _has_interrupted(__name__):
            raise _reentered("another write")
        lock = self._log_lock
        if lock.locked() and _has_interrupted("quorumlog.log."):
            # The lock does not tell who has it. Another thread would soon release it.
            deadline_s = monotonic() + _READ_WAIT_S
            while lock.locked():
                if monotonic() > deadline_s:
                    raise _reentered("a read")
                sleep(_READ_WAIT_S / 100)

    def _flush(self) -> DiskFull | None:
        """Flush, or roll the appends back and return why. The caller holds ``flush_mutex``."""
        if self._waiting:
            gate = Lock()
            with self.mutex:
                self._gate = gate
        if self._full is None:
            try:
                flushed = self._log.flush()
            except DiskFull as error:
                self._full = error
        full = self._full
        if full is not None:
            self._roll_back(full)
            return full
        self._log.advance_commit_floor(flushed.last_index)
        try:
            self._settle(flushed.last_index)
        except BaseException:
            # Interrupted before all waiting threads were notified. Without this, followers would
            # wait until the next append.
            self._settle(flushed.last_index)
            raise
        self._on_written()
        return None

    def _settle(self, last_index: int) -> None:
        """Mark the appends through ``last_index`` as durable, and notify the threads that wait for
        records."""
        with self.mutex:
            waiting = self._waiting
            while waiting and waiting[0].index <= last_index:
                ticket = waiting[0]
                # In one statement, so that reads by key and by offset find the same records.
                self.durable_end, self.durable_index = ticket.end_offset, ticket.index
                ticket.is_done = True
                waiting.popleft()
            if self.durable_index < last_index:
                # The last append had no ticket. All that came during the flush have one.
                end_offset = waiting[0].base_offset if waiting else self._log.end.end_offset
                self.durable_end, self.durable_index = end_offset, last_index
            if self._followers:
                self.wake_followers()

    def _roll_back(self, error: DiskFull) -> None:
        """Roll back the appends that wait, because the disk is full. Then a caller that retries
        does not append its record twice."""
        none_waiting: deque[Ticket] = deque()
        with self.mutex:
            for ticket in self._waiting:
                ticket.error = _rolled_back(error)
            self._log.truncate(self._log.durable_index + 1)
            if self.keyed is not None:
                self.keyed.recent.reset()
            # In one statement. After an interruption between two statements, the next appends would
            # be rolled back too.
            self._waiting, self._full = none_waiting, None
        # Removes batches that already reached a file. If even this needs space, the next flush does
        # it.
        with suppress(DiskFull):
            self._log.flush()
        self.on_full()


def _has_interrupted(module_prefix: str) -> bool:
    return get_ident() == main_thread().ident and has_interrupted(module_prefix)


def _reentered(call: str) -> WrongContext:
    return WrongContext(
        f"a signal handler cannot write to a log while it interrupts {call}: set a flag in the "
        "handler, and write after it has returned"
    )


def _rolled_back(error: DiskFull) -> DiskFull:
    return DiskFull(f"{error}: this append was rolled back")


def _nothing() -> None:
    """The default of ``on_full``: nothing can free space."""
