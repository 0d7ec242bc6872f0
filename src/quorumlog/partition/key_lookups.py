"""Keeps the lookups of a keyed append out of the event loop, and atomic with the append.

``KeyedAppends`` checks an append against the end of the log, for which it may read the log and the
key index. The loop calls it if memory has all that it needs. Otherwise the loop *lends* it to a
thread, and the other calls by key of this partition wait. So no record is appended between the
check and the append, however long the disk takes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from quorumlog.errors import NotLeader
from quorumlog.log.key_index.appends import KeyedAppends
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.replication.replica import Replica
from quorumlog.runtime.cached_reads import WouldBlock, cached
from quorumlog.runtime.scheduler import Work

T = TypeVar("T")

_LOOP_RECORDS: Final = 256
"""Work on more records than these takes too long for the event loop."""


class LookupNeeded(Exception):
    """A signal that nothing was appended, because the key index needs a thread. Await ``wait()``,
    which raises nothing, and repeat the append with all its checks before the next ``await``."""

    def __init__(self, wait: Callable[[], Awaitable[None]]) -> None:
        super().__init__()
        self.wait = wait


class KeyLookups:
    """Runs the calls of a leader's ``appends``, one at a time. ``records`` is the number of records
    that a call has to check."""

    def __init__(self, replica: Replica, index: KeyIndex, appends: KeyedAppends) -> None:
        self._replica = replica
        self._index = index
        self._appends = appends
        self._term = 0
        self._lending = asyncio.Lock()
        self._returned = asyncio.Event()
        """Calls that need no thread wait for this instead of the lock. They then continue in the
        same iteration of the loop, and share a flush."""
        self._returned.set()
        self._waiting = 0

    @property
    def is_current(self) -> bool:
        """Whether ``appends`` has followed this term, and is not lent. Any thread may ask."""
        return self._term == self._replica.core.term and self._returned.is_set()

    def at_once(self, call: Callable[[], T], records: int = 0) -> T:
        """Return the result of ``call``, or raise WouldBlock."""
        if not self._returned.is_set():
            raise WouldBlock
        self._follow_term()
        if records + self._appends.backlog() > _LOOP_RECORDS:
            raise WouldBlock
        return cached(call)

    async def run(self, call: Callable[[], T], records: int = 0) -> T:
        """Return the result of ``call``, which holds until the next ``await``. Raises NotLeader."""
        await self.until_returned()
        try:
            return self.at_once(call, records)
        except WouldBlock:
            pass
        await self._lending.acquire()
        job: asyncio.Future[T] | None = None
        try:
            self._returned.clear()
            while self._replica.serving:
                self._follow_term()
                before = self._basis()
                # Not as a read, or the partition would wait behind the replays of this client.
                job = asyncio.ensure_future(self._replica.reads.in_thread(call, Work.BULK_WRITE))
                job.add_done_callback(retrieve_error)
                await asyncio.wait([job])
                if self._basis() == before:
                    return job.result()
                self._appends.reset()
            raise NotLeader("the leader has changed during a lookup in the key index")
        finally:
            if job is None or job.done():
                self._take_back()
            else:
                # The caller was cancelled, which does not stop the thread.
                job.add_done_callback(lambda _: self._take_back())

    async def until_returned(self) -> None:
        """Return when no thread is checking an append."""
        if self._waiting and self._returned.is_set():
            # The calls that were just woken come first. A task with many batches would otherwise
            # begin each lookup before they run.
            await asyncio.sleep(0)
        self._waiting += 1
        try:
            while not self._returned.is_set():
                await self._returned.wait()
        finally:
            self._waiting -= 1

    def _take_back(self) -> None:
        self._returned.set()
        self._lending.release()

    def _basis(self) -> tuple[int, ...]:
        """If this changes during a call in a thread, its result or error is void."""
        replica, index = self._replica, self._index
        log = replica.log
        offsets = index.start_offset, log.start_offset, log.end_offset
        return replica.core.term, replica.serving, index.discards, *offsets

    def _follow_term(self) -> None:
        term = self._replica.core.term
        if term != self._term:
            # Another node led in the meantime. The log may have other batches at its end.
            self._appends.reset()
            self._term = term


async def after_lookups(append: Callable[[], T]) -> T:
    """Call ``append`` until it does not raise LookupNeeded."""
    while True:
        try:
            return append()
        except LookupNeeded as lookup:
            await lookup.wait()


def retrieve_error(done: "asyncio.Future[T]") -> None:
    """The caller may be gone, and asyncio would log an error that nobody has read."""
    if not done.cancelled():
        done.exception()
