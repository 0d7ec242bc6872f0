"""Stores the events of applications with a dynamic consistency boundary (DCB).

Such events belong to no aggregate, but have tags. An append can require that no event after a
position matches a query. The log checks only the versions of keys. So an event is stored as several
records of one batch:

- The event itself has the key ``events``. Its version there is its position minus 1.
- Each of its tags has a record with the key ``$tag/TAG``. The value is the distance to the event.

As long as the key of a tag keeps its version, there is no new event with this tag.
"""

import json
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from eventsourcing.dcb.api import (
    DCBAppendCondition,
    DCBEvent,
    DCBQuery,
    DCBQueryItem,
    DCBReadResponse,
    DCBRecorder,
    DCBSequencedEvent,
    DCBSubscription,
)
from eventsourcing.dcb.popo import SimpleDCBReadResponse
from eventsourcing.persistence import IntegrityError, ProgrammingError

from quorumlog.errors import Closed, ConditionFailed
from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventsourcing.subscription import Follower
from quorumlog.eventstore.event_ids import new_record_id
from quorumlog.eventstore.models import METADATA_PREFIX, TYPE
from quorumlog.eventstore.ports import EventLog, RecordReader
from quorumlog.log.key_index.key_reads import KeyReads
from quorumlog.log.key_index.paging import KeyCursor
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import (
    ABSENT,
    ExpectedVersions,
    KeyState,
    Offset,
    RecordData,
    VersionedRecord,
)

_EVENTS: Final = b"events"
_TAG_PREFIX: Final = b"$tag/"
_TAGS: Final = f"{METADATA_PREFIX}tags"


class QuorumlogDCBRecorder(DCBRecorder):
    """The recorder of the eventsourcing library for such events. Any thread may call it."""

    def __init__(self, log: EventLog, codec: str = "json") -> None:
        """``codec`` names how the data of events is encoded, for other readers of the log."""
        self._log = log
        self._reads = KeyReads(log._read_page)
        self._codec = codec.encode()

    def append(
        self, events: Sequence[DCBEvent], condition: DCBAppendCondition | None = None
    ) -> int:
        """Append all events or none, and return the position of the last one.

        Raises:
            IntegrityError: an event matches the condition.
        """
        if not events:
            raise ProgrammingError("there must be at least one event to append")
        records = [record for event in events for record in self._records_of(event)]
        with LIBRARY_ERRORS:
            while True:
                expected = {} if condition is None else self._expected(condition)
                try:
                    versions = self._log._append_events(records, expected).appended.versions
                    break
                except ConditionFailed:
                    # New events have tags of the query. They may still not match it.
                    continue
        # The records of the last event's tags follow its own record.
        return versions[-1 - len(events[-1].tags)] + 1

    def read(
        self,
        query: DCBQuery | None = None,
        *,
        after: int | None = None,
        limit: int | None = None,
    ) -> DCBReadResponse:
        """The head of the result is the position of the newest event, or with ``limit`` that of the
        last one returned."""
        items = [] if query is None else query.items
        with LIBRARY_ERRORS:
            end = self._end()
        events = self._read(items, after or 0, end)
        if limit is not None:
            return SimpleDCBReadResponse(islice(events, limit))
        return SimpleDCBReadResponse(events, end or None)

    def subscribe(
        self, query: DCBQuery | None = None, *, after: int | None = None
    ) -> DCBSubscription["QuorumlogDCBRecorder"]:
        with LIBRARY_ERRORS:
            return _Subscription(self, self._log, query, after)

    def _records_of(self, event: DCBEvent) -> Iterator[RecordData]:
        headers = {
            RECORD_ID: new_record_id(),
            TYPE: event.type.encode(),
            "codec": self._codec,
            _TAGS: json.dumps(event.tags).encode(),
        }
        yield RecordData(event.data, _EVENTS, headers)
        for distance, tag in enumerate(event.tags, 1):
            yield RecordData(b"%d" % distance, _key_of(tag))

    def _end(self) -> int:
        """The position of the newest event, or 0."""
        newest = self._reads.newest(_EVENTS)
        return 0 if newest is None else newest.version + 1

    def _expected(self, condition: DCBAppendCondition) -> ExpectedVersions:
        """What holds as long as no new event matches the condition. Raises IntegrityError."""
        items = condition.fail_if_events_match.items
        expected: dict[bytes, int | KeyState] = {}
        # An event must have all tags of an item to match it, so watching the first tag is enough.
        for key in {_key_of(item.tags[0]) if item.tags else _EVENTS for item in items} or {_EVENTS}:
            newest = self._reads.newest(key)
            expected[key] = ABSENT if newest is None else newest.version
        found = next(self._read(items, condition.after or 0, self._end()), None)
        if found is not None:
            raise IntegrityError(
                f"event {found.position} of type {found.event.type!r} matches the condition: read "
                "the events again, and retry the decision"
            )
        return expected

    def _read(
        self, items: Sequence[DCBQueryItem], after: int, end: int
    ) -> Iterator[DCBSequencedEvent]:
        """The events with positions above ``after`` up to ``end`` that match one of ``items``, or
        all if there are none. ``end`` is the position of an event."""
        if after >= end:
            return
        with LIBRARY_ERRORS:
            first = self._reads.first(_EVENTS, after)
            if first is None:
                return
            for record in self._candidates(items, first.offset):
                if record.key != _EVENTS:
                    continue
                position = record.version + 1
                event = _event_of(record, items) if position <= end else None
                if event is not None:
                    yield event
                if position >= end:
                    return

    def _candidates(
        self, items: Sequence[DCBQueryItem], start: Offset
    ) -> Iterator[VersionedRecord]:
        """Records from offset ``start`` on, among them all events that may match."""
        if not items or any(not item.tags for item in items):
            reader = self._log._open_reader(start)
            while True:
                yield from _read_some(reader)
        offsets: set[int] = set()
        for key in {_key_of(item.tags[0]) for item in items}:
            for record in self._reads.records(KeyCursor(key, min_offset=start, is_whole=False)):
                offsets.add(record.offset - int(record.value or b"0"))
        for offset in sorted(offsets):
            yield _read_some(self._log._open_reader(offset))[0]


def _read_some(reader: RecordReader) -> Sequence[VersionedRecord]:
    """The next records, of which at least one is known to exist."""
    records = reader.read(wait=True)
    if not records:
        raise Closed("the log was closed during the read")
    return records


class _Subscription(DCBSubscription[QuorumlogDCBRecorder]):
    """A subscription to the events that match a query: the stored ones, and then new ones."""

    def __init__(
        self,
        recorder: QuorumlogDCBRecorder,
        log: EventLog,
        query: DCBQuery | None,
        after: int | None,
    ) -> None:
        super().__init__(recorder, query, after)
        items = [] if query is None else query.items
        # Open the reader first: an event that is appended now is after its start, or is found.
        reader = log._open_reader("latest")
        first = recorder._reads.first(_EVENTS, self._last_position)
        if first is not None:
            reader = log._open_reader(first.offset)
        self._events = Follower(reader, lambda record: self._new_event(record, items))

    def _new_event(
        self, record: VersionedRecord, items: Sequence[DCBQueryItem]
    ) -> DCBSequencedEvent | None:
        # The subscription may begin after a future event.
        return _event_of(record, items) if record.version >= self._last_position else None

    def stop(self) -> None:
        super().stop()
        self._events.stop()

    def __next__(self) -> DCBSequencedEvent:
        return next(self._events)


def _event_of(record: VersionedRecord, items: Sequence[DCBQueryItem]) -> DCBSequencedEvent | None:
    """The event in ``record``. None: it is no event, or matches none of ``items``."""
    if record.key != _EVENTS:
        return None
    tags = json.loads(record.headers[_TAGS])
    event = DCBEvent(record.headers[TYPE].decode(), record.value or b"", tags)
    if items and not any(_matches(event, item) for item in items):
        return None
    return DCBSequencedEvent(event, record.version + 1)


def _matches(event: DCBEvent, item: DCBQueryItem) -> bool:
    return (not item.types or event.type in item.types) and set(item.tags) <= set(event.tags)


def _key_of(tag: str) -> bytes:
    return _TAG_PREFIX + tag.encode()
