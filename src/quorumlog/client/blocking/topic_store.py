"""``TopicEventStore``: the event store that ``Client.event_store`` returns, for threads.

Its events are in a topic, so queues and consumer groups can read them too. All methods after the
mark are generated from ``AsyncTopicEventStore`` (``client/events/topic_store.py``).
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Literal

from quorumlog._base.runtime import checks
from quorumlog.client.blocking.topic_log import TopicLog
from quorumlog.client.defaults import DEFAULT_TTL_S
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.ports import SnapshotStore
from quorumlog.eventstore.store import EventStore
from quorumlog.eventstore.subject_keys import SubjectKeys
from quorumlog.log.key_index.paging import FIRST_PAGE_RECORDS
from quorumlog.types import Start

if TYPE_CHECKING:
    from quorumlog.client.blocking.consumer import Consumer
    from quorumlog.client.blocking.queue import Queue
    from quorumlog.client.consuming.consumed import RecordCodec


class TopicEventStore(EventStore):
    """The ``EventStore`` that ``Client.event_store`` returns. It adds ``group_consumer`` and
    ``queue``, whose positions the cluster stores."""

    def _codec(self) -> "RecordCodec[Event]":
        """Return the codec that turns delivered records into events, after checking the store.

        For asyncio, the codec does this check later, because ``queue`` cannot wait there.
        """
        from quorumlog.client.consuming.consumed import RecordCodec
        from quorumlog.eventstore.delivery import DeliveredEvent

        self._log._open_reader("latest")  # creates the topic
        self._check_keys()
        return RecordCodec(partial(DeliveredEvent, self._types, self._subjects))

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __init__(
        self,
        log: TopicLog,
        types: EventTypes | None,
        subject_keys: SubjectKeys | None,
        snapshots: SnapshotStore,
        queue: "Callable[..., Queue[Event]]",
        consumer: "Callable[..., Consumer[Event]]",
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
    ) -> "Queue[Event]":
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
    ) -> "Consumer[Event]":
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
