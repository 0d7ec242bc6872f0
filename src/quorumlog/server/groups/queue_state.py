"""Decides which records of a queue go to which consumer. It does no I/O.

This is an index of the keys of the queue's table, in the memory of its leader. The methods change
it at once, and :meth:`QueueState.write` then writes the keys. If that batch is lost, the leader
builds a new index.

A record passes through these stages::

    fresh --> held by a consumer --> accepted: forgotten
                ^        |       --> rejected, or out of attempts: a dead letter
                |        v
              ready <- delayed

- *Fresh*: it was read from the topic, but the table knows nothing of it. On leaving this stage it
  gets a state, which is stored with those of its chunk of 64 offsets.
- *Held*: it was delivered. The *holder* is the token of the consumer's lease, and the *sequence* is
  the number of the request that got it.
- *Delayed*: it waits for a time. A fresh record that its producer has scheduled begins here.
- *Ready*: it can be delivered again. Without a delay, a released record is ready at once.

In an ordered queue, a record also waits until the earlier ones with its key are finished. The
*content* of a record is only cached here, and is read again from the topic if necessary.

Each partition has a :class:`Lane`. Its *position* divides the offsets::

    offset   10     11        12         13      | 14      15
             held   delayed   accepted   ready   | fresh   fresh
             state  state     -          state   ^ position

So a record before the position is finished exactly if it has no state. Beyond it, only a dead
letter that an operator has *picked* can have one. A held or ready record is a ``Pending`` object in
``Lane.chunks``. Delayed ones can be millions, so their states stay encoded in ``Lane.delayed``
until they are due.

A record becomes a *suspect* if its consumer was lost, and only one attempt is left. It may be what
has crashed the consumer, or may only have been held together with such a record. A consumer holds
one suspect at a time, so that a further crash makes a dead letter of only that suspect.

All this runs in the event loop. So the methods that could meet many records count *steps*, and stop
after ``_STEPS``.

:mod:`.queue_server` calls these methods, and commits the written keys before it answers a queue
consumer. A reader for each lane fills ``Lane.fresh``. A consumer is *lost* if its lease ends while
it holds records. These get the flag ``WAS_LOST``.
"""

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final

from quorumlog._base.runtime.budgets import Account
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Death, QueueSettings, Source
from quorumlog.protocol.pending_jobs import (
    CHUNK,
    DUE_MS,
    HOLDER,
    IS_SCHEDULED,
    KEY_HASH,
    MAX_ATTEMPTS,
    PLACE,
    STATE_BYTES,
    WAS_LOST,
    Content,
    Pending,
    State,
    encode_chunk,
    encode_state,
    encode_states,
    record_of,
    state_of,
    states_in,
)
from quorumlog.protocol.queue_notes import Failure, ahead_key, death_key, is_picked, picked_in
from quorumlog.protocol.table_limits import MAX_TABLE_BYTES
from quorumlog.server.groups.control import rows_in_pages, value_of
from quorumlog.server.groups.delayed import Delayed, Times, clock_of
from quorumlog.server.groups.key_order import KeyOrder
from quorumlog.server.groups.lost_jobs import add_lost
from quorumlog.server.groups.read_ahead import RECORD_BYTES
from quorumlog.server.groups.stores.store import GroupRows

MAX_UNFINISHED: Final = 2_000_000
"""Of one partition. Later records wait until there is room."""
MAX_PENDING: Final = 100_000
"""Of these, the ones that are not delayed: delivered, available, or waiting for their key."""
MAX_HELD: Final = 10_000
"""Of one consumer."""
SLOW_MS: Final = 10_000
"""A job that a consumer has had for this time is named in the description of the queue."""

_SLOW: Final = f"a consumer has had it for more than {SLOW_MS // 1000} s"
_LARGE_TABLE_BYTES: Final = MAX_TABLE_BYTES * 3 // 4
_FULL_TABLE_BYTES: Final = MAX_TABLE_BYTES * 7 // 8
_DELIVERY_BYTES: Final = 4 * 1024 * 1024
_CACHE_BYTES: Final = 64 * 1024 * 1024
_CONTENT_BYTES: Final = 200
"""About the memory that a content takes beside its bytes."""
_SOON_MS: Final = 60_000
"""The content of a delayed record is worth keeping if the record is due within this time."""
_STEPS: Final = 2000
"""One call looks at no more records than this."""
_LOADED_CHUNKS: Final = _STEPS // CHUNK
"""In one step of a new leader, for which all consumers wait."""
_STEPS_TO_WAKE_CHUNK: Final = 8
"""Apart from its records, a chunk counts as this number of steps."""
_READY: Final = 2000
"""Records whose time has come stay encoded while their partition has this number to deliver."""


def unfinished_limit(table_bytes: int) -> int:
    """The number of unfinished records from which a partition takes no more.

    The last eighth of the table stays free, because no consumer can join a full one. The eighth
    before it is for partitions with few records, so that the others do not block them.
    """
    if table_bytes >= _FULL_TABLE_BYTES:
        return 0
    return MAX_UNFINISHED if table_bytes < _LARGE_TABLE_BYTES else MAX_PENDING


@dataclass(slots=True, eq=False)
class Lane:
    """One partition that the queue reads.

    Attributes:
        position: the first offset without a state.
        order: None unless the queue is ordered.
        fresh: records from ``position`` on. One without content and size marks removed offsets.
        fresh_bytes: about the memory of those with content.
        chunks: the unfinished records that are not in ``delayed``. ``count`` is their number.
        ready: a heap of the offsets that can be delivered again.
        contents: of some records in ``delayed``, by offset.
        is_reported: whether the table has its key ``blocked``, which tells operators that the lane
            is at a limit. The queue's server writes that key.
        dormant: loaded chunks whose records all wait for their keys. They count in ``count``, and
            move to ``chunks`` when one of them is needed.
        has_position: the table has its position, or the partition was added and begins at offset 0.
            Otherwise it begins wherever the partition does.
        deleted: for the marks among the fresh records, the number of lost jobs that they stand for.
        picked: the dead letters that a redrive omits. They can have states beyond ``position``.
        ahead: the unfinished jobs that were redriven alone.
        failure: that of its first job that waits after an attempt.
    """

    source: Source
    position: int
    order: KeyOrder | None
    fresh: deque[Pending] = field(default_factory=deque)
    chunks: dict[int, dict[int, Pending]] = field(default_factory=dict)
    count: int = 0
    ready: list[int] = field(default_factory=list)
    delayed: Delayed = field(default_factory=Delayed)
    contents: dict[int, Content] = field(default_factory=dict)
    is_reported: bool = False
    dormant: dict[int, list[State]] = field(default_factory=dict)
    has_position: bool = False
    deleted: dict[int, int] = field(default_factory=dict)
    picked: list[range] = field(default_factory=list)
    ahead: set[int] = field(default_factory=set)
    failure: Failure | None = None
    fresh_bytes: int = 0

    def records(self, chunk: int) -> dict[int, Pending]:
        """Those of a chunk that are not delayed, by offset."""
        if chunk in self.dormant:
            loaded = (record_of(self.source, chunk, state) for state in self.dormant.pop(chunk))
            self.chunks[chunk] = {record.offset: record for record in loaded}
        return self.chunks.get(chunk) or {}

    def find(self, offset: int) -> Pending | None:
        return self.records(offset // CHUNK).get(offset)

    def is_first(self, key_hash: int, offset: int) -> bool:
        """Whether no earlier record of its key has to be finished before this one."""
        return self.order is None or not key_hash or self.order.first[key_hash] == offset

    def waits_for_key(self, chunk: int, state: State) -> bool:
        return not self.is_first(state[KEY_HASH], chunk * CHUNK + state[PLACE])

    def room(self, max_unfinished: int) -> int:
        """The number of fresh records that can still get a state."""
        return min(MAX_PENDING, max_unfinished - self.delayed.count) - self.count


class QueueState:
    """The unfinished records of one topic in one queue.

    Attributes:
        lanes: one for each partition, and one for the dead letters that are redriven.
        max_unfinished: the limit of each lane. Its owner sets it, by :func:`unfinished_limit`.
    """

    def __init__(self, topic: str, settings: QueueSettings, caches: Account | None = None) -> None:
        """``caches`` counts the cached contents of all queues of the node, until :meth:`close`."""
        self._caches = caches or Account(_CACHE_BYTES)
        self.lanes: dict[Source, Lane] = {}
        self.held: dict[int, dict[Pending, None]] = {}
        """The held records, by the token of their consumer. The inner dict is an ordered set."""
        self.max_unfinished = MAX_PENDING
        self._topic = topic
        self._ordered = settings.ordered
        self._max_attempts = min(max(settings.max_attempts, 1), MAX_ATTEMPTS)
        self._turns: deque[Lane] = deque()
        """The lanes in the order in which they deliver next."""
        self.last_due_ms = 0
        """The latest time of the table's clock until which the last :meth:`deliver` has delayed a
        fresh record, or 0."""
        self._times: Times = 0, 0
        """The arguments of the last :meth:`pass_time`."""
        self._suspects: deque[Pending] = deque()
        """The suspects that wait for a consumer. They are not in ``Lane.ready``."""
        self._suspect_of: dict[int, Pending] = {}
        """The suspect that each consumer holds, by its token."""
        self._first_held: dict[tuple[Pending, int, int], int] = {}
        """When :meth:`note_slow` first saw each delivery: a record, its holder and its sequence."""
        self._cached_bytes = 0
        """About the memory of the cached contents, without those of fresh records."""
        # What `write` has to store: changed chunks, lanes with a new position, and dead letters.
        self._changed_chunks: dict[tuple[Lane, int], None] = {}
        self._moved: dict[Lane, None] = {}
        self._deaths: list[tuple[Pending, str]] = []
        self._failed: dict[Lane, None] = {}
        self._finished_ahead: list[Pending] = []
        self.lost: Counter[Source] = Counter()
        """The jobs that were found deleted since the last :meth:`write`."""

    def add_lane(self, state: TableState, source: Source) -> Iterator[None]:
        """Load the keys of a partition. It yields between steps, so that other tasks can run.

        No other method may be called until it has ended.
        """
        position = keys.number_of(value_of(state, f"{keys.POSITION}{source}"))
        order = KeyOrder() if self._ordered else None
        lane = self.lanes[source] = Lane(source, position or 0, order)
        lane.has_position = position is not None or GroupRows(state).has_all_positions(source)
        lane.picked = picked_in(value_of(state, f"{keys.PICKED}{source}"))
        lane.failure = _failure_in(state, source)
        lane.is_reported = value_of(state, f"{keys.BLOCKED}{source}") is not None
        self._turns.append(lane)
        prefix = f"{keys.PENDING}{source}/"
        dropped = _find_ahead(state, lane)
        chunks = (
            self._load_chunk(lane, chunk, (row.value or b"") + dropped.pop(chunk, b""))
            for key, row in rows_in_pages(state, prefix)
            if (chunk := keys.number_of(key[len(prefix) :])) is not None
            if key == f"{prefix}{chunk}"
        )
        # A sort of millions of delayed records would be too long a step, so those come one by one.
        keyed: list[tuple[int, int]] = []
        while len(keyed) < MAX_PENDING and (some := list(islice(chunks, _LOADED_CHUNKS))):
            keyed += chain.from_iterable(some)
            yield
        if lane.order is not None:
            yield from lane.order.fill(keyed)
            for further in chunks:
                for key_hash, offset in further:
                    lane.order.add(key_hash, offset)
                yield
        for number, value in dropped.items():  # these have no keys to keep in order
            self._load_chunk(lane, number, value)
        # Only now is it known which record of a key is the first.
        for count, number in enumerate(sorted(lane.dormant), 1):
            self._resume_chunk(lane, number)
            if count % _LOADED_CHUNKS == 0:
                yield

    def _resume_chunk(self, lane: Lane, chunk: int) -> None:
        """Hold or offer the loaded records, except those that wait for their keys."""
        start, firsts = chunk * CHUNK, {} if lane.order is None else lane.order.first
        for state in lane.dormant[chunk]:
            offset = start + state[PLACE]
            if state[HOLDER]:
                self._hold(lane.records(chunk)[offset])
            elif firsts.get(state[KEY_HASH], offset) == offset:
                self._offer(lane, lane.records(chunk)[offset])

    def _load_chunk(self, lane: Lane, chunk: int, value: bytes) -> list[tuple[int, int]]:
        """Add the states of one key to the lane. Delayed ones stay encoded. In an ordered queue,
        returns the hash and the offset of each record with a key."""
        first = chunk * CHUNK
        states = states_in(value)
        # Records from the position on are read again as fresh ones, and must not exist twice.
        if first + CHUNK > lane.position:
            states = [
                state
                for state in states
                if first + state[PLACE] < lane.position
                or is_picked(lane.picked, first + state[PLACE])
            ]
        delayed = [state for state in states if state[DUE_MS] and not state[HOLDER]]
        if delayed:
            # If the key has only delayed states, its value is used without encoding it again.
            are_all_delayed = len(delayed) * STATE_BYTES == len(value)
            lane.delayed.add(chunk, delayed, value if are_all_delayed else encode_states(delayed))
        if len(delayed) < len(states):
            lane.dormant[chunk] = [it for it in sorted(states) if it[HOLDER] or not it[DUE_MS]]
            lane.count += len(states) - len(delayed)
        if lane.order is None:
            return []
        return [(state[KEY_HASH], first + state[PLACE]) for state in states if state[KEY_HASH]]

    @property
    def has_work(self) -> bool:
        return bool(self._suspects) or any(
            lane.ready or (lane.fresh and lane.room(self.max_unfinished) > 0)
            for lane in self._turns
        )

    def is_blocked(self, lane: Lane) -> bool:
        """Whether records of the partition wait because the queue is at a limit."""
        return bool(lane.fresh) and lane.room(self.max_unfinished) <= 0

    # -- deliveries ----------------------------------------------------------------------------

    def deliver(self, holder: int, sequence: int, limit: int, wall_ms: int) -> list[Pending]:
        """Give up to ``limit`` records to a consumer. Partitions take turns."""
        limit = min(limit, MAX_HELD - len(self.held.get(holder, ())))
        given: list[Pending] = []
        size_bytes = self.last_due_ms = 0
        for record in self._available(holder, wall_ms) if limit > 0 else ():
            record.holder, record.sequence, record.due_ms = holder, sequence, 0
            record.attempts += 1
            self._hold(record)
            self._changed_chunks[self.lanes[record.source], record.offset // CHUNK] = None
            given.append(record)
            size_bytes += record.size_bytes
            if len(given) == limit or size_bytes >= _DELIVERY_BYTES:
                break
        return given

    def delivered(self, holder: int, sequence: int) -> list[Pending]:
        """The records of one delivery that its consumer still has. A repeated request gets these
        again."""
        return [record for record in self.held.get(holder, ()) if record.sequence == sequence]

    def _available(self, holder: int, wall_ms: int) -> Iterator[Pending]:
        """Yield the records to deliver: one suspect, then each lane's ready and fresh records.

        Each record leaves its list as it is yielded, so the caller must deliver all that it takes.
        """
        if self._suspects and holder not in self._suspect_of:
            yield self._suspects.popleft()
        steps = _STEPS
        for _ in range(len(self._turns)):
            lane = self._turns[0]
            self._turns.rotate(-1)
            while lane.ready:
                offset = heapq.heappop(lane.ready)
                yield lane.chunks[offset // CHUNK][offset]
            # A fresh record moves the position even if it cannot be delivered now: it may be
            # scheduled, wait for its key, or only mark removed offsets.
            for _ in range(min(len(lane.fresh), lane.room(self.max_unfinished), steps)):
                steps -= 1
                record = lane.fresh.popleft()
                lane.position, lane.has_position = record.offset + 1, True
                self._moved[lane] = None
                if record.content is not None:
                    lane.fresh_bytes -= record.size_bytes + RECORD_BYTES
                if record.content is None and not record.size_bytes:
                    if count := lane.deleted.pop(record.offset, 0):
                        self.lost[lane.source] += count
                elif lane.picked and is_picked(lane.picked, record.offset):
                    continue
                elif self._take(lane, record, wall_ms):
                    yield record

    def _take(self, lane: Lane, record: Pending, wall_ms: int) -> bool:
        """Give a fresh record a state. Returns whether it can be delivered now."""
        self._changed_chunks[lane, record.offset // CHUNK] = None
        if lane.order is not None and record.key_hash:
            lane.order.add(record.key_hash, record.offset)
        is_by_table = record.due_ms and not record.flags & IS_SCHEDULED
        if is_by_table:
            self.last_due_ms = max(self.last_due_ms, record.due_ms)
        if is_by_table or record.due_ms > wall_ms:
            self._delay(lane, record)
            return False
        record.flags = record.due_ms = 0
        self._add(lane, record)
        if lane.order is None or lane.is_first(record.key_hash, record.offset):
            return True
        self.trim(record)
        return False

    def _add(self, lane: Lane, record: Pending) -> None:
        chunk = record.offset // CHUNK
        lane.chunks.setdefault(chunk, lane.records(chunk))[record.offset] = record
        lane.count += 1
        if record.content is not None:
            self._count_cached(record.size_bytes + _CONTENT_BYTES)

    def _remove(self, lane: Lane, record: Pending) -> None:
        chunk = lane.chunks[record.offset // CHUNK]
        del chunk[record.offset]
        if not chunk:
            del lane.chunks[record.offset // CHUNK]
        lane.count -= 1
        if record.content is not None:
            self._count_cached(-(record.size_bytes + _CONTENT_BYTES))

    def _hold(self, record: Pending) -> None:
        """Note that ``record.holder`` has the record."""
        self.held.setdefault(record.holder, {})[record] = None
        if record.flags & WAS_LOST and record.attempts >= self._max_attempts:
            self._suspect_of[record.holder] = record

    def _offer(self, lane: Lane, record: Pending) -> None:
        """Let the record be delivered again: as a suspect, or among the ready ones."""
        if record.flags & WAS_LOST and record.attempts + 1 >= self._max_attempts:
            self._suspects.append(record)
        else:
            heapq.heappush(lane.ready, record.offset)

    # -- delays --------------------------------------------------------------------------------

    def _delay(self, lane: Lane, record: Pending) -> None:
        state = state_of(record)
        lane.delayed.add(record.offset // CHUNK, (state,), encode_state(state))
        if record.content is not None and self._is_worth_keeping(state):
            self._keep(lane, record.offset, record.content)

    def pass_time(self, now_ms: int, wall_ms: int) -> float:
        """Make the records available whose time has come. Returns the seconds until the next.

        A record that its producer has scheduled is due by ``wall_ms``. The delay after a failed
        attempt is by ``now_ms``, the clock of the table. So is that of a record from the future.
        """
        times = self._times = now_ms, wall_ms
        next_ms, steps = float("inf"), _STEPS
        # Partitions that have nothing to deliver come first.
        waiting = (lane for lane in self._turns if lane.delayed.count)
        for lane in sorted(waiting, key=lambda each: len(each.ready)):
            while steps > 0 and len(lane.ready) < _READY:
                due = lane.delayed.take_due(times, lane.waits_for_key)
                if due is None:
                    break
                chunk, states = due
                self._wake(lane, chunk, states)
                steps -= _STEPS_TO_WAKE_CHUNK + len(states)
            if len(lane.ready) < _READY:
                next_ms = min(next_ms, lane.delayed.until_next_ms(times))
        return max(next_ms, 0) / 1000

    def _wake(self, lane: Lane, chunk: int, states: list[State]) -> None:
        """Make records of delayed ``states`` whose time has come, and offer them."""
        for state in states:
            record = record_of(lane.source, chunk, state)
            record.due_ms = 0
            record.flags &= ~IS_SCHEDULED
            if (content := lane.contents.pop(record.offset, None)) is not None:
                self._count_cached(-(len(content.encoded) + _CONTENT_BYTES))
                record.content = content
            self._add(lane, record)
            self._offer(lane, record)

    # -- outcomes, for records that a consumer holds -------------------------------------------

    def accept(self, record: Pending) -> None:
        """Forget a finished record. In an ordered queue, the next one of its key may follow."""
        lane = self._let_go(record)
        self._remove(lane, record)
        record.content = None
        if record.offset in lane.ahead:
            lane.ahead.remove(record.offset)
            self._finished_ahead.append(record)
        if lane.failure is not None and lane.failure.offset == record.offset:
            lane.failure, self._failed[lane] = None, None
        if lane.order is not None and record.key_hash:
            # `offset` is that of the next unfinished record with the same key.
            if (offset := lane.order.remove(record.key_hash, record.offset)) is None:
                return
            # An unfinished record that is not in `chunks` is delayed.
            if (following := lane.find(offset)) is None:
                lane.delayed.unblock(offset)
            elif not following.holder:
                self._offer(lane, following)

    def note_failure(self, record: Pending, reason: str, wall_ms: int) -> None:
        """Call this before a record is released or postponed. One reason for each job would make
        the states fifteen times as large, so only the first job of a partition has one."""
        lane = self.lanes[record.source]
        earlier = lane.failure
        if earlier is None or record.offset < earlier.offset:
            lane.failure = Failure(record.offset, wall_ms, reason)
        elif record.offset == earlier.offset:
            lane.failure = earlier._replace(reason=reason)
        if lane.failure != earlier:
            self._failed[lane] = None

    def note_slow(self, wall_ms: int) -> float:
        """Note the jobs that consumers have had for long, and return the seconds until the next.
        It looks only at the first job of each consumer, so a delivery need not read a clock."""
        earlier, self._first_held = self._first_held, {}
        next_ms = float("inf")
        for records in self.held.values():
            record = next(iter(records))
            delivery = record, record.holder, record.sequence
            since_ms = self._first_held[delivery] = earlier.get(delivery, wall_ms)
            failure = self.lanes[record.source].failure
            if wall_ms < since_ms + SLOW_MS:
                next_ms = min(next_ms, since_ms + SLOW_MS - wall_ms)
            elif failure is None or record.offset < failure.offset:
                self.note_failure(record, _SLOW, since_ms)
        return next_ms / 1000

    def reject(self, record: Pending, reason: str) -> None:
        """Finish a record, and note that it has to go to the dead-letter topic."""
        self.accept(record)
        self._deaths.append((record, reason))

    def release(self, record: Pending, due_ms: int, reason: str, flags: int = 0) -> None:
        """End a failed attempt. The next one is due at ``due_ms``, or at once if that is 0."""
        if record.attempts >= self._max_attempts:
            self.reject(record, reason)
        else:
            record.flags, record.due_ms = flags, due_ms
            self._offer_again(record)

    def give_back(self, record: Pending, due_ms: int = 0) -> None:
        """As :meth:`release`, but the attempt does not count."""
        record.attempts, record.due_ms = max(record.attempts - 1, 0), due_ms
        self._offer_again(record)

    def _offer_again(self, record: Pending) -> None:
        lane = self._let_go(record)
        if record.due_ms:
            self._remove(lane, record)
            self._delay(lane, record)
            record.content = None
        # It is not the first of its key if it was delivered before the queue became ordered.
        elif lane.is_first(record.key_hash, record.offset):
            self._offer(lane, record)

    def _let_go(self, record: Pending) -> Lane:
        """Take the record from its holder, and return its lane."""
        holder, record.holder = record.holder, 0
        held = self.held[holder]
        del held[record]
        if not held:
            del self.held[holder]
        if self._suspect_of.get(holder) is record:
            del self._suspect_of[holder]
        lane = self.lanes[record.source]
        self._changed_chunks[lane, record.offset // CHUNK] = None
        return lane

    # -- contents ------------------------------------------------------------------------------

    def cache(
        self, source: Source, spans: list[range], read: Callable[[int], Content | None]
    ) -> None:
        """Keep the records of batches that were read again, if they are needed soon and there is
        room. Otherwise each of them could cost another read of the whole batch."""
        lane, steps = self.lanes[source], _STEPS
        chunks = (range(span.start // CHUNK, (span.stop - 1) // CHUNK + 1) for span in spans)
        for chunk in dict.fromkeys(chain.from_iterable(chunks)):
            for offset, record in lane.records(chunk).items():
                if record.content is None and self._cached_bytes < self._cache_limit_bytes():
                    record.content = read(offset)
                    steps -= 1
                    if record.content is not None:
                        self._count_cached(record.size_bytes + _CONTENT_BYTES)
            for state in filter(self._is_worth_keeping, lane.delayed.states(chunk)):
                offset = chunk * CHUNK + state[PLACE]
                steps -= 1
                content = None if offset in lane.contents else read(offset)
                if content is not None:
                    self._keep(lane, offset, content)
            if steps <= 0:
                return

    def _is_worth_keeping(self, delayed: State) -> bool:
        """Whether to cache the content of a delayed record: it is due soon, and there is room.

        Half of the cache is left for records that can be delivered.
        """
        is_soon = delayed[DUE_MS] < self._times[clock_of(delayed)] + _SOON_MS
        return is_soon and self._cached_bytes < self._cache_limit_bytes() // 2

    def _keep(self, lane: Lane, offset: int, content: Content) -> None:
        lane.contents[offset] = content
        self._count_cached(len(content.encoded) + _CONTENT_BYTES)

    def trim(self, record: Pending) -> None:
        """Forget the content of a record if too many are in memory."""
        if self._cached_bytes > self._cache_limit_bytes() and record.content is not None:
            record.content = None
            self._count_cached(-(record.size_bytes + _CONTENT_BYTES))

    def close(self) -> None:
        """Leave the budget of the node. A call that is still running may use the state."""
        self._caches.count(-self._cached_bytes)
        self._caches = Account(0)

    def _cache_limit_bytes(self) -> int:
        return min(_CACHE_BYTES, self._cached_bytes + self._caches.free_bytes)

    def _count_cached(self, added_bytes: int) -> None:
        self._cached_bytes += added_bytes
        self._caches.count(added_bytes)

    # -- keys ----------------------------------------------------------------------------------

    def write(self, changes: Changes) -> None:
        """Write the keys that have changed since the last call."""
        for lane, number in self._changed_chunks:
            value = lane.delayed.chunks.get(number, b"")
            if chunk := lane.records(number):
                value += encode_chunk(chunk.values())
            changes.write(f"{keys.PENDING}{lane.source}/{number}".encode(), value or None)
        for lane in self._moved:
            changes.write(f"{keys.POSITION}{lane.source}".encode(), b"%d" % lane.position)
        for record, reason in self._deaths:
            key = death_key(record.source, record.offset)
            changes.write(key, keys.encode(Death(self._topic, record.attempts, reason)))
        for lane in self._failed:
            failure = None if lane.failure is None else keys.encode(lane.failure)
            changes.write(f"{keys.FAILED}{lane.source}".encode(), failure)
        for record in self._finished_ahead:
            changes.write(ahead_key(record.source, record.offset), None)
        self._finished_ahead.clear()
        for source, count in self.lost.items():
            add_lost(changes, source, count)
        self._changed_chunks, self._moved, self._deaths, self._failed = {}, {}, [], {}
        self.lost.clear()


def _find_ahead(state: TableState, lane: Lane) -> dict[int, bytes]:
    """Fill ``lane.ahead``, and return by chunk those of its states that a downgrade has dropped."""
    dropped: dict[int, bytes] = {}
    for key, row in rows_in_pages(state, f"{keys.AHEAD}{lane.source}/"):
        if (offset := keys.number_of(key.rpartition("/")[2])) is None:
            continue
        lane.ahead.add(offset)
        chunk, place = divmod(offset, CHUNK)
        states = states_in(value_of(state, f"{keys.PENDING}{lane.source}/{chunk}") or b"")
        if offset >= lane.position and all(each[PLACE] != place for each in states):
            own = [each for each in states_in(row.value or b"") if each[PLACE] == place]
            dropped[chunk] = dropped.get(chunk, b"") + encode_states(own)
    return dropped


def _failure_in(state: TableState, source: Source) -> Failure | None:
    """None also if its job is finished, which an earlier release or a reset does not note."""
    failure = keys.decode(Failure, value_of(state, f"{keys.FAILED}{source}"))
    if failure is None:
        return None
    chunk, place = divmod(failure.offset, CHUNK)
    states = states_in(value_of(state, f"{keys.PENDING}{source}/{chunk}") or b"")
    return failure if any(each[PLACE] == place for each in states) else None
