"""The limits of the API. Those of connections and memory are in ``HttpLimits``."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog.errors import Overloaded

CALL_TIMEOUT_S: Final = 10.0
"""Of each call to the cluster, with retries."""
REQUEST_TIMEOUT_S: Final = 30.0
"""Of a request after its body has arrived, without the time that it asks to wait."""
MAX_WAIT_S: Final = 30
HOLD_S: Final = 10.0
"""The time for which a leader holds one call that waits for records."""

MAX_MEMBERS_BYTES: Final = 256 * 1024
"""Of a body with parameters. A list of all partitions of a topic fits."""

MAX_READ_PARTITIONS: Final = 256
"""A cursor has all of them, and must fit into a header."""
MAX_WAITING_PARTITIONS: Final = 2048
"""Each may be a waiting call at a leader."""


class Quota:
    """A counter of things in use, which refuses what exceeds its limit instead of queueing it."""

    def __init__(self, limit: int, what: str) -> None:
        self.used = 0
        self._limit = limit
        self._what = what

    @contextmanager
    def take(self, count: int = 1) -> Iterator[None]:
        if self.used + count > self._limit:
            raise Overloaded(
                f"this node allows {self._limit} {self._what}: try again, or use another node"
            )
        self.used += count
        try:
            yield
        finally:
            self.used -= count


class Quotas:
    """The counters that all callers of one node share. They are not the quotas of principals."""

    def __init__(self, connections: int) -> None:
        """Streams leave room for long polls, and both for other requests."""
        self.waits = Quota(connections * 3 // 4, "long polls and event streams")
        self.streams = Quota(connections // 2, "event streams")
        self.partitions = Quota(MAX_WAITING_PARTITIONS, "partitions in all waiting reads")
