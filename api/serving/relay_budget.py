"""Limits the calls that a node relays, and the messages that wait in it for their receivers."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog.errors import Overloaded

MAX_CALLS: Final = 4096
CLIENT_CALLS: Final = 1024

POOL_BYTES: Final = 128 * 1024 * 1024
CLIENT_BYTES: Final = 48 * 1024 * 1024
MAX_BYTES: Final = 256 * 1024 * 1024
"""Stalled clients may keep the pool. Up to this sum, each other client can have one message."""
UNCOUNTED_BYTES: Final = 16 * 1024
"""Small messages, such as lease renewals, always pass. ``MAX_CALLS`` limits their number."""


class RelayBudget:
    """The budget of one node. A client is a connection. The methods raise Overloaded."""

    def __init__(self) -> None:
        self._calls = _Usage()
        self._bytes = _Usage()

    @contextmanager
    def call(self, client: str) -> Iterator[None]:
        if self._calls.total >= MAX_CALLS or self._calls.by_client[client] >= CLIENT_CALLS:
            raise Overloaded(
                f"a node relays at most {MAX_CALLS} calls, and {CLIENT_CALLS} of one connection"
            )
        with self._calls.using(client, 1):
            yield

    @contextmanager
    def message(self, client: str, size_bytes: int) -> Iterator[None]:
        """The message is in memory already, so waiting for room would save nothing."""
        if size_bytes <= UNCOUNTED_BYTES:
            yield
            return
        held_bytes = self._bytes.by_client[client]
        limit_bytes = POOL_BYTES if held_bytes else MAX_BYTES
        if held_bytes + size_bytes > CLIENT_BYTES or self._bytes.total + size_bytes > limit_bytes:
            raise Overloaded("too many relayed messages are unread")
        with self._bytes.using(client, size_bytes):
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
