"""Admission control: when a node begins the calls of its clients, at every port.

A call begins if two limits allow it, and waits in one line otherwise:

- A *round* is what begins in one iteration of the event loop. Its limit keeps iterations short, so
  that Raft and the calls that bypass the line do not wait long.
- A running call has a *place*. Their limit keeps the queues behind this one short.

docs/design/overload.md has the reasons.
"""

import asyncio
from contextvars import Context
from typing import Final

from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS
from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._base.runtime.tasks import is_being_cancelled
from quorumlog._base.runtime.waiting_line import WaitingLine
from quorumlog.errors import Overloaded

_CALL_WEIGHT: Final = 8
"""A call costs about as much as this many of the keys, commands or batches in it, which weigh 1."""
ROUND_WEIGHT: Final = 32 * _CALL_WEIGHT
RUNNING_WEIGHT: Final = 512 * _CALL_WEIGHT
_MAX_WEIGHT: Final = RUNNING_WEIGHT // 4
_CALL_BYTES: Final = 16 * 1024
"""The memory of a call beside its request."""

PLACE_S: Final = 1.0
"""A call that runs longer loses its place. It probably waits for a leader or a disk, and must not
stop the calls for other partitions."""
MAX_WAIT_S: Final = 5.0

_PAUSE_SHARE: Final = 1 / 8
_PAUSES_S: Final = (0.001, 0.02)
"""A long round is followed by a pause for a share of its time, within these bounds. gRPC needs two
iterations to accept a call, so without many short ones, new calls would hardly reach the line."""


class Ticket:
    """One call, with a request of ``size_bytes`` that has ``items`` keys, commands or batches."""

    __slots__ = ("memory_bytes", "needs_place", "turn", "weight")
    turn: "asyncio.Future[bool]"
    """Of a waiting call. False: it has waited too long."""

    def __init__(self, size_bytes: int, items: int = 0, *, needs_place: bool = True) -> None:
        """A call needs no place if it waits for news, or if its stream has its own limit."""
        self.memory_bytes = _CALL_BYTES + 2 * size_bytes  # encoded and decoded
        self.weight = min(_CALL_WEIGHT + items, _MAX_WEIGHT)
        self.needs_place = needs_place


class AdmissionControl:
    """The running and the waiting calls of one node. Use it like this::

    if not admission.try_begin(ticket):
        await admission.wait(ticket)
    try: ...
    finally: admission.end(ticket)
    """

    def __init__(self, max_bytes: int = DEFAULT_BUDGETS.request_bytes) -> None:
        """``max_bytes`` is the memory of all calls, of which the running ones get a third."""
        self.waiting = self.refused = 0
        self._max_running_bytes = max_bytes // 3
        self._max_waiting_bytes = max_bytes - self._max_running_bytes
        self._line: WaitingLine[Ticket] = WaitingLine()
        self._places: dict[Ticket, float] = {}
        """With the time at which each began, the oldest first."""
        self._round_weight = self._running_weight = 0
        self._running_bytes = self._waiting_bytes = 0
        self._is_round_due = False
        self._lapse: asyncio.TimerHandle | None = None
        # The callbacks work for all calls, and must not keep the variables of one.
        self._context = Context()

    def try_begin(self, ticket: Ticket) -> bool:
        """Begin the call if it need not wait."""
        if self._line or not self._has_room():
            return False
        self._begin(ticket)
        # Not for each call, because that would add an iteration to the calls of a quiet node.
        if self._round_weight >= ROUND_WEIGHT // 4:
            self._plan_round()
        return True

    async def wait(self, ticket: Ticket, limit_s: float | None = MAX_WAIT_S) -> None:
        """Return when the call begins. It is one of the scheduler's ``CLIENT``.

        Raises:
            Overloaded: the line is full, or ``limit_s`` has passed. Never with None, which is for
                connections that read no further request meanwhile.
        """
        client = CLIENT.get()
        # A client whose calls fill the line leaves a quarter for the first calls of the others.
        share = 0.75 if self._line.has_client(client) else 1.0
        if limit_s is not None and self._waiting_bytes >= share * self._max_waiting_bytes:
            raise self._refusal("its queue is full")
        loop = asyncio.get_running_loop()
        ticket.turn = loop.create_future()
        timer = None if limit_s is None else loop.call_later(limit_s, _expire, ticket.turn)
        self._line.add(ticket, client)
        self.waiting += 1
        self._waiting_bytes += ticket.memory_bytes
        self._plan_round()
        try:
            if not await ticket.turn:
                raise self._refusal(f"this call has waited for {limit_s:.1f} s")
        except BaseException:
            self._line.give_up(ticket, client)
            self.end(ticket)  # it may have been cancelled just after its turn
            raise
        finally:
            self.waiting -= 1
            self._waiting_bytes -= ticket.memory_bytes
            if timer is not None:
                timer.cancel()

    def end(self, ticket: Ticket) -> None:
        """Free the place of a call, if it has one. A cancelled call does that in its own task."""
        if self._places.pop(ticket, None) is not None:
            self._running_weight -= ticket.weight
            self._running_bytes -= ticket.memory_bytes
            if self._line:
                if is_being_cancelled():
                    self._line.note_too_late()
                self._plan_round()

    def _has_room(self) -> bool:
        return (
            self._round_weight < ROUND_WEIGHT
            and self._running_weight < RUNNING_WEIGHT
            and self._running_bytes < self._max_running_bytes
        )

    def _begin(self, ticket: Ticket) -> None:
        self._round_weight += ticket.weight
        if ticket.needs_place:
            self._places[ticket] = asyncio.get_running_loop().time()
            self._running_weight += ticket.weight
            self._running_bytes += ticket.memory_bytes

    def _plan_round(self) -> None:
        if not self._is_round_due:
            self._is_round_due = True
            asyncio.get_running_loop().call_soon(self._run_round, context=self._context)

    def _run_round(self) -> None:
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        self._round_weight = 0
        if self._lapse is not None:
            self._lapse.cancel()
            self._lapse = None
        while self._places and self._first_lapse_s() <= now_s:
            self.end(next(iter(self._places)))
        while self._line and self._has_room():
            ticket = self._line.take()
            if not ticket.turn.done():
                self._begin(ticket)
                ticket.turn.set_result(True)
        if self._round_weight:
            # Callbacks run in order, so this one follows the first steps of these calls.
            loop.call_soon(self._end_round, now_s)
            return
        self._is_round_due = False
        if self._line:
            self._lapse = loop.call_at(self._first_lapse_s(), self._plan_round)

    def _end_round(self, began_s: float) -> None:
        loop = asyncio.get_running_loop()
        shortest_s, longest_s = _PAUSES_S
        pause_s = (loop.time() - began_s) * _PAUSE_SHARE
        if self._line and pause_s >= shortest_s:
            loop.call_later(min(pause_s, longest_s), self._run_round)
        else:
            loop.call_soon(self._run_round)

    def _first_lapse_s(self) -> float:
        return next(iter(self._places.values())) + PLACE_S

    def _refusal(self, cause: str) -> Overloaded:
        self.refused += 1
        return Overloaded(
            f"the node gets more calls than it can serve, and {cause}: try again later, with "
            "fewer calls at a time"
        )


def _expire(turn: "asyncio.Future[bool]") -> None:
    if not turn.done():
        turn.set_result(False)
