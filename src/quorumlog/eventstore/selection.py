"""Chooses the events that ``load``, ``read_all`` and subscriptions return, among some records.

A projection reads millions of events, and uses little more than their type and data. Decoding a
record with its headers takes longer than such a handler. So the data is cut out of the record
(``lazy_events.py``), and the headers that many events share are parsed once for a page.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING
from uuid import UUID

from quorumlog._base.runtime.checks import wrong_type
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.limits import MAX_STREAM_BYTES, encoded_id
from quorumlog.eventstore.models import CORRELATION_ID, SUBJECT, TYPE, Event
from quorumlog.eventstore.ports import AsyncRecordReader, RecordReader
from quorumlog.eventstore.translation import (
    events_of,
    is_event,
    is_untyped_event,
    stream_key,
    stream_prefix,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.queries import (
    NO_END,
    AnyItem,
    Items,
    QueryItem,
    SearchCondition,
    matches,
)
from quorumlog.log.key_index.reading import EncodedRecord, EncodedRecords, decoded
from quorumlog.log.key_index.selectors import AnySelector, Selector, TagSelector
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import VersionedRecord

if TYPE_CHECKING:
    from quorumlog.eventstore.lazy_events import Kinds


class EventFilter:
    """A filter that chooses events by their type, correlation id, stream, prefix or query."""

    _max_kept_kinds = 0

    def __init__(
        self,
        types: EventTypes,
        wanted: Iterable[str | type] | None,
        prefix: str,
        correlation_id: str | UUID | None = None,
        stream: str | None = None,
        *,
        items: Items | None = None,
    ) -> None:
        """``wanted`` is None for all types, and ``items`` without a query. Raises UnknownEventType
        and InvalidArgument."""
        self._types = types
        self._names = None if wanted is None else types._names_of(wanted)
        if items and all(item.types for item in items):
            # Lazy events know their types without being decoded.
            names = frozenset().union(*[item.types for item in items])
            self._names = names if self._names is None else names & self._names
            if not any(item.tags or item.key is not None for item in items):
                items = None
        self._items = None if items and QueryItem() in items else items
        self._prefix = stream_prefix(prefix)
        self._key = None if stream is None else stream_key(stream)
        self._kinds: Kinds | None = None
        """Those of the earlier pages, if they are few."""
        self._correlation_id = None
        if correlation_id is not None:
            self._correlation_id = encoded_id("correlation_id", correlation_id)

    def prepare_read(
        self, reader: RecordReader | AsyncRecordReader, wanted: ReadFilter | None
    ) -> None:
        """Let ``reader`` skip other events and event times, for a read up to its ``end_offset``."""
        if conditions := self._conditions():
            reader._end_at(reader.end_offset)
            reader._search_for(conditions, reader.end_offset)
        if wanted is not None:
            reader.filter_by(wanted)

    def prepare_subscription(self, reader: RecordReader | AsyncRecordReader) -> None:
        """Let ``reader`` skip other events, both old and new ones."""
        reader.wait_only_for(self.selectors)
        if conditions := self._conditions():
            reader._search_for(conditions, NO_END)

    def _conditions(self) -> list[SearchCondition]:
        """What the key index can search for, with the cheapest search first."""
        conditions: list[SearchCondition] = [AnyItem(self._items)] if self._items else []
        if self._key is not None:
            conditions.append([Selector(self._key)])
        if self._correlation_id is not None:
            conditions.append([Selector(self._correlation_id, header=CORRELATION_ID)])
        if self._names is not None:
            conditions.append(type_selectors(self._names))
        if self._prefix:
            conditions.append([Selector(self._prefix[:MAX_STREAM_BYTES], is_prefix=True)])
        return conditions

    @property
    def selectors(self) -> Sequence[AnySelector]:
        """What a reader may wait for. They select at least the matching records. Empty: any record
        may match.
        """
        if self._key is not None:
            return [Selector(self._key)]
        if self._correlation_id is not None:
            return [Selector(self._correlation_id, header=CORRELATION_ID)]
        if self._items:
            return [*dict.fromkeys(each for item in self._items for each in _selectors_of(item))]
        if self._prefix:
            return [Selector(self._prefix, is_prefix=True)]
        return type_selectors(self._names or ())

    def select(self, records: Sequence[VersionedRecord]) -> list[VersionedRecord]:
        """The matching ones of ``records``, without those that are no events."""
        names, prefix, correlation_id = self._names, self._prefix, self._correlation_id
        items = self._items
        return [
            record
            for record in records
            if record.key is not None
            and record.key.startswith(prefix)
            and self._key in (None, record.key)
            and RECORD_ID in record.headers
            and (TYPE in record.headers or is_untyped_event(record, self._types))
            and (names is None or record.headers.get(TYPE) in names)
            and (correlation_id is None or record.headers.get(CORRELATION_ID) == correlation_id)
            and (items is None or matches(items, record))
        ]

    def plain_events(self, records: Sequence[VersionedRecord]) -> list[Event] | None:
        """Return the events of the records that :meth:`select` would choose, without decoding
        these.

        Returns None if some are encrypted, or if the records are decoded already or a query needs
        their headers. Then the caller has to make the events from the result of :meth:`select`.
        """
        if self._items is not None or not isinstance(records, EncodedRecords):
            return None
        candidates = records.encoded
        if self._key is not None:
            candidates = _selected(candidates, Selector(self._key))
        if self._correlation_id is not None:
            candidates = _selected(
                candidates, Selector(self._correlation_id, header=CORRELATION_ID)
            )
        return self.lazy_events(candidates)

    def lazy_events(self, candidates: Iterable[EncodedRecord]) -> list[Event] | None:
        """As :meth:`plain_events`, for records that have the wanted stream and correlation id."""
        kinds, self._kinds = self._kinds, None
        if kinds is None or not kinds.is_current:
            from quorumlog.eventstore.lazy_events import Kinds  # many programs only append

            kinds = Kinds(self._types)
        events: list[Event] = []
        names, prefix = self._names, self._prefix
        for event in kinds.events_of(candidates):
            if isinstance(event, tuple):
                chosen = self.select([decoded(*event)])
                if chosen and SUBJECT in chosen[0].headers:
                    return None
                events += events_of(self._types, chosen)
            elif names is not None and event._kind.name not in names:
                continue
            elif not prefix or event._key.startswith(prefix):
                events.append(event)
        if len(kinds) < self._max_kept_kinds:
            self._kinds = kinds
        return events


class StreamFilter(EventFilter):
    """A filter for the records of one stream. It omits the event that has deleted the stream."""

    _max_kept_kinds = 32
    """A store has one such filter, for all of its loads."""

    def __init__(self, types: EventTypes) -> None:
        super().__init__(types, None, "")

    def select(self, records: Sequence[VersionedRecord]) -> list[VersionedRecord]:
        return [record for record in records if is_event(record, self._types)]


class SubjectFilter(EventFilter):
    """A filter whose readers may skip the events without a subject."""

    def __init__(self, types: EventTypes) -> None:
        super().__init__(types, None, "")

    def _conditions(self) -> list[SearchCondition]:
        return [[Selector(b"", is_prefix=True, header=SUBJECT)]]


def filter_items(types: EventTypes, query: object) -> Items | None:
    """For the argument ``query``. Raises InvalidArgument and UnknownEventType."""
    if query is None:
        return None
    from quorumlog.eventstore.queries import Query  # many programs have no queries

    if not isinstance(query, Query):
        raise wrong_type("query", "a Query", query)
    return query._items_for(types)


def type_selectors(names: Iterable[bytes]) -> list[Selector]:
    return [Selector(name, header=TYPE) for name in sorted(names)]


def _selectors_of(item: QueryItem) -> Sequence[AnySelector]:
    """``item`` has a condition."""
    if item.key is not None:
        return [Selector(item.key)]
    return [TagSelector(item.tags, item.types)] if item.tags else type_selectors(item.types)


def _selected(records: Iterable[EncodedRecord], selector: Selector) -> Iterator[EncodedRecord]:
    # Searching the bytes spares most records their decoding.
    for stored in records:
        if selector.value in stored[0] and selector.selects(decoded(*stored)):
            yield stored
