"""``ClientMetrics``: what clients have done, for the registry of ``prometheus_client``."""

import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, Protocol
from weakref import WeakKeyDictionary

from quorumlog._base.runtime.metrics import (
    Catalog,
    Counts,
    Family,
    Histogram,
    Histograms,
    Labels,
    NameLimit,
    RequestMetrics,
    Samples,
)
from quorumlog._base.scalars import argument
from quorumlog.errors import InvalidArgument

if TYPE_CHECKING:
    from prometheus_client import Metric

    from quorumlog._shared.handlers.source import Source

DEFAULT_MAX_NAMES: Final = 200

CATALOG = Catalog()
CATALOG.begin_section("Clients")
_REQUEST_DURATION = CATALOG.histogram(
    "quorumlog_client_request_duration_seconds",
    "Time until the response or the error, for each attempt of a request and of a batch.",
    "method",
)
_REQUEST_ERRORS = CATALOG.counter(
    "quorumlog_client_request_errors_total",
    "Attempts and streams that failed, including those that the client retried.",
    *("method", "reason"),
)
_PRODUCED_RECORDS = CATALOG.counter(
    "quorumlog_client_produced_records_total",
    "Records of producers that were acknowledged.",
    "topic",
)
_PRODUCED_BYTES = CATALOG.counter(
    "quorumlog_client_produced_bytes_total", "Size of these records, before compression.", "topic"
)
_FAILED_RECORDS = CATALOG.counter(
    "quorumlog_client_failed_records_total",
    "Records that producers accepted and then gave up.",
    *("topic", "reason"),
)
_BUFFERED = CATALOG.gauge(
    "quorumlog_client_buffered_bytes", "Size of the records that are not acknowledged.", "topic"
)
_CONSUMED_RECORDS = CATALOG.counter(
    "quorumlog_client_consumed_records_total",
    "Offsets in the pages that consumers took, or that were fetched.",
    "topic",
)
_CONSUMED_BYTES = CATALOG.counter(
    "quorumlog_client_consumed_bytes_total", "Size of these batches, as they are stored.", "topic"
)
_LAG = CATALOG.gauge(
    "quorumlog_client_consumer_lag_records",
    "Offsets after the positions of consumers, as of the last response of each leader, "
    "and the records that `work` has not finished.",
    "topic",
)
_GROUP_LEAVES = CATALOG.counter(
    "quorumlog_client_lost_memberships_total",
    "Times that a member gave up its partitions or jobs, and joined its group again.",
    "group",
)
_JOBS = CATALOG.counter(
    "quorumlog_client_jobs_total",
    "Jobs that queue consumers settled. The outcome is accept, release, reject or give_back.",
    *("group", "outcome"),
)
_JOB_DURATION = CATALOG.histogram(
    "quorumlog_client_job_duration_seconds", "Time that the handler of a job took.", "group"
)
_HANDLER_DURATION = CATALOG.histogram(
    "quorumlog_client_handler_duration_seconds",
    "Time that a handler of `work` took for a record or a batch. Without a group, the label is "
    "the checkpoint or the event store.",
    "group",
)
_RETRIES = CATALOG.counter(
    "quorumlog_client_handler_retries_total",
    "Calls of these handlers that are repeated. The cause is failed or not_now.",
    *("group", "cause"),
)
_DEAD_LETTERS = CATALOG.counter(
    "quorumlog_client_handler_dead_letters_total", "Records that they have given up.", "group"
)
_UNFINISHED_AGE = CATALOG.gauge(
    "quorumlog_client_oldest_unfinished_age_seconds",
    "Time since the oldest record was appended that `work` has read and not finished.",
    "group",
)


class Buffering(Protocol):
    """A producer, as far as a scrape reads it."""

    @property
    def buffered_bytes(self) -> int: ...


class Reading(Protocol):
    """The reader of a partition, as far as a scrape reads it."""

    @property
    def lag(self) -> int | None: ...


class ClientMetrics:
    """Counts the requests, errors and records of clients. Pass it as ``metrics`` to ``connect`` to
    monitor your program with Prometheus.

    It is a collector for ``prometheus_client``: pass it to ``register`` of a registry. Clients in
    any threads and event loops can share it. Neither they nor a scrape take a lock.

    Args:
        max_names: this number of topics, and of groups, get their own series. Later ones share the
            label ``(other)``.
    """

    def __init__(self, max_names: int = DEFAULT_MAX_NAMES) -> None:
        max_names = argument(max_names)
        if type(max_names) is not int or max_names < 0:
            raise InvalidArgument(f"max_names must be a whole number from 0, not {max_names!r:.80}")
        self._recorder = Recorder(max_names)

    def collect(self) -> "Iterator[Metric]":
        """Return the present values. A registry calls this at each scrape."""
        samples = self._recorder.samples()
        return (_metric_of(family, samples.get(family, {})) for family in CATALOG)

    def describe(self) -> "Iterator[Metric]":
        """Return the metrics without values. A registry uses them to refuse duplicates."""
        return (_metric_of(family, {}) for family in CATALOG)


def recorder_of(metrics: ClientMetrics | None) -> "Recorder | None":
    """Raises InvalidArgument."""
    if not isinstance(metrics, ClientMetrics | None):
        raise InvalidArgument(f"metrics must be a ClientMetrics or None, not {metrics!r:.80}")
    return None if metrics is None else metrics._recorder


class Recorder:
    """What the parts of a client count into."""

    def __init__(self, max_names: int) -> None:
        self.requests = RequestMetrics()
        self._topic = NameLimit(max_names).label_of
        self._group = NameLimit(max_names).label_of
        self._counts: Counts[tuple[Family, Labels]] = Counts()
        self._job_durations = Histograms()
        self._producers: WeakKeyDictionary[Buffering, str] = WeakKeyDictionary()
        self._readers: WeakKeyDictionary[Reading, str] = WeakKeyDictionary()
        self._handler_durations = Histograms()
        self._sources: dict[Source, str] = {}

    def request_ended(self, method: str, duration_s: float, reason: str = "") -> None:
        self.requests.durations[method].observe(duration_s)
        if reason:
            self.requests.count_error(method, reason)

    def producer_began(self, producer: Buffering, topic: str) -> None:
        self._producers[producer] = self._topic(topic)

    def produced(self, topic: str, records: int, size_bytes: int) -> None:
        labels = (self._topic(topic),)
        self._counts[_PRODUCED_RECORDS, labels].value += records
        self._counts[_PRODUCED_BYTES, labels].value += size_bytes

    def not_produced(self, topic: str, records: int, reason: str) -> None:
        self._counts[_FAILED_RECORDS, (self._topic(topic), reason)].value += records

    def reader_began(self, reader: Reading, topic: str) -> None:
        self._readers[reader] = self._topic(topic)

    def reader_ended(self, reader: Reading) -> None:
        self._readers.pop(reader, None)

    def consumed(self, topic: str, records: int, size_bytes: int) -> None:
        labels = (self._topic(topic),)
        self._counts[_CONSUMED_RECORDS, labels].value += records
        self._counts[_CONSUMED_BYTES, labels].value += size_bytes

    def membership_lost(self, group: str) -> None:
        self._counts[_GROUP_LEAVES, (self._group(group),)].value += 1

    def settled(self, group: str, outcome: str, jobs: int) -> None:
        self._counts[_JOBS, (self._group(group), outcome)].value += jobs

    def job_durations(self, group: str) -> Histogram:
        return self._job_durations[self._group(group)]

    def work_began(self, source: "Source") -> Histogram:
        group = self._sources[source] = self._group(source.name)
        # A rate misses the first event of a counter that has never been 0.
        for cause in "failed", "not_now":
            self._counts[_RETRIES, (group, cause)].value += 0
        self._counts[_DEAD_LETTERS, (group,)].value += 0
        return self._handler_durations[group]

    def work_ended(self, source: "Source") -> None:
        del self._sources[source]

    def retried(self, name: str, cause: str) -> None:
        self._counts[_RETRIES, (self._group(name), cause)].value += 1

    def dead_lettered(self, name: str) -> None:
        self._counts[_DEAD_LETTERS, (self._group(name),)].value += 1

    def samples(self) -> Samples:
        """Any thread may call this, so it iterates only over copies."""
        samples = Samples()
        self.requests.collect(samples, _REQUEST_DURATION, _REQUEST_ERRORS)
        for (family, labels), count in self._counts.copy().items():
            samples.set(family, count.value, *labels)
        for group, histogram in self._job_durations.copy().items():
            samples.set(_JOB_DURATION, histogram, group)
        for reference in self._producers.keyrefs():
            if (producer := reference()) is not None:
                samples.add(_BUFFERED, producer.buffered_bytes, self._producers[producer])
        for reader in filter(None, [each() for each in self._readers.keyrefs()]):
            if (lag := reader.lag) is not None and (topic := self._readers.get(reader)):
                samples.add(_LAG, lag, topic)
        for group, histogram in self._handler_durations.copy().items():
            samples.set(_HANDLER_DURATION, histogram, group)
        for source, group in self._sources.copy().items():
            self._add_unfinished(samples, source, group)
        return samples

    def _add_unfinished(self, samples: Samples, source: "Source", group: str) -> None:
        samples.raise_to(_UNFINISHED_AGE, 0, group)
        for partition, window in source.window.partitions.copy().items():
            records = list(window.unfinished.values())
            if (topic := source.topic_of(partition)) is not None:
                samples.add(_LAG, len(records), self._topic(topic))
            if records:
                age_s = time.time() - source.time_ms_of(records[0]) / 1000
                samples.raise_to(_UNFINISHED_AGE, age_s, group)


def _metric_of(family: Family, series: dict[Labels, float | Histogram]) -> "Metric":
    # Here, because only a program that has the library calls a collector.
    from prometheus_client import Metric

    metric = Metric(family.name.removesuffix("_total"), family.help, family.kind)
    for values, value in series.items():
        labels = dict(zip(family.labels, values, strict=True))
        if not isinstance(value, Histogram):
            metric.add_sample(family.name, labels, value)
            continue
        buckets = value.buckets()
        for bound, count in buckets:
            metric.add_sample(f"{family.name}_bucket", labels | {"le": bound}, count)
        metric.add_sample(f"{family.name}_count", labels, buckets[-1][1])
        metric.add_sample(f"{family.name}_sum", labels, value.sum_s)
    return metric
