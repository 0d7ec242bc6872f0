"""Chooses the records of the next call. Without tasks or a clock.

A record in the backlog is *pending*. A :class:`Batch` takes records out of it, and they are *in
flight* until the batch gives them back, also while it waits for a retry. The records of one
*ordering key* are handled in order: with one handler that is the whole partition, and with several
it is the record's key, or the record itself if it has none.

The invariant of this module: at most one batch has records of an ordering key, and these are the
oldest unhandled records of that key.
"""

from abc import ABC, abstractmethod
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import Any, Final, NamedTuple

from quorumlog._shared.handlers.options import RecordOptions

MIN_BREAKER_FAILURES: Final = 32
PROBE_S: Final = 1.0
NOT_NOW_PROBE_S: Final = 0.1
"""Such a probe risks no attempt, and a healthy key may be behind hundreds that have to wait."""
_RETRY_SPLIT_COUNT: Final = 8
_SHORTEST_CALL_S: Final = 0.001


# -- batches -----------------------------------------------------------------------------------


class Part(NamedTuple):
    """The records of a batch in one partition.

    Attributes:
        offsets: ascending.
        keys: has at least theirs, by offset. Empty if the whole partition keeps its order.
    """

    partition: Hashable
    offsets: list[int]
    keys: dict[int, Hashable]

    def ordering_key(self, offset: int) -> Hashable:
        key = self.keys.get(offset, b"")
        return self.partition, offset if key is None else key


def between(parts: Sequence[Part], start: int, stop: int) -> list[Part]:
    """The records of ``parts`` between two indexes."""
    chosen = []
    for part in parts:
        size = len(part.offsets)
        if start <= 0 and size <= stop:
            chosen.append(part)
        elif max(start, 0) < min(stop, size):
            chosen.append(Part(part.partition, part.offsets[max(start, 0) : stop], part.keys))
        start, stop = start - size, stop - size
    return chosen


class Batch:
    """Records that have left the backlog together, for a call and for its retries. Without
    ``batch_size``, the handler gets them one by one.

    Attributes:
        size: the number of records in ``parts``.
        attempts: the failed calls of its first input, without those that said "not now".
        postponed_at_s: the first of those. ``inf``: the last call has not said so.
        retry_at_s: its next call begins no earlier. ``-inf``: its first input has not failed.
        call_sizes: those of its next calls, the last one first, if it has failed with only one
            ordering key and was split.
    """

    __slots__ = ("attempts", "call_sizes", "parts", "postponed_at_s", "retry_at_s", "size")

    parts: list[Part]
    size: int

    def __init__(self, parts: list[Part]) -> None:
        self.call_sizes: list[int] = []
        self._reset_attempts()
        self._set(parts)

    @property
    def has_failed(self) -> bool:
        return self.retry_at_s > -inf

    @property
    def call_size(self) -> int:
        return min(self.call_sizes[-1], self.size) if self.call_sizes else self.size

    def remove_first(self, count: int) -> list[Part]:
        if count == self.size:
            removed, self.parts, self.size = self.parts, [], 0
            return removed
        removed = between(self.parts, 0, count)
        self._set(between(self.parts, count, self.size))
        if count:
            self._reset_attempts()
        if self.call_sizes and (rest := self.call_sizes.pop() - count):
            self.call_sizes.append(rest)
        return removed

    def remove_after(self, count: int) -> "Batch":
        removed = Batch(between(self.parts, count, self.size))
        self._set(between(self.parts, 0, count))
        return removed

    def remove_if(self, is_chosen: Callable[[Part, int], bool]) -> "Batch":
        """``is_chosen`` gets each record as its part and its offset."""
        kept: list[Part] = []
        chosen: list[Part] = []
        for part in self.parts:
            for parts, wanted in (kept, False), (chosen, True):
                if offsets := [each for each in part.offsets if is_chosen(part, each) == wanted]:
                    parts.append(part._replace(offsets=offsets))
        self._set(kept)
        removed = Batch(chosen)
        removed.attempts, removed.retry_at_s = self.attempts, self.retry_at_s
        removed.postponed_at_s = self.postponed_at_s
        return removed

    def halves(self) -> list["Batch"]:
        """Split it after a failure. With one ordering key, only its next calls are halved."""
        self._reset_attempts()
        halves = self.split_by_keys(2)
        if len(halves) == 1:
            size = self.call_size
            self.call_sizes[-1:] = size - size // 2, size // 2
        return halves

    def split_by_keys(self, count: int, keys_each: int | None = None) -> list["Batch"]:
        """Divide it into up to ``count`` batches without a common ordering key. It is the first of
        them. The others have ``keys_each`` keys, or else equal shares."""
        keys = {part.ordering_key(each): None for part in self.parts for each in part.offsets}
        count = min(count, len(keys))
        share = keys_each or len(keys) / count
        numbers = {key: count - 1 - int(index // share) for index, key in enumerate(reversed(keys))}

        def remove(number: int) -> Batch:
            return self.remove_if(lambda part, offset: numbers[part.ordering_key(offset)] == number)

        return [self, *map(remove, range(1, count))]

    def _set(self, parts: list[Part]) -> None:
        self.parts, self.size = parts, 0
        for part in parts:
            self.size += len(part.offsets)

    def _reset_attempts(self) -> None:
        self.attempts, self.postponed_at_s, self.retry_at_s = 0, inf, -inf


# -- the order within a partition --------------------------------------------------------------


class _Pending(ABC):
    """The pending records of a partition, as offsets.

    Attributes:
        unblocked: those that are not known to wait for an earlier one of their key.
    """

    unblocked: Sized

    @property
    @abstractmethod
    def is_idle(self) -> bool:
        """Whether no record is pending or in flight."""

    @abstractmethod
    def add(self, offsets: list[int], keys: Iterable[Hashable]) -> None: ...

    @abstractmethod
    def take(self, part: Part, count: int, max_overtaken: float) -> None:
        """Add up to ``count`` records to ``part``, of its own keys and of those that are not in
        flight. They overtake at most ``max_overtaken`` records of any other key."""

    @abstractmethod
    def occupy(self, part: Part) -> None:
        """Count records that were never added as in flight. Only before any :meth:`take`."""

    @abstractmethod
    def release(self, part: Part) -> None:
        """These records are no longer in flight."""

    @abstractmethod
    def put_back(self, part: Part) -> None:
        """Undo :meth:`take`. No later record of these keys may be in flight."""

    @abstractmethod
    def discard(self, start: float) -> None:
        """Drop the pending records from this offset on."""


class _InOffsetOrder(_Pending):
    """All records keep their order. Each method moves lists, and has no loop over records, except
    for :meth:`discard`."""

    unblocked: list[int]

    def __init__(self) -> None:
        self.unblocked = []
        self._in_flight_count = 0

    @property
    def is_idle(self) -> bool:
        return not (self.unblocked or self._in_flight_count)

    def add(self, offsets: list[int], keys: Iterable[Hashable]) -> None:
        self.unblocked += offsets

    def take(self, part: Part, count: int, max_overtaken: float) -> None:
        if self._in_flight_count == len(part.offsets):
            part.offsets.extend(self.unblocked[:count])
            del self.unblocked[:count]
            self._in_flight_count = len(part.offsets)

    def occupy(self, part: Part) -> None:
        self._in_flight_count += len(part.offsets)

    def release(self, part: Part) -> None:
        self._in_flight_count -= len(part.offsets)

    def put_back(self, part: Part) -> None:
        self.unblocked[:0] = part.offsets
        self.release(part)

    def discard(self, start: float) -> None:
        self.unblocked = [each for each in self.unblocked if each < start]


class _InKeyOrder(_Pending):
    """The records of each key keep their order."""

    unblocked: deque[tuple[int, Hashable]]

    def __init__(self) -> None:
        self.unblocked = deque()
        self._in_flight: dict[Hashable, int] = {}
        """The number of records of each key, which is never 0."""
        self._blocked: dict[Hashable, list[int]] = {}
        """The records whose key was in flight when :meth:`take` came to them. They are older than
        the unblocked ones of their key, and no list is empty."""
        self._ready_keys: deque[Hashable] = deque()
        """The keys of ``_blocked`` that are not in flight. They come before unblocked records."""

    @property
    def is_idle(self) -> bool:
        return not (self.unblocked or self._in_flight or self._blocked)

    def add(self, offsets: list[int], keys: Iterable[Hashable]) -> None:
        self.unblocked.extend(zip(offsets, keys, strict=True))

    def take(self, part: Part, count: int, max_overtaken: float) -> None:
        unblocked, blocked, in_flight = self.unblocked, self._blocked, self._in_flight
        chosen = part.keys
        wanted = len(chosen) + count
        while self._ready_keys and len(chosen) < wanted:
            key = self._ready_keys.popleft()
            offsets = blocked[key][: wanted - len(chosen)]
            del blocked[key][: len(offsets)]
            if not blocked[key]:
                del blocked[key]
            in_flight[key] = len(offsets)
            chosen.update(dict.fromkeys(offsets, key))
        own = {None, *chosen.values()}
        while unblocked and len(chosen) < wanted:
            offset, key = unblocked[0]
            if key in own or key not in in_flight:
                own.add(key)
                in_flight[key] = in_flight.get(key, 0) + 1
                chosen[offset] = key
            elif len(blocked.get(key, ())) < max_overtaken:
                blocked.setdefault(key, []).append(offset)
            else:
                break
            unblocked.popleft()
        part.offsets[:] = sorted(chosen)

    def occupy(self, part: Part) -> None:
        for key in part.keys.values():
            self._in_flight[key] = self._in_flight.get(key, 0) + 1

    def release(self, part: Part) -> None:
        in_flight = self._in_flight
        for offset in part.offsets:
            key = part.keys[offset]
            in_flight[key] -= 1
            if not in_flight[key]:
                del in_flight[key]
                if key in self._blocked:
                    self._ready_keys.append(key)

    def put_back(self, part: Part) -> None:
        for offset in reversed(part.offsets):
            if (key := part.keys[offset]) is None:
                self.unblocked.appendleft((offset, None))
            else:
                self._blocked.setdefault(key, []).insert(0, offset)
        self.release(part)

    def discard(self, start: float) -> None:
        self.unblocked = deque(each for each in self.unblocked if each[0] < start)
        self._blocked = {
            key: kept
            for key, offsets in self._blocked.items()
            if (kept := [each for each in offsets if each < start])
        }
        self._ready_keys = deque(key for key in self._ready_keys if key in self._blocked)


# -- all partitions ----------------------------------------------------------------------------


@dataclass(slots=True)
class _CircuitBreaker:
    """Slows a partition down if many of its batches fail in a row, because then no key is at fault.

    While it is open, the partition begins one new batch, a *probe*, in ``interval_s``. So an outage
    does not use up the attempts of the whole window. A success removes the breaker.

    Attributes:
        failed: the batches that have failed since the last success, and wait for their retries.
        split_at_s: no probe is split off a failed batch before this time.
    """

    max_failures: int
    failed: set[Batch] = field(default_factory=set)
    probe_at_s: float = -inf
    split_at_s: float = -inf
    interval_s: float = PROBE_S

    @property
    def is_open(self) -> bool:
        return len(self.failed) >= self.max_failures


class Backlog:
    """The pending records, and the batches that wait for a retry.

    The partitions are served round-robin. A retry that is due comes first, unless failed retries
    have lately taken more of the handlers' time than other calls.

    Attributes:
        ready: the partitions that may have a record to begin, the next one first.
        changed: the partitions from which records were taken. The caller empties it.
    """

    def __init__(self, options: RecordOptions, max_overtaken: Callable[[Hashable], float]) -> None:
        """``max_overtaken``: how many records of a key others may overtake, in a partition."""
        self.ready: OrderedDict[Hashable, None] = OrderedDict()
        self.changed: set[Hashable] = set()
        self._max_overtaken = max_overtaken
        self._max_failures = max(MIN_BREAKER_FAILURES, options.concurrency)
        self._new_pending = _InOffsetOrder if options.concurrency == 1 else _InKeyOrder
        self._pending: dict[Hashable, _Pending] = {}
        self._paused: set[Hashable] = set()
        self._breakers: dict[Hashable, _CircuitBreaker] = {}

        self._retries: dict[Batch, None] = {}
        """The batches that wait for another call. Each is due, delayed or paused."""
        self._due: OrderedDict[Batch, None] = OrderedDict()
        self._retry_debt_s = 0.0
        """By how much the time of failed retries exceeds that of the other calls since."""
        self._delayed: set[Hashable] = set()
        """The batches and the partitions that have an entry in ``_timers``."""
        self._timers: list[tuple[float, int, Hashable]] = []
        """A heap of the times at which they are due or ready."""
        self._numbers = count()

        self._next: dict[Hashable, Part] = {}
        """The next batch, while it is being filled. Its records are in flight."""
        self._next_size = 0
        self._added_s = -inf
        self._waiting_since_s = inf
        """When ``batch_wait_s`` has begun for the next batch."""

    def unblocked_count(self, partition: Hashable) -> int:
        return len(self._pending[partition].unblocked) if partition in self._pending else 0

    def can_begin(self, partitions: Collection[Hashable], until_s: float) -> bool:
        """Whether a record of these partitions may be due by that time."""
        chosen = set(partitions) - self._paused
        return any(each in self.ready or each in self._next for each in chosen) or any(
            batch.retry_at_s <= until_s and part.partition in chosen
            for batch in self._retries
            for part in batch.parts
        )

    def add(
        self, partition: Hashable, offsets: list[int], keys: Iterable[Hashable], now_s: float
    ) -> None:
        if partition not in self._pending:
            self._pending[partition] = self._new_pending()
        self._pending[partition].add(offsets, keys)
        self.ready[partition] = None
        self._added_s, self._waiting_since_s = now_s, min(self._waiting_since_s, now_s)

    def occupy(self, parts: list[Part]) -> Batch:
        """Hold up the keys of a call of an earlier ``work``, until :meth:`advance`."""
        for part in parts:
            self._pending.setdefault(part.partition, self._new_pending()).occupy(part)
        return Batch(parts)

    # -- for a free handler --------------------------------------------------------------------

    def take(self, size: int, wait_s: float, now_s: float) -> Batch | float:
        """Return a batch to call, or else when to ask again. A new one has ``size`` records, or
        has waited for ``wait_s``."""
        ready, timers = self.ready, self._timers
        while timers and timers[0][0] <= now_s:
            due = heappop(timers)[2]
            self._delayed.remove(due)
            if isinstance(due, Batch):
                self._due[due] = None
            else:
                ready[due] = None
        if self._due and not self._retry_debt_s and (batch := self._take_retry(now_s)):
            return batch
        while ready and self._next_size < size:
            self._fill(ready.popitem(last=False)[0], size - self._next_size, now_s)
        if self._next_size >= size or (self._next and self._waiting_since_s + wait_s <= now_s):
            self._waiting_since_s = self._added_s if ready else inf
            return self._end_filling()
        if self._due and (batch := self._take_retry(now_s)):
            self._retry_debt_s = 0.0
            return batch
        if not self._next:
            self._waiting_since_s = inf
        return min(self._waiting_since_s + wait_s, timers[0][0] if timers else inf)

    def _take_retry(self, now_s: float) -> Batch | None:
        while self._due:
            batch, _ = self._due.popitem(last=False)
            if self._may_retry(batch, now_s):
                del self._retries[batch]
                return batch
        return None

    def _fill(self, partition: Hashable, wanted: int, now_s: float) -> None:
        pending = self._pending.get(partition)
        if pending is None or partition in self._paused:
            return
        if partition in self._breakers and self._must_wait(partition, partition, now_s):
            return
        part = self._next.get(partition) or Part(partition, [], {})
        before = len(part.offsets)
        pending.take(part, wanted, self._max_overtaken(partition))
        self.changed.add(partition)
        if taken := len(part.offsets) - before:
            self._next[partition] = part
            self._next_size += taken
            self._waiting_since_s = min(self._waiting_since_s, self._added_s)
        if taken == wanted:
            self.ready[partition] = None

    def _end_filling(self) -> Batch:
        batch = Batch(list(self._next.values()))
        self._next, self._next_size = {}, 0
        return batch

    def _may_retry(self, batch: Batch, now_s: float) -> bool:
        """The records of paused partitions stay in ``_retries``, and are not due."""
        are_paused = [part.partition in self._paused for part in batch.parts]
        if all(are_paused):
            return False
        if any(are_paused):
            self._uncount_failure(batch)
            self._retries[batch.remove_if(lambda part, _: part.partition in self._paused)] = None
        return batch.has_failed or not self._must_wait(batch.parts[0].partition, batch, now_s)

    def _must_wait(self, partition: Hashable, waiter: Hashable, now_s: float) -> bool:
        """Whether the circuit breaker delays ``waiter``, which is the partition or a batch."""
        breaker = self._breakers.get(partition)
        if breaker is None or not breaker.is_open:
            return False
        if breaker.probe_at_s <= now_s:
            breaker.probe_at_s = now_s + breaker.interval_s
            return False
        self._delay(waiter, breaker.probe_at_s)
        return True

    # -- after a call --------------------------------------------------------------------------

    def note_call(self, duration_s: float, *, is_failed_retry: bool) -> None:
        if is_failed_retry:
            self._retry_debt_s += max(duration_s, _SHORTEST_CALL_S)
        elif self._retry_debt_s:
            self._retry_debt_s = max(self._retry_debt_s - max(duration_s, _SHORTEST_CALL_S), 0.0)

    def advance(self, batch: Batch, done_count: int, *, is_success: bool) -> None:
        """The first records of ``batch`` are handled, or else they are dead letters."""
        if self._breakers:
            self._uncount_failure(batch)
        for part in batch.remove_first(done_count):
            self._pending[part.partition].release(part)
            self.ready[part.partition] = None
            if is_success:
                self._breakers.pop(part.partition, None)

    def put_back(self, batch: Batch) -> None:
        """Make its records pending again. Their partitions are served next."""
        for part in reversed(batch.parts):
            self._pending[part.partition].put_back(part)
            _put_first(self.ready, part.partition)

    def serve_last(self, partition: Hashable) -> None:
        if partition in self.ready:
            self.ready.move_to_end(partition)

    def note_failure(self, batch: Batch, retry_at_s: float) -> None:
        if not batch.has_failed:
            self._count_failure(batch)
        batch.retry_at_s = retry_at_s

    def retry(self, batch: Batch) -> None:
        """Let ``batch`` wait for another call."""
        self._retries[batch] = None
        if batch.has_failed:
            self._delay(batch, batch.retry_at_s)
        else:
            self._due[batch] = None

    def retry_by_keys(self, batch: Batch, now_s: float) -> None:
        """For a batch that keeps failing, so that one key does not hold up its others. With an open
        breaker only a probe is split off, or an outage would grind it into single records."""
        breaker = self._breakers.get(batch.parts[0].partition)
        if breaker is None or not breaker.is_open:
            first, *others = batch.split_by_keys(_RETRY_SPLIT_COUNT)
        elif breaker.split_at_s <= now_s and batch.size > 1:
            breaker.split_at_s = now_s + PROBE_S
            first, *others = batch.split_by_keys(2, keys_each=1)
        else:
            first, others = batch, []
        self.retry(first)
        for other in others:
            self._count_failure(other)
            self.retry(other)

    def retry_in_halves(self, batch: Batch) -> None:
        """Depth first, so that an outage opens the breaker after a few calls."""
        self._uncount_failure(batch)
        for half in reversed(batch.halves()):
            self._retries[half] = None
            _put_first(self._due, half)

    def trim(self, batch: Batch, starts: Mapping[Hashable, float]) -> None:
        """Drop its records from these offsets on."""
        if any(part.partition in starts for part in batch.parts):
            self._uncount_failure(batch)
            dropped = batch.remove_if(lambda part, at: at >= starts.get(part.partition, inf))
            self.advance(dropped, dropped.size, is_success=False)

    # -- changes of the consumer ---------------------------------------------------------------

    def set_paused(self, partitions: Collection[Hashable], is_paused: bool) -> None:
        if is_paused:
            self._paused.update(partitions)
            self.put_back(self._end_filling())
        elif resumed := [each for each in partitions if each in self._paused]:
            self._paused.difference_update(resumed)
            due = [each for each in self._retries if each not in self._delayed]
            self._due.update(dict.fromkeys(due))
            self.ready.update(dict.fromkeys(resumed))

    def retry_now(self, partition: Hashable, offset: int) -> None:
        """If this record waits for its retry, that is due now."""
        for batch in self._retries:
            if batch in self._delayed and any(
                part.partition == partition and offset in part.offsets for part in batch.parts
            ):
                self._delayed.remove(batch)
                self._due[batch] = None
                self._drop_unused_timers()

    def discard(self, starts: Mapping[Hashable, float]) -> None:
        """Drop the records from these offsets on, unless a call has them."""
        self.put_back(self._end_filling())
        for partition, start in starts.items():
            if partition in self._pending:
                self._pending[partition].discard(start)
        for batch in list(self._retries):
            self.trim(batch, starts)
            if not batch.size:
                del self._retries[batch]
                self._delayed.discard(batch)
        self._drop_unused_timers()
        self.changed.update(starts)
        self.forget_idle()

    def forget_idle(self) -> None:
        for partition in [at for at, pending in self._pending.items() if pending.is_idle]:
            del self._pending[partition]
            self.ready.pop(partition, None)
            self._breakers.pop(partition, None)

    def _drop_unused_timers(self) -> None:
        self._timers = [each for each in self._timers if each[2] in self._delayed]
        heapify(self._timers)

    def _delay(self, waiter: Hashable, until_s: float) -> None:
        if waiter not in self._delayed:
            self._delayed.add(waiter)
            heappush(self._timers, (until_s, next(self._numbers), waiter))

    def _count_failure(self, batch: Batch) -> None:
        partition, offsets, _ = batch.parts[0]
        if offsets[-1] >= 0:  # redriven records that fail again say nothing about the others
            breaker = self._breakers.setdefault(partition, _CircuitBreaker(self._max_failures))
            breaker.failed.add(batch)
            breaker.interval_s = PROBE_S if batch.attempts else NOT_NOW_PROBE_S

    def _uncount_failure(self, batch: Batch) -> None:
        for part in batch.parts:
            if part.partition in self._breakers:
                self._breakers[part.partition].failed.discard(batch)


def _put_first(queue: OrderedDict[Any, None], entry: Hashable) -> None:
    queue[entry] = None
    queue.move_to_end(entry, last=False)
