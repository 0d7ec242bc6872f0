"""Linearizable reads: a read round or the lease confirms them (§8; dissertation §6.4).

A *read round* is a number in every AppendRequest that the response returns. A response to round
``r`` means that at some time after ``r`` was opened, its sender knew no newer leader. Responses of
a majority mean that no other leader was elected before ``r`` was opened. So the commit index of
this leader at that time was not behind that of any other member, if the no-op of its term was
committed.

The *lease* confirms reads without a round trip. A member that accepts a request of a leader grants
no vote for an election timeout E of its own clock, even after a restart. So no other leader was
elected as long as a majority has answered a round that was opened less than ``lease_fraction`` * E
ago by the clock of the leader. Clocks may run too fast or too slow by a fraction d. Then at most
0.75 E / (1 - d) have passed when the leader stops to rely on the lease, and the followers keep
their promise for at least E / (1 + d). With d = 0.1 these are 0.83 E and 0.91 E; from d = 1/7 on,
the lease would be unsafe.

A round counts from the time when it was *opened*, before any request with it was sent. If it
counted from the arrival of the response, the lease would include the time of the round trip, in
which the promise already runs. TimeoutNow ends the promises at an unknown time, so a leader that
has sent it has no lease again in that term.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from quorumlog.errors import Overloaded
from quorumlog.types import Index

_NEVER: Final = float("-inf")


@dataclass(frozen=True, slots=True)
class _Read:
    """A read that waits until a majority has answered ``round``. It may then be served at
    ``index``."""

    number: int
    round: int
    index: Index


class Reads:
    """The read rounds of one leader in one term, and the reads that wait for them."""

    def __init__(self, now: float, *, keep_s: float, max_waiting: int) -> None:
        """``keep_s``: for how long after it was opened a round can extend the lease."""
        self.round = 1
        """The newest round. Every request contains it."""
        self._keep_s = keep_s
        self._max_waiting = max_waiting
        self._opened_at: deque[float] = deque([now])
        self._is_round_sent = False
        self.waiting: deque[_Read] = deque()
        self.count = 0
        """The number of reads that have waited for a round."""

    def round_sent(self) -> None:
        """A request with ``round`` was sent, so later reads need a new round."""
        self._is_round_sent = True

    def open_round(self, now: float) -> None:
        """Start a new round, unless no request with the present one was sent yet."""
        if not self._is_round_sent:
            return
        self._is_round_sent = False
        self.round += 1
        opened_at = self._opened_at
        opened_at.append(now)
        while opened_at[0] < now - self._keep_s:
            opened_at.popleft()

    def renew_round(self, now: float, max_age_s: float) -> bool:
        """Start a new round if the present one is older than ``max_age_s``. Returns whether it
        is."""
        is_old = now - self._opened_at[-1] > max_age_s
        if is_old:
            self.open_round(now)
        return is_old

    def opened_at(self, number: int) -> float:
        """When round ``number`` was opened; minus infinity if it is too old for the lease."""
        at = number - self.round - 1
        return self._opened_at[at] if at >= -len(self._opened_at) else _NEVER

    def wait(self, index: Index, now: float) -> int:
        """Add a read that needs ``index`` to be committed and a round from now on to be confirmed.

        Returns:
            The number of the read.

        Raises:
            Overloaded: too many reads are waiting.
        """
        if len(self.waiting) >= self._max_waiting:
            raise Overloaded(
                f"{self._max_waiting} reads are already waiting for this leader to be confirmed: "
                "try again in a moment"
            )
        self.open_round(now)
        self.count += 1
        self.waiting.append(_Read(self.count, self.round, index))
        return self.count

    def take_confirmed(self, confirmed_round: int, commit_index: Index) -> list[tuple[int, Index]]:
        """(number, index) of the confirmed reads, in order. Each may be answered once ``index`` is
        applied."""
        confirmed: list[tuple[int, Index]] = []
        waiting = self.waiting
        # Rounds and indexes never decrease from one read to the next.
        while waiting and waiting[0].round <= confirmed_round and waiting[0].index <= commit_index:
            read = waiting.popleft()
            confirmed.append((read.number, read.index))
        return confirmed
