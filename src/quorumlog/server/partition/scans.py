"""Runs the steps of filtered reads outside of the event loop.

A *filtered read* returns only the records that match a filter, so it may have to decode much of the
log for a small result. Each *step* covers a limited part, and returns the offset at which the next
one begins. So one such read neither blocks the node nor keeps the others waiting.

The broker calls :meth:`Scans.step` for records on the disk, and :meth:`Scans.filter` for those that
it has downloaded from object storage. Both return encoded batches, of which there may be none.
"""

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

from quorumlog._base.runtime.disk_reads import DiskReads
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.errors import Closed, NotLeader
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.filtering.step import Matches, Step
from quorumlog.log.log import Log

T = TypeVar("T")

MAX_QUEUED_S: Final = 2.0
"""A read that has no turn within this time gets an empty response, which is its heartbeat."""


class Scans:
    """The queue of one node for the steps of filtered reads.

    One step runs at a time. More would compete for the interpreter.
    """

    def __init__(self, reads: DiskReads) -> None:
        self._reads = reads
        self._turn = asyncio.Lock()

    async def step(
        self, log: Log, start: int, end: int, wanted: ReadFilter, max_bytes: int
    ) -> tuple[bytes, int]:
        """The matching batches among the first offsets of ``[start, end)``, and the next offset."""
        return await self._run(start, lambda: log.scan_encoded(start, end, wanted, max_bytes))

    async def filter(
        self, data: bytes, start: int, end: int, wanted: ReadFilter
    ) -> tuple[bytes, int]:
        """As :meth:`step`, for the batches ``data`` of the offsets ``[start, end)``."""

        def scan() -> tuple[bytes, int]:
            step, matches = Step(data, start, end), Matches()
            step.add_matches(wanted, matches)
            return matches.encoded(), step.end

        return await self._run(start, scan) if data else (b"", end)

    async def time_spans(self, log: Log, start: int, end: int) -> list[TimeSpan]:
        """As ``Log.time_spans``. The result is empty if the step has had no turn in time."""
        return await self.in_turn(lambda: log.time_spans(start, end)) or []

    async def _run(self, start: int, scan: Callable[[], tuple[bytes, int]]) -> tuple[bytes, int]:
        """Run ``scan`` in its turn. Without a turn in time, return no batches and ``start``."""
        return await self.in_turn(scan) or (b"", start)

    async def in_turn(self, step: Callable[[], T]) -> T | None:
        """Return the result of ``step``, or None if it has had no turn in time."""
        try:
            async with asyncio.timeout(MAX_QUEUED_S):
                await self._turn.acquire()
        except TimeoutError:
            return None
        try:
            await defer(Work.READ)  # the executor of a node in memory runs in the event loop
            return await self._reads.in_thread(step)
        except Closed as error:
            raise NotLeader("this node has closed its replica of the partition") from error
        finally:
            self._turn.release()
