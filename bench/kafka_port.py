"""One client of Kafka against quorumlog's Kafka port and against Kafka."""

import contextlib
import statistics
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.figures import Figure, Scale
from bench.peers import kafka, steps
from bench.peers.kafka import CONSUMER, SINGLE_PRODUCER, Kafka, ways
from bench.peers.measure import compare
from bench.peers.results import Comparison
from bench.peers.system import NODES, Client, Cluster, Run, System, Variant, package_version
from bench.peers.table import show
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import __version__

_PORT: Final = "quorumlog"
_KAFKA: Final = "Kafka"
_SMALL_BATCHES: Final = "batches of 16 KiB"
_LARGE_BATCHES: Final = "batches of 1 MB"
_BATCH_BYTES: Final = {_SMALL_BATCHES: 16 * 1024, _LARGE_BATCHES: 1_000_000}

_RATES: Final = (steps.PRODUCE_SMALL, steps.CONSUME_SMALL, steps.PRODUCE_LARGE, steps.CONSUME_LARGE)
_GOALS: Final = {
    **dict.fromkeys(_RATES, "at least 1 x"),
    steps.SINGLE_P50: "at most 0.7 x",
    steps.SINGLE_P99: "at most 0.7 x",
    steps.OUTAGE: "at most 2 s",
}


def measure_kafka_port(directory: Path, scale: Scale) -> list[Figure]:
    """Raises RuntimeError if a figure could not be measured."""
    systems = [
        _system(_PORT, lambda: __version__, _run_port),
        _system(_KAFKA, kafka.version, partial(kafka.run_default, kind=_Kafka)),
    ]
    comparison = Comparison(scale.repeats)
    compare(systems, directory, scale, comparison)
    configured = (
        f"confluent-kafka {package_version('confluent-kafka')}, idempotent, one partition, "
        f"{NODES} nodes, Kafka {comparison.versions.get(_KAFKA)}"
    )
    figures = []
    for batches in _BATCH_BYTES:
        for column in _RATES if batches == _SMALL_BATCHES else _GOALS:
            rounds = [
                comparison.figures.get(Variant(name, settings=batches), {}).get(column, [])
                for name in (_PORT, _KAFKA)
            ]
            if min(map(len, rounds)) < scale.repeats:
                raise RuntimeError(f"{column.title} is missing: {'; '.join(comparison.problems)}")
            ours, theirs = map(statistics.median, rounds)
            what = column.title[0].upper() + column.title[1:]
            what += f", {batches}" if column in _RATES else ""
            compared = f"{ours / theirs:.2f} x Kafka's {show(theirs, column)}"
            figures.append(Figure(what, configured, show(ours, column), compared, _GOALS[column]))
    return figures


def _system(name: str, version: Callable[[], str], run: Run) -> System:
    variants = [Variant(name, settings=batches) for batches in _BATCH_BYTES]
    return System(name, ["confluent-kafka"], version, [(run, variants)], {variants[-1]: run})


class _Kafka(Kafka):
    def client(self, variant: Variant) -> Client:
        single = [SINGLE_PRODUCER] if variant.settings == _LARGE_BATCHES else []
        return Client(
            send_many=ways(self.python.send_many, [{"batch.size": _BATCH_BYTES[variant.settings]}]),
            send_one=ways(self.python.send_one, single),
            read=ways(self.python.read, [CONSUMER]),
        )


class _Port(_Kafka):
    def new_topic(self, topic: str, variant: Variant) -> Any:
        """The cluster chooses the replicas, and fsync is its default."""
        return self._kafka.admin.NewTopic(topic, 1, NODES)

    async def heat(self, variant: Variant, scale: Scale) -> bool:
        return True


@contextlib.asynccontextmanager
async def _run_port(directory: Path) -> AsyncIterator[Cluster]:
    brokers = [free_address() for _ in range(NODES)]
    places = [Place(free_address(), free_address(), {"QUORUMLOG_KAFKA": it}) for it in brokers]
    with LocalCluster(directory, places=places) as cluster:

        def check_running() -> None:
            for node in cluster.nodes:
                node.check_running()

        kills = {broker: node.kill for broker, node in zip(brokers, cluster.nodes, strict=True)}
        with contextlib.closing(_Port(kills, check_running)) as port:
            yield port
