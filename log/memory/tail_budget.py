"""Limits the batches that all logs of a node keep in memory together.

Each log limits its own tail (``tail_cache_bytes``), but a node may have thousands of logs. So a
written batch also *expires* when the node has appended its budget after it, to any log. All logs
then keep the same span of time. That is what followers and consumers near the end need, and a log
without appends ends up with nothing.

The budget counts what was appended, and not what the tails still hold. A batch of more than 4 KiB
may be a view of a much larger message, and keeps all of it in memory. So the other batches of that
message have to count too, even after their own logs have dropped them.
"""

from collections import deque
from dataclasses import dataclass, field
from threading import Lock
from typing import Final

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS
from quorumlog.log.memory.state import LogState

NODE_BYTES: Final = DEFAULT_BUDGETS.tail_bytes
"""With less, followers and consumers that lag read from the disk sooner."""

BATCH_COST_BYTES: Final = 8 * 1024
"""What each batch counts in addition to its size. Its objects take less than 1 KiB, but their
number also decides how long the garbage collector pauses the node."""

_GENERATIONS: Final = 32
"""The batches expire in this many parts. With fewer, each part would block the event loop for
longer. With more, the list of a long tail would be copied more often."""


@dataclass(slots=True)
class _Generation:
    """Batches that expire together. ``next_indexes`` has the index after them, for each log."""

    cost_bytes: int = 0
    next_indexes: dict[LogState, int] = field(default_factory=dict)


class TailBudget:
    """The shared limit of several logs.

    The event loop appends to the open logs, while threads replay the journal into those that they
    are opening. A race between them can only leave an append uncounted, so most need no lock.
    """

    def __init__(self, limit_bytes: int = NODE_BYTES) -> None:
        self._limit_bytes = limit_bytes
        self._generation_bytes = limit_bytes // _GENERATIONS
        self._newest = _Generation()
        self._older: deque[_Generation] = deque()
        """The complete generations, oldest first."""
        self._lock = Lock()
        """Guards ``_older``. No thread waits for it: a later append does the work instead."""

    def appended(self, log: LogState, batch_count: int, size_bytes: int) -> None:
        """Count the newest batches of ``log``. The caller must not hold the lock of any log."""
        newest = self._newest
        newest.next_indexes[log] = log.layout.next_index
        newest.cost_bytes += size_bytes + batch_count * BATCH_COST_BYTES
        if newest.cost_bytes >= self._generation_bytes:
            self._advance()

    def _advance(self) -> None:
        """Begin the next generation, and let the oldest batches of all logs expire."""
        if self._lock.acquire(blocking=False):
            try:
                self._older.append(self._newest)
                self._newest = _Generation()
                self._make_room()
            finally:
                self._lock.release()

    def _make_room(self) -> None:
        """Let generations expire until the next one fits."""
        cost_bytes = sum(generation.cost_bytes for generation in self._older)
        while cost_bytes + self._generation_bytes > self._limit_bytes:
            oldest = self._older.popleft()
            cost_bytes -= oldest.cost_bytes
            # A copy, because a thread that was interrupted in `appended` may still add its log.
            for log, next_index in oldest.next_indexes.copy().items():
                with log.lock:
                    log.layout.expire_before(next_index)
