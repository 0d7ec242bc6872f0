"""Delivers items to their targets in order, and retries until they have arrived."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator
from typing import Final, Generic, TypeVar

from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.errors import InvariantViolation, QuorumlogError

Target = TypeVar("Target", bound=Hashable)
Item = TypeVar("Item")

_RETRY_S: Final = 0.2
_WARNING_INTERVAL_S: Final = 10.0


class DeliveryQueues(Generic[Target, Item]):
    """Each target has a queue and a task of its own, so one that is down holds up no other.

    Args:
        name: the name of the tasks.
        deliver: sends the first items of a queue, and removes those that have arrived. It is called
            until the queue is empty, and after a pause if it has raised a QuorumlogError. An
            InvariantViolation ends the deliveries to that target, and is reported as a failed task.
        warn: logs a failure, with the first item of its queue. The calls are rate-limited.
    """

    def __init__(
        self,
        name: str,
        deliver: Callable[[Target, deque[Item]], Awaitable[None]],
        warn: Callable[[Item, QuorumlogError], None],
    ) -> None:
        self._name = name
        self._deliver = deliver
        self._warn = warn
        self._queues: dict[Target, deque[Item]] = {}
        self._tasks = Tasks()
        self._warnings = RateLimit(_WARNING_INTERVAL_S)

    def add(self, target: Target, item: Item) -> None:
        if target not in self._queues:
            self._queues[target] = deque()
            self._tasks.start(self._serve(target), self._name)
        self._queues[target].append(item)

    def oldest(self) -> Iterator[Item]:
        """The oldest undelivered item of each target."""
        return (queue[0] for queue in self._queues.values() if queue)

    def stop(self) -> None:
        """Cancel all deliveries."""
        self._tasks.cancel()

    async def _serve(self, target: Target) -> None:
        queue = self._queues[target]
        while queue:
            first = queue[0]
            try:
                await self._deliver(target, queue)
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                if self._warnings.allows(asyncio.get_running_loop().time()):
                    self._warn(first, error)
                await asyncio.sleep(_RETRY_S)
        del self._queues[target]
