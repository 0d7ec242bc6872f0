"""Counts the records that clients write to a partition and read from it.

The counters only grow. The metrics and the rates of the console each take the difference to their
own last reading, so they do not disturb each other.
"""

from dataclasses import dataclass, field
from operator import sub
from typing import Final

_MAX_FETCHED_RECORDS: Final = 100_000_000
"""No fetch has so many."""

Counts = tuple[int, ...]
"""Appended records and bytes, then fetched records and bytes."""


@dataclass(slots=True)
class Traffic:
    """The counters of one partition on one node. They are no part of the replicated state."""

    appended_records: int = 0
    appended_bytes: int = 0
    fetched_records: int = 0
    fetched_bytes: int = 0
    _taken: dict[str, Counts] = field(default_factory=dict)
    """The counts at the last :meth:`take` of each reader."""

    def count_append(self, records: int, size_bytes: int) -> None:
        self.appended_records += records
        self.appended_bytes += size_bytes

    def count_fetch(self, records: int, size_bytes: int) -> None:
        """``records`` counts offsets, so it may include the billions that a recovery skips."""
        if records < _MAX_FETCHED_RECORDS:
            self.fetched_records += records
        self.fetched_bytes += size_bytes

    def take(self, reader: str) -> Counts | None:
        """What was counted since the last call with this ``reader``; None: nothing."""
        now = self.appended_records, self.appended_bytes, self.fetched_records, self.fetched_bytes
        before = self._taken.get(reader, (0, 0, 0, 0))
        if now == before:
            return None
        self._taken[reader] = now
        return tuple(map(sub, now, before))

    def take_from(self, other: "Traffic") -> None:
        """Add what ``other`` has counted since the metrics last took its counts."""
        if counts := other.take("metrics"):
            appended_records, appended_bytes, fetched_records, fetched_bytes = counts
            self.count_append(appended_records, appended_bytes)
            self.fetched_records += fetched_records
            self.fetched_bytes += fetched_bytes
