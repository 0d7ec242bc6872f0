"""An event store: the events of aggregates in streams, with expected versions and subscriptions.

Get one from ``event_store`` of a client, or without a client from ``quorumlog.open_event_store``.
Most programs import three names from here: ``EventTypes`` registers their classes, ``NewEvent`` is
an event to append, and ``Event`` one that was read.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from quorumlog.eventstore.models import (
    STREAM_DELETED,
    AppendedEvents,
    CaughtUp,
    Event,
    Expected,
    LoadedStream,
    NewEvent,
)

if TYPE_CHECKING:
    from quorumlog.eventstore.aggregates.api import Aggregates, AsyncAggregates
    from quorumlog.eventstore.aggregates.engine import Aggregate
    from quorumlog.eventstore.aio import AsyncEventStore
    from quorumlog.eventstore.event_types import EventTypes
    from quorumlog.eventstore.queries import Fold, LoadedQuery, Query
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
    "Fold",
    "LoadedQuery",
    "LoadedStream",
    "NewEvent",
    "Query",
    "SqliteSubjectKeys",
    "SubjectKey",
    "SubjectKeys",
    "Subscription",
]

_LAZY: Final = {
    "Aggregate": "quorumlog.eventstore.aggregates.engine",
    "Aggregates": "quorumlog.eventstore.aggregates.api",
    "AsyncAggregates": "quorumlog.eventstore.aggregates.api",
    "AsyncEventStore": "quorumlog.eventstore.aio",
    "AsyncSubscription": "quorumlog.eventstore.subscription",
    "EventStore": "quorumlog.eventstore.store",
    "EventTypes": "quorumlog.eventstore.event_types",
    "Fold": "quorumlog.eventstore.queries",
    "LoadedQuery": "quorumlog.eventstore.queries",
    "Query": "quorumlog.eventstore.queries",
    "SqliteSubjectKeys": "quorumlog.eventstore.subject_keys",
    "SubjectKey": "quorumlog.eventstore.subject_keys",
    "SubjectKeys": "quorumlog.eventstore.subject_keys",
    "Subscription": "quorumlog.eventstore.subscription",
}
"""The module of each name that ``__getattr__`` imports at its first use. A script imports
``NewEvent`` before ``connect`` starts the process of its directory, so each module that this
package imports at once delays that start."""


def __dir__() -> list[str]:
    return sorted({*globals(), *_LAZY})


if not TYPE_CHECKING:  # so that type checkers still report unknown names

    def __getattr__(name: str) -> Any:
        if name not in _LAZY:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(import_module(_LAZY[name]), name)
        globals()[name] = value  # so Python does not call this function for the name again
        return value
