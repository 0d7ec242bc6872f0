"""Lamport clocks, and the recent messages that were stamped by them."""

from collections.abc import Hashable, Iterator
from typing import Final, Generic, TypeVar

from quorumlog.discovery.wire.serf_messages import MAX_LAMPORT

Token = TypeVar("Token", bound=Hashable)

WINDOW: Final = 512
"""Messages that are older than the clock by more than this are ignored, as in Serf."""

MAX_PER_TIME: Final = 64
"""Messages with the same Lamport time. Further ones are ignored."""

MAX_BYTES: Final = 256 * 1024
"""Total size of the remembered messages. Beyond it, the oldest are forgotten."""


class LamportClock:
    """A counter that orders the messages of different members. ``time`` is greater than every
    witnessed time, up to ``MAX_LAMPORT``."""

    def __init__(self) -> None:
        self.time = 1

    def advance(self) -> int:
        """Return the time for a new message."""
        time = self.time
        self.witness(time)
        return time

    def witness(self, time: int) -> None:
        if time >= self.time:
            self.time = min(time + 1, MAX_LAMPORT)


class RecentMessages(Generic[Token]):
    """The messages of the last ``WINDOW`` Lamport times, to ignore repeated ones."""

    def __init__(self) -> None:
        self._by_time: dict[int, dict[Token, int]] = {}
        self._size_bytes = 0
        self._minimum = 0

    def __iter__(self) -> Iterator[Token]:
        """In the order of their times."""
        for time in sorted(self._by_time):
            yield from self._by_time[time]

    def ignore_before(self, time: int) -> None:
        """Ignore all messages with an earlier time from now on."""
        self._minimum = max(self._minimum, time)

    def add(self, time: int, token: Token, size_bytes: int, now: int) -> bool:
        """Remember a message. Returns False if it is a repeated or an old one.

        ``token`` identifies the message among those with the same time. ``now`` is the time of the
        clock.
        """
        if time < self._minimum or time < now - WINDOW:
            return False
        tokens = self._by_time.get(time, {})
        if token in tokens or len(tokens) >= MAX_PER_TIME:
            return False
        self._by_time.setdefault(time, tokens)[token] = size_bytes
        self._size_bytes += size_bytes
        self._forget(now)
        return True

    def _forget(self, now: int) -> None:
        for time in [time for time in self._by_time if time < now - WINDOW]:
            self._drop(time)
        while self._size_bytes > MAX_BYTES and len(self._by_time) > 1:
            oldest = min(self._by_time)
            self._drop(oldest)
            self.ignore_before(oldest + 1)

    def _drop(self, time: int) -> None:
        self._size_bytes -= sum(self._by_time.pop(time).values())
