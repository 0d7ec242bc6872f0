"""Writes term, vote and log to disk, and holds back the messages that depend on these writes.

Raft lets a node promise only what it will still know after a crash. So a vote waits for a *save*,
which syncs term and vote (the *hard state*), and an acknowledgement waits for a *flush*, which
syncs the new batches of the log.

The driver of a replica hands over both with ``enqueue``, and then calls ``start``, which saves. The
pipeline flushes: with the journal while several groups of the node write, and otherwise by calling
``flush``.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, Protocol

from quorumlog.errors import DiskFull
from quorumlog.log.config import FSYNC_INTERVAL
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.log import Log
from quorumlog.log.writing.flusher import Flushed
from quorumlog.ports import Clock, Executor
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.flush_place import FlushRunner
from quorumlog.replication.space_reserve import Purpose, SpaceReserve
from quorumlog.replication.worklists import Outgoing, Worklists
from quorumlog.types import METADATA_GROUP, RaftGroupId

TIMER_STEP_S: Final = 0.001
"""uvloop rounds delays to milliseconds. A shorter timer would fire at once, again and again, until
its time has come."""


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
    one flush of the log or one round of the journal.

    A save does not wait for a flush, because a slow disk would delay votes by seconds. A flush
    waits for a save, so that no batch is on disk before its term.

    Attributes:
        messages: they wait for the next flush. A running one has taken its own with it.
        is_saving: term and vote are not on disk yet. Until then this node cannot take part in an
            election.
        is_flushing: the log is being flushed, or belongs to a round of the journal.
        needs_next_flush: there is more to flush when that has ended.
        is_checkpoint_due: the next flush has to be one of the log itself, even if all batches are
            durable.
        slow_from_s: from when the running flush counts as slow, on the monotonic clock.
        journal: None: every flush is one of the log itself.
        is_in_journal: the journal keeps rounds for this log.
        full: the error of a full disk until the next attempt to write; otherwise None.
        full_in_a_row: the number of such errors since the last flush that has succeeded.
        has_waiting_leader: the leader has a command for this replica that follows batches which are
            not written yet.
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
        "_is_save_refused",
        "_log",
        "_loop",
        "_replica",
        "_reserve",
        "_saving",
        "_sync_timer",
        "_work",
        "full",
        "full_in_a_row",
        "has_waiting_leader",
        "is_checkpoint_due",
        "is_flushing",
        "is_in_journal",
        "is_only_member",
        "is_saving",
        "journal",
        "messages",
        "needs_next_flush",
        "slow_from_s",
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
        self.is_flushing = False
        self.needs_next_flush = False
        self.is_checkpoint_due = False
        self.slow_from_s = 0.0
        self.journal = journal
        self.is_in_journal = False
        self.full: DiskFull | None = None
        self.full_in_a_row = 0
        self.has_waiting_leader = False
        self.is_only_member = False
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
        """The flush of the log itself, while it runs on the executor."""
        self._flush_messages: list[Outgoing] = []
        """They wait for the running flush of the log itself."""
        self._sync_timer: asyncio.TimerHandle | None = None

    def take_slow_flush(self) -> bool:
        """Whether a flush has been in progress for ``slow_disk_s``. True again after each further
        period."""
        now = self._clock.monotonic_s()
        if not self.is_flushing or now < self.slow_from_s:
            return False
        self.slow_from_s = now + self._config.slow_disk_s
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
        self.messages += messages
        self._hard_state_messages += hard_state_messages
        limit = self._config.max_waiting_messages
        del self.messages[:-limit], self._hard_state_messages[:-limit]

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
            return bool(self.messages) or self.is_checkpoint_due or self._log.dirty
        if self.is_checkpoint_due:
            self.flush()
        elif self._log.dirty:
            return True
        else:
            self._release()
        return False

    def flush(self) -> None:
        """Flush the log itself, if it needs that. No save or flush is in progress, and the disk is
        not known to be full."""
        log = self._log
        batches = log.small_flush_batches
        if not (batches or self.is_checkpoint_due or log.dirty):
            self._release()
            return
        messages, self.messages = self.messages, []
        self.is_flushing, self._flush_messages = True, messages
        self.slow_from_s = self._clock.monotonic_s() + self._config.slow_disk_s
        self._flush = self._flushes.run(
            partial(self._reserve.covering, log.flush, self._purpose),
            self._flush_ended,
            self._executor,
            # With other members, the event loop has their messages to handle meanwhile.
            is_small=not self.is_checkpoint_due
            and (batches == 1 or (batches > 1 and self.is_only_member))
            and (self._flushes.has_timeout or log.check_from_cache()),
            log=log,
            follows_itself=self.is_only_member,
        )

    def _release(self) -> None:
        """The log needs no flush now."""
        self._await_interval()
        if self.messages:
            messages, self.messages = self.messages, []
            self._driver.send(messages)

    # -- the journal ---------------------------------------------------------------------------

    async def checkpoint(self) -> None:
        """Flush the log as soon as possible, so that it does not need the journal any more. Waits
        for that flush if it can start now."""
        self.is_checkpoint_due = True
        self._driver.disk_idle()
        if self._flush is not None:
            await asyncio.wait([self._flush])

    def fence(self) -> None:
        """The replica is fenced, so it flushes nothing any more. If it is a member of a round, the
        journal calls this again when that ends."""
        if self._sync_timer is not None:
            self._sync_timer.cancel()
        if self._flush is not None or not self.is_flushing:
            self._leave_journal()

    def _leave_journal(self) -> None:
        """Let the journal keep the batches that the segments lack. Only once, because the group may
        have another replica later."""
        journal, self.journal = self.journal, None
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
        self._saving = asyncio.ensure_future(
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
        is_before_commands = self.has_waiting_leader or len(kinds) > 1
        return Purpose.RECORDS_BEFORE_COMMANDS if is_before_commands else Purpose.RECORDS

    def _flush_ended(self, outcome: Flushed | Exception) -> None:
        was_on_executor = self._flush is not None
        self._flush, self.is_flushing = None, False
        messages, self._flush_messages = self._flush_messages, []
        if isinstance(outcome, DiskFull):
            # No message was sent that relies on these batches. The next flush writes them.
            self.messages[:0] = messages
            self._wait_for_space(outcome)
        elif isinstance(outcome, Exception):
            self._driver.disk_failed(outcome)
        else:
            self.has_waiting_leader = self.is_checkpoint_due = False
            self.full_in_a_row = 0
            if self.is_in_journal and self.journal is not None:
                self.journal.release(self._group)
                self.is_in_journal = False
            # The log may have been truncated after the flush had ended. Another batch with the same
            # index and term may have replaced the one that was written, and is not flushed yet.
            is_stale = was_on_executor and outcome.last_index > self._log.durable_index
            if self._log.config.fsync == FSYNC_INTERVAL:
                self._await_interval()
            self._work.durable.append((self._replica, None if is_stale else outcome, messages))
            if not self._work.is_running:
                self._work.finish()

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
        if self.journal is not None and self.is_flushing and self._flush is None:
            await self.journal.leave(self._group)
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
