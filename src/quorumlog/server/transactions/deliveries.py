"""Takes the ends of decided transactions to their targets, until they have arrived.

Each target has a queue and a task of its own, so one that is down holds up no other. A partition
gets its ends in the order of their revisions: an end applies to whichever earlier transaction of
the producer is open there. A deposed coordinator does no harm, because it sends the same ends in
the same order.

The groups of a commit come after its partitions. So a consumer that starts at the new positions
finds all records of the transaction, such as the changelog of its state.

A deleted topic is kept for some time, and can come back. Its ends wait for that, or for its
purge, but nothing waits for them.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from quorumlog._base.runtime.delivery_queues import DeliveryQueues
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import Ending, Target

_log = get_logger(__name__)

Send = Callable[[Target, Sequence[Ending]], Awaitable[bool]]
"""Returns True when the target has committed the ends or is gone, and False if it is kept."""

_ENDS_PER_REQUEST: Final = 100
_KEPT_RETRY_S: Final = 2.0


class Delivery:
    """One end on its way.

    Attributes:
        remaining: the targets that may lack it.
        awaited: those of them that are not kept.
        holds_groups: its groups wait for its partitions.
        progress: wakes its waiters whenever ``awaited`` loses a target.
    """

    def __init__(self, ending: Ending) -> None:
        self.ending = ending
        self.remaining: set[Target] = {*ending.partitions, *ending.groups}
        self.awaited = self.remaining.copy()
        self.holds_groups = bool(ending.groups)
        self.progress = asyncio.Event()

    def wake(self) -> None:
        self.progress.set()
        self.progress.clear()


class Deliveries:
    """The deliveries of one leadership of the table.

    Attributes:
        finished: the revisions of the endings that all targets have. The owner removes them.
        count: the number of unfinished deliveries.
    """

    def __init__(self, send: Send, committed: Callable[[int], Awaitable[None]]) -> None:
        """``committed`` returns when the table has committed a revision."""
        self.finished: list[int] = []
        self.count = 0
        self._send = send
        self._committed = committed
        self._by_id: dict[str, list[Delivery]] = {}
        self._queues = DeliveryQueues("transaction-ends", self._deliver, _warn)
        self._is_stopped = False

    def __iter__(self) -> Iterator[Delivery]:
        return (delivery for of_id in self._by_id.values() for delivery in of_id)

    def of(self, transactional_id: str) -> list[Delivery]:
        """The unfinished deliveries of an id, oldest first."""
        return list(self._by_id.get(transactional_id, ()))

    def add(self, ending: Ending) -> None:
        """Deliver an ending as soon as it is committed. Revisions must increase."""
        delivery = Delivery(ending)
        self._by_id.setdefault(ending.transactional_id, []).append(delivery)
        self.count += 1
        for partition in ending.partitions:
            self._queues.add(partition, delivery)
        self._release_groups(delivery)

    async def wait(
        self, deliveries: Sequence[Delivery], targets: Collection[Target] | None, timeout_s: float
    ) -> None:
        """Wait until ``targets`` have got these ends, but at most for ``timeout_s``. None means all
        their targets. The caller looks at ``deliveries`` for the result."""

        def is_awaited(delivery: Delivery) -> bool:
            if targets is None:
                return bool(delivery.awaited)
            return not delivery.awaited.isdisjoint(targets)

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for delivery in deliveries:
                    while is_awaited(delivery) and not self._is_stopped:
                        await delivery.progress.wait()

    def stop(self) -> None:
        """Cancel all deliveries, and end all waits."""
        self._is_stopped = True
        self._queues.stop()
        for delivery in self:
            delivery.wake()

    def _release_groups(self, delivery: Delivery) -> None:
        ending = delivery.ending
        awaits_partitions = len(delivery.awaited) > len(ending.groups)
        if delivery.holds_groups and not (ending.is_commit and awaits_partitions):
            delivery.holds_groups = False
            for group in ending.groups:
                self._queues.add(group, delivery)

    async def _deliver(self, target: Target, queue: deque[Delivery]) -> None:
        endings = [delivery.ending for delivery in islice(queue, _ENDS_PER_REQUEST)]
        await self._committed(max(ending.revision for ending in endings))
        if await self._send(target, endings):
            for _ in endings:
                self._arrived(queue.popleft(), target)
        else:
            for delivery in queue:
                self._stop_waiting(delivery, target)
            await asyncio.sleep(_KEPT_RETRY_S)

    def _arrived(self, delivery: Delivery, target: Target) -> None:
        delivery.remaining.remove(target)
        self._stop_waiting(delivery, target)
        if not delivery.remaining:
            ending = delivery.ending
            of_id = self._by_id[ending.transactional_id]
            of_id.remove(delivery)
            if not of_id:
                del self._by_id[ending.transactional_id]
            self.count -= 1
            self.finished.append(ending.revision)

    def _stop_waiting(self, delivery: Delivery, target: Target) -> None:
        delivery.awaited.discard(target)
        self._release_groups(delivery)
        delivery.wake()


def _warn(delivery: Delivery, error: QuorumlogError) -> None:
    _log.warning(
        "kafka_transaction_delayed",
        table=KAFKA_TRANSACTIONS,
        transactional_id=delivery.ending.transactional_id,
        error=str(error),
    )
