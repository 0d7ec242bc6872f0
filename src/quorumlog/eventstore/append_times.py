"""Orders a time and a store's own appends within one millisecond.

The log stores whole milliseconds. But a program can append, note the time and append again within
one, and expects that time to lie between its appends.
"""

from collections import deque
from datetime import UTC, datetime, timedelta
from typing import Final

from quorumlog.types import Receipt

_MAX_APPENDS: Final = 10_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class AppendTimes:
    """The microseconds at which the recent appends of one store began. Any thread may call it."""

    def __init__(self) -> None:
        self._appends: deque[tuple[int, int]] = deque(maxlen=_MAX_APPENDS)

    def add(self, began_ns: int, receipt: Receipt) -> None:
        # With a later timestamp, the log itself has the order.
        if receipt.timestamp_ms == began_ns // 1_000_000 and not receipt.appended.is_duplicate:
            self._appends.append((began_ns // 1000, receipt.appended.offset))

    def positions_after(self, time: datetime) -> list[int]:
        """The positions of the appends that began in the rest of the millisecond of ``time``.

        There are none for a whole millisecond, so that ``Event.time`` includes its own event.
        """
        time_us = (time - _EPOCH) // timedelta(microseconds=1)
        rest = range(time_us, time_us + -time_us % 1000)
        return [position for began_us, position in self._appends.copy() if began_us in rest]
