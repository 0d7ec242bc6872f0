"""Consumers of quorumlog, Kafka and JetStream. All servers run at once, and are read in turns."""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple, TypeVar

import uvloop

import quorumlog
from bench.figures import Scale, median_ratio
from bench.loads.steady import settle
from bench.loads.systems import killed_at_the_end
from bench.markdown import markdown_list, markdown_table
from bench.peers import jetstream, kafka
from bench.peers.processes import server_pids
from bench.peers.system import NODES, TUNED, Missing, Variant, package_version
from bench.reading import consumers, kafka_topics, writing
from bench.reading.records import (
    BATCH_SIZES,
    RECORD_BYTES,
    check_batches,
    check_values,
    make_values,
)
from bench.reading.timings import RATE_TITLES, SHARE_OF_LARGE, Timing, goal_line, measure
from bench.report import Report, heading, say
from examples.local_cluster import LocalCluster, Place, free_address

T = TypeVar("T")

_RECORDS: Final = 200_000
_PARTITIONS: Final = (1, 100)
_WARM_UP_S: Final = 30.0
_SMALL_FETCHES: Final = {**kafka.CONSUMER_SETTINGS, "max.partition.fetch.bytes": 4096}
"""A JVM compiles a method fully after thousands of calls."""

_BROKER: Final = {"replica.fetch.min.bytes": 2**20}
"""Only shortens the filling: by default, the followers fetch after each batch."""

_KAFKA: Final = "Kafka"
_UNPUBLISHED_READERS: Final = ("`async for`", "`for`, with a checkpoint")
"""They are about as fast as a plain ``for``, so only their goals are printed."""
_SHARE_OF_KAFKA: Final = 0.5
_SHARE_AT_PORT: Final = 0.8


class Row(NamedTuple):
    """A row of the table, which shows the fastest of its ways to read."""

    partitions: int
    ways: Sequence[Timing]
    share_of_kafka: float = 0.0
    share_of_large: float = 0.0
    """The goals. 0: none."""

    @property
    def best(self) -> Timing:
        """The best way for one-record batches, with the rates of the best one for large batches."""
        single = max(self.ways, key=lambda way: median(way.single))
        large = max(self.ways, key=lambda way: median(way.large))
        return replace(single, large=large.large)


def measure_reading(directory: Path, scale: Scale) -> Report:
    directory = directory.absolute()
    values = make_values(scale.count(_RECORDS, multiple_of=2 * max(_PARTITIONS)))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner, ExitStack() as stack:
        systems = _Systems(directory, values, runner, stack)
        rows = [*systems.quorumlog_cluster(), *systems.quorumlog_directory()]
        notes = [f"Each run reads {len(values):,} records of {RECORD_BYTES} B."]
        for add in (partial(systems.kafka, _WARM_UP_S * scale.factor), systems.jetstream):
            try:
                version, found = add()
            except Missing as error:
                notes.append(f"A system is left out: {error}.")
            else:
                notes.append(version)
                rows += found
        runner.run(settle(server_pids(directory)))
        measure([way for row in rows for way in row.ways], scale.repeats)
    return report_of(rows, notes, scale)


def report_of(rows: Sequence[Row], notes: Sequence[str], scale: Scale) -> Report:
    at_kafka = {row.partitions: row.best for row in rows if row.best.place == _KAFKA}
    cells, goals = [], ""
    for row in sorted(rows, key=lambda row: row.partitions):
        best = row.best
        what = f"{best.reader}, {best.place}, partitions: {row.partitions}"
        of_kafka = ""
        if row.partitions in at_kafka:
            ratio = median_ratio(best.single, at_kafka[row.partitions].single)
            of_kafka = f"{ratio:.2f}"
            if row.share_of_kafka:
                goals += goal_line(what, ratio, row.share_of_kafka, _KAFKA)
        if row.share_of_large:
            goals += goal_line(what, best.share_of_large, row.share_of_large, "large batches")
        single, *large = best.cells()
        if best.reader not in _UNPUBLISHED_READERS:
            cells.append([str(row.partitions), best.reader, best.place, single, of_kafka, *large])
    titles = ["partitions", "reader", "at", RATE_TITLES[0], "of Kafka's", *RATE_TITLES[1:]]
    text = f"{heading(scale)}\n\n{markdown_table(titles, cells)}\n{markdown_list(notes)}"
    return Report(text, goals=goals)


def _topic(writer: str, partitions: int, batch: int) -> str:
    return f"{writer}.{partitions}.{batch}"


class _Systems:
    """Each method starts a system, fills its topics, and returns the rows that read them."""

    def __init__(
        self, directory: Path, values: list[bytes], runner: asyncio.Runner, stack: ExitStack
    ) -> None:
        self._directory = directory
        self._values = values
        self._runner = runner
        self._stack = stack

    def quorumlog_cluster(self) -> list[Row]:
        brokers = [free_address() for _ in range(NODES)]
        places = [Place(free_address(), free_address(), {"QUORUMLOG_KAFKA": it}) for it in brokers]
        cluster = LocalCluster(self._directory / "cluster", places=places)
        self._stack.enter_context(killed_at_the_end(cluster))
        self._fill_natively(cluster)
        with quorumlog.Client(*cluster.servers) as client:
            for partitions, batch in product(_PARTITIONS, BATCH_SIZES):
                topic = _topic("kafka", partitions, batch)
                say(f"filling {topic} at the Kafka port")
                client.create_topic(topic, partitions)
                client.offsets(topic)  # waits for the elections
                kafka_topics.fill(brokers, topic, partitions, self._values, batch)
                writing.check_topic(client, topic, len(self._values), batch)
        rows = list(self._native_rows(f"quorumlog://{','.join(cluster.servers)}", "3 nodes"))
        for writer, name in (("native", "`send`"), ("kafka", "a Kafka producer")):
            rows += self._kafka_rows(brokers, writer, f"Kafka port, from {name}", _SHARE_AT_PORT)
        return rows

    def quorumlog_directory(self) -> list[Row]:
        with LocalCluster(self._directory / "directory", 1) as node:
            self._fill_natively(node)
        return list(self._native_rows(f"file:{node.nodes[0].data}", "`file:`"))

    def kafka(self, warm_up_s: float) -> tuple[str, list[Row]]:
        version = f"Kafka {kafka.version()}, confluent-kafka {package_version('confluent-kafka')}."
        directory = self._directory / "kafka"
        cluster = self._enter(kafka.run(kafka.DEFAULT_JVM, _BROKER, directory))
        shapes = {_topic("kafka", *it): it for it in product(_PARTITIONS, BATCH_SIZES)}
        for topic, (partitions, batch) in shapes.items():
            say(f"filling {topic} at Kafka")
            self._runner.run(cluster.create(topic, Variant(_KAFKA, on_disk=False), partitions))
            kafka_topics.fill(cluster.brokers, topic, partitions, self._values, batch)
            counts = list(kafka_topics.record_counts(directory / "data-1", topic))
            check_batches(topic, counts, len(self._values), batch)
        say(f"warming up Kafka for {warm_up_s:.0f} s")
        read = partial(kafka_topics.read, cluster.brokers, kafka_topics.consume)
        deadline_s = time.monotonic() + warm_up_s
        while time.monotonic() < deadline_s:
            for topic, (partitions, _) in shapes.items():
                read(topic, partitions, self._values, _SMALL_FETCHES)
        return version, list(self._kafka_rows(cluster.brokers, "kafka", _KAFKA))

    def jetstream(self) -> tuple[str, list[Row]]:
        """A stream has neither partitions nor batches, so both of its figures are of one stream."""
        version = f"JetStream {jetstream.version()}, nats-py {package_version('nats-py')}."
        cluster = self._enter(jetstream.run(self._directory / "jetstream", synced=False))
        topic, values = "records", self._values
        say("filling the stream of JetStream")
        self._runner.run(cluster.create(topic, Variant("JetStream", settings=TUNED)))
        self._runner.run(cluster.publish_fast(topic, values))

        def read(batch: int) -> float:
            found: list[bytes] = []
            done = self._runner.run(cluster.pull(topic, len(values), found.append))
            check_values(found, values)
            return done.seconds

        return version, [Row(1, [Timing("nats-py", "JetStream", len(values), read)])]

    def _fill_natively(self, cluster: LocalCluster) -> None:
        records = [quorumlog.RecordData(value) for value in self._values]
        with quorumlog.Client(*cluster.servers) as client:
            for partitions, batch in product(_PARTITIONS, BATCH_SIZES):
                topic = _topic("native", partitions, batch)
                say(f"filling {topic} at a cluster of {len(cluster.nodes)}")
                client.create_topic(topic, partitions)
                self._runner.run(writing.fill(cluster.servers, topic, records, batch))
                writing.check_topic(client, topic, len(records), batch)

    def _native_rows(self, address: str, place: str) -> Iterator[Row]:
        client = self._stack.enter_context(quorumlog.connect(address))
        async_client = self._enter(quorumlog.connect_async(address))

        def iterate_async(topic: str, values: Sequence[bytes]) -> float:
            return self._runner.run(consumers.iterate_async(async_client, topic, values))

        ways: dict[str, Callable[[str, Sequence[bytes]], float]] = {
            "`for`": partial(consumers.iterate, client),
            "`async for`": iterate_async,
            "`for`, in a group": partial(consumers.iterate_in_group, client),
            "`for`, with a checkpoint": partial(consumers.iterate_with_checkpoint, client),
        }

        def read(reader: str, partitions: int, batch: int) -> float:
            return ways[reader](_topic("native", partitions, batch), self._values)

        for partitions, reader in product(_PARTITIONS, ways):
            timing = Timing(reader, place, len(self._values), partial(read, reader, partitions))
            yield Row(partitions, [timing], _SHARE_OF_KAFKA, SHARE_OF_LARGE)

    def _kafka_rows(
        self, brokers: Sequence[str], writer: str, place: str, goal: float = 0.0
    ) -> Iterator[Row]:
        def read(call: kafka_topics.Call, partitions: int, batch: int) -> float:
            topic = _topic(writer, partitions, batch)
            return kafka_topics.read(brokers, call, topic, partitions, self._values)

        count = len(self._values)
        for partitions in _PARTITIONS:
            ways = [
                Timing(
                    f"confluent-kafka, `{call.__name__}`",
                    place,
                    count,
                    partial(read, call, partitions),
                )
                for call in (kafka_topics.poll, kafka_topics.consume)
            ]
            yield Row(partitions, ways, goal)

    def _enter(self, context: AbstractAsyncContextManager[T]) -> T:
        """The event loop runs only while it is needed, because the synchronous readers block."""
        entered = self._runner.run(context.__aenter__())
        self._stack.callback(lambda: self._runner.run(context.__aexit__(None, None, None)))
        return entered
