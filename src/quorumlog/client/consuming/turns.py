"""Limits the calls that the readers of one event store's topic have in flight.

Thousands of subscriptions can begin at once. Without a limit, their calls would all reach their
time limits together, and be repeated together.
"""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import Final, TypeVar

from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable

T = TypeVar("T")

_MAX_CALLS: Final = 32


class Turns:
    """A semaphore for calls, which also passes the failure of one call on to those that wait."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(_MAX_CALLS)
        self._failure: QuorumlogError | None = None

    async def run(self, call: Callable[[], Awaitable[T]]) -> T:
        """Make ``call`` when it has its turn.

        If a call finds no leader within its time limit, those that were waiting fail with its
        error. Otherwise each would wait for a whole time limit of its own, one after the other.
        """
        earlier = self._failure
        async with self._free:
            if self._failure is not None and self._failure is not earlier:
                raise copy(self._failure)
            try:
                return await call()
            except (Unavailable, OutcomeUnknown) as error:
                self._failure = copy(error)
                raise
