"""Runs the commands of aggregates, for ``Aggregates.execute`` and its twin for asyncio.

A *command* calls the program's ``decide`` function with the state of a stream, and appends the
events that it returns. The usual way has three steps:

1. Read the present state (``states.py``).
2. Decide, and try the fold on the new events.
3. Append them on the condition that the stream still has the version of step 1. After a conflict,
   wait a moment, and begin again.

If this store has made the last change of the stream, a command skips step 1. It *presumes* that the
state in memory is the present one, and lets the log check that with the append. Only a successful
append confirms a presumed state. After any other outcome, also an error of ``decide``, the command
takes the usual way. So it presumes only if ``decide`` cannot consume its inputs
(``inputs.py``).

With a *command id*, the ids of the events are derived from it. The log recognizes known ids, so a
command that the program repeats appends nothing.

With an *expected version*, a state of another version gives a conflict in place of a decision. Like
any error of a decision, it counts only after a read, and not for a repeated command.

The *fold* is the program's function that applies one event to a state. A ``Snapshot`` is a state
with the last record that it includes. A ``KeySpan`` is the condition of a presumed append: the
stream still has the same first and last record. A version would not show that old events were
deleted.

The store for threads uses these coroutines too. Each call that can wait goes through
``self._calls``, which blocks in a thread, so that no event loop is needed (``calls.py``).
"""

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from hashlib import sha256
from random import SystemRandom
from typing import TYPE_CHECKING, Any, Final, Generic
from uuid import UUID

from quorumlog._dataclasses import dataclass
from quorumlog.errors import (
    FailedVersion,
    InvalidArgument,
    OutcomeUnknown,
    RecordIdReused,
    Unavailable,
    WrongExpectedVersion,
)
from quorumlog.eventstore.aggregates.snapshots import Anchor, Snapshot
from quorumlog.eventstore.aggregates.states import S, States, Store
from quorumlog.eventstore.event_ids import is_made_between
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.limits import MAX_ID_BYTES, encoded_name
from quorumlog.eventstore.models import AppendedEvents, Event, Expected
from quorumlog.eventstore.translation import (
    NO_POSITION,
    events_of,
    new_records,
    stored_records,
    stream_key,
)
from quorumlog.log.key_index.conditions import checked_version, shown_expectation
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.runtime import callables, checks
from quorumlog.runtime.backoff import delay_after
from quorumlog.signal_handlers import reraise_interruption
from quorumlog.types import (
    ABSENT,
    MAX_VERSION,
    PRESENT,
    Expectation,
    KeySpan,
    KeyState,
    Receipt,
    RecordData,
)

if TYPE_CHECKING:
    from quorumlog.eventstore.aggregates.inputs import Inputs

_FIRST_DELAY_S: Final = 0.002
_MAX_DELAY_S: Final = 0.2
"""The limit of the random pause after a conflict, which doubles from ``_FIRST_DELAY_S``."""

_UUID_VERSION_AND_VARIANT_MASK: Final = 0xF << 76 | 0x3 << 62
_UUID_VERSION_8_AND_VARIANT: Final = 0x8 << 76 | 0x2 << 62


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


@dataclass(slots=True)
class Command:
    """The arguments of ``execute``."""

    stream: str
    decide: Callable[..., object]
    arguments: tuple[object, ...]
    id: str | UUID | None
    caused_by: Event | None
    metadata: Mapping[str, str] | None
    expected: Expected = None

    def __post_init__(self) -> None:
        if not callable(self.decide):
            raise checks.wrong_type("decide", "a function that returns events", self.decide)
        if self.id is not None and not isinstance(self.id, UUID):
            encoded_name("command_id", self.id, MAX_ID_BYTES)
        if self.expected is not None:
            self.expected = checked_version(self.expected)

    def conflict_with(self, base: Snapshot | None) -> WrongExpectedVersion | None:
        """Return the error for a state on which this command must not decide."""
        expected = self.expected
        if expected is None or expected == _version_of(base):
            return None
        if expected is PRESENT and base is not None:
            return None
        actual = None if base is None else base.last.version
        failed = FailedVersion(self.stream, shown_expectation(expected), actual)
        return WrongExpectedVersion([failed])

    def events(
        self, state: object, arguments: tuple[object, ...], types: EventTypes
    ) -> list[tuple[str, object]]:
        """Decide, and return each new event with its stream."""
        decided = self.decide(state, *arguments)
        if types._is_event(decided):
            return [(self.stream, decided)]
        if isinstance(decided, (list, tuple, Iterator)):
            return [(self.stream, event) for event in decided]
        if decided is None:
            return []
        # This refuses a coroutine, for example. Encoding refuses other objects that are no events.
        return [(self.stream, callables.ran("a decision", decided))]

    def event_id(self, number: int) -> bytes:
        """Return the id of this command's event with ``number``, which counts from 0.

        It is a UUID of version 8 (RFC 9562). The formula must never change, or a repeated command
        would not find the events that an earlier release has stored.
        """
        # The length keeps stream "ab" with id "c" apart from stream "a" with id "bc".
        text = f"{number} {len(self.stream)} {self.stream}{self.id}"
        bits = int.from_bytes(sha256(text.encode()).digest()[:16])
        return (bits & ~_UUID_VERSION_AND_VARIANT_MASK | _UUID_VERSION_8_AND_VARIANT).to_bytes(16)


@dataclass(slots=True)
class _Decision:
    """What a command has decided on one state.

    Attributes:
        base: the snapshot with that state. None: the stream was empty.
        records: the new events. Empty if there are none, or if there is an ``error``.
        state: the state after them, as far as it is known before they have positions.
        error: what the decision, the encoding of its events or the fold has raised.
        has_chosen_ids: an event has an id that was not made during the decision. The program
            has chosen it, so the log may have it from an earlier call.
    """

    base: Snapshot | None
    records: list[RecordData]
    state: Any = None
    error: Exception | None = None
    has_chosen_ids: bool = False


class Engine(Generic[S]):
    """The implementation of ``load`` and ``execute`` for one class of states and its fold.

    In its methods, ``key`` is the name of the stream as the key of records.
    """

    def __init__(
        self,
        store: Store,
        cls: type[S],
        fold: Callable[[S, Event], S | None],
        version: int,
        snapshot_every: int | None,
        max_attempts: int,
    ) -> None:
        self._store = store
        self._calls = store._calls
        self._states = States(store, cls, fold, version, snapshot_every)
        self._max_attempts = checks.number("max_attempts", max_attempts)

    async def load(self, stream: str, as_of: int | datetime | None) -> Aggregate[S]:
        key = stream_key(stream)
        if as_of is None:
            return self._aggregate(await self._states.current(key))
        return self._aggregate(await self._states.past(key, as_of))

    async def execute(self, key: bytes, command: Command) -> Aggregate[S]:
        """Run ``command``: first on a presumed state if there is one, and then after a read."""
        cached = self._states.cached(key)
        presumed = None
        # A wrong presumption takes an attempt, and one must remain for the present state.
        if cached is not None and self._max_attempts > 1:
            span = await self._states.presumed_span(key, cached)
            if span is not None:
                presumed = self._decide_presumed(command, cached)
            if span is not None and presumed is not None:
                result = await self._append_presumed(key, command, presumed, span)
                if result is not None:
                    return result
        return await self._execute_after_reading(key, command, cached, presumed)

    def _decide_presumed(self, command: Command, cached: Snapshot) -> _Decision | None:
        """Return a decision that has left the inputs of ``command`` as they were, or None."""
        from quorumlog.eventstore.aggregates.inputs import spare_arguments

        spare = spare_arguments(command.decide, command.arguments)
        if spare is None:
            return None
        decision = self._decide(command, spare, cached)
        # If it has changed the copy, the caller expects that change in its own objects.
        return decision if spare == command.arguments else None

    async def _append_presumed(
        self, key: bytes, command: Command, decision: _Decision, span: KeySpan
    ) -> Aggregate[S] | None:
        """Append the events of ``decision`` if ``span`` confirms the state on which it was made.

        Returns None if nothing was appended. Then the caller has to read the state.
        """
        # A log checks ids before conditions. If the program has chosen them, an outdated decision
        # could pass for a repetition. With the id of a command, every decision is a repetition.
        if not decision.records or (decision.has_chosen_ids and command.id is None):
            return None
        try:
            receipt = await self._append(key, decision.records, span)
        except (WrongExpectedVersion, InvalidArgument):
            return None
        return await self._result(key, command, decision, receipt, is_only_writer=True)

    async def _execute_after_reading(
        self, key: bytes, command: Command, cached: Snapshot | None, presumed: _Decision | None
    ) -> Aggregate[S]:
        """Read, decide and append, until there is no conflict or no attempt is left.

        Args:
            cached: the snapshot that was in memory when the command began.
            presumed: the decision on ``cached``, if one was made. It is used again if the read
                shows that the state was right, so that ``decide`` does not run twice.
        """
        from quorumlog.eventstore.aggregates.inputs import Inputs

        base = await self._states.current(key)
        is_unchanged = cached is not None and base is not None and base.state is cached.state
        # With other writers, a presumed state would mostly be wrong, and only cost a request.
        is_only_writer = cached is None or is_unchanged
        inputs = Inputs(command.decide, command.arguments)
        if presumed is not None and is_unchanged:
            decision = replace(presumed, base=base)
            attempts = 1
        else:
            decision = self._decide(command, inputs.arguments(), base)
            attempts = 1 if presumed is None else 2
        conflicts = 0
        while decision.records:
            try:
                receipt = await self._append(key, decision.records, _version_of(decision.base))
            except RecordIdReused:
                # An earlier call with this command id may have decided on other events.
                if repeated := await self._repeated(key, command):
                    return repeated
                raise
            except WrongExpectedVersion as conflict:
                # Only this error proves that nothing was appended, or will be.
                conflicts += 1
                if attempts >= self._max_attempts or command.expected not in (None, PRESENT):
                    raise
                self._check_inputs(command, inputs, decision, conflict)
            else:
                return await self._result(
                    key, command, decision, receipt, is_only_writer=is_only_writer
                )
            delay_s = delay_after(conflicts, _FIRST_DELAY_S, _MAX_DELAY_S)
            await self._calls.sleep(SystemRandom().uniform(0, delay_s))
            decision = self._decide(command, inputs.arguments(), await self._states.current(key))
            attempts += 1
            is_only_writer = False
        # The command may fail, or do nothing, only because the state has its events already.
        if repeated := await self._repeated(key, command):
            return repeated
        if decision.error is not None:
            raise decision.error
        return self._aggregate(decision.base)

    def _check_inputs(
        self,
        command: Command,
        inputs: "Inputs",
        decision: _Decision,
        conflict: WrongExpectedVersion,
    ) -> None:
        """Raise ``conflict`` if ``decision`` has consumed an input that a retry would need.

        An iterator does not tell whether it was used. But then the same state gives other events.
        If they are complete, the input may be a generator of ids, and the retry only warns.
        """
        consumable = inputs.consumable()
        if consumable is None:
            return
        again = self._decide(command, inputs.arguments(), decision.base)
        before, after = ([each.value or b"" for each in it.records] for it in (decision, again))
        if after == before:
            return
        remedy = "read the input into a list before `execute`, and do not change it in the decision"
        is_finite = hasattr(consumable, "__len__") or hasattr(consumable, "__length_hint__")
        if is_finite or len(after) < len(before) or sum(map(len, after)) < sum(map(len, before)):
            conflict.args = (
                f"{conflict}. The command is not retried, because its decision has consumed an "
                f"input ({consumable.__name__}): {remedy}",
            )
            raise conflict from again.error
        from quorumlog.program_warnings import warn_of_argument

        warn_of_argument(
            f"a command is retried after a conflict, and skips what its decision has taken from an "
            f"input ({consumable.__name__}). If each item counts, {remedy}"
        )

    def _decide(
        self, command: Command, arguments: tuple[object, ...], base: Snapshot | None
    ) -> _Decision:
        """Call ``decide`` on a copy of ``base``. An error is returned as a part of the decision,
        because it counts only if ``base`` is the present state.

        The new events are folded before they are appended, because a stored event that the fold
        refuses would block its stream for ever.
        """
        if conflict := command.conflict_with(base):
            return _Decision(base, [], error=conflict)
        types, states = self._store._types, self._states
        began_ms = time.time_ns() // 1_000_000
        try:
            events = command.events(states.copy_of(base), arguments, types)
            records = new_records(types, events, command.caused_by, command.metadata)
            if not records:
                return _Decision(base, records)
            if command.id is not None:
                records = [
                    _with_id(record, command.event_id(number))
                    for number, record in enumerate(records)
                ]
            now_ms = time.time_ns() // 1_000_000
            version = 0 if base is None else base.last.version + 1
            trials = stored_records(records, NO_POSITION, version, now_ms)
            state = states.folded(states.copy_of(base), events_of(types, trials))
        except Exception as error:
            reraise_interruption(error)
            return _Decision(base, [], error=error)
        decision = _Decision(base, records, state)
        for trial in trials:
            if not is_made_between(trial.headers[RECORD_ID], began_ms, now_ms):
                decision.has_chosen_ids = True
        return decision

    async def _result(
        self,
        key: bytes,
        command: Command,
        decision: _Decision,
        receipt: Receipt,
        *,
        is_only_writer: bool,
    ) -> Aggregate[S]:
        """The result of a command whose events the log has accepted. With ``is_only_writer``, the
        next command on this stream may presume the state."""
        appended = AppendedEvents(*receipt.appended)
        # With fresh random ids, a duplicate can only be from an attempt of this call whose response
        # was lost.
        may_be_repeated = command.id is not None or decision.has_chosen_ids
        if appended.is_duplicate and may_be_repeated:
            return await self._result_of_duplicate(key, command, appended)
        try:
            if appended.is_duplicate:
                after = await self._states.current(key)
            else:
                after = await self._states.after_append(
                    key, decision.base, receipt, is_only_writer=is_only_writer
                )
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

        The log has no call that looks up an id. But an append checks ids before conditions. So this
        sends a probe with the id of the first event, and a condition that is never met.
        """
        if command.id is None:
            return None
        log = self._store._log

        probe = RecordData(b"", key, {RECORD_ID: command.event_id(0)})
        try:
            position: int = (await self._append(key, [probe], MAX_VERSION)).appended.offset
        except WrongExpectedVersion:
            return None
        except RecordIdReused as error:
            position = error.offset
        # The further events of that command follow the first, and have the next derived ids.
        first_version = await self._calls.result(log.version_at(key, position))
        end_version = first_version + 1
        records = log.read_key(key, first_version)
        while page := await self._calls.page(records):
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


def _with_id(record: RecordData, record_id: bytes) -> RecordData:
    return replace(record, headers={**(record.headers or {}), RECORD_ID: record_id})
