"""Lets a commit wait for the *outputs*: the records that the producers of its client have accepted.

An offset that is committed before the outputs of its record are acknowledged loses them in a crash.
So a commit takes its offsets, awaits :meth:`OutputBarrier.settled`, and then checks that
``lost_count`` has not grown.
"""

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from quorumlog.errors import QuorumlogError

if TYPE_CHECKING:
    from quorumlog.client.producing.producer import Producer

MAX_UNCOUNTED: Final = 10_000
"""With more failed futures than this, the oldest is counted without waiting for the program."""


class OutputBarrier:
    """The open producers of one client, and what they have lost. Use it in the event loop."""

    def __init__(self) -> None:
        self.producers: dict[Producer[Any], None] = {}
        """Each stays here until its close has ended. Any thread may add one."""
        self.watched: WeakSet[asyncio.Future[Any]] = WeakSet()
        """The futures whose outcome the program has got, or waits for. Any thread may add one."""
        self._uncounted: deque[tuple[asyncio.Future[Any], int, QuorumlogError]] = deque()
        self._lost_count = 0
        self._last_error: QuorumlogError | None = None

    async def settled(self) -> None:
        """Send all accepted records now, and wait until each is acknowledged or has failed.

        Later records do not prolong the wait. If nothing is pending, this does not suspend. It
        raises no error of a record, and leaves them for ``flush``.
        """
        pending = [each for producer in list(self.producers) for each in producer._send_now()]
        if pending:
            await asyncio.wait(pending)  # which, if it is cancelled, leaves them to other callers

    @property
    def lost_count(self) -> int:
        """The number of accepted records that have failed unnoticed. It never decreases.

        The program has noticed an error that ``send`` or ``send_many`` raises, that its callback
        gets, or that it has taken from the future before this is read.
        """
        self._count_down_to(0)
        return self._lost_count

    @property
    def last_error(self) -> QuorumlogError | None:
        """The error of the last record in ``lost_count``."""
        self._count_down_to(0)
        return self._last_error

    def note_lost(self, record_count: int, error: QuorumlogError) -> None:
        self._lost_count += record_count
        self._last_error = error

    def note_failed(
        self, future: "asyncio.Future[Any]", record_count: int, error: QuorumlogError
    ) -> None:
        """The records are lost, unless ``future`` is ``watched`` when they are counted."""
        if future not in self.watched:
            self._uncounted.append((future, record_count, error))
            self._count_down_to(MAX_UNCOUNTED)

    def _count_down_to(self, remaining: int) -> None:
        while len(self._uncounted) > remaining:
            future, record_count, error = self._uncounted.popleft()
            if future not in self.watched:
                self.note_lost(record_count, error)
