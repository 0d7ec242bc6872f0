"""How far a projection is, and the callers that wait for a position."""

import heapq
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import count
from threading import Lock
from typing import Final, Literal

from quorumlog._base.scalars import argument
from quorumlog.errors import InvalidArgument
from quorumlog.eventstore.models import AppendedEvents, Event

RunnerState = Literal["starting", "waiting", "building", "live", "stopped"]
"""``waiting``: another runner works on the version. ``building``: readers see an earlier version.
``live``: readers see this version. ``stopped``: the runner was stopped, or has failed."""

_MIN_LIMIT: Final = 1000


@dataclass(frozen=True, slots=True)
class Progress:
    """The state of a runner at one moment.

    Attributes:
        position: all events before it are applied, or were set aside.
        end_position: the end of the event store. It is up to a second old while there are events to
            apply.
        positions_per_s: the present speed. 0: it is not known yet.
        error: the last exception of a handler, the database or the store. None: there was no error
            since the last event that was applied, or the store is available again.
    """

    state: RunnerState
    position: int
    end_position: int
    positions_per_s: float
    error: BaseException | None

    @property
    def lag(self) -> int:
        """The number of positions that are not applied yet."""
        return max(0, self.end_position - self.position)

    @property
    def share(self) -> float:
        """The share of the store that is applied, from 0 to 1."""
        return 1.0 if self.lag == 0 else self.position / self.end_position

    @property
    def remaining_s(self) -> float | None:
        """The estimated time until there is no lag. None: it is not known."""
        if self.lag == 0:
            return 0.0
        return self.lag / self.positions_per_s if self.positions_per_s else None


def end_of(events: AppendedEvents | Event | int) -> int:
    """The position after ``events``, which can be one position."""
    if isinstance(events, AppendedEvents):
        return events.next_position
    if isinstance(events, Event):
        return events.position + 1
    if type(position := argument(events)) is int:
        return position + 1
    raise InvalidArgument(
        "wait_for needs the result of an append, an event or its position, not "
        f"{type(events).__name__}"
    )


class Waiters:
    """The callers that wait until a projection has applied an event. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._position = 0
        self._error: BaseException | None = None
        self._numbers = count()
        self._waiting: list[tuple[int, int, Future[None]]] = []
        """A heap by position. The numbers keep futures from being compared."""
        self._limit = _MIN_LIMIT

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def wait_for(self, position: int) -> Future[None]:
        """A future that is done when all events before ``position`` are applied."""
        future: Future[None] = Future()
        with self._lock:
            if self._position >= position:
                future.set_result(None)
            elif self._error is not None:
                future.set_exception(self._error)
            else:
                if len(self._waiting) >= self._limit:
                    # Those that have given up are only removed here.
                    self._waiting = [each for each in self._waiting if not each[2].cancelled()]
                    heapq.heapify(self._waiting)
                    self._limit = max(_MIN_LIMIT, 2 * len(self._waiting))
                heapq.heappush(self._waiting, (position, next(self._numbers), future))
        return future

    def advance(self, position: int) -> None:
        """All events before ``position`` are applied."""
        reached = []
        with self._lock:
            self._position = position
            while self._waiting and self._waiting[0][0] <= position:
                reached.append(heapq.heappop(self._waiting)[2])
        for future in reached:
            # False: the caller has given up.
            if future.set_running_or_notify_cancel():
                future.set_result(None)

    def end(self, error: BaseException) -> None:
        """No further events will be applied."""
        with self._lock:
            self._error = error
            waiting, self._waiting = self._waiting, []
        for _, _, future in waiting:
            if future.set_running_or_notify_cancel():
                future.set_exception(error)
