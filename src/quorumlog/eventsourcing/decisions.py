"""Stores the events of applications with a dynamic consistency boundary (DCB).

Such events belong to no aggregate, but have tags. An append can require that no event after a
position matches a query. Each event is a record with the key ``events``, and its version there is
its position minus 1. The log indexes its type and tags, and answers queries and checks conditions
by offsets (``log/key_index/queries.py``).

If a query exceeds the limits of the log, the recorder scans the events.
The condition of an append is then that ``events`` still has the version at which the scan ended.

Before release 0.8, a record with the key ``$tag/TAG`` followed the event for each of its tags, with
the distance to the event as its value. Such records are no events, and are skipped.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from eventsourcing.dcb.api import (
    DCBAppendCondition,
    DCBEvent,
    DCBQuery,
    DCBReadResponse,
    DCBRecorder,
    DCBSequencedEvent,
    DCBSubscription,
)
from eventsourcing.dcb.popo import SimpleDCBReadResponse
from eventsourcing.persistence import IntegrityError, ProgrammingError

from quorumlog.errors import (
    ConditionFailed,
    InvalidArgument,
    QueryConflict,
)
from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventsourcing.subscription import Follower, QueryReader, Reader
from quorumlog.eventstore.event_ids import new_record_id
from quorumlog.eventstore.models import TYPE
from quorumlog.eventstore.ports import EventLog
from quorumlog.log.format.indexed import LIBRARY_KEY, LIBRARY_TAGS
from quorumlog.log.key_index.key_reads import KeyReads
from quorumlog.log.key_index.paging import MAX_PAGE_RECORDS, KeyCursor
from quorumlog.log.key_index.queries import (
    Items,
    QueryCondition,
    QueryItem,
    QueryRead,
    check_query,
    matches,
)
from quorumlog.log.key_index.reading import decoded
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import ABSENT, Appended, RecordData, VersionedRecord

_ANY_EVENT: Final = QueryItem(key=LIBRARY_KEY)
_MAX_REMEMBERED: Final = 4096


class QuorumlogDCBRecorder(DCBRecorder):
    """The recorder of the eventsourcing library for such events. Any thread may call it."""

    def __init__(self, log: EventLog, codec: str = "json") -> None:
        """``codec`` names how the data of events is encoded, for other readers of the log."""
        self._log = log
        self._reads = KeyReads(log._read_page)
        self._codec = codec.encode()
        self._offsets: dict[int, int] = {}
        """Of the events that were recently the newest, by position. A recovery gives positions out
        again, but the log refuses reads and conditions once a record that it has seen is lost."""

    def append(
        self, events: Sequence[DCBEvent], condition: DCBAppendCondition | None = None
    ) -> int:
        """Append all events or none, and return the position of the last one.

        Raises:
            IntegrityError: an event matches the condition, or retention has removed events after
                its position.
        """
        if not events:
            raise ProgrammingError("there must be at least one event to append")
        with LIBRARY_ERRORS:
            records = [self._record_of(event) for event in events]
            if condition is None:
                appended = self._log._append_events(records, {}).appended
            else:
                items = _items_of(condition.fail_if_events_match)
                appended = self._append_unless(records, items, _position(condition.after))
        position = appended.versions[-1] + 1
        self._remember(position, appended.offset + len(records) - 1)
        return position

    def read(
        self,
        query: DCBQuery | None = None,
        *,
        after: int | None = None,
        limit: int | None = None,
    ) -> DCBReadResponse:
        """The head of the result is the position of the newest event, or with ``limit`` that of the
        last one returned."""
        with LIBRARY_ERRORS:
            newest = self._newest()
        if newest is None:
            return SimpleDCBReadResponse(iter(()))
        page_records = min(limit or 0, MAX_PAGE_RECORDS)
        events = self._read(_items_of(query), _position(after), newest, page_records)
        if limit is None:
            return SimpleDCBReadResponse(events, newest.version + 1)
        first = list(islice(events, limit))
        return SimpleDCBReadResponse(iter(first), first[-1].position if first else None)

    def subscribe(
        self, query: DCBQuery | None = None, *, after: int | None = None
    ) -> DCBSubscription["QuorumlogDCBRecorder"]:
        with LIBRARY_ERRORS:
            return _Subscription(self, self._log, query, after)

    def _record_of(self, event: DCBEvent) -> RecordData:
        for tag in event.tags:
            tag.encode()  # refuses a tag that is not text, which the index would ignore
        headers = {
            RECORD_ID: new_record_id(),
            TYPE: event.type.encode(),
            "codec": self._codec,
            LIBRARY_TAGS: json.dumps(event.tags, separators=(",", ":")).encode(),
        }
        return RecordData(event.data, LIBRARY_KEY, headers)

    def _append_unless(self, records: Sequence[RecordData], items: Items, after: int) -> Appended:
        if _is_within_limits(items):
            return self._append_checked(records, items, after)
        while True:
            newest = self._newest()
            if newest is not None:
                for record in self._scan(items, after, newest):
                    raise _conflict(record)
                after = max(after, newest.version + 1)
            expected = {LIBRARY_KEY: ABSENT if newest is None else newest.version}
            with suppress(ConditionFailed):  # the new events may not match
                return self._log._append_events(records, expected).appended

    def _append_checked(self, records: Sequence[RecordData], items: Items, after: int) -> Appended:
        """Let the log check the condition."""
        start = self._start(after)
        while True:
            try:
                return self._log._append_events(records, {}, QueryCondition(items, start)).appended
            except QueryConflict as conflict:
                start = self._start_after(conflict, after)

    def _start_after(self, conflict: QueryConflict, after: int) -> int:
        """The offset from which to check again, or IntegrityError if ``conflict`` counts."""
        if conflict.cause == "appended":
            record = self._reads.first(LIBRARY_KEY, min_offset=conflict.position)
            if record is None or record.offset != conflict.position:
                return conflict.position  # it was removed meanwhile, and the log knows how
            if record.version >= after:
                raise _conflict(record)
            return record.offset + 1  # `after` was beyond the newest event
        self._offsets.pop(after, None)
        if conflict.cause == "unreached":
            return self._start(after)
        # Asked first, so that the oldest event also reveals what expires in between.
        start = self._log._read_query(QueryRead(())).start_offset
        oldest = self._reads.first(LIBRARY_KEY)
        if oldest is not None and 0 < after < oldest.version:
            raise IntegrityError(
                f"the condition needs all events after position {after}, but retention has removed "
                f"those before {oldest.version + 1}: read the events again, and retry the decision"
            )
        return max(start, self._start(after))

    def _start(self, after: int) -> int:
        """An offset before which no event has, or will have, a position above ``after``."""
        if not after:
            return 0
        offset = self._offsets.get(after)
        if offset is not None:
            return offset + 1
        newest = self._newest()
        if newest is None:
            return 0
        if newest.version < after:
            return newest.offset + 1
        following = self._reads.first(LIBRARY_KEY, after)
        return following.offset if following is not None and following.version == after else 0

    def _newest(self) -> VersionedRecord | None:
        newest = self._reads.newest(LIBRARY_KEY)
        if newest is not None:
            self._remember(newest.version + 1, newest.offset)
        return newest

    def _remember(self, position: int, offset: int) -> None:
        if len(self._offsets) >= _MAX_REMEMBERED:
            self._offsets.clear()
        self._offsets[position] = offset

    def _read(
        self, items: Items, after: int, newest: VersionedRecord, page_records: int
    ) -> Iterator[DCBSequencedEvent]:
        """The matching events with positions above ``after``, through ``newest``."""
        if after > newest.version:
            return
        with LIBRARY_ERRORS:
            if _is_searched(items):
                read = QueryRead(items, self._start(after), newest.offset + 1, False, page_records)
                records = (each for each in self._search(read) if each.version >= after)
                yield from map(_event_of, records)
            else:
                yield from map(_event_of, self._scan(items, after, newest))

    def _search(self, read: QueryRead) -> Iterator[VersionedRecord]:
        while True:
            page = self._log._read_query(read)
            for stored in page.records:
                yield decoded(*stored)
            if not page.has_more:
                return
            read = read.after(page)

    def _scan(self, items: Items, after: int, newest: VersionedRecord) -> Iterator[VersionedRecord]:
        """As :meth:`_read`, without a query to the log."""
        if after > newest.version:
            return
        for record in self._reads.records(KeyCursor(LIBRARY_KEY, after, is_whole=False)):
            if record.offset <= newest.offset and _is_match(items, record):
                yield record
            if record.offset >= newest.offset:
                return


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
        self._items = _items_of(query)
        # Open the reader first: an event that is appended now is after its start, or is found.
        reader: Reader = log._open_reader("latest")
        first = recorder._reads.first(LIBRARY_KEY, _position(after))
        if first is not None and first.offset < reader.offset:
            if _is_searched(self._items):
                reader = QueryReader(log, self._items, first.offset, reader)
            else:
                reader = log._open_reader(first.offset)
        self._events = Follower(reader, self._new_event)

    def _new_event(self, record: VersionedRecord) -> DCBSequencedEvent | None:
        # The subscription may begin after a future event.
        is_new = record.version >= self._last_position
        return _event_of(record) if is_new and _is_match(self._items, record) else None

    def stop(self) -> None:
        super().stop()
        self._events.stop()

    def __next__(self) -> DCBSequencedEvent:
        return next(self._events)


def _position(after: int | None) -> int:
    return max(after or 0, 0)


def _items_of(query: DCBQuery | None) -> Items:
    if query is None or not query.items:
        return [_ANY_EVENT]
    return [QueryItem(_terms(each.types), _terms(each.tags), LIBRARY_KEY) for each in query.items]


def _terms(texts: Sequence[str] | None) -> frozenset[bytes]:
    return frozenset([text.encode(errors="surrogatepass") for text in texts or ()])


def _is_within_limits(items: Items) -> bool:
    try:
        check_query(items)
    except InvalidArgument:
        return False
    return True


def _is_searched(items: Items) -> bool:
    """Whether a read gains from the index of types and tags."""
    return _ANY_EVENT not in items and _is_within_limits(items)


def _is_match(items: Items, record: VersionedRecord) -> bool:
    return record.value is not None and matches(items, record)


def _event_of(record: VersionedRecord) -> DCBSequencedEvent:
    tags = json.loads(record.headers[LIBRARY_TAGS])
    event = DCBEvent(record.headers[TYPE].decode(), record.value or b"", tags)
    return DCBSequencedEvent(event, record.version + 1)


def _conflict(record: VersionedRecord) -> IntegrityError:
    return IntegrityError(
        f"event {record.version + 1} of type {record.headers[TYPE].decode()!r} matches the "
        "condition: read the events again, and retry the decision"
    )
