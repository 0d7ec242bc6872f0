"""The clocks of a simulated node, which are inaccurate."""

import random
from asyncio import AbstractEventLoop
from typing import Final

EPOCH_MS: Final = 1_700_000_000_000
"""The right time at the start of a run."""


class SimClock:
    """``monotonic_s`` runs ``1 + drift`` times as fast as virtual time. ``wall_ms`` is wrong by
    ``skew_ms``, which can change at any time."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        *,
        offset_s: float = 0.0,
        drift: float = 0.0,
        skew_ms: int = 0,
    ) -> None:
        self._loop = loop
        self._offset_s = offset_s
        self._rate = 1.0 + drift
        self.skew_ms = skew_ms

    @staticmethod
    def drawn(
        loop: AbstractEventLoop, rng: random.Random, max_drift: float, max_skew_ms: int
    ) -> "SimClock":
        return SimClock(
            loop,
            offset_s=rng.uniform(0, 1000),
            drift=rng.uniform(-max_drift, max_drift),
            skew_ms=rng.randint(-max_skew_ms, max_skew_ms),
        )

    def boot(self, uptime_s: float) -> None:
        """Continue with the monotonic clock of another boot. No process may be using this clock."""
        self._offset_s += uptime_s - self.monotonic_s()

    def monotonic_s(self) -> float:
        return self._offset_s + self._loop.time() * self._rate

    def wall_ms(self) -> int:
        return EPOCH_MS + self.skew_ms + int(self._loop.time() * 1000)
