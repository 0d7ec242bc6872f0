"""Keeps objects that are expensive to create for their next use."""

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")


class Pool(Generic[K, T]):
    """Objects by key. It keeps those in use, and the ``max_idle`` that were used last."""

    def __init__(self, create: Callable[[K], T], close: Callable[[T], None], max_idle: int) -> None:
        self.items: dict[K, T] = {}
        self._create = create
        self._close = close
        self._max_idle = max_idle
        self._users: Counter[K] = Counter()

    @contextmanager
    def use(self, key: K) -> Iterator[T]:
        # Inserting it again keeps the items in the order of their last use.
        item = self.items.pop(key) if key in self.items else self._create(key)
        self.items[key] = item
        self._users[key] += 1
        try:
            yield item
        finally:
            self._users[key] -= 1
            if not self._users[key]:
                del self._users[key]
            if len(self.items) - len(self._users) > self._max_idle:
                oldest = next(candidate for candidate in self.items if candidate not in self._users)
                self._close(self.items.pop(oldest))
