"""The events that a queue or a consumer group on an event store hands out as values.

These read the topic of the store as plain records, so they bypass the store's own reads. Their
codec wraps each record in a ``DeliveredEvent``.

An event with a subject is encrypted with the key of that subject. ``Event`` takes its other
properties from ``_record``, which here is the record as it was delivered. Its version is negative
if the node has sent none.
"""

from typing import Any

from quorumlog.errors import InvalidArgument
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.subjects import Subjects
from quorumlog.eventstore.translation import events_of, is_event
from quorumlog.log.key_index.reading import is_of_a_store
from quorumlog.types import VersionedRecord


class NotAnEvent(ValueError):
    """The error for a record that a plain producer has appended, and not an event store."""


class DeliveredEvent(Event[Any]):
    """An event that is decrypted when it is first used.

    So a failure of the key file reaches the code that handles the event, and is not taken for an
    undecodable record that has to be skipped.
    """

    __slots__ = ("_plain", "_subjects", "_types")

    def __init__(self, types: EventTypes, subjects: Subjects, record: VersionedRecord) -> None:
        if not (is_of_a_store(record) or is_event(record, types)):
            raise NotAnEvent
        self._record = record
        self._types = types
        self._subjects = subjects
        self._plain: Event | None = None

    def _decrypted(self) -> Event:
        if self._plain is None:
            records = [self._record]
            if self.subject is not None:
                # The keys were checked when the queue or the consumer was opened.
                records, _ = self._subjects.decrypted(records)
            (self._plain,) = events_of(self._types, records)
        return self._plain

    @property
    def data(self) -> Any:
        return self._decrypted().data

    @property
    def record(self) -> VersionedRecord:
        return self._decrypted().record

    @property
    def version(self) -> int:
        if self._record.version < 0:
            raise InvalidArgument(
                f"the event at position {self.position} was stored without its version, so a queue "
                "or a group cannot tell it: use `position`, or read the event from the store"
            )
        return self._record.version
