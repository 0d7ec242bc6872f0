"""Writes term, vote and log to disk, and holds back the messages that depend on these writes.

Raft lets a node promise only what it will still know after a crash. So a vote waits for a *save*,
which syncs term and vote (the *hard state*), and an acknowledgement waits for a *flush*, which
syncs the new batches of the log.

The driver of a replica hands over both with ``enqueue``, and then calls ``start``, which saves. The
pipeline flushes: with the journal while several groups of the node write, and otherwise by calling
``flush``. The state of the flush changes only in these ways:

==========  ==========================================================  ==========
from        by                                                          to
==========  ==========================================================  ==========
idle        ``flush``                                                   direct
direct      the end of that flush                                       idle
idle        ``wait_for_journal``                                        queued
queued      ``journal_declined``                                        idle
queued      ``journal_write_began``                                     journaling
journaling  ``journal_write_succeeded``, ``journal_write_failed``       idle
==========  ==========================================================  ==========

Any other call raises InvariantViolation, and so does a write that begins during a save.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, Literal, Protocol

from quorumlog._base.ports import Clock, Executor
from quorumlog._base.runtime.tasks import as_future
from quorumlog.errors import DiskFull, InvariantViolation
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.log import Log
from quorumlog.log.writing.flusher import Flushed
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.flush_place import FlushRunner
from quorumlog.replication.space_reserve import Purpose, SpaceReserve
from quorumlog.replication.worklists import Outgoing, Worklists
from quorumlog.types import METADATA_GROUP, RaftGroupId

TIMER_STEP_S: Final = 0.001
"""uvloop rounds delays to milliseconds. A shorter timer would fire at once, again and again, until
its time has come."""

_FlushState = Literal["idle", "direct", "queued", "journaling"]


class SharedJournal(Protocol):
    """What a persister tells the :class:`~quorumlog.replication.journal.journal.Journal`."""

    def release(self, group: RaftGroupId, deferred: Sequence[Batch] = ()) -> None: ...

    async def leave(self, group: RaftGroupId) -> None: ...


class WriteListener(Protocol):
    """The receiver of the results of writes. :class:`~quorumlog.replication.driver.CoreDriver`
    implements and explains these methods."""

    def hard_state_saved(self, messages: Sequence[Outgoing]) -> None: ...

    def send(self, messages: Sequence[Outgoing]) -> None: ...

    def disk_full(self, error: DiskFull) -> None: ...

    def disk_idle(self) -> None: ...

    def disk_failed(self, error: Exception) -> None: ...


class Persister:
    """The writer of one replica. It runs at most one save of term and vote at a time, and at most
    one flush of the log or one journal write.

    A save does not wait for a flush, because a slow disk would delay votes by seconds. A flush
    waits for a save, so that no batch is on disk before its term.

    Attributes:
        messages: they wait for the next flush. A running one has taken its own with it.
        is_saving: term and vote are not on disk yet. Until then this node cannot take part in an
            election.
        full: the error of a full disk until the next attempt to write; otherwise None.
        full_in_a_row: the number of such errors since the last flush that has succeeded.
        is_only_member: ``RaftCore.leads_alone`` when the driver last took the outputs of the core.
    """

    # With 30 attributes or more, each object would get a large dictionary of its own.
    __slots__ = (
        "_clock",
        "_config",
        "_driver",
        "_executor",
        "_flush",
        "_flush_messages",
        "_flushes",
        "_group",
        "_hard_state",
        "_hard_state_executor",
        "_hard_state_file",
        "_hard_state_messages",
        "_has_waiting_leader",
        "_is_checkpoint_due",
        "_is_fenced",
        "_is_save_refused",
        "_journal",
        "_log",
        "_loop",
        "_needs_next_flush",
        "_replica",
        "_reserve",
        "_saving",
        "_slow_from_s",
        "_state",
        "_sync_timer",
        "_work",
        "full",
        "full_in_a_row",
        "is_only_member",
        "is_saving",
        "messages",
    )

    def __init__(
        self,
        *,
        log: Log,
        hard_state_file: HardStateFile,
        executor: Executor,
        flushes: FlushRunner,
        reserve: SpaceReserve,
        config: ReplicationConfig,
        clock: Clock,
        driver: WriteListener,
        work: Worklists[Any],
        replica: object,
        hard_state_executor: Executor | None = None,
        journal: SharedJournal | None = None,
        group: RaftGroupId = METADATA_GROUP,
    ) -> None:
        """``hard_state_executor`` saves term and vote; None: ``executor`` does. ``journal`` knows
        the log as ``group``. Each flush that succeeds is added to ``work`` for ``replica``."""
        self.messages: list[Outgoing] = []
        self.is_saving = False
        self.full: DiskFull | None = None
        self.full_in_a_row = 0
        self.is_only_member = False
        self._state: _FlushState = "idle"
        self._needs_next_flush = False
        """There is more to flush when the present flush has ended."""
        self._is_checkpoint_due = False
        """The next flush has to be a direct one, even if all batches are durable."""
        self._slow_from_s = 0.0
        """From when the present flush counts as slow, on the monotonic clock."""
        self._has_waiting_leader = False
        self._is_fenced = False
        self._journal = journal
        """None: every flush is a direct one."""
        self._group = group
        self._log = log
        self._hard_state_file = hard_state_file
        self._executor = executor
        self._hard_state_executor = hard_state_executor or executor
        self._flushes = flushes
        self._reserve = reserve
        self._config = config
        self._clock = clock
        self._driver = driver
        self._work = work
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._hard_state: HardState | None = None
        """Term and vote that wait for the next save."""
        self._hard_state_messages: list[Outgoing] = []
        """They wait for the next save."""
        self._saving: asyncio.Future[Any] | None = None
        self._is_save_refused = False
        """There was no space for term and vote. That is rare, because the file already exists."""
        self._flush: asyncio.Future[Any] | None = None
        """The direct flush, while it runs on the executor."""
        self._flush_messages: Sequence[Outgoing] = ()
        """They wait for the running flush or journal write."""
        self._sync_timer: asyncio.TimerHandle | None = None

    @property
    def is_flushing(self) -> bool:
        """Whether the log is being flushed, or waits for the journal."""
        return self._state != "idle"

    @property
    def can_flush(self) -> bool:
        return self._state == "idle" and not self.is_saving and self.full is None

    @property
    def may_use_journal(self) -> bool:
        """Whether a journal write can take the place of the next flush."""
        return self._journal is not None and not self._is_checkpoint_due

    def note_members(self, *, is_only_member: bool) -> None:
        self.is_only_member = is_only_member

    def expect_command(self) -> None:
        """The leader has a command for this replica that follows batches which are not written yet.
        Until they are, they may use the disk reserve."""
        self._has_waiting_leader = True

    def take_slow_flush(self) -> bool:
        """Whether a flush has been in progress for ``slow_disk_s``. True again after each further
        period."""
        now = self._clock.monotonic_s()
        if not self.is_flushing or now < self._slow_from_s:
            return False
        self._slow_from_s = now + self._config.slow_disk_s
        return True

    def enqueue(
        self,
        hard_state: HardState | None,
        messages: Sequence[Outgoing],
        hard_state_messages: Sequence[Outgoing] = (),
    ) -> None:
        """Add a state to save, and messages that wait for the writes before them.

        ``hard_state_messages`` wait for term and vote, ``messages`` for the log as well. If a full
        or hanging disk holds back too many messages, the oldest ones are dropped.
        """
        if hard_state is not None:
            self._hard_state, self.is_saving = hard_state, True
        self._hard_state_messages += hard_state_messages
        del self._hard_state_messages[: -self._config.max_waiting_messages]
        self.send_after_flush(messages)

    def send_after_flush(self, messages: Sequence[Outgoing]) -> None:
        """As :meth:`enqueue` with only ``messages``."""
        self.messages += messages
        limit = self._config.max_waiting_messages
        if len(self.messages) > limit:
            del self.messages[:-limit]

    def start(self) -> bool:
        """Start a save or a checkpoint if one is due, and release the messages that wait for
        nothing. Returns whether the log has to be flushed."""
        if self._hard_state is not None:
            if self._saving is None and not self._is_save_refused:
                self._save()
        elif self._saving is None and self._hard_state_messages:
            messages, self._hard_state_messages = self._hard_state_messages, []
            self._driver.send(messages)
        if self.is_saving or self.full is not None:
            return False
        if self.is_flushing:
            return bool(self.messages) or self._is_checkpoint_due or self._log.dirty
        if self._is_checkpoint_due:
            self.flush()
        elif self._log.dirty:
            return True
        else:
            self._release()
        return False

    def flush(self) -> None:
        """Flush the log directly, if it needs that."""
        if self._state != "idle":
            raise self._unexpected("idle")
        log = self._log
        batches = log.small_flush_batches
        if not (batches or self._is_checkpoint_due or log.dirty):
            self._release()
            return
        self._begin_write("direct")
        self._slow_from_s = self._clock.monotonic_s() + self._config.slow_disk_s
        self._flush = self._flushes.run(
            partial(self._reserve.covering, log.flush, self._purpose),
            self._flush_ended,
            self._executor,
            # With other members, the event loop has their messages to handle meanwhile.
            is_small=not self._is_checkpoint_due
            and (batches == 1 or (batches > 1 and self.is_only_member))
            and (self._flushes.has_timeout or log.check_from_cache()),
            log=log,
            follows_itself=self.is_only_member,
        )

    def flush_again(self) -> None:
        """There are new batches or messages, which the present flush may not cover."""
        if self._state == "idle":
            raise InvariantViolation(f"group {self._group}: no flush is in progress")
        self._needs_next_flush = True

    def _release(self) -> None:
        """The log needs no flush now."""
        self._await_interval()
        if self.messages:
            messages, self.messages = self.messages, []
            self._driver.send(messages)

    # -- the journal ---------------------------------------------------------------------------

    def wait_for_journal(self, now_s: float) -> None:
        """The log is queued for the next journal write."""
        if self._state != "idle":
            raise self._unexpected("idle")
        self._state = "queued"
        self._slow_from_s = now_s + self._config.slow_disk_s

    def journal_declined(self) -> None:
        """The journal does not take the batches. The caller arranges a direct flush."""
        if self._state != "queued":
            raise self._unexpected("queued")
        self._end_without_journal()

    def journal_write_began(self) -> None:
        """The journal has taken all new batches (``Deferral.begin``)."""
        if self._state != "queued":
            raise self._unexpected("queued")
        self._begin_write("journaling")
        self._needs_next_flush = self._is_checkpoint_due

    def journal_write_succeeded(self) -> None:
        if self._state != "journaling":
            raise self._unexpected("journaling")
        self._flush_succeeded(self._log.deferral.confirm())
        if self._is_fenced:
            self._leave_journal()

    def journal_write_failed(self) -> None:
        """Nothing became durable. The caller arranges another flush."""
        if self._state != "journaling":
            raise self._unexpected("journaling")
        self._end_without_journal()

    def _end_without_journal(self) -> None:
        self._flush_failed()
        self._needs_next_flush = False
        if self._is_fenced:
            self._leave_journal()

    @property
    def _awaits_journal(self) -> bool:
        return self._state in ("queued", "journaling")

    async def checkpoint(self) -> None:
        """Flush the log as soon as possible, so that it does not need the journal any more. Waits
        for that flush if it can start now."""
        self._is_checkpoint_due = True
        self._driver.disk_idle()
        if self._flush is not None:
            await asyncio.wait([self._flush])

    def fence(self) -> None:
        """The replica is fenced, so it flushes nothing any more. If it awaits the journal, it
        leaves that afterwards."""
        self._is_fenced = True
        if self._sync_timer is not None:
            self._sync_timer.cancel()
        if not self._awaits_journal:
            self._leave_journal()

    def _leave_journal(self) -> None:
        """Let the journal keep the batches that the segments lack. Only once, because the group may
        have another replica later."""
        journal, self._journal = self._journal, None
        if journal is not None:
            journal.release(self._group, self._log.deferral.deferred())

    # -- saves and flushes ---------------------------------------------------------------------

    async def wait_for_save(self, timeout_s: float) -> None:
        """Return when the save in progress has ended in any way, or after ``timeout_s``."""
        if self._saving is not None:
            await asyncio.wait([self._saving], timeout=timeout_s)

    def _save(self) -> None:
        """Save term and vote on their executor."""
        hard_state, self._hard_state = self._hard_state, None
        messages, self._hard_state_messages = self._hard_state_messages, []
        if hard_state is None:
            return

        def ended(done: "asyncio.Future[Any]") -> None:
            self._saving = None
            self._flushes.latency.ended(began, self._clock.monotonic_s())
            if done.cancelled():
                return
            error = done.exception()
            if isinstance(error, DiskFull):
                # Try again later, unless a newer term or vote has replaced this one.
                if self._hard_state is None:
                    self._hard_state = hard_state
                self._hard_state_messages[:0] = messages
                self._is_save_refused = True
                self._wait_for_space(error)
            elif isinstance(error, Exception):
                self._driver.disk_failed(error)
            elif error is not None:
                raise error
            else:
                self.is_saving = self._hard_state is not None
                self._driver.hard_state_saved(messages)
                self._driver.disk_idle()

        began = self._flushes.latency.began(self._clock.monotonic_s())
        self._saving = as_future(
            self._hard_state_executor.run(
                partial(self._reserve.covering, partial(self._hard_state_file.save, hard_state))
            )
        )
        self._saving.add_done_callback(ended)

    def _purpose(self) -> Purpose:
        """The purpose of the batches that wait for a flush."""
        kinds = self._log.unflushed_kinds
        if Kind.RECORDS not in kinds:
            return Purpose.URGENT
        is_before_commands = self._has_waiting_leader or len(kinds) > 1
        return Purpose.RECORDS_BEFORE_COMMANDS if is_before_commands else Purpose.RECORDS

    def _unexpected(self, expected: _FlushState) -> InvariantViolation:
        return InvariantViolation(
            f"group {self._group}: its flush is {self._state}, not {expected}"
        )

    def _begin_write(self, state: _FlushState) -> None:
        if self.is_saving:
            raise InvariantViolation(
                f"group {self._group}: a flush begins before its term is saved"
            )
        self._state = state
        self._flush_messages, self.messages = self.messages, []

    def _flush_succeeded(self, flushed: Flushed | None) -> None:
        """Hand the messages that waited to the pipeline."""
        self._state = "idle"
        self._has_waiting_leader = False
        self.full_in_a_row = 0
        self._work.durable.append((self._replica, flushed, self._flush_messages))
        self._flush_messages = ()
        if self._needs_next_flush and not self._is_fenced:
            self._needs_next_flush = False
            self._work.to_sync.add(self._replica)

    def _flush_failed(self) -> None:
        """The messages wait for the next flush, which writes the same batches."""
        self._state = "idle"
        self.messages[:0] = self._flush_messages
        self._flush_messages = ()

    def _flush_ended(self, outcome: Flushed | Exception) -> None:
        if self._state != "direct":
            raise self._unexpected("direct")
        was_on_executor = self._flush is not None
        self._flush = None
        if isinstance(outcome, DiskFull):
            self._flush_failed()
            self._wait_for_space(outcome)
        elif isinstance(outcome, Exception):
            self._flush_failed()
            self._driver.disk_failed(outcome)
        else:
            self._is_checkpoint_due = False
            if self._journal is not None:
                self._journal.release(self._group)
            # The log may have been truncated after the flush had ended. Another batch with the same
            # index and term may have replaced the one that was written, and is not flushed yet.
            is_stale = was_on_executor and outcome.last_index > self._log.durable_index
            self._await_interval()
            self._flush_succeeded(None if is_stale else outcome)
            self._work.flush_ended()

    def _await_interval(self) -> None:
        """With ``fsync=interval``, set a timer for the sync of what was written."""
        due_s = self._log.sync_due_s
        if due_s is not None and self._sync_timer is None:
            delay_s = max(due_s - self._clock.monotonic_s(), TIMER_STEP_S)
            self._sync_timer = self._loop.call_later(delay_s, self._interval_ended)

    def _interval_ended(self) -> None:
        self._sync_timer = None
        self._driver.disk_idle()

    async def close(self, *, usable: bool) -> None:
        """Wait for writes in progress, write pending data if ``usable``, and close the files.

        Raises:
            DiskFull, LogFenced: the files are closed all the same.
        """
        if self._journal is not None and self._awaits_journal:
            await self._journal.leave(self._group)
        under_way = [write for write in (self._saving, self._flush) if write is not None]
        if under_way:
            await asyncio.wait(under_way)
        if self._sync_timer is not None:
            self._sync_timer.cancel()
        try:
            await self._executor.run(lambda: self._close_files(usable))
        finally:
            self._leave_journal()

    def _close_files(self, usable: bool) -> None:
        try:
            if usable:
                if self._hard_state is not None:
                    self._hard_state_file.save(self._hard_state)
                self._log.close()
        finally:
            self._hard_state_file.close()
            # No batch may be on disk before its term. Otherwise the hard state would look lost.
            self._log.abandon()

    def _wait_for_space(self, error: DiskFull) -> None:
        is_known = self.full is not None
        self.full = error
        if not is_known:
            self.full_in_a_row += 1
            self._loop.call_later(self._config.disk_full_retry_s, self._retry)
            self._driver.disk_full(error)

    def _retry(self) -> None:
        self.full = None
        self._is_save_refused = False
        self._driver.disk_idle()
