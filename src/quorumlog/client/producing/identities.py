"""The producer ids of one producer, which its partitions share.

Each id is a command in the cluster's metadata. Sequence numbers count in each partition on their
own, so one id can serve all partitions, as long as none of them uses it for a second series.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from quorumlog._base.runtime.tasks import Tasks, shielded
from quorumlog.client.producing.accumulator import ProducerIdentity
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId

SHARED_S: Final = 5.0
"""Further partitions can begin to use an id for this time. A partition that has deleted the batches
of a newer producer refuses an older id that it does not know."""


class Identities:
    """Gives each partition the newest id if it can use that, and otherwise asks for another."""

    def __init__(self, allocate: Callable[[], Awaitable[ProducerIdentity]], tasks: Tasks) -> None:
        self._allocate = allocate
        self._tasks = tasks
        self._newest: asyncio.Task[ProducerIdentity | QuorumlogError] | None = None
        self._users: set[int] = set()
        """The partitions that have asked for the newest id."""
        self._topic_id = ANY_TOPIC
        """The topic that it is for. Another topic of the name may be in a restored cluster, which
        allocates the same ids again."""
        self._shared_until_s = 0.0

    async def unused_in(self, topic_id: TopicId, partition: int) -> ProducerIdentity:
        """Return an id that no batch of the partition has. Raises the errors of InitProducer."""
        now_s = asyncio.get_running_loop().time()
        is_usable = (
            partition not in self._users
            and topic_id == self._topic_id
            and now_s < self._shared_until_s
        )
        if self._newest is None or self._newest.cancelled() or not is_usable:
            self._newest = self._tasks.start(self._try_to_allocate(), "producer-id")
            self._users = set()
            self._topic_id, self._shared_until_s = topic_id, now_s + SHARED_S
        self._users.add(partition)
        newest = self._newest
        outcome = await shielded(newest)
        if isinstance(outcome, QuorumlogError):
            if self._newest is newest:
                self._newest = None
            raise outcome
        return outcome

    async def _try_to_allocate(self) -> ProducerIdentity | QuorumlogError:
        """An error is returned, not raised, because all callers may have been cancelled."""
        try:
            return await self._allocate()
        except QuorumlogError as error:
            return error
