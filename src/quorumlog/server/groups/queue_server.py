"""Serves the consumers of a queue, at the leader of the queue's table.

The records of a queue are in a topic. Its table stores which of them are unfinished, and which
consumer has them (:mod:`.queue_state`). Each consumer has a lease in this table, and makes two
calls:

1. ``Receive`` gives it records. The delivery is committed before the response is sent, so a new
   leader does not give the same records to another consumer.
2. ``Settle`` accepts, releases, rejects or gives back the records.

Both calls can be repeated. A consumer numbers its ``Receive`` calls with a *sequence*, and the
table keeps the last one that got records, or was abandoned, as its *receipt*. A repeated call gets
the same records. When a lease ends, the leader takes back its records.

A *lane* is one partition that the queue reads. During a redrive, the dead-letter topic is one more
lane.

One queue can read several topics, and has an :class:`_Open` for each.

``broker/tables.py`` creates a server for each replica of such a table, and runs it in the node's
event loop. The leader's state of the table includes rows that are not committed yet. So a call
first makes its change, and then waits for ``replica.committed()`` before it responds.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from typing import Final, TypeVar

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.budgets import Account
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.scheduler import Work, defer, defer_if_long
from quorumlog._base.runtime.tasks import TaskGroup
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.commands import keep_time
from quorumlog._shared.tables.rows import Row
from quorumlog.errors import (
    ConfigError,
    InvalidArgument,
    LeaseEnded,
    StorageError,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import MAX_REASON_BYTES, QueueSettings, Source
from quorumlog.protocol.names import QUEUE_TABLE, dead_letter_topic
from quorumlog.protocol.pending_jobs import WAS_LOST, Content, Pending
from quorumlog.server.groups.control import POLL_S, control, rows_of, value_of
from quorumlog.server.groups.dead_letters import DeadLetters, copies_deleted_event
from quorumlog.server.groups.lost_jobs import warn_of_deletion
from quorumlog.server.groups.ports import Topics
from quorumlog.server.groups.position_check import PositionCheck
from quorumlog.server.groups.queue_changes import QueueChanges
from quorumlog.server.groups.queue_state import QueueState, unfinished_limit
from quorumlog.server.groups.read_ahead import ReadAhead
from quorumlog.server.groups.reading import LaneReader, Rereader, with_headers_for_map
from quorumlog.server.groups.stores.store import GroupStore

_log = get_logger(__name__)

T = TypeVar("T")

_LOST: Final = "the worker ended, or lost its lease, without settling the record"
"""The reason in the dead letter of a record whose queue consumer was lost. It keeps the words of
release 0.2, because a program has nothing else to tell such a dead letter from a rejected one."""
_LOST_AT_ONCE: Final = 500
"""The records of lost consumers that one step takes back."""
_BULK_RECORDS: Final = 100
"""A call for more records is work that can wait."""
_LOAD_WAIT_S: Final = 2.0
"""Less than the time after which a client repeats its call."""
_FIRST_READ_S: Final = 0.2
"""The longest wait for the first reads of all lanes, before a queue delivers."""
_UNREADABLE_MS: Final = 5000
"""The delay of a record whose content cannot be read now."""
_UNREADABLE: Final = "the record cannot be read"
_CLOCK_CHECK_S: Final = 1.0
"""The longest wait of a queue with delayed records, because the wall clock can jump."""
_WARNING_INTERVAL_S: Final = 60.0


class _Open:
    """A queue while this node leads: its state, the readers of its partitions, and the requests
    that wait for records."""

    def __init__(self, state: QueueState, number: int, stamp: object, reset: Row | None) -> None:
        self.state = state
        self.number = number
        """The Raft group of the topic's partition 0. A lane with another number has dead
        letters."""
        self.stamp = stamp
        """All that ``state`` was built from. When that changes, the queue is opened again."""
        self.reset = reset
        """The row of the key ``reset`` when the queue was opened. Code that moves the positions
        from outside writes this key, so that the leader loads its state again."""
        self.readers: list[LaneReader] = []
        self.tasks: list[asyncio.Task[None]] = []
        self.loading: asyncio.Task[None] | None = None
        """While this task reads keys, nothing else may use ``state``."""
        self.waiters: dict[asyncio.Event, None] = {}

    def wake(self) -> None:
        """Wake the request that has waited longest. When it has its records, it wakes the next."""
        if self.waiters and self.state.has_work:
            next(iter(self.waiters)).set()

    @property
    def needs_polling(self) -> bool:
        """Whether records wait for something that wakes no duty. A woken request may not be allowed
        to take them, so that another one is next. And a limit rises when the table shrinks."""
        state = self.state
        is_blocked = any(lane.is_reported for lane in state.lanes.values())
        return is_blocked or (bool(self.waiters) and state.has_work)

    def close(self) -> None:
        self.state.close()
        for task in self.tasks:
            task.cancel()
        for waiter in self.waiters:
            waiter.set()


class QueueServer:
    """The server of one queue. Each replica of its table has one, and the leader's serves.

    :meth:`run` must be running. The calls are those of ``table.proto``, and raise what those of the
    table raise.
    """

    def __init__(
        self,
        store: GroupStore,
        topics: Topics,
        clock: Clock,
        caches: Account,
        read_ahead: ReadAhead,
    ) -> None:
        table, replica = store.table, store.replica
        self._caches = caches
        self._read_ahead = read_ahead
        self._store = store
        self._table = table
        self._replica = replica
        self._first_token = store.server.first_token
        """The id of a lease in requests, minus this, is its number in the table's state."""
        self._topics = topics
        self._clock = clock
        self._dead_letters = DeadLetters(table, replica, topics)
        self._positions = PositionCheck(table, replica, lambda: [store], topics)
        self.changes = QueueChanges(table, replica, topics)
        self._open: dict[str, _Open] = {}
        self._tasks: TaskGroup | None = None
        self._warnings = RateLimit(_WARNING_INTERVAL_S)

    async def run(self) -> None:
        async with TaskGroup() as self._tasks:
            moving = self._tasks.create_task(self._dead_letters.run())
            checking = self._tasks.create_task(self._positions.run())
            try:
                await control(self._table, self._replica, self._step, self._close_all)
            finally:
                self._tasks = None
                self._close_all()
                moving.cancel()
                checking.cancel()

    # -- calls ---------------------------------------------------------------------------------

    async def receive(self, request: pb.ReceiveRequest) -> pb.ReceiveResponse:
        """Deliver records, and wait up to ``wait_ms`` if there are none. Raises LeaseEnded."""
        limits.check_count(request.max_records, "records in one delivery")
        if not 0 < request.sequence <= limits.MAX_TOKEN:
            raise InvalidArgument(f"a sequence must be 1 to 2^63 - 1, not {request.sequence}")
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + min(request.wait_ms, limits.MAX_WAIT_MS) / 1000
        while True:
            if request.max_records > _BULK_RECORDS:
                await defer(Work.READ)
            queue = await self._queue_of(request.topic, request.lease)
            is_repeated = request.sequence <= self._receipt(request.lease)
            end = self._replica.state.end
            if is_repeated:
                given = queue.state.delivered(request.lease, request.sequence)
            elif self._dead_letters.is_backed_up:
                # Too many dead letters wait to be moved to their topic.
                given = []
            else:
                given = self._change(request.topic, partial(self._deliver, queue, request))
            if given or is_repeated:
                queue.wake()
                await self._replica.committed()
                return await self._response(request, queue, given)
            remaining_s = deadline_s - loop.time()
            if remaining_s <= 0:
                return pb.ReceiveResponse()
            if self._replica.state.end > end:
                # Records were taken from the topic, but all are delayed or wait for their keys.
                # The next ones may be deliverable, so try again without waiting.
                await self._replica.committed()
                continue
            waiter = asyncio.Event()
            queue.waiters[waiter] = None
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(remaining_s):
                        await waiter.wait()
            finally:
                del queue.waiters[waiter]

    def _deliver(self, queue: _Open, request: pb.ReceiveRequest, changes: Changes) -> list[Pending]:
        limit = request.max_records or 1
        wall_ms = self._clock.wall_ms()
        self._set_limit(queue.state)
        given = queue.state.deliver(request.lease, request.sequence, limit, wall_ms)
        keep_time(changes, queue.state.last_due_ms)
        if given:
            self._write_receipt(changes, request.lease, request.sequence)
        for reader in queue.readers:
            reader.wake()
        return given

    async def _response(
        self, request: pb.ReceiveRequest, queue: _Open, given: Sequence[Pending]
    ) -> pb.ReceiveResponse:
        """Fill a response with the contents of a committed delivery, reading them if necessary.

        A record that cannot be read now is postponed, and one that was deleted is finished.
        """
        response = pb.ReceiveResponse(is_delivered=True, can_postpone=True)
        reader = Rereader(self._topics)
        removed: dict[tuple[Source, int], bool] = {}
        unreadable: list[Pending] = []
        # All checks share it, or a large delivery could outlast each attempt of the client.
        deadline_s: float | None = None
        for count, record in enumerate(given, 1):
            if count % _BULK_RECORDS == 0:
                await defer_if_long(Work.READ)
            source, content = record.source, record.content
            # After one failed read, no other is tried: each could take the whole timeout.
            is_redriven = source.number != queue.number
            if (content is None or is_redriven) and unreadable:
                unreadable.append(record)
                continue
            if content is None:
                try:
                    async with asyncio.timeout(_LOAD_WAIT_S):
                        last = reader.last
                        content = await reader.read(source, record.offset)
                except (TimeoutError, StorageError, ConfigError) as error:
                    cause = str(error) or "the partition or its bucket has not responded"
                    _log.warning("queue_not_read", partition=str(source), error=cause)
                    unreadable.append(record)
                    continue
                # The read has fetched further records too, which later deliveries may need.
                if reader.last is not last and queue.loading is None:
                    queue.state.cache(source, reader.last.spans, reader.last.content)
            is_deleted: bool | None = False
            if content is not None and is_redriven:
                deadline_s = deadline_s or asyncio.get_running_loop().time() + _LOAD_WAIT_S
                is_deleted = await self._is_deleted_event(request.topic, content, deadline_s)
            if is_deleted is None:
                unreadable.append(record)
                continue
            if content is None or is_deleted:
                removed[source, record.offset] = content is None and reader.has_met_loss()
                continue
            queue.state.trim(record)
            job = response.jobs.add()
            job.MergeFromString(with_headers_for_map(content.encoded))
            job.partition, job.offset = source.partition, record.offset
            job.attempt, job.timestamp_ms = record.attempts, content.timestamp_ms
            # Also if it is false: a record may have an unknown field with this number.
            job.is_redriven = is_redriven
            if content.version is not None:
                job.version = content.version
        if unreadable or removed:
            queue = await self._queue_of(request.topic, request.lease)
            self._change(request.topic, partial(self._postpone, queue, request, unreadable))
            self._change(request.topic, partial(self._finish_removed, queue, request, removed))
            queue.wake()
            await self._replica.committed()
        return response

    async def _is_deleted_event(
        self, topic: str, letter: Content, deadline_s: float
    ) -> bool | None:
        """Asked at each delivery, since a deletion may follow the redrive. None: not known now."""
        try:
            async with asyncio.timeout_at(deadline_s):
                return await copies_deleted_event(self._topics, topic, letter)
        except (TimeoutError, StorageError, ConfigError, Unavailable) as error:
            cause = str(error) or "its key index has not responded"
            _log.warning("queue_not_read", partition=topic, error=cause)
            return None

    def _finish_removed(
        self,
        queue: _Open,
        request: pb.ReceiveRequest,
        removed: Mapping[tuple[Source, int], bool],
        changes: Changes,
    ) -> None:
        """Finish delivered records that no longer exist. ``removed`` says which are a loss."""
        for record in queue.state.delivered(request.lease, request.sequence):
            if (is_lost := removed.get((record.source, record.offset))) is not None:
                queue.state.accept(record)
                if is_lost:
                    queue.state.lost[record.source] += 1

    def _postpone(
        self, queue: _Open, request: pb.ReceiveRequest, records: Sequence[Pending], changes: Changes
    ) -> None:
        """Take records back that cannot be read now, as from a bucket that fails. Otherwise the
        consumer would wait for them, and get no others."""
        places = {(each.source, each.offset) for each in records}
        due_ms = changes.now_ms + _UNREADABLE_MS
        for record in queue.state.delivered(request.lease, request.sequence):
            if (record.source, record.offset) in places:
                # The table's clock is stored only with its rows. So it is written until then.
                keep_time(changes, due_ms)
                queue.state.note_failure(record, _UNREADABLE, self._clock.wall_ms())
                queue.state.give_back(record, due_ms)

    async def settle(self, request: pb.SettleRequest) -> pb.SettleResponse:
        """Store the outcomes of delivered records, and wait for the commit. Raises LeaseEnded."""
        settlements = request.settlements[:]
        count = sum(len(settlement.offsets) for settlement in settlements)
        limits.check_count(count, "records in one call")
        if settlements and request.abandoned_sequence:
            raise InvalidArgument("a request must have settlements or abandoned_sequence, not both")
        if request.abandoned_sequence > limits.MAX_TOKEN:
            raise InvalidArgument(
                f"abandoned_sequence must be 0 to 2^63 - 1, not {request.abandoned_sequence}"
            )
        if any(
            settlement.outcome not in pb.Settlement.Outcome.values() for settlement in settlements
        ):
            raise InvalidArgument("the outcome of a settlement needs a newer release of the server")
        if count > _BULK_RECORDS:
            await defer(Work.BULK_WRITE)
        queue = await self._queue_of(request.topic, request.lease)
        self._change(request.topic, partial(self._settle, queue, request))
        queue.wake()
        await self._replica.committed()
        return pb.SettleResponse()

    def _settle(self, queue: _Open, request: pb.SettleRequest, changes: Changes) -> None:
        state = queue.state
        lease, wall_ms = request.lease, self._clock.wall_ms()
        # A request names a lane by whether it is redriven, and by its partition.
        lanes = {(lane.number != queue.number, lane.partition): lane for lane in state.lanes}
        for settlement in request.settlements:
            source = lanes.get((settlement.is_redriven, settlement.partition))
            if source is None:
                if settlement.is_redriven and self._has_lost_redriven(request.topic):
                    continue
                raise Unavailable(f"this node does not know partition {settlement.partition} yet")
            outcome, sequence = settlement.outcome, settlement.sequence
            delay_ms = min(settlement.delay_ms, limits.MAX_TTL_MS)
            # One more millisecond, because the clock is rounded down.
            due_ms = changes.now_ms + delay_ms + 1 if delay_ms else 0
            reason = _shortened(settlement.reason)
            for offset in settlement.offsets[:]:
                record = state.lanes[source].find(offset)
                if record is None or record.holder != lease or record.sequence != sequence:
                    continue  # an earlier attempt of this request has settled it
                if outcome == pb.Settlement.ACCEPT:
                    state.accept(record)
                elif outcome == pb.Settlement.RELEASE:
                    keep_time(changes, due_ms)
                    state.note_failure(record, reason or "released", wall_ms)
                    state.release(record, due_ms, reason or "released at its last attempt")
                elif outcome == pb.Settlement.REJECT:
                    state.reject(record, reason)
                else:
                    keep_time(changes, due_ms)
                    if reason or delay_ms:
                        state.note_failure(record, reason or "postponed", wall_ms)
                    state.give_back(record, due_ms)
        # The consumer has given up a `Receive` call without seeing its response. The receipt keeps
        # that call from getting records if it arrives later.
        if abandoned := request.abandoned_sequence:
            for record in state.delivered(lease, abandoned):
                state.give_back(record)
            self._write_receipt(changes, lease, max(abandoned, self._receipt(lease)))

    def _has_lost_redriven(self, topic: str) -> bool:
        """Whether each dead-letter topic that was ever redriven is known to be deleted."""
        rows = rows_of(self._replica.state, f"{keys.REDRIVE}{self._dead_letter_topic(topic)}/")
        sources = (Source.parse(key.removeprefix(keys.REDRIVE)) for key, _ in rows)
        return all(self._topics.is_deleted(each.number) for each in sources if each)

    def _dead_letter_topic(self, topic: str) -> str:
        return dead_letter_topic(topic, self._table.removeprefix(QUEUE_TABLE))

    def _receipt(self, lease: int) -> int:
        """The last sequence of ``lease`` that got records or was abandoned; 0 if there is none."""
        return keys.number_of(value_of(self._replica.state, f"{keys.RECEIPT}{lease}")) or 0

    def _write_receipt(self, changes: Changes, lease: int, sequence: int) -> None:
        key = f"{keys.RECEIPT}{lease}".encode()
        changes.write(key, b"%d" % sequence, lease=lease - self._first_token)

    # -- the state -----------------------------------------------------------------------------

    async def _queue_of(self, topic: str, lease: int) -> _Open:
        """The loaded queue, which is valid until the next ``await``.

        Raises unless this node leads the table and ``lease`` exists.
        """
        replica = self._replica
        while True:
            await replica.log.confirm()
            await replica.lead()
            if replica.state.usable_lease(lease - self._first_token) is None:
                await replica.committed()
                raise LeaseEnded(lease)
            queue = self._current(topic)
            if queue.loading is None:
                return queue
            done, _ = await asyncio.wait([queue.loading], timeout=_LOAD_WAIT_S)
            if not done:
                raise Unavailable(f"the unfinished records of {self._table!r} are being loaded")

    def _current(self, topic: str) -> _Open:
        """The open queue of ``topic``. If there is none, or it is outdated, loading begins."""
        replica = self._replica
        layout = self._topics.layout(topic)
        if layout is None:
            raise UnknownTopic(topic)
        if self._tasks is None:
            raise Unavailable(f"table {self._table!r} is not open here")
        settings = value_of(replica.state, f"{keys.SETTINGS}{topic}")
        dead = self._topics.layout(self._dead_letter_topic(topic))
        reset = self._last_reset()
        # The courier, which delivers the table's transactions, is a new object in each leadership.
        # So a state from an earlier leadership is never used.
        stamp = replica.courier, layout.number, dead and dead.number, settings, reset
        queue = self._open.get(topic)
        if queue is None or queue.stamp != stamp:
            self._close(topic)
            state = QueueState(
                topic, keys.decode(QueueSettings, settings) or QueueSettings(), self._caches
            )
            queue = self._open[topic] = _Open(state, layout.number, stamp, reset)
            self._add_lanes(topic, queue, self._tasks)
        return queue

    def _last_reset(self) -> Row | None:
        return self._replica.state.rows.get(keys.RESET.encode())

    def _add_lanes(self, topic: str, queue: _Open, tasks: TaskGroup) -> None:
        """Read the partitions that are new, and the dead letters once they are redriven."""
        table = self._replica.state
        layout = self._topics.layout(topic)
        # For each lane, a function that returns the offset up to which it is read; None: all.
        ends: dict[Source, Callable[[], int] | None] = {
            Source(topic, queue.number, partition): None
            for partition in range(0 if layout is None else layout.partitions)
        }
        name = self._dead_letter_topic(topic)
        if (dead := self._topics.layout(name)) is not None:
            source = Source(name, dead.number, 0)
            ends[source] = lambda: keys.number_of(value_of(table, f"{keys.REDRIVE}{source}")) or 0
        new = {lane: end for lane, end in ends.items() if lane not in queue.state.lanes}
        if new:
            queue.loading = tasks.create_task(self._load(queue, new, tasks))
            queue.tasks.append(queue.loading)

    async def _load(
        self, queue: _Open, ends: dict[Source, Callable[[], int] | None], tasks: TaskGroup
    ) -> None:
        """Load the keys of new lanes, and start their readers."""
        replica = self._replica
        state = queue.state
        # Partitions that have waited longest get the first turns, and time to be read for them.
        # Otherwise consumers that take a few jobs and end would always get those of one partition.
        for source in sorted(ends, key=self._last_moved):
            for _ in state.add_lane(replica.state, source):
                await defer(Work.CATCH_UP)

        def on_read() -> None:
            queue.wake()
            replica.wake_duties()  # the lane may be at a limit now, which the next step reports

        for source, end in ends.items():
            reader = LaneReader(
                state.lanes[source],
                self._topics,
                end,
                on_read,
                partial(self._positions.check, self._store),
                times=lambda: (replica.now_ms(), self._clock.wall_ms()),
                is_alone=replica.log.is_alone,
                memory=self._read_ahead,
            )
            queue.readers.append(reader)
            queue.tasks.append(tasks.create_task(reader.run()))
        with suppress(TimeoutError):
            async with asyncio.timeout(_FIRST_READ_S):
                for reader in queue.readers:
                    await reader.has_begun.wait()
        state.pass_time(replica.now_ms(), self._clock.wall_ms())
        queue.loading = None
        queue.wake()
        replica.wake_duties()  # the steps have skipped this queue

    def _last_moved(self, source: Source) -> int:
        """Where in the table's log the position of ``source`` was last written; 0: never."""
        row = self._replica.state.rows.get(f"{keys.POSITION}{source}".encode())
        return 0 if row is None else row.offset

    def _set_limit(self, state: QueueState) -> None:
        """Set how many unfinished records the queue may have, by the size of its table."""
        state.max_unfinished = unfinished_limit(self._replica.state.size_bytes)

    def _change(self, topic: str, decide: Callable[[Changes], T]) -> T:
        """Call ``decide``, which changes the state of the queue, and append those changes."""
        changes = self._replica.new_changes()
        changes.begin()
        try:
            try:
                result = decide(changes)
                state = self._open[topic].state
                for source, count in state.lost.items():
                    warn_of_deletion(self._table, source, count)
                state.write(changes)
            except BaseException:
                changes.undo()
                raise
            self._replica.append(changes)
        except BaseException:
            # The state in memory may be ahead of the table now. The next call loads it again.
            self._close(topic)
            raise
        return result

    def _close(self, topic: str) -> None:
        if (queue := self._open.pop(topic, None)) is not None:
            queue.close()

    def _close_all(self) -> None:
        for topic in list(self._open):
            self._close(topic)

    async def _step(self) -> float | None:
        """Take back the records of lost consumers, and offer those whose time has come.

        ``control`` calls this while this node leads, after each change of the table or of a topic.
        Returns the seconds until the next step is due, or None if only a change makes it due.
        """
        replica = self._replica
        if not replica.state.leases:
            self._close_all()
            return None
        due_s = slow_s = inf
        for topic in list(self._open):
            # The topic may have been dropped, so only the call of a consumer opens it again.
            is_reset = self._open[topic].reset != self._last_reset()
            if is_reset or self._topics.layout(topic) is None or self._tasks is None:
                self._close(topic)
                continue
            queue = self._current(topic)
            if queue.loading is None:
                self._add_lanes(topic, queue, self._tasks)
            if queue.loading is not None:
                continue
            self._change(topic, partial(self._take_back, queue.state))
            slow_s = min(slow_s, queue.state.note_slow(self._clock.wall_ms()))
            self._change(topic, partial(self._report_limits, queue.state))
            due_s = min(due_s, queue.state.pass_time(replica.now_ms(), self._clock.wall_ms()))
            for reader in queue.readers:
                reader.wake()
            queue.wake()
            if queue.needs_polling:
                due_s = min(due_s, POLL_S)
        due_s = min(slow_s, inf if due_s == inf else min(due_s, _CLOCK_CHECK_S))
        return None if due_s == inf else due_s

    def _take_back(self, state: QueueState, changes: Changes) -> None:
        """Release some records whose consumers' leases have ended. That counts as an attempt."""
        lost = (
            record
            for holder, records in state.held.items()
            if holder - self._first_token not in changes.state.leases
            for record in records
        )
        for record in list(islice(lost, _LOST_AT_ONCE)):
            state.note_failure(record, _LOST, self._clock.wall_ms())
            state.release(record, 0, _LOST, WAS_LOST)

    def _report_limits(self, state: QueueState, changes: Changes) -> None:
        """Keep a key for each partition that is at a limit, for ``describe`` and the metrics."""
        self._set_limit(state)
        for source, lane in state.lanes.items():
            is_blocked = state.is_blocked(lane)
            if is_blocked != lane.is_reported:
                changes.write(f"{keys.BLOCKED}{source}".encode(), b"" if is_blocked else None)
                lane.is_reported = is_blocked
            if is_blocked and self._warnings.allows(asyncio.get_running_loop().time()):
                _log.warning(
                    "queue_blocked",
                    table=self._table,
                    partition=f"{source.topic}/{source.partition}",
                    delayed_records=lane.delayed.count,
                    other_records=lane.count,
                    table_bytes=changes.state.size_bytes,
                )


def _shortened(reason: str) -> str:
    """At most ``MAX_REASON_BYTES``, also as JSON, which has six bytes for a control character."""
    printable = "".join(
        character if character.isprintable() else " " for character in reason[:MAX_REASON_BYTES]
    )
    return printable.encode()[:MAX_REASON_BYTES].decode(errors="ignore")
