"""The deadline that the closes of one client share after a stop (docs/design/client.md).

It does not limit a close that began before the stop, and the stop of a subscription does not start
it.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf
from typing import Final

from quorumlog.errors import OutcomeUnknown

_SHUTDOWN_S: Final = 25.0
_LAPSE_S: Final = 5.0
"""Kubernetes kills a container this long after the deadline. A program that still runs then was not
shutting down, or has more time."""
_MIN_CLOSE_S: Final = 2.0
"""A close gets this long even if the program has used up the time."""
_MIN_CLOSE_AFTER_MISS_S: Final = 0.05


class Shutdown:
    """The time that is left since a consumer or a queue was stopped."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._began_s = self._deadline_s = -inf
        self._min_close_s = _MIN_CLOSE_S

    def is_active(self) -> bool:
        return self._now_s() < self._deadline_s + _LAPSE_S

    def begin(self, grace_s: float = 0.0) -> None:
        """Note a stop, after which handlers may run for ``grace_s``. This takes no lock, so any
        thread and any signal handler may call it."""
        if not self.is_active():
            self._began_s, self._min_close_s = self._now_s(), _MIN_CLOSE_S
        self._deadline_s = max(self._deadline_s, self._began_s + max(_SHUTDOWN_S, grace_s))

    @asynccontextmanager
    async def limit(self) -> AsyncIterator[None]:
        """Cancel the block at the deadline, if there is one, and raise TimeoutError."""
        remaining_s = max(self._deadline_s - self._now_s(), self._min_close_s)
        timeout = asyncio.timeout(remaining_s if self.is_active() else None)
        try:
            async with timeout:
                yield
        finally:
            if timeout.expired():
                self._min_close_s = _MIN_CLOSE_AFTER_MISS_S

    @asynccontextmanager
    async def limit_commit(self) -> AsyncIterator[None]:
        """As :meth:`limit`, but raise OutcomeUnknown."""
        try:
            async with self.limit():
                yield
        except TimeoutError as error:
            if type(error) is not TimeoutError:
                raise  # an error of the commit itself
            raise OutcomeUnknown(
                "the last commit was not confirmed in time after the stop: records may repeat"
            ) from None
