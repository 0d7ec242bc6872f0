"""The watches that wait for the next change of their keys.

A watch asks for the changes of a key, or of a prefix, from a revision on. When it has reached
the end of the log, the server lets it wait here. It gets no rows from this module, only the
revision from which it has to read again.

The revision of a change is the offset of its first row in the table's log, plus one. So
``log.end``, the first offset that is not committed, is also the highest revision that a committed
change can have. The server is ``server.py``, and all this runs in the event loop of its node.
"""

import asyncio
from copy import copy

from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.tables.events import Events
from quorumlog._shared.tables.ports import TableLog
from quorumlog.log.key_index.selectors import Selector, SelectorIndex
from quorumlog.protocol import table_limits as limits


class WatchWaiters:
    """The waiting watches of one table.

    While any watch waits, one task reads the new rows for all of them. It wakes only the watches
    whose keys have changed, so the others cost a write nothing.
    """

    def __init__(self, log: TableLog, events: Events) -> None:
        self._log = log
        self._events = events
        self._selectors: SelectorIndex[asyncio.Future[int]] = SelectorIndex()
        self._waiting: dict[asyncio.Future[int], None] = {}
        self._following: asyncio.Task[None] | None = None
        self._revision = 0
        """The task has seen all changes before this revision."""

    async def wait(self, keys: Selector, revision: int, timeout_s: float) -> int:
        """Wait until one of ``keys`` changes from ``revision`` on, or for ``timeout_s``. Returns a
        revision before which none has.

        Raises what reading the log raises, and NotLeader as soon as the leader steps down.
        """
        # The log has rows that the watch has not read yet.
        if revision <= self._log.end:
            return revision
        loop = asyncio.get_running_loop()
        if self._following is None or self._following.done():
            self._revision = revision
            self._following = start_task(self._follow(), loop)
        changed: asyncio.Future[int] = loop.create_future()
        self._waiting[changed] = None
        self._selectors.add(keys, changed)
        timer = loop.call_later(timeout_s, self._wake, changed)
        try:
            return max(revision, await changed)
        finally:
            timer.cancel()
            self._selectors.discard(keys, changed)
            del self._waiting[changed]
            if not self._waiting and self._following is not None:
                self._following.cancel()
                self._following = None

    def _wake(self, changed: "asyncio.Future[int]") -> None:
        if not changed.done():
            changed.set_result(self._revision)

    async def _follow(self) -> None:
        """Read each new row, and wake its watches. An error ends all waiting watches."""
        try:
            while True:
                if self._revision > self._log.end:
                    if not self._log.term:
                        raise self._log.not_leader()
                    await self._log.wait_above(self._revision - 1, limits.MAX_WAIT_MS / 1000)
                    continue
                rows, end = await self._events.rows_from(self._revision)
                for row in rows:
                    for changed in self._selectors.owners_of(row.key):
                        self._wake(changed)
                # Only after the watches were woken: they must get a revision before their change.
                self._revision = end + 1
        except Exception as error:
            for changed in self._waiting:
                if not changed.done():
                    changed.set_exception(copy(error))
