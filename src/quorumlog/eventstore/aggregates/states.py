"""Finds the state of a stream, for the commands and loads of ``engine.py``.

The *state* is what the program's *fold* function makes of all events of the stream. A *snapshot* is
the state after some record. ``States.current`` takes the first of these ways that works:

1. Continue the snapshot in memory with the later events.
2. Continue the stored snapshot, which is in a file or a topic, if the program has asked for these.
3. Fold all events.

The result is kept in memory, and is stored after every ``snapshot_every`` records, if that is set.
``States.past`` always folds the events, and keeps nothing.

A snapshot is valid only if the stream still begins with its first record, still has its last
record, and if the same subject keys exist. Each use checks this. So deletions, restores and
erasures need not find the snapshots, and the result is always that of folding all events.
A stream that has lost its first events has no state, unless the program allows that.

The stream had these events at one moment: that of the read which names its end. So the first record
is checked after that read. If a deletion overtakes a later read, the search begins again.

An event with a subject is encrypted with the *subject key*, and is *erased* once that key is
deleted, or *forgotten*. The fold then gets an erased event.

Each call that can wait goes through ``self._calls`` (``calls.py``), so that these coroutines also
serve the blocking store.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cached_property
from hashlib import sha256
from inspect import signature
from itertools import starmap
from typing import Any, Final, Generic, Protocol, TypeVar

from quorumlog._base.runtime import callables, checks
from quorumlog._base.scalars import argument
from quorumlog.errors import ConfigError, InvalidArgument, NotFound
from quorumlog.eventstore.aggregates.cache import SnapshotCache
from quorumlog.eventstore.aggregates.calls import TaskCalls, ThreadCalls
from quorumlog.eventstore.aggregates.snapshots import (
    Anchor,
    FrozenState,
    Snapshot,
    SnapshotCodec,
    secrets_of,
)
from quorumlog.eventstore.commands import folded, name_of
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.ports import AsyncSnapshotStore, SnapshotStore
from quorumlog.eventstore.subjects import Subjects, UsedKey, used_keys
from quorumlog.eventstore.translation import events_of, is_event, stored_records
from quorumlog.log.key_index.key_reads import AsyncKeyReads, KeyReads
from quorumlog.log.key_index.paging import KeyCursor, Overtaken
from quorumlog.log.key_index.reading import decoded
from quorumlog.types import (
    MAX_VERSION,
    ExpectedVersions,
    Receipt,
    RecordData,
    VersionedRecord,
)

S = TypeVar("S")

_FOLD: Final = "the fold of an aggregate"

_MAX_TAIL_RECORDS: Final = 100
"""The most records that are read before a stored snapshot is looked for."""

_KEYS_PER_RECORD: Final = 8
"""A stored snapshot lists all subject keys of its stream. With many, it is stored less often, so
that each record pays for at most this number."""


class Store(Protocol):
    """What aggregates use of ``EventStore`` and ``AsyncEventStore``."""

    _types: EventTypes
    _subjects: Subjects
    _cache: SnapshotCache

    @property
    def _reads(self) -> KeyReads | AsyncKeyReads: ...
    @property
    def _calls(self) -> ThreadCalls | TaskCalls: ...
    @property
    def _snapshots(self) -> SnapshotStore | AsyncSnapshotStore | None: ...

    def _append(
        self, records: list[RecordData], expected: ExpectedVersions
    ) -> Receipt | Coroutine[Any, Any, Receipt]: ...

    def _position_at(self, time: datetime, *, reverse: bool) -> int | Coroutine[Any, Any, int]: ...

    def _events_of(
        self, records: Sequence[VersionedRecord]
    ) -> Sequence[Event] | Coroutine[Any, Any, Sequence[Event]]: ...


class States(Generic[S]):
    """The finder of states for one class and fold, for all streams of a store.

    In its methods, ``key`` is the name of a stream as the key of records. A snapshot of None means
    that the stream has no events.
    """

    def __init__(
        self,
        store: Store,
        cls: type[S],
        fold: Callable[[S, Event], S | None],
        version: int | None,
        snapshot_every: int | None,
        allow_truncated: bool,
    ) -> None:
        _check_class(cls)
        callables.check_plain(_FOLD, fold)
        self._store = store
        self._calls = store._calls
        self._reads = store._reads
        self._cache = store._cache
        self._cls = cls
        self._fold = fold
        self._allows_truncated = checks.flag("allow_truncated", allow_truncated)
        self._version = checks.number("version", 1 if version is None else version)
        self._kind = cls, fold, self._version
        """Aggregates with an equal value share their snapshots in memory."""
        self._stored = None if snapshot_every is None else store._snapshots
        self._snapshot_every = checks.number(
            "snapshot_every", 1 if snapshot_every is None else snapshot_every
        )
        self._name = sha256(f"{name_of(cls)} {name_of(fold)}".encode()).hexdigest()[:16]
        """The name of the stored snapshots. It stays when the code changes, so that a new snapshot
        replaces the outdated one."""
        if snapshot_every is not None and version is None:
            raise InvalidArgument(
                "snapshot_every needs a version, because a stored snapshot outlives the code that "
                f"made it: write `snapshot_every={self._snapshot_every}, version=1`, and increase "
                "the version whenever the same events would give another state. Or omit "
                "snapshot_every, so that states are cached only in memory"
            )
        if self._stored is not None and not self._cache.claim(self._name, self._version, cls, fold):
            raise ConfigError(
                f"this store already has another fold named {name_of(fold)} for {name_of(cls)} "
                f"with version {self._version}, and the two would read each other's snapshots: "
                "define each fold once, with `def` and a name of its own, or omit snapshot_every"
            )

    async def current(self, key: bytes) -> Snapshot | None:
        """The state after all events of a stream."""
        cached = self._cache.get((key, self._kind))
        current = None if cached is None else await self._continued(key, cached)
        return await self._keep(key, current or await self._loaded(key))

    async def past(self, key: bytes, as_of: int | datetime) -> Snapshot | None:
        """The state after the events up to a version or a time. Errors as ``Aggregates.load``."""
        until = await self._version_as_of(key, argument(as_of))
        past = await self._replayed(key, until)
        if past is not None and past.last.version == until:
            return past
        first = await self._first_version(key) or 0
        if first <= max(until, 0):
            return past
        newest = await self._calls.result(self._reads.newest(key))
        if newest is None or newest.value is None:
            return None
        raise NotFound(
            f"stream {key.decode()!r} has no state as of {as_of}: its events before version "
            f"{first} were truncated or deleted"
        )

    async def after_append(
        self, key: bytes, base: Snapshot | None, receipt: Receipt
    ) -> Snapshot | None:
        """``base`` with the events that were just appended to it. Reads nothing."""
        position, versions, _ = receipt.appended
        records = stored_records(receipt.records, position, versions[0], receipt.timestamp_ms)
        return await self._keep(key, await self._advanced(base, records))

    def copy_of(self, snapshot: Snapshot | None) -> S:
        """The state as an object that the caller may change."""
        # A new instance is copied too: it may share a default value with its class.
        state: S = (snapshot.state if snapshot else FrozenState(self._cls())).copy()
        return state

    def folded(self, state: S, events: Sequence[Event]) -> S:
        """The state after ``events``. It may be ``state`` itself, changed."""
        return folded(state, events, self._fold, self._cls, _FOLD)

    # -- reading -------------------------------------------------------------------------------

    async def _version_as_of(self, key: bytes, as_of: object) -> int:
        """The newest version that ``as_of`` includes. -1 for a time before the first event."""
        if isinstance(as_of, datetime):
            offset = await self._calls.result(self._store._position_at(as_of, reverse=True))
            later: int = await self._calls.result(self._reads.version_at(key, offset))
            return later - 1
        if type(as_of) is not int or as_of < 0:
            raise InvalidArgument(f"as_of must be a version from 0 or a datetime, not {as_of!r}")
        return as_of

    async def page(self, cursor: KeyCursor, until: int = MAX_VERSION) -> list[VersionedRecord]:
        """The next records of ``cursor``, up to the version ``until``. Raises Overtaken."""
        if cursor.next is None:
            return []
        page = [*starmap(decoded, await self._calls.result(self._reads.next_records(cursor)))]
        if page and page[-1].version > until:
            return [record for record in page if record.version <= until]
        return page

    async def _loaded(self, key: bytes) -> Snapshot | None:
        """The state, without a snapshot in memory.

        The newest records are read first. They are all of a stream that is too short for a stored
        snapshot. Of a longer one, they are usually all that follow the snapshot.
        """
        if self._stored is not None:
            count = min(self._snapshot_every, _MAX_TAIL_RECORDS)
            tail = await self._calls.result(self._reads.tail(key, count))
            if tail.is_whole and len(tail.records) < count:
                self._check_start(key, tail.records)
                return await self._advanced(None, tail.records)
            stored = await self._read_stored(key)
            if stored and (current := await self._continued(key, stored, tail.records)):
                return current
        return await self._replayed(key, MAX_VERSION)

    async def _replayed(self, key: bytes, until: int) -> Snapshot | None:
        """The state after the events up to the version ``until``, without any snapshot."""
        while True:
            cursor = KeyCursor(key)
            try:
                page = await self.page(cursor, until)
                self._check_start(key, page)
                return await self._advanced(None, page, cursor, until)
            except Overtaken:
                continue

    def _check_start(self, key: bytes, records: Sequence[VersionedRecord]) -> None:
        """Raise ConfigError if the oldest ``records`` of a stream would give a wrong state."""
        if records and not self._may_begin_with(records[0]):
            raise ConfigError(
                f"stream {key.decode()!r} no longer has its events before version "
                f"{records[0].version}, so its state could be wrong. If the remaining events give "
                "the right state, as when the first one carries a balance over, write "
                "`store.aggregates(cls, fold, allow_truncated=True)`"
            )

    def _may_begin_with(self, oldest: VersionedRecord) -> bool:
        # After its deletion, a stream begins anew, although its versions continue.
        return self._allows_truncated or oldest.version == 0 or oldest.value is None

    async def _continued(
        self, key: bytes, base: Snapshot, tail: Sequence[VersionedRecord] = ()
    ) -> Snapshot | None:
        """``base`` with the events after it. None: it is not valid.

        Args:
            tail: the newest records of the stream, if they were just read.
        """
        if base.keys:
            checked = await self._calls.blocking(self._with_checked_keys, base)
            if checked is None:
                return None
            base = checked
        # The page begins with the last record of the snapshot, to check that it is the same one.
        if tail and tail[0].version <= base.last.version <= tail[-1].version:
            page = [record for record in tail if record.version >= base.last.version]
            rest = None
        else:
            rest = KeyCursor(key, base.last.version)
            page = await self.page(rest)
        if not page or Anchor.of(page[0]) != base.last:
            return None
        oldest = await self._calls.result(self._reads.first(key))
        if _start_of(oldest) != base.first or not (oldest and self._may_begin_with(oldest)):
            return None
        try:
            return await self._advanced(base, page[1:], rest)
        except Overtaken:
            return None

    async def _first_version(self, key: bytes) -> int | None:
        """The version at which the events of a stream begin. None: it has no records."""
        return _start_of(await self._calls.result(self._reads.first(key)))

    def _with_checked_keys(self, snapshot: Snapshot) -> Snapshot | None:
        """Return None if a subject key was forgotten or restored since the fold. Blocks."""
        subjects = self._store._subjects
        # Asked first, so that a deletion during the check causes another one.
        count = subjects.forgotten_count()
        if count is not None and count == snapshot.forgotten_count:
            return snapshot
        if secrets_of(subjects, snapshot.keys) is None:
            return None
        return snapshot._replace(forgotten_count=count)

    async def _advanced(
        self,
        base: Snapshot | None,
        page: list[VersionedRecord],
        rest: KeyCursor | None = None,
        until: int = MAX_VERSION,
    ) -> Snapshot | None:
        """Fold further records into ``base``. Returns None if the last one deletes the stream.

        Args:
            page: the next records.
            rest: has the records after ``page``, if there are any. It may raise Overtaken.
            until: the last version to take from ``rest``.
        """
        if not page:
            return base
        state = self.copy_of(base)
        last = page[0]
        if base is None:
            first = last.version
            keys: Mapping[UsedKey, bool] = {}
            unsaved = 0
        else:
            first = base.first
            keys = base.keys
            unsaved = base.unsaved
        new_keys: dict[UsedKey, bool] = {}
        count = None if base is None else base.forgotten_count
        while page:
            chosen: list[VersionedRecord] = []
            for last in page:
                if last.value is None:
                    first = last.version + 1  # only the oldest record can be a deletion
                elif is_event(last, self._store._types):
                    chosen.append(last)
            if used := used_keys(chosen):
                if not keys and not new_keys:
                    count = await self._calls.blocking(self._store._subjects.forgotten_count)
                events = await self._calls.result(self._store._events_of(chosen))
                encrypted = (event for event in events if event.subject is not None)
                for used_key, event in zip(used, encrypted, strict=True):
                    if used_key not in keys:
                        new_keys.setdefault(used_key, not event.is_erased)
            else:
                events = events_of(self._store._types, chosen)
            state = self.folded(state, events)
            unsaved += len(page)
            page = [] if rest is None or last.version == until else await self.page(rest, until)
        if last.value is None:
            return None
        if new_keys:
            keys = {**keys, **new_keys}
        return Snapshot(FrozenState(state), first, Anchor.of(last), keys, unsaved, count)

    # -- stored snapshots ----------------------------------------------------------------------

    @cached_property
    def _codec(self) -> SnapshotCodec:
        """The codec of stored snapshots. It is made late, when the program has defined all classes
        and registered all types."""
        store = self._store
        return SnapshotCodec(self._cls, self._fold, self._version, store._types, store._subjects)

    async def _read_stored(self, key: bytes) -> Snapshot | None:
        # Stored snapshots only save time. So `tolerating` does not let their errors fail a load,
        # and after a timeout they are *paused* for a while.
        if self._stored is not None and not self._cache.is_paused:
            with self._cache.tolerating("snapshot_not_read"):
                if data := await self._calls.result(self._stored.get(key, self._name)):
                    return await self._calls.blocking(self._codec.decode, data)
        return None

    async def _keep(self, key: bytes, snapshot: Snapshot | None) -> Snapshot | None:
        """Keep ``snapshot`` in memory, store it if that is due, and return it."""
        stored = self._stored
        cache = self._cache
        if (
            snapshot is None
            or snapshot.unsaved < max(self._snapshot_every, len(snapshot.keys) // _KEYS_PER_RECORD)
            or stored is None
            or cache.is_paused
        ):
            cache.put((key, self._kind), snapshot)
            return snapshot
        # The count begins again also if storing fails. Otherwise every command would try it.
        snapshot = snapshot._replace(unsaved=0)
        cache.put((key, self._kind), snapshot)
        with cache.tolerating("snapshot_not_stored"):
            data = await self._calls.blocking(self._codec.encode, snapshot)
            if data:
                await self._calls.result(stored.put(key, self._name, data))
                # A deletion since the read has not found this copy of its events.
                if await self._first_version(key) != snapshot.first:
                    await self._calls.result(stored.drop(key))
        return snapshot


def _start_of(oldest: VersionedRecord | None) -> int | None:
    # If the oldest record is the deletion of the stream, its events begin one version later.
    return None if oldest is None else oldest.version + (oldest.value is None)


def _check_class(cls: object) -> None:
    """Raise an error unless ``cls()`` can make the state of an empty stream."""
    if not isinstance(cls, type):
        raise InvalidArgument(f"cls must be the class of the state, not a {type(cls).__name__}")
    try:
        with suppress(ValueError):  # classes in C may have no signature
            signature(cls).bind()
    except TypeError as error:
        raise ConfigError(
            f"{cls.__name__}() must return the state before the first event ({error}): give "
            "each field a default"
        ) from None
