"""Limits the calls that a node relays."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog.errors import Overloaded

MAX_CALLS: Final = 4096
CLIENT_CALLS: Final = 1024


class RelayBudget:
    """The budget of one node. A client is a connection. ``call`` raises Overloaded."""

    def __init__(self) -> None:
        self._calls = _Usage()

    @contextmanager
    def call(self, client: str) -> Iterator[None]:
        if self._calls.total >= MAX_CALLS or self._calls.by_client[client] >= CLIENT_CALLS:
            raise Overloaded(
                f"a node relays at most {MAX_CALLS} calls, and {CLIENT_CALLS} of one connection"
            )
        with self._calls.using(client, 1):
            yield


class _Usage:
    def __init__(self) -> None:
        self.total = 0
        self.by_client: Counter[str] = Counter()

    @contextmanager
    def using(self, client: str, amount: int) -> Iterator[None]:
        self.total += amount
        self.by_client[client] += amount
        try:
            yield
        finally:
            self.total -= amount
            self.by_client[client] -= amount
            if not self.by_client[client]:
                del self.by_client[client]
