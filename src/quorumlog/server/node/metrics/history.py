"""The recent values of some metrics, for the conditions that Prometheus computes over time.

Some problems show only in a change, such as "more than five elections in 15 minutes". A node must
find them without Prometheus (``conditions.py``), so it keeps a reading of these metrics every 30 s,
for an hour.

``problems.py`` owns the one :class:`History` of a node, and calls ``add`` after each collection of
the metrics. The *present* values are those of the last such call.
"""

from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Collection
from typing import Final, NamedTuple

from quorumlog._base.runtime.metrics import Family, Histogram, Labels, Samples

INTERVAL_S: Final = 30.0
KEPT_S: Final = 3600.0


class _Reading(NamedTuple):
    """The values of some families at one time of the event loop's clock."""

    at_s: float
    values: dict[Family, dict[Labels, float]]


class History:
    """The present metrics, and those of ``families`` at each ``INTERVAL_S`` of the last ``KEPT_S``.

    A histogram is kept as a counter for each upper bound, with that bound as the last label.
    """

    def __init__(self, families: Collection[Family], started_s: float) -> None:
        """All counters were 0 at ``started_s``."""
        self._families = families
        self._present = _Reading(started_s, {})
        # Two more than fit into `KEPT_S`, so that the oldest reading is at least that old.
        self._past = deque([self._present], maxlen=int(KEPT_S / INTERVAL_S) + 2)

    def add(self, samples: Samples, now_s: float) -> None:
        values = {family: _numbers(series) for family, series in samples.items()}
        self._present = _Reading(now_s, values)
        if now_s - self._past[-1].at_s >= INTERVAL_S:
            kept = {family: values[family] for family in self._families if family in values}
            self._past.append(_Reading(now_s, kept))

    def series(self, family: Family) -> dict[Labels, float]:
        """Return the present values of ``family``, by their labels."""
        return self._present.values.get(family, {})

    def value(self, family: Family, *labels: str) -> float:
        """Return the present value of one series, or 0 if there is no such series."""
        return self.series(family).get(labels, 0)

    def increase(self, family: Family, window_s: float) -> Counter[Labels]:
        """Return by how much each series of a counter has risen in about the last ``window_s``.

        It is compared with the newest reading that is at least that old, or else with the oldest
        one.
        """
        begin_s = self._present.at_s - window_s
        old_enough = bisect_right(self._past, begin_s, key=lambda reading: reading.at_s)
        before = self._past[max(old_enough - 1, 0)].values.get(family, {})
        now = self.series(family)
        return Counter({labels: int(now[labels] - before.get(labels, 0)) for labels in now})

    def course(self, family: Family) -> list[tuple[float, float]]:
        """Return each time and value of a family without labels, the oldest first. The times are in
        seconds from now, so they are negative, and the last one is 0."""
        now_s = self._present.at_s
        readings = (*(reading for reading in self._past if reading.at_s < now_s), self._present)
        return [(at_s - now_s, values[family][()]) for at_s, values in readings if family in values]


def _numbers(series: dict[Labels, float | Histogram]) -> dict[Labels, float]:
    """Return ``series`` with each histogram replaced by a counter for each of its upper bounds."""
    numbers: dict[Labels, float] = {}
    for labels, value in series.items():
        if isinstance(value, Histogram):
            numbers |= {(*labels, bound): count for bound, count in value.buckets()}
        else:
            numbers[labels] = value
    return numbers
