"""The recent values of some metrics, for the conditions that Prometheus computes over time."""

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Collection
from typing import Final, NamedTuple

from quorumlog.runtime.metrics import Family, Histogram, Labels, Samples

INTERVAL_S: Final = 30.0
KEPT_S: Final = 3600.0


class _Reading(NamedTuple):
    at_s: float
    values: dict[Family, dict[Labels, float]]


class History:
    """The present metrics, and those of ``families`` at each ``INTERVAL_S`` of the last ``KEPT_S``.

    A histogram is kept as the counters of its buckets, with the upper bound as the last label.
    """

    def __init__(self, families: Collection[Family], started_s: float) -> None:
        """All counters were 0 at ``started_s``."""
        self._families = families
        self._present = _Reading(started_s, {})
        self._past = deque([self._present], maxlen=int(KEPT_S / INTERVAL_S) + 2)

    def add(self, samples: Samples, now_s: float) -> None:
        values = {family: _numbers(series) for family, series in samples.items()}
        self._present = _Reading(now_s, values)
        if now_s - self._past[-1].at_s >= INTERVAL_S:
            kept = {family: values[family] for family in self._families if family in values}
            self._past.append(_Reading(now_s, kept))

    def series(self, family: Family) -> dict[Labels, float]:
        return self._present.values.get(family, {})

    def value(self, family: Family, *labels: str) -> float:
        """0 if there is no such series."""
        return self.series(family).get(labels, 0)

    def increase(self, family: Family, window_s: float) -> Counter[Labels]:
        """Of each series, since the newest reading that is at least ``window_s`` old, or since the
        start."""
        after = bisect_right(self._past, self._present.at_s - window_s, key=lambda each: each.at_s)
        before = self._past[max(after - 1, 0)].values.get(family, {})
        now = self.series(family)
        return Counter({labels: int(now[labels] - before.get(labels, 0)) for labels in now})

    def course(self, family: Family) -> list[tuple[float, float]]:
        """The times, which end with 0 for now, and the values of a family without labels."""
        now_s = self._present.at_s
        readings = (*(each for each in self._past if each.at_s < now_s), self._present)
        return [(at_s - now_s, values[family][()]) for at_s, values in readings if family in values]


def _numbers(series: dict[Labels, float | Histogram]) -> dict[Labels, float]:
    numbers: dict[Labels, float] = {}
    for labels, value in series.items():
        if isinstance(value, Histogram):
            numbers |= {(*labels, bound): count for bound, count in value.buckets()}
        else:
            numbers[labels] = value
    return numbers
