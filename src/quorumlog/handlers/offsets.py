"""Tracks records that finish out of order, and tells how far each partition may be committed.

It knows nothing of handlers, tasks or time.
"""

from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple


class Chunk(NamedTuple):
    """Records of one partition that were read together. ``origin`` is what the reader wants to
    keep until they are finished, such as their page."""

    offsets: Sequence[int]
    size_bytes: int
    origin: Any = None


class OffsetWindow:
    """The chunks of each partition, from its first unfinished record on.

    Attributes:
        record_count, size_bytes: of all chunks. Finished ones count while an earlier one is
            unfinished, so a limit on these also limits what a crash repeats.
    """

    def __init__(self) -> None:
        self.record_count = self.size_bytes = 0
        self._chunks: dict[Hashable, deque[Chunk]] = {}
        self._unfinished: dict[Hashable, set[int]] = {}

    @property
    def partitions(self) -> list[Hashable]:
        """Those with unfinished records."""
        return list(self._chunks)

    def chunks(self, partition: Hashable) -> Sequence[Chunk]:
        return self._chunks.get(partition, ())

    def add(self, partition: Hashable, chunk: Chunk) -> None:
        self._chunks.setdefault(partition, deque()).append(chunk)
        self._unfinished.setdefault(partition, set()).update(chunk.offsets)
        self.record_count += len(chunk.offsets)
        self.size_bytes += chunk.size_bytes

    def finish(self, partition: Hashable, offsets: Iterable[int]) -> None:
        """Offsets that are unknown or finished already are ignored."""
        unfinished = self._unfinished.get(partition, set())
        unfinished.difference_update(offsets)
        if not unfinished:
            self.forget(partition)
            return
        chunks = self._chunks[partition]
        while unfinished.isdisjoint(reversed(chunks[0].offsets)):
            self._subtract(chunks.popleft())

    def forget(self, partition: Hashable) -> None:
        self._unfinished.pop(partition, None)
        for chunk in self._chunks.pop(partition, ()):
            self._subtract(chunk)

    def committable(self, partition: Hashable, position: int) -> int:
        """Return ``position``, or the first unfinished offset if that is lower."""
        first = min(self._unfinished.get(partition, ()), default=position)
        return min(first, position)

    def _subtract(self, chunk: Chunk) -> None:
        self.record_count -= len(chunk.offsets)
        self.size_bytes -= chunk.size_bytes
