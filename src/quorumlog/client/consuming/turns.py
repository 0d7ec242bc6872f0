"""Limits the calls that the readers of one topic have in flight."""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import Final, TypeVar

from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable

T = TypeVar("T")

_MAX_CALLS: Final = 32


class Turns:
    """Thousands of subscriptions can begin at once. Without turns, their calls would all reach
    their time limits together, and be repeated together."""

    def __init__(self) -> None:
        self._free = asyncio.Semaphore(_MAX_CALLS)
        self._failure: QuorumlogError | None = None

    async def run(self, call: Callable[[], Awaitable[T]]) -> T:
        """If a call finds no leader within its time limit, those that wait fail with it."""
        earlier = self._failure
        async with self._free:
            if self._failure is not None and self._failure is not earlier:
                raise copy(self._failure)
            try:
                return await call()
            except (Unavailable, OutcomeUnknown) as error:
                self._failure = copy(error)
                raise
