"""Keeps the records that are unfinished, and tells how far each partition may be committed.

It knows nothing of handlers, tasks or time.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import repeat
from typing import Any


class Chunk(ABC):
    """Records of one partition that were read together, as they are stored.

    Attributes:
        offsets: ascending. A record from outside of the log's order, such as a redriven one, has a
            negative number instead, which holds up no commit, and no size.
        size_bytes: about the memory that it keeps.
        kept_count: the records that :meth:`keep_only` was given last. None: it keeps all.
        open_count: its unfinished records at the last ``free_memory``.
    """

    kept_count: int | None = None
    open_count: int | None = None

    def __init__(self, offsets: list[int], size_bytes: int) -> None:
        self.offsets = offsets
        self.size_bytes = size_bytes

    @abstractmethod
    def decode(self, offset: int) -> Any:
        """Return a record again, without what a handler has changed."""

    def keep_only(self, offsets: list[int]) -> None:
        """Free the memory that these records do not need, and update ``size_bytes``."""
        return


class PartitionWindow:
    """The chunks of one partition, from its first unfinished record on.

    Attributes:
        unfinished: the records by offset, in the order in which they were read.
        dirty: those that have to be decoded again, because a failed call may have changed them.
        unacknowledged: those that wait for their outputs while their keys have gone on. If one is
            repeated, the later records of its key must be too, so no range above it is finished.
        finished_end: the offset after the highest finished record.
        record_count: of all chunks. Finished ones count while an earlier one is unfinished, so a
            limit on it also limits what a crash repeats.
        size_bytes: of all chunks.
    """

    def __init__(self) -> None:
        self.unfinished: dict[int, Any] = {}
        self.dirty: set[int] = set()
        self.unacknowledged: set[int] = set()
        self.chunks: deque[Chunk] = deque()
        self.finished_end = self.record_count = self.size_bytes = 0
        self._extras: dict[int, Chunk] = {}
        self._last_open: int | None = None
        """An unfinished offset of the first chunk, which spares searching that at each finish."""

    def add(self, chunk: Chunk, records: Sequence[Any]) -> None:
        self.unfinished.update(zip(chunk.offsets, records, strict=True))
        if chunk.offsets[0] < 0:
            self._extras.update(dict.fromkeys(chunk.offsets, chunk))
        else:
            self.chunks.append(chunk)
            self.record_count += len(records)
            self.size_bytes += chunk.size_bytes

    def chunk_of(self, offset: int) -> Chunk:
        if offset < 0:
            return self._extras[offset]
        return self.chunks[bisect_left(self.chunks, offset, key=lambda each: each.offsets[-1])]

    def record(self, offset: int) -> Any:
        if offset in self.dirty:
            return self.chunk_of(offset).decode(offset)
        return self.unfinished[offset]

    def finished_ranges(self) -> Iterator[range]:
        """The offsets above the first unfinished record that need no handler, ascending."""
        start = None
        for offset in self.unfinished:
            if offset >= self.finished_end:
                break
            if start is not None and start < offset:
                yield range(start, offset)
            if offset in self.unacknowledged:
                return
            if offset >= 0:
                start = offset + 1
        if start is not None and start < self.finished_end:
            yield range(start, self.finished_end)

    def remove(self, offsets: Sequence[int]) -> None:
        unfinished, chunks = self.unfinished, self.chunks
        deque(map(unfinished.pop, offsets, repeat(None)), 0)  # a loop would take twice as long
        if self.dirty:
            self.dirty.difference_update(offsets)
        if self.unacknowledged:
            self.unacknowledged.difference_update(offsets)
        for offset in offsets if self._extras else ():
            self._extras.pop(offset, None)
        while unfinished and chunks and self._last_open not in unfinished:
            still_open = filter(unfinished.__contains__, reversed(chunks[0].offsets))
            self._last_open = next(still_open, None)
            if self._last_open is None:
                self._subtract(chunks.popleft())

    def free_memory(self) -> None:
        """Reduce the chunks without progress since the last call to their unfinished records. That
        decodes them again, which is not worth it for those that are being handled."""
        for chunk in self.chunks:
            if chunk.kept_count == 0:
                continue
            still_open = list(filter(self.unfinished.__contains__, chunk.offsets))
            earlier_count, chunk.open_count = chunk.open_count, len(still_open)
            if len(still_open) in (0, earlier_count) and len(still_open) != chunk.kept_count:
                self.size_bytes -= chunk.size_bytes
                chunk.keep_only(still_open)
                chunk.kept_count = len(still_open)
                self.size_bytes += chunk.size_bytes

    def truncate(self, end: int) -> None:
        for chunk in self.chunks:
            kept = chunk.offsets[: bisect_left(chunk.offsets, end)]
            self.record_count -= len(chunk.offsets) - len(kept)
            chunk.offsets = kept
            if not kept:
                self._subtract(chunk)
        self.chunks = deque(each for each in self.chunks if each.offsets)
        self.finished_end = min(self.finished_end, end)
        self.remove([each for each in self.unfinished if each >= end])

    def _subtract(self, chunk: Chunk) -> None:
        self.record_count -= len(chunk.offsets)
        self.size_bytes -= chunk.size_bytes


class Window:
    """The partitions that have unfinished records, and the sums of these. Only the event loop
    changes it.

    Attributes:
        with_dirty: the partitions that have ``dirty`` records.
    """

    def __init__(self) -> None:
        self.partitions: dict[Hashable, PartitionWindow] = {}
        self.with_dirty: set[Hashable] = set()
        self.unfinished_count = self.size_bytes = 0

    def add(self, partition: Hashable, chunk: Chunk, records: Sequence[Any]) -> None:
        if (own := self.partitions.get(partition)) is None:
            own = self.partitions[partition] = PartitionWindow()
        own.add(chunk, records)
        self.unfinished_count += len(records)
        self.size_bytes += chunk.size_bytes

    def finish(self, partition: Hashable, offsets: Sequence[int]) -> None:
        """Offsets that are finished already are ignored."""
        if offsets and (own := self.partitions.get(partition)) is not None:
            before = len(own.unfinished), own.size_bytes
            own.finished_end = max(own.finished_end, offsets[-1] + 1)
            own.remove(offsets)
            self._note_removal(partition, own, *before)

    def free_memory(self) -> None:
        """Call this at intervals, so that a waiting record keeps no finished ones alive."""
        for own in self.partitions.values():
            self.size_bytes -= own.size_bytes
            own.free_memory()
            self.size_bytes += own.size_bytes

    def mark_dirty(self, partition: Hashable, offsets: Iterable[int]) -> None:
        """These unfinished records have to be decoded again for their next call."""
        dirty = self.partitions[partition].dirty
        dirty.update(offsets)
        if dirty:
            self.with_dirty.add(partition)

    def mark_unacknowledged(self, partition: Hashable, offsets: Iterable[int]) -> None:
        """The handlers of these records have returned, and their outputs are not acknowledged."""
        self.partitions[partition].unacknowledged.update(offsets)

    def truncate(self, partition: Hashable, end: int) -> None:
        """Forget the records from offset ``end`` on."""
        if (own := self.partitions.get(partition)) is not None:
            before = len(own.unfinished), own.size_bytes
            own.truncate(end)
            self._note_removal(partition, own, *before)

    def forget(self, partition: Hashable) -> None:
        if (own := self.partitions.pop(partition, None)) is not None:
            self.unfinished_count -= len(own.unfinished)
            self.size_bytes -= own.size_bytes
            self.with_dirty.discard(partition)

    def _note_removal(
        self, partition: Hashable, own: PartitionWindow, count_before: int, bytes_before: int
    ) -> None:
        self.unfinished_count -= count_before - len(own.unfinished)
        self.size_bytes -= bytes_before - own.size_bytes
        if not own.dirty:
            self.with_dirty.discard(partition)
        if not own.unfinished:
            self.forget(partition)

    def committable(self, partition: Hashable, position: int) -> int:
        """Return ``position``, or the first unfinished offset if that is lower. Any thread may
        call this."""
        own = self.partitions.get(partition)
        offsets = () if own is None else list(own.unfinished)
        return min(next((each for each in offsets if each >= 0), position), position)
