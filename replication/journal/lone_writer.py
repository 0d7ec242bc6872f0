"""Tells whether a Raft group is the only one of its node that writes.

Such a group flushes directly: that is one flush either way, and its batches are written only once.
One pass of the pipeline cannot tell. At a moderate load over many partitions, most passes have one
group, and each would begin a flush of its own instead of sharing the next journal write.
"""

from math import inf
from typing import Final

from quorumlog.types import RaftGroupId

_ALONE_AFTER_FLUSHES: Final = 4
"""A group is alone once no other one has had batches during this many of its flushes."""
_ALONE_AFTER_S: Final = 1.0
"""It is also alone if no group at all has had batches for this time."""


class LoneWriter:
    """``group`` had the last batches. None: several groups had them together."""

    def __init__(self) -> None:
        self.group: RaftGroupId | None = None
        self._flushes_in_a_row = 0
        self._last_s = -inf

    def note_flush(self, group: RaftGroupId | None, now_s: float) -> bool:
        """``group`` has batches to flush; None: several have. Returns whether it writes alone."""
        if now_s - self._last_s > _ALONE_AFTER_S:
            self._flushes_in_a_row = _ALONE_AFTER_FLUSHES
        elif group != self.group:
            self._flushes_in_a_row = 0
        self._flushes_in_a_row += 1
        self.group, self._last_s = group, now_s
        return group is not None and self._flushes_in_a_row > _ALONE_AFTER_FLUSHES
