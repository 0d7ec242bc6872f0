"""Checks a history of competing decisions against the final log of their event store.

A *command* is one intention of a client, and fixes the ids of its events. The client may *call* it
several times. Each call sends one or more *attempts*, which are events with their conditions. An
event's data names its attempt, so the log tells which one is stored, even without a response.

Time is counted in *ticks*, which never decrease along the log. The state at a tick has all changes
through it. The check shares no code with the store's queries.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from json import loads
from math import inf
from typing import NamedTuple

from quorumlog import ABSENT, QueryConflict, QuorumlogError, RecordIdReused, WrongExpectedVersion
from quorumlog.eventstore import AppendedEvents
from quorumlog.log.format.indexed import TAGS, TYPE
from quorumlog.types import Expectation, Record

REFUSALS = (QueryConflict, WrongExpectedVersion)


class Anomaly(AssertionError):
    """The log does not explain what a client has seen."""


class Item(NamedTuple):
    types: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    stream: str | None = None


class Span(NamedTuple):
    """An operation has begun at the tick ``first`` or later, and ended at ``last`` or earlier."""

    first: int
    last: float


class Load(NamedTuple):
    """``position`` is None for the load of ``decide``, which does not tell it."""

    query: Sequence[Item]
    positions: list[int]
    position: int | None
    span: Span


@dataclass(slots=True)
class Attempt:
    """Its condition is ``query`` from the position ``start`` on, and the events of ``load``."""

    name: str
    query: Sequence[Item]
    load: Load | None = None
    start: int = 0
    expected: dict[str, Expectation] = field(default_factory=dict)
    count: int = 0


class Call(NamedTuple):
    """``attempt`` is its last one. Only a conflict makes a call continue with another."""

    command: str
    attempt: Attempt | None
    outcome: AppendedEvents | QuorumlogError
    span: Span


@dataclass(slots=True)
class Stored:
    """An event.

    Attributes:
        deleted_at: the tick at which its stream was deleted or truncated beyond it.
        deleted_by: the first position after that. A deletion may share its tick with appends.
    """

    position: int
    tick: int
    stream: str
    version: int
    type: str
    tags: frozenset[str]
    attempt: str
    number: int
    deleted_at: float = inf
    deleted_by: float = inf

    def matches(self, query: Iterable[Item]) -> bool:
        return any(
            (not item.types or self.type in item.types)
            and self.tags.issuperset(item.tags)
            and item.stream in (None, self.stream)
            for item in query
        )


class FinalLog:
    """All that was ever committed. Call its first three methods in the order of the log."""

    def __init__(self) -> None:
        self.events: dict[int, Stored] = {}
        self._ends: dict[int, int] = {0: 0}
        """The position after the last record, at each tick that has changed something."""
        self._end = 0
        self._starts: list[tuple[int, int]] = [(0, 0)]
        self._versions: dict[str, int] = {}

    def add(self, tick: int, record: Record, version: int | None = None) -> None:
        """Without ``version``, the records of each stream are counted."""
        stream = (record.key or b"").decode()
        if version is None:
            version = self._versions[stream] = self._versions.get(stream, -1) + 1
        self._ends[tick] = self._end = record.offset + 1
        if record.value is None:
            self.truncate(tick, stream, record.offset)
            return
        attempt, _, number = loads(record.value).rpartition(" ")
        kind, tags = record.headers[TYPE].decode(), loads(record.headers.get(TAGS, b"[]"))
        self.events[record.offset] = Stored(
            record.offset, tick, stream, version, kind, frozenset(tags), attempt, int(number)
        )

    def truncate(self, tick: int, stream: str, before_position: int) -> None:
        self._ends[tick] = self._end
        for event in self.events.values():
            if event.stream == stream and event.position < before_position:
                event.deleted_at = min(event.deleted_at, tick)
                event.deleted_by = min(event.deleted_by, self._end)

    def expire(self, tick: int, before_position: int) -> None:
        self._starts.append((tick, before_position))

    def start_at(self, tick: float) -> int:
        return max(start for at, start in self._starts if at <= tick)

    def is_removed(self, event: Stored, tick: float) -> bool:
        is_deleted = event.deleted_at != inf and event.deleted_at <= tick
        return is_deleted or event.position < self.start_at(tick)

    def moments(self, span: Span) -> list[tuple[int, int]]:
        """A tick and the end of the log for each state during ``span``."""
        first = max(tick for tick in self._ends if tick <= span.first)
        return [(tick, end) for tick, end in self._ends.items() if first <= tick <= span.last]

    def matching(self, query: Sequence[Item], tick: int, end: int) -> list[int]:
        """The positions before ``end`` that match, and are not deleted at ``tick``."""
        return [
            position
            for position, event in self.events.items()
            if position < end and event.deleted_at > tick and event.matches(query)
        ]


@dataclass(slots=True)
class History:
    """What the clients have seen."""

    loads: list[Load] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)

    def check(self, log: FinalLog) -> None:
        """Raises Anomaly."""
        for load in self.loads:
            _check_load(log, load)
        copies = self._copies(log)
        for of_command in copies.values():
            for earlier, later in pairwise(of_command):
                # The store knows an id only while it has the event.
                if not any(log.is_removed(event, later[0].tick) for event in earlier):
                    raise Anomaly(f"a command is stored twice: {earlier}, and {later}")
        for call in self.calls:
            _check_call(log, call, copies.get(call.command, []))

    def _copies(self, log: FinalLog) -> dict[str, list[list[Stored]]]:
        """The stored appends of each command, whose conditions are checked."""
        unrefused = {
            call.attempt.name: (call.command, call.attempt)
            for call in self.calls
            if call.attempt is not None and not isinstance(call.outcome, REFUSALS)
        }
        appends: list[list[Stored]] = []
        for event in log.events.values():
            if event.number == 0:
                appends.append([])
            appends[-1].append(event)
        copies: dict[str, list[list[Stored]]] = {}
        for events in appends:
            first = events[0]
            if first.attempt not in unrefused:
                raise Anomaly(f"a refused append is stored: {first}")
            command, attempt = unrefused[first.attempt]
            whole = [(attempt.name, first.position + number) for number in range(attempt.count)]
            if [(event.attempt, event.position) for event in events] != whole:
                raise Anomaly(f"an append is torn: {attempt} is stored as {events}")
            _check_conditions(log, attempt, first)
            copies.setdefault(command, []).append(events)
        return copies


def _check_load(log: FinalLog, load: Load) -> None:
    """Retention need not be of the same moment: a node may still have what it has released."""
    start = min([log.start_at(load.span.last), *load.positions[:1]])
    for tick, end in log.moments(load.span):
        matching = [each for each in log.matching(load.query, tick, end) if each >= start]
        if matching == load.positions and load.position in (None, end - 1):
            return
    raise Anomaly(f"a load is of no moment: {load}")


def _check_conditions(log: FinalLog, attempt: Attempt, first: Stored) -> None:
    load, start = attempt.load, attempt.start
    seen = [] if load is None else load.positions
    if load is not None:
        start = min([log.start_at(load.span.last), *seen[:1]])
        start = start if load.position is None else min(start, load.position + 1)
    earlier = [event for event in log.events.values() if event.position < first.position]
    present = [event for event in earlier if event.deleted_by > first.position]
    for event in present:
        if event.position >= start and event.position not in seen and event.matches(attempt.query):
            raise Anomaly(f"an accepted append has missed an event: {attempt} and {event}")
    for position in seen:
        event = log.events[position]
        if event.deleted_by <= first.position and position >= log.start_at(first.tick):
            raise Anomaly(f"an accepted append has loaded a deleted event: {attempt} and {event}")
    for stream, expected in attempt.expected.items():
        newest = next((each for each in reversed(present) if each.stream == stream), None)
        is_gone = newest is None or newest.position < log.start_at(first.tick)
        if not (is_gone if expected is ABSENT else newest and newest.version == expected):
            raise Anomaly(f"an accepted append has expected another version: {attempt}, {newest}")


def _check_call(log: FinalLog, call: Call, copies: Sequence[Sequence[Stored]]) -> None:
    outcome, span = call.outcome, call.span
    intact = [
        events
        for events in copies
        if events[0].tick <= span.first
        and not any(log.is_removed(event, span.last) for event in events)
    ]
    if isinstance(outcome, AppendedEvents):
        events = next((each for each in copies if each[0].position == outcome.position), None)
        if events is None or events[0].tick > span.last:
            raise Anomaly(f"an acknowledged append is not committed: {call}")
        is_whole = not any(log.is_removed(event, span.last) for event in events)
        if is_whole and outcome.versions != tuple(event.version for event in events):
            raise Anomaly(f"an append has returned wrong versions: {call} for {events}")
        if intact and not outcome.is_duplicate:
            raise Anomaly(f"a retry is not marked as a duplicate: {call}")
    elif isinstance(outcome, RecordIdReused):
        if not any(log.is_removed(event, span.last) for events in copies for event in events):
            raise Anomaly(f"a retry has not returned the first result: {call}")
    elif isinstance(outcome, REFUSALS) and intact:
        raise Anomaly(f"a retry has not returned the first result: {call}")
    if isinstance(outcome, QueryConflict) and not _is_justified(log, call, outcome):
        raise Anomaly(f"a conflict has no cause: {call}")


def _is_justified(log: FinalLog, call: Call, conflict: QueryConflict) -> bool:
    """This also shows that unrelated appends cause no conflict."""
    attempt, span = call.attempt, call.span
    assert attempt is not None
    load, event = attempt.load, log.events.get(conflict.position)
    seen = [] if load is None else load.positions
    if conflict.cause == "expired":
        is_own = (load and load.position is None) or conflict.position == attempt.start - 1
        return bool(is_own) and conflict.position + 1 < log.start_at(span.last)
    if event is None or event.tick > span.last or event.stream != conflict.stream:
        return False
    if conflict.cause == "deleted":
        return event.position in seen and log.is_removed(event, span.last)
    return (
        conflict.cause == "appended"
        and event.type == conflict.type
        and event.matches(attempt.query)
        and event.position >= attempt.start
        and event.position not in seen
        and event.deleted_at > span.first
    )
