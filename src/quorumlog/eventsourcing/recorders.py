"""The recorders with which the eventsourcing library stores its data in logs.

In the library's terms, a *notification* is an event with its place among all events of an
application, and a *tracking record* says which notification a follower has processed. Any thread
may call a recorder.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    Notification,
    OperationalError,
    ProcessRecorder,
    Recorder,
    StoredEvent,
    Subscription,
    Tracking,
    TrackingRecorder,
)

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.scalars import argument
from quorumlog.errors import OffsetOutOfRange
from quorumlog.eventsourcing.event_records import (
    VIEW_PREFIX,
    NewRecord,
    event_record,
    key_of,
    notification_id_of,
    notification_of,
    stored_event,
    tracking_key_of,
    tracking_record,
    version_of,
)
from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventsourcing.streams import Streams
from quorumlog.eventsourcing.subscription import Follower
from quorumlog.eventstore.lost_history import last_positions
from quorumlog.eventstore.models import TYPE
from quorumlog.eventstore.ports import EventLog
from quorumlog.eventstore.translation import is_event
from quorumlog.log.key_index.key_reads import KeyReads
from quorumlog.log.key_index.paging import (
    FIRST_PAGE_RECORDS,
    SHORT_PAGE_RECORDS,
    KeyCursor,
    Overtaken,
)
from quorumlog.types import RecordData, VersionedRecord

_log = get_logger(__name__)

_MAX_SEARCHED: Final = 1000
"""The most records that are searched for an event at a time."""


class LogRecorder(Recorder):
    """The base class of the recorders in this module."""

    def __init__(self, log: EventLog, codec: str = "json") -> None:
        """``codec`` names how the states of events are encoded, for other readers of the log."""
        self._log = log
        self._reads = KeyReads(log._read_page)
        self._codec = codec.encode()
        self._streams = Streams(log)


class QuorumlogAggregateRecorder(LogRecorder, AggregateRecorder):
    """Stores events. Those of one aggregate are inserted in the order of their versions."""

    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        if stored_events:
            with LIBRARY_ERRORS:
                self._streams.append(self._records_of(stored_events))
        return None

    def _records_of(self, events: Sequence[StoredEvent]) -> list[NewRecord]:
        codec = self._codec
        return [event_record(event, key_of(event.originator_id), codec) for event in events]

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        # An aggregate from a cache or a snapshot lacks only the last events.
        newest_first = desc or gt is not None
        found = None
        while found is None:
            with LIBRARY_ERRORS, suppress(Overtaken):
                records = self._read(key_of(originator_id), gt, lte, newest_first=newest_first)
                if newest_first and not desc:
                    found = [*records][::-1][:limit]
                else:
                    found = [*islice(records, limit)]
        if found and not desc and lte is None and limit is None:
            self._streams.saw_newest(found[-1])
        return [stored_event(record, originator_id) for record in found]

    def _has_lost(self, originator_id: UUID | str, snapshot: VersionedRecord) -> bool:
        """Whether a recovery or a repair has given up the last event in ``snapshot``."""
        losses = self._log._open_reader("latest").losses
        if not losses:
            return False
        version = version_of(snapshot)
        later = [*self._read(key_of(originator_id), version - 1, None, newest_first=True)]
        if not later:
            return True
        event = later[-1]
        is_new = event.offset >= losses[0].stop and event.timestamp_ms > snapshot.timestamp_ms
        return is_new and version_of(event) == version

    def _read(
        self, key: bytes, gt: int | None, lte: int | None, *, newest_first: bool
    ) -> Iterator[VersionedRecord]:
        # A read from the end usually needs few events.
        count = SHORT_PAGE_RECORDS if newest_first else FIRST_PAGE_RECORDS
        for record in self._reads.records(KeyCursor(key, reverse=newest_first, first_count=count)):
            if TYPE not in record.headers or not is_event(record):
                continue
            version = version_of(record)
            is_older = gt is not None and version <= gt
            is_newer = lte is not None and version > lte
            is_past_the_range = is_older if newest_first else is_newer
            if is_past_the_range:
                return
            if not (is_older or is_newer):
                yield record


class QuorumlogApplicationRecorder(QuorumlogAggregateRecorder, ApplicationRecorder):
    """Also returns the events of all aggregates in the order in which they were appended.

    The id of a notification is the offset of its record plus 1.
    """

    def insert_events(
        self, stored_events: Sequence[StoredEvent], tracking: Tracking | None = None, **kwargs: Any
    ) -> Sequence[int]:
        records = self._records_of(stored_events)
        if tracking is not None:
            # Behind the events, so that their notifications have consecutive ids.
            records.append(tracking_record(tracking))
        if not records:
            return []
        with LIBRARY_ERRORS:
            first = notification_id_of(self._streams.append(records))
        return [*range(first, first + len(stored_events))]

    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        after = argument(start or 0) - inclusive_of_start
        with LIBRARY_ERRORS:
            return [*islice(self._notifications(after, stop, topics), limit)]

    def _notifications(
        self, after: int, stop: int | None, topics: Collection[str]
    ) -> Iterator[Notification]:
        # The id of a notification is the offset of the next record.
        try:
            reader = self._log._open_reader(after if after > 0 else "earliest")
        except OffsetOutOfRange as error:
            if after > error.end:
                # The library expects no error here. But a follower would skip the next events.
                _log.warning("position_beyond_end", position=after, end=error.end)
                return
            raise
        while records := reader.read(wait=False):
            for record in records:
                if stop is not None and record.offset >= stop:
                    return
                notification = notification_of(record, topics)
                if notification is not None:
                    yield notification

    def max_notification_id(self) -> int | None:
        with LIBRARY_ERRORS:
            reader = self._log._open_reader("latest")
            end, size = reader.end_offset, 1
            # Tracking records may follow the newest event.
            while searched := last_positions(0, end, size, reader.losses):
                found = [*self._notifications(searched.start, searched.stop, ())]
                if found:
                    return found[-1].id
                end, size = searched.start, min(2 * size, _MAX_SEARCHED)
        return None

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        """Wait for new events without polling. The iteration ends when the log is closed.

        Raises:
            OperationalError: the log does not contain notification ``gt``.
        """
        with LIBRARY_ERRORS:
            try:
                return _Subscription(self, self._log, gt, topics)
            except OffsetOutOfRange as error:
                raise OperationalError(
                    f"there is no notification {gt}: the log has {error.start + 1} to {error.end}. "
                    "If the events of the application were replaced, also delete the logs of its "
                    "projections"
                ) from error


class _Subscription(Subscription[ApplicationRecorder]):
    """A subscription to the notifications after ``gt``: the stored ones, and then new ones."""

    def __init__(
        self, recorder: ApplicationRecorder, log: EventLog, gt: int | None, topics: Sequence[str]
    ) -> None:
        super().__init__(recorder, gt, topics)
        self._notifications = Follower(
            log._open_reader(gt or "earliest"), lambda record: notification_of(record, topics)
        )

    def stop(self) -> None:
        super().stop()
        self._notifications.stop()

    def __next__(self) -> Notification:
        return next(self._notifications)


class QuorumlogTrackingRecorder(LogRecorder, TrackingRecorder):
    """Stores which notifications were processed, and the values of a view.

    A view is a subclass. It reads its values with :meth:`get_value`, and changes them together with
    the tracking record in :meth:`insert_tracking`.
    """

    def insert_tracking(
        self, tracking: Tracking, values: Mapping[str, bytes | None] | None = None
    ) -> None:
        """Record ``tracking``, and set ``values`` in the same atomic append. None deletes a value.

        Raises:
            IntegrityError: this notification or a later one was tracked already. Nothing was
                changed.
        """
        changes = [
            RecordData(value, VIEW_PREFIX + name.encode()) for name, value in (values or {}).items()
        ]
        with LIBRARY_ERRORS:
            self._streams.append([tracking_record(tracking)], changes)

    def get_value(self, name: str) -> bytes | None:
        """The value that was set last, or None."""
        with LIBRARY_ERRORS:
            newest = self._reads.newest(VIEW_PREFIX + name.encode())
        return None if newest is None else newest.value

    def max_tracking_id(self, application_name: str) -> int | None:
        with LIBRARY_ERRORS:
            newest = self._reads.newest(tracking_key_of(application_name))
        return None if newest is None else version_of(newest)


class QuorumlogProcessRecorder(
    QuorumlogTrackingRecorder, QuorumlogApplicationRecorder, ProcessRecorder
):
    """Stores events together with the tracking record of the notification that caused them.

    Tracking records are in the same log, so that one append is atomic. Their offsets are missing
    among the ids of notifications.
    """
