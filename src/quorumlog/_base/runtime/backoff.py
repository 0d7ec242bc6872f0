"""Delays that double with each failed attempt."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from random import Random


class Backoff:
    """Delays from ``first_s`` up to ``limit_s``. With ``rng``, each is 50 to 100 % of that."""

    def __init__(self, first_s: float, limit_s: float, rng: "Random | None" = None) -> None:
        self._first_s = first_s
        self._limit_s = limit_s
        self._rng = rng
        self.delay_s = first_s
        """The next delay, without jitter. The owner may set it."""

    @property
    def fresh(self) -> bool:
        """Whether there was no delay since the last success."""
        return self.delay_s == self._first_s

    def next_s(self) -> float:
        """Return the delay before the next attempt, and double the one after it."""
        delay_s = self.delay_s
        self.delay_s = doubled(delay_s, self._limit_s)
        return delay_s if self._rng is None else delay_s * self._rng.uniform(0.5, 1.0)

    def reset(self) -> None:
        self.delay_s = self._first_s


def doubled(delay_s: float, limit_s: float) -> float:
    """The delay after ``delay_s``, for a caller that keeps its delay itself."""
    return min(2 * delay_s, limit_s)


def delay_after(failures: int, first_s: float, limit_s: float) -> float:
    """The delay of a :class:`Backoff`, for a caller that counts its failures itself."""
    # The exponent is limited, because a huge power could not be converted to a float.
    return float(min(first_s * 2 ** min(failures - 1, 40), limit_s))
