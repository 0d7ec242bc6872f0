"""Runs ``store.decide``: load the union of some queries, decide, and append unless it has changed.

With a *command id*, the ids of the events are derived from it, as those of an aggregate are. The
store for threads uses these coroutines too (``aggregates/calls.py``).

A burst on one tag would let most decisions lose again and again. So after a conflict, those of one
store take turns on the item of their query that the conflicting event has matched.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from operator import or_
from typing import Any, Final, Protocol
from uuid import UUID

from quorumlog._base.runtime import callables, checks
from quorumlog._base.signal_handlers import reraise_interruption
from quorumlog.errors import ConfigError, InvalidArgument, QueryConflict, RecordIdReused
from quorumlog.eventstore.aggregates.calls import TaskCalls, ThreadCalls
from quorumlog.eventstore.commands import (
    Decided,
    Retries,
    check_command,
    conflict_pause_s,
    derived_id,
    folded,
    now_ms,
    with_ids,
)
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.models import AppendedEvents, Event
from quorumlog.eventstore.ports import AsyncEventLog, EventLog
from quorumlog.eventstore.queries import Fold, LoadedQuery, Query, condition_of
from quorumlog.eventstore.translation import new_records
from quorumlog.log.key_index.queries import Items, QueryCondition, QueryItem, QueryRead, matches
from quorumlog.log.key_index.reading import decoded
from quorumlog.types import RECORD_ID, ExpectedVersions, Receipt, RecordData

_IMMUTABLE: Final = (int, float, str, bytes, tuple, frozenset)


class Store(Protocol):
    """What a decision needs of an event store of either kind. ``_calls`` gives the results."""

    @property
    def _types(self) -> EventTypes: ...
    @property
    def _log(self) -> EventLog | AsyncEventLog: ...
    @property
    def _calls(self) -> ThreadCalls | TaskCalls: ...

    @property
    def _origin(self) -> object: ...

    def _load_query(self, query: Query) -> Any: ...

    def _append(
        self, records: list[RecordData], expected: ExpectedVersions, unless: QueryCondition
    ) -> Any: ...


class _Lost(Exception):
    """Another writer was faster. A ``QueryConflict`` itself could also come from the program."""

    def __init__(self, conflict: QueryConflict) -> None:
        super().__init__()
        self.conflict = conflict


@dataclass(slots=True)
class Decision:
    """One call of ``decide``, with its arguments. The constructor checks them."""

    store: Store
    folds: Any
    decide: Callable[..., object]
    arguments: tuple[object, ...]
    id: str | UUID | None
    caused_by: Event | None
    metadata: Mapping[str, str] | None
    max_attempts: int | None
    _retries: Retries = field(init=False)

    def __post_init__(self) -> None:
        given = self.folds
        self.folds = tuple(given) if isinstance(given, list | tuple) else (given,)
        if not self.folds:
            raise InvalidArgument("a decision needs at least one fold: without any, use `append`")
        if not all(isinstance(each, Fold) for each in self.folds):
            raise checks.wrong_type("folds", "a result of Query.fold, or a tuple of them", given)
        check_command(self.decide, self.id)
        self._retries = Retries(self.max_attempts, "decide")
        for argument in self.arguments:
            if isinstance(argument, Iterator):
                raise InvalidArgument(
                    f"a decision may run again, so it cannot take a {type(argument).__name__}, "
                    "which it would use up: pass its items as a list, or its contents"
                )

    async def run(self) -> AppendedEvents | None:
        calls, query = self.store._calls, reduce(or_, [each.query for each in self.folds])
        items, conflicts = query._items_for(self.store._types), 0
        busy = calls.first_in_turn(items)
        if busy is None:
            try:
                return await self._attempt(query)
            except _Lost as lost:
                if self._retries.max_attempts == 1:
                    raise lost.conflict from None
                busy, conflicts = await self._item_of(lost.conflict, items), 1
        retry = partial(self._retry, query, conflicts)
        result: AppendedEvents | None = await calls.result(calls.in_turn(busy, retry))
        return result

    async def _retry(self, query: Query, conflicts: int) -> AppendedEvents | None:
        while True:
            try:
                return await self._attempt(query)
            except _Lost as lost:
                conflicts += 1
                if conflicts >= self._retries.max_attempts:
                    raise lost.conflict from None
            await self.store._calls.sleep(conflict_pause_s(conflicts))

    async def _item_of(self, conflict: QueryConflict, items: Items) -> QueryItem:
        """The item that the event of ``conflict`` matches, or else the first one."""
        if len(items) == 1 or conflict.cause != "appended":
            return items[0]
        read = QueryRead(items, conflict.position, conflict.position + 1)
        page = await self.store._calls.result(self.store._log._read_query(read))
        records = [decoded(*stored) for stored in page.records]
        return next((item for item in items for each in records if matches([item], each)), items[0])

    async def _attempt(self, query: Query) -> AppendedEvents | None:
        store, calls = self.store, self.store._calls
        loaded: LoadedQuery[Any] = await calls.result(store._load_query(query))
        try:
            decided = self._call(loaded.events)
        except Exception as error:
            reraise_interruption(error)
            # It may fail, or do nothing, only because the states have its events already.
            if repeated := await self._repeated():
                return repeated
            raise
        if not decided.records:
            return await self._repeated()
        condition = condition_of(store._types, loaded, None, store._origin)
        try:
            receipt: Receipt = await calls.result(store._append(decided.records, {}, condition))
        except RecordIdReused:
            # An earlier call with this command id may have decided on other events.
            if repeated := await self._repeated():
                return repeated
            raise
        except QueryConflict as conflict:
            # Only this error proves that nothing was appended, or will be.
            if self._retries.max_attempts > 1:
                repeat = partial(self._call, loaded.events, is_repeated=True)
                self._retries.confirm(conflict, decided, repeat, self.arguments)
            raise _Lost(conflict) from None
        appended = AppendedEvents(*receipt.appended)
        # The earlier call may have appended further events.
        return (appended.is_duplicate and await self._repeated()) or appended

    def _call(self, loaded: Sequence[Event], *, is_repeated: bool = False) -> Decided:
        """Fold the ``loaded`` events, call ``decide``, and encode its events."""
        if is_repeated:
            loaded = [event._unread() for event in loaded]  # the first call may have changed data
        states = [self._state(each, loaded) for each in self.folds]
        began_ms = now_ms()
        decided = self.decide(*states, *self.arguments)
        events = [each if _is_pair(each) else (None, each) for each in self._events_in(decided)]
        records = new_records(self.store._types, events, self.caused_by, self.metadata)
        if self.id is not None:
            records = with_ids(records, self._event_id)
        return Decided(records, began_ms, now_ms())

    def _state(self, fold: Fold[Any], events: Sequence[Event]) -> object:
        if len(self.folds) > 1:
            items = fold.query._items_for(self.store._types)
            # Each fold decodes its own data, which it may keep and change.
            events = [event._unread() for event in events if matches(items, event._record)]
        step = partial(_new_state, fold._fold) if issubclass(fold._cls, _IMMUTABLE) else fold._fold
        return folded(fold._cls(), events, step, fold._cls, "the fold of a query")

    def _events_in(self, decided: Any) -> list[Any]:
        if decided is None:
            return []
        if self.store._types._is_event(decided) or _is_pair(decided):
            return [decided]
        if isinstance(decided, list | tuple | Iterator):
            return list(decided)
        # This refuses a coroutine, for example. Encoding refuses other objects that are no events.
        return [callables.ran("a decision", decided)]

    def _event_id(self, number: int) -> bytes:
        return derived_id(number, "", self.id)  # no aggregate has this stream

    async def _repeated(self) -> AppendedEvents | None:
        """The result of an earlier call with this command id, if that has appended events."""
        if self.id is None:
            return None
        log, calls = self.store._log, self.store._calls
        first = await calls.result(log._read_id(self._event_id(0)))
        if not first.records:
            return None
        _, position, _, _ = first.records[0]
        # Its events are consecutive, and have consecutive derived ids.
        versions: list[int] = []
        read = QueryRead([QueryItem()], position, max_records=8)
        while True:
            page = await calls.result(log._read_query(read))
            for stored in page.records:
                record = decoded(*stored)
                number = record.offset - position
                if record.headers.get(RECORD_ID) != self._event_id(number):
                    return AppendedEvents(position, tuple(versions or [-1]), is_duplicate=True)
                versions += [-1] * (number - len(versions)) + [record.version]
            if not page.has_more:
                return AppendedEvents(position, tuple(versions or [-1]), is_duplicate=True)
            read = read.after(page)._replace(max_records=0)


def _new_state(fold: Callable[[Any, Event], Any], state: object, event: Event) -> object:
    """None would keep the state, which hides a forgotten ``return``."""
    result = fold(state, event)
    if result is None:
        raise ConfigError(
            f"the fold of a query has returned None, but cannot change a {type(state).__name__}: "
            "return the next state, also if that is the same"
        )
    return result


def _is_pair(value: object) -> bool:
    """Whether it is a stream with an event."""
    return type(value) is tuple and len(value) == 2 and isinstance(value[0], str | None)
