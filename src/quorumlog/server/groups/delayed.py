"""The records of one partition of a queue that wait for a time. It does no I/O.

There can be millions of them. So they stay encoded as in the keys ``pending``, and there is one
timer for each chunk and clock, not one for each record.

There are two clocks. The delay before another attempt counts by the table's clock. A time that the
producer has scheduled counts by the wall clock, and its state has the flag ``IS_SCHEDULED``.

The *table's clock* is that of the table which stores the queue; it also ends leases. The owner,
``queue_state.py``, calls :meth:`Delayed.take_due` as time passes, and makes the returned records
available to queue consumers. In an ordered queue, a record is *blocked* while an earlier record of
its key is unfinished.
"""

from collections.abc import Callable, Sequence
from typing import Final

from quorumlog._shared.tables.containers import SortedSet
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

Times = tuple[int, int]
"""The present time in ms by the table's clock, and by the wall clock. :func:`clock_of` is the
index."""

_TABLE_CLOCK: Final = 0
_WALL_CLOCK: Final = IS_SCHEDULED

_CHUNK_BITS: Final = 64


def clock_of(state: State) -> int:
    """The clock by which ``state`` is due, as an index into ``Times``."""
    return state[FLAGS] & IS_SCHEDULED


class _Timers:
    """The timers of one clock: at most one time for each chunk."""

    def __init__(self) -> None:
        self._by_chunk: dict[int, int] = {}
        self._sorted: SortedSet[int] = SortedSet()
        """Each timer is one number: the time in the high bits, and the chunk in the low ones.
        Tuples would sort alike, but the garbage collector would have to visit them."""

    def set_by(self, chunk: int, due_ms: int) -> None:
        """Set the timer of the chunk, unless it has an earlier one."""
        timer = due_ms << _CHUNK_BITS | chunk
        before = self._by_chunk.get(chunk)
        if before is None or timer < before:
            if before is not None:
                self._sorted.remove(before)
            self._by_chunk[chunk] = timer
            self._sorted.add(timer)

    def next_ms(self) -> int | None:
        first = self._sorted.first()
        return None if first is None else first >> _CHUNK_BITS

    def pop_due(self, now_ms: int) -> int | None:
        """Remove the earliest timer and return its chunk; None if it is not due yet."""
        first = self._sorted.first()
        if first is None or first >> _CHUNK_BITS > now_ms:
            return None
        self._sorted.remove(first)
        chunk = first % (1 << _CHUNK_BITS)
        del self._by_chunk[chunk]
        return chunk


class Delayed:
    """The delayed records of one partition, with their timers.

    Attributes:
        chunks: the encoded states by the number of their chunk, in any order within a chunk.
        count: the number of these states.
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
        """Let the chunk's timer on each clock fire no later than the earliest of ``states``."""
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
        self._set_timers(chunk, [state for state in self.states(chunk) if state[PLACE] == place])

    def until_next_ms(self, times: Times) -> float:
        """The time until the next timer is due: negative if it is overdue, infinite if none."""
        until_ms = float("inf")
        for timers, now_ms in zip(self._timers, times, strict=True):
            due_ms = timers.next_ms()
            if due_ms is not None:
                until_ms = min(until_ms, due_ms - now_ms)
        return until_ms

    def take_due(
        self, times: Times, is_blocked: Callable[[int, State], bool]
    ) -> tuple[int, list[State]] | None:
        """Remove and return the states of one chunk whose time has come. None: no timer is due.

        The result is the number of the chunk, and its due states. These can be none although other
        chunks are due, so the caller continues until it gets None.

        Those that are blocked stay without a timer, until :meth:`unblock` is called for them.
        """
        chunk = self._timers[_TABLE_CLOCK].pop_due(times[_TABLE_CLOCK])
        if chunk is None:
            chunk = self._timers[_WALL_CLOCK].pop_due(times[_WALL_CLOCK])
        if chunk is None:
            return None
        later: list[State] = []
        blocked: list[State] = []
        due: list[State] = []
        for state in self.states(chunk):
            if state[DUE_MS] > times[clock_of(state)]:
                later.append(state)
            elif is_blocked(chunk, state):
                blocked.append(state)
            else:
                due.append(state)
        if due:
            self.count -= len(due)
            if later or blocked:
                self.chunks[chunk] = encode_states(later + blocked)
            else:
                del self.chunks[chunk]
        self._set_timers(chunk, later)
        return chunk, due
