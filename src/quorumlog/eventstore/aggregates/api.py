"""``Aggregates`` and ``AsyncAggregates``, which ``store.aggregates(cls, fold)`` returns.

They load a stream as an instance of the program's class, its state, and run commands on it. Both
only pass their arguments to an ``Engine``, whose coroutines do the work. For threads, these
coroutines block instead of suspending (``calls.py``).

A command calls the program's function ``decide`` with the state, and appends the events that it
returns, on the condition that the stream has not changed. ``in_turn`` lets the commands of one
store on one stream run one after the other, which only saves conflicts.
"""

from collections.abc import Callable, Mapping
from datetime import datetime
from functools import partial
from types import EllipsisType
from typing import Generic, TypeVarTuple
from uuid import UUID

from quorumlog.eventstore.aggregates.calls import TaskCalls, ThreadCalls, finish
from quorumlog.eventstore.aggregates.engine import Aggregate, Command, Engine
from quorumlog.eventstore.aggregates.states import S
from quorumlog.eventstore.models import Event, Expected
from quorumlog.eventstore.translation import stream_key

Arguments = TypeVarTuple("Arguments")


class Aggregates(Generic[S]):
    """The streams of a store as instances of one class. ``store.aggregates`` returns it. Change a
    stream with ``execute``, and query it with ``load``. Any number of threads may use it."""

    def __init__(self, engine: Engine[S], calls: ThreadCalls) -> None:
        """Use :meth:`EventStore.aggregates`."""
        self._engine = engine
        self._calls = calls

    def load(self, stream: str, *, as_of: int | datetime | None = None) -> Aggregate[S]:
        """The state after all events of ``stream``. Choose it for queries. To change the stream,
        call ``execute``, which gets the state itself.

        A time includes all events of its millisecond. Only a store object's own last 10,000 appends
        can be told apart more finely, so keep a ``version`` for an exact point.

        Erased events are also erased in an earlier state.

        Args:
            as_of: only the events up to this version, or those that were appended up to this time.
                They are all folded, without a snapshot. Beyond the end: the present state.

        Raises:
            NotFound: the stream has events, but those up to ``as_of`` were truncated or deleted.
            ConfigError: its first events are gone, and ``aggregates`` got no ``allow_truncated``.
        """
        return finish(self._engine.load(stream, as_of))

    def execute(
        self,
        stream: str,
        decide: Callable[[S, *Arguments], object],
        *arguments: *Arguments,
        expected: Expected | EllipsisType = ...,
        command_id: str | UUID | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Aggregate[S]:
        """Append the events that ``decide(state, *arguments)`` returns, and return the new state.

        If another writer was faster, ``decide`` has to give the same events again on the earlier
        state, unless ``aggregates`` got ``max_attempts``. It is then called with the newer state.
        If it raises an exception, or the fold does for a new event, nothing is appended.

        Args:
            decide: returns an event, a list of events or None, or yields events. It gets a copy of
                the state, and must not consume or change anything else.
            arguments: each call gets the same objects. Pass times, ids and random values here.
            expected: decide only if the stream has this version, or is ``ABSENT`` or ``PRESENT``.
                Only with ``PRESENT`` is ``decide`` called again after another writer was faster.
            command_id: if a command with this id has appended to the stream, append nothing, and
                return the present state with ``appended.is_duplicate``, whatever is expected. The
                ids of the events are derived from it.
            caused_by, metadata: as in :meth:`EventStore.append`.

        Raises:
            WrongExpectedVersion: the stream is not as ``expected``. Or other writers were faster in
                all attempts, or in one whose decision is not repeatable. Nothing was appended.
            OutcomeUnknown: the events may have been appended. Repeat the call only with the same
                ``command_id``.
        """
        command = Command(stream, decide, arguments, command_id, caused_by, metadata, expected)
        key = stream_key(stream)
        return self._calls.in_turn(key, partial(self._engine.execute, key, command))


class AsyncAggregates(Generic[S]):
    """The streams of a store as instances of one class, for the tasks of one event loop.
    ``AsyncEventStore.aggregates`` returns it. Change a stream with ``execute``, and query it with
    ``load``. A cancelled command may still append its events."""

    def __init__(self, engine: Engine[S], calls: TaskCalls) -> None:
        """Use :meth:`AsyncEventStore.aggregates`."""
        self._engine = engine
        self._calls = calls

    async def load(self, stream: str, *, as_of: int | datetime | None = None) -> Aggregate[S]:
        """The state after all events of ``stream``. Choose it for queries. To change the stream,
        call ``execute``, which gets the state itself.

        A time includes all events of its millisecond. Only a store object's own last 10,000 appends
        can be told apart more finely, so keep a ``version`` for an exact point.

        Erased events are also erased in an earlier state.

        Args:
            as_of: only the events up to this version, or those that were appended up to this time.
                They are all folded, without a snapshot. Beyond the end: the present state.

        Raises:
            NotFound: the stream has events, but those up to ``as_of`` were truncated or deleted.
            ConfigError: its first events are gone, and ``aggregates`` got no ``allow_truncated``.
        """
        return await self._engine.load(stream, as_of)

    async def execute(
        self,
        stream: str,
        decide: Callable[[S, *Arguments], object],
        *arguments: *Arguments,
        expected: Expected | EllipsisType = ...,
        command_id: str | UUID | None = None,
        caused_by: Event | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Aggregate[S]:
        """Append the events that ``decide(state, *arguments)`` returns, and return the new state.

        If another writer was faster, ``decide`` has to give the same events again on the earlier
        state, unless ``aggregates`` got ``max_attempts``. It is then called with the newer state.
        If it raises an exception, or the fold does for a new event, nothing is appended.

        Args:
            decide: returns an event, a list of events or None, or yields events. It gets a copy of
                the state, and must not consume or change anything else.
            arguments: each call gets the same objects. Pass times, ids and random values here.
            expected: decide only if the stream has this version, or is ``ABSENT`` or ``PRESENT``.
                Only with ``PRESENT`` is ``decide`` called again after another writer was faster.
            command_id: if a command with this id has appended to the stream, append nothing, and
                return the present state with ``appended.is_duplicate``, whatever is expected. The
                ids of the events are derived from it.
            caused_by, metadata: as in :meth:`EventStore.append`.

        Raises:
            WrongExpectedVersion: the stream is not as ``expected``. Or other writers were faster in
                all attempts, or in one whose decision is not repeatable. Nothing was appended.
            OutcomeUnknown: the events may have been appended. Repeat the call only with the same
                ``command_id``.
        """
        command = Command(stream, decide, arguments, command_id, caused_by, metadata, expected)
        key = stream_key(stream)
        return await self._calls.in_turn(key, partial(self._engine.execute, key, command))
