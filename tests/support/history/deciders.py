"""A client that makes random decisions on few tags, types and streams, and records its history."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, reduce
from itertools import count
from operator import or_
from typing import Final
from uuid import NAMESPACE_OID, uuid5

from quorumlog import OutcomeUnknown, QuorumlogError, RecordIdReused, TimedOut, Unavailable
from quorumlog.eventstore import AppendedEvents, AsyncEventStore, Event, NewEvent, Query
from support.history.decisions import REFUSALS, Attempt, Call, History, Item, Load, Span

_TYPES: Final = ("a", "b", "c", "d")
_TAGS: Final = ("v", "w", "x", "y", "z")
_STREAMS: Final = ("r", "s", "t")
_UNUSED_TYPES: Final = tuple(f"unused {number}" for number in range(70))
"""They make a query too large for a node's event loop."""

_TRANSIENT: Final = (OutcomeUnknown, TimedOut, Unavailable)
_RETRY_PAUSE_S: Final = 0.05
_MAX_CALLS: Final = 8
"""An outcome stays unknown if the events of an earlier attempt may have been removed."""


@dataclass(slots=True)
class Decider:
    """One client. Several tasks may call it at once.

    Attributes:
        now: the ticks between which the committed log is (:mod:`support.history.decisions`).
        deletions: the share of the steps that delete or truncate a stream.
        truncates: whether the final log shows truncations, so that the client may make them.
    """

    name: str
    store: AsyncEventStore
    history: History
    rng: random.Random
    now: Callable[[], Span]
    deletions: float
    truncates: bool
    _commands: int = 0

    async def burst(self) -> None:
        """Take some steps at once, so that they share calls and batches."""
        async with asyncio.TaskGroup() as group:
            for _ in range(self.rng.choice((1, 1, 3, 6))):
                group.create_task(self._step())

    async def succeed(self) -> None:
        """Decide until an append is accepted."""
        while not await self._decide(self._query()):
            await asyncio.sleep(_RETRY_PAUSE_S)

    async def _step(self) -> None:
        rng = self.rng
        with suppress(*_TRANSIENT):
            if rng.random() < self.deletions:
                await self._delete(rng.choice(_STREAMS))
            else:
                step = rng.choice((self._decide, self._append_loaded, self._append_after))
                await step(self._query())

    async def _delete(self, stream: str) -> None:
        if self.truncates and self.rng.random() < 0.6:
            await self.store.truncate(stream, self.rng.choice((1, 3, 10, 1000)))
        else:
            await self.store.delete(stream)

    async def _append_loaded(self, items: Sequence[Item]) -> None:
        began = self.now()
        loaded = await self.store.load(_query_of(items))
        load = self._loaded(items, loaded, loaded.position, began)
        # Meanwhile, the index advances, and leaders change.
        await asyncio.sleep(self.rng.choice((0, 0, 0, 0.02, 0.5)))
        await self._append(Attempt(self._command(), items, load, loaded.position + 1), loaded, None)

    async def _append_after(self, items: Sequence[Item]) -> None:
        """Append without a load. Tasks that do so at the same moment share a call."""
        end = max([0, *(_end_of(call.outcome) for call in self.history.calls[-10:])])
        start = self.rng.choice((0, end, end, end, max(end - self.rng.randint(1, 4), 0)))
        attempt = Attempt(self._command(), items, start=start)
        await self._append(attempt, _query_of(items), start - 1 if start else None)

    async def _append(self, attempt: Attempt, unless: object, after: int | None) -> None:
        events = self._events(attempt)
        if self.rng.random() < 0.25:
            stream = self.rng.choice(_STREAMS)
            attempt.expected[stream] = await self.store.version(stream)
        append = partial(
            self.store.append_batch, events, expected=attempt.expected, unless=unless, after=after
        )
        await self._call(attempt.name, [attempt], append)

    async def _decide(self, items: Sequence[Item]) -> bool:
        command, attempts, numbers = self._command(), list[Attempt](), count()
        began = self.now()

        def decide(*states: list[Event]) -> list[tuple[str | None, NewEvent]]:
            events = {event.position: event for state in states for event in state}
            load = self._loaded(items, (events[at] for at in sorted(events)), None, began)
            attempts.append(Attempt(f"{command}.{next(numbers)}", items, load))
            return self._events(attempts[-1])

        async def call() -> AppendedEvents | None:
            nonlocal began
            attempts.clear()
            began, tries = self.now(), self.rng.choice((1, 1, 3))
            return await self.store.decide(folds, decide, command_id=command, max_attempts=tries)

        folds = [_query_of([item]).fold(list, _collect) for item in items]
        return await self._call(command, attempts, call)

    async def _call(
        self, command: str, attempts: Sequence[Attempt], call: Callable[[], Awaitable]
    ) -> bool:
        """Retry an unknown outcome, and sometimes a success. Returns whether it is accepted."""
        for _ in range(_MAX_CALLS):
            began = self.now()
            outcome: AppendedEvents | QuorumlogError
            try:
                outcome = await call()
            except (*_TRANSIENT, *REFUSALS, RecordIdReused) as error:
                outcome = error
            span = Span(began.first, self.now().last)
            self.history.calls.append(
                Call(command, attempts[-1] if attempts else None, outcome, span)
            )
            is_accepted = isinstance(outcome, AppendedEvents)
            if not (isinstance(outcome, _TRANSIENT) or (is_accepted and self.rng.random() < 0.15)):
                break
            await asyncio.sleep(_RETRY_PAUSE_S)
        return is_accepted

    def _loaded(
        self, items: Sequence[Item], events: Iterable[Event], position: int | None, began: Span
    ) -> Load:
        span = Span(began.first, self.now().last)
        self.history.loads.append(Load(items, [each.position for each in events], position, span))
        return self.history.loads[-1]

    def _command(self) -> str:
        self._commands += 1
        return f"{self.name} {self._commands}"

    def _query(self) -> list[Item]:
        rng = self.rng
        items = [self._item() for _ in range(rng.choice((1, 1, 1, 2, 3)))]
        return [*items, Item(_UNUSED_TYPES)] if rng.random() < 0.05 else items

    def _item(self) -> Item:
        rng = self.rng
        types = tuple(rng.sample(_TYPES, rng.choice((0, 1, 1, 2))))
        tags = tuple(rng.sample(_TAGS, rng.choice((0, 1, 1, 2, 2))))
        return Item(types, tags, rng.choice(_STREAMS) if rng.random() < 0.25 else None)

    def _events(self, attempt: Attempt) -> list[tuple[str | None, NewEvent]]:
        """Most events match an item of their own query, as those of a real decision do."""
        rng, events = self.rng, []
        attempt.count = rng.choice((1, 1, 2, 3))
        for number in range(attempt.count):
            item = attempt.query[0] if rng.random() < 0.6 else Item()
            data = f"{attempt.name} {number}"
            tags = [*item.tags, *rng.sample(_TAGS, rng.randrange(3))]
            kind = rng.choice(item.types or _TYPES)
            event = NewEvent(data, kind, uuid5(NAMESPACE_OID, data), tags=tags)
            events.append((item.stream or rng.choice((None, None, *_STREAMS)), event))
        return events


def _query_of(items: Iterable[Item]) -> Query:
    return reduce(or_, [Query(item.types, item.tags, stream=item.stream) for item in items])


def _collect(events: list[Event], event: Event) -> None:
    events.append(event)


def _end_of(outcome: object) -> int:
    return outcome.next_position if isinstance(outcome, AppendedEvents) else 0
