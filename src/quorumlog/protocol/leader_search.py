"""The loop that takes a request to a leader: for clients, for nodes that forward, and for backups.

They differ in whom they can ask. The rules are the same (docs/design/failures.md#silent-leaders):

- Each attempt is a ``Wait``, so it leaves a silent node when another one leads.
- A *hint*, the leader that a node or the watch names, is followed at once. One that leads back to
  a node that has just failed is not, because until their election, all followers name that one.
- An overloaded leader gets the next attempt too, after a longer pause.
- The final error is the last one that names a cause.
"""

import asyncio
from abc import ABC, abstractmethod
from random import Random
from typing import Final, Generic, TypeGuard, TypeVar

from quorumlog._base.runtime.backoff import Backoff
from quorumlog.errors import (
    Corrupt,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    QuorumlogError,
    Unavailable,
)
from quorumlog.protocol.leader_watch import Wait

T = TypeVar("T")

BACKOFF_S: Final = (0.02, 0.1)
"""Short, because an election takes about half a second, and callers should continue soon after."""
_OVERLOAD_BACKOFF_S: Final = (0.05, 1.0)
"""Long, because even a refusal takes some of the node's time."""
_MAX_HINTS: Final = 3
"""In a row without a pause, because nodes that are behind can name each other in a circle."""
_SHORT_ATTEMPT_S: Final = 1.25


class LeaderSearch(ABC, Generic[T]):
    """The attempts of one request.

    Attributes:
        failure: the error to report if there is no time for another attempt.
        failed_address: the node of the last attempt, if another one may do better.
        unreached: hints to this node are not followed.
    """

    failure: QuorumlogError | None = None
    failed_address: str | None = None
    backoff_s = BACKOFF_S
    unreached: str | None = None
    _refused_by: str | None = None

    async def run(self, rng: Random | None = None) -> T:
        backoffs: dict[tuple[float, float], Backoff] = {}
        hint, hint_count = None, 0
        while True:
            left_s = self.left_s()
            if (address := await self.choose(hint)) is not None:
                wait, previous = self.wait_at(address), self.failed_address
                try:
                    async with wait:
                        return await self.attempt(address)
                except QuorumlogError as error:
                    await self.note_failure(address, error)
                    hint = wait.successor or self._hint_in(error, address, previous)
                    self._keep_cause(address, error, left_s, is_followed=hint is not None)
                if hint is not None and hint_count < _MAX_HINTS:
                    hint_count += 1
                    continue
            hint, hint_count = address if self.failed_address is None else None, 0
            if self.has_untried():
                hint = None
                continue
            await self._pause(backoffs, rng, left_s - self.left_s())

    async def note_failure(self, address: str, error: QuorumlogError) -> None:
        """Raises if no further attempt may follow."""
        await self.check_retry(address, error)
        self.failed_address = None if error._signals_overload else address
        if isinstance(error, OutcomeUnknown) or type(error) is Unavailable:
            self.unreached = address

    def _hint_in(self, error: QuorumlogError, address: str, previous: str | None) -> str | None:
        hint = error.leader if isinstance(error, NotLeader) else None
        return None if not hint or hint in (address, previous, self.unreached) else hint

    def _keep_cause(
        self, address: str, error: QuorumlogError, left_s: float, *, is_followed: bool
    ) -> None:
        """A follower that points to the leader must not hide what that has said. Nor must the
        silence of an attempt with little time, if the earlier error leaves the outcome open too."""
        if (earlier := self.failure) is not None:
            leader = error.leader if isinstance(error, NotLeader) else None
            if leader and (is_followed or leader == self._refused_by):
                return
            is_silence = isinstance(error, OutcomeUnknown) and not error.is_answer
            is_cause = _is_refusal(earlier) and not earlier.is_definite
            if is_silence and is_cause and left_s < _SHORT_ATTEMPT_S:
                return
        self.failure = error
        self._refused_by = address if _is_refusal(error) or isinstance(error, Corrupt) else None

    async def _pause(
        self, backoffs: dict[tuple[float, float], Backoff], rng: Random | None, attempt_s: float
    ) -> None:
        failure = self.failure or Unavailable("none of its nodes is in the cluster")
        self.end_round(failure)
        delays_s = _OVERLOAD_BACKOFF_S if failure._signals_overload else self.backoff_s
        delay_s = backoffs.setdefault(delays_s, Backoff(*delays_s, rng)).next_s()
        # With less time than a refusal took, the next attempt would end in doubt.
        needed_s = attempt_s if isinstance(failure, Overloaded) else 0.0
        if delay_s + needed_s >= self.left_s():
            final = self.final_error(failure)
            raise final from (failure.__cause__ if final is failure else failure)
        await asyncio.sleep(delay_s)

    @abstractmethod
    def left_s(self) -> float:
        """The time in which further attempts may begin."""

    @abstractmethod
    async def choose(self, hint: str | None) -> str | None:
        """Return the address for the next attempt. None: there is none for now."""

    @abstractmethod
    def wait_at(self, address: str) -> Wait: ...

    @abstractmethod
    async def attempt(self, address: str) -> T: ...

    @abstractmethod
    async def check_retry(self, address: str, error: QuorumlogError) -> None:
        """Learn from the error of an attempt, and raise if it is final."""

    def has_untried(self) -> bool:
        """Whether another node is asked before the next pause."""
        return False

    def end_round(self, failure: QuorumlogError) -> None:
        """A pause or the final error follows."""
        return

    @abstractmethod
    def final_error(self, failure: QuorumlogError) -> QuorumlogError: ...


def _is_refusal(error: QuorumlogError) -> TypeGuard[Unavailable]:
    return type(error) is Unavailable and error.is_answer
