"""Runs the commands of aggregates, for ``Aggregates.execute`` and its twin for asyncio.

A command calls the program's ``decide`` function with the state of a stream, and appends the
events that it returns:

1. Read the present state (``states.py``).
2. Decide, and try the fold on the new events.
3. Append them on the condition that the stream still has the version of step 1. After a conflict,
   confirm that the decision is repeatable (``commands.py``), wait a moment, and begin again.

With a *command id*, the ids of the events are derived from it. The log recognizes known ids, so a
command that the program repeats appends nothing.

With an *expected version*, a state of another version gives a conflict in place of a decision. Like
any error of a decision, it does not count for a repeated command.

The fold is the program's function that applies one event to a state. A ``Snapshot`` is a state
with the last record that it includes.

The store for threads uses these coroutines too. Each call that can wait goes through
``self._calls``, which blocks in a thread, so that no event loop is needed (``calls.py``).
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import EllipsisType
from typing import Any, Final, Generic
from uuid import UUID

from quorumlog._base.runtime import callables
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import (
    FailedVersion,
    OutcomeUnknown,
    RecordIdReused,
    Unavailable,
    WrongExpectedVersion,
)
from quorumlog.eventstore.aggregates.snapshots import Anchor, Snapshot
from quorumlog.eventstore.aggregates.states import S, States, Store
from quorumlog.eventstore.commands import (
    Decided,
    Retries,
    check_command,
    conflict_pause_s,
    derived_id,
    now_ms,
    with_ids,
)
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import AppendedEvents, Event, Expected
from quorumlog.eventstore.translation import (
    NO_POSITION,
    events_of,
    new_records,
    stored_records,
    stream_key,
)
from quorumlog.log.key_index.conditions import checked_version, shown_expectation
from quorumlog.log.key_index.paging import KeyCursor
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import (
    ABSENT,
    MAX_VERSION,
    PRESENT,
    Expectation,
    KeyState,
    Receipt,
    RecordData,
    subscriptable,
)

_MAX_TRUNCATED_EVENTS: Final = 64
"""A command is recognized by its remaining events if at most this many were truncated. Each costs
every command on a truncated stream a hash."""


@subscriptable
@dataclass(frozen=True, slots=True)
class Aggregate(Generic[S]):
    """The state of a stream with its version, as ``load`` and ``execute`` of ``store.aggregates``
    return it. Your own classes do not inherit from it.

    Attributes:
        state: a copy, which the program may change.
        version: that of the newest event in ``state``, or ``ABSENT`` if the stream has none.
        appended: what the command has appended. None: nothing.
    """

    state: S
    version: int | KeyState
    appended: AppendedEvents | None = None


@dataclass(slots=True)
class Command:
    """The arguments of ``execute``."""

    stream: str
    decide: Callable[..., object]
    arguments: tuple[object, ...]
    id: str | UUID | None
    caused_by: Event | None
    metadata: Mapping[str, str] | None
    expected: Expected | EllipsisType

    def __post_init__(self) -> None:
        check_command(self.decide, self.id)
        if self.expected is not ...:
            self.expected = checked_version(self.expected)

    def conflict_with(self, base: Snapshot | None) -> WrongExpectedVersion | None:
        """Return the error for a state on which this command must not decide."""
        expected = self.expected
        if expected is ... or expected == _version_of(base):
            return None
        if expected is PRESENT and base is not None:
            return None
        actual = None if base is None else base.last.version
        failed = FailedVersion(self.stream, shown_expectation(expected), actual)
        return WrongExpectedVersion([failed])

    def events(self, state: object, types: EventTypes) -> list[tuple[str, object]]:
        """Decide, and return each new event with its stream."""
        decided = self.decide(state, *self.arguments)
        if types._is_event(decided):
            return [(self.stream, decided)]
        if isinstance(decided, (list, tuple, Iterator)):
            return [(self.stream, event) for event in decided]
        if decided is None:
            return []
        # This refuses a coroutine, for example. Encoding refuses other objects that are no events.
        return [(self.stream, callables.ran("a decision", decided))]

    def event_id(self, number: int) -> bytes:
        """Return the id of this command's event with ``number``, which counts from 0."""
        return derived_id(number, self.stream, self.id)


@dataclass(slots=True)
class _Decision:
    """What a command has decided on one state.

    Attributes:
        base: the snapshot with that state. None: the stream was empty.
        decided: the new events. None if there are none, or if there is an ``error``.
        state: the state after them, as far as it is known before they have positions.
        error: what the decision, the encoding of its events or the fold has raised.
    """

    base: Snapshot | None
    decided: Decided | None = None
    state: Any = None
    error: Exception | None = None


class Engine(Generic[S]):
    """The implementation of ``load`` and ``execute`` for one class of states and its fold.

    In its methods, ``key`` is the name of the stream as the key of records.
    """

    def __init__(
        self,
        store: Store,
        cls: type[S],
        fold: Callable[[S, Event], S | None],
        version: int | None,
        snapshot_every: int | None,
        max_attempts: int | None,
        allow_truncated: bool,
    ) -> None:
        self._store = store
        self._calls = store._calls
        self._states = States(store, cls, fold, version, snapshot_every, allow_truncated)
        self._retries = Retries(max_attempts, "aggregates")

    async def load(self, stream: str, as_of: int | datetime | None) -> Aggregate[S]:
        key = stream_key(stream)
        if as_of is None:
            return self._aggregate(await self._states.current(key))
        return self._aggregate(await self._states.past(key, as_of))

    async def execute(self, key: bytes, command: Command) -> Aggregate[S]:
        """Read, decide and append, until there is no conflict or no attempt is left."""
        base = await self._states.current(key)
        is_truncated = base is not None and base.first > 0
        if is_truncated and (repeated := await self._partly_truncated(key, command)):
            return repeated
        decision = self._decide(command, base)
        conflicts = 0
        while (decided := decision.decided) is not None:
            try:
                receipt = await self._append(key, decided.records, _version_of(decision.base))
            except RecordIdReused:
                # An earlier call with this command id may have decided on other events.
                if repeated := await self._repeated(key, command):
                    return repeated
                raise
            except WrongExpectedVersion as conflict:
                # Only this error proves that nothing was appended, or will be.
                conflicts += 1
                may_retry = command.expected in (..., PRESENT)
                if conflicts >= self._retries.max_attempts or not may_retry:
                    raise
                repeat = partial(self._call, command, decision.base)
                self._retries.confirm(conflict, decided, repeat, command.arguments)
            else:
                return await self._result(key, command, decision, decided, receipt)
            await self._calls.sleep(conflict_pause_s(conflicts))
            decision = self._decide(command, await self._states.current(key))
        # The command may fail, or do nothing, only because the state has its events already.
        if repeated := await self._repeated(key, command):
            return repeated
        if decision.error is not None:
            raise decision.error
        return self._aggregate(decision.base)

    def _call(self, command: Command, base: Snapshot | None) -> Decided:
        """Call ``decide`` on a copy of ``base``, and encode its events."""
        types, began_ms = self._store._types, now_ms()
        events = command.events(self._states.copy_of(base), types)
        records = new_records(types, events, command.caused_by, command.metadata)
        if command.id is not None:
            records = with_ids(records, command.event_id)
        return Decided(records, began_ms, now_ms())

    def _decide(self, command: Command, base: Snapshot | None) -> _Decision:
        """Decide on ``base``. An error is returned as a part of the decision, because it does not
        count for a repeated command.

        The new events are folded before they are appended, because a stored event that the fold
        refuses would block its stream for ever.
        """
        if conflict := command.conflict_with(base):
            return _Decision(base, error=conflict)
        states = self._states
        try:
            decided = self._call(command, base)
            if not decided.records:
                return _Decision(base)
            version = 0 if base is None else base.last.version + 1
            trials = stored_records(decided.records, NO_POSITION, version, decided.ended_ms)
            state = states.folded(states.copy_of(base), events_of(self._store._types, trials))
        except Exception as error:
            reraise_interruption(error)
            return _Decision(base, error=error)
        return _Decision(base, decided, state)

    async def _result(
        self, key: bytes, command: Command, decision: _Decision, decided: Decided, receipt: Receipt
    ) -> Aggregate[S]:
        """The result of a command whose events the log has accepted."""
        appended = AppendedEvents(*receipt.appended)
        # With fresh random ids, a duplicate can only be from an attempt of this call whose response
        # was lost.
        if appended.is_duplicate and (command.id is not None or any(decided.chosen_ids())):
            return await self._result_of_duplicate(key, command, appended)
        try:
            if appended.is_duplicate:
                after = await self._states.current(key)
            else:
                after = await self._states.after_append(key, decision.base, receipt)
            return self._aggregate(after, appended)
        except Exception as error:
            # The command has succeeded. After an error, the program might send it again.
            self._store._cache.tolerate("command_not_read_back", error)
            return Aggregate(decision.state, appended.version, appended)

    async def _result_of_duplicate(
        self, key: bytes, command: Command, appended: AppendedEvents
    ) -> Aggregate[S]:
        """The log has the events already: from an earlier call, or an attempt of this one."""
        try:
            repeated = await self._repeated(key, command)
            return repeated or self._aggregate(await self._states.current(key), appended)
        except Unavailable as error:
            raise OutcomeUnknown(
                f"the events are stored, but the state after them cannot be read ({error}): retry "
                "the command with the same ids"
            ) from error

    async def _append(
        self, key: bytes, records: list[RecordData], expected: Expectation
    ) -> Receipt:
        return await self._calls.result(self._store._append(records, {key: expected}))

    async def _repeated(self, key: bytes, command: Command) -> Aggregate[S] | None:
        """Return the result for a repeated command, or None if no command with this id has
        appended.

        An append checks ids before conditions, and against the very end of the log. So this sends
        a probe with the id of the first event, and a condition that is never met.
        """
        if command.id is None:
            return None
        probe = RecordData(b"", key, {RECORD_ID: command.event_id(0)})
        try:
            position: int = (await self._append(key, [probe], MAX_VERSION)).appended.offset
        except WrongExpectedVersion:
            return None
        except RecordIdReused as error:
            position = error.offset
        first_version = await self._calls.result(self._store._reads.version_at(key, position))
        return await self._duplicate(key, command, position, first_version)

    async def _partly_truncated(self, key: bytes, command: Command) -> Aggregate[S] | None:
        """As :meth:`_repeated`, if the stream begins with a later event of the command. The log
        forgets the id of the first one when that is scavenged."""
        if command.id is None:
            return None
        oldest = await self._calls.result(self._store._reads.first(key))
        if oldest is None or oldest.value is None:
            return None
        oldest_id = Anchor.of(oldest).id
        for number in range(1, min(oldest.version, _MAX_TRUNCATED_EVENTS) + 1):
            if command.event_id(number) == oldest_id:
                position, version = oldest.offset - number, oldest.version - number
                return await self._duplicate(key, command, position, version)
        return None

    async def _duplicate(
        self, key: bytes, command: Command, position: int, first_version: int
    ) -> Aggregate[S]:
        """The result for a repeated command whose first event has this position and version."""
        # The further events of that command follow the first, and have the next derived ids.
        end_version = first_version + 1
        cursor = KeyCursor(key, first_version, is_whole=False)
        while page := await self._states.page(cursor):
            for record in page:
                if Anchor.of(record).id == command.event_id(record.version - first_version):
                    end_version = record.version + 1
            if end_version <= page[-1].version:
                break  # the page ends with an event of another command
        versions = tuple(range(first_version, end_version))
        appended = AppendedEvents(position, versions, is_duplicate=True)
        return self._aggregate(await self._states.current(key), appended)

    def _aggregate(
        self, snapshot: Snapshot | None, appended: AppendedEvents | None = None
    ) -> Aggregate[S]:
        return Aggregate(self._states.copy_of(snapshot), _version_of(snapshot), appended)


def _version_of(snapshot: Snapshot | None) -> int | KeyState:
    return ABSENT if snapshot is None else snapshot.last.version
