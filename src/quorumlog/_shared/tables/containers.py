"""Containers for the state of a table.

A table can have millions of keys, and all changes run in the node's event loop. So these containers
limit the work of a single change: none of them sorts or moves all its items.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import Final, Generic, TypeVar

T = TypeVar("T")
S = TypeVar("S", int, bytes, tuple[int, bytes])

CHUNK_ITEMS: Final = 1024


class Recent(Generic[T]):
    """A map that keeps at least the newest ``count`` entries, and at most twice as many.

    Entries are added to a new dict. When that is full, it becomes the old one, and the previous old
    one is dropped as a whole. That is cheaper than an order of single entries.
    """

    def __init__(self, count: int) -> None:
        self.last_dropped: T | None = None
        """The value of the newest entry that was dropped."""
        self._count = count
        self._new: dict[bytes, T] = {}
        self._old: dict[bytes, T] = {}

    def get(self, key: bytes) -> T | None:
        found = self._new.get(key)
        return self._old.get(key) if found is None else found

    def add(self, key: bytes, value: T) -> None:
        if len(self._new) >= self._count:
            self.last_dropped = next(reversed(self._old.values()), self.last_dropped)
            self._old, self._new = self._new, {}
        self._new[key] = value

    def discard(self, key: bytes) -> None:
        self._new.pop(key, None)
        self._old.pop(key, None)


class SortedSet(Generic[S]):
    """A sorted list in chunks. So no change moves or sorts all items, which would block the event
    loop of a node with a large table."""

    def __init__(self, items: Sequence[S] = ()) -> None:
        """``items`` are sorted and distinct."""
        self.version = 0
        """Grows with each change."""
        starts = range(0, len(items), CHUNK_ITEMS)
        self._chunks: list[list[S]] = [list(items[at : at + CHUNK_ITEMS]) for at in starts]
        self._lasts: list[S] = [chunk[-1] for chunk in self._chunks]
        """The last item of each chunk."""

    def add(self, item: S) -> None:
        """``item`` must not be in the set."""
        self.version += 1
        chunks, lasts = self._chunks, self._lasts
        if not chunks:
            chunks.append([item])
            lasts.append(item)
            return
        # An item above all others goes to the last chunk.
        number = bisect_left(lasts, item, hi=len(lasts) - 1)
        chunk = chunks[number]
        insort(chunk, item)
        lasts[number] = chunk[-1]
        if len(chunk) > CHUNK_ITEMS:
            half = len(chunk) // 2
            chunks[number : number + 1] = chunk[:half], chunk[half:]
            lasts.insert(number, chunk[half - 1])

    def remove(self, item: S) -> None:
        """``item`` must be in the set."""
        self.version += 1
        number = bisect_left(self._lasts, item)
        chunk = self._chunks[number]
        del chunk[bisect_left(chunk, item)]
        if chunk:
            self._lasts[number] = chunk[-1]
        else:
            del self._chunks[number], self._lasts[number]

    def count(self) -> int:
        return sum(map(len, self._chunks))

    def first(self) -> S | None:
        return self._chunks[0][0] if self._chunks else None

    def first_from(self, item: S) -> S | None:
        """The first item that is not less than ``item``."""
        number = bisect_left(self._lasts, item)
        if number == len(self._chunks):
            return None
        chunk = self._chunks[number]
        return chunk[bisect_left(chunk, item)]

    def starting_at(self, item: S) -> Iterator[S]:
        """The items that are not less than ``item``. The set must not change meanwhile."""
        for number in range(bisect_left(self._lasts, item), len(self._chunks)):
            chunk = self._chunks[number]
            yield from chunk[bisect_left(chunk, item) :]


class SortedKeys(SortedSet[bytes]):
    """A sorted set of keys that can be listed in pages."""

    def page(self, prefix: bytes, after: bytes, limit: int) -> list[bytes]:
        """Up to ``limit`` keys that begin with ``prefix`` and come after ``after``."""
        keys = self.starting_at(max(prefix, after + b"\0"))
        return list(islice(takewhile(lambda key: key.startswith(prefix), keys), limit))

    def count_with(self, prefix: bytes) -> int:
        """The number of keys that begin with ``prefix``. They must be UTF-8."""
        return self._rank(prefix + b"\xff") - self._rank(prefix)

    def _rank(self, key: bytes) -> int:
        """The number of keys that are less than ``key``."""
        number = bisect_left(self._lasts, key)
        in_chunk = bisect_left(self._chunks[number], key) if number < len(self._chunks) else 0
        return sum(map(len, self._chunks[:number])) + in_chunk
