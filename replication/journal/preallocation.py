"""Extends the segment files of the groups that use the journal, before they need the space.

The journal takes a batch only if its segment has space reserved for it. Otherwise the group flushes
its own log, which extends the file. But keyed records fill a thousand partitions at the same pace,
so all of them would do that in the same second. Extending a file needs no sync: if a crash undoes
it, the space is free for the replay.
"""

import asyncio
from functools import partial

from quorumlog._base.ports import Executor
from quorumlog._base.runtime.tasks import as_future
from quorumlog.log.writing.deferral import Deferral


class Preallocator:
    """Runs one function at a time on the executor, for all logs that have asked meanwhile. Called
    in the event loop."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._waiting: dict[Deferral, None] = {}
        """A set that keeps its order."""
        self._work: asyncio.Future[None] | None = None

    def request(self, log: Deferral) -> None:
        """Extend the last segment of ``log`` soon."""
        self._waiting[log] = None
        if self._work is None:
            self._begin()

    async def close(self) -> None:
        """Wait for the work in progress. No request may follow."""
        self._waiting.clear()
        if self._work is not None:
            await asyncio.wait([self._work])

    def _begin(self) -> None:
        logs, self._waiting = list(self._waiting), {}
        self._work = as_future(self._executor.run(partial(_extend, logs)))
        self._work.add_done_callback(self._ended)

    def _ended(self, work: "asyncio.Future[None]") -> None:
        self._work = None
        if self._waiting and not work.cancelled():
            self._begin()


def _extend(logs: list[Deferral]) -> None:
    for log in logs:
        log.reserve_space()
