"""Limits the records that all queues of a node have read ahead.

No lane waits for the memory of another one, whose consumers may be stuck for good. A lane that gets
less reads less, and reads the rest of a batch again later.
"""

from typing import Final

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS
from quorumlog._base.runtime.intake import Intake

RECORD_BYTES: Final = 350
"""About the memory that a fresh record takes beside its bytes."""
MIN_LANE_BYTES: Final = 16 * 1024
"""A lane may always keep this much, or it would read a batch again for each record."""


class ReadAhead:
    """The budget of one node.

    Attributes:
        fetches: permits for the fetches that will return records at once.
        lanes, used_bytes: each reader counts itself, and its fresh records.
    """

    def __init__(self, limit_bytes: int = DEFAULT_BUDGETS.queue_read_ahead_bytes) -> None:
        self.fetches = Intake(limit_bytes // 4)
        self.lanes = self.used_bytes = 0
        self._limit_bytes = limit_bytes - limit_bytes // 4

    def room_bytes(self, held_bytes: int) -> int:
        """What a lane may add to its ``held_bytes``. Any lane may take what is free of the first
        half. Beyond that it gets an equal part of the rest, so that some remains for later ones."""
        free_bytes = self._limit_bytes - self.used_bytes
        part_bytes = max(free_bytes // max(self.lanes, 2), MIN_LANE_BYTES)
        return max(free_bytes - self._limit_bytes // 2, part_bytes - held_bytes)
