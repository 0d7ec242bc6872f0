"""The size of a producer's new batches, which a quota lowers for a while."""

import asyncio
from typing import Final

_THROTTLED_BATCH_BYTES: Final = 64 * 1024
_THROTTLED_S: Final = 10.0
"""For this time after a quota has held a batch, new ones are small. The quota limits throughput
anyway, and each large batch would delay the requests of other clients for milliseconds."""


class BatchLimit:
    """``size_bytes`` is the limit of a new batch, in all partitions of a producer."""

    def __init__(self, batch_bytes: int) -> None:
        self.size_bytes = self._usual_bytes = batch_bytes
        self._timer: asyncio.TimerHandle | None = None

    def note_throttled(self) -> None:
        """A quota has held a batch."""
        self.size_bytes = min(self._usual_bytes, _THROTTLED_BATCH_BYTES)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(_THROTTLED_S, self._end_throttle)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _end_throttle(self) -> None:
        self.size_bytes = self._usual_bytes
