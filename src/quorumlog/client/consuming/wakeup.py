"""What all partitions of one consumer share, whatever their topics are."""

import asyncio
from typing import TYPE_CHECKING, Any

from quorumlog.client.consuming.budget import Budget
from quorumlog.client.consuming.record_pages import RecordCursor
from quorumlog.client.consuming.rotation import HeadStart
from quorumlog.client.consuming.stream_progress import StreamProgress
from quorumlog.errors import WrongContext

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import Source


class Wakeup:
    """Lets one task wait until a reader has a page, an error or its end.

    Attributes:
        head_start: decides which of the readers that this task waits for is served first.
        budget: the memory of these readers.
        cursor: the pages from which that task takes its records.
        streams: how far its Arrow streams are.
        work: while ``work`` runs. Its window limits every commit.
        left_running: as in ``Source``.
    """

    def __init__(self, max_bytes: int, prefetch_bytes: int) -> None:
        self.budget = Budget(max_bytes, prefetch_bytes, self.notify)
        self.cursor: RecordCursor[Any] = RecordCursor()
        self.streams = StreamProgress()
        self.work: Source | None = None
        self.left_running: dict[Any, Any] = {}
        self.head_start = HeadStart(self.notify)
        self._waiting: asyncio.Future[bool] | None = None

    def begin_work(self, work: "Source") -> None:
        from quorumlog._shared.handlers.source import ALREADY_WORKING

        if self.work is not None:
            raise WrongContext(ALREADY_WORKING)
        self.work = work

    def end_work(self) -> None:
        self.work = None
        self.cursor.clear()  # a loop that follows must not take a record without being checked

    def next(self) -> "asyncio.Future[bool]":
        """Return a future that the next :meth:`notify` sets to True."""
        if self._waiting is not None and not self._waiting.done():
            raise WrongContext(
                "another task waits for the next record of this consumer: iterate a consumer in "
                "one task, and pass records on to other tasks through an asyncio.Queue"
            )
        waiting = self._waiting = asyncio.get_running_loop().create_future()
        return waiting

    def notify(self) -> None:
        waiting = self._waiting
        if waiting is not None and not waiting.done():
            waiting.set_result(True)
