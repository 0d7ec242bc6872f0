"""Runs the steps of filtered reads outside of the event loop."""

import asyncio
from collections.abc import Callable
from typing import Final

from quorumlog.errors import Closed, NotLeader
from quorumlog.log.filtering.matching import matching
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Batch, iterate_batches, join_batches
from quorumlog.log.format.compression import first_batches
from quorumlog.log.log import Log
from quorumlog.ports import Executor

MAX_QUEUED_S: Final = 2.0
"""A read that has no turn within this time gets an empty response, which is its heartbeat."""


class Scans:
    """One step runs at a time in a node. More would compete for the interpreter, and take the
    threads that flush."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._turn = asyncio.Lock()

    async def step(
        self, log: Log, start: int, end: int, wanted: ReadFilter, max_bytes: int
    ) -> tuple[bytes, int]:
        """The matching batches among the first offsets of ``[start, end)``, and the next offset."""
        return await self._run(start, lambda: log.scan(start, end, wanted, max_bytes))

    async def filter(
        self, data: bytes, start: int, end: int, wanted: ReadFilter
    ) -> tuple[bytes, int]:
        """As :meth:`step`, for the batches ``data`` of the offsets ``[start, end)``."""

        def scan() -> tuple[list[Batch], int]:
            rest = iterate_batches(data)
            taken = first_batches(rest)
            stop = end if next(rest, None) is None else taken[-1].header.next_offset
            return [found for batch in taken for found in matching(batch, wanted)], stop

        return await self._run(start, scan) if data else (b"", end)

    async def _run(
        self, start: int, scan: Callable[[], tuple[list[Batch], int]]
    ) -> tuple[bytes, int]:
        try:
            async with asyncio.timeout(MAX_QUEUED_S):
                await self._turn.acquire()
        except TimeoutError:
            return b"", start
        try:
            await asyncio.sleep(0)  # the executor of a node in memory runs in the event loop
            batches, stop = await self._executor.run(scan)
        except Closed as error:
            raise NotLeader("this node has closed its replica of the partition") from error
        finally:
            self._turn.release()
        return join_batches(batches), stop
