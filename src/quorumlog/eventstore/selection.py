"""Chooses the events that ``load``, ``read_all`` and subscriptions return, among some records.

A projection reads millions of events, and uses little more than their type and data. Decoding a
record with its headers takes longer than such a handler. So the data is cut out of the record
(``lazy_events.py``), and the headers that many events share are parsed once for a page.
"""

from collections.abc import Iterable, Sequence

from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.lazy_events import Kinds, lazy_event
from quorumlog.eventstore.models import SUBJECT, TYPE, Event
from quorumlog.eventstore.translation import events_of, is_event, is_untyped_event, stream_prefix
from quorumlog.log.key_index.reading import EncodedRecords, decoded
from quorumlog.log.key_index.selectors import Selector
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import VersionedRecord


class EventFilter:
    """A filter that chooses events by type and by the beginning of the stream's name."""

    def __init__(self, types: EventTypes, wanted: Iterable[str | type] | None, prefix: str) -> None:
        """``wanted`` is None for all types. Raises UnknownEventType and InvalidArgument."""
        self._types = types
        self._names = None if wanted is None else types._names_of(wanted)
        self._prefix = stream_prefix(prefix)

    @property
    def selectors(self) -> list[Selector]:
        """What a reader may wait for. They select at least the matching records. Empty: any record
        may match.
        """
        if self._prefix:
            return [Selector(self._prefix, is_prefix=True)]
        return [Selector(name, header=TYPE) for name in sorted(self._names or ())]

    def select(self, records: Sequence[VersionedRecord]) -> list[VersionedRecord]:
        """The matching ones of ``records``, without those that are no events."""
        names, prefix = self._names, self._prefix
        return [
            record
            for record in records
            if record.key is not None
            and record.key.startswith(prefix)
            and RECORD_ID in record.headers
            and (TYPE in record.headers or is_untyped_event(record, self._types))
            and (names is None or record.headers.get(TYPE) in names)
        ]

    def plain_events(self, records: Sequence[VersionedRecord]) -> list[Event] | None:
        """Return the events of the records that :meth:`select` would choose, without decoding
        these.

        Returns None if some are encrypted, or if the records are decoded already. Then the caller
        has to make the events from the result of :meth:`select`.
        """
        if not isinstance(records, EncodedRecords):
            return None
        events: list[Event] = []
        kinds = Kinds(self._types)
        names, prefix = self._names, self._prefix
        for stored in records.encoded:
            event = lazy_event(stored, kinds)
            if event is None:
                chosen = self.select([decoded(*stored)])
                if chosen and SUBJECT in chosen[0].headers:
                    return None
                events += events_of(self._types, chosen)
            elif (names is None or event._kind.name in names) and event._key.startswith(prefix):
                events.append(event)
        return events


class StreamFilter(EventFilter):
    """A filter for the records of one stream. It omits the event that has deleted the stream."""

    def __init__(self, types: EventTypes) -> None:
        super().__init__(types, None, "")

    def select(self, records: Sequence[VersionedRecord]) -> list[VersionedRecord]:
        return [record for record in records if is_event(record, self._types)]
