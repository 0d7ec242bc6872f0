"""Containers for the state of a table."""

from bisect import bisect_left, bisect_right, insort
from typing import Final, Generic, TypeVar

T = TypeVar("T")

_FEW: Final = 200
"""Up to this number of changes, moving the rest of the list for each is faster than sorting."""


class Recent(Generic[T]):
    """A map that keeps at least the newest ``count`` entries, and at most twice as many."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._new: dict[bytes, T] = {}
        self._old: dict[bytes, T] = {}

    def get(self, key: bytes) -> T | None:
        found = self._new.get(key)
        return self._old.get(key) if found is None else found

    def add(self, key: bytes, value: T) -> None:
        if len(self._new) >= self._count:
            self._old, self._new = self._new, {}
        self._new[key] = value

    def discard(self, key: bytes) -> None:
        self._new.pop(key, None)
        self._old.pop(key, None)


class SortedKeys:
    """A set that is sorted only when it is read, because most writes are never listed."""

    def __init__(self) -> None:
        self._sorted: list[bytes] = []
        self._added: set[bytes] = set()
        self._removed: set[bytes] = set()

    def add(self, key: bytes) -> None:
        """``key`` must not be in the set."""
        if key in self._removed:
            self._removed.remove(key)
        else:
            self._added.add(key)

    def remove(self, key: bytes) -> None:
        """``key`` must be in the set."""
        if key in self._added:
            self._added.remove(key)
        else:
            self._removed.add(key)

    def page(self, prefix: bytes, after: bytes, limit: int) -> list[bytes]:
        """Up to ``limit`` keys that begin with ``prefix`` and come after ``after``."""
        keys = self._current()
        first = max(bisect_left(keys, prefix), bisect_right(keys, after))
        # UTF-8 does not have this byte.
        return keys[first : min(first + limit, bisect_left(keys, prefix + b"\xff"))]

    def _current(self) -> list[bytes]:
        keys, added, removed = self._sorted, self._added, self._removed
        if len(added) + len(removed) <= _FEW:
            for key in removed:
                del keys[bisect_left(keys, key)]
            for key in added:
                insort(keys, key)
        else:
            keys[:] = [key for key in keys if key not in removed]
            keys.extend(added)
            keys.sort()
        self._added, self._removed = set(), set()
        return keys
