"""A measured figure, and the small statistics behind it."""

import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

T = TypeVar("T")


@dataclass(frozen=True)
class Figure:
    """One row of the table."""

    what: str
    configured: str
    """Whatever the figure depends on: replicas, fsync, batch, size."""
    measured: str
    compared: str = ""
    """The same work without quorumlog in the same run, and the ratio to it."""
    goal: str = ""
    """What ``compared``, or ``measured`` where nothing is compared, has to be."""
    is_published: bool = True
    """False if only developers need the figure. Such a row is printed only on the terminal."""


@dataclass(frozen=True)
class Scale:
    """How much work a run does."""

    repeats: int
    factor: float
    """Of the full number of records and bytes."""

    def count(self, full: int, multiple_of: int = 1) -> int:
        """``full`` scaled, at least one ``multiple_of`` and a multiple of it."""
        return max(1, round(full * self.factor / multiple_of)) * multiple_of


FULL = Scale(repeats=3, factor=1.0)
QUICK = Scale(repeats=1, factor=0.1)


def in_turns(rounds: int, *measures: Callable[[], T]) -> list[list[T]]:
    """What each of ``measures`` returned in each round.

    They run one after the other in every round, so what disturbs the machine for longer than a
    round disturbs all of them.
    """
    results: list[list[T]] = [[] for _ in measures]
    for number in range(rounds):
        for each in order_of_round(range(len(measures)), number):
            results[each].append(measures[each]())
    return results


def order_of_round(items: Sequence[T], number: int) -> Sequence[T]:
    """Every other round runs backwards, so that none is always first."""
    return items[::-1] if number % 2 else items


def median_ratio(measured: Sequence[float], compared: Sequence[float]) -> float:
    """The median of the ratios of each round."""
    return statistics.median(m / c for m, c in zip(measured, compared, strict=True))


def percentile(values: Sequence[float], percent: float) -> float:
    """The smallest value that ``percent`` % of ``values`` do not exceed (nearest rank)."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def latency_percentiles(latencies_s: Sequence[float]) -> str:
    """p50, p90, p99 and p99.9 in milliseconds."""
    shown = (50, 90, 99, 99.9)
    return ", ".join(f"p{p:g} {percentile(latencies_s, p) * 1000:.2f}" for p in shown) + " ms"


def three_digits(figure: float) -> str:
    """Three significant digits: two runs differ by more."""
    rounded = float(f"{figure:.3g}")
    if rounded >= 100:
        return f"{rounded:,.0f}"
    return f"{rounded:.1f}" if rounded >= 10 else f"{rounded:.2f}"


def microseconds(seconds: float) -> str:
    return f"{seconds * 1e6:,.0f} µs"
