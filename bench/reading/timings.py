"""The rounds of a reader on one-record batches and on large batches, and their table cells."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from bench.figures import in_turns, median_ratio, three_digits
from bench.reading.records import BATCH_SIZES, LARGE_BATCH
from bench.report import say

RATE_TITLES: Final = ("one-record batches", f"batches of {LARGE_BATCH:,}", "share of that")
SHARE_OF_LARGE: Final = 0.25
"""The goal for the rate on one-record batches."""


@dataclass
class Timing:
    """A reader, and its records per second in each round."""

    reader: str
    place: str
    count: int
    read: Callable[[int], float]
    """Reads the ``count`` records that are in batches of this size. Returns the seconds."""
    single: list[float] = field(default_factory=list)
    large: list[float] = field(default_factory=list)

    @property
    def share_of_large(self) -> float:
        return median_ratio(self.single, self.large)

    def cells(self) -> list[str]:
        """For ``RATE_TITLES``."""
        return [rate_text(self.single), rate_text(self.large), f"{self.share_of_large:.2f}"]

    def run_round(self) -> None:
        for rates, batch in zip((self.single, self.large), BATCH_SIZES, strict=True):
            rates.append(self.count / self.read(batch))


def measure(timings: Sequence[Timing], rounds: int) -> None:
    """Run all readers in turns. Each first reads the large batches once, to load its modules."""
    for timing in timings:
        timing.read(LARGE_BATCH)
    say(f"measuring {len(timings)} readers in {rounds} rounds")
    in_turns(rounds, *(timing.run_round for timing in timings))


def rate_text(rates: Sequence[float]) -> str:
    return f"{three_digits(median(rates))}/s"


def goal_line(what: str, ratio: float, goal: float, of: str) -> str:
    verdict = "met" if ratio >= goal else "MISSED"
    return f"Goal of {what}: {goal:g} x {of}; {verdict} with {ratio:.2f}\n"
