"""``AsyncTopicEventStore``: the event store that ``AsyncClient.event_store`` returns.

Its events are in a topic, so the queues and consumer groups of the client can read them too. This
class opens those with a codec that turns their records into events. `make pages` translates its
methods into those of ``TopicEventStore``.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Literal

from quorumlog._base.runtime import checks
from quorumlog.client.consuming.consumed import RecordCodec
from quorumlog.client.defaults import DEFAULT_TTL_S
from quorumlog.client.events.topic_log import AsyncTopicLog
from quorumlog.eventstore.aio import AsyncEventStore
from quorumlog.eventstore.delivery import DeliveredEvent
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.ports import AsyncSnapshotStore
from quorumlog.eventstore.subject_keys import SubjectKeys
from quorumlog.log.key_index.paging import FIRST_PAGE_RECORDS
from quorumlog.types import Start

if TYPE_CHECKING:
    from quorumlog.client.consuming.consumer import AsyncConsumer
    from quorumlog.client.groups.queue import AsyncQueue


class AsyncTopicEventStore(AsyncEventStore):
    """The event store that ``AsyncClient.event_store`` returns. To the methods of
    ``AsyncEventStore`` it adds ``group_consumer`` and ``queue``, whose positions the cluster
    stores."""

    def __init__(
        self,
        log: AsyncTopicLog,
        types: EventTypes | None,
        subject_keys: SubjectKeys | None,
        snapshots: AsyncSnapshotStore,
        queue: "Callable[..., AsyncQueue[Event]]",
        consumer: "Callable[..., AsyncConsumer[Event]]",
    ) -> None:
        """Use ``client.event_store``."""
        super().__init__(log, types, subject_keys, partial(log._open_reader, allow_follower=True))
        self._first_count = FIRST_PAGE_RECORDS
        self._snapshots = snapshots
        self._check_may_erase = log._check_may_erase
        self._queue = queue
        self._consumer = consumer

    def queue(
        self,
        group: str,
        *,
        max_attempts: int = 5,
        start: Start = "earliest",
        ttl_s: float = DEFAULT_TTL_S,
    ) -> "AsyncQueue[Event]":
        """Return a work queue whose jobs have an event as their ``value``.

        Choose it to share the events among several workers. If the order across streams matters,
        use ``group_consumer``.

        An event is delivered when the earlier ones of its stream are accepted, or are dead letters.
        Events without a stream count as one stream. The arguments are those of ``client.queue``.
        Close the queue before the store.
        """
        return self._queue(
            group,
            max_attempts=max_attempts,
            ordered=True,
            start=start,
            ttl_s=ttl_s,
            codec=self._codec(),
        )

    def group_consumer(
        self,
        group: str,
        *,
        start: Start = "earliest",
        follow: bool = True,
        auto_commit_s: float | Literal["default"] | None = "default",
        ttl_s: float = DEFAULT_TTL_S,
    ) -> "AsyncConsumer[Event]":
        """Return a member of a consumer group whose records have an event as their ``value``.

        Prefer it to ``subscribe`` if the cluster should store the position. For several workers at
        once, use ``queue``.

        One member at a time gets all events in their order. The arguments are those of
        ``client.consumer``. Close the consumer before the store.
        """
        return self._consumer(
            group=checks.text("group", group),
            start=start,
            follow=follow,
            auto_commit_s=auto_commit_s,
            ttl_s=ttl_s,
            codec=self._codec(),
        )

    def _codec(self) -> RecordCodec[Event]:
        return RecordCodec(partial(DeliveredEvent, self._types, self._subjects), self._prepare)

    async def _prepare(self) -> None:
        """Create the topic and check the subject keys. A consumer awaits this before it joins."""
        await self._log._open_reader("latest")  # creates the topic
        await self._check_keys()
