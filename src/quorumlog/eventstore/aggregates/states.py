"""Finds the states of streams: from snapshots, and by folding events."""

from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from inspect import signature
from typing import Any, Final, Generic, Protocol, TypeVar

from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.eventstore.aggregates.cache import SnapshotCache
from quorumlog.eventstore.aggregates.calls import TaskCalls, ThreadCalls
from quorumlog.eventstore.aggregates.snapshots import (
    Anchor,
    FrozenState,
    Snapshot,
    SnapshotCodec,
    secrets_of,
)
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import Event
from quorumlog.eventstore.ports import AsyncEventLog, AsyncSnapshotStore, EventLog, SnapshotStore
from quorumlog.eventstore.subjects import Subjects, used_keys
from quorumlog.eventstore.translation import events_of, is_event, stored_records
from quorumlog.runtime import callables, checks
from quorumlog.types import ExpectedVersions, KeySpan, Receipt, RecordData, VersionedRecord

S = TypeVar("S")

_FOLD: Final = "the fold of an aggregate"

_MAX_TAIL_RECORDS: Final = 100
"""The most records that are read before a stored snapshot is looked for."""


class Store(Protocol):
    """What aggregates use of ``EventStore`` and ``AsyncEventStore``."""

    _types: EventTypes
    _subjects: Subjects
    _cache: SnapshotCache

    @property
    def _log(self) -> EventLog | AsyncEventLog: ...
    @property
    def _calls(self) -> ThreadCalls | TaskCalls: ...
    @property
    def _snapshots(self) -> SnapshotStore | AsyncSnapshotStore | None: ...

    def _append(
        self, records: list[RecordData], expected: ExpectedVersions
    ) -> Receipt | Coroutine[Any, Any, Receipt]: ...

    def _events_of(
        self, records: Sequence[VersionedRecord]
    ) -> Sequence[Event] | Coroutine[Any, Any, Sequence[Event]]: ...


class States(Generic[S]):
    """The states of all streams for one class and fold. None is the state of an empty stream.

    A snapshot is valid only if the stream still has its first and its last record, and if the same
    subject keys exist. So the result is always that of folding all events.
    """

    def __init__(
        self,
        store: Store,
        cls: type[S],
        fold: Callable[[S, Event], S | None],
        version: int,
        snapshot_every: int | None,
    ) -> None:
        from quorumlog.eventstore.aggregates.fingerprint import name_of

        _check_class(cls)
        callables.check_plain(_FOLD, fold)
        self._store = store
        self._calls = store._calls
        self._cache = store._cache
        self._cls = cls
        self._fold = fold
        self._kind = cls, fold, checks.number("version", version)
        self._stored = None if snapshot_every is None else store._snapshots
        self._every = checks.number(
            "snapshot_every", 1 if snapshot_every is None else snapshot_every
        )
        self._name = sha256(f"{name_of(cls)} {name_of(fold)}".encode()).hexdigest()[:16]

    def cached(self, key: bytes) -> Snapshot | None:
        """The snapshot in memory, if there is one. It may be outdated."""
        return self._cache.get((key, self._kind))

    async def presumed_span(self, key: bytes, cached: Snapshot) -> KeySpan | None:
        """The condition under which ``cached`` is the present state. None: it is probably not."""
        if cached.span is not self._cache.span_of(key):
            return None
        if cached.keys and not await self._has_same_keys(cached):
            return None
        return cached.span

    async def current(self, key: bytes) -> Snapshot | None:
        """The state after all events of a stream. If the one in memory is still that, the result
        has the same ``state`` object."""
        cached = self.cached(key)
        current = None if cached is None else await self._continued(key, cached)
        return await self._keep(key, current or await self._loaded(key))

    async def after_append(
        self, key: bytes, base: Snapshot | None, receipt: Receipt, *, is_only_writer: bool
    ) -> Snapshot | None:
        """``base`` with the events that were just appended to it. Reads nothing.

        Args:
            is_only_writer: let the next command presume that nothing else has changed the stream.
        """
        position, versions, _ = receipt.appended
        records = stored_records(receipt.records, position, versions[0], receipt.timestamp_ms)
        incarnation = receipt.incarnation if is_only_writer else 0
        return await self._keep(key, await self._advanced(base, records, None, incarnation))

    def copy_of(self, snapshot: Snapshot | None) -> S:
        """The state as an object that the caller may change."""
        # A new instance is copied too: it may share a default value with its class.
        state: S = (snapshot.state if snapshot else FrozenState(self._cls())).copy()
        return state

    def folded(self, state: S, events: Sequence[Event]) -> S:
        """The state after ``events``. It may be ``state`` itself, changed."""
        for event in events:
            try:
                result = self._fold(state, event)
            except Exception as error:
                error.add_note(f"while folding {event!r}{', which is erased' * event.is_erased}")
                raise
            if result is None:
                continue
            if isinstance(result, self._cls):
                state = result
            elif callables.ran(_FOLD, result) is not None:
                raise ConfigError(
                    f"{_FOLD} must return a {self._cls.__name__}, or change the state and return "
                    f"None, not a {type(result).__name__}"
                )
        return state

    # -- reading -------------------------------------------------------------------------------

    async def _loaded(self, key: bytes) -> Snapshot | None:
        """The state, without a snapshot in memory.

        The newest records are read first. They are all of a stream that is too short for a stored
        snapshot. Of a longer one, they are usually all that follow the snapshot.
        """
        log = self._store._log
        if self._stored is not None:
            count = min(self._every, _MAX_TAIL_RECORDS)
            tail = await self._calls.result(log._tail(key, count))
            if tail.is_whole and len(tail.records) < count:
                return await self._advanced(None, tail.records)
            stored = await self._read_stored(key)
            if stored and (current := await self._continued(key, stored, tail.records)):
                return current
        records = log.read_key(key)
        return await self._advanced(None, await self._calls.page(records), records)

    async def _continued(
        self, key: bytes, base: Snapshot, tail: Sequence[VersionedRecord] = ()
    ) -> Snapshot | None:
        """``base`` with the events after it. None: it is not valid.

        Args:
            tail: the newest records of the stream, if they were just read.
        """
        log = self._store._log
        oldest = await self._calls.result(log._oldest(key))
        if oldest is None or oldest.version + oldest.is_tombstone != base.first:
            return None
        if base.keys and not await self._has_same_keys(base):
            return None
        if tail and tail[0].version <= base.last.version <= tail[-1].version:
            page, rest = [each for each in tail if each.version >= base.last.version], None
        else:
            rest = log.read_key(key, base.last.version)
            page = await self._calls.page(rest)
        if not page or Anchor.of(page[0]) != base.last:
            return None
        if base.oldest_position < oldest.offset:
            # The snapshot was stored, or the deletion before its first event was removed since.
            base = base._replace(oldest_position=oldest.offset)
        return await self._advanced(base, page[1:], rest)

    async def _has_same_keys(self, snapshot: Snapshot) -> bool:
        secrets = await self._calls.blocking(secrets_of, self._store._subjects, snapshot.keys)
        return secrets is not None

    async def _advanced(
        self,
        base: Snapshot | None,
        page: list[VersionedRecord],
        rest: object = None,
        incarnation: int = 0,
    ) -> Snapshot | None:
        """Fold ``page`` into ``base``, and then the records of ``rest``, which is from
        ``read_key``. With the ``incarnation`` of a receipt, the result has a span."""
        if not page:
            return base
        state, last = self.copy_of(base), page[0]
        if base is None:
            first, oldest_position = last.version, int(last.offset)
            keys, unsaved = {}, 0
            next_version: int | None = first
        else:
            first, oldest_position = base.first, base.oldest_position
            keys, unsaved = dict(base.keys), base.unsaved
            next_version = base.last.version + 1
        while page:
            chosen: list[VersionedRecord] = []
            for last in page:
                if last.version != next_version:
                    # The stream begins again: after a deletion, or a truncation during this read.
                    state, keys, chosen = self.copy_of(None), {}, []
                    first, oldest_position = last.version, last.offset
                next_version = None if last.value is None else last.version + 1
                if is_event(last):
                    chosen.append(last)
            if used := used_keys(chosen):
                events = await self._calls.result(self._store._events_of(chosen))
                encrypted = (each for each in events if each.subject is not None)
                for used_key, event in zip(used, encrypted, strict=True):
                    keys.setdefault(used_key, not event.is_erased)
            else:
                events = events_of(self._store._types, chosen)
            state = self.folded(state, events)
            unsaved += len(page)
            page = [] if rest is None else await self._calls.page(rest)
        if last.value is None:
            return None
        span = KeySpan(oldest_position, last.offset, incarnation) if incarnation else None
        anchor = Anchor.of(last)
        return Snapshot(FrozenState(state), first, anchor, keys, unsaved, oldest_position, span)

    # -- stored snapshots ----------------------------------------------------------------------

    @cached_property
    def _codec(self) -> SnapshotCodec:
        code = *self._kind, *self._store._types._definitions()
        return SnapshotCodec(code, self._store._subjects)

    async def _read_stored(self, key: bytes) -> Snapshot | None:
        if self._stored is not None and not self._cache.is_paused:
            with self._cache.tolerating("snapshot_not_read"):
                codec = self._codec
                if data := await self._calls.result(self._stored.get(key, self._name)):
                    return await self._calls.blocking(codec.decode, data)
        return None

    async def _keep(self, key: bytes, snapshot: Snapshot | None) -> Snapshot | None:
        """Keep it in memory, store it if that is due, and return it."""
        stored, cache = self._stored, self._cache
        if snapshot is None or snapshot.unsaved < self._every or stored is None or cache.is_paused:
            cache.put((key, self._kind), snapshot)
            return snapshot
        snapshot = snapshot._replace(unsaved=0)
        cache.put((key, self._kind), snapshot)
        with cache.tolerating("snapshot_not_stored"):
            if data := await self._calls.blocking(self._codec.encode, snapshot):
                await self._calls.result(stored.put(key, self._name, data))
        return snapshot


def _check_class(cls: object) -> None:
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
