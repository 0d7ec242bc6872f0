"""Keeps the order of a partition's batches while the first one waits for the key index.

A producer sends its next batches without waiting, and they must enter the log in that order.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.errors import Overloaded
from quorumlog.server.partition.key_lookups import LookupNeeded, after_lookups, retrieve_error
from quorumlog.server.partition.values import ProduceAck
from quorumlog.types import RaftGroupId

_MAX_BYTES: Final = 64 * 1024 * 1024
"""Of all waiting batches. Beyond it or their budget, a partition that has some accepts no more."""

Outcome = asyncio.Future[ProduceAck]


class _Waiting(NamedTuple):
    append: Callable[[], Outcome]
    size_bytes: int
    outcome: Outcome


class ProduceQueues:
    """The queues of one node. ``waiting`` has those that are not empty. A task drains each."""

    def __init__(self, budget_bytes: int) -> None:
        self._budget_bytes = budget_bytes
        self.waiting: dict[RaftGroupId, deque[_Waiting]] = {}
        self._size_bytes = 0
        self._tasks = Tasks()

    def submit(self, group: RaftGroupId, append: Callable[[], Outcome], size_bytes: int) -> Outcome:
        """Call ``append`` after the earlier ones, and again after LookupNeeded. If it has to wait,
        the future gets its errors. Raises Overloaded."""
        if group not in self.waiting:
            with suppress(LookupNeeded):
                return append()
            self.waiting[group] = deque()
            self._tasks.start(self._append_waiting(group), "produce-queue")
        elif self._size_bytes + size_bytes > min(self._budget_bytes, _MAX_BYTES):
            raise Overloaded(f"{self._size_bytes} bytes wait for key indexes: try again later")
        outcome: Outcome = asyncio.get_running_loop().create_future()
        outcome.add_done_callback(retrieve_error)
        self.waiting[group].append(_Waiting(append, size_bytes, outcome))
        self._size_bytes += size_bytes
        return outcome

    async def _append_waiting(self, group: RaftGroupId) -> None:
        queue = self.waiting[group]
        while queue:
            await defer_if_long(Work.BULK_WRITE)
            first = queue[0]
            try:
                appended = await after_lookups(first.append)
            except Exception as error:
                if not first.outcome.done():
                    first.outcome.set_exception(error)
            else:
                appended.add_done_callback(partial(_pass_on, first.outcome))
            self._size_bytes -= queue.popleft().size_bytes
        del self.waiting[group]


def _pass_on(outcome: Outcome, done: Outcome) -> None:
    retrieve_error(done)
    if done.cancelled() or outcome.cancelled():
        outcome.cancel()
    elif (error := done.exception()) is not None:
        outcome.set_exception(error)
    else:
        outcome.set_result(done.result())
