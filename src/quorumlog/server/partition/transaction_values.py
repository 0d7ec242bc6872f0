"""The limits and small values of Kafka's transactions in a partition.

Every node needs them (``transactions.py``), and so does the state (``transaction_state.py``), which
is imported only at the first transaction.
"""

from typing import Final, NamedTuple

MAX_OPEN: Final = 5000
MAX_ABORTED: Final = 50_000
"""At either limit, the leader opens no further transaction. So the state fits into a command."""
MANY_ABORTED: Final = MAX_ABORTED // 2
"""A purge that works keeps a partition well below this number, so it needs an operator."""


class LastEnd(NamedTuple):
    """The highest epoch and revision of a producer's ends, and when the last one was appended."""

    epoch: int
    revision: int
    timestamp_ms: int


NO_END: Final = LastEnd(0, 0, 0)


class Purge(NamedTuple):
    """Each replica replaces the aborted batches before ``purge_to`` by gaps, and all replicas have
    done so before ``purged_to``. Neither ever decreases."""

    purge_to: int = 0
    purged_to: int = 0

    def merged(self, other: "Purge") -> "Purge":
        return Purge(max(self.purge_to, other.purge_to), max(self.purged_to, other.purged_to))


NOT_PURGED: Final = Purge()
