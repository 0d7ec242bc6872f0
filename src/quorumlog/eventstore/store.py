"""``EventStore``: an event store for threads.

The events are records in one log, which is an embedded log or a topic. The key of a record is the
name of its *stream*. The *version* of an event counts the records of its stream, and its *position*
is its offset in the log. An event with a subject is encrypted with the key of that subject.

``opening.py`` creates the store for a directory. ``Client.event_store`` returns the subclass
``TopicEventStore``. Both set ``_snapshots``, the place for the stored snapshots of aggregates.

``_cache`` has the recent snapshots in memory.

The class has the methods of ``AsyncEventStore`` (``aio.py``). Most of them are generated from that
class, the constructor too. The methods before the comment that names ``tools/blocking.py`` are
written by hand, because they behave differently:

- ``read``, ``read_all`` and ``subscribe`` find their start in the call, so ``"latest"`` means the
  time of the call. For asyncio they are no coroutines, and can only find it later.
- ``_read``, ``_read_to_end`` and ``_read_backward`` use ``yield from``, which asynchronous
  generators lack.
- ``wait_for`` needs a timer thread for its time limit.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import cached_property
from itertools import chain, islice, starmap
from threading import Timer
from time import time_ns
from types import EllipsisType, TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple, overload
from uuid import UUID

from quorumlog._base.runtime.checks import number
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.scalars import argument, thread_timeout, whole
from quorumlog.errors import (
    Closed,
    ConditionFailed,
    FailedVersion,
    InvalidArgument,
    OffsetOutOfRange,
    TimedOut,
    WrongExpectedVersion,
)
from quorumlog.eventstore.aggregates.cache import SnapshotCache
from quorumlog.eventstore.append_times import AppendTimes
from quorumlog.eventstore.event_types import EventTypes, checked_types
from quorumlog.eventstore.limits import PAGE_EVENTS
from quorumlog.eventstore.models import AppendedEvents, Event, Expected, LoadedStream
from quorumlog.eventstore.ports import (
    CopyFinder,
    EventLog,
    OpenReader,
    PermissionCheck,
    RecordReader,
    SnapshotStore,
)
from quorumlog.eventstore.selection import EventFilter, StreamFilter, SubjectFilter, filter_items
from quorumlog.eventstore.subject_keys import SubjectKeys
from quorumlog.eventstore.subjects import (
    Subjects,
    UsedKey,
    check_is_name,
    names_of,
    subjects_of,
    used_keys,
)
from quorumlog.eventstore.translation import (
    conditions,
    conflict_of,
    deletion_record,
    events_of,
    is_event_within,
    new_records,
    overtaken_query,
    overtaken_read,
    read_limit,
    record_id_of,
    stream_key,
    stream_prefix,
    time_bound,
)
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.key_index.conditions import checked_version, shown_expectation
from quorumlog.log.key_index.key_reads import KeyReads
from quorumlog.log.key_index.paging import (
    FIRST_PAGE_RECORDS,
    MAX_PAGE_RECORDS,
    SHORT_PAGE_RECORDS,
    KeyCursor,
    Overtaken,
)
from quorumlog.log.key_index.queries import NO_END, Items, QueryCondition, QueryRead
from quorumlog.log.key_index.reading import EncodedRecords, decoded
from quorumlog.types import (
    ABSENT,
    MAX_VERSION,
    PRESENT,
    ExpectedVersions,
    KeyState,
    Receipt,
    RecordData,
    Start,
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog.eventstore.aggregates.api import Aggregates
    from quorumlog.eventstore.aggregates.calls import ThreadCalls
    from quorumlog.eventstore.backward import Window
    from quorumlog.eventstore.queries import Fold, LoadedQuery, Query
    from quorumlog.eventstore.subscription import Subscription

S = TypeVar("S")
S2 = TypeVar("S2")
S3 = TypeVar("S3")
Arguments = TypeVarTuple("Arguments")


class EventStore:
    """Events in streams. Get one from ``client.event_store``, or without a client from
    ``quorumlog.open_event_store``. Any number of threads may use it. All methods block.

    The name of a stream is any text of 1 to 1,024 bytes in UTF-8. A stream exists when it has
    events.
    """

    @overload
    def decide(
        self,
        folds: "Fold[S] | tuple[Fold[S]]",
        decide: Callable[[S, *Arguments], object],
        *arguments: *Arguments,
        command_id: str | UUID | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
        max_attempts: int | None = None,
    ) -> AppendedEvents | None: ...

    @overload
    def decide(
        self,
        folds: "tuple[Fold[S], Fold[S2]]",
        decide: Callable[[S, S2, *Arguments], object],
        *arguments: *Arguments,
        command_id: str | UUID | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
        max_attempts: int | None = None,
    ) -> AppendedEvents | None: ...

    @overload
    def decide(
        self,
        folds: "tuple[Fold[S], Fold[S2], Fold[S3]]",
        decide: Callable[[S, S2, S3, *Arguments], object],
        *arguments: *Arguments,
        command_id: str | UUID | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
        max_attempts: int | None = None,
    ) -> AppendedEvents | None: ...

    @overload
    def decide(
        self,
        folds: "list[Fold[Any]]",
        decide: Callable[..., object],
        *arguments: object,
        command_id: str | UUID | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
        max_attempts: int | None = None,
    ) -> AppendedEvents | None: ...

    def decide(
        self,
        folds: "Fold[Any] | Sequence[Fold[Any]]",
        decide: Callable[..., object],
        *arguments: object,
        command_id: str | UUID | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
        max_attempts: int | None = None,
    ) -> AppendedEvents | None:
        """Append the events that ``decide(*states, *arguments)`` returns, unless one of the queries
        has changed meanwhile. Then it decides again, on the newer states.

        Choose it for a rule that spans several entities. For a rule within one stream,
        ``aggregates`` is faster, because it caches states. Returns None if there are no events.

        Args:
            folds: a result of ``Query.fold``, or a tuple of up to three, or a list of any number.
                All states are of one moment.
            decide: returns an event, a list of events or None, or yields events. For an event in a
                stream, it gives a pair ``(stream, event)``. If it raises, nothing is appended.
            arguments: each attempt gets the same objects, so ``decide`` must not consume or change
                them, or anything else. An iterator or a file is refused.
            command_id: if a decision with this id has appended to the store, append nothing, and
                return its result with ``is_duplicate``. The ids of the events are derived from it,
                and replace their own.
            caused_by, metadata: as in :meth:`append`.
            max_attempts: how often it decides while other writers are faster. With a number, you
                vouch that every call of ``decide`` gives right events. None: up to 50 times, but
                only if a further call on the earlier states gives the same events again.

        Raises:
            QueryConflict: other writers were faster in all attempts, or in one whose decision is
                not repeatable. Nothing was appended.
            OutcomeUnknown: the events may have been appended. Repeat the call only with the same
                ``command_id``.
        """
        from quorumlog.eventstore.aggregates.calls import finish
        from quorumlog.eventstore.decisions import Decision

        decision = Decision(
            self, folds, decide, arguments, command_id, caused_by, metadata, max_attempts
        )
        return finish(decision.run())

    def read(
        self,
        stream: "str | Query",
        start: int | datetime | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
        since: datetime | int | None = None,
        before: datetime | int | None = None,
    ) -> Iterator[Event]:
        """The events of a stream in the order of their versions. Empty if it does not exist. For a
        ``Query``, its events in the order of their positions, without deleted ones.

        Choose it to go through the history of one stream, or a part of it. Before an ``append``,
        prefer ``load``, which also returns the version to expect.

        It ends at the event that was the newest when it began.

        Args:
            start: the first version to return, or a time: events appended from then on. None: from
                the beginning. For a query, a number is a position.
            reverse: return the newest event first. Then ``start`` is the newest version to return,
                or events up to that time are returned.
            limit: return at most this number of events.
            since, before: only events whose ``event_time`` is in ``[since, before)``.

        Raises:
            OffsetOutOfRange: the next events were truncated or deleted during the read. A reverse
                read ends there instead. A query omits them, and raises this only for retention.
        """
        wanted = ReadFilter.of(since, before, None, None)
        if not isinstance(stream, str):
            items = self._items_of(stream)
            pages = self._query_pages(items, start, bool(reverse), read_limit(limit), wanted)
            return self._read(pages)
        key, limit = stream_key(stream), read_limit(limit)
        cursor = self._cursor(key, start, reverse, limit)
        return self._read(self._stream_pages(key, cursor, limit, wanted))

    @complete_read
    def _read(self, pages: Iterator[Sequence[Event]]) -> Iterator[Event]:
        for page in pages:
            yield from page

    def read_all(
        self,
        start: Start | None = None,
        *,
        reverse: bool = False,
        types: Iterable[str | type] | None = None,
        prefix: str = "",
        correlation_id: str | UUID | None = None,
        query: "Query | None" = None,
        allow_follower: bool = False,
        since: datetime | int | None = None,
        before: datetime | int | None = None,
    ) -> Iterator[Event]:
        """The events of all streams in the order of their positions, up to the present end.

        Choose it for a search or an export. For one stream use ``read``, and to wait for new events
        use ``subscribe``.

        Deleted and truncated events are returned until compaction removes them.

        It reads as you go, so the first events with ``reverse`` are a cheap page of the newest. For
        the next page, start at the last event's ``position - 1``, unless its position is 0.

        Args:
            start: the first position to return, or a time: events appended from then on. None: from
                the beginning.
            reverse: return the newest event first. Then ``start`` is the newest position to return,
                or events up to that time are returned.
            types: only events of these types: names, or registered classes.
            prefix: only events of streams whose names begin with this.
            correlation_id: only events with this correlation id.
            query: only events that match it. An event must pass all filters.
            allow_follower: on a cluster, read from a follower while one keeps up, to take load off
                the leader. The events are the same, but new ones can arrive later.
            since, before: only events whose ``event_time`` is in ``[since, before)``.
        """
        wanted = ReadFilter.of(since, before, None, None)
        items = filter_items(self._types, query)
        chosen = EventFilter(self._types, types, prefix, correlation_id, items=items)
        if reverse:
            return self._read_backward(self._last_window(start), chosen, allow_follower, wanted)
        reader = self._opener(allow_follower)("earliest" if start is None else start)
        chosen.prepare_read(reader, wanted)
        return self._read_to_end(reader, chosen)

    @complete_read
    def _read_to_end(self, reader: RecordReader, chosen: EventFilter) -> Iterator[Event]:
        end = reader.end_offset
        while reader.offset < end and (records := reader.read(wait=False)):
            events: Sequence[Event] | None = chosen.plain_events(records)
            if events is None:
                events = self._events_of(chosen.select(records))
            yield from events

    @complete_read
    def _read_backward(
        self, window: "Window", chosen: EventFilter, allow_follower: bool, wanted: ReadFilter | None
    ) -> Iterator[Event]:
        for page in self._pages_backward(window, chosen, allow_follower, wanted):
            yield from page

    def subscribe(
        self,
        start: Start = "earliest",
        *,
        stream: str | None = None,
        types: Iterable[str | type] | None = None,
        prefix: str = "",
        correlation_id: str | UUID | None = None,
        query: "Query | None" = None,
        allow_follower: bool = False,
    ) -> "Subscription":
        """Read events, then :class:`CaughtUp`, and then new events as they are appended.

        Choose it to follow the store from a position that your program keeps. For a read model in
        SQL, prefer ``quorumlog.projections``. The store of a client also has ``group_consumer`` and
        ``queue``, which keep the position for you.

        There is no gap and no duplicate. To continue in another process, store the ``position`` of
        the subscription, and pass it as ``start``.

        With ``allow_follower``, new events arrive once about 15 s late if the follower hangs.

        Args:
            stream: only events of this stream.

        Otherwise as :meth:`read_all`.
        """
        from quorumlog.eventstore.subscription import Subscription

        items = filter_items(self._types, query)
        chosen = EventFilter(self._types, types, prefix, correlation_id, stream, items=items)
        return Subscription(self._opener(allow_follower)(start), chosen, self._events_of)

    def wait_for(
        self,
        start: Start = "earliest",
        *,
        timeout_s: float | None = None,
        stream: str | None = None,
        types: Iterable[str | type] | None = None,
        prefix: str = "",
        correlation_id: str | UUID | None = None,
        query: "Query | None" = None,
    ) -> Event:
        """The first event that :meth:`subscribe` would return. Waits for it if necessary. Choose it
        for a single event, such as the reply to a command.

        Raises:
            TimedOut: there was none within ``timeout_s``.
            Closed: the store was closed.
        """
        with self.subscribe(
            start,
            stream=stream,
            types=types,
            prefix=prefix,
            correlation_id=correlation_id,
            query=query,
        ) as subscription:
            timeout_s = thread_timeout(timeout_s)
            timer = None if timeout_s is None else Timer(timeout_s, subscription.stop)
            if timer is not None:
                timer.daemon = True
                timer.start()
            try:
                for item in subscription:
                    if isinstance(item, Event):
                        return item
            finally:
                if timer is not None:
                    timer.cancel()
        if subscription.is_stopped:
            raise TimedOut(f"no such event was appended within {timeout_s} seconds")
        raise Closed("the event store was closed")

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def __init__(
        self,
        log: EventLog,
        types: EventTypes | None = None,
        subject_keys: SubjectKeys | None = None,
        open_at_follower: OpenReader | None = None,
    ) -> None:
        """Use :func:`quorumlog.open_event_store`. ``close`` also closes ``log`` and
        ``subject_keys``. A log with replicas passes ``open_at_follower``."""
        self._log = log
        self._reads = KeyReads(log._read_page)
        self._open_at_follower = open_at_follower
        self._types = checked_types(types)
        self._first_count = SHORT_PAGE_RECORDS
        self._stream_filter = StreamFilter(self._types)
        self._subjects = Subjects(subject_keys)
        self._cache = SnapshotCache()
        self._snapshots: SnapshotStore | None = None
        self._check_may_erase: PermissionCheck | None = None
        self._find_copies: CopyFinder | None = None
        self._append_times = AppendTimes()
        self._origin = object()
        """What a ``LoadedQuery`` has of this store, without keeping it alive."""
        self._has_subject_keys = subject_keys is not None

    def append(
        self,
        stream: str | None,
        *events: object,
        expected: Expected | EllipsisType = ...,
        unless: "Query | LoadedQuery | None" = None,
        after: int | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> AppendedEvents:
        """Append ``events`` to a stream: all of them or none. Returns when they are durable.

        This is the usual way to write. If the events depend on the state of the stream, ``execute``
        of ``aggregates`` loads, decides and retries for you. For several streams, use
        ``append_batch``. If they depend on a query, use ``decide``.

        If the store has all of these events already, by their ids, the result is that of the first
        call, whatever is expected.

        Args:
            stream: None for events that belong to no stream, and are found by their tags.
            events: instances of registered classes, or :class:`NewEvent`.
            expected: the version of the newest event in the stream, ``ABSENT`` if the stream must
                not exist, or ``PRESENT`` if it must. Omit it for no condition: None is refused.
            unless: append only if no event matches this query. With the result of ``load``: only if
                its query still has the same events. Deleted events do not match.
            after: with a ``Query``, only the events after this position count.
            caused_by: the event to which these are the reaction. They get its correlation id, and
                its id as their causation id.
            metadata: for all ``events``, in addition to their own.

        Raises:
            WrongExpectedVersion: the stream has another version. Nothing was appended.
            QueryConflict: ``unless`` is not met, or can no longer be checked. Nothing was appended.
            RecordIdReused: the store has another event with the id of a new one.
            UnknownEventType: the class of an event is not registered.
            InvalidArgument: an argument has a wrong type, or the events are too large: 1 MiB for
                one, 4 MiB for all.
            DiskFull, LogFenced, Closed: see :meth:`quorumlog.EmbeddedLog.append`.
        """
        if stream is not None:
            stream_key(stream)  # checked first, because an event in its place may not be hashable
        elif expected is not ...:
            raise InvalidArgument("events without a stream have no expected version: use `unless`")
        return self.append_batch(
            [(stream, event) for event in events],
            expected=None if stream is None or expected is ... else {stream: expected},
            unless=unless,
            after=after,
            caused_by=caused_by,
            metadata=metadata,
        )

    def append_batch(
        self,
        events: Iterable[tuple[str | None, object]],
        *,
        expected: Mapping[str, Expected] | None = None,
        unless: "Query | LoadedQuery | None" = None,
        after: int | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> AppendedEvents:
        """Append events to several streams: all of them or none. For one stream, prefer ``append``,
        which also takes several events.

        Args:
            events: pairs of a stream, or None, and an event. They are stored in this order.
            expected: the expected versions of any streams, also of those that get no event. All
                refer to the time before this append.

        Otherwise as :meth:`append`.
        """
        records = new_records(self._types, events, caused_by, metadata)
        condition = None
        if unless is not None or after is not None:
            from quorumlog.eventstore.queries import condition_of

            condition = condition_of(self._types, unless, after, self._origin)
        receipt = self._append(records, conditions(expected or {}), condition)
        return AppendedEvents(*receipt.appended)

    def _append(
        self,
        records: list[RecordData],
        expected: ExpectedVersions,
        unless: QueryCondition | None = None,
    ) -> Receipt:
        """Encrypt and append ``records``. The commands of aggregates also append through this."""
        began_ns = time_ns()
        if subjects_of(records):
            self._check_keys()
            records = self._subjects.encrypted(records)
        try:
            receipt = self._log._append_events(records, expected, unless)
        except ConditionFailed as error:
            raise conflict_of(error) from None
        self._append_times.add(began_ns, receipt)
        return receipt

    def _position_at(self, time: datetime, *, reverse: bool) -> int:
        """The position at which a read from ``time`` begins, or before which a reverse one does."""
        position = self._log.offset_for_time(time_bound(time, reverse=reverse))
        return min([position, *self._append_times.positions_after(time)])

    @overload
    def load(self, stream: str) -> LoadedStream: ...

    @overload
    def load(self, stream: "Query") -> "LoadedQuery": ...

    def load(self, stream: "str | Query") -> "LoadedStream | LoadedQuery":
        """All events of a stream, and the version that an append which depends on them expects. For
        a ``Query``, its events in a result that the append takes as ``unless``.

        Choose it to decide on the next ``append``. For a part of a stream, or one too long for
        memory, use ``read``. For a state with snapshots, use ``aggregates``.

        The result is of one moment, also during a ``truncate`` or ``delete``.
        """
        if not isinstance(stream, str):
            return self._load_query(stream)
        encoded = self._reads.all_records(stream_key(stream))
        events: Sequence[Event] | None = self._stream_filter.lazy_events(encoded)
        if events is None:
            events = self._events_of(self._stream_filter.select(EncodedRecords(encoded)))
        newest = decoded(*encoded[-1]) if len(events) < len(encoded) else None
        return LoadedStream(stream, events, _newest=newest)

    def _load_query(self, query: "Query") -> "LoadedQuery":
        from quorumlog.eventstore.queries import LoadedQuery
        from quorumlog.log.key_index.query_paging import QueryLoad

        load = QueryLoad(self._items_of(query))
        while load.next is not None:
            load.take(self._log._read_query(load.next))
        events = self._events_of(self._stream_filter.select(load.records))
        return LoadedQuery(query, events, load.end_offset - 1, _origin=self._origin)

    def version(self, stream: str) -> int | KeyState:
        """The version of a stream's newest event, or ``ABSENT`` if the stream does not exist.

        It is ``load(stream).version`` at the cost of one event. Choose it to check whether a stream
        exists or has changed. If an append depends on the events, use ``load``.
        """
        newest = self._reads.newest(stream_key(stream))
        return ABSENT if newest is None or newest.value is None else newest.version

    def find(self, event_id: UUID | str) -> Event | None:
        """The event with this id, from any stream. None if there is none, or if it is deleted.

        Choose it to follow a ``causation_id``, or to see whether an append has taken effect. After
        ``OutcomeUnknown``, None does not prove that it never will: retry the append instead.
        """
        page = self._log._read_id(record_id_of(event_id))
        events = self._events_of(self._stream_filter.select(EncodedRecords(page.records)))
        return events[0] if events else None

    def aggregates(
        self,
        cls: type[S],
        fold: Callable[[S, Event], S | None],
        *,
        version: int | None = None,
        snapshot_every: int | None = None,
        max_attempts: int | None = None,
        allow_truncated: bool = False,
    ) -> "Aggregates[S]":
        """Return an object that loads streams as instances of ``cls``, and runs commands on them.

        Prefer it to ``load`` and ``append`` when new events depend on the state of their stream: it
        folds the events, and decides again after a conflict.

        The store caches recent states in memory. With ``snapshot_every`` and ``version``, it also
        stores snapshots for other processes, under the names of ``cls`` and ``fold``. A snapshot
        can hold your own classes, built-in values and collections, enums, times, ``UUID`` and
        ``Decimal``, up to 1 MiB.

        Args:
            cls: ``cls()`` is the state before the first event.
            fold: gets the state and an event. It changes the state, or returns a new one.
            version: of the stored snapshots. Increase it whenever the same events give another
                state, also through a change of a library or a setting.
            snapshot_every: store a snapshot after this number of events. It needs ``version``.
                None: stored snapshots are neither written nor read.
            max_attempts: how often a command is tried while other writers are faster. With a
                number, you vouch that every call of a decision gives right events. None: up to 50
                times, but only if a further call on the earlier state gives the same events again.
            allow_truncated: fold the remaining events of a stream whose first ones were removed, by
                ``truncate`` or retention. Otherwise its loads and commands raise ``ConfigError``.

        Raises:
            InvalidArgument: ``snapshot_every`` comes without ``version``.
            ConfigError: this store has snapshots of another fold with the same name and version.
        """
        from quorumlog.eventstore.aggregates.api import Aggregates
        from quorumlog.eventstore.aggregates.engine import Engine

        engine = Engine(self, cls, fold, version, snapshot_every, max_attempts, allow_truncated)
        return Aggregates(engine, self._calls)

    @cached_property
    def _calls(self) -> "ThreadCalls":
        from quorumlog.eventstore.aggregates.calls import ThreadCalls

        return ThreadCalls()

    @complete_read
    def list_streams(self, prefix: str = "") -> Iterator[str]:
        """The names of the streams that begin with ``prefix``, sorted by code points."""
        for key in self._log.list_keys(stream_prefix(prefix)):
            if key:  # not that of the events without a stream
                yield key.decode()

    def truncate(self, stream: str, before_version: int) -> None:
        """Delete the events of a stream before ``before_version``.

        The newest event always remains: to remove all, :meth:`delete` the stream. Subscriptions may
        still return the deleted events until compaction removes them.
        """
        self._log.truncate_key(stream_key(stream), before_version)
        self._drop_copies(stream)

    def delete(self, stream: str, *, expected: Expected | EllipsisType = ...) -> bool:
        """Delete a stream, and return whether it existed.

        Subscriptions get an event of type ``STREAM_DELETED``. If the stream is written again, its
        versions continue. Nothing is stored for a stream that does not exist.

        Raises:
            WrongExpectedVersion: see :meth:`append`.
        """
        record, key = deletion_record(stream), stream_key(stream)
        wanted = PRESENT if expected is ... else checked_version(expected)
        # A missing stream needs no record. A condition that is never met finds out if it is one.
        condition = MAX_VERSION if wanted is ABSENT else wanted
        try:
            self._log._append_events([record], {key: condition})
        except ConditionFailed as error:
            actual = error.failed[0].actual
            if expected is not ... and (wanted is not ABSENT or actual is not None):
                failed = FailedVersion(stream, shown_expectation(wanted), actual)
                raise WrongExpectedVersion([failed]) from None
            # The stream does not exist. An interrupted deletion may have left its snapshots.
            self._drop_copies(stream)
            return False
        self._drop_copies(stream)
        return True

    def scavenge(self) -> None:
        """Remove the deleted and truncated events from the disk now, and return when they are gone.

        It may read the whole store, so call it once after many deletions. ``STREAM_DELETED`` events
        stay. In a topic, this needs cleanup ``scavenge``, and raises as ``scavenge_topic`` of the
        client does. Use that for a timeout: a replica with a full disk cannot finish.
        """
        self._log._scavenge()

    def forget(self, subject: str | UUID | int) -> bool:
        """Delete the key of a subject, and return whether there was one.

        From now on, the data of all events with this subject is lost, also in backups. The events
        remain, with their types, times and metadata: see :attr:`Event.is_erased`.

        Pass the value of the subject field, such as a ``UUID``.

        Raises:
            InvalidArgument: ``subject`` has a type that no subject field declares, and no key.
            KeyMissing: the subject keys are not those of this store.
            PermissionDenied: a rule denies this client `delete` on the topic.
        """
        if self._check_may_erase is not None:
            self._check_may_erase()
        self._check_keys()
        had_key = False
        for name in names_of(subject):
            self._cache.forget(name)
            if self._subjects.forget(name):
                had_key = True
        if not had_key and not self._types._is_subject_class(type(subject)):
            check_is_name(subject)
        return had_key

    def forget_lost_keys(self) -> int:
        """Let all events whose keys the key file does not know count as erased.

        Call this only if these keys are lost for good. It reads all events with a subject, and
        returns the number of lost keys.
        """
        count = 0
        window = self._last_window(None)
        while window.start < window.end:
            used = set(self._used_keys(window))
            count += self._subjects.forget_lost(used)
        return count

    def close(self) -> None:
        """Close the store. Its subscriptions end."""
        try:
            self._log.close()
        finally:
            if self._has_subject_keys:
                self._subjects.close()

    def _drop_copies(self, stream: str) -> None:
        """Delete the snapshots of ``stream``, and warn of other copies of its deleted events.

        Correct states do not depend on this: a snapshot is checked against its stream before use.
        """
        self._cache.drop(stream_key(stream))
        if self._snapshots is not None:
            with self._cache.dropping():
                self._snapshots.drop(stream_key(stream))
        if self._find_copies is not None:
            from quorumlog._base.program_warnings import warn_of_loss

            with self._cache.dropping("dead_letters_not_searched"):
                for message in self._find_copies(stream_key(stream)):
                    warn_of_loss(message, may_raise=False)

    def _opener(self, allow_follower: bool) -> OpenReader:
        if allow_follower and self._open_at_follower is not None:
            return self._open_at_follower
        return self._log._open_reader

    def _items_of(self, query: object) -> Items:
        from quorumlog.eventstore.queries import items_to_read

        return items_to_read(self._types, query)

    def _first_read(self, items: Items, start: int | datetime | None, reverse: bool) -> QueryRead:
        """Plan a read of a query."""
        start = argument(start)
        if start is None:
            return QueryRead(items, reverse=reverse)
        if isinstance(start, datetime):
            bound = self._position_at(start, reverse=reverse)
        else:
            # In reverse, -1 follows the position 0.
            bound = min(number("start", start, lowest=-reverse) + reverse, NO_END)
        return QueryRead(items, stop=bound, reverse=True) if reverse else QueryRead(items, bound)

    def _query_pages(
        self,
        items: Items,
        start: int | datetime | None,
        reverse: bool,
        limit: int | None,
        wanted: ReadFilter | None,
    ) -> Iterator[Sequence[Event]]:
        read = self._first_read(items, start, reverse)
        may_skip = start is None  # the events that retention has removed before the first page
        is_wanted = is_event_within(wanted, self._types)
        left, count = MAX_VERSION if limit is None else limit, FIRST_PAGE_RECORDS
        while left:
            count = min(count, left) if wanted is None else count
            page = self._log._read_query(read._replace(max_records=count))
            if read.start < page.start_offset and not (may_skip or read.reverse):
                raise overtaken_query(read.start, page.start_offset, page.end_offset)
            records = filter(is_wanted, starmap(decoded, page.records))
            while some := list(islice(records, min(left, PAGE_EVENTS))):
                left -= len(some)
                yield self._events_of(some)
            if not page.has_more:
                return
            read = read._replace(stop=min(read.stop, page.end_offset)).after(page)
            may_skip, count = False, MAX_PAGE_RECORDS

    def _cursor(
        self, key: bytes, start: int | datetime | None, reverse: bool, limit: int | None
    ) -> KeyCursor | None:
        """Plan a read of a stream. None: it has no events."""
        start = argument(start)
        if isinstance(start, datetime):
            offset = self._position_at(start, reverse=reverse)
            start = self._reads.version_at(key, offset)
            if reverse:
                start -= 1  # the last event before that offset
            if start < 0:
                return None
        version = None if start is None else whole("start_version", start)
        # One more, because the oldest record may be the deletion of an earlier stream.
        count = self._first_count if limit is None else min(limit + 1, MAX_PAGE_RECORDS)
        return KeyCursor(key, version, reverse=reverse, first_count=count)

    def _stream_pages(
        self, key: bytes, cursor: KeyCursor | None, limit: int | None, wanted: ReadFilter | None
    ) -> Iterator[Sequence[Event]]:
        is_wanted = is_event_within(wanted, self._types)
        left = MAX_VERSION if limit is None else limit
        while left and cursor is not None and cursor.next is not None:
            try:
                encoded = self._reads.next_records(cursor)
            except Overtaken as overtaken:
                oldest, newest = self._reads.first(key), self._reads.newest(key)
                raise overtaken_read(key, overtaken.last_offset, oldest, newest) from None
            records = filter(is_wanted, starmap(decoded, encoded))
            while page := list(islice(records, min(left, PAGE_EVENTS))):
                left -= len(page)
                yield self._events_of(page)
            if wanted is None:
                cursor.limit_page(max(left, PAGE_EVENTS))

    def _last_window(self, start: Start | None) -> "Window":
        """Return the window with which a backward read from ``start`` begins."""
        from quorumlog.eventstore.backward import Window, end_after

        start = argument(start)
        whole = self._log._open_reader("earliest")
        if isinstance(start, datetime):
            end = self._position_at(start, reverse=True)
            return Window(whole.offset, min(end, whole.end_offset), whole.losses)
        return Window(whole.offset, end_after(start, whole.offset, whole.end_offset), whole.losses)

    def _pages_backward(
        self, window: "Window", chosen: EventFilter, allow_follower: bool, wanted: ReadFilter | None
    ) -> Iterator[Sequence[Event]]:
        """Yield the events of ``window`` and of all earlier positions, the newest first."""
        while window.start < window.end:
            end = window.end
            for records in self._read_window(window, chosen, allow_follower, wanted):
                events: Sequence[Event] | None = chosen.plain_events(records)
                if events is None:
                    within = [record for record in chosen.select(records) if record.offset < end]
                    events = self._events_of(within)
                yield [event for event in reversed(events) if event.position < end]

    def _read_window(
        self, window: "Window", chosen: EventFilter, allow_follower: bool, wanted: ReadFilter | None
    ) -> list[Sequence[VersionedRecord]]:
        """Return the result of ``window.advance``, or no pages if the window has changed."""
        try:
            reader = self._opener(allow_follower)(window.start)
            reader._end_at(window.end)
            chosen.prepare_read(reader, wanted)
            while reader.offset < window.end and not window.is_full:
                records = reader.read(wait=False)
                if not records:
                    break
                window.add(records)
        except OffsetOutOfRange:
            # If retention has deleted the oldest events, the read ends with those that remain.
            first = (self._log._open_reader("earliest")).offset
            if first <= window.start:
                raise
            window.first = first
            window.clear()
            return []
        return window.advance(reader.offset)

    def _events_of(self, records: Sequence[VersionedRecord]) -> Sequence[Event]:
        """Return the events of ``records``, decrypted if they have a subject."""
        if subjects_of(records):
            records, needs_check = self._subjects.decrypted(records)
            if needs_check:
                self._check_keys()
        return events_of(self._types, records)

    def _check_keys(self) -> None:
        """Raise KeyMissing if the subject keys are not those of this store.

        With the wrong key file, new events would get keys that the right file lacks. The check
        searches the log from its end for encrypted events, and compares their keys with the file.
        """
        subjects = self._subjects
        if subjects.is_checked:
            return
        with subjects.checking():
            window = self._last_window(None)
            while window.start < window.end and not subjects.is_checked:
                subjects.check(self._used_keys(window))

    def _used_keys(self, window: "Window") -> list[UsedKey]:
        """Advance ``window``, and return the subject keys that its events name, oldest first."""
        pages = self._read_window(window, SubjectFilter(self._types), False, None)
        return used_keys(chain.from_iterable(reversed(pages)))

    def _newest_position(self, first: int) -> int:
        """Return the position of the newest event, or ``first`` if none follows that."""
        window, chosen = self._last_window(None), EventFilter(self._types, None, "")
        window.first = max(window.first, first)
        while window.start < window.end:
            for records in self._read_window(window, chosen, False, None):
                if events := chosen.select(records):
                    return events[-1].offset
        return first

    def __enter__(self) -> "EventStore":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()
