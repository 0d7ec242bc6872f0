"""Loads, decides and appends, for threads and for asyncio."""

import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from hashlib import sha256
from inspect import signature
from itertools import takewhile
from random import SystemRandom
from typing import Any, Final, Generic, Protocol, TypeVar
from uuid import UUID

from quorumlog._dataclasses import dataclass
from quorumlog.errors import ConfigError, InvalidArgument, RecordIdReused, WrongExpectedVersion
from quorumlog.eventstore.aggregates.cache import SnapshotCache
from quorumlog.eventstore.aggregates.calls import TaskCalls, ThreadCalls
from quorumlog.eventstore.aggregates.fingerprint import name_of
from quorumlog.eventstore.aggregates.snapshots import (
    Anchor,
    FrozenState,
    Snapshot,
    SnapshotCodec,
    secrets_of,
)
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.limits import MAX_ID_BYTES, encoded_name
from quorumlog.eventstore.models import AppendedEvents, Event, Expected
from quorumlog.eventstore.ports import AsyncEventLog, AsyncSnapshotStore, EventLog, SnapshotStore
from quorumlog.eventstore.subjects import Subjects, used_keys
from quorumlog.eventstore.translation import events_of, is_event, new_records, stream_key
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.runtime import callables, checks
from quorumlog.runtime.backoff import delay_after
from quorumlog.types import (
    ABSENT,
    MAX_VERSION,
    KeyState,
    Offset,
    RecordData,
    VersionedRecord,
    with_event_time,
)

S = TypeVar("S")

_FIRST_DELAY_S: Final = 0.002
_MAX_DELAY_S: Final = 0.2
_FOLD: Final = "the fold of an aggregate"


@dataclass(frozen=True, slots=True)
class Aggregate(Generic[S]):
    """The state of a stream.

    Attributes:
        state: a copy, which the program may change.
        version: that of the newest event in ``state``, or ``ABSENT`` if the stream has none.
        appended: what the command has appended. None: nothing.
    """

    state: S
    version: int | KeyState
    appended: AppendedEvents | None = None


@dataclass(frozen=True, slots=True)
class Command:
    """The arguments of ``execute``."""

    stream: str
    decide: Callable[..., object]
    arguments: tuple[object, ...]
    id: str | UUID | None
    caused_by: Event | None
    metadata: Mapping[str, str] | None

    def __post_init__(self) -> None:
        if not callable(self.decide):
            raise checks.wrong_type("decide", "a function that returns events", self.decide)
        if not isinstance(self.id, UUID | None):
            encoded_name("command_id", self.id, MAX_ID_BYTES)

    def events(self, state: object) -> list[tuple[str, object]]:
        decided = self.decide(state, *self.arguments)
        if isinstance(decided, list | tuple | Iterator):
            return [(self.stream, each) for each in decided]
        return [] if decided is None else [(self.stream, callables.ran("a decision", decided))]

    def event_id(self, number: int) -> bytes:
        """A UUID of version 8 (RFC 9562). Stored events depend on this formula."""
        text = f"{number} {len(self.stream)} {self.stream}{self.id}"
        bits = int.from_bytes(sha256(text.encode()).digest()[:16])
        return (bits & ~(0xF << 76 | 0x3 << 62) | 0x8 << 76 | 0x2 << 62).to_bytes(16)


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
        self, records: list[RecordData], expected: Mapping[str, Expected]
    ) -> AppendedEvents | Coroutine[Any, Any, AppendedEvents]: ...

    def _events_of(
        self, records: Sequence[VersionedRecord]
    ) -> Sequence[Event] | Coroutine[Any, Any, Sequence[Event]]: ...


class Engine(Generic[S]):
    """A snapshot is used only if the stream still has its first and its last record, and if the
    same subject keys exist. So the result is always that of folding all events."""

    def __init__(
        self,
        store: Store,
        cls: type[S],
        fold: Callable[[S, Event], S | None],
        version: int,
        snapshot_every: int | None,
        max_attempts: int,
    ) -> None:
        _check_class(cls)
        callables.check_plain(_FOLD, fold)
        self._store = store
        self._calls = store._calls
        self._cache = store._cache
        self._cls = cls
        self._fold = fold
        self._version = checks.number("version", version)
        self._stored = None if snapshot_every is None else store._snapshots
        self._every = checks.number(
            "snapshot_every", 1 if snapshot_every is None else snapshot_every
        )
        self._max_attempts = checks.number("max_attempts", max_attempts)
        self._name = sha256(f"{name_of(cls)} {name_of(fold)}".encode()).hexdigest()[:16]

    async def load(self, stream: str) -> Aggregate[S]:
        return self._aggregate(await self._current(stream_key(stream)))

    async def execute(self, command: Command) -> Aggregate[S]:
        key, conflicts = stream_key(command.stream), 0
        while True:
            base = await self._current(key)
            try:
                records, expected_state = self._decide(command, base)
            except Exception:
                # The command may fail only because the state has its events already.
                if repeated := await self._repeated(command):
                    return repeated
                raise
            if not records:
                return await self._repeated(command) or self._aggregate(base)
            try:
                appended = await self._append(command, records, _version_of(base))
            except RecordIdReused:
                if repeated := await self._repeated(command):
                    return repeated
                raise
            except WrongExpectedVersion:
                # Only this error proves that nothing was appended, or will be.
                if (conflicts := conflicts + 1) >= self._max_attempts:
                    raise
                delay_s = delay_after(conflicts, _FIRST_DELAY_S, _MAX_DELAY_S)
                await self._calls.sleep(SystemRandom().uniform(0, delay_s))
                continue
            if appended.is_duplicate:
                repeated = await self._repeated(command)
                return repeated or self._aggregate(await self._current(key), appended)
            # The command has succeeded. After an error, the program might send it again.
            with self._cache.tolerating("command_not_read_back"):
                if after := await self._read_back(key, base, appended):
                    return self._aggregate(after, appended)
            return Aggregate(expected_state, appended.version, appended)

    # -- commands ------------------------------------------------------------------------------

    def _decide(self, command: Command, base: Snapshot | None) -> tuple[list[RecordData], S]:
        """The new records, and the state after them. They are folded before they are appended,
        because a stored event that the fold refuses would block its stream for ever."""
        types, events = self._store._types, command.events(self._state_of(base))
        records = new_records(types, events, command.caused_by, command.metadata)
        first, now_ms = base.last.version + 1 if base else 0, time.time_ns() // 1_000_000
        trials = []
        for number, record in enumerate(records):
            headers: Any = record.headers
            if command.id is not None:
                headers = {**headers, RECORD_ID: command.event_id(number)}
                records[number] = replace(record, headers=headers)
            fields = record.value, record.key, headers, now_ms, first + number
            trials.append(with_event_time(VersionedRecord(Offset(-1), *fields), record.timestamp))
        return records, self._folded(self._state_of(base), events_of(types, trials))

    async def _append(
        self, command: Command, records: list[RecordData], expected: int | KeyState
    ) -> AppendedEvents:
        return await self._calls.result(self._store._append(records, {command.stream: expected}))

    async def _repeated(self, command: Command) -> Aggregate[S] | None:
        """The result, if an earlier command with this id has appended events."""
        if command.id is None:
            return None
        key, log = stream_key(command.stream), self._store._log
        # A log checks ids before conditions. This condition is never met.
        probe = RecordData(b"", key, {RECORD_ID: command.event_id(0)})
        try:
            position = (await self._append(command, [probe], MAX_VERSION)).position
        except WrongExpectedVersion:
            return None
        except RecordIdReused as error:
            position = error.offset
        first = await self._calls.result(log.version_at(key, position))
        records, end = log.read_key(key, first), first + 1
        while page := await self._calls.page(records):
            for each in page:
                if Anchor.of(each).id == command.event_id(each.version - first):
                    end = each.version + 1
            if end <= page[-1].version:
                break
        appended = AppendedEvents(position, tuple(range(first, end)), is_duplicate=True)
        return self._aggregate(await self._current(key), appended)

    async def _read_back(
        self, key: bytes, base: Snapshot | None, appended: AppendedEvents
    ) -> Snapshot | None:
        """Fold the new events with their positions and times. None: they are deleted already."""
        records = self._store._log.read_key(key, appended.versions[0])
        page = await self._calls.page(records)
        if not page or page[0].offset != appended.position:
            return None
        after = await self._advanced(base, page, records, appended.version)
        return await self._keep(key, after)

    # -- states --------------------------------------------------------------------------------

    async def _current(self, key: bytes) -> Snapshot | None:
        """The state after all events of a stream. None: it has none."""
        current = await self._continued(key, self._cache.get(self._cache_key(key)))
        calls, log = self._calls, self._store._log
        if current is None and (newest := await calls.result(log.newest(key))):
            if newest.version + 1 >= self._every:
                current = await self._continued(key, await self._read_stored(key))
            if current is None:
                records = log.read_key(key)
                current = await self._advanced(None, await calls.page(records), records)
        return await self._keep(key, current)

    async def _continued(self, key: bytes, base: Snapshot | None) -> Snapshot | None:
        """``base`` with the events after it. None: it is not valid."""
        calls, log = self._calls, self._store._log
        if base is None or await calls.result(log.version_at(key, 0)) != base.first:
            return None
        if base.keys and await calls.blocking(secrets_of, self._store._subjects, base.keys) is None:
            return None
        records = log.read_key(key, base.last.version)
        page = await calls.page(records)
        if not page or Anchor.of(page[0]) != base.last:
            return None
        return await self._advanced(base, page[1:], records)

    async def _advanced(
        self,
        base: Snapshot | None,
        page: list[VersionedRecord],
        rest: object,
        last_version: int = MAX_VERSION,
    ) -> Snapshot | None:
        """Fold ``page`` and then the records of ``rest`` into ``base``."""
        if not page:
            return base
        state, keys = self._state_of(base), dict(base.keys if base else {})
        first = base.first if base else page[0].version
        last, begin = page[0], base.last.version + 1 if base else first
        end = begin
        while page := list(takewhile(lambda each: each.version <= last_version, page)):
            chosen: list[VersionedRecord] = []
            for last in page:
                if last.version != end:
                    # The stream was deleted or truncated during this read.
                    state, keys, first, chosen = self._state_of(None), {}, last.version, []
                end = last.version + 1
                if last.value is None:
                    end = -1
                elif is_event(last):
                    chosen.append(last)
            events = await self._calls.result(self._store._events_of(chosen))
            if used := used_keys(chosen):
                encrypted = (each for each in events if each.subject is not None)
                for used_key, event in zip(used, encrypted, strict=True):
                    keys.setdefault(used_key, not event.is_erased)
            state = self._folded(state, events)
            page = await self._calls.page(rest)
        if last.value is None:
            return None
        unsaved = end - begin + (base.unsaved if base else 0)
        return Snapshot(FrozenState(state), first, Anchor.of(last), keys, unsaved)

    def _folded(self, state: S, events: Sequence[Event]) -> S:
        for event in events:
            try:
                result = self._fold(state, event)
            except Exception as error:
                error.add_note(f"while folding {event!r}{', which is erased' * event.is_erased}")
                raise
            if isinstance(result, self._cls):
                state = result
            elif callables.ran(_FOLD, result) is not None:
                raise ConfigError(
                    f"{_FOLD} must return a {self._cls.__name__}, or change the state and return "
                    f"None, not a {type(result).__name__}"
                )
        return state

    def _state_of(self, snapshot: Snapshot | None) -> S:
        # A new instance is copied too: it may share a default value with its class.
        state: S = (snapshot.state if snapshot else FrozenState(self._cls())).copy()
        return state

    def _aggregate(
        self, snapshot: Snapshot | None, appended: AppendedEvents | None = None
    ) -> Aggregate[S]:
        return Aggregate(self._state_of(snapshot), _version_of(snapshot), appended)

    # -- snapshots -----------------------------------------------------------------------------

    def _cache_key(self, key: bytes) -> object:
        return key, self._cls, self._fold, self._version

    @cached_property
    def _codec(self) -> SnapshotCodec:
        code = self._cls, self._fold, self._version, *self._store._types._definitions()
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
        stored = None if self._cache.is_paused else self._stored
        if snapshot is None or stored is None or snapshot.unsaved < self._every:
            self._cache.put(self._cache_key(key), snapshot)
            return snapshot
        snapshot = snapshot._replace(unsaved=0)
        self._cache.put(self._cache_key(key), snapshot)
        with self._cache.tolerating("snapshot_not_stored"):
            if data := await self._calls.blocking(self._codec.encode, snapshot):
                await self._calls.result(stored.put(key, self._name, data))
        return snapshot


def _version_of(snapshot: Snapshot | None) -> int | KeyState:
    return ABSENT if snapshot is None else snapshot.last.version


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
