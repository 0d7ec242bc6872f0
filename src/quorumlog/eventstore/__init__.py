"""An event store: the events of aggregates in streams, with expected versions and subscriptions.

``quorumlog.open_event_store`` and ``quorumlog.open_event_store_async`` open one.
"""

from quorumlog.eventstore.aggregates.api import Aggregates, AsyncAggregates
from quorumlog.eventstore.aggregates.engine import Aggregate
from quorumlog.eventstore.aio import AsyncEventStore
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import (
    STREAM_DELETED,
    AppendedEvents,
    CaughtUp,
    Event,
    Expected,
    LoadedStream,
    NewEvent,
)
from quorumlog.eventstore.store import EventStore
from quorumlog.eventstore.subject_keys import SqliteSubjectKeys, SubjectKey, SubjectKeys
from quorumlog.eventstore.subscription import AsyncSubscription, Subscription

__all__ = [
    "STREAM_DELETED",
    "Aggregate",
    "Aggregates",
    "AppendedEvents",
    "AsyncAggregates",
    "AsyncEventStore",
    "AsyncSubscription",
    "CaughtUp",
    "Event",
    "EventStore",
    "EventTypes",
    "Expected",
    "LoadedStream",
    "NewEvent",
    "SqliteSubjectKeys",
    "SubjectKey",
    "SubjectKeys",
    "Subscription",
]
