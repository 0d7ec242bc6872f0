"""Counts the records that clients write to a partition and read from it."""

from dataclasses import field
from operator import sub

from quorumlog._dataclasses import dataclass

Counts = tuple[int, ...]
"""Appended records and bytes, then fetched records and bytes."""


@dataclass(slots=True)
class Traffic:
    """It belongs to one node, and is no part of the replicated state."""

    appended_records: int = 0
    appended_bytes: int = 0
    fetched_records: int = 0
    fetched_bytes: int = 0
    _taken: dict[str, Counts] = field(default_factory=dict)

    def count_append(self, records: int, size_bytes: int) -> None:
        self.appended_records += records
        self.appended_bytes += size_bytes

    def count_fetch(self, records: int, size_bytes: int) -> None:
        self.fetched_records += records
        self.fetched_bytes += size_bytes

    def take(self, reader: str) -> Counts | None:
        """What was counted since the last call with this ``reader``; None: nothing."""
        now = self.appended_records, self.appended_bytes, self.fetched_records, self.fetched_bytes
        if now == (before := self._taken.get(reader, (0, 0, 0, 0))):
            return None
        self._taken[reader] = now
        return tuple(map(sub, now, before))

    def take_from(self, other: "Traffic") -> None:
        """Add what ``other`` has counted since the metrics last took its counts."""
        if counts := other.take("metrics"):
            self.count_append(*counts[:2])
            self.count_fetch(*counts[2:])
