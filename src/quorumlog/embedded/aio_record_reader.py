"""Reads the records of an :class:`quorumlog.AsyncLog` with their versions, and waits for new ones.

Event stores, their subscriptions and ``read_versioned`` use it. It is the twin for asyncio of
``record_reader.py``, and shares the disk work with it: ``Chunks.read`` takes a place in the log,
and returns some records and the next place. That call runs on the read thread of the log.

A reader with *selectors* wants only the records of certain keys, prefixes or headers. It waits with
a *watch* (``watches.py``), which wakes it only for such a record, and lets it skip all others.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from quorumlog._base.scalars import argument
from quorumlog.embedded.record_reader import BaseReader, Chunks, Place
from quorumlog.embedded.watches import Watch, Watches
from quorumlog.errors import Closed
from quorumlog.log.key_index.selectors import selected
from quorumlog.types import Offset, VersionedRecord

Chunk = tuple[Sequence[VersionedRecord], Place]


class AsyncRecordReader(BaseReader):
    """A reader of one log, for one task at a time.

    A ``read`` that is cancelled has read nothing, and the next one continues.
    """

    def __init__(
        self,
        chunks: Chunks,
        start: int,
        limit: Callable[[], Offset],
        wait_beyond: Callable[[int], Awaitable[bool]],
        run: Callable[[Callable[[], Chunk]], Awaitable[Chunk]],
        watches: Watches,
    ) -> None:
        """
        Args:
            limit: returns the end of the log.
            wait_beyond: waits until the log has the record at an offset. Returns False if it is
                closed first.
            run: runs a blocking function.
        """
        super().__init__(chunks, start, limit, watches)
        self._wait_beyond = wait_beyond
        self._run = run

    def release(self) -> None:
        """Do nothing, because this reader keeps nothing between two reads."""

    async def read(
        self, *, wait: bool, timeout_s: float | None = None
    ) -> Sequence[VersionedRecord]:
        """The next records. Empty at the end of the log.

        With ``wait``, wait there for new records. Then empty means that the log was closed.

        Raises:
            TimeoutError: the log had no new records for ``timeout_s``.
            OffsetOutOfRange: the next records were deleted.
            Corrupt, StorageError, LogFenced, Closed
        """
        timeout_s = argument(timeout_s)
        if wait and self._selectors:
            woken = asyncio.Event()
            wake = partial(_set_from_any_thread, asyncio.get_running_loop(), woken)
            with self._watches.watch(self._selectors, wake) as watch:
                return await self._read_selected(watch, woken, timeout_s)
        while True:
            place = self._place
            limit = self._limit()
            if place.offset < limit:
                try:
                    records, self._place = await self._run(partial(self._chunks.read, place, limit))
                except Closed:
                    if wait:
                        return ()
                    raise
                if records:
                    return records
            elif not wait:
                return ()
            else:
                async with asyncio.timeout(timeout_s):
                    if not await self._wait_beyond(place.offset):
                        return ()

    async def _read_selected(
        self, watch: Watch, woken: asyncio.Event, timeout_s: float | None
    ) -> Sequence[VersionedRecord]:
        """Return the next selected records, and wait for them if necessary."""
        deadline_s = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
        while True:
            limit = self._limit()
            place = self._place = self._place.skipped(watch, limit)
            if place.offset < limit:
                try:
                    records, self._place = await self._run(partial(self._chunks.read, place, limit))
                except Closed:
                    return ()
                if records := selected(self._selectors, records):
                    return records
                continue
            try:
                async with asyncio.timeout_at(deadline_s):
                    # If the watch is not idle, a batch that may be selected is in the log, and is
                    # not durable yet. A watch never becomes idle again, so `woken` needs no reset.
                    if watch.is_idle(place.offset):
                        await woken.wait()
                    elif not await self._wait_beyond(place.offset):
                        return ()
            finally:
                # Also after a cancellation: the next watch knows nothing of these records.
                self._place = place.skipped(watch, self._limit())


def _set_from_any_thread(loop: asyncio.AbstractEventLoop, event: asyncio.Event) -> None:
    # If the event loop is closed, no task waits.
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(event.set)
