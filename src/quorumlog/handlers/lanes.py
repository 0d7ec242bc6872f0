"""Decides which records may be handled at the same time. Without tasks or a clock.

A *lane* handles its records in order, and there are ``concurrency`` lanes. Records leave the
*backlog* in the order in which they were read. A record goes to the lane that has its key, or else
to an idle one. If that lane is full, or none is idle, the whole backlog waits.

So each *gap*, a waiting record below one that has begun, is in a lane. Lanes are kept so short that
they can fill all gaps within the grace period, and then a commit repeats no record.
"""

from collections import Counter, deque
from collections.abc import Collection, Hashable
from math import inf
from typing import Any, Final

from quorumlog.handlers.options import RecordOptions
from quorumlog.handlers.source import Source

_MAX_WAITING_CALLS: Final = 32
_GRACE_SHARE: Final = 0.2
"""The calls that wait in a lane take this share of the grace period, at the slowest recent pace."""
_DECAY: Final = 0.99


class Lane:
    """Records that are handled one call after the other.

    Attributes:
        since_s: when it began to collect its next batch.
        retry_at_s: no call begins before this time.
        failures: the failed calls for its first record or batch. ``attempts`` are those that count.
        has_failed: a record has ended the work, so those behind it must not begin.
        suspects: this many records are from a failed batch, and get a call each.
    """

    def __init__(self) -> None:
        self.waiting: list[Any] = []
        self.is_busy = self.has_failed = False
        self.since_s = self.retry_at_s = -inf
        self.failures = self.attempts = self.suspects = 0

    def reset_attempts(self) -> None:
        self.failures = self.attempts = 0
        self.retry_at_s = -inf


class Lanes:
    """The records that wait for a handler.

    Attributes:
        ready: the lanes that have records, and no running call.
    """

    def __init__(self, source: Source, options: RecordOptions) -> None:
        self.ready: dict[Lane, None] = {}
        self._source = source
        self._grace_s = options.grace_s
        self._call_size = options.batch_size or 1
        self._lanes = [Lane() for _ in range(options.concurrency)]
        self._only = self._lanes[0] if options.concurrency == 1 else None
        """A single lane keeps every order and has no gaps, so it is its own backlog."""
        self._open = dict.fromkeys(self._lanes)
        """The lanes that take new keys, in the order of their turns."""
        self._backlog: deque[Any] = deque()
        self._owners: dict[Hashable, Lane] = {}
        self._key_counts: Counter[Hashable] = Counter()
        self._highest_begun: dict[Hashable, int] = {}
        self._slowest_s = 0.0
        self._capacity = self._call_size

    @property
    def backlog_count(self) -> int:
        return len(self._backlog if self._only is None else self._only.waiting)

    def has_records(self, partitions: Collection[Hashable]) -> bool:
        partition_of = self._source.partition_of
        return any(
            partition_of(each) in partitions for lane in self._lanes for each in lane.waiting
        )

    def add(self, records: list[Any], now_s: float) -> None:
        if self._only is None:
            self._backlog.extend(records)
        else:
            self._append(self._only, records, now_s)

    def distribute(self, now_s: float) -> None:
        """Move records from the backlog to the lanes."""
        while self._backlog:
            key = self._key(self._backlog[0])
            lane = self._owners.get(key) or next(iter(self._open), None)
            if lane is None or len(lane.waiting) >= self._capacity:
                return
            if key is not None:
                self._owners[key] = lane
                self._key_counts[key] += 1
            self._append(lane, [self._backlog.popleft()], now_s)

    def begin(self, lane: Lane, count: int) -> list[Any]:
        """Take the first records of a ready lane for a call."""
        records = lane.waiting[:count]
        del lane.waiting[:count]
        lane.is_busy = True
        self._classify(lane)
        if self._only is None:
            for record in records:
                partition, offset = (
                    self._source.partition_of(record),
                    self._source.offset_of(record),
                )
                self._highest_begun[partition] = max(offset, self._highest_begun.get(partition, 0))
        return records

    def end(self, lane: Lane, gone: list[Any], again: list[Any], duration_s: float) -> None:
        """End a call. Of its records, ``gone`` leave the lane, and ``again`` are next."""
        self._release_keys(gone)
        if gone:
            lane.reset_attempts()
            lane.suspects = max(lane.suspects - len(gone), 0)
        lane.waiting[:0] = again
        lane.is_busy = False
        self._classify(lane)
        self._slowest_s = max(duration_s, self._slowest_s * _DECAY, 1e-6)
        calls = min(self._grace_s * _GRACE_SHARE / self._slowest_s, _MAX_WAITING_CALLS)
        self._capacity = max(int(calls), 1) * self._call_size

    def keep_only_gaps(self, partitions: Collection[Hashable]) -> None:
        """Drop the waiting records of these partitions, unless a later one has begun."""
        partition_of = self._source.partition_of
        self._backlog = deque(
            each for each in self._backlog if partition_of(each) not in partitions
        )
        for lane in self._lanes:
            self.trim(lane, partitions)

    def trim(self, lane: Lane, partitions: Collection[Hashable]) -> None:
        """As :meth:`keep_only_gaps`, for one lane."""
        kept = []
        for index, record in enumerate(lane.waiting):
            partition = self._source.partition_of(record)
            is_gap = self._source.offset_of(record) < self._highest_begun.get(partition, 0)
            if (is_gap and not lane.has_failed) or partition not in partitions:
                kept.append(record)
                continue
            self._release_keys([record])
            if index == 0 and not lane.is_busy:
                lane.reset_attempts()
        lane.waiting = kept
        self._classify(lane)

    def drop(self, partitions: Collection[Hashable]) -> None:
        """Drop all waiting records of these partitions."""
        for partition in partitions:
            self._highest_begun.pop(partition, None)
        self.keep_only_gaps(partitions)

    def _append(self, lane: Lane, records: list[Any], now_s: float) -> None:
        if not lane.waiting:
            lane.since_s = now_s
        lane.waiting += records
        self._classify(lane)

    def _classify(self, lane: Lane) -> None:
        self._open.pop(lane, None)
        self.ready.pop(lane, None)
        if lane.is_busy:
            return
        if lane.waiting:
            self.ready[lane] = None
        if len(lane.waiting) < self._call_size and not lane.failures:
            self._open[lane] = None

    def _key(self, record: Any) -> Hashable:
        key = self._source.key_of(record)
        return None if key is None else (self._source.partition_of(record), key)

    def _release_keys(self, records: list[Any]) -> None:
        if self._only is not None:
            return
        for key in filter(None, map(self._key, records)):
            self._key_counts[key] -= 1
            if not self._key_counts[key]:
                del self._key_counts[key], self._owners[key]
