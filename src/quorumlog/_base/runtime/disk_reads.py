"""Runs the reads of an event loop, so that it never waits for the disk."""

import asyncio
from collections.abc import Callable, Hashable
from typing import Final, TypeVar
from weakref import WeakValueDictionary

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.cached_reads import WouldBlock, cached
from quorumlog._base.runtime.scheduler import CLIENT, Work

T = TypeVar("T")

READ_THREADS: Final = 16
_READS_PER_FLOW: Final = 4
"""Enough to keep a disk busy. More would delay the reads of other clients, and the flushes."""


class DiskReads:
    """The reads of one node.

    A ``read`` may be abandoned at any access to a file and called again, and may run beside the
    event loop. So it changes nothing but caches, and uses only what any thread may use, such as the
    committed part of a log. Afterwards the caller checks again what may have changed meanwhile.

    Attributes:
        waiting: the number of reads that wait for a thread or for the disk.
        completed: the number of reads that have needed a thread.
        waited_s: the time that these have taken.
    """

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._slots = WeakValueDictionary[tuple[Work, Hashable], asyncio.Semaphore]()
        self.waiting = self.completed = 0
        self.waited_s = 0.0

    async def run(self, read: Callable[[], T], work: Work = Work.READ) -> T:
        """Return the result of ``read``: at once if its data is cached, or else from a thread."""
        try:
            return cached(read)
        except WouldBlock:
            pass
        return await self.in_thread(read, work)

    async def in_thread(self, read: Callable[[], T], work: Work = Work.READ) -> T:
        """As :meth:`run`, for a read that is known to need the disk."""
        slots = self._slots.setdefault((work, CLIENT.get()), asyncio.Semaphore(_READS_PER_FLOW))
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        self.waiting += 1
        try:
            async with slots:
                return await self._executor.run(read)
        finally:
            self.waiting -= 1
            self.completed += 1
            self.waited_s += loop.time() - began_s
