"""Serves the calls of one table, and does what its leader has to do without being asked.

A table is a log of changes to keys, and each replica has the newest row of each key in memory
(:mod:`.state`). A *row* is one record of that log.

The leader's state is ahead of the commit, so that each command sees those before it. Every call
therefore has the same shape:

1. Make sure that this replica leads. A read also confirms that with the other replicas. Only a
   ``local`` read skips this step.
2. Read or change the state, without an ``await``.
3. Wait until all rows that the answer rests on are committed, and only then respond.

Without a call, :meth:`TableServer.run` follows the log, and the leader expires keys and leases. It
also delivers the transactions' parts (:mod:`.courier`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.scheduler import Work, defer, defer_if_long
from quorumlog._shared.tables import commands
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.clock import FIRST_TICK_MS, ONE_WRITER, Writers
from quorumlog._shared.tables.containers import Recent
from quorumlog._shared.tables.events import Events
from quorumlog._shared.tables.lock_waiters import LockWaiters
from quorumlog._shared.tables.ports import LONGEST_WAIT_S, TableLog, Targets
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.rows import Row
from quorumlog._shared.tables.watch_waiters import WatchWaiters
from quorumlog.errors import (
    Closed,
    DiskFull,
    InvalidArgument,
    InvariantViolation,
    LeaseEnded,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    QuorumlogError,
    RevisionCompacted,
    StaleFencingToken,
    StorageError,
    TableFull,
    Unavailable,
    UnreviewedLoss,
)
from quorumlog.log.key_index.selectors import Selector
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.leader_epochs import Admission, MayBeForgotten, forgotten_outcome
from quorumlog.types import PAGE_BYTES

_log = get_logger(__name__)

Outcome = pb.Result | QuorumlogError
CheckParts = Callable[[Sequence[pb.Part]], Awaitable[QuorumlogError | None]]

_REFUSALS: Final = (
    InvalidArgument,
    LeaseEnded,
    NotFound,
    Overloaded,
    StaleFencingToken,
    TableFull,
    UnreviewedLoss,
)
"""Errors that concern one command of a call, and not the others."""

_BATCH_BYTES: Final = 512 * 1024
"""A batch gets no further command at this size. So the largest command still fits."""

_BULK_COMMANDS: Final = 100
"""A call with more commands is work that can wait."""

_EXPIRED_ROWS: Final = 500
"""One step expires about this number of rows."""

_LISTED_HOLDERS: Final = 10
_PAGE_ENTRIES: Final = 10_000
_ENTRIES_PER_STEP: Final = 100
_GET_BYTES: Final = 8 * 1024 * 1024
_REMEMBERED_REFUSALS: Final = 10_000

_PARTS_WAIT_S: Final = 2.0
"""Less than the time after which a client repeats its call."""

_REST_S: Final = 0.02
"""Between two rounds of a busy table. A follower reads the batches of this time at once."""

_POLL_S: Final = 0.1
"""A follower for which something is due checks at this interval whether it has become the leader.
"""

_IDLE_S: Final = 60.0
_RETRY_S: Final = 0.2
_WARNING_INTERVAL_S: Final = 10.0


class TableServer:
    """The server of one replica of a table. :meth:`run` must be running.

    The calls are those of ``table.proto``, and ignore the fields that name the table. They raise
    InvalidArgument, NotLeader, Unavailable and the errors of the log.
    """

    def __init__(
        self,
        name: str,
        group: int,
        log: TableLog,
        targets: Targets,
        clock: Clock,
        writers: Writers = ONE_WRITER,
        guard: Callable[[pb.Command], None] = lambda command: None,
    ) -> None:
        """``group`` is the number of the table, in a cluster that of its Raft group. It is unique
        among the tables that can deliver to ``targets``, and larger for later ones. ``guard`` sees
        each new command, and may raise UnreviewedLoss."""
        self._guard = guard
        self._name = name
        self._log = log
        self._targets = targets
        self.check_parts: CheckParts | None = None
        """Returns the error with which a target would refuse the parts of a transaction."""
        self.replica = TableReplica(name, group, log, targets, clock, writers, self._wake_waiters)
        self._commands = commands.Commands(name, group)
        self.first_token = self._commands.first_token
        """Clients know a lease by its token: this number plus the revision that created the
        lease."""
        self._maintained_term = 0
        """The last term in which a call has first expired what was due."""
        self.expired_leases = 0
        """The number of leases that this server has ended. Its owner may reset it."""
        self._events = Events(log)
        self._watches = WatchWaiters(log, self._events)
        self._waiters = LockWaiters()
        self._refusals: Recent[pb.Result] = Recent(_REMEMBERED_REFUSALS)
        """The results of commands that changed nothing, by request id. For callers that name no
        epoch: an attempt that arrives after its repetition must not succeed."""

    # -- reads ---------------------------------------------------------------------------------

    async def get(self, request: pb.GetRequest) -> pb.GetResponse:
        keys = request.keys[:]
        limits.check_count(len(keys), "keys in one read")
        await self._before_read(request.local)
        replica = self.replica
        response = pb.GetResponse(revision=replica.committed_end)
        # If all rows are committed already, the read need not wait for other writes. A missing key
        # does not tell: its deletion may be uncommitted.
        is_committed = True
        size_bytes = 0
        for key in dict.fromkeys(keys):
            row = replica.state.rows.get(limits.check_key(key))
            is_committed &= row is not None and row.offset < replica.committed_end
            if row is not None:
                size_bytes += self._fill(response.entries.add(), key, row)
            if size_bytes > _GET_BYTES:
                raise InvalidArgument(
                    f"the values have more than {_GET_BYTES} bytes: read fewer keys at once"
                )
        if not is_committed:
            response.revision = replica.state.end
            await self._read_is_committed()
        return response

    async def list(self, request: pb.ListRequest) -> pb.ListResponse:
        await self._before_read(request.local)
        state = self.replica.state
        limit = min(request.limit or _PAGE_ENTRIES, _PAGE_ENTRIES)
        keys = state.keys.page(request.prefix.encode(), request.after.encode(), limit + 1)
        response = pb.ListResponse(revision=state.end)
        rows = [state.rows[key] for key in keys[:limit]]
        await self._read_is_committed()
        size_bytes = 0
        for count, (key, row) in enumerate(zip(keys, rows, strict=False), 1):
            size_bytes += self._fill(response.entries.add(), key.decode(), row)
            if size_bytes >= PAGE_BYTES:
                break
            if count % _ENTRIES_PER_STEP == 0:
                await defer_if_long(Work.READ)
        response.has_more = len(response.entries) < len(keys)
        return response

    def _fill(self, entry: pb.Entry, key: str, row: Row) -> int:
        """Copy a row into an entry of a response, and return about the size of the entry."""
        entry.key, entry.value = key, row.value or b""
        entry.revision, entry.created_revision = row.revision, row.created_revision
        if row.lease:
            entry.lease = self.first_token + row.lease
        if row.expires_at_ms:
            entry.expires_in_ms = max(row.expires_at_ms - self.replica.now_ms(), 0)
        if row.fencing_token:
            entry.fencing_token = row.fencing_token
        return len(key.encode()) + len(row.value or b"")

    async def history(self, request: pb.HistoryRequest) -> pb.HistoryResponse:
        key = limits.check_key(request.key)
        await self._before_read()
        newest = self.replica.state.newest(key)
        await self._read_is_committed()
        cursor = request.cursor or (0 if newest is None else newest.offset + 1)
        return await self._events.history(key, cursor)

    async def watch(self, request: pb.WatchRequest) -> pb.WatchResponse:
        """Return changes from a revision on, or wait for the first. Raises RevisionCompacted."""
        loop = asyncio.get_running_loop()
        log = self._log
        deadline_s = loop.time() + min(request.wait_ms, limits.MAX_WAIT_MS) / 1000
        await log.confirm()
        revision = request.start_revision or log.end + 1
        if revision > log.end + 1:
            raise InvalidArgument(
                f"table {self._name!r} is at revision {log.end}, so a watch must begin at "
                f"{log.end + 1} or earlier, not at {revision}"
            )
        while True:
            if revision <= log.end:
                try:
                    response = await self._events.watched(request, revision)
                except RevisionCompacted as error:
                    await self._check_not_restored(error)
                    raise
                if response.events:
                    return response
                revision = response.next_revision
            remaining_s = deadline_s - loop.time()
            if remaining_s <= 0:
                return pb.WatchResponse(next_revision=revision, revision=log.end)
            keys = Selector(request.prefix.encode(), is_prefix=not request.exact)
            revision = await self._watches.wait(keys, revision, remaining_s)

    async def _check_not_restored(self, error: RevisionCompacted) -> None:
        """Name the restore if the watch is from before it."""
        await self.replica.catch_up()
        restored = self.replica.state.skipped.stop
        if error.revision <= restored:
            resume_revision = max(self._log.compacted_to, restored) + 1
            raise RevisionCompacted(error.revision, resume_revision, is_restored=True) from None

    async def read_lock(self, request: pb.ReadLockRequest) -> pb.ReadLockResponse:
        """Return the holders of a lock, after a wait of up to ``wait_ms``. Raises LeaseEnded.

        With ``lease``, it waits until that lease holds the lock. Without, it waits until the
        revision of the first holder is not ``known_revision``.
        """
        limits.check_key(request.lock, "the name of a lock")
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + min(request.wait_ms, limits.MAX_WAIT_MS) / 1000
        number = request.lease and request.lease - self.first_token
        while True:
            await self._before_read()
            lease = self.replica.state.usable_lease(number)
            if request.lease and (lease is None or lease.lock != request.lock):
                await self._read_is_committed()
                raise LeaseEnded(request.lease)
            response = self._holders(request.lock, number)
            revision = response.holders[0].revision if response.holders else 0
            remaining_s = deadline_s - loop.time()
            known_revision = 0 if number else request.known_revision
            if revision != known_revision or remaining_s <= 0:
                await self._read_is_committed()
                return response
            await self._waiters.wait(self.replica.state, request.lock, number, remaining_s)

    async def list_locks(self, request: pb.ListLocksRequest) -> pb.ListLocksResponse:
        await self._before_read()
        state = self.replica.state
        limit = min(request.limit or limits.MAX_OPERATIONS, limits.MAX_OPERATIONS)
        names = state.locks.page(request.prefix.encode(), request.after.encode(), limit + 1)
        response = pb.ListLocksResponse()
        size_bytes = 0
        for name in map(bytes.decode, names[:limit]):
            lock = self._holders(name, 0, _LISTED_HOLDERS)
            count = state.queue(name).holders
            response.locks.add(
                name=name, holders=lock.holders, holder_count=count, waiting=lock.waiting
            )
            size_bytes += lock.ByteSize()
            if size_bytes >= PAGE_BYTES:
                break
        response.has_more = len(response.locks) < len(names)
        await self._read_is_committed()
        return response

    def _holders(
        self, lock: str, only: int, limit: int = limits.MAX_OPERATIONS
    ) -> pb.ReadLockResponse:
        """Up to ``limit`` holders of ``lock``; or, unless ``only`` is 0, only that lease."""
        state = self.replica.state
        queue = state.queue(lock)
        response = pb.ReadLockResponse(waiting=len(queue.leases) - queue.holders)
        if only:
            holders = [only] if queue.is_holder(only) else []
        else:
            holders = queue.leases[: min(queue.holders, limit)]
        for number in holders:
            lease, token = state.leases[number], self.first_token + number
            response.holders.add(token=token, value=lease.value, revision=lease.value_revision)
        return response

    def _wake_waiters(self) -> None:
        state = self.replica.state
        if self.replica.term:
            self._waiters.wake(state)
        else:
            self._waiters.wake_all()
        state.changed_leases.clear()

    async def _before_read(self, local: bool = False) -> None:
        """Bring the state up to date. A ``local`` read accepts a follower, which may be behind."""
        if local:
            await self.replica.catch_up()
            if not self.replica.is_whole:
                raise Unavailable(f"table {self._name!r} is catching up here")
        else:
            await self._log.confirm()
            await self._lead()

    async def _lead(self) -> None:
        """As ``TableReplica.lead``. The first call of a term may come before :meth:`run` has had a
        turn, and must not find what has expired while the table had no leader."""
        await self.replica.lead()
        if self._maintained_term != self.replica.term:
            self._maintained_term = self.replica.term
            with suppress(Unavailable, StorageError):  # reads must work on a full disk
                self._maintain()

    async def _read_is_committed(self) -> None:
        """Wait until a response that was made from the state just now can be sent."""
        try:
            await self.replica.committed()
        except (OutcomeUnknown, DiskFull) as error:
            raise Unavailable(f"table {self._name!r} cannot be read now: {error}") from error

    # -- writes --------------------------------------------------------------------------------

    async def write(
        self, requested: Sequence[pb.Command], admission: Admission | None = None
    ) -> Sequence[Outcome]:
        """Carry out the commands in their order, and return the result or the refusal of each.

        Raises:
            OutcomeUnknown: some of them may take effect. After other errors, none does.
        """
        limits.check_count(len(requested), "commands in one call")
        if len(requested) > _BULK_COMMANDS:
            await defer(Work.BULK_WRITE)
        refusals: list[QuorumlogError | None] = [None] * len(requested)
        if self.check_parts is not None:
            for number, command in enumerate(requested):
                if parts := command.transaction.parts:
                    refusals[number] = await self.check_parts(parts)
        replica = self.replica
        await self._lead()
        if admission is not None:
            admission.check(replica.term)
        start = replica.state.end
        courier = replica.courier  # each leadership has its own
        try:
            outcomes = self._execute_all(requested, refusals, admission)
        except QuorumlogError as error:
            if replica.state.end > start:
                raise OutcomeUnknown(f"only some commands were appended: {error}") from error
            raise
        has_appended = replica.state.end > start
        try:
            await replica.committed()
        except NotLeader as error:
            if has_appended and len(requested) > 1:
                raise OutcomeUnknown(f"the last commands were not committed: {error}") from error
            raise
        if not has_appended:
            # A deposed leader that does not know of its successor refuses by an old state.
            term = replica.term
            await self._log.confirm()
            if self._log.term != term or replica.courier is not courier:
                raise self._log.not_leader()
        # The results that wait for the delivery of parts, by the revision of their transaction.
        waiting: dict[int, list[pb.Result]] = {}
        for command, outcome in zip(requested, outcomes, strict=True):
            if isinstance(outcome, QuorumlogError):
                continue
            if command.await_parts or (outcome.revision and command.transaction.parts):
                waiting.setdefault(command.await_parts or outcome.revision, []).append(outcome)
            elif not outcome.revision and command.request_id:
                self._remember_refusal(command.request_id, outcome)
        if waiting:
            for revision in await courier.wait([*waiting], _PARTS_WAIT_S):
                for outcome in waiting[revision]:
                    outcome.has_pending_parts = True
                    if len(requested) == 1:  # otherwise the response could be too large
                        outcome.delayed.extend(courier.delayed(revision))
        return outcomes

    def _remember_refusal(self, request_id: bytes, refusal: pb.Result) -> None:
        if self.replica.state.requests.get(request_id) is not None:
            raise OutcomeUnknown(
                "another attempt of a command was appended while this one was being refused: "
                "retry the command to get its result"
            )
        self._refusals.add(request_id, refusal)

    def _execute_all(
        self,
        requested: Sequence[pb.Command],
        refusals: Sequence[QuorumlogError | None],
        admission: Admission | None,
    ) -> Sequence[Outcome]:
        """Carry out the commands, and append their rows in as few batches as possible."""
        replica = self.replica
        changes = replica.new_changes()
        outcomes = []
        for command, refusal in zip(requested, refusals, strict=True):
            if changes.size_bytes >= _BATCH_BYTES:
                replica.append(changes)
                changes = replica.new_changes()
            outcomes.append(self._execute(changes, command, refusal, admission))
        replica.append(changes)
        return outcomes

    def _execute(
        self,
        changes: Changes,
        command: pb.Command,
        of_parts: QuorumlogError | None,
        admission: Admission | None,
    ) -> Outcome:
        """Add the rows of one command to ``changes``, and return its result or its refusal.
        ``of_parts`` is the result of ``check_parts``."""
        try:
            limits.check_command(command)
            # A known request id is a repetition, for which `execute` returns the first result.
            if changes.state.requests.get(command.request_id) is None:
                if admission is not None and admission.since is not None and command.request_id:
                    admission.check_remembered(self.replica.remembered_from)
                if (refusal := self._refusals.get(command.request_id)) is not None:
                    return refusal
                for part in command.transaction.parts[:]:
                    self._resolve(part)
                self._guard(command)
                if of_parts is not None:
                    return of_parts
            return self._commands.execute(changes, command)
        except MayBeForgotten:
            return forgotten_outcome()
        except Exception as error:
            if isinstance(error, _REFUSALS):
                return error
            # The whole call fails. The state must not keep rows that the log does not get.
            changes.undo()
            raise

    def _resolve(self, part: pb.Part) -> None:
        if part.topic == self._name:
            raise InvalidArgument(f"table {self._name!r} cannot be a part of its own transaction")
        self._targets.resolve(part)

    async def deliver(self, request: pb.DeliverRequest) -> None:
        """Apply the parts of another table's transactions, and return when they are committed."""
        for part in request.parts:
            limits.check_changes(part.changes)
        await self._lead()
        changes = self.replica.new_changes()
        for revision, part in zip(request.revisions, request.parts, strict=True):
            commands.deliver(changes, request.source, revision, part)
        self.replica.append(changes)
        await self.replica.committed()

    # -- without a call ------------------------------------------------------------------------

    async def run(self) -> None:
        """Follow the log. At the leader, also expire keys and leases. Ends when the log is closed.

        Raises:
            InvariantViolation
        """
        warnings = RateLimit(_WARNING_INTERVAL_S)
        try:
            while True:
                try:
                    await self._round()
                except Closed:
                    return
                except InvariantViolation:
                    raise
                except QuorumlogError as error:
                    now_s = asyncio.get_running_loop().time()
                    if not isinstance(error, Unavailable) and warnings.allows(now_s):
                        _log.warning("table_stalled", table=self._name, error=str(error))
                    await asyncio.sleep(_RETRY_S)
        finally:
            self.replica.step_down()

    async def _round(self) -> None:
        replica = self.replica
        if not await replica.advance():
            return
        if replica.term and self._maintain():
            await replica.committed()
            await defer(Work.MAINTENANCE)
        else:
            await self._log.wait_above(replica.committed_end, self._until_due_s())
            await asyncio.sleep(_REST_S)

    def _maintain(self) -> bool:
        """Append what is due. Returns whether there may be more.

        That is the end of delivered parts, the expiry of keys and leases, and the table's time.
        """
        replica = self.replica
        changes = replica.new_changes()
        delivered = replica.courier.delivered
        forgotten = delivered[:_EXPIRED_ROWS]
        commands.forget_parts(changes, forgotten)
        leases = len(replica.state.leases)
        while len(changes) < _EXPIRED_ROWS and changes.size_bytes < _BATCH_BYTES:
            if not commands.expire_next(changes):
                break
        # Every row carries the time. A table without writes has to store it by itself, or a new
        # leader would continue from an old time, and keys would expire late.
        is_silent = changes.now_ms >= replica.clock.next_tick_ms
        if is_silent and not changes and replica.state.next_deadline() is not None:
            commands.write_time(changes)
        replica.append(changes)
        self.expired_leases += leases - len(replica.state.leases)
        del delivered[: len(forgotten)]
        return len(changes) >= _EXPIRED_ROWS

    def write_time(self) -> None:
        """Store the clock of the table before its log is closed, so that it loses no time."""
        replica = self.replica
        with suppress(QuorumlogError):
            leads = replica.notice_leader() and replica.term
            if leads and replica.state.next_deadline() is not None:
                changes = replica.new_changes()
                commands.write_time(changes)
                replica.append(changes)

    async def do_due_work(self) -> None:
        """At the leader, before a stop: expire what is due, and store the clock. Otherwise the
        clock would not advance after a reboot, if no process lives until its first tick.

        Raises NotLeader, Unavailable and what appending raises.
        """
        await self.replica.lead()
        while self.replica.term and self._maintain():
            await self.replica.committed()
        self.write_time()
        await self.replica.committed()

    def _until_due_s(self) -> float:
        """How long :meth:`run` may sleep if nothing is committed meanwhile."""
        replica = self.replica
        deadline = replica.state.next_deadline()
        # Nothing wakes this task when parts are delivered, or when rows are undone.
        is_busy = replica.state.parts or replica.committed_end < replica.state.end
        due_s = _POLL_S if is_busy else _IDLE_S
        if deadline is None:
            needs_checks = is_busy or not (replica.term and self._log.is_alone)
            return due_s if needs_checks else LONGEST_WAIT_S
        deadline_ms, _ = deadline
        now_ms = replica.now_ms()
        if replica.term:
            return min(due_s, (min(deadline_ms, replica.clock.next_tick_ms) - now_ms) / 1000)
        # An election does not wake this task, so it checks in time for a new leader's first tick.
        remaining_ms = min(deadline_ms - now_ms, FIRST_TICK_MS)
        return min(due_s, remaining_ms / 1000 if remaining_ms > 0 else _POLL_S)
