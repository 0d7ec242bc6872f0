"""Limits the batches that all replicas of a node cannot drop from memory.

Those are the *uncommitted* batches of its leaders, and the *unflushed* batches of all its logs. A
majority commits without a node whose disk is slow, so neither limit implies the other.
docs/design/memory.md has the reasons.
"""

from collections.abc import Callable
from typing import Final

from quorumlog._base.runtime.budgets import Account, Budgets
from quorumlog.errors import Overloaded

SMALL_BYTES: Final = 32 * 1024
"""A replica may always hold this much, so that leases and small writes pass beside an import."""

_COUNT_INTERVAL_S: Final = 0.01
_COUNTS_PER_BUDGET: Final = 16
"""Near the limit, the logs are asked again after that time, or after this part of the budget."""


class BatchMemory:
    """The limits of one node. Used in its event loop.

    Attributes:
        uncommitted: the proposals of each leader count themselves here.
    """

    def __init__(
        self, budgets: Budgets, count_unflushed: Callable[[], int], now_s: Callable[[], float]
    ) -> None:
        self.uncommitted = Account(budgets.uncommitted_bytes)
        self._max_unflushed_bytes = budgets.batch_bytes
        self._count_unflushed = count_unflushed
        self._now_s = now_s
        self._counted_bytes = self._added_bytes = 0
        """Their sum is at least what is unflushed. So flushes need not report to this object."""
        self._counted_at_s = 0.0
        self._are_followers_paused = False

    def is_crowded(self) -> bool:
        """Whether a stream should wait for its answers, so that no batch has to be refused."""
        return self.uncommitted.used_bytes > self.uncommitted.limit_bytes // 2

    def admit_proposal(self, size_bytes: int, pending_bytes: int) -> None:
        """Raise Overloaded unless a leader with ``pending_bytes`` uncommitted may append."""
        if pending_bytes + size_bytes > SMALL_BYTES:
            # Partitions that cannot commit leave a quarter to the others.
            kept_bytes = self.uncommitted.limit_bytes // 4 if pending_bytes > SMALL_BYTES else 0
            if size_bytes > self.uncommitted.free_bytes - kept_bytes:
                raise _refusal(self.uncommitted.used_bytes, "to be committed")
            if self._has_unflushed(self._max_unflushed_bytes):
                raise _refusal(self._counted_bytes + self._added_bytes, "for its disk")
        self._added_bytes += size_bytes

    def admits_received(self, size_bytes: int) -> bool:
        """Whether followers may append. They leave a quarter to the leaders. After a pause they
        wait for more room, because each pause makes their leaders send batches again."""
        quarters = 2 if self._are_followers_paused else 3
        self._are_followers_paused = self._has_unflushed(self._max_unflushed_bytes * quarters // 4)
        self._added_bytes += size_bytes
        return not self._are_followers_paused

    def _has_unflushed(self, limit_bytes: int) -> bool:
        if self._counted_bytes + self._added_bytes <= limit_bytes:
            return False
        now_s = self._now_s()
        has_grown = self._added_bytes * _COUNTS_PER_BUDGET >= self._max_unflushed_bytes
        if has_grown or now_s >= self._counted_at_s + _COUNT_INTERVAL_S:
            self._counted_bytes, self._added_bytes = self._count_unflushed(), 0
            self._counted_at_s = now_s
        return self._counted_bytes + self._added_bytes > limit_bytes


def _refusal(size_bytes: int, reason: str) -> Overloaded:
    return Overloaded(
        f"{size_bytes} bytes on this node are waiting {reason}, which is all that its memory "
        "allows: try again in a moment"
    )
