"""Keeps the state of a table in step with its log, as a follower and as the leader.

Nothing is pushed into the state: callers use :meth:`TableReplica.advance` to let it read the log,
and to notice a change of the leader. The leader writes in these steps:

1. ``await lead()``.
2. ``new_changes()``, write to them, and ``append(changes)``, all without an ``await``.
3. ``await committed()``, before any client learns of the result.

The *courier* delivers the parts of committed transactions to other tables and topics.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import shielded
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import TableClock, Writers
from quorumlog._shared.tables.courier import Courier
from quorumlog._shared.tables.ports import TableLog, Targets
from quorumlog._shared.tables.rows import decode_in_steps
from quorumlog._shared.tables.state import TableState
from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol.advice import SLOW_COMMIT

CHUNK_BYTES: Final = 32 * 1024
"""The size of one read of the log. To check that many small batches takes about a millisecond."""

_LOAD_TIMEOUT_S: Final = 2.0
_COMMIT_TIMEOUT_S: Final = 10.0


class TableReplica:
    """One replica of a table: its log, its state, its clock and its courier.

    At a follower, ``state`` has committed rows only. At the leader, it also has the rows that the
    leader has appended, so that each command sees those before it. They are undone when the
    leadership ends. The rows that were committed are then read from the log.
    """

    def __init__(
        self,
        name: str,
        group: int,
        log: TableLog,
        targets: Targets,
        clock: Clock,
        writers: Writers,
        on_change: Callable[[], None],
    ) -> None:
        """``on_change`` is called after rows were added or undone, and when the term ends."""
        self.log = log
        self.term = 0
        """Not 0 while this replica leads, and has read all that earlier leaders have committed."""
        self.inherited_revision = 0
        """While it leads: later revisions are from its own term."""
        self.courier = Courier(name, group, targets)
        self.failure = ""
        """Why the last read of the log has failed, or empty."""
        self._name = name
        self._new_courier = partial(Courier, name, group, targets)
        self._clock = clock
        self._reading = asyncio.Lock()
        self._writers = writers
        self._on_change = on_change
        self._uncommitted: deque[tuple[Changes, asyncio.Future[Any]]] = deque()
        """The appended batches that may not be committed, oldest first, each with its outcome."""
        self._duties: list[asyncio.Event] = []
        self._only_renewals_from = 0
        """From this offset on, this replica has appended nothing but renewals of leases."""
        self._clear()

    def _clear(self) -> None:
        self.state = TableState()
        self.clock = TableClock(self._clock, self._writers)
        self._tombstones_before = self.log.tombstones_before
        self._last_missing = -1
        """The last offset that compaction had removed when the state passed it."""

    def now_ms(self) -> int:
        return self.clock.now_ms()

    @property
    def committed_end(self) -> int:
        """The rows of ``state`` before this offset are committed."""
        if not self._uncommitted:
            return self.state.end
        oldest, _ = self._uncommitted[0]
        return oldest.start

    @property
    def remembered_from(self) -> int:
        """``state`` has the request ids of all commands from this offset on."""
        return max(self._last_missing + 1, self.state.requests.last_dropped or 0)

    @property
    def is_whole(self) -> bool:
        """False while the state lacks rows that compaction has removed, and their successors."""
        if self.term or self._last_missing < 0:
            return True
        return self._last_missing < self.log.compacted_to <= self.state.end

    def add_duty(self) -> asyncio.Event:
        """Return an event that :meth:`wake_duties` sets. A *duty* is a task that acts on the state
        without a request, such as that of a queue's leader."""
        self._duties.append(asyncio.Event())
        return self._duties[-1]

    def wake_duties(self) -> None:
        for woken in self._duties:
            woken.set()

    def log_changed(self) -> None:
        """Wake the duties at a commit or at the end of the leadership. Renewals of leases are all
        that an idle group writes, and give them nothing to do."""
        still_leads = self.term and self.term == self.log.term
        if not still_leads or self.committed_end < self._only_renewals_from:
            self.wake_duties()

    # -- following -----------------------------------------------------------------------------

    async def advance(self) -> bool:
        """Notice a change of the leader, and read a chunk of the log. False: there is more."""
        if self.notice_leader():
            return True
        async with self._reading:
            if not self.notice_leader():
                try:
                    await self._read_chunk()
                except QuorumlogError as error:
                    self.failure = str(error)
                    raise
                self.failure = ""
        return self.notice_leader()

    def notice_leader(self) -> bool:
        """Step down or take over, as the log says. False: the state lacks committed rows."""
        term = self.log.term
        if self.term:
            if term == self.term:
                return True
            self.step_down()
        if self.state.end < self.log.end:
            return False
        # A stopping node steps down while its term goes on. The rows that it has undone are still
        # in the log then, and a command that is decided without them would contradict them.
        if term and self.state.end >= self.log.appended_end:
            self._take_over(term)
        return True

    async def _read_chunk(self) -> None:
        """Nothing else changes the state meanwhile, because a replica that is behind cannot lead.
        Other tasks see only whole batches."""
        state = self.state
        await defer_if_long(Work.CATCH_UP)
        batches, end = await self.log.read(state.end, CHUNK_BYTES, Work.CATCH_UP)
        # Checked after the read, during which compaction continues.
        if self.log.tombstones_before > max(state.end, self._tombstones_before):
            # The state may have a key whose tombstone is gone.
            self._clear()
            return
        for batch in batches:
            rows = await decode_in_steps([batch], state.end, Work.CATCH_UP)
            for key, row, _, request_id, _, _, _ in rows:
                if row.offset > state.end:
                    self._pass_gap(row.offset)
                state.set(key, row)
                state.end = row.offset + 1
                if request_id:
                    state.requests.add(request_id, row.revision)
            if rows:
                self.clock.continue_from(rows[0].time_ms, rows[0].stamp)
        if end > state.end:
            self._pass_gap(end)
        self._on_change()

    def _pass_gap(self, end: int) -> None:
        """Move the state over offsets without rows. Those that a restore has skipped had none."""
        if end > self.state.skipped.stop:
            self._last_missing = end - 1
        self.state.end = end

    async def catch_up(self) -> None:
        """Return when the state has all that this replica knows to be committed now.

        Raises:
            Unavailable: that takes some more seconds.
        """
        if self.notice_leader():
            return
        end = self.log.end
        try:
            async with asyncio.timeout(_LOAD_TIMEOUT_S):
                while not await self.advance():
                    # The log of a follower may grow during each read.
                    if not self.log.term and self.state.end >= end and self.is_whole:
                        return
        except TimeoutError:
            raise Unavailable(
                f"table {self._name!r} is being loaded: {self.state.end} of {self.log.end} "
                "offsets are done"
            ) from None

    # -- leading -------------------------------------------------------------------------------

    async def lead(self) -> None:
        """Return if this replica can append until the next ``await``. Raises NotLeader, and as
        :meth:`catch_up`."""
        if self.log.term:
            await self.catch_up()
            if self.term:
                return
        raise self.log.not_leader()

    def _take_over(self, term: int) -> None:
        """Begin to lead, and continue the deliveries that earlier leaders have not finished."""
        self.term, self.inherited_revision = term, self.state.end
        self.clock.take_over()
        self.courier = self._new_courier()
        for revision, stored in sorted(self.state.parts.items()):
            self.courier.add(revision, stored.parts)

    def step_down(self) -> None:
        """Cease to lead, and undo the uncommitted rows, the newest first."""
        self.term = 0
        self.courier.stop()
        while self._uncommitted:
            newest, _ = self._uncommitted.pop()
            newest.undo()
        self.wake_duties()
        self._on_change()

    def new_changes(self) -> Changes:
        """Begin a batch. Pass it to :meth:`append`, or undo it, before the next ``await``."""
        return Changes(self.state, *self.clock.time_and_stamp())

    def append(self, changes: Changes, *, uses_reserve: bool = False) -> None:
        """Append the rows, if there are any. If the log refuses them, they are undone."""
        if not changes:
            return
        try:
            outcome = self.log.append(changes.take_draft(), uses_reserve=uses_reserve)
        except BaseException:
            changes.undo()
            raise
        self.clock.appended(changes.now_ms)
        if changes.renewals < len(changes):
            self._only_renewals_from = self.state.end
        self._uncommitted.append((changes, outcome))
        outcome.add_done_callback(self._appended)
        self._on_change()

    def _appended(self, _: "asyncio.Future[Any]") -> None:
        """Note the batches that have an outcome. Their parts may be delivered only now."""
        uncommitted = self._uncommitted
        while uncommitted:
            changes, outcome = uncommitted[0]
            if not outcome.done():
                return
            if outcome.cancelled() or outcome.exception() is not None:
                self.step_down()
                return
            uncommitted.popleft()
            for revision in changes.transactions:
                self.courier.add(revision, self.state.parts[revision].parts)

    async def committed(self) -> None:
        """Wait until all rows that ``state`` has now are committed.

        Raises:
            OutcomeUnknown, NotLeader: they may never be.
        """
        if not self._uncommitted:
            return
        _, outcome = self._uncommitted[-1]
        with suppress(TimeoutError):
            async with asyncio.timeout(_COMMIT_TIMEOUT_S):
                await shielded(outcome)
                self._appended(outcome)
                return
        raise OutcomeUnknown(
            f"a change of table {self._name!r} was not committed within {_COMMIT_TIMEOUT_S:g} s: "
            f"{SLOW_COMMIT}"
        )
