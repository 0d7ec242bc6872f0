"""Counters and histograms that cost little, and the text format of Prometheus.

Counting takes no lock and cannot fail. Several threads can count into one object: the interpreter
does not switch threads within an addition to an attribute or to an item of a list.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator
from itertools import accumulate
from typing import Final, Literal, NamedTuple, TypeVar

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

BUCKETS_S: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0),
)
"""The upper bounds of the buckets of all histograms."""

OTHER: Final = "(other)"
"""The label of all names beyond a limit. No topic can have this name, so its label for the
topic tells this series from a Kafka group with the same id."""

K = TypeVar("K")
Labels = tuple[str, ...]


class Family(NamedTuple):
    """A metric. Its series differ in the values of ``labels``."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    labels: Labels


class Catalog:
    """The families of a node or a client, by the heading of their section in the reference."""

    def __init__(self) -> None:
        self.sections: dict[str, list[Family]] = {}

    def __iter__(self) -> Iterator[Family]:
        return (family for families in self.sections.values() for family in families)

    def begin_section(self, heading: str) -> None:
        self._section = self.sections[heading] = []

    def counter(self, name: str, help: str, *labels: str) -> Family:
        return self._add(Family(name, "counter", help, labels))

    def gauge(self, name: str, help: str, *labels: str) -> Family:
        return self._add(Family(name, "gauge", help, labels))

    def histogram(self, name: str, help: str, *labels: str) -> Family:
        return self._add(Family(name, "histogram", help, labels))

    def _add(self, family: Family) -> Family:
        self._section.append(family)
        return family


class Count:
    """A number that its users keep a reference to, so that counting needs no lookup."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0


class Histogram:
    """Durations in seconds."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.sum_s = 0.0

    def observe(self, duration_s: float, count: int = 1) -> None:
        self.counts[bisect_left(BUCKETS_S, duration_s)] += count
        self.sum_s += count * duration_s

    def buckets(self) -> list[tuple[str, int]]:
        """Each upper bound as a label, with the number of durations that do not exceed it."""
        bounds = (*map(str, BUCKETS_S), "+Inf")
        return list(zip(bounds, accumulate(self.counts[:]), strict=True))


class Counts(dict[K, Count]):
    """Creates a count when it is first used. Unlike ``defaultdict``, it gives all threads the same
    one."""

    def __missing__(self, key: K) -> Count:
        return self.setdefault(key, Count())


class Histograms(dict[str, Histogram]):
    """Histograms by name. Each is created when it is first used, and all threads get the same
    one."""

    def __missing__(self, key: str) -> Histogram:
        return self.setdefault(key, Histogram())


class Samples(dict[Family, dict[Labels, float | Histogram]]):
    """The series of one scrape."""

    def set(self, family: Family, value: float | Histogram, *labels: str) -> None:
        self.setdefault(family, {})[labels] = value

    def add(self, family: Family, value: float, *labels: str) -> None:
        self.set(family, self._number(family, labels) + value, *labels)

    def raise_to(self, family: Family, value: float, *labels: str) -> None:
        self.set(family, max(self._number(family, labels), value), *labels)

    def _number(self, family: Family, labels: Labels) -> float:
        value = self.get(family, {}).get(labels, 0)
        return 0 if isinstance(value, Histogram) else value


class RequestMetrics:
    """The requests of a node or a client, by ``/package.Service/Method``."""

    def __init__(self) -> None:
        self.durations = Histograms()
        self.errors: Counts[tuple[str, str]] = Counts()
        """By method and reason."""
        self.open_streams: Counts[str] = Counts()

    def count_error(self, method: str, reason: str) -> None:
        self.errors[method, reason].value += 1

    def collect(self, samples: Samples, durations: Family, errors: Family) -> None:
        for method, histogram in self.durations.copy().items():
            samples.set(durations, histogram, method.removeprefix("/"))
        for (method, reason), count in self.errors.copy().items():
            samples.set(errors, count.value, method.removeprefix("/"), reason)


class NameLimit:
    """Lets the first ``limit`` names be labels. All others share ``OTHER``."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._names: set[str] = set()

    def label_of(self, name: str) -> str:
        if name not in self._names:
            if len(self._names) >= self._limit:
                return OTHER
            self._names.add(name)
        return name

    def keep(self, names: Collection[str]) -> None:
        """Free the places of all other names."""
        self._names.intersection_update(names)


def exposition(family: Family, series: Iterable[tuple[Labels, float | Histogram]]) -> Iterator[str]:
    """The text of a family: its description, and then the lines of each series."""
    name = family.name
    yield f"# HELP {name} {family.help}\n# TYPE {name} {family.kind}\n"
    for values, value in series:
        pairs = [
            f'{key}="{_escaped(each)}"' for key, each in zip(family.labels, values, strict=True)
        ]
        if not isinstance(value, Histogram):
            yield _line(name, pairs, value)
            continue
        buckets = value.buckets()
        lines = [_line(f"{name}_bucket", [*pairs, f'le="{le}"'], count) for le, count in buckets]
        lines.append(_line(f"{name}_sum", pairs, value.sum_s))
        lines.append(_line(f"{name}_count", pairs, buckets[-1][1]))
        yield "".join(lines)


def _line(name: str, pairs: list[str], value: float) -> str:
    labels = f"{{{','.join(pairs)}}}" if pairs else ""
    return f"{name}{labels} {int(value) if isinstance(value, bool) else value}\n"


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
