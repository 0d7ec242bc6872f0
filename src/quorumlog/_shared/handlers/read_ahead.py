"""Decides which partitions are read on, so that memory is bounded and none holds up another."""

from collections.abc import Hashable
from math import inf
from typing import Final

from quorumlog._shared.handlers.backlog import Backlog
from quorumlog._shared.handlers.options import RecordOptions
from quorumlog._shared.handlers.source import Source

WINDOW_RECORDS: Final = 10_000
"""A partition is read this far beyond its first unfinished record, plus two calls per handler."""
SHARED_RECORDS: Final = 30_000
SHARED_BYTES: Final = 64 * 1024 * 1024
"""Beyond these sums, a partition may have only its share of what is left below the maximums. So
even if all of them get stuck, a third of that room stays free for the first record of each."""
MAX_RECORDS: Final = 100_000
MAX_BYTES: Final = 2 * SHARED_BYTES
READ_RECORDS: Final = 2000
"""The partitions with unfinished records divide this among their reads."""
_MAX_READ_PARTS: Final = 40


class ReadAhead:
    """Keeps ``held_back`` of a source up to date.

    A partition that is held back and makes no progress is *stalled*. Its reader may then lose its
    pages to the others. Doing that to all that are held back would fetch each page many times.
    """

    def __init__(self, source: Source, backlog: Backlog, options: RecordOptions) -> None:
        self._source = source
        self._window = source.window
        self._backlog = backlog
        self._wanted = max(options.batch_size or 1, options.concurrency)
        self._in_calls = 2 * (options.batch_size or 1) * options.concurrency
        self._stalled: set[Hashable] = set()
        self._blocked_counts: dict[Hashable, int] = {}
        self._record_bytes: dict[Hashable, int] = {}
        """The size of the next record, of partitions that had no room for it."""
        self._partition_count = 0
        """0: it has to be counted again."""

    @property
    def has_room(self) -> bool:
        window = self._window
        has_few = window.unfinished_count < MAX_RECORDS + self._in_calls
        return has_few and window.size_bytes < MAX_BYTES

    def read_size(self, partition: Hashable, record_bytes: int) -> int:
        """How many records of about this size to take. With 0, the partition is held back."""
        share = READ_RECORDS // min(len(self._window.partitions) or 1, _MAX_READ_PARTS)
        wanted = max(share, min(self._wanted, READ_RECORDS))
        count = int(min(wanted, self._room(partition, record_bytes)))
        if not count:
            self._record_bytes[partition] = record_bytes
            self._source.held_back.add(partition)
        return count

    def note_read(self, partition: Hashable) -> None:
        if self._has_enough(partition):
            self._source.held_back.add(partition)

    def review(self, partition: Hashable) -> None:
        """Call this when records of ``partition`` were taken, finished or dropped."""
        source = self._source
        if partition in source.held_back and not self._has_enough(partition):
            source.held_back.remove(partition)
            self._blocked_counts.pop(partition, None)
            self._record_bytes.pop(partition, None)
            if partition in self._stalled:
                self._stalled.remove(partition)
                source.set_stalled(partition, False)
            source.wake()

    def find_stalled(self) -> None:
        """Call this at intervals."""
        self._partition_count = 0
        earlier_counts, self._blocked_counts = self._blocked_counts, {}
        for partition, own in self._window.partitions.items():
            self.review(partition)
            is_blocked = (
                partition in self._source.held_back and partition not in self._backlog.ready
            )
            if not is_blocked or partition in self._stalled:
                continue
            self._blocked_counts[partition] = len(own.unfinished)
            if earlier_counts.get(partition) == len(own.unfinished):
                self._stalled.add(partition)
                self._source.set_stalled(partition, True)

    def _has_enough(self, partition: Hashable) -> bool:
        if self._backlog.unblocked_count(partition) >= self._wanted:
            return True
        if (own := self._window.partitions.get(partition)) is None:
            return False
        is_far_ahead = own.record_count >= WINDOW_RECORDS + self._in_calls
        return is_far_ahead or not self._room(partition, self._record_bytes.get(partition, 0))

    def _room(self, partition: Hashable, record_bytes: int) -> float:
        """The number of such records that the partition may add."""
        window, room = self._window, inf
        own = window.partitions.get(partition)
        own_count, own_bytes = (0, 0) if own is None else (len(own.unfinished), own.size_bytes)
        if window.size_bytes >= SHARED_BYTES:
            share_bytes = self._share(MAX_BYTES - window.size_bytes)
            room = (share_bytes - own_bytes) // max(record_bytes, 1)
        if window.unfinished_count >= SHARED_RECORDS + self._in_calls:
            share = self._share(MAX_RECORDS + self._in_calls - window.unfinished_count)
            room = min(room, share - own_count)
        # Without a record in its window, nothing would ever make room for it.
        return max(room, 0 if own is not None and own.chunks else 1)

    def _share(self, free: int) -> int:
        self._partition_count = self._partition_count or self._source.count_partitions()
        return free // max(self._partition_count, 1)
