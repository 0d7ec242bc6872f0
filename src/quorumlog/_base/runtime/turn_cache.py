"""Shares results between the tasks that run in one turn of the event loop."""

import asyncio
from collections.abc import Hashable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class TurnCache(Generic[K, V]):
    """Values are dropped in the next turn. So they are hardly older than new ones, and take no more
    memory than the tasks of one turn would take without this cache."""

    def __init__(self) -> None:
        self._values: dict[K, V] = {}
        self.get = self._values.get

    def put(self, key: K, value: V) -> V:
        """Store and return ``value``."""
        if not self._values:
            asyncio.get_running_loop().call_soon(self._values.clear)
        self._values[key] = value
        return value
