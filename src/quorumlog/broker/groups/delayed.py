"""The records of one partition of a queue that wait for a time. It does no I/O.

There can be millions of them. So they stay encoded as in the keys ``pending``, and there is one
timer for each chunk and clock, not one for each record.
"""

from collections.abc import Callable, Sequence
from typing import Final

from quorumlog.protocol.pending_jobs import (
    CHUNK,
    DUE_MS,
    FLAGS,
    IS_SCHEDULED,
    PLACE,
    State,
    encode_states,
    states_in,
)
from quorumlog.tables.containers import SortedSet

Times = tuple[int, int]
"""By the table's clock, and by the wall clock. ``clock_of`` is the index."""

_CHUNK_BITS: Final = 64


def clock_of(state: State) -> int:
    return state[FLAGS] & IS_SCHEDULED


class _Timers:
    """At most one time for each chunk."""

    def __init__(self) -> None:
        self._by_chunk: dict[int, int] = {}
        self._sorted: SortedSet[int] = SortedSet()
        """Each number has a time and a chunk. The garbage collector would have to visit tuples."""

    def set_by(self, chunk: int, due_ms: int) -> None:
        """Set the timer of the chunk, unless it has an earlier one."""
        timer, before = due_ms << _CHUNK_BITS | chunk, self._by_chunk.get(chunk)
        if before is None or timer < before:
            if before is not None:
                self._sorted.remove(before)
            self._by_chunk[chunk] = timer
            self._sorted.add(timer)

    def next_ms(self) -> int | None:
        first = self._sorted.first()
        return None if first is None else first >> _CHUNK_BITS

    def pop_due(self, now_ms: int) -> int | None:
        first = self._sorted.first()
        if first is None or first >> _CHUNK_BITS > now_ms:
            return None
        self._sorted.remove(first)
        chunk = first % (1 << _CHUNK_BITS)
        del self._by_chunk[chunk]
        return chunk


class Delayed:
    """
    Attributes:
        chunks: the encoded states, in any order within a chunk.
    """

    def __init__(self) -> None:
        self.chunks: dict[int, bytes] = {}
        self.count = 0
        self._timers = _Timers(), _Timers()

    def add(self, chunk: int, states: Sequence[State], encoded: bytes) -> None:
        """``encoded`` is the encoding of ``states``. It is not copied if the chunk is new."""
        self.chunks[chunk] = self.chunks.get(chunk, b"") + encoded
        self.count += len(states)
        self._set_timers(chunk, states)

    def _set_timers(self, chunk: int, states: Sequence[State]) -> None:
        earliest: dict[int, int] = {}
        for state in states:
            clock, due_ms = state[FLAGS] & IS_SCHEDULED, state[DUE_MS]
            if due_ms <= earliest.get(clock, due_ms):
                earliest[clock] = due_ms
        for clock, due_ms in earliest.items():
            self._timers[clock].set_by(chunk, due_ms)

    def states(self, chunk: int) -> list[State]:
        return states_in(self.chunks.get(chunk, b""))

    def unblock(self, offset: int) -> None:
        """The record no longer waits for its key. Its time may have come before."""
        chunk, place = divmod(offset, CHUNK)
        self._set_timers(chunk, [each for each in self.states(chunk) if each[PLACE] == place])

    def until_next_ms(self, times: Times) -> float:
        due = zip((each.next_ms() for each in self._timers), times, strict=True)
        return min((at - now for at, now in due if at is not None), default=float("inf"))

    def take_due(
        self, times: Times, is_blocked: Callable[[int, State], bool]
    ) -> tuple[int, list[State]] | None:
        """Remove and return the states of one chunk whose time has come. None: no timer is due.

        Those that are blocked stay without a timer, until :meth:`unblock` is called for them.
        """
        if (chunk := self._timers[0].pop_due(times[0])) is None:
            chunk = self._timers[1].pop_due(times[1])
        if chunk is None:
            return None
        later, blocked, due = list[State](), list[State](), list[State]()
        for state in self.states(chunk):
            if state[DUE_MS] > times[clock_of(state)]:
                later.append(state)
            else:
                (blocked if is_blocked(chunk, state) else due).append(state)
        if due:
            self.count -= len(due)
            if later or blocked:
                self.chunks[chunk] = encode_states(later + blocked)
            else:
                del self.chunks[chunk]
        self._set_timers(chunk, later)
        return chunk, due
