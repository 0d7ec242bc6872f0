"""Estimates the time of work on a batch without a clock, so that simulations are repeatable.

The unit is about a nanosecond, which is also the cost of copying a byte a few times.

A large batch would block the event loop. So a check, a translation or a compression adds up the
costs of its steps, and yields whenever they fill a *slice*. That is well below the scheduler's
millisecond, because a slow core takes several times the estimate. The costs are those of the plain
loops. The compiled ones pause at the same places, so that a simulation has one trace with both.
"""

from collections.abc import Generator
from typing import Final, TypeVar

T = TypeVar("T")

SLICE: Final = 200_000
RECORD: Final = 1_000
HEADER: Final = 1_000
BATCH: Final = 10_000
"""The length of a slice, and the costs of one record, one header and one batch."""

MAX_USUAL_HEADERS: Final = 1000
"""Only a record with more headers has pauses within it."""

MAX_SMALL_BYTES: Final = 16 * 1024
MAX_RUN_BYTES: Final = 256 * 1024
"""Stored batches with bodies up to the first size are translated in *runs* of about the second."""


class WorkMeter:
    """The cost of a translation since it has last yielded."""

    __slots__ = ("done",)

    def __init__(self) -> None:
        self.done = 0

    def ends_slice(self, cost: int) -> bool:
        """Add ``cost``. If the result is True, the caller yields."""
        self.done += cost
        if self.done < SLICE:
            return False
        self.done = 0
        return True


def at_once(steps: Generator[None, None, T]) -> T:
    """Return the result of ``steps`` without pauses, for a caller that may block."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
